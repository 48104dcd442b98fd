"""Loops over ``fleet.updates``, which draw their own batches. The oracle is plain PyTorch on all shards."""

from contextlib import nullcontext
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel

import shoal
from shoal.distributed.virtual import VirtualWorld
from tests.examples.test_guides import find_blocks, run_example, select_side
from tests.fleet.default_group.launching import launch
from tests.printed import count_printed
from tests.support.threads import ThreadScript, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")

TOKENS = torch.randn(50, 2, 5, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def default_group():
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


class TokenLoader:
    def __init__(self, tokens, rank, world_size):
        self.shard = tokens[rank::world_size]
        self.position = 0

    def __next__(self):
        self.position += 1
        return self.shard[self.position % len(self.shard)].split([4, 1], dim=1)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def build():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 1))
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def train_plain(passes, workers=2):
    model, optimizer = build()
    loaders = [TokenLoader(TOKENS, rank, workers) for rank in range(workers)]
    for count in passes:
        for x, y in [next(loader) for loader in loaders for _ in range(count)]:
            (mse_loss(model(x), y) / count / workers).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


def train(world, passes, *, uses_no_sync, min_workers=1, prefetches=True, **options):
    """Return the weights and the yielded numbers."""
    world.min_workers = min_workers
    model, optimizer = build()
    wrapper = DistributedDataParallel(model)
    numbers = []
    with shoal.init(wrapper, optimizer, world=world, **options) as fleet:
        loader = fleet.register("loader", TokenLoader(TOKENS, fleet.rank, 2), per_rank=True)
        batch = fleet.register("batch", [], per_rank=True)
        if prefetches and not batch:
            batch[:] = next(loader)
        for step in fleet.updates(len(passes), local_batch=8):
            numbers.append(step)
            for left in reversed(range(passes[step])):
                x, y = batch if prefetches else next(loader)
                with wrapper.no_sync() if uses_no_sync and left else nullcontext():
                    (mse_loss(wrapper(x.clone()), y.clone()) / passes[step]).backward()
                if prefetches:
                    batch[:] = [each.clone() for each in next(loader)]
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
    assert (fleet.step_count, fleet.samples_seen) == (len(passes), 16 * len(passes))
    return model.state_dict(), numbers


def test_the_guides_example_equals_plain_pytorch(default_group):
    (diff,) = [each for each in find_blocks("docs/loops.md", "diff") if "fleet.updates" in each]

    def worker(world):
        class Shoal:
            init = partial(shoal.init, world=world)

        model, optimizer = build()
        names = {"TokenLoader": TokenLoader, "tokens": TOKENS, "loss_fn": mse_loss, "torch": torch}
        names |= {"model": DistributedDataParallel(model), "optimizer": optimizer}
        run_example(select_side(diff, "+"), shoal=Shoal, rank=world.number, world_size=2, **names)
        return model.state_dict()

    results = run_workers(2, worker, ThreadScript(failures={2: [0, 1]}))
    torch.testing.assert_close(results, [train_plain([4] * 8)] * 2)


@pytest.mark.slow
@pytest.mark.parametrize("uses_no_sync", [True, False])
@pytest.mark.parametrize("min_workers", [1, 2])
@pytest.mark.parametrize("failures", [{0: [0, 1]}, {2: [0, 1], 3: [0, 1]}], ids=str)
def test_a_failed_update_is_drawn_again(default_group, uses_no_sync, min_workers, failures):
    passes = [1, 1, 3, 2, 3, 1]
    script = partial(train, passes=passes, uses_no_sync=uses_no_sync, min_workers=min_workers)
    for weights, numbers in run_workers(2, script, ThreadScript(failures=failures)):
        torch.testing.assert_close(weights, train_plain(passes))
        assert numbers == sorted(numbers) and set(numbers) == set(range(6))


@pytest.mark.slow
@pytest.mark.parametrize("uses_no_sync", [True, False])
@pytest.mark.parametrize("min_workers", [1, 2])
def test_a_worker_that_alone_sees_a_failure_keeps_its_position(
    default_group, uses_no_sync, min_workers, caplog
):
    options = {"uses_no_sync": uses_no_sync, "min_workers": min_workers, "prefetches": False}
    events = ThreadScript(failures={1: [0], 3: [1]})
    for weights, _ in run_workers(2, partial(train, passes=[3] * 5, **options), events):
        torch.testing.assert_close(weights, train_plain([3] * 5))
    if uses_no_sync:  # Otherwise the peer misses this worker in the next pass, and retries too.
        assert "is from before the end of update 1's loop body" in caplog.text


@pytest.mark.parametrize("uses_no_sync", [True, False])
def test_a_resume_continues_each_ranks_loader(default_group, tmp_path, uses_no_sync):
    script = partial(train, uses_no_sync=uses_no_sync, run_dir=tmp_path)
    run_workers(2, partial(script, passes=[3] * 2))
    results = run_workers(2, partial(script, passes=[3] * 4, resume=True))
    torch.testing.assert_close(results, [(train_plain([3] * 4), [2, 3])] * 2)


def test_one_worker_needs_no_process_group_and_has_the_bits_of_plain_pytorch():
    model, optimizer = build()
    loader = TokenLoader(TOKENS, 0, 1)
    with shoal.init(model, optimizer) as fleet:
        for step in fleet.updates(5):
            if step == 4:
                continue
            for _ in range(2):
                x, y = next(loader)
                (mse_loss(model(x), y) / 2).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            fleet.evaluate(TOKENS, lambda _, batch: {"count": (len(batch), 1)})
    torch.testing.assert_close(model.state_dict(), train_plain([2] * 4, 1), rtol=0, atol=0)


def draw(world, seeds, min_workers=1):
    world.min_workers = min_workers
    model, optimizer = build()
    torch.manual_seed(seeds[world.number])
    draws = {}
    with shoal.init(model, optimizer, world=world) as fleet:
        for step in fleet.updates(2):
            for index in range(2):
                x = torch.rand(4)
                draws[step, index] = x[0].item()
                model(x).sum().backward()
            optimizer.step()
    return draws


@pytest.mark.parametrize("min_workers", [1, 2])
@pytest.mark.fast_cases(1)
def test_global_generators_repeat_in_a_retry_and_differ_as_their_seeds_do(min_workers):
    script = partial(draw, seeds=[1, 2], min_workers=min_workers)
    expected = run_workers(2, script)
    assert len({value for draws in expected for value in draws.values()}) == 8
    assert run_workers(2, script, ThreadScript(failures={0: [0, 1]})) == expected
    first, second = run_workers(2, partial(draw, seeds=[1, 1]))
    assert first == second


def test_another_size_warns_once(caplog):
    run_workers(2, partial(draw, seeds=[1, 2]))
    assert "does not split" not in caplog.text
    run_workers(2, partial(draw, seeds=[1, 2]), ThreadScript(kills={1: 1}))
    assert count_printed(caplog, "number of workers, now 1") == 1


@pytest.mark.parametrize(
    ("options", "total", "message"),
    [
        ({"world": VirtualWorld(2)}, 1, "virtual workers"),
        ({"batch_policy": "constant:8"}, 1, "the constant batch policy"),
        ({"precision": "fp16"}, 1, "own autocast"),
        ({}, 0, "total"),
        ({}, 1, r"fleet.backward\(\) does not work in fleet.updates"),
    ],
)
def test_what_cannot_work_is_refused(options, total, message):
    model, optimizer = build()
    with (
        pytest.raises(shoal.UsageError, match=message),
        shoal.init(model, optimizer, **options) as fleet,
    ):
        for _ in fleet.updates(total):
            fleet.backward(model(torch.ones(4)).sum())


def test_the_position_is_the_runs_before_the_loop(tmp_path):
    model, optimizer = build()
    with shoal.init(model, optimizer, run_dir=tmp_path) as fleet:
        for _ in fleet.updates(3):
            model(torch.ones(4)).sum().backward()
            optimizer.step()
    with shoal.init(*build(), run_dir=tmp_path, resume=True) as fleet:
        assert fleet.step_count == 3


SCRIPT = """
import os, sys, torch, shoal
from tests.fleet.plain_loop.test_updates import TOKENS, TokenLoader, build, mse_loss
shoal.init_process_group()
model, optimizer = build()
wrapper = torch.nn.parallel.DistributedDataParallel(model)
loader = TokenLoader(TOKENS, torch.distributed.get_rank(), 2)
fleet = shoal.init(wrapper, optimizer)
fleet.register("loader", loader, per_rank=True)
for step in fleet.updates(6):
    for index in range(3):
        x, y = next(loader)
        if (os.environ["SHOAL_WORKER"], step, index) in [("w0", 0, 2), ("w1", 3, 1)]:
            os.kill(os.getpid(), 9)
        wrapper.require_backward_grad_sync = index == 2 or sys.argv[2] == "every pass"
        (mse_loss(wrapper(x), y) / 3).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
    if (os.environ["SHOAL_WORKER"], step) == ("w2", 4):
        os.kill(os.getpid(), 9)
if fleet.is_primary:
    torch.save(model.state_dict(), sys.argv[1])
"""


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize("averages", ["once", "every pass"])
@pytest.mark.release_check
def test_workers_are_killed_in_an_accumulation_and_after_an_update(
    tmp_path, pytestconfig, averages
):
    script = tmp_path / "train.py"
    script.write_text(f"import sys; sys.path.append({str(pytestconfig.rootpath)!r}){SCRIPT}")
    code, log = launch(
        tmp_path, "--workers", "2:2", "--max-restarts", "3", script, tmp_path / "model.pt", averages
    )
    assert code == 0 and "w4" in log and "Training changes" not in log, log
    torch.testing.assert_close(torch.load(tmp_path / "model.pt"), train_plain([3] * 6))


@pytest.mark.parametrize(("totals", "warnings"), [((2, 4), 0), ((2, 2), 1)])
def test_a_later_loop_that_trains_nothing_is_reported(totals, warnings, caplog):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with shoal.init(model, optimizer) as fleet:
        for total in totals:
            for _ in fleet.updates(total):
                model(torch.ones(1)).sum().backward()
                optimizer.step()
    assert fleet.step_count == totals[-1]
    assert count_printed(caplog, "this loop trains nothing") == warnings
