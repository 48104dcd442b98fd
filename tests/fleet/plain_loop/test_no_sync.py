"""Plain loops that accumulate under ``no_sync()``. The oracle is the same loop with every pass averaged."""

from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

import shoal
from shoal.scaling import Linear
from shoal.sync import AllReduce
from tests.printed import count_printed
from tests.support.threads import Ended, ThreadScript, ThreadWorld, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")

X = torch.randn(46, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def default_group():
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(2, 4, sparse=True)
        self.norm = nn.BatchNorm1d(4)
        self.layers = nn.Sequential(nn.Linear(4, 300), nn.Tanh(), nn.Dropout(0.2))
        self.head = nn.Linear(300, 1)
        self.sometimes = nn.Linear(4, 300)

    def forward(self, x, uses_all):
        x = self.norm(x) + self.embedding((x[:, 0] > 0).long())
        return self.head(self.layers(x) + (self.sometimes(x) if uses_all else 0))


@dataclass(frozen=True)
class Script:
    """Accumulates three batches, and changes a rate, a counter and an average in each of them."""

    uses_no_sync: bool = True
    batch: int = 3
    local_batch: int | None = None
    min_workers: int = 1
    set_to_none: bool = True
    after_batch: object = None

    def __call__(self, world, **options):
        """Return the state, the rows that the script has logged, and the number of buckets sent."""
        world.min_workers = self.min_workers
        sizes = []
        all_reduce = world.all_reduce
        world.all_reduce = lambda tensor: sizes.append(tensor.numel()) or all_reduce(tensor)
        torch.manual_seed(0)
        model = DistributedDataParallel(Model())
        average = AveragedModel(model.module.head)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        sync = AllReduce(bucket_bytes=4096)
        rows = []
        options |= {"sync": sync, "unregistered_state": "error"}
        with shoal.init(model, optimizer, world=world, **options) as fleet:
            fleet.ignore_state("rows", "sizes")
            fleet.register("average", average)
            seen = fleet.register("seen", 0)
            for _ in fleet.epochs(2):
                loader = DataLoader(X, self.batch)
                for i, x in enumerate(fleet.batches(loader, local_batch=self.local_batch)):
                    seen.value += 1
                    rows.append((i, fleet.step_count, fleet.samples_seen))
                    is_update = i % 3 == 2
                    with model.no_sync() if self.uses_no_sync and not is_update else nullcontext():
                        model(x, uses_all=i % 3 == 0).square().mean().backward()
                    if is_update:
                        nn.utils.clip_grad_norm_(model.module.layers.parameters(), 0.5)
                        optimizer.step()
                        optimizer.zero_grad(self.set_to_none)
                    if "scaling" not in options:
                        optimizer.param_groups[0]["lr"] *= 0.9
                    average.update_parameters(model.module.head)
                    if self.after_batch and self.after_batch(fleet):
                        break
                if "scaling" not in options:
                    optimizer.step()
                    optimizer.zero_grad(self.set_to_none)
        state = model.state_dict(), average.state_dict(), seen.value, fleet.step_count
        return state, rows, sum(size >= 1200 for size in sizes)


def check_equal(script, **options):
    """Compare with averaging every pass, and return the share of the buckets that is left."""
    ours = run_workers(2, partial(script, **options))
    theirs = run_workers(2, partial(replace(script, uses_no_sync=False), **options))
    torch.testing.assert_close([each[:2] for each in ours], [each[:2] for each in theirs])
    return ours[0][2] / theirs[0][2]


@pytest.mark.parametrize(
    ("script", "options", "share"),
    [
        # An epoch has two updates, then a full step and a short one, which is sent separately.
        (Script(), {}, 4 / 8),
        (Script(set_to_none=False), {"scaling": Linear(reference_batch=36)}, 4 / 8),
        (Script(local_batch=9), {}, 4 / 9),
        (Script(batch=5), {"batch_policy": "constant:10"}, 3 / 5),  # unequal last batches
        (Script(batch=11), {"batch_policy": "constant:22"}, 7 / 9),  # an idle worker
    ],
)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_gradients_are_sent_once_per_update(script, options, share):
    assert check_equal(script, **options) == pytest.approx(share)


def test_an_epochs_last_step_has_a_vote_also_if_it_commits_deferred_ones(monkeypatch):
    voted = set()
    monkeypatch.setattr(ThreadWorld, "vote", lambda world: voted.add(world.exchange))
    monkeypatch.setitem(globals(), "X", X[:36])
    run_workers(2, Script())
    first_epoch, second_epoch, final_barrier = sorted(voted)
    assert (second_epoch - first_epoch, final_barrier - second_epoch) == (2, 1)


@pytest.mark.slow
def test_exact_sums_average_every_pass():
    assert check_equal(Script(), deterministic=True) == 1


def evaluate(fleet):
    if fleet.step_count == 4:
        fleet.evaluate(X, lambda model, x: {"mean": (model(x, True).sum(), len(x))})


def stop(fleet):
    if fleet.step_count == 4:
        fleet.stop()
        return True


@pytest.mark.parametrize(
    "after_batch",
    [evaluate, stop, lambda fleet: stop(fleet) and None, lambda _: dist.barrier()],
    ids=["evaluate", "stop and break", "stop", "collective"],
)
@pytest.mark.fast_cases(1)
def test_calls_in_an_accumulation_keep_their_result(after_batch):
    check_equal(Script(after_batch=after_batch))


@pytest.mark.parametrize("has_collective", [False, True])
@pytest.mark.fast_cases(1)
def test_a_stop_on_one_worker_ends_at_the_last_update_and_a_resume_continues(
    tmp_path, has_collective
):
    def stop_rank_1(fleet):
        if has_collective:
            dist.barrier()
        if fleet.rank == 1:
            stop(fleet)

    stopped = run_workers(2, partial(Script(after_batch=stop_rank_1), run_dir=tmp_path))
    assert [state[2:] for state, _, _ in stopped] == [(3, 3), (3, 3)]
    resumed = run_workers(2, partial(Script(), run_dir=tmp_path, resume=True))
    torch.testing.assert_close(resumed[0][0], run_workers(2, Script())[0][0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("min_workers", "exchanges", "failing", "local_batch"),
    [
        (1, [0], [0, 1], None),
        (1, [1, 2], [1], None),
        (1, [2], [0, 1], None),
        (2, [0, 1], [0, 1], None),
        (2, [1], [1], None),
        (2, [4], [0, 1], None),
        (1, [0, 2], [0, 1], 9),
    ],
    ids=str,
)
@pytest.mark.ci_cases("2-[4]-[0, 1]-None", "1-[0, 2]-[0, 1]-9")
def test_a_failure_repeats_the_whole_accumulation(min_workers, exchanges, failing, local_batch):
    script = Script(min_workers=min_workers, local_batch=local_batch, set_to_none=False)
    expected = run_workers(2, script)
    results = run_workers(2, script, ThreadScript(failures=dict.fromkeys(exchanges, failing)))
    for (state, rows, _), (right_state, right_rows, _) in zip(results, expected, strict=True):
        torch.testing.assert_close(state, right_state)
        if min_workers == len(failing) == 2 and local_batch is None:  # It is retried in place.
            assert rows == right_rows


@pytest.mark.slow
@pytest.mark.parametrize(
    "events",
    [ThreadScript(kills={0: 1}, joins={2: 2}), ThreadScript(leaves={1: 0}, joins={2: 1})],
    ids=["kill", "leave"],
)
@pytest.mark.release_check
def test_a_new_worker_takes_over_an_accumulation(events):
    expected = run_workers(2, Script())[0][0]
    results = [each for each in run_workers(3, Script(), events) if not isinstance(each, Ended)]
    assert len(results) == 2
    torch.testing.assert_close([state for state, _, _ in results], [expected] * 2)


def train(world, body, steps=6):
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with shoal.init(model, optimizer, world=world) as fleet:
        for i, x in enumerate(fleet.steps(DataLoader(X, 3), max_steps=steps)):
            body(model, x, is_update=i % 2 == 1)
            if i % 2:
                optimizer.step()
                optimizer.zero_grad()
    return model.state_dict(), fleet._progress.commits


def always_average(model, x, is_update):
    model(x).square().mean().backward()


def set_flag(model, x, is_update):
    model.require_backward_grad_sync = is_update
    model(x).square().mean().backward()


def compile_wrapper(model, x, is_update):
    model.require_backward_grad_sync = is_update
    torch.compile(model, backend="eager")(x).square().mean().backward()


def enclose_only_backward(model, x, is_update):
    loss = model(x).square().mean()
    with model.no_sync():
        loss.backward()


def never_average(model, x, is_update):
    with model.no_sync():
        model(x).square().mean().backward()


@pytest.mark.parametrize(
    ("body", "saved"),
    [
        (set_flag, 3),
        pytest.param(compile_wrapper, 3, marks=pytest.mark.slow),
        (enclose_only_backward, 0),
        (never_average, 1),
    ],
)
@pytest.mark.fast_cases(1)
def test_the_flags_are_read_as_ddp_reads_them(body, saved, caplog):
    expected, commits = run_workers(2, partial(train, body=always_average))[0]
    for result in run_workers(2, partial(train, body=body)):
        torch.testing.assert_close(result, (expected, commits - saved))
    assert ("followed a backward pass under no_sync()" in caplog.text) == (body is never_average)


def test_workers_that_accumulate_differently_get_an_error():
    def body(model, x, is_update):
        set_flag(model, x, is_update or dist.get_rank() == 0)

    with pytest.raises(shoal.UsageError, match=r"use no_sync\(\) for the same"):
        run_workers(2, partial(train, body=body))


@pytest.mark.parametrize("body", [always_average, set_flag])
def test_a_limit_that_counts_batches_warns_once(body, caplog):
    run_workers(2, partial(train, body=body, steps=10))
    warning = (
        "accumulates 2 of them, so the run makes 5 updates. For 10 updates, pass max_steps=20."
    )
    assert count_printed(caplog, warning) == 1
