"""The flag protocol for joins and leaves, without a network."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest
import torch

from shoal.distributed.base import Membership, Position
from shoal.distributed.elastic import reconfiguration
from shoal.distributed.elastic.membership import PendingMembership
from shoal.distributed.elastic.peers import RendezvousError
from shoal.distributed.elastic.quorum import QuorumRequest
from shoal.distributed.elastic.reconfiguration import ReconfigurationProtocol
from shoal.distributed.elastic.rendezvous import Rendezvous
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.distributed.election import ElectionResult

SHORT, LONG = 0.001, 10.0


class FakeRendezvous:
    def __init__(self) -> None:
        self.timing = ElasticTimeouts()
        self.coordinator = SimpleNamespace(reachable=True)
        self.has_join_request = False
        self.is_below_minimum = False
        self.departed: frozenset[str] = frozenset()
        self.entered: list[tuple[str, ...]] = []
        self.silent = False
        self.stays = 0
        self.connects: Callable[[], Any] = lambda: None

    def loses_shard(self, leavers: frozenset[str]) -> bool:
        return False

    def _pending(self, names: Sequence[str]) -> PendingMembership:
        members = cast(Any, dict.fromkeys(names))
        return PendingMembership(
            members=members,
            election=ElectionResult(primaries=("w0",)),
            token="+".join(names),
            joins_seen=0,
        )

    def plan_without(self, leavers: frozenset[str]) -> PendingMembership:
        return self._pending([name for name in ("w0", "w1", "w2") if name not in leavers])

    def build_background_request(self) -> None:
        pass

    def request_in_background(self, request: None) -> PendingMembership:
        return self._pending(["w0", "w1", "w2", "w3"])

    def form(self, pending: PendingMembership, cancelled: Callable[[], bool]) -> Any:
        return self.connects()

    def enter(self, pending: PendingMembership, group: Any) -> bool:
        self.entered.append(tuple(pending.members))
        return False

    def restore_status(self) -> None:
        self.stays += 1

    def mark_left(self) -> None:
        self.silent = True


class Trio:
    """Three members and the sum of their flags."""

    def __init__(self) -> None:
        self.membership = Membership(names=("w0", "w1", "w2"), ranks=(0,), token="trio")
        self.fakes = [FakeRendezvous() for _ in range(3)]
        self.members = [
            ReconfigurationProtocol(name, cast(Rendezvous, fake))
            for name, fake in zip(self.membership.names, self.fakes, strict=True)
        ]

    def exchange(self, *leaving: int, step_seconds: float = SHORT) -> None:
        """Run a successful exchange and wait for background preparation."""
        total = torch.zeros(ReconfigurationProtocol.slots(3))
        for rank, member in enumerate(self.members):
            slots = torch.zeros(ReconfigurationProtocol.slots(3))
            out = rank in leaving
            member.write(slots, rank, leaving=out, step_seconds=step_seconds)
            total += slots
        for member in self.members:
            member.apply_flags(total.tolist(), self.membership)
        self.prepared()

    def begin(self, *, shrink_only: bool = False) -> list[bool | None]:
        """Switch membership or start a quorum, as before an exchange."""
        changed = [m.apply_prepared(shrink_only) for m in self.members if not m.left]
        if not shrink_only:
            self.still = [m.needs_blocking_quorum(3) for m in self.members if not m.left]
        self.prepared()
        return changed

    def prepared(self) -> None:
        """Wait for the members' threads."""
        deadline = time.monotonic() + 10
        backgrounds = [
            m._background
            for m in self.members
            if m._background and m._name not in m._background.leavers
        ]
        while any(
            not (background.ready is not None or background.has_failed)
            for background in backgrounds
        ):
            assert time.monotonic() < deadline
            time.sleep(0.0005)

    @property
    def left(self) -> list[bool]:
        return [member.left for member in self.members]


@pytest.fixture
def trio() -> Trio:
    return Trio()


def test_the_others_connect_while_a_leaver_still_trains(trio: Trio) -> None:
    trio.exchange(2)
    assert trio.left == [False] * 3
    assert trio.begin() == [None] * 3, "readiness must first be exchanged"
    trio.exchange(2)
    assert trio.left == [False, False, True] and trio.fakes[2].silent
    assert trio.begin() == [False, False]
    assert [fake.entered for fake in trio.fakes] == [[("w0", "w1")], [("w0", "w1")], []]
    assert not trio.members[0].leavers, "nothing is left to do for them"


def test_leaver_exits_immediately_when_steps_are_long(trio: Trio) -> None:
    trio.exchange(2, step_seconds=LONG)
    assert trio.left == [False, False, True]
    assert trio.begin() == [None, None]
    assert trio.members[0].leavers == {"w2"}, "the others connect before the next exchange"


def test_a_leaver_waits_for_the_others_for_a_limited_time(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconfiguration, "_ANNOUNCED_SECONDS", -1.0)
    trio.exchange(2)
    assert trio.left == [False, False, True]


def test_all_leave_at_once_or_one_after_the_other(trio: Trio) -> None:
    trio.exchange(0)
    trio.exchange(0, 1, 2)
    assert trio.left == [True] * 3, "later leavers do not wait for the first"
    trio = Trio()
    trio.exchange(0, 1, 2)
    assert trio.left == [True] * 3


def test_failed_preparation_falls_back_to_a_blocking_shrink(trio: Trio) -> None:
    def fail() -> None:
        raise RendezvousError("w0 is gone")

    trio.fakes[1].connects = fail
    trio.exchange(2)
    trio.exchange(2)
    assert trio.left == [False, False, True]
    assert trio.begin() == [None, None]
    assert trio.members[0].leavers == trio.members[1].leavers == {"w2"}


def test_joiner_is_admitted_when_ready_except_during_evaluation(trio: Trio) -> None:
    trio.fakes[1].has_join_request = True
    trio.exchange()
    assert trio.begin(shrink_only=True) == [None] * 3
    trio.exchange()
    assert trio.begin() == [None] * 3 and trio.still == [False] * 3
    trio.exchange()
    assert trio.begin(shrink_only=True) == [None] * 3
    trio.exchange()
    assert trio.begin() == [False] * 3
    assert all(fake.entered == [("w0", "w1", "w2", "w3")] for fake in trio.fakes)


def test_two_background_failures_cause_a_blocking_quorum(trio: Trio) -> None:
    def fail() -> None:
        raise RuntimeError("whatever it is, the others are told")

    trio.fakes[1].has_join_request = True
    trio.fakes[2].connects = fail
    for _ in range(2):
        trio.exchange()
        trio.begin()
        assert trio.still == [False] * 3
        trio.exchange()
    trio.exchange()
    trio.begin()
    assert trio.still == [True] * 3
    assert [fake.stays for fake in trio.fakes] == [2, 2, 2], "joiners are told to ask again"


def test_joiner_death_before_admission_fails_no_step(trio: Trio) -> None:
    hung_up: list[bool] = []
    group = SimpleNamespace(broken=lambda: bool(hung_up), close=lambda: None)
    trio.fakes[1].has_join_request = True
    trio.fakes[2].connects = lambda: group
    trio.exchange()
    trio.begin()
    trio.exchange()
    assert trio.begin(shrink_only=True) == [None] * 3
    hung_up.append(True)
    trio.exchange()
    assert trio.begin() == [None] * 3
    assert [fake.stays for fake in trio.fakes] == [1, 1, 1]


def test_failure_cancels_preparation(trio: Trio) -> None:
    trio.exchange(2)
    for member in trio.members:
        member.drop()
    assert trio.begin() == [None] * 3
    trio.exchange(2)
    assert trio.left == [False] * 3, "announced again"
    trio.exchange(2)
    assert trio.left == [False, False, True]


def test_leaver_does_not_restore_its_status(trio: Trio) -> None:
    trio.exchange(2)
    trio.exchange(2)
    trio.members[2].drop()  # as when it closes
    assert trio.left[2] and not trio.fakes[2].stays


def test_join_waits_for_a_prepared_leave(trio: Trio) -> None:
    trio.fakes[1].has_join_request = True
    trio.exchange()
    trio.begin(shrink_only=True)
    trio.exchange(2)
    trio.begin()
    trio.exchange(2)
    assert trio.left == [False, False, True]
    trio.begin()
    assert [fake.entered for fake in trio.fakes] == [[("w0", "w1")], [("w0", "w1")], []]


def request(name: str, lineage: str, active: str) -> QuorumRequest:
    return QuorumRequest(
        name=name,
        position=Position(commits=7 if lineage else -1, lineage=lineage, offer=-1),
        nonce=name,
        state="",
        active=active,
        last="",
        shrink_only=False,
        trained=True,
        versions={},
    )


def rendezvous(*answered: QuorumRequest) -> Rendezvous:
    """Fake w0's rendezvous, with w1 as its peer and a fixed quorum."""
    fake = SimpleNamespace(
        link=SimpleNamespace(joins=lambda: 1),
        timing=ElasticTimeouts(),
        coordinator=SimpleNamespace(request_quorum=lambda *_, **__: {b.name: b for b in answered}),
        required_workers=1,
        members={"w0": None, "w1": None},
        membership=Membership(names=("w0", "w1"), ranks=(0,), token="duo"),
        group=None,
    )
    return cast(Rendezvous, fake)


def test_background_join_requires_healing() -> None:
    """A state that is equal now is stale by the time of the switch."""
    members = request("w0", "a", "duo"), request("w1", "a", "duo")
    blank, equal = request("w2", "", ""), request("w2", "a", "")
    found = Rendezvous.request_in_background(rendezvous(*members, blank), members[0])
    assert found.election.sources == {"w2": "w0"}
    with pytest.raises(RendezvousError, match="w2 is joining with its own state"):
        Rendezvous.request_in_background(rendezvous(*members, equal), members[0])


def test_disconnected_membership_is_not_reused() -> None:
    """Otherwise each worker would mistake its local tensor for the sum."""
    fake = rendezvous(request("w0", "a", "duo"), request("w1", "a", "duo"))
    found = Rendezvous.request_in_background(fake, request("w0", "a", "duo"))
    assert found.unchanged
    with pytest.raises(RendezvousError, match="has lost its connections"):
        Rendezvous.form(fake, found)
