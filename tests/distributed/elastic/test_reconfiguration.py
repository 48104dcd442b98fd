"""Changes of membership that are agreed on by flags, with members that share one process and no network."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest
import torch

from shoal.distributed.base import Membership, Position
from shoal.distributed.elastic import reconfiguration
from shoal.distributed.elastic.membership import Prospect
from shoal.distributed.elastic.peers import FormFailed
from shoal.distributed.elastic.quorum import Ballot
from shoal.distributed.elastic.reconfiguration import Agreement
from shoal.distributed.elastic.rendezvous import Enrolment
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.distributed.election import ElectionResult

SHORT, LONG = 0.001, 10.0


class Desk:
    """What an agreement asks of an enrolment."""

    def __init__(self) -> None:
        self.coordinator_answers = True
        self.is_knocked_at = False
        self.departed: frozenset[str] = frozenset()
        self.entered: list[tuple[str, ...]] = []
        self.silent = False
        self.stays = 0
        self.connects: Callable[[], Any] = lambda: None

    def _prospect(self, names: Sequence[str]) -> Prospect:
        members = cast(Any, dict.fromkeys(names))
        return Prospect(
            members=members,
            verdict=ElectionResult(primaries=("w0",)),
            token="+".join(names),
            knocks=0,
        )

    def without(self, leavers: frozenset[str]) -> Prospect:
        return self._prospect([name for name in ("w0", "w1", "w2") if name not in leavers])

    def ballot_beside(self) -> None:
        """Nothing to say."""

    def ask_beside(self, ballot: None) -> Prospect:
        return self._prospect(["w0", "w1", "w2", "w3"])

    def form(self, prospect: Prospect, given_up: Callable[[], bool]) -> Any:
        return self.connects()

    def enter(self, prospect: Prospect, group: Any) -> bool:
        self.entered.append(tuple(prospect.members))
        return False

    def stay(self) -> None:
        self.stays += 1

    def fall_silent(self) -> None:
        self.silent = True


class Trio:
    """Three members and the sum of their flags."""

    def __init__(self) -> None:
        self.membership = Membership(names=("w0", "w1", "w2"), ranks=(0,), token="trio")
        self.desks = [Desk() for _ in range(3)]
        self.members = [
            Agreement(name, cast(Enrolment, desk), ElasticTimeouts())
            for name, desk in zip(self.membership.names, self.desks, strict=True)
        ]

    def exchange(self, *wants_out: int, step_seconds: float = SHORT) -> None:
        """One that succeeds on all; then what is prepared beside the next one is done."""
        total = torch.zeros(Agreement.slots(3))
        for rank, member in enumerate(self.members):
            slots = torch.zeros(Agreement.slots(3))
            out = rank in wants_out
            member.write(slots, rank, wants_out=out, step_seconds=step_seconds)
            total += slots
        for member in self.members:
            member.settle(total.tolist(), self.membership)
        self.prepared()

    def begin(self, *, shrink_only: bool = False) -> list[bool | None]:
        """What the members do before the next exchange: change over, or ask for a quorum."""
        changed = [m.change_over(shrink_only) for m in self.members if not m.left]
        if not shrink_only:
            self.still = [m.must_stand_still(3) for m in self.members if not m.left]
        self.prepared()
        return changed

    def prepared(self) -> None:
        """Wait for the members' threads."""
        deadline = time.monotonic() + 10
        aheads = [m._ahead for m in self.members if m._ahead and m._name not in m._ahead.leavers]
        while any(not (ahead.is_ready or ahead.has_failed) for ahead in aheads):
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
    assert trio.begin() == [None] * 3, "nobody is ready before an exchange has said so"
    trio.exchange(2)
    assert trio.left == [False, False, True] and trio.desks[2].silent
    assert trio.begin() == [False, False]
    assert [desk.entered for desk in trio.desks] == [[("w0", "w1")], [("w0", "w1")], []]
    assert not trio.members[0].leavers, "nothing is left to do for them"


def test_with_long_steps_a_leaver_goes_at_once(trio: Trio) -> None:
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
    assert trio.left == [True] * 3, (
        "whoever comes second does not wait for what the first announced"
    )
    trio = Trio()
    trio.exchange(0, 1, 2)
    assert trio.left == [True] * 3


def test_who_cannot_connect_beside_the_exchanges_does_so_between_them(trio: Trio) -> None:
    def fail() -> None:
        raise FormFailed("w0 is gone")

    trio.desks[1].connects = fail
    trio.exchange(2)
    trio.exchange(2)
    assert trio.left == [False, False, True]
    assert trio.begin() == [None, None]
    assert trio.members[0].leavers == trio.members[1].leavers == {"w2"}


def test_a_newcomer_is_let_in_when_all_are_ready_but_not_in_an_evaluation(trio: Trio) -> None:
    trio.desks[1].is_knocked_at = True
    trio.exchange()
    assert trio.begin(shrink_only=True) == [None] * 3
    trio.exchange()
    assert trio.begin() == [None] * 3 and trio.still == [False] * 3
    trio.exchange()
    assert trio.begin(shrink_only=True) == [None] * 3
    trio.exchange()
    assert trio.begin() == [False] * 3
    assert all(desk.entered == [("w0", "w1", "w2", "w3")] for desk in trio.desks)


def test_all_stand_still_for_a_quorum_that_fails_twice_beside_the_exchanges(trio: Trio) -> None:
    def fail() -> None:
        raise RuntimeError("whatever it is, the others are told")

    trio.desks[1].is_knocked_at = True
    trio.desks[2].connects = fail
    for _ in range(2):
        trio.exchange()
        trio.begin()
        assert trio.still == [False] * 3
        trio.exchange()
    trio.exchange()
    trio.begin()
    assert trio.still == [True] * 3
    assert [desk.stays for desk in trio.desks] == [2, 2, 2], "newcomers are told to ask again"


def test_a_newcomer_that_dies_before_it_is_let_in_fails_no_step(trio: Trio) -> None:
    """As it can while the members evaluate, or make a long step."""
    hung_up: list[bool] = []
    group = SimpleNamespace(broken=lambda: bool(hung_up), close=lambda: None)
    trio.desks[1].is_knocked_at = True
    trio.desks[2].connects = lambda: group
    trio.exchange()
    trio.begin()
    trio.exchange()
    assert trio.begin(shrink_only=True) == [None] * 3
    hung_up.append(True)
    trio.exchange()
    assert trio.begin() == [None] * 3
    assert [desk.stays for desk in trio.desks] == [1, 1, 1]


def test_a_failure_gives_up_what_is_prepared(trio: Trio) -> None:
    trio.exchange(2)
    for member in trio.members:
        member.drop()
    assert trio.begin() == [None] * 3
    trio.exchange(2)
    assert trio.left == [False] * 3, "announced again"
    trio.exchange(2)
    assert trio.left == [False, False, True]


def test_a_leaver_does_not_say_afterwards_that_it_is_still_there(trio: Trio) -> None:
    trio.exchange(2)
    trio.exchange(2)
    trio.members[2].drop()  # as when it closes
    assert trio.left[2] and not trio.desks[2].stays


def test_a_newcomer_waits_until_what_is_prepared_for_a_leave_has_happened(trio: Trio) -> None:
    trio.desks[1].is_knocked_at = True
    trio.exchange()
    trio.begin(shrink_only=True)
    trio.exchange(2)
    trio.begin()
    trio.exchange(2)
    assert trio.left == [False, False, True]
    trio.begin()
    assert [desk.entered for desk in trio.desks] == [[("w0", "w1")], [("w0", "w1")], []]


# -- what a quorum beside the exchanges may lead to ---------------------------------------------------


def ballot(name: str, lineage: str, standing: str) -> Ballot:
    return Ballot(
        name=name,
        position=Position(commits=7 if lineage else -1, lineage=lineage, offer=-1),
        nonce=name,
        store="",
        state="",
        standing=standing,
        last="",
        shrink_only=False,
        trained=True,
        versions={},
    )


def enrolment(*answered: Ballot) -> Enrolment:
    """That of w0, beside w1; the coordinator answers with these."""
    desk = SimpleNamespace(
        _link=SimpleNamespace(joins=lambda: 1),
        _timing=ElasticTimeouts(),
        _coordinator=SimpleNamespace(ask=lambda *_, **__: {b.name: b for b in answered}),
        _min_workers=1,
        _members={"w0": None, "w1": None},
        membership=Membership(names=("w0", "w1"), ranks=(0,), token="duo"),
        group=None,
    )
    return cast(Enrolment, desk)


def test_only_who_is_given_the_state_is_let_in_beside_the_exchanges() -> None:
    """The members go on until they change over; what was equal to theirs is not then."""
    members = ballot("w0", "a", "duo"), ballot("w1", "a", "duo")
    blank, equal = ballot("w2", "", ""), ballot("w2", "a", "")
    found = Enrolment.ask_beside(enrolment(*members, blank), members[0])
    assert found.verdict.sources == {"w2": "w0"}
    with pytest.raises(FormFailed, match="w2 comes with a state of its own"):
        Enrolment.ask_beside(enrolment(*members, equal), members[0])


def test_a_membership_does_not_stand_without_its_connections() -> None:
    """Or every worker would take its own numbers for the sum."""
    desk = enrolment(ballot("w0", "a", "duo"), ballot("w1", "a", "duo"))
    found = Enrolment.ask_beside(desk, ballot("w0", "a", "duo"))
    assert found.stands
    with pytest.raises(FormFailed, match="has lost its connections"):
        Enrolment.form(desk, found)
