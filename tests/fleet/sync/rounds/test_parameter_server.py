"""Parameter server clients and failover, in one process."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch

from shoal.data.coverage import Coverage
from shoal.distributed.base import Membership, SyncPoint
from shoal.distributed.control.coordination_client import PostedRow
from shoal.distributed.single import SingleWorld
from shoal.errors import ExchangeFailed
from shoal.fleet.step.buffers import RunningStatistics
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.sync.rounds.parameter_server_client import ParameterServerClient, ServerLost
from shoal.fleet.sync.rounds.transport import HttpTransport
from shoal.sync import EASGD, Downpour
from shoal.sync.stacked import Wire
from tests.fleet.sync.rounds.rounds_fleet import Net
from tests.launcher.supervised import until

TOKEN = "a token"


class Rows:
    """A fake coordination store."""

    def __init__(self) -> None:
        self.others: dict[str, PostedRow] = {}

    def post(self, row: Any) -> None:
        """Discard the row."""

    def rows(self) -> dict[str, PostedRow]:
        return self.others


class Worker:
    """A client whose weights all have one value, initially 0."""

    def __init__(self, name: str, rule: Downpour | EASGD, wire: Wire) -> None:
        self.name = name
        self.model = Net(4, has_branch=False)
        self.flat = FlatWeights(self.model)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        self.model(torch.randn(4, 6)).sum().backward()
        self.optimizer.step()
        self.flat.write(torch.zeros_like(self.flat.x))
        world = SingleWorld()
        self.transport = HttpTransport("127.0.0.1", TOKEN, idle_seconds=2.0)
        self.rounds = SyncDriver(
            rule,
            flat=self.flat,
            auxiliary=AuxiliaryStateView(self.flat, self.optimizer, RunningStatistics(self.model)),
            world=world,
            transport=self.transport,
            wire=wire,
        )
        self.status_store = Rows()
        self.client = ParameterServerClient(
            self.rounds, self.transport, self.status_store, name, TOKEN, idle_seconds=2.0
        )
        sync_point = SyncPoint(
            Membership(names=(name,), ranks=(0,), token="t"), {name: {}}, frozenset()
        )
        self.rounds.admit(
            self.rounds.exchange(sync_point, frozenset(), "k"), frozenset(), is_new=False
        )

    def train(self, change: float) -> None:
        """One step."""
        self.rounds.before_step()
        self.flat.write(self.flat.x + change)
        self.rounds.observe(lr=0.1, loss=1.0, samples=1)

    def sync_with_server(
        self, change: float = 0.0, *, names: Sequence[str] = ("w0", "w1", "w2")
    ) -> list[str]:
        """Take a step and run a round. Return the event kinds."""
        if change:
            self.train(change)
        return [event.kind for event in self.client.run_round(names)]

    @property
    def weight(self) -> float:
        (value,) = set(self.flat.x[0].tolist())
        return value

    @property
    def seen(self) -> float:
        """This worker's copy of the server value."""
        value = self.rounds.server_state.value
        assert value is not None
        (one,) = set(value[0].tolist())
        return one


def notes_of(workers: Sequence[Worker]) -> dict[str, Any]:
    """Collect each worker's sync metadata."""
    return {
        worker.name: worker.rounds.report().encode() | worker.client.report().encode()
        for worker in workers
    }


def run_sync_point(
    workers: Sequence[Worker],
    *,
    leaving: Sequence[str] = (),
    joiners: Sequence[str] = (),
    notes: dict[str, Any] | None = None,
) -> list[Any]:
    """Run a sync point with one thread per worker, and return the events."""
    names, told = tuple(worker.name for worker in workers), notes or notes_of(workers)
    together = threading.Barrier(len(workers), timeout=20)

    def take_part(rank: int) -> Sequence[Any]:
        worker = workers[rank]
        sync_point = SyncPoint(Membership(names=names, ranks=(rank,)), told, frozenset(leaving))
        exchange: Any = worker.rounds.exchange(sync_point, frozenset(joiners), "k")
        exchange.confirm = together.wait
        try:
            events = worker.client.on_quorum(exchange)
            together.wait()
        except ExchangeFailed:
            together.abort()
            raise
        except threading.BrokenBarrierError:
            return ()
        return events

    with ThreadPoolExecutor(len(workers)) as threads:
        return [event for events in threads.map(take_part, range(len(workers))) for event in events]


@pytest.fixture
def fleet() -> Iterator[Any]:
    made: list[Worker] = []

    def make(workers: int, rule: Downpour | EASGD | None = None, wire: Wire = "full") -> Any:
        made.extend(Worker(f"w{n}", rule or Downpour(), wire) for n in range(workers))
        assert run_sync_point(made, joiners=[worker.name for worker in made]) == []
        return made

    yield make
    for worker in made:
        worker.transport.close()


def test_workers_push_updates_and_pull_the_sum(fleet: Any) -> None:
    first, second, third = fleet(3)
    second.sync_with_server(1.0)
    third.sync_with_server(10.0)
    first.sync_with_server(100.0)
    assert (second.weight, third.weight, first.weight) == (1.0, 11.0, 111.0)
    assert first.seen == 111.0 and first.rounds.server_state.version == 3
    second.sync_with_server(1.0)
    assert second.weight == 112.0


def test_a_push_whose_answer_is_lost_counts_once(fleet: Any) -> None:
    first, second, _ = fleet(3)
    add, asked = first.rounds.server_state.add, []

    def adds_and_breaks(push: Any) -> int:
        asked.append(push.number)
        found = add(push)
        if len(asked) == 1:
            raise ConnectionResetError
        return found

    first.rounds.server_state.add = adds_and_breaks
    second.sync_with_server(1.0)
    second.sync_with_server(1.0)
    assert asked == [1, 1, 2]
    assert first.seen == 2.0 and second.weight == 2.0


def test_pushes_of_live_workers_survive_failover(fleet: Any) -> None:
    first, second, third = fleet(3)
    second.sync_with_server(1.0)
    third.sync_with_server(10.0)
    first.sync_with_server(100.0)  # no peer has seen this update
    first.transport.close()
    second.train(1.0)
    with pytest.raises(ServerLost, match="parameter server"):
        second.sync_with_server()
    assert second.weight == 2.0, "nothing has changed"
    (event,) = run_sync_point([second, third])
    assert event.kind == "server_lost"
    assert event.values == {"worker": 2, "version": 3, "missing": 0}
    assert second.sync_with_server() == []
    third.sync_with_server(10.0)
    assert third.weight == second.seen == 22.0
    second.sync_with_server(1.0)
    assert second.weight == 23.0


def test_the_servers_coverage_has_exactly_the_pushes_that_survive(fleet: Any) -> None:
    first, second, third = fleet(3)
    for worker, span in ((second, (0, 4)), (third, (4, 8)), (first, (8, 12))):
        worker.rounds.coverage |= Coverage.of([span])
        worker.sync_with_server(1.0)
    assert first.rounds.server_state.coverage == first.rounds.coverage == Coverage.of([(0, 12)])
    first.transport.close()  # no peer has pulled its push
    run_sync_point([second, third])
    assert (second.seen, second.rounds.server_state.coverage) == (2.0, Coverage.of([(0, 8)]))


def test_push_missing_from_all_copies_is_resent(fleet: Any) -> None:
    """EASGD pulls before it pushes, so even the newest copy lacks its owner's last push."""
    first, second, third = fleet(3, EASGD(sync_every=1, alpha=0.5))
    second.train(8.0)
    second.sync_with_server()  # of the weights before the step: 0
    second.train(8.0)
    second.sync_with_server()  # of 8: adds 4
    assert first.seen == 4.0
    third.train(0.0)
    first.transport.close()
    (event,) = run_sync_point([second, third])
    assert event.values == {"worker": 1, "version": 2, "missing": 0}
    assert second.seen == 4.0
    second.train(0.0)
    second.sync_with_server()  # of 12: another 4
    assert second.seen == 8.0 and second.rounds.server_state.version == 3


def test_backup_has_everything_after_a_sync_point(fleet: Any) -> None:
    first, second, third = fleet(3)
    second.sync_with_server(1.0)
    third.sync_with_server(10.0)
    first.sync_with_server(100.0)
    assert run_sync_point([first, second, third], leaving=["w2"]) == []
    first.transport.close()
    (event,) = run_sync_point([second])
    assert event.values["missing"] == 0
    assert second.seen == 111.0


def test_pushes_that_died_with_their_workers_are_counted(fleet: Any) -> None:
    """The third worker pushes between the second's pull and push, and no worker pulls the result."""
    first, second, third = fleet(3, EASGD(sync_every=1, alpha=0.5))
    add = first.rounds.server_state.add

    def adds_after_the_third(*push: Any) -> int:
        first.rounds.server_state.add = add
        third.sync_with_server(8.0)
        return add(*push)

    first.rounds.server_state.add = adds_after_the_third
    second.sync_with_server(8.0)
    first.transport.close()
    (event,) = run_sync_point([second])
    assert event.values == {"worker": 1, "version": 1, "missing": 1}


def test_handover_skips_an_unreachable_backup(fleet: Any) -> None:
    first, second, third, fourth = fleet(4)
    third.sync_with_server(10.0)
    first.sync_with_server(100.0)
    second.transport.close()
    first.client.hand_over()
    assert third.rounds.server_state.is_primary and not first.rounds.server_state.is_primary
    fourth.train(1000.0)
    with pytest.raises(ServerLost):
        fourth.sync_with_server()
    third.sync_with_server(10.0)  # it has the variable and can sync without a sync point
    assert third.seen == 120.0
    assert run_sync_point([third, fourth]) == [], "nothing is lost"
    fourth.sync_with_server()
    assert fourth.weight == third.seen == 1120.0


def test_handover_during_a_sync_point_is_not_lost(fleet: Any) -> None:
    first, second, third = fleet(3)
    first.sync_with_server(100.0)
    stale = notes_of([second, third])
    first.client.hand_over()
    with pytest.raises(ExchangeFailed, match="after sending its report"):
        run_sync_point([second, third], notes=stale)
    assert run_sync_point([second, third]) == []
    assert second.seen == 100.0


def test_push_of_a_worker_that_missed_a_sync_point_is_rejected(fleet: Any) -> None:
    first, second, third = fleet(3)
    run_sync_point([first, second])
    with pytest.raises(ServerLost):
        third.sync_with_server(1.0)
    assert first.seen == 0.0


def test_demoted_primary_does_not_hand_over(fleet: Any) -> None:
    first, second, third = fleet(3)
    first.sync_with_server(100.0)
    third.sync_with_server(1.0)
    run_sync_point([second, third])
    second.sync_with_server(10.0)
    first.client.hand_over()
    assert second.seen == 111.0 and second.rounds.server_state.is_primary
    assert not third.rounds.server_state.is_primary


def test_interrupted_round_resumes(fleet: Any) -> None:
    """The server fails after applying the push, before replying."""
    first, second, third = fleet(3, EASGD(sync_every=1, alpha=0.5))
    add = first.rounds.server_state.add

    def adds_and_dies(*push: Any) -> int:
        add(*push)
        raise ConnectionResetError

    first.rounds.server_state.add = adds_and_dies
    second.flat.write(second.flat.x + 8.0)
    second.train(1.0)
    with pytest.raises(ServerLost):
        second.sync_with_server()
    first.transport.close()
    run_sync_point([second, third])
    second.sync_with_server()
    assert (second.weight, second.seen) == (5.0, 4.0)


def test_leaving_primary_hands_over(fleet: Any) -> None:
    first, second, third = fleet(3)
    second.sync_with_server(1.0)
    first.sync_with_server(100.0)
    assert run_sync_point([first, second, third], leaving=["w0"]) == []
    assert (
        second.seen == 101.0
        and second.rounds.server_state.is_primary
        and not first.rounds.server_state.is_primary
    )
    first.transport.close()
    third.sync_with_server(10.0)
    assert third.weight == 111.0


def test_demoted_primary_stops_serving(fleet: Any) -> None:
    first, second, third = fleet(3)
    second.sync_with_server(1.0)
    run_sync_point([second, third])
    first.sync_with_server(100.0)
    first.status_store.others = {"w1": PostedRow(row={"term": 2}, age_seconds=0.0)}
    with pytest.raises(ServerLost, match="has become the primary"):
        first.sync_with_server(100.0)
    first.rounds.load_state_dict(second.rounds.state_dict())
    first.client.forget()
    first.train(1.0)
    assert first.client.flush(["w0", "w1"]) == (), "what it has is another worker's"
    first.flat.write(second.flat.x)
    run_sync_point([first, second, third], joiners=["w0"])
    assert first.seen == 1.0 and first.rounds.server_state.is_primary
    first.sync_with_server(100.0)
    assert first.seen == 101.0


def test_weights_that_are_not_finite_are_replaced_by_the_servers(fleet: Any) -> None:
    first, second, _ = fleet(3)
    first.sync_with_server(3.0)
    assert second.sync_with_server(float("nan")) == ["replaced"]
    assert second.weight == first.seen == 3.0
    buffers = [state["momentum_buffer"] for state in second.optimizer.state.values()]
    assert buffers and not any(bool(buffer.any()) for buffer in buffers)
    norm: Any = second.model.body[1]
    assert not norm.running_mean.any() and bool((norm.running_var == 1).all())
    second.sync_with_server(1.0)
    assert first.seen == 4.0


@pytest.mark.parametrize("overflows", ["weights", "push"])
def test_nobody_covers_the_samples_of_a_nonfinite_update(fleet: Any, overflows: str) -> None:
    first, second, _ = fleet(3)
    second.rounds.coverage = Coverage.of([(0, 4)])
    second.sync_with_server(-3e38)
    second.rounds.coverage |= Coverage.of([(4, 8)])
    second.train(3e38)
    # Finite weights whose distance from the last pull is not.
    second.sync_with_server(3e38 if overflows == "push" else float("inf"))
    assert second.rounds.dropped.spans == ((4, 8),)
    second.rounds.coverage |= Coverage.of([(8, 12)])
    second.sync_with_server(1.0)
    assert first.rounds.server_state.version == 2
    for coverage in (first.rounds.server_state.coverage, second.rounds.coverage):
        assert coverage.spans == ((0, 4), (8, 12))


@pytest.mark.parametrize(("wire", "item"), [("full", 4), ("bf16", 2)])
def test_round_costs_one_exact_pull_and_one_push(fleet: Any, wire: Wire, item: int) -> None:
    first, second, _ = fleet(3, wire=wire)
    second.sync_with_server(1.0)
    pushed, pulled = item * second.flat.flat.numel(), second.flat.flat.nbytes
    assert second.rounds.traffic.sent_bytes == {"push": pushed, "fetch": pulled}
    assert (second.transport.sent_bytes, second.transport.received_bytes) == (pushed, pulled)
    until(lambda: first.transport.sent_bytes == pulled, "the server's count")
    first.sync_with_server(1.0)
    assert not first.rounds.traffic.sent_bytes, "the primary syncs locally"


def test_state_dict_includes_the_server(fleet: Any) -> None:
    first, second, third = fleet(3)
    second.sync_with_server(1.0)
    first.sync_with_server(100.0)
    state = first.rounds.state_dict()
    assert state["server"]["version"] == 2 and state["server"]["value"][0, 0] == 101.0
    for worker in (first, second, third):
        worker.rounds.load_state_dict(state)
    everyone = [first, second, third]
    assert run_sync_point(everyone, joiners=["w0", "w1", "w2"]) == []
    assert first.seen == 101.0 and first.rounds.server_state.is_primary
