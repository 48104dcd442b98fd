"""Workers that get no samples are reported, with advice."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal import VirtualEvent, VirtualWorld
from shoal.check.doctor.training import batch_checks
from shoal.data.shares import shares
from shoal.fleet.step.batch_policy import idle_workers, micro_batch_for_all
from shoal.testing.threads import run_workers
from tests.fleet.small_fleet import classes, classifier, train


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
def test_idle_workers_are_logged_once(policy: str, caplog: pytest.LogCaptureFixture) -> None:

    def worker(world: Any) -> int:
        model = classifier(seed=world.number)
        return train(world, model=model, batch_policy=policy, local_batch=8).fleet.samples_seen

    assert run_workers(3, worker) == [200] * 3
    (line,) = idle_lines(caplog.text)
    assert "1 of 3 workers" in line and "micro_batch=6" in line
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
