"""The asynchronous parameter server in real processes: each push counts once through failures."""

from __future__ import annotations

import random
import signal
from pathlib import Path
from time import monotonic

import pytest
import torch

from shoal.sync import Downpour
from tests.fleet.sync.rounds import server_fleet
from tests.fleet.sync.rounds.supervised_fleet import SupervisedFleet, Task
from tests.launcher.supervised import until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

PERIOD = 4


def counted(rows: torch.Tensor, samples: int) -> torch.Tensor:
    """Count the occurrences of each sample."""
    return torch.bincount(rows.long(), minlength=samples)


@pytest.mark.release_check
def test_pushes_count_once_through_membership_changes_and_failover(
    tmp_path: Path,
) -> None:
    task = Task(sync=Downpour(sync_every=PERIOD), trigger="background", slow=("w2",), samples=4000)
    with SupervisedFleet(tmp_path, task, workers=3, life=server_fleet.take_part) as place:
        place.until_steps(2 * PERIOD, "w0", "w1", "w2")
        place.workers["w2"].suspend()
        place.until_steps(3 * PERIOD, "w0", "w1")  # the others do not wait for it
        place.workers["w2"].proceed()
        place.until_steps(PERIOD, "w2")
        place.kill("w0")  # rank 0 is the primary
        place.until_steps(2 * PERIOD, "w1", "w2")
        place.add()
        place.until_steps(PERIOD, "w1", "w2", "w3")
        left = place.leave("w1")  # this worker is now the primary
        place.until_steps(PERIOD, "w2", "w3")
        dead = counted(place.rows("w0"), task.samples)
        place.hurry()
        slow, quick = place.result("w2"), place.result("w3")
        events = [row for _, row in place.registry.events.drain()]
        living = sum(counted(place.rows(name), task.samples) for name in ("w1", "w2", "w3"))
    assert left["how"] == "left"
    center = torch.tensor(slow["center"])
    assert slow["center"] == quick["center"]
    # Survivors' pushes are applied exactly once, and the dead worker's at most once.
    of_the_dead = center - living
    assert of_the_dead.min() >= 0 and bool((of_the_dead <= dead).all())
    # Samples whose updates only the dead worker held are trained again.
    assert center.min() >= task.epochs
    (lost,) = [row for row in events if row["kind"] == "server_lost"]
    assert lost["worker"] in ("w1", "w2")
    account = [row for row in events if row["kind"] == "account"][-1]
    assert account["drawn"] == account["used"] + account["discarded"] == 2 * task.samples
    assert account["discarded"] == 0


@pytest.mark.release_check
def test_samples_of_nonfinite_weights_count_as_discarded(tmp_path: Path) -> None:
    task = Task(sync=Downpour(sync_every=PERIOD), trigger="background", samples=400)
    (tmp_path / "w1.overflows").touch()
    with SupervisedFleet(tmp_path, task, workers=2, life=server_fleet.take_part) as place:
        place.until_steps(PERIOD, "w0", "w1")
        place.hurry()
        center = torch.tensor(place.result("w0")["center"])
        place.result("w1")
        account = [row for _, row in place.registry.events.drain() if row["kind"] == "account"][-1]
    assert account["used"] == center.sum()
    assert account["discarded"] == task.epochs * task.samples - center.sum() > 0


def test_primary_hands_over_when_its_loop_breaks(
    tmp_path: Path,
) -> None:
    task = Task(sync=Downpour(sync_every=PERIOD), trigger="background", samples=2000, epochs=1)
    with SupervisedFleet(tmp_path, task, workers=3, life=server_fleet.take_part) as place:
        place.until_steps(2 * PERIOD, "w0", "w1", "w2")
        (tmp_path / "w0.breaks").touch()
        place.until_steps(2 * PERIOD, "w1", "w2")
        place.hurry()
        centers = [set(place.result(name)["center"]) for name in ("w1", "w2")]
        (tmp_path / "w0.ends").touch()
        place.result("w0")
        events = [row for _, row in place.registry.events.drain()]
    assert centers == [{1.0}] * 2
    assert not [row for row in events if row["kind"] == "server_lost"]


@pytest.mark.release_check
def test_no_updates_are_lost_if_the_primary_dies_after_the_last_round(tmp_path: Path) -> None:
    task = Task(
        sync=Downpour(sync_every=PERIOD),
        trigger="background",
        slow=("w0",),
        samples=1000,
        epochs=1,
    )
    with SupervisedFleet(tmp_path, task, workers=3, life=server_fleet.take_part) as place:
        (tmp_path / "w0.dies").touch()
        place.hurry()
        until(lambda: not place.workers["w0"].alive, "the end of w0")
        place.registry.record_exit("w0", -signal.SIGKILL)
        centers = [set(place.result(name)["center"]) for name in ("w1", "w2")]
    assert centers == [{1.0}] * 2


@pytest.mark.release_check
def test_no_updates_are_lost_if_the_primary_dies_at_a_sync_point(
    tmp_path: Path,
) -> None:
    task = Task(sync=Downpour(sync_every=PERIOD), trigger="background", samples=1000)
    with SupervisedFleet(tmp_path, task, workers=2, life=server_fleet.take_part) as place:
        place.until_steps(2 * PERIOD, "w0", "w1")
        (tmp_path / "w1.holds").touch()
        until((tmp_path / "w1.held").exists, "a long step")
        place.until_steps(2 * PERIOD, "w0")
        place.add()

        def waits() -> bool:
            (first,) = [member for member in place.registry.alive() if member.name == "w0"]
            return first.row.get("phase") == "quorum" and monotonic() - first.phase_started_at > 0.5

        until(waits, "w0 at the sync point")
        place.kill("w0")
        place.hurry()
        (tmp_path / "w1.proceeds").touch()
        centers = [torch.tensor(place.result(name)["center"]) for name in ("w1", "w2")]
    assert min(center.min() for center in centers) >= task.epochs


@pytest.mark.release_check
def test_break_between_epochs_does_not_wait_for_the_next_epoch_end(tmp_path: Path) -> None:
    task = Task(sync=Downpour(sync_every=PERIOD), trigger="background", samples=1000)
    with SupervisedFleet(tmp_path, task, workers=3, life=server_fleet.take_part) as place:
        (tmp_path / "w0.quits").touch()
        place.result("w0")
        trained = sum(len(place.rows(name)) for name in place.workers)
        place.hurry()
        centers = [set(place.result(name)["center"]) for name in ("w1", "w2")]
    assert task.samples <= trained < 1.5 * task.samples
    assert centers == [{2.0}] * 2


@pytest.mark.release_check
def test_resume_restores_the_server(tmp_path: Path) -> None:
    settings = {"run_dir": str(tmp_path / "run")}
    for epochs in (1, 2):
        here = tmp_path / str(epochs)
        here.mkdir()
        task = Task(
            sync=Downpour(sync_every=PERIOD),
            trigger="background",
            samples=200,
            epochs=epochs,
            settings=settings | {"resume": epochs == 2},
        )
        with SupervisedFleet(here, task, workers=2, life=server_fleet.take_part) as place:
            place.hurry()
            results = [place.result(name) for name in ("w0", "w1")]
        assert [set(result["center"]) for result in results] == [{float(epochs)}] * 2


@pytest.mark.release_check
@pytest.mark.parametrize("seed", range(4))
def test_random_kills(tmp_path: Path, seed: int) -> None:
    """Rank 0 is killed most often, because it is the primary."""
    draw = random.Random(seed)
    task = Task(sync=Downpour(sync_every=PERIOD), trigger="background", samples=20_000, epochs=1)
    dead: list[str] = []
    with SupervisedFleet(tmp_path, task, workers=3, life=server_fleet.take_part) as place:
        living = ["w0", "w1", "w2"]
        place.until_steps(PERIOD, *living)
        for _ in range(5):
            dead.append(living.pop(draw.choice((0, 0, 1, 2))))
            place.kill(dead[-1])
            place.add()
            living.append(list(place.workers)[-1])
            place.until_steps(draw.randrange(1, 3 * PERIOD), living[0])
            place.until_steps(1, *living)
        place.hurry()
        (center,) = {tuple(place.result(name)["center"]) for name in living}
        trained = {name: counted(place.rows(name), task.samples) for name in place.workers}
    of_the_dead = torch.tensor(center) - sum(trained[name] for name in living)
    assert of_the_dead.min() >= 0
    assert bool((of_the_dead <= sum(trained[name] for name in dead)).all())


@pytest.mark.release_check
def test_hung_primary_is_replaced_and_rejoins(tmp_path: Path) -> None:
    task = Task(sync=Downpour(sync_every=PERIOD), trigger="background", samples=4000)
    with SupervisedFleet(tmp_path, task, workers=3, life=server_fleet.take_part) as place:
        place.until_steps(2 * PERIOD, "w0", "w1", "w2")
        place.workers["w0"].suspend()
        place.until_steps(3 * PERIOD, "w1", "w2")
        place.workers["w0"].proceed()
        place.until_steps(3 * PERIOD, "w0", "w1", "w2")
        place.hurry()
        results = [place.result(name) for name in ("w0", "w1", "w2")]
        living = sum(counted(place.rows(name), task.samples) for name in ("w1", "w2"))
        back = counted(place.rows("w0"), task.samples)
    for result in results:
        assert result["center"] == results[0]["center"]
    of_the_first = torch.tensor(results[0]["center"]) - living
    assert of_the_first.min() >= 0 and bool((of_the_first <= back).all())
