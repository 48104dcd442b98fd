"""Workers that get no samples are reported, and lose no update if the others fail."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import shoal
from shoal import VirtualEvent, VirtualWorld
from shoal.check.doctor.training import batch_checks
from shoal.data.shares import shares
from shoal.errors import ExchangeFailed, ResumableStop
from shoal.fleet.step.batch_policy import idle_workers, micro_batch_for_all
from tests.fleet.small_fleet import classes, classifier, train
from tests.support.threads import Ended, ThreadScript, run_workers


def idle_lines(text: str) -> list[str]:
    return [line for line in text.splitlines() if "get no samples" in line]


@given(st.integers(1, 300), st.integers(1, 40), st.integers(1, 40))
def test_idle_count_and_advised_micro_batch(batch: int, micro: int, workers: int) -> None:
    def idle(size: int) -> int:
        return sum(not pieces for pieces in shares(batch, size, workers))

    assert idle_workers(batch, micro, workers) == idle(micro)
    helps = micro_batch_for_all(batch, workers)
    assert (helps == 0) == (batch < workers)
    if helps:
        assert idle(helps) == 0
        assert workers == 1 or helps == batch or idle(helps + 1) > 0


@pytest.mark.parametrize("policy", ["constant:16", "capped:16"])
@pytest.mark.fast_cases(1)
def test_idle_workers_are_logged_once(policy: str, caplog: pytest.LogCaptureFixture) -> None:

    def worker(world: Any) -> int:
        model = classifier(seed=world.number)
        run = train(world, model=model, data=classes(36), batch_policy=policy, local_batch=8)
        return run.fleet.samples_seen

    assert run_workers(3, worker) == [72] * 3
    (line,) = idle_lines(caplog.text)
    assert "1 of 3 workers" in line and "micro_batch=6" in line
    assert line.endswith("With loss.backward(), also call shoal.init_process_group() at the top.")
    caplog.clear()
    run_workers(2, worker)
    assert idle_lines(caplog.text) == []


def test_short_last_step_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    train(VirtualWorld(4), data=classes(33), local_batch=8, micro_batch=8)
    assert idle_lines(caplog.text) == []


def test_warning_repeats_for_each_fleet_size(caplog: pytest.LogCaptureFixture) -> None:
    script = [
        VirtualEvent(kind="join", workers=2, at_step=2),
        VirtualEvent(kind="leave", workers=2, at_step=4),
        VirtualEvent(kind="join", workers=2, at_step=6),
        VirtualEvent(kind="join", workers=1, at_step=8),
    ]
    train(VirtualWorld(2, script), batch_policy="constant:4", local_batch=2)
    first, second = idle_lines(caplog.text)
    assert "2 of 4 workers" in first and "micro_batch=1" in first
    assert "3 of 5 workers" in second and "at most 4 workers" in second


def test_doctor_reports_idle_workers() -> None:
    config = {
        "local_batch": 8,
        "micro_batch": 8,
        "workers": 3,
        "samples": 100,
        "batch_policy": {"name": "constant", "samples": 16},
    }
    (found,) = [c for c in batch_checks(config) if c.name == "samples per worker"]
    assert found.value == "1 of 3 workers have none"
    assert found.fix == "pass micro_batch=6 or smaller to fleet.batches to give all workers a share"
    few = {**config, "workers": 20}
    (found,) = [c for c in batch_checks(few) if c.name == "samples per worker"]
    assert found.fix == "run at most 16 workers with micro_batch=1, or pass a larger global batch"


DATA = torch.linspace(-1, 2, 12, dtype=torch.float64).view(6, 2)


def miss_second_commit(fleet):
    """Let the step's last message fail on this worker alone."""
    reducer = fleet._session.executor.reducer
    broadcast = reducer.broadcast_edits

    def broadcast_and_fail(unedited):
        broadcast(unedited)
        if fleet.step_count == 1:
            del reducer.broadcast_edits
            raise ExchangeFailed("a connection is closed")

    reducer.broadcast_edits = broadcast_and_fail


def train_one_batch_per_step(world=None, *, loop="plain", lagging=None, **options):
    """Only rank 0 has samples. The loop "torch" does not use shoal."""
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1).double()
    optimizer = torch.optim.AdamW(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
    average = torch.zeros_like(model.weight)
    own_sum = torch.zeros((), dtype=torch.float64)

    def run_body(x):
        own_sum.add_(x.sum())
        loss = model(x).square().mean()
        if loop == "explicit":
            fleet.backward(loss)
            if not fleet.step():
                return
        else:
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        scheduler.step()
        average.lerp_(model.weight.detach(), 0.5)

    if loop == "torch":
        for x in DATA.split(2) * 2:
            run_body(x)
        return model.weight, average, own_sum
    with shoal.init(model, optimizer, world=world, batch_policy="constant:2", **options) as fleet:
        fleet.register("average", average)
        fleet.register("own_sum", own_sum, per_rank=True)
        if world is not None and world.number == lagging:
            miss_second_commit(fleet)
        for _ in fleet.epochs(2):
            if loop == "generator":
                batches = fleet.batches((row for row in DATA), local_batch=2)
            else:
                batches = fleet.batches(torch.utils.data.DataLoader(DATA, 2))
            for x in batches:
                run_body(x)
    return model.weight, average, own_sum


# Exchange 2 n is step n, and the next one its catch-up. Step 2 ends an epoch, and step 5 the run.
FAULTS = {
    **{f"killed after step {n}": ThreadScript(kills={0: 2 * n + 1}) for n in (0, 1, 2, 5)},
    "only idle workers commit": ThreadScript(),
    "they heal it and are killed": ThreadScript(kills={1: 3, 2: 3}),
    "one idle worker lags": ThreadScript(kills={0: 3}),
    "a second kill in the undo": ThreadScript(kills={0: 3, 1: 4}),
    "the undo fails once": ThreadScript(kills={0: 3}, failures={4: [2]}),
}
LAGGING = {
    "only idle workers commit": 0,
    "they heal it and are killed": 0,
    "one idle worker lags": 1,
}


@pytest.mark.parametrize(
    ("fault", "loop"),
    [
        *((fault, "plain") for fault in FAULTS),
        ("killed after step 1", "explicit"),
        ("killed after step 2", "generator"),
    ],
)
@pytest.mark.fast_cases(1)
def test_a_step_that_only_idle_workers_hold_is_trained_again(fault, loop, caplog):
    worker = partial(train_one_batch_per_step, loop=loop, lagging=LAGGING.get(fault))
    results = run_workers(3, worker, FAULTS[fault])

    first, *others = (result for result in results if result != Ended("killed"))
    torch.testing.assert_close(first, train_one_batch_per_step(loop="torch"))
    for other in others:
        torch.testing.assert_close(other[:2], first[:2])
    assert "is trained again" in caplog.text


def test_an_idle_worker_that_must_stop_saves_the_state_before_the_step(tmp_path):
    def lose_quorum(world):
        start_step = world.start_step

        def start_or_stop(**options):
            membership = start_step(**options)
            if membership.workers == 1:
                raise ResumableStop("Rendezvous timed out.")
            return membership

        world.start_step = start_or_stop
        with pytest.raises(ResumableStop):
            train_one_batch_per_step(world, run_dir=tmp_path)

    run_workers(2, lose_quorum, ThreadScript(kills={0: 3}))

    assert [path.name for path in tmp_path.glob("checkpoints/step-*")] == ["step-000000000001"]
    resumed = train_one_batch_per_step(run_dir=tmp_path, resume=True)
    torch.testing.assert_close(resumed, train_one_batch_per_step(loop="torch"))
