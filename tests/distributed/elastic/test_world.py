"""Worker processes that join, leave, hang and die, with a real coordinator."""

from __future__ import annotations

import itertools
import os
import random
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from shoal.distributed.control.base import SupervisorState
from shoal.distributed.elastic.rendezvous import Rendezvous
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from tests.distributed.coordinator import CoordinatorProcess
from tests.distributed.toy import FAST, rows, train
from tests.launcher.supervised import until
from tests.nightly import draw_seeds, keep_in_ci
from tests.support.links import Board
from tests.support.processes import Child, ChildFailed, WorkerProcesses

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]
SLOTS = 40


class Fleet:
    """A coordinator and worker processes that the test controls."""

    def __init__(self, directory: Path, herd: WorkerProcesses):
        self.directory = directory
        self.herd = herd
        self.coordinator = CoordinatorProcess(herd)
        self.board = Board.create(
            directory / "board", workers=SLOTS, coordinator=self.coordinator.address
        )
        self.workers: dict[str, Child] = {}

    def start(self, **options: Any) -> Child:
        """Start a worker with the options of ``toy.train``."""
        slot = len(self.workers)
        child = self.herd.start(train, self.directory, slot, name=f"w{slot}", **options)
        self.workers[child.name] = child
        child.message(60)
        return child

    def shut(self) -> None:
        """Close the start barrier, so workers started later wait for each other."""
        self.board.ready = False

    def open(self) -> None:
        """Open the barrier once all workers have reached it."""
        deadline = time.monotonic() + 60
        while self.board.arrived < len(self.workers):
            assert time.monotonic() < deadline
            time.sleep(0.002)
        self.board.ready = True

    def kill(self, child: Child) -> float:
        """Kill a worker, report it as dead and return the time."""
        at = time.monotonic()
        child.kill()
        self.board.mark_dead(int(child.name[1:]))
        return at

    def died(self, child: Child) -> None:
        """Wait for a worker to kill itself, and report it as dead."""
        assert child.wait(60) < 0
        self.board.mark_dead(int(child.name[1:]))

    def until(self, child: Child, condition: Callable[[dict], bool], timeout: float = 80) -> dict:
        """Wait for a row in a worker's output."""
        deadline = time.monotonic() + timeout
        seen = 0
        while True:
            written = rows(self.directory, child.name)
            for row in written[seen:]:
                if condition(row):
                    return row
            seen = len(written)
            ended = child.exitcode is not None
            assert not ended, f"{child.name} ended with {child.exitcode}:\n{child.log[-3000:]}"
            assert time.monotonic() < deadline, f"{child.name}:\n{child.log[-3000:]}"
            time.sleep(0.005)

    def until_width(self, child: Child, workers: int, beyond: int = 0) -> dict:
        """Wait for a commit of ``workers`` workers with more than ``beyond`` commits."""
        return self.until(
            child, lambda row: row.get("workers") == workers and row["commits"] > beyond
        )

    def until_logged(self, child: Child, text: str) -> None:
        until(lambda: text in child.log, f"{text!r} from {child.name}")

    def commits(self, child: Child) -> int:
        """Newest commit a worker wrote."""
        return max(row["commits"] for row in rows(self.directory, child.name) if "commits" in row)

    def results(self, *children: Child) -> list[dict]:
        """Collect results and assert equal states."""
        found = [child.result(60) for child in children]
        assert len({(r["hash"], r["commits"]) for r in found if not r["left"]}) <= 1, found
        return found

    def finish(self, *children: Child) -> list[dict]:
        """Ask workers to leave and collect their results."""
        for child in children:
            child.terminate()
        found = [child.result(60) for child in children]
        assert all(result["left"] for result in found)
        assert len({(r["commits"], r["hash"]) for r in found}) == len({r["commits"] for r in found})
        return found

    def changes(self, child: Child) -> list[list]:
        """The changes of membership a worker saw."""
        return [row["change"] for row in rows(self.directory, child.name) if "change" in row]

    def agree(self) -> None:
        """Assert equal states wherever two workers committed the same step of one lineage."""
        hashes: dict[tuple, str] = {}
        compared = 0
        for name in self.workers:
            for row in rows(self.directory, name):
                if row.get("hash"):
                    key = (row["commits"], row["lineage"])
                    assert hashes.setdefault(key, row["hash"]) == row["hash"], (name, row)
                    compared += 1
        assert compared > len(hashes)


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    with WorkerProcesses(tmp_path) as herd:
        yield Fleet(tmp_path, herd)


def test_a_fleet_grows_from_one_to_three_with_equal_states(fleet: Fleet) -> None:
    first = fleet.start(until=10**6)
    fleet.until_width(first, 1)
    second = fleet.start(until=10**6)
    fleet.until_width(first, 2)
    third = fleet.start(until=10**6)
    fleet.until_width(first, 3)
    results = fleet.finish(first, second, third)
    assert [r["bootstraps"] for r in results] == [1, 0, 0]
    assert [r["restores"] for r in results] == [0, 1, 1]
    # Joins fail no step.
    assert [r["failures"] for r in results] == [0, 0, 0]
    assert fleet.changes(first)[:2] == [["join", 1, 2], ["join", 2, 3]]
    assert not [change for change in fleet.changes(third) if change[0] == "join"]
    fleet.agree()


@pytest.mark.release_check
def test_workers_that_start_together_start_one_run(fleet: Fleet, tmp_path: Path) -> None:
    fleet.shut()
    workers = [fleet.start(until=300, offer=offer) for offer in (-1, 7, 7)]
    fleet.open()
    results = fleet.results(*workers)
    assert [r["bootstraps"] for r in results] == [0, 1, 0], "the newest checkpoint, smallest name"
    assert results[0]["commits"] == 7 + 100
    assert all(row["workers"] == 3 for row in rows(tmp_path, "w0") if "commits" in row)


@pytest.mark.parametrize("victim", [0, 2], ids=["the owner of the store", "another"])
@pytest.mark.parametrize("place", ["started", "drawn", "reducing", "reduced"])
@pytest.mark.release_check
def test_worker_killed_at_any_point_of_a_step(fleet: Fleet, victim: int, place: str) -> None:
    options = [{"die_at": (place, 40)} if slot == victim else {} for slot in range(3)]
    fleet.shut()
    workers = [fleet.start(until=260, **option) for option in options]
    fleet.open()
    fleet.died(workers[victim])
    survivors = [worker for worker in workers if worker is not workers[victim]]
    fleet.results(*survivors)
    assert ["kill", 3, 2] in fleet.changes(survivors[0]) + fleet.changes(survivors[1])
    fleet.agree()


@pytest.mark.release_check
def test_kills_at_random_moments_and_replacements(fleet: Fleet) -> None:
    """Survivors neither restart nor diverge, even when the store's owner is killed."""
    chance = random.Random(20261130)
    fleet.shut()
    alive = [fleet.start(until=10**6) for _ in range(3)]
    fleet.open()
    for round_number in range(6):
        fleet.until_width(alive[0], 3, beyond=0 if not round_number else fleet.commits(alive[0]))
        time.sleep(chance.uniform(0.0, 0.1))
        # The smallest name hosts the store. Kill it in every second round.
        victim = alive.pop(0 if round_number % 2 == 0 else 2)
        fleet.kill(victim)
        before = max(fleet.commits(worker) for worker in alive)
        fleet.until_width(alive[0], 2, beyond=before)
        alive.append(fleet.start(until=10**6))
    fleet.until_width(alive[0], 3, beyond=fleet.commits(alive[0]))
    fleet.finish(*alive)
    fleet.agree()


def test_children_of_a_killed_worker_do_not_keep_its_connections(fleet: Fleet) -> None:
    """A loader's worker, forked in the middle of training, outlives its parent here."""
    from shoal.distributed.elastic.timeouts import ElasticTimeouts

    # With these timeouts, only a closed connection can alert the survivor.
    timing = ElasticTimeouts(silent_peer_seconds=300.0, exchange_floor_seconds=300.0)
    fleet.shut()
    workers = [
        fleet.start(until=300, timing=timing, fork_at=20 if slot == 0 else -2) for slot in range(2)
    ]
    fleet.open()
    _, child = workers[0].message(30)
    try:
        fleet.until_width(workers[1], 2, beyond=25)
        fleet.kill(workers[0])
        os.kill(child, 0)
        fleet.results(workers[1])
        os.kill(child, 0)
    finally:
        os.kill(child, signal.SIGKILL)


@pytest.mark.release_check
def test_two_of_three_killed_at_once(fleet: Fleet) -> None:
    fleet.shut()
    workers = [fleet.start(until=600) for _ in range(3)]
    fleet.open()
    fleet.until_width(workers[1], 3, beyond=20)
    fleet.kill(workers[0])
    fleet.kill(workers[2])
    fleet.results(workers[1])
    assert any(row.get("workers") == 1 for row in rows(fleet.directory, "w1"))


@pytest.mark.release_check
def test_a_planned_leave_fails_no_step_and_needs_no_quorum(fleet: Fleet) -> None:
    fleet.shut()
    workers = [fleet.start(until=900) for _ in range(4)]
    fleet.open()
    fleet.until_width(workers[0], 4, beyond=10)
    workers[0].terminate()
    fleet.until_width(workers[1], 3)
    # The next worker leaves before the first one's heartbeat expires, going from four to two.
    fleet.board.ask_to_leave(2)
    fleet.until_width(workers[1], 2)
    results = [worker.result(60) for worker in workers]
    assert [r["left"] for r in results] == [True, False, True, False]
    assert [r["failures"] for r in results] == [0, 0, 0, 0]
    assert results[1]["hash"] == results[3]["hash"]
    assert fleet.changes(workers[1]) == [["leave", 4, 3], ["leave", 3, 2]]
    assert "quorum" not in workers[1].log.split("w1 shoal", 2)[-1]
    fleet.agree()


def test_all_leave_together(fleet: Fleet) -> None:
    fleet.shut()
    workers = [fleet.start(until=10**6) for _ in range(3)]
    fleet.open()
    fleet.until_width(workers[0], 3, beyond=10)
    fleet.finish(*workers)


@pytest.mark.release_check
def test_kill_after_a_leave(fleet: Fleet) -> None:
    fleet.shut()
    events = [{}, {"die_at": ("started", 60)}, {}, {"leave_at": 0}]
    workers = [fleet.start(until=400, **event) for event in events]
    fleet.open()
    # The leave is in the first exchange. Failures later in a step are tested above.
    results = fleet.results(workers[0], workers[2])
    fleet.died(workers[1])
    assert workers[3].result(30)["left"]
    assert fleet.changes(workers[0]) == [["leave", 4, 3], ["kill", 3, 2]]
    assert all(result["commits"] == results[0]["commits"] for result in results)
    fleet.agree()


@pytest.mark.release_check
def test_a_survivor_dies_between_the_leave_and_the_local_shrink(fleet: Fleet) -> None:
    fleet.shut()
    workers = [
        fleet.start(until=600, die_after_leave=slot == 1) if slot == 1 else fleet.start(until=600)
        for slot in range(4)
    ]
    fleet.open()
    fleet.until_width(workers[0], 4, beyond=10)
    fleet.board.ask_to_leave(3)
    fleet.died(workers[1])
    fleet.results(workers[0], workers[2])
    assert workers[3].result(30)["left"]
    assert fleet.changes(workers[0]) == [["leave", 4, 3], ["kill", 3, 2]]
    fleet.agree()


@pytest.mark.release_check
def test_a_failure_seen_by_one_member_only(fleet: Fleet) -> None:
    """The worker that saw the failure is healed, and no sample is used twice."""
    fleet.shut()
    workers = [fleet.start(until=300, fail_at=50 if slot == 1 else -1) for slot in range(3)]
    fleet.open()
    results = fleet.results(*workers)
    assert results[1]["restores"] == 2, "once at the start, once after its failure"
    assert max(result["failures"] for result in results) >= 1
    assert fleet.changes(workers[0]) == [], "no worker was evicted"
    fleet.agree()


@pytest.mark.release_check
def test_the_coordinator_is_killed_and_comes_back(fleet: Fleet) -> None:
    fleet.shut()
    workers = [fleet.start(until=10**6) for _ in range(2)]
    fleet.open()
    fleet.until_width(workers[0], 2, beyond=10)
    fleet.coordinator.kill()
    # Training continues, even across periodic quorums.
    before = fleet.commits(workers[0])
    fleet.until_width(workers[0], 2, beyond=before + 150)
    # Membership cannot change until the coordinator is back.
    fleet.kill(workers[1])
    joiner = fleet.start(until=10**6)
    time.sleep(0.5)
    fleet.coordinator.start()
    alone_or_not = fleet.until(workers[0], lambda row: "change" in row)
    assert alone_or_not["change"][:2] == ["kill", 2]
    fleet.until_width(workers[0], 2, beyond=fleet.commits(workers[0]))
    assert fleet.finish(workers[0], joiner)[0]["restores"] == 0
    fleet.agree()


def test_coordinator_dies_during_a_quorum_request(fleet: Fleet) -> None:
    fleet.shut()
    workers = [fleet.start(until=10**6) for _ in range(3)]
    fleet.open()
    fleet.until_width(workers[0], 3, beyond=10)
    fleet.kill(workers[2])
    fleet.coordinator.kill()
    time.sleep(0.3)
    fleet.coordinator.start()
    fleet.until_width(workers[0], 2)
    # Both survivors are in the first membership after its return.
    assert fleet.changes(workers[0]) == [["kill", 3, 2]]
    assert fleet.changes(workers[1]) == [["kill", 3, 2]]
    fleet.finish(*workers[:2])
    fleet.agree()


def test_a_joiner_that_dies_while_it_is_healed(fleet: Fleet) -> None:
    fleet.shut()
    workers = [fleet.start(until=10**6) for _ in range(2)]
    fleet.open()
    fleet.until_width(workers[0], 2, beyond=10)
    fleet.died(fleet.start(until=10**6, die_while_healing=True))
    fleet.until_width(workers[0], 2, beyond=fleet.commits(workers[0]))
    fleet.finish(*workers)
    fleet.agree()


@pytest.mark.release_check
def test_a_joiner_that_waits_for_the_state_can_be_asked_to_leave(fleet: Fleet) -> None:
    """The members prepare the join during a very long step."""
    fleet.shut()
    workers = [fleet.start(until=10**6, join_request_at=30, waits_at=31) for _ in range(2)]
    fleet.open()
    fleet.until_width(workers[0], 2, beyond=29)
    joiner = fleet.start(until=10**6)
    fleet.until_logged(joiner, "membership")
    fleet.board.ask_to_leave(2)
    with pytest.raises(ChildFailed, match=r"ResumableStop: .*asked to leave"):
        joiner.result(30)
    assert fleet.commits(workers[0]) == 31, "the members are still in that step"
    (fleet.directory / "go").touch()
    fleet.until_width(workers[0], 2, beyond=60)
    assert [result["failures"] for result in fleet.finish(*workers)] == [0, 0]
    fleet.agree()


def test_gpus_connect_after_all_members_arrive(fleet: Fleet) -> None:
    first = fleet.start(until=10**6, has_gpus=True)
    fleet.until_width(first, 1)
    second = fleet.start(until=10**6, has_gpus=True)
    fleet.until_width(first, 2)
    fleet.finish(first, second)
    # A restored state shows that the source had already switched groups.
    for worker, given in (first, [1, 0]), (second, [0, 1]):
        connected = [row for row in rows(fleet.directory, worker.name) if "connected" in row]
        assert [row["connected"] for row in connected] == [given]


def test_a_source_that_dies_while_it_serves(fleet: Fleet) -> None:
    fleet.shut()
    workers = [fleet.start(until=10**6, die_serving=slot == 0) for slot in range(2)]
    fleet.open()
    # w0 starts the run and dies on the second state request, which is the joiner's.
    fleet.until_width(workers[1], 2, beyond=10)
    joiner = fleet.start(until=10**6)
    fleet.died(workers[0])
    fleet.until_width(joiner, 2)
    fleet.finish(workers[1], joiner)
    assert ["kill", 3, 2] in fleet.changes(workers[1])
    fleet.agree()


def test_a_joiner_that_dies_while_it_connects(fleet: Fleet) -> None:
    """The members continue without waiting for the connection timeout."""
    from shoal.distributed.elastic.timeouts import ElasticTimeouts

    timing = ElasticTimeouts(form_seconds=300.0, announce_seconds=0.4, probe_seconds=0.1)
    fleet.shut()
    workers = [fleet.start(until=10**6, timing=timing) for _ in range(2)]
    fleet.open()
    fleet.until_width(workers[0], 2, beyond=10)
    fleet.died(fleet.start(until=10**6, timing=timing, die_connecting=True))
    deadline = time.monotonic() + 60
    while "w2 is gone" not in workers[0].log + workers[1].log:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    assert [result["failures"] for result in fleet.finish(*workers)] == [0, 0]
    assert ["join", 2, 3] not in fleet.changes(workers[0])
    fleet.agree()


@pytest.mark.release_check
def test_timeout_grows_to_fit_a_slow_member(fleet: Fleet) -> None:
    from shoal.distributed.elastic.timeouts import ElasticTimeouts

    timing = ElasticTimeouts(exchange_floor_seconds=0.4, exchange_factor=1.0, announce_seconds=0.4)
    fleet.shut()
    workers = [
        fleet.start(until=300, timing=timing, slow=(30, 32, 1.0) if slot == 1 else (0, 0, 0.0))
        for slot in range(2)
    ]
    fleet.open()
    results = fleet.results(*workers)
    assert results[0]["failures"] >= 1
    assert "an exchange timed out" in workers[0].log
    assert fleet.changes(workers[0]) == [], "a slow worker is not evicted"


@pytest.mark.release_check
def test_a_hung_worker_stops_the_others_until_it_is_killed(fleet: Fleet) -> None:
    """A hung worker still sends heartbeats, so only the supervisor can detect it."""
    fleet.shut()
    workers = [fleet.start(until=500, hang_at=40 if slot == 1 else -2) for slot in range(3)]
    fleet.open()
    fleet.until(workers[0], lambda row: row.get("commits") == 40)
    fleet.until_width(workers[2], 3, beyond=39)
    time.sleep(FAST.silent_peer_seconds + 1)
    assert fleet.commits(workers[0]) == 40
    assert not any("failed" in row for row in rows(fleet.directory, "w0"))
    fleet.kill(workers[1])
    fleet.results(workers[0], workers[2])
    fleet.agree()


@pytest.mark.release_check
def test_majority_lineage_wins(fleet: Fleet) -> None:
    fleet.shut()
    unchanged = [(5, "apart"), (5, "together"), (5, "together"), (4, "together")]
    workers = [fleet.start(until=300, stands_at=at) for at in unchanged]
    fleet.open()
    results = fleet.results(*workers)
    assert [result["restores"] for result in results] == [1, 0, 0, 1]


def test_joiner_resumes_from_a_checkpoint_after_all_workers_die(fleet: Fleet) -> None:
    first = fleet.start(until=10**6)
    fleet.until_width(first, 1, beyond=10)
    fleet.kill(first)
    second = fleet.start(until=10**6, offer=5)
    fleet.until_width(second, 1)
    third = fleet.start(until=10**6, offer=3)
    fleet.until_width(second, 2)
    fleet.until_width(second, 2, beyond=fleet.commits(second) + 25)
    results = fleet.finish(second, third)
    assert [result["bootstraps"] for result in results] == [1, 0]
    fleet.agree()


def test_simultaneous_joiners_never_split_the_fleet(fleet: Fleet) -> None:
    first = fleet.start(until=10**6, pause_seconds=0.02)
    fleet.until_width(first, 1, beyond=3)
    others = [fleet.start(until=10**6, pause_seconds=0.02) for _ in range(3)]
    fleet.until_width(first, 4)
    results = fleet.finish(first, *others)
    assert [result["bootstraps"] for result in results] == [1, 0, 0, 0]


def test_joiners_do_not_bootstrap_while_a_trained_worker_lives(fleet: Fleet) -> None:
    """While the only trained worker is suspended, two joiners wait instead of starting a new run."""
    first = fleet.start(until=10**6)
    fleet.until_width(first, 1, beyond=10)
    first.suspend()
    others = [fleet.start(until=10**6) for _ in range(2)]
    for other in others:
        fleet.until_logged(other, "Waiting for a quorum")
    assert not any(rows(fleet.directory, other.name) for other in others)
    first.proceed()
    fleet.until_width(first, 3)
    results = fleet.finish(first, *others)
    assert [result["bootstraps"] for result in results] == [1, 0, 0]


@pytest.mark.release_check
def test_suspended_worker_is_evicted_and_rejoins(fleet: Fleet) -> None:
    fleet.shut()
    workers = [fleet.start(until=10**6) for _ in range(3)]
    fleet.open()
    fleet.until_width(workers[0], 3, beyond=10)
    workers[2].suspend()
    fleet.until_width(workers[0], 2)
    workers[2].proceed()
    fleet.until_width(workers[0], 3, beyond=fleet.commits(workers[0]))
    results = fleet.finish(*workers)
    assert results[2]["restores"] == 2
    fleet.agree()


@pytest.mark.release_check
def test_no_joins_during_evaluation(fleet: Fleet) -> None:
    fleet.shut()
    options = {"until": 10**6, "evaluate_from": 20, "evaluate_until": 200, "join_request_at": 100}
    workers = [
        fleet.start(**options, die_at=("drawn", 120) if slot == 2 else ()) for slot in range(3)
    ]
    fleet.open()
    fleet.until_width(workers[0], 3, beyond=30)
    joiner = fleet.start(until=10**6)
    fleet.died(workers[2])
    joined = fleet.until_width(joiner, 3)["commits"]
    fleet.until_width(joiner, 3, beyond=joined + 20)
    results = fleet.finish(workers[0], workers[1], joiner)
    widths = [
        (row["commits"], row["workers"]) for row in rows(fleet.directory, "w0") if "commits" in row
    ]
    # A failure shrinks the evaluation. The joiner is admitted at the next training step.
    assert {workers for commits, workers in widths if 21 < commits <= 120} == {3}
    assert {workers for commits, workers in widths if 121 < commits <= 200} == {2}
    assert joined > 200
    assert {workers for commits, workers in widths if joined <= commits <= joined + 20} == {3}
    assert results[2]["restores"] == 1
    fleet.agree()


def test_below_the_minimum_the_fleet_waits_then_stops(fleet: Fleet) -> None:
    from shoal.distributed.elastic.timeouts import ElasticTimeouts

    patient = ElasticTimeouts(patience_seconds=5.0, announce_seconds=0.3, probe_seconds=0.1)
    fleet.shut()
    workers = [fleet.start(until=10**6, min_workers=2, timing=patient) for _ in range(2)]
    fleet.open()
    fleet.until_width(workers[0], 2, beyond=10)
    fleet.kill(workers[1])
    fleet.until_logged(workers[0], "1 of at least 2 workers")
    replacement = fleet.start(until=10**6, min_workers=2, timing=patient)
    fleet.until_width(replacement, 2)
    assert 1 not in {row.get("workers") for row in rows(fleet.directory, "w0")}
    fleet.kill(replacement)
    assert workers[0].wait(30) == 1
    assert "ResumableStop" in workers[0].log
    assert "1 of at least 2 workers" in workers[0].log


def test_joiner_with_other_versions_exits_and_the_fleet_continues(fleet: Fleet) -> None:
    fleet.shut()
    workers = [fleet.start(until=10**6) for _ in range(2)]
    fleet.open()
    fleet.until_width(workers[0], 2)
    # The second runs files that were edited after the others had started: Gloo would abort a member.
    pretended = ({"shoal": "0.0.9"}, {"shoal source": "00000000"})
    others = [fleet.start(until=10**6, pretend=pretend) for pretend in pretended]
    for slot, (other, pretend) in enumerate(zip(others, pretended, strict=True), start=2):
        assert other.wait(30) == 1
        assert "UsageError" in other.log
        assert "'w0' runs" in other.log and f"'w{slot}' runs" in other.log
        assert all(f"{name} {version}" in other.log for name, version in pretend.items())
        fleet.board.mark_dead(slot)
    fleet.until_width(workers[0], 2, beyond=fleet.commits(workers[0]))
    assert fleet.changes(workers[0]) == []
    fleet.finish(*workers)


def test_joiner_extends_its_timeout_for_a_slow_fleet(fleet: Fleet) -> None:
    """Steps and evaluations have no time limit. A waiting joiner still obeys a leave request."""
    impatient = replace(FAST, patience_seconds=0.7)
    first = fleet.start(until=10**6, waits_at=5)
    fleet.until(first, lambda row: row.get("commits") == 5)
    second, third = (fleet.start(until=10**6, timing=impatient) for _ in range(2))
    until(lambda: fleet.board.arrived == 3, "the start of the joiners' patience")
    time.sleep(2 * impatient.patience_seconds)
    third.signal(signal.SIGTERM)
    assert third.wait(20) == 1
    assert "asked to leave while waiting" in third.log
    fleet.board.mark_dead(2)
    (fleet.directory / "go").touch()
    fleet.until_width(first, 2)
    results = fleet.finish(first, second)
    assert [result["bootstraps"] for result in results] == [1, 0]


@pytest.mark.parametrize("leaves", [False, True])
@pytest.mark.release_check
def test_workers_stay_connected_until_all_finish_the_last_exchange(
    fleet: Fleet, leaves: bool
) -> None:
    fleet.shut()
    last = 30
    until = 10**6 if leaves else 3 * last
    workers = [
        fleet.start(
            until=until,
            timing=replace(FAST, linger_seconds=20.0),
            late_at=(last - 1, 0.4) if slot == 1 else (-2, 0.0),
            leave_at=last - 1 if leaves and slot == 2 else -2,
        )
        for slot in range(3)
    ]
    fleet.open()
    if leaves:
        assert workers[2].result(30)["left"]
        fleet.until_width(workers[0], 2, beyond=last)
        results = fleet.finish(*workers[:2])
    else:
        results = fleet.results(*workers)
        assert len({result["lineage"] for result in results}) == 1
    assert results[1]["connected"] == [True]
    assert [result["failures"] for result in results] == [0] * len(results)


@pytest.mark.release_check
def test_many_short_runs_end_with_one_lineage(fleet: Fleet) -> None:
    fleet.shut()
    for round_number in range(6):
        fleet.board.ready = False
        workers = [
            fleet.start(until=12, pause_seconds=0.0 if slot == round_number % 3 else 0.001)
            for slot in range(3)
        ]
        fleet.open()
        results = fleet.results(*workers)
        assert len({result["lineage"] for result in results}) == 1
        assert [result["failures"] for result in results] == [0, 0, 0]


def test_worker_name_comes_from_the_supervisor(fleet: Fleet) -> None:
    worker = fleet.start(until=30)
    result = worker.result(30)
    assert result["name"] == "w0"
    assert list(itertools.islice((r["commits"] for r in rows(fleet.directory, "w0")), 2)) == [1, 2]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", [*keep_in_ci([1, 2], 1), *draw_seeds(2)])
@pytest.mark.release_check
def test_random_membership_changes(fleet: Fleet, seed: int) -> None:
    """Each position is used once through random joins, leaves, kills and coordinator restarts."""
    chance = random.Random(seed)
    rounds = 12 if seed == 1 else 60  # CI runs the first.
    alive = [fleet.start(until=10**6) for _ in range(2)]
    for _ in range(rounds):
        actions = ["join"] * (len(alive) < 4) + ["kill", "leave"] * (len(alive) > 1)
        actions += ["kill two"] * (len(alive) > 2) + ["kill and join"] + ["coordinator"]
        action = chance.choice(actions)
        keep = alive[0] if len(alive) == 1 else None
        victims = [worker for worker in alive if worker is not keep]
        chance.shuffle(victims)
        if action in ("join", "kill and join"):
            alive.append(fleet.start(until=10**6))
        if action in ("kill", "kill and join", "kill two"):
            for victim in victims[: 2 if action == "kill two" else 1]:
                fleet.kill(victim)
                alive.remove(victim)
        if action == "leave":
            victims[0].terminate()
            alive.remove(victims[0])
            assert victims[0].result(40)["left"]
        if action == "coordinator":
            fleet.coordinator.kill()
            time.sleep(chance.uniform(0.0, 0.4))
            fleet.coordinator.start()
        time.sleep(chance.uniform(0.0, 0.2))
        after = max((fleet.commits(w) for w in alive if rows(fleet.directory, w.name)), default=0)
        for worker in alive:
            fleet.until_width(worker, len(alive), beyond=after)
    fleet.finish(*alive)
    fleet.agree()


@pytest.mark.parametrize(("ours", "theirs"), [("cuda", "cpu"), ("cpu", "cuda")])
@pytest.mark.release_check
def test_joiner_on_another_device_type_is_rejected(fleet: Fleet, ours: str, theirs: str) -> None:
    fleet.shut()
    workers = [fleet.start(until=10**6, device=f"{ours}:{i}", has_gpus=True) for i in range(2)]
    fleet.open()
    fleet.until_width(workers[0], 2)
    with pytest.raises(ChildFailed, match=f"UsageError: .* on {theirs} .* fleet trains on {ours}"):
        fleet.start(until=10**6, device=theirs, has_gpus=theirs == "cuda").result(60)
    fleet.until_width(workers[0], 2, beyond=fleet.commits(workers[0]) + 20)
    assert fleet.changes(workers[0]) == []
    assert [result["failures"] for result in fleet.finish(*workers)] == [0, 0]


SHORT_EXCHANGES = replace(FAST, exchange_floor_seconds=1.0, exchange_factor=1.0)


@pytest.mark.release_check
def test_short_join_timeout_evicts_a_busy_member(fleet: Fleet) -> None:
    fleet.shut()
    workers = [fleet.start(until=10**6, timing=SHORT_EXCHANGES, waits_at=at) for at in (-2, -2, 20)]
    fleet.open()
    fleet.until_width(workers[0], 2, beyond=20)
    (fleet.directory / "go").touch()
    fleet.until_width(workers[2], 3, beyond=30)
    fleet.finish(*workers)
    fleet.agree()


@pytest.mark.release_check
def test_waiting_for_a_busy_member_does_not_stop_the_run(fleet: Fleet) -> None:
    """One of two workers is no majority, so it waits even beyond the join timeout."""
    timing = replace(SHORT_EXCHANGES, quorum_request_seconds=1.0, patience_seconds=4.0)
    fleet.shut()
    workers = [fleet.start(until=100, timing=timing, waits_at=at) for at in (-2, 20)]
    fleet.open()
    fleet.until(workers[0], lambda row: "failed" in row)
    with pytest.raises(ChildFailed, match="timed out waiting"):
        workers[0].wait(1.5 * timing.patience_seconds)
    (fleet.directory / "go").touch()
    assert fleet.results(*workers)[0]["failures"] >= 1
    assert fleet.changes(workers[0]) == []


def test_after_a_requested_leave_the_fleet_waits_for_its_minimum(fleet: Fleet) -> None:
    fleet.shut()
    workers = [fleet.start(until=10**6, min_workers=2) for _ in range(2)]
    fleet.open()
    fleet.until_width(workers[0], 2, beyond=10)
    fleet.board.ask_to_leave(1)
    assert workers[1].result(60)["left"]
    fleet.until_width(fleet.start(until=10**6, min_workers=2), 2)
    assert 1 not in {row.get("workers") for row in rows(fleet.directory, "w0")}


def test_workers_may_break_at_different_steps_despite_the_minimum(fleet: Fleet) -> None:
    fleet.shut()
    workers = [fleet.start(until=10**6, min_workers=2, leave_at=at) for at in (5, 8)]
    fleet.open()
    assert [result["commits"] for result in fleet.results(*workers)] == [6, 9]


@pytest.mark.parametrize(("own", "at_start", "required"), [(4, 1, 4), (4, 4, 2)])
def test_only_the_runs_minimum_follows_the_supervisor(own, at_start, required) -> None:
    link = SimpleNamespace(name="w0", quorum="q", advertise="127.0.0.1", token="t")
    link.state = SupervisorState(min_workers=at_start)
    with closing(Rendezvous(link, ElasticTimeouts(), "cpu", own, lambda: False)) as rendezvous:
        link.state = SupervisorState(min_workers=2)
        assert rendezvous.required_workers == required
