"""Asynchronous leader rounds, in one process."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from shoal.data.coverage import EMPTY, Coverage
from shoal.distributed.base import Membership, SyncPoint
from shoal.distributed.control.coordination_client import PostedRow
from shoal.distributed.single import SingleWorld
from shoal.distributed.transfer.client import BackgroundFetcher
from shoal.distributed.transfer.server import WeightServer
from shoal.errors import DivergedError, ResumableStop
from shoal.fleet.step.buffers import RunningStatistics
from shoal.fleet.sync.rounds.async_leader import AsyncLeaderFollower
from shoal.fleet.sync.rounds.driver import LeaderSnapshot, SyncDriver
from shoal.fleet.sync.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.sync.rounds.leases import FreeList, RemoteLeases, wait_for_reply
from shoal.fleet.sync.rounds.transport import ChainTransport
from shoal.launcher.membership.coordination_store import CoordinationStore
from shoal.sync import Independent, Leader
from shoal.sync.traffic import SCORE_BYTES
from tests.fleet.sync.rounds.rounds_fleet import Net
from tests.launcher.supervised import until

TOKEN = "a token"


@dataclass
class Rows:
    """A fake coordination store, whose clock stands still unless a test moves it."""

    kept: dict[str, dict[str, Any]] = field(default_factory=dict)
    name: str = ""
    clock: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(now=0.0, posted={}))

    trained: Coverage = EMPTY

    def post(self, row: dict[str, Any]) -> None:
        self.kept[self.name] = dict(row)
        self.clock.posted[self.name] = self.clock.now

    def rows(self) -> dict[str, PostedRow]:
        return {
            name: PostedRow(row=row, age_seconds=self.clock.now - self.clock.posted[name])
            for name, row in self.kept.items()
        }


class Worker:
    """One worker's rounds; its weights are all the same number."""

    def __init__(self, name: str, rows: Rows, rule: Leader | Independent) -> None:
        self.name = name
        self.model = Net(4, has_branch=False)
        self.flat = FlatWeights(self.model)
        optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        self.model(torch.ones(4, 6) + int(name[1:])).sum().backward()
        optimizer.step()
        world = SingleWorld()
        self.rounds = SyncDriver(
            rule,
            flat=self.flat,
            auxiliary=AuxiliaryStateView(self.flat, optimizer, RunningStatistics(self.model)),
            world=world,
            transport=ChainTransport(world),
            wire="full",
        )
        sync_point = SyncPoint(
            Membership(names=(name,), ranks=(0,), token="t"), {name: {}}, frozenset()
        )
        exchange = self.rounds.exchange(sync_point, frozenset(), "key")
        self.rounds.admit(exchange, frozenset(), is_new=False)
        self.server = WeightServer("127.0.0.1", TOKEN, 5.0)
        self.puller = BackgroundFetcher(TOKEN, idle_seconds=5.0)
        self.clock = rows.clock
        self.events: list[Any] = []
        store = Rows(rows.kept, name, rows.clock)
        self.follower = AsyncLeaderFollower(
            self.rounds, store, self.server, self.puller, name, clock=lambda: self.clock.now
        )

    def turn(self, weight: float, loss: float) -> list[str]:
        """Run a round with these weights, apply any download, and return the event kinds."""
        self.flat.write(torch.full_like(self.flat.x, weight))
        for _ in range(10):
            self.rounds.observe(lr=0.1, loss=loss, samples=1)
        return self.receive(*self.follower.run_round())

    def receive(self, *earlier: Any) -> list[str]:
        """Apply any download, and return the event kinds."""
        events = list(earlier)
        for _ in range(4):  # a round awaits and downloads at most two snapshots
            until(lambda: not self.puller.busy, "the fetch")
            events += self.follower.apply_arrived()
        self.events += events
        return [event.kind for event in events]

    def find_leader(self, time: float, loss: float) -> int | None:
        """Run a round at ``time``, and return its leader."""
        self.clock.now = time
        known = len(self.events)
        self.turn(1.0, loss)
        return next((e.values["leader"] for e in self.events[known:] if e.kind == "round"), None)

    @property
    def weight(self) -> float:
        (value,) = set(self.flat.x[0].tolist())
        return value


class ArrivesAfterTheLook:
    """A fetcher that finishes just after it is first polled."""

    def __init__(self, puller: BackgroundFetcher) -> None:
        self._puller, self._looks = puller, 0

    @property
    def busy(self) -> bool:
        return self._looks == 0

    def take(self) -> Any:
        self._looks += 1
        return None if self._looks == 1 else self._puller.take()


@pytest.fixture
def fleet() -> Iterator[Any]:
    made: list[Worker] = []

    def make(workers: int, rule: Independent | None = None, **settings: Any) -> list[Worker]:
        leader = Leader(sync_every=10, global_sync_every=10, pull=0.5, **settings)
        rows, rule = Rows(), rule or leader
        made.extend(Worker(f"w{n}", rows, rule) for n in range(workers))
        return made

    yield make
    for worker in made:
        worker.follower.close()
        worker.server.close()


def test_a_follower_is_pulled_toward_the_best(fleet: Any) -> None:
    first, second = fleet(2)
    assert first.turn(1.0, loss=0.5) == []  # no peer is known yet
    assert second.turn(3.0, loss=0.9) == ["round"]
    assert second.weight == 2.0
    assert first.turn(1.0, loss=0.4) == ["round"]
    assert first.weight == 1.0, "the leader is not moved"


def take_turns(workers: list[Worker], loss: Any) -> list[list[Any]]:
    """Let the workers score ``loss(rank, time)`` in turn. Return each one's rounds after the first few."""
    for turn in range(8 * len(workers)):
        time, rank = turn / len(workers), turn % len(workers)
        workers[rank].find_leader(time, loss(rank, time))
        for worker in workers:
            worker.receive()
            if time < 4:
                worker.events.clear()
    return [[e.values for e in worker.events if e.kind == "round"] for worker in workers]


@pytest.mark.parametrize("best", [0, 1, 2])
def test_workers_agree_on_the_leader_while_the_loss_falls(fleet: Any, best: int) -> None:
    rounds = take_turns(fleet(3), lambda rank, time: 10 - time - 0.1 * (rank == best))
    assert [[values["leader"] for values in own] for own in rounds] == [[best] * 4] * 3


def test_each_group_agrees_on_its_leader_and_all_on_the_global_one(fleet: Any) -> None:
    workers = fleet(4, groups=2)
    for worker in workers:
        worker.follower._group_of = {f"w{n}": n // 2 for n in range(4)}
    rounds = take_turns(workers, lambda rank, time: 10 - time + (0.1, 0, 0.05, 0.1)[rank])
    local = [{values["local_leaders"][rank] for values in own} for rank, own in enumerate(rounds)]
    assert local == [{1}, {1}, {2}, {2}]
    assert {values["leader"] for own in rounds[1:3] for values in own} == {1}


@pytest.mark.parametrize(("loss", "weight"), [(7.5, 3.0), (99.0, 1.0)], ids=["healthy", "faulty"])
def test_a_follower_that_has_overtaken_the_snapshot_gets_the_next_one(
    fleet: Any, loss: float, weight: float
) -> None:
    leader, follower = fleet(2)
    follower.find_leader(0, loss=10)
    leader.find_leader(0.1, loss=9.5)
    assert follower.find_leader(1, loss=9) is None
    assert not follower.follower.has_arrived
    leader.turn(5.0, loss)
    follower.follower._status_store.trained = trained = Coverage.of([(0, 8)])
    assert follower.follower.has_arrived == (weight == 3)
    follower.receive()
    assert follower.weight == weight
    assert follower.rounds.coverage == (trained if weight == 3 else EMPTY)


def test_a_leader_that_stops_reporting_is_overtaken(fleet: Any) -> None:
    stalled, other = fleet(2)
    other.find_leader(0, loss=10)
    stalled.find_leader(0.5, loss=8.5)
    leaders = [other.find_leader(time, loss=10 - time) for time in range(1, 6)]
    assert leaders == [0, None, None, 1, 1]


def test_a_leader_whose_loss_climbs_follows_at_once(fleet: Any) -> None:
    first, second = fleet(2)
    first.find_leader(0, loss=2.0)
    second.find_leader(0.1, loss=1.9)
    first.find_leader(0.11, loss=1.0)
    assert first.find_leader(1, loss=2.0) == 1


def test_a_worker_that_loads_a_state_forgets_its_earlier_scores(fleet: Any) -> None:
    first, joiner = fleet(2)
    joiner.find_leader(0, loss=100)
    first.find_leader(0.1, loss=2.0)
    joiner.follower.forget()
    assert joiner.find_leader(1, loss=1.0) == 1


@pytest.mark.parametrize(("turns", "reports"), [(1, [1, 0]), (3, [0, 0])])
def test_lock_in_is_reported_once_unless_the_leader_is_faster(
    fleet: Any, turns: int, reports: list[int]
) -> None:
    first, second = workers = fleet(2)
    for _ in range(12):
        for _ in range(turns):
            second.turn(1.0, loss=1.0)
        first.turn(1.0, loss=5.0)
    assert [sum(e.kind == "lock_in" for e in worker.events) for worker in workers] == reports


def test_a_worker_that_climbs_the_loss_reports_the_lock_in(fleet: Any) -> None:
    first, second = fleet(2)
    for turn in range(12):
        second.turn(1.0, loss=1.0)
        first.turn(1.0, loss=2.0 * 3**turn)
    assert [e.values["worker"] for e in first.events if e.kind == "lock_in"] == [1]


def test_a_lead_within_the_recent_progress_is_no_lock_in(fleet: Any) -> None:
    first, second = fleet(2)
    for time in range(14):
        first.find_leader(time, loss=20 - time - 0.1)
        second.find_leader(time + 0.5, loss=20 - time - 0.5)
    assert [(e.kind, e.values["leader"]) for e in first.events] == [("round", 0)] * 13


def test_score_traffic_equals_one_all_gather_per_period(fleet: Any) -> None:

    def told(worker: Worker) -> int:
        sent = worker.rounds.traffic.sent_bytes
        return sum(size for kind, size in sent.items() if kind != "broadcast")

    workers = fleet(3)
    for worker in workers:
        worker.turn(1.0, loss=0.5)
    before = [told(worker) for worker in workers]
    for worker in workers:
        worker.turn(1.0, loss=0.5)
    after = [told(worker) for worker in workers]
    assert [b - a for a, b in zip(before, after, strict=True)] == [2 * SCORE_BYTES] * 3


def test_joiners_and_checkpoints_get_the_leaders_model(fleet: Any) -> None:
    first, second = fleet(2)
    first.turn(1.0, loss=0.5)
    second.turn(3.0, loss=0.9)
    led = second.rounds.leader.snapshot
    assert led is not None and led.worker == 0 and not led.is_own
    assert set(led.row.tolist()) == {1.0}
    means = first.model.body[1].running_mean
    assert torch.equal(led.statistics["0.running_mean"][0], means)
    assert not torch.equal(second.model.body[1].running_mean, means)
    second.turn(2.0, loss=0.1)
    assert second.rounds.leader.snapshot is None, "it leads itself"


def test_last_worker_checkpoints_its_own_model(fleet: Any) -> None:
    first, second = fleet(2)
    first.turn(1.0, loss=0.5)
    second.turn(3.0, loss=0.9)
    assert second.rounds.leader.snapshot is not None
    del second.follower._status_store.kept["w0"]  # as when its process has ended
    second.turn(2.0, loss=0.9)
    assert second.rounds.leader.snapshot is None


def test_without_rounds_a_model_that_led_is_kept_until_the_next_step(fleet: Any) -> None:
    (worker,) = fleet(1, Independent())
    rounds = worker.rounds
    rounds.leader.snapshot = LeaderSnapshot(
        worker=1, is_own=False, row=torch.zeros_like(rounds.flat.flat)
    )
    rounds.observe(lr=0.1, loss=0.5, samples=1)
    rounds.rest()
    assert rounds.leader.snapshot is None


def test_leader_must_have_published_the_weights_it_scored(fleet: Any) -> None:
    first, second, third = fleet(3)
    first.turn(1.0, loss=0.5)
    second.turn(2.0, loss=0.1)
    first.turn(8.0, loss=0.3)  # second is better: these weights are not published
    second.turn(2.0, loss=9.0)
    third.turn(4.0, loss=5.0)
    assert third.weight == 4.0, "of those that can be followed it is the best itself"
    first.turn(8.0, loss=0.3)
    third.turn(4.0, loss=5.0)
    assert third.weight == 6.0


def test_next_download_waits_until_the_last_is_applied(fleet: Any) -> None:
    first, second = fleet(2)
    first.turn(1.0, loss=0.5)
    second.flat.write(torch.full_like(second.flat.x, 3.0))
    second.rounds.observe(lr=0.1, loss=0.9, samples=1)
    second.follower.run_round()
    until(lambda: not second.puller.busy, "the fetch")
    second.puller.request = lambda *_: pytest.fail("a second download has started")
    assert second.follower.run_round() == ()
    second.follower._puller = ArrivesAfterTheLook(second.puller)
    assert second.follower.apply_arrived() == ()
    assert [event.kind for event in second.follower.apply_arrived()] == ["round"]
    second.follower._puller = second.puller
    assert second.weight == 2.0


@pytest.mark.parametrize(
    ("policy", "kinds"), [("keep", {"x", "s"}), ("interpolate", {"x", "m", "s"})]
)
def test_momentum_is_sent_only_when_the_policy_needs_it(
    fleet: Any, policy: str, kinds: set[str]
) -> None:
    first, second = fleet(2, momentum_policy=policy)
    first.turn(1.0, loss=0.5)
    second.turn(3.0, loss=0.9)
    arrived = second.puller._taken.tensors
    assert {name.partition(".")[0] for name in arrived} == kinds


def test_momentum_is_sent_when_workers_used_different_parameters(fleet: Any) -> None:
    first, second = fleet(2, momentum_policy="interpolate")
    for worker, unused in ((first, "body.0.weight"), (second, "head.bias")):
        state = worker.rounds.auxiliary._optimizer.state
        del state[dict(worker.model.named_parameters())[unused]]
    first.turn(1.0, loss=0.5)
    assert second.turn(3.0, loss=0.9) == ["round"]
    theirs, own = (worker.rounds.auxiliary.read().momentum for worker in (first, second))
    bias = "5.momentum_buffer"
    assert theirs[bias].all() and torch.equal(own[bias], theirs[bias] * 0.5)


def test_nonfinite_worker_is_replaced_once_a_peer_publishes(
    fleet: Any,
) -> None:
    first, second = fleet(2)
    second.turn(3.0, loss=0.9)
    assert first.turn(float("nan"), loss=0.1) == ["round", "replaced"]
    assert first.weight == 3.0


def test_leases_hold_whole_steps_until_the_last_of_an_epoch() -> None:
    store, requests = CoordinationStore(), count()

    def reserve(items: int) -> Future[Any]:
        answered: Future[Any] = Future()
        answered.set_result(store.reserve("w0", "period", items, next(requests)))
        return answered

    counter: Any = SimpleNamespace(reserve=reserve)
    free = FreeList(Coverage.of([(0, 500), (600, 1103)]))
    leases = RemoteLeases(
        counter, free, size=8, micro_batch=8, workers=2, period=16, timeout_seconds=1.0
    )
    steps: list[Coverage] = []
    while not (lease := leases.take()).is_over:
        while not lease.is_over:
            steps.append(Coverage.of(lease.next_step()))
            lease.done += 1
    assert Coverage.union(steps) == free.positions
    assert [step.size for step in steps] == [8] * 125 + [3]


def test_endpoint_timeout_is_a_resumable_stop() -> None:
    asked: Future[int] = Future()
    with pytest.raises(ResumableStop, match=r"endpoint did not answer for 0\.01 s"):
        wait_for_reply(asked, 0.01)
    asked.set_result(3)
    assert wait_for_reply(asked, 0.01) == 3


def test_all_scores_nonfinite_raises(fleet: Any) -> None:
    first, second = fleet(2)
    with pytest.raises(DivergedError, match="No worker has a finite score"):
        first.turn(1.0, loss=float("nan"))
    with pytest.raises(DivergedError, match="No worker has a finite score"):
        second.turn(1.0, loss=float("nan"))


def test_divergence_is_not_declared_before_all_workers_post(fleet: Any) -> None:
    first, second = fleet(2)
    first.rounds.observe(lr=0.1, loss=float("nan"), samples=1)
    assert first.follower.run_round(["w0", "w1"]) == ()
    second.rounds.observe(lr=0.1, loss=float("nan"), samples=1)
    with pytest.raises(DivergedError, match="No worker has a finite score"):
        second.follower.run_round(["w0", "w1"])


def test_groups_follow_their_own_leader_and_every_second_round_the_global_one(fleet: Any) -> None:
    workers = fleet(
        4, Leader(groups=2, sync_every=10, global_sync_every=20, pull=0.5, global_pull=0.1)
    )
    for rank, worker in enumerate(workers):
        worker.follower._group_of = {f"w{n}": n // 2 for n in range(4)}
        worker.turn(8.0 * rank, loss=1.0 + rank)
    assert [worker.weight for worker in workers] == [0.0, 4.0, 16.0, 20.0]
    for rank, worker in enumerate(workers):
        worker.turn(8.0 * rank, loss=1.0 + rank)
    assert [worker.weight for worker in workers] == pytest.approx([0.0, 3.6, 14.4, 18.0])
