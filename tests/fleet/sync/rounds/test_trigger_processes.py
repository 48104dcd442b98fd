"""The total-count and background triggers in real processes, with joins, leaves and failures."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from shoal.sync import Independent, Leader
from tests.fleet.sync.rounds.supervised_fleet import SupervisedFleet, Task
from tests.support.processes import ChildFailed

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

PERIOD = 4


@pytest.mark.parametrize("trigger", ["total-count", "background"])
@pytest.mark.release_check
def test_training_survives_joins_leaves_hangs_and_kills(tmp_path: Path, trigger: str) -> None:
    rule = Leader(sync_every=PERIOD, global_sync_every=PERIOD, pull=0.1)
    task = Task(sync=rule, trigger=trigger, slow=("w0",))
    with SupervisedFleet(tmp_path, task, workers=3) as place:
        place.until_steps(2 * PERIOD, "w0", "w1", "w2")
        place.workers["w2"].suspend()
        if trigger == "background":  # Rounds do not wait for a stalled worker.
            place.until_steps(2 * PERIOD, "w0", "w1")
        place.add()  # w2 misses the sync point that admits w3, and is healed later.
        place.until_steps(PERIOD, "w0", "w1", "w3")
        place.workers["w2"].proceed()
        assert place.leave("w1")["how"] == "left"
        place.until_steps(2 * PERIOD, "w0", "w2", "w3")
        place.kill("w3")
        place.until_steps(4 * PERIOD, "w0", "w2")
        trained = torch.cat([place.rows(name) for name in place.workers])
        assert len(trained) < task.samples, "all of it in the first epoch"
        place.hurry()
        slow, quick = place.result("w0"), place.result("w2")
        events = [row for _, row in place.registry.events.drain()]
        trained = torch.cat([place.rows(name) for name in place.workers])
    everything = task.samples * task.epochs
    for result in (slow, quick):
        assert result["how"] == "ended" and result["is_finite"]
        assert result["seen"] == everything
    assert {row["leader"] for row in events if row["kind"] == "round"} & {"w0", "w2"}
    account = [row for row in events if row["kind"] == "account"][-1]
    assert account["drawn"] == account["used"] + account["discarded"] == everything
    assert account["discarded"] == 0
    # No sample is skipped. Samples drawn by the lost workers were trained twice.
    twice = torch.bincount(trained, minlength=task.samples) - task.epochs
    assert twice.min() == 0
    assert twice.sum() <= 2 * (2 * PERIOD * task.local_batch)


def test_leave_without_rounds_does_not_wait_for_the_epoch_end(tmp_path: Path) -> None:
    with SupervisedFleet(
        tmp_path, Task(sync=Independent(), trigger="background"), workers=2
    ) as place:
        place.until_steps(2, "w0", "w1")
        assert place.leave("w1")["how"] == "left"
        trained = len(place.rows("w0")) + len(place.rows("w1"))
        assert trained < place.task.samples
        place.hurry()
        assert place.result("w0")["seen"] == place.task.samples * place.task.epochs


@pytest.mark.release_check
def test_membership_changes_do_not_wait_for_a_round(tmp_path: Path) -> None:
    rule = Leader(sync_every=1000, global_sync_every=1000, pull=0.1)
    with SupervisedFleet(tmp_path, Task(sync=rule, trigger="background"), workers=2) as place:
        place.until_steps(2, "w0", "w1")
        place.add()
        place.until_steps(2, "w0", "w1", "w2")
        assert place.leave("w1")["how"] == "left"
        place.until_steps(2, "w0", "w2")
        assert sum(len(place.rows(name)) for name in place.workers) < place.task.samples
        place.hurry()
        for name in ("w0", "w2"):
            assert place.result(name)["seen"] == place.task.samples * place.task.epochs


@pytest.mark.release_check
def test_background_run_resumes_from_a_stale_lease_checkpoint(tmp_path: Path) -> None:
    rule, kept = (
        Leader(sync_every=8, global_sync_every=8, pull=0.1),
        {"run_dir": str(tmp_path / "run")},
    )
    for epochs, more in ((2, {}), (3, {"resume": True})):
        here = tmp_path / str(epochs)
        here.mkdir()
        short = {"samples": 100, "epochs": epochs, "settings": {**kept, **more}}
        with SupervisedFleet(
            here, Task(sync=rule, trigger="background", **short), workers=1
        ) as place:
            place.hurry()
            assert place.result("w0")["seen"] == 100 * epochs
        drawn = len(place.rows("w0"))
        assert drawn == 200 if epochs == 2 else 100 <= drawn < 200


def test_a_run_without_rounds_stops_when_no_loss_is_finite(tmp_path: Path) -> None:
    """It stops at the next sync point and keeps the last good model."""
    task = Task(
        sync=Independent(),
        trigger="background",
        samples=100,
        epochs=9,
        last_good_step=10,
        settings={"run_dir": str(tmp_path / "run")},
    )
    with SupervisedFleet(tmp_path, task, workers=1) as place:
        place.hurry()
        with pytest.raises(ChildFailed, match="in all steps since the last sync point"):
            place.result("w0")
    (kept,) = (tmp_path / "run" / "checkpoints").glob("step-*")
    assert int(kept.name.removeprefix("step-")) < 40
