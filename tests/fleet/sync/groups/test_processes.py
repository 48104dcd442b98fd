"""Groups of real processes: all-reduce inside, the leader rule between, kills at every bad moment."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

import shoal
from tests.fleet.sync.groups import group_fleet
from tests.launcher.supervised import until
from tests.support import sync_processes
from tests.support.links import Board
from tests.support.processes import Child, ChildFailed, WorkerProcesses

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

SAMPLES, PULL = 40, 0.25


class Groups:
    """A coordinator, and workers that are started and killed."""

    def __init__(self, directory: Path, groups: int) -> None:
        self.herd = WorkerProcesses(directory, {"OMP_NUM_THREADS": "1"})
        addresses: Any = self.herd.start(
            sync_processes.coordinate, [0], name="coordinator"
        ).message(60)
        self.boards = []
        for group in range(groups):
            path = directory / f"board{group}"
            board = Board.create(
                path,
                workers=group_fleet.SLOTS,
                coordinator=addresses[0],
                ready=False,
            )
            self.boards.append(board)
        self.paths = [str(board.path) for board in self.boards]
        self.workers: dict[tuple[int, int], Child] = {}
        self.gone: set[tuple[int, int]] = set()

    def start(self, group: int, *, slot: int | None = None, **settings: Any) -> tuple[int, int]:
        slot = sum(g == group for g, _ in self.workers) if slot is None else slot
        child = self.herd.start(
            group_fleet.train,
            self.paths,
            group,
            slot,
            name=f"g{group}w{slot}",
            **settings,
        )
        self.workers[group, slot] = child
        assert child.message(60) == "ready"
        return group, slot

    def open(self, *groups: int) -> None:
        for group in groups or range(len(self.boards)):
            self.boards[group].ready = True

    def go_on(self) -> None:
        """Release the workers that wait for the test."""
        Path(f"{self.paths[0]}.go").touch()

    def kill(self, *which: tuple[int, int]) -> None:
        for group, slot in which:
            self.workers[group, slot].kill()
        for group, slot in which:
            self.boards[group].mark_dead(slot)
            self.gone.add((group, slot))

    def dies(self, which: tuple[int, int]) -> None:
        """Wait for a worker that kills itself."""
        self.workers[which].wait(60)
        self.boards[which[0]].mark_dead(which[1])
        self.gone.add(which)

    def until(self, which: tuple[int, int], step: int) -> None:
        self._receive_message(which, lambda message: message[0] == "step" and message[1] >= step)

    def until_join_request(self, which: tuple[int, int]) -> None:
        """Wait until the group requests an inter-group sync."""
        self._receive_message(which, lambda message: message == "join request")

    def begun_at(self, which: tuple[int, int]) -> int:
        """The step at which a worker entered its first epoch."""
        return self._receive_message(which, lambda message: message[0] == "epoch")[2]

    def _receive_message(self, which: tuple[int, int], is_it: Callable[[Any], bool]) -> Any:
        while True:
            message = self.workers[which].message(60)
            if is_it(message):
                return message

    def finish(self, seconds: float = 90.0) -> dict[tuple[int, int], dict[str, Any]]:
        """Collect all results, and check that each group's members agreed after every step."""
        self.go_on()
        found: dict[tuple[int, int], dict[str, Any]] = {}
        for which, child in self.workers.items():
            if which not in self.gone:
                result = child.result(seconds)
                assert isinstance(result, dict)
                found[which] = result
        for group in range(len(self.boards)):
            mine = [result for which, result in found.items() if which[0] == group]
            assert len({result["final"] for result in mine}) <= 1, f"group {group} ended apart"
            merged: dict[int, set[str]] = {}
            for result in mine:
                for commits, _, name in result["hashes"]:
                    merged.setdefault(commits, set()).add(name)
            assert all(len(names) == 1 for names in merged.values()), f"group {group} came apart"
        return found


@pytest.fixture
def groups(tmp_path: Path) -> Iterator[Any]:
    made: list[Groups] = []

    def make(count: int = 2) -> Groups:
        made.append(Groups(tmp_path, count))
        return made[-1]

    yield make
    for one in made:
        one.herd.close()


def rounds_of(result: dict[str, Any]) -> dict[int, dict[str, Any]]:
    """The rounds that were not an entry, an end or lost, by step."""
    return {
        row["step"]: row
        for row in result["rounds"]
        if {"round", "lost_round"} & set(row.get("kinds", ())) and not row["tree"]
    }


@pytest.mark.release_check
def test_two_groups_of_two(groups: Any, tmp_path: Path) -> None:
    run = groups()
    saved = str(tmp_path / "model.safetensors")
    ids = [run.start(g, save_to=saved, epochs=4) for g in (0, 0, 1, 1)]
    run.open()
    found = run.finish()
    # Every sample once an epoch, over both groups.
    for epoch in range(4):
        seen = Counter(
            n for r in found.values() for e, numbers in r["drawn"] if e == epoch for n in numbers
        )
        assert seen == Counter(range(SAMPLES)), epoch
    assert {r["samples_seen"] for r in found.values()} == {4 * SAMPLES // 2}
    # All groups started from the first worker's weights.
    for result in found.values():
        assert max(result["weights"]) <= 1.0
    # Group 1 has a handicap in its loss, so it follows: x + pull (z - x), and the leader stays.
    leading, following = rounds_of(found[ids[0]]), rounds_of(found[ids[2]])
    assert sorted(leading) == sorted(following) == [4, 8, 12, 16, 20]
    for step, row in leading.items():
        x, z = torch.tensor(following[step]["before"]), torch.tensor(row["before"])
        assert row["leader"] == following[step]["leader"] == [0]
        assert row["after"] == row["before"]
        assert following[step]["after"] == (x + (z - x) * PULL).tolist()
    # The output model is the leader's, and exactly one worker writes it.
    assert [found[which]["primary"] for which in ids] == [True, False, False, False]
    from safetensors.torch import load_file

    for result in found.values():
        assert result["leader"] == found[ids[0]]["weights"]
    assert load_file(saved)["weight"].tolist() == found[ids[0]]["weights"]


def shared_rounds(
    one: dict[str, Any], other: dict[str, Any]
) -> list[tuple[dict[str, Any], dict[str, Any]]]:
    """Rounds in which both took part."""
    theirs = {row["sync_key"]: row for row in rounds_of(other).values() if "round" in row["kinds"]}
    mine = rounds_of(one).values()
    return [(row, theirs[row["sync_key"]]) for row in mine if row["sync_key"] in theirs]


def lost_of(result: dict[str, Any]) -> list[dict[str, Any]]:
    return [row for row in result["rounds"] if "lost" in row]


def pulled(row: dict[str, Any], leader: list[float]) -> list[float]:
    """Where a follower is after it was pulled toward these weights."""
    x = torch.tensor(row["before"])
    return (x + (torch.tensor(leader) - x) * PULL).tolist()


@pytest.mark.parametrize("group", [0, 1])
@pytest.mark.parametrize("moment", ["before", "between"])
@pytest.mark.ci_cases("between-1")
def test_a_rank_0_that_dies_in_a_round_costs_its_group_that_round(
    groups: Any, moment: str, group: int
) -> None:
    """It dies before the inter-group sync, or before broadcasting the result."""
    run = groups()
    doomed, successor, other = (group, 0), (group, 1), (1 - group, 0)
    for which in [(g, s) for g in (0, 1) for s in (0, 1)]:
        own = {"die": (moment, 2)} if which == doomed else {}
        run.start(which[0], epochs=5, hold_at=9 if which[0] != group else None, **own)
    run.open()
    run.dies(doomed)
    run.until(successor, 10)
    found = run.finish()
    (lost,) = lost_of(found[successor])
    assert lost["step"] == 8
    assert [lost_of(found[1 - group, s]) for s in (0, 1)] == [[], []]
    mine, theirs = rounds_of(found[successor]), rounds_of(found[other])
    assert 8 not in mine and 4 in mine and len(mine) >= 3
    if moment == "between":
        # The other group completed that round with the dead rank 0. Its successor has no record of it.
        assert theirs[8]["groups"] == [0, 1]
        assert theirs[8]["sync_key"] not in {row["sync_key"] for row in mine.values()}
        if group == 0:  # whose weights may not have been fetched before it died
            was_lost = theirs[8]["kinds"] == ["lost_round"]
            there = theirs[8]["before"] if was_lost else pulled(theirs[8], lost["after"])
            assert theirs[8]["after"] == there
    # The group takes part in the next round, and no partial pull reached its weights.
    pairs = shared_rounds(found[0, group == 0], found[1, group == 1])
    assert any(row["step"] > 8 for row, _ in pairs)
    for leader, follower in pairs:
        assert leader["groups"] == [0, 1]
        assert leader["after"] == leader["before"]
        assert follower["after"] == pulled(follower, leader["before"])
    assert {r["samples_seen"] for r in found.values()} == {5 * SAMPLES // 2}


@pytest.mark.release_check
def test_a_group_that_was_lost_comes_back_with_the_leaders_weights(groups: Any) -> None:
    """With uneven groups, kill the smaller one while the larger trains, then restart one worker."""
    run = groups()
    ids = [run.start(g, epochs=8, hold_at=14) for g in (0, 0, 1)]
    run.open()
    run.until(ids[2], 9)
    run.kill(ids[2])
    run.until(ids[0], 14)
    back = run.start(1, epochs=8)
    run.until_join_request(back)
    run.go_on()
    found = run.finish()
    first, *_ = found[back]["rounds"]
    assert first["tree"] and first["groups"] == [0, 1]
    (led,) = [r for r in found[ids[0]]["rounds"] if r["sync_key"] == first["sync_key"]]
    assert led["step"] >= 15
    assert first["after"] == led["before"] == led["after"]
    # It follows the leader in the next round.
    pairs = shared_rounds(found[ids[0]], found[back])
    assert pairs
    for leader, follower in pairs:
        assert follower["after"] == pulled(follower, leader["before"])
    assert max(found[back]["weights"]) <= 1.0
    # The lost group had reported two rounds of 8 samples. All others are trained once, some of them late.
    drawn = Counter(n for r in found.values() for _, ns in r["drawn"] for n in ns)
    assert drawn.total() in (8 * SAMPLES - 16, 8 * SAMPLES - 20, 8 * SAMPLES - 24)
    assert set(drawn.values()) <= {6, 7, 8}


@pytest.mark.release_check
def test_a_slow_group_that_is_not_connected_keeps_its_samples(groups: Any) -> None:
    """Its rank 0 dies in a period, and the successor is silent until long after the other's part ends."""
    run = groups()
    settings = {"epochs": 1, "sync": shoal.sync.Leader(sync_every=100, pull=0.1)}
    fast = run.start(0, **settings)
    doomed = run.start(1, hold_at=2, **settings)
    slow = run.start(1, hold_at=2, **settings)
    run.open()
    run.until(doomed, 2)
    run.kill(doomed)
    time.sleep(30.0)  # Injected delay: longer than any timeout of a sync.
    found = run.finish()
    assert sum(len(numbers) for _, numbers in found[fast]["drawn"]) == SAMPLES // 2
    drawn = [n for which in (fast, slow) for _, ns in found[which]["drawn"] for n in ns]
    assert len(drawn) == len(set(drawn)) == SAMPLES - 4  # without the dead worker's two batches


@pytest.mark.release_check
def test_a_mean_of_groups_and_a_run_that_is_resumed(groups: Any, tmp_path: Path) -> None:
    rule = shoal.sync.LocalSGD(sync_every=3)
    settings = {"sync": rule, "run_dir": str(tmp_path / "run")}
    run = groups()
    ids = [run.start(g, epochs=2, **settings) for g in (0, 1)]
    run.open()
    found = run.finish()
    for _ in range(2):
        one, other = (rounds_of_any(found[which]) for which in ids)
        assert len(one) >= 3
        for step in one:
            mean = (torch.tensor(one[step]["before"]) + torch.tensor(other[step]["before"])) / 2
            assert one[step]["after"] == other[step]["after"] == mean.tolist()
        if found[ids[0]]["samples_seen"] == 4 * SAMPLES // 2:
            break
        assert sorted(p.name for p in (tmp_path / "run" / "checkpoints").iterdir()) == [
            "group-0",
            "group-1",
        ]
        for board in run.boards:
            board.ready = False
            board.mark_dead(0)
        run.workers.clear()
        ids = [run.start(g, slot=4, epochs=4, resume=True, **settings) for g in (0, 1)]
        run.open()
        found = run.finish()
        for which in ids:
            assert min(epoch for epoch, _ in found[which]["drawn"]) == 2
            assert found[which]["step"] == 4 * SAMPLES // 4


def rounds_of_any(result: dict[str, Any]) -> dict[int, dict[str, Any]]:
    """Rounds of a rule without events, by step."""
    return {row["step"]: row for row in result["rounds"] if row.get("has_round")}


def test_membership_can_change_while_waiting_for_a_slower_group(groups: Any) -> None:
    run = groups()
    run.start(0, epochs=4, samples=64)
    run.start(0, epochs=4, samples=64)
    slow = run.start(1, epochs=4, samples=64, hold_at=6)
    run.open()
    run.until((0, 0), 7)  # it reaches the round at step 8 at once; group 1 arrives only at the end
    joiner = run.start(0, epochs=4, samples=64)
    run.boards[0].ask_to_leave(0)
    assert run.workers[0, 0].wait(30) == 0
    run.boards[0].mark_dead(0)
    run.gone.add((0, 0))
    # The wait was aborted too. The joiner is admitted in this wait or the next.
    until(lambda: run.boards[0].commits(joiner[1]) > 0, "the joiner as a member")
    run.go_on()
    assert run.begun_at(joiner) in (8, 12)
    found = run.finish()
    assert [row["step"] for row in lost_of(found[0, 1])] == [8]
    assert {r["samples_seen"] for r in found.values()} == {4 * 64 // 2}
    assert len(shared_rounds(found[0, 1], found[slow])) >= 2
    # Each sample is trained once per epoch. The leaver trained some in the first two epochs.
    for epoch in range(2, 4):
        drawn = [n for r in found.values() for e, ns in r["drawn"] if e == epoch for n in ns]
        assert Counter(drawn) == Counter(range(64))


@pytest.mark.parametrize("members", [1, 2])
@pytest.mark.ci_cases("2")
def test_groups_that_all_stop_early_save_the_leaders_model(
    groups: Any, tmp_path: Path, members: int
) -> None:
    """The primary belongs to the other group, which reaches the final sync first."""
    saved = str(tmp_path / "model.safetensors")
    run = groups()
    for group in (0, 1):
        for _ in range(members):
            run.start(group, best=1, stops_at=10, save_to=saved)
    run.open()
    found = run.finish()
    assert [found[which]["primary"] for which in sorted(found)] == [True] + [False] * (
        2 * members - 1
    )
    from safetensors.torch import load_file

    assert load_file(saved)["weight"].tolist() == found[1, 0]["weights"] != found[0, 0]["weights"]


@pytest.mark.release_check
def test_a_group_that_has_left_its_loop_does_not_hold_up_later_epochs(groups: Any) -> None:
    """Its process stays alive after it has stopped waiting for the final sync."""
    run = groups()
    survivor = run.start(0, epochs=2, hold_at=20, hold_seconds=120.0, regroup_seconds=0.5)
    leaver = run.start(1, epochs=2, stops_at=6, lingers=True)
    run.open()
    run._receive_message(leaver, lambda message: message == "lingering")
    run.gone.add(leaver)
    drawn = run.finish(30.0)[survivor]["drawn"]
    assert sorted(n for epoch, ns in drawn if epoch == 1 for n in ns) == list(range(SAMPLES))


@pytest.mark.release_check
def test_a_group_whose_loss_is_not_finite_ends_all_of_its_members(groups: Any) -> None:
    run = groups()
    ids = [run.start(g, nan_at=6 if g == 1 else None, epochs=3) for g in (0, 1, 1)]
    run.open()
    for which in ids[1:]:
        with pytest.raises(ChildFailed, match="not finite at step 6"):
            run.workers[which].result(60)
        run.boards[1].mark_dead(which[1])
        run.gone.add(which)
    found = run.finish()
    assert found[ids[0]]["samples_seen"] == 3 * SAMPLES // 2


RULES = [
    shoal.sync.EASGD(sync_every=3),
    shoal.sync.DiLoCo(sync_every=3, outer_lr=0.7, outer_momentum=0.9),
    shoal.sync.LeaderGated(sync_every=3, outer_lr=0.7, outer_momentum=0.9),
    shoal.sync.LeaderGated(
        sync_every=3, score="probe", verify=True, outer_lr=0.7, outer_momentum=0.9
    ),
    shoal.sync.SlowMo(sync_every=3),
    shoal.sync.SGP(),
    shoal.sync.Lookahead(),
    shoal.sync.Independent(),
    shoal.sync.Downpour(),
    shoal.sync.Leader(sync_every=4, anchor=0.1, statistics_policy="mean", pull=0.1),
    shoal.sync.Leader(
        sync_every=4, momentum_policy="interpolate", statistics_policy="leader", pull=0.1
    ),
    shoal.sync.Leader(sync_every=4, score="probe", verify=True, pull=0.1),
]


@pytest.mark.release_check
@pytest.mark.parametrize("rule", RULES, ids=repr)
def test_every_rule_acts_between_groups(groups: Any, rule: Any) -> None:
    """All members of a group agree in everything after every step, and a whole group returns."""
    # A rule without rounds still has a sync point every 64 steps, to admit joiners.
    epochs = 6 if rule.period else 16
    run = groups()
    held = {"hold_at": 12, "hold_seconds": 0.2}
    ids = [run.start(g, sync=rule, epochs=epochs, **held) for g in (0, 0, 1, 1)]
    run.open()
    run.until(ids[0], 5)
    run.kill(ids[2], ids[3])
    run.until(ids[0], 13)
    back = run.start(1, sync=rule, epochs=epochs)
    run.until(back, 1)
    found = run.finish()
    assert found[back]["rounds"][0]["tree"] and found[back]["rounds"][-1]["is_last"]
    assert found[ids[0]]["samples_seen"] == epochs * SAMPLES // 2
    assert max(found[back]["weights"]) <= 1.0
