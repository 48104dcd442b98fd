"""A frozen base is held once, in parameters or in buffers, and one that changes after all is followed."""

import pytest
import torch
from torch import nn

import shoal
from shoal import VirtualWorld
from shoal.fleet.checkpoint import frozen_watch
from tests import live_bytes
from tests.printed import list_warnings
from tests.support.threads import ThreadScript, run_workers

WIDTH = 256
BASE_BYTES = 4 * WIDTH * WIDTH
DATA = torch.randn(48, WIDTH, generator=torch.Generator().manual_seed(0))
FORMS = ["parameter", "buffer"]


class Adapted(nn.Module):
    def __init__(self, form):
        super().__init__()
        torch.manual_seed(0)
        base = torch.randn(WIDTH, WIDTH) / 16
        if form == "buffer":
            self.register_buffer("base", base)
        else:
            self.base = nn.Parameter(base, requires_grad=False)
        self.head = nn.Linear(WIDTH, 1)

    def forward(self, x):
        return self.head(x @ self.base).square().mean()


def train(model, world=None, *, before_forward=lambda fleet, x: None, epochs=1, **options):
    """Run a plain loop with a global batch of 4, in which a third worker is idle."""
    optimizer = torch.optim.SGD(model.head.parameters(), lr=0.01, momentum=0.9)
    options = {"batch_policy": "constant:4", "unregistered_state": "ignore"} | options
    with shoal.init(model, optimizer, world=world, **options) as fleet:
        for _ in fleet.epochs(epochs):
            for x in fleet.batches(DATA, local_batch=2):
                optimizer.zero_grad()
                before_forward(fleet, x)
                model(x).backward()
                optimizer.step()
    return model.state_dict()


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("workers", [2, 3])
@pytest.mark.fast_cases(2)
def test_no_worker_copies_the_base_in_a_step_for_an_undo_or_for_an_idle_worker(
    form, workers, caplog
):
    script = ThreadScript(failures={5: range(workers)})

    def work(world):
        model = Adapted(form)
        return live_bytes.count_copies(lambda: train(model, world), model.base), model.state_dict()

    expected = train(Adapted(form))
    copies, states = zip(*run_workers(workers, work, script), strict=True)
    assert copies == (0,) * workers
    torch.testing.assert_close(states, [expected] * workers)
    assert [each for each in list_warnings(caplog) if "workers get no samples" not in each] == []


@pytest.mark.parametrize("form", FORMS)
def test_without_idle_workers_the_base_is_read_only_in_review_steps(form, monkeypatch):
    steps, reads = [], []
    compute = frozen_watch.compute_digest

    def count(tensor):
        reads.append(steps[-1] if steps else -1)
        return compute(tensor)

    def work(world):
        return train(Adapted(form), world, before_forward=lambda f, x: steps.append(f.step_count))

    monkeypatch.setattr(frozen_watch, "compute_digest", count)
    run_workers(2, work)
    assert reads and not {5, 6, 9, 10}.intersection(reads)


@pytest.mark.parametrize("form", FORMS)
def test_the_checkpoints_of_a_port_share_one_file_of_the_base(form, tmp_path):
    def resume(epochs):
        model = Adapted(form)
        model.base.data.add_(epochs - 1)  # A port need not load the same base again.
        return train(model, epochs=epochs, run_dir=tmp_path, resume=True)

    resume(1)
    torch.testing.assert_close(resume(2), train(Adapted(form), epochs=2), rtol=0, atol=0)
    sizes = {p.stat().st_ino: p.stat().st_size for p in tmp_path.glob("checkpoints/*/*")}
    assert BASE_BYTES < sum(sizes.values()) < 1.5 * BASE_BYTES


def test_an_idle_worker_gets_a_write_to_one_element_through_data():
    def work(world):
        model = Adapted("parameter")

        def write(fleet, x):
            if fleet.step_count == 10:
                model.base.data[5, 3] = 7.0

        return float(train(model, world, before_forward=write)["base"][5, 3])

    assert run_workers(3, work) == [7.0] * 3


def test_ranks_that_keep_their_buffers_keep_frozen_ones():
    def work(world):
        model = Adapted("buffer")
        model.base.fill_(world.number / WIDTH)
        optimizer = torch.optim.SGD(model.head.parameters(), lr=0.01)
        with shoal.init(model, optimizer, world=world) as fleet:
            fleet._worker_state.give_buffers_to_ranks()  # as `broadcast_buffers=False` does
            for x in fleet.steps(DATA, local_batch=2, max_steps=4):
                fleet.backward(model(x))
                fleet.step()
        return model.base.unique().tolist()

    assert run_workers(2, work, ThreadScript(failures={2: [1]})) == [[0.0], [1 / WIDTH]]


def update(model, first_step, *, through_data):
    """Return a hook that writes a worker's samples into the buffer, as into a memory bank."""

    def write(fleet, x):
        if fleet.step_count >= first_step:
            (model.base.data if through_data else model.base)[fleet.step_count].add_(x[0] / 16)

    return write


def train_with_updates(world, first_step, *, through_data=False):
    model = Adapted("buffer")
    return train(model, world, before_forward=update(model, first_step, through_data=through_data))


@pytest.mark.parametrize(
    ("first_step", "through_data", "failures"),
    [(0, True, {}), (0, True, {4: [0, 1]}), (5, False, {}), (2, False, {6: [0, 1]})],
)
def test_a_buffer_that_changes_gives_the_result_of_one_that_was_never_frozen(
    first_step, through_data, failures, monkeypatch, caplog
):
    def work(world):
        return train_with_updates(world, first_step, through_data=through_data)

    states = run_workers(2, work, ThreadScript(failures=failures))
    monkeypatch.setattr(frozen_watch, "BASE_FACTOR", 10**6)
    expected = run_workers(2, work)[0]
    assert not torch.equal(expected["base"], Adapted("buffer").base)
    torch.testing.assert_close(states, [expected] * 2, rtol=0, atol=0)
    assert list_warnings(caplog) == []


def test_virtual_ranks_each_start_from_the_same_buffer():
    real = run_workers(2, lambda world: train_with_updates(world, 0))[0]
    torch.testing.assert_close(train_with_updates(VirtualWorld(2), 0), real)


def test_a_joiner_learns_which_buffers_change_and_can_undo_its_first_step(monkeypatch, caplog):
    script = ThreadScript(joins={1: 4}, failures={4: [0, 1]})
    states = run_workers(2, lambda world: train_with_updates(world, 0), script)
    assert list_warnings(caplog) == []
    monkeypatch.setattr(frozen_watch, "BASE_FACTOR", 10**6)
    expected = run_workers(2, lambda world: train_with_updates(world, 0), script)
    torch.testing.assert_close(states, expected, rtol=0, atol=0)


def test_a_late_write_through_data_is_found_by_the_next_review_and_reported(caplog):
    states = run_workers(2, lambda world: train_with_updates(world, 5, through_data=True))
    torch.testing.assert_close(states[0], states[1], rtol=0, atol=0)
    (warning,) = list_warnings(caplog)
    assert "Buffer base was taken for a frozen weight, and has since been written" in warning


@pytest.mark.parametrize("form", FORMS)
def test_a_first_change_that_cannot_be_undone_is_reported(form, caplog):
    def work(world):
        model = Adapted(form)
        optimizer = torch.optim.SGD(model.head.parameters(), lr=0.01)
        with shoal.init(model, optimizer, world=world, unregistered_state="ignore") as fleet:
            for x in fleet.steps(DATA, local_batch=2, max_steps=6):
                changes = fleet.step_count >= 3
                if changes and form == "buffer":
                    model.base.mul_(0.5)
                model(x).backward()
                optimizer.step()
                optimizer.zero_grad()
                if changes and form == "parameter":
                    model.base.mul_(0.5)

    run_workers(2, work, ThreadScript(failures={3: [0, 1]}))
    warnings = list_warnings(caplog)
    assert warnings and all("That one change is not undone" in each for each in warnings)
