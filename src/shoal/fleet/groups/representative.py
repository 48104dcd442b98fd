"""The meetings of the groups, as the worker that speaks for one of them takes part in them.

A meeting is entered in a thread of its own, since other groups come to it when they are through with
their steps; meanwhile the members of this group keep in touch. What came of it is put aside for them.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, Literal

import torch
from torch import Tensor

from shoal.distributed.base import Position, Tree
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.distributed.elastic.world import ElasticWorld
from shoal.errors import DivergedError, ExchangeFailed, ResumableStop, ShoalError, UsageError
from shoal.fleet.groups.agenda import Agenda, told
from shoal.fleet.groups.aside import HeldBeside, HeldWeights
from shoal.fleet.groups.link import FleetLink, GroupLink, group_number
from shoal.fleet.groups.replica import GROUP_STATE, GroupReplica
from shoal.fleet.groups.rounds import GroupRounds
from shoal.fleet.groups.sent import SeatMeter, SentToGroups
from shoal.fleet.progress import extend_lineage
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.flat import SnapshotAuxiliaryView, SnapshotWeights
from shoal.fleet.rounds.http_transport import HttpCarrier
from shoal.fleet.rounds.output_model import common, serve
from shoal.fleet.weights import unwrap_compiled
from shoal.sync.base import Event
from shoal.transfer.serialization import encode

Errand = Literal["entry", "round", "end"]

START_SECONDS = 60.0
"""For so long groups wait for each other before the run's first step."""

# A slower group is waited for as long as it lives; its supervisor ends a worker that hangs.
_PATIENCE_SECONDS = 3600.0
# How long a group that reconnects for the final sync waits for the other live groups.
_REGROUP_SECONDS = 25.0
_RETRY_SECONDS = 0.1


@dataclass(frozen=True, kw_only=True)
class Standing:
    """Where a group stands as it goes to meet the others; the same on all its members.

    Args:
        entered: whether it has met them before.
        ended: whether it is through with its epochs.
        step: its optimizer steps.
        cursor: samples of its own part that it has trained.
        held: meetings behind its state that changed it.
        history: id of those.
    """

    entered: bool
    ended: bool
    step: int
    cursor: int
    held: int
    history: str

    @property
    def is_blank(self) -> bool:
        """Whether the group has nothing of its own yet, and begins as another one."""
        return not self.entered and self.step == 0


class FleetHolder:
    """What the groups' meetings see of one: a blank group takes another one's state over.

    Args:
        replica: of the worker.
        mends: a rule that keeps groups apart needs no other group to be brought up to date.
    """

    def __init__(self, replica: GroupReplica, *, mends: bool) -> None:
        self._replica, self._mends = replica, mends
        self.standing: Standing | None = None
        self.tree: dict[str, Any] | None = None

    def position(self) -> Position:
        """Behind the others only if blank, or if a rule of one common state has gone on without it."""
        at = self.standing
        assert at is not None
        if at.is_blank:
            return Position(-1, "")
        return Position(0, "groups") if self._mends else Position(at.held, at.history)

    def bootstrap(self) -> None:
        """The group's own start is the run's."""

    def snapshot(self) -> dict[str, Tree]:
        """For a group that begins."""
        return self._replica.snapshot()

    def restore(self, tree: dict[str, Tree]) -> None:
        """Put another group's state aside."""
        self.tree = tree


class Seat:
    """A place at the groups' meetings.

    Args:
        link: this worker's own.
        number: counts its seats.
        device: where weights are.
        holder: what the meetings see.
        sent: is told what the seat sends.
    """

    def __init__(
        self, link: GroupLink, number: int, device: str, holder: FleetHolder, sent: SentToGroups
    ) -> None:
        self.link = FleetLink(link, number)
        self.world = ElasticWorld(
            self.link, timing=ElasticTimeouts(patience_seconds=_PATIENCE_SECONDS), device=device
        )
        self.world.attach(holder)
        self.carrier = HttpCarrier(
            link.advertise, link.token, idle_seconds=self.world.timing.transfer_idle_seconds
        )
        self.meter = SeatMeter(self.world, self.carrier, sent)

    def close(self) -> None:
        """Fall silent, for good."""
        self.link.closing = True
        self.world.close()
        self.carrier.close()


class Attempt:
    """One errand under way.

    Args:
        errand: what the group goes for.
        lineage: of the group's state that it is for.

    Attributes:
        blob: what came of it, for all members; None so long as nothing has.
    """

    def __init__(self, errand: Errand, lineage: str) -> None:
        self.errand: Errand = errand
        self.lineage = lineage
        self.blob: Tensor | None = None
        self._done = threading.Event()

    def wait(self, seconds: float) -> bool:
        """Whether there is a result after at most so long."""
        self._done.wait(seconds)
        return self.blob is not None

    def finish(self, result: dict[str, Any]) -> None:
        """Keep the result, as bytes."""
        self.blob = packed(result)
        self._done.set()


def packed(tree: Mapping[str, Any]) -> Tensor:
    """A tree as one vector of bytes."""
    return torch.frombuffer(bytearray(b"".join(encode(tree).chunks())), dtype=torch.uint8)


class Delegate:
    """Goes to the groups' meetings for its own group, while it is the one to do so.

    Args:
        link: this worker's own.
        rounds: the rule in this group.
        replica: its state.
        device: where the weights are.
        sent: is told what this worker sends to other groups.
    """

    def __init__(
        self,
        link: GroupLink,
        rounds: GroupRounds,
        replica: GroupReplica,
        device: str,
        sent: SentToGroups,
    ) -> None:
        self.link, self._sent = link, sent
        self._rounds, self._replica, self._device = rounds, replica, device
        self._holder = FleetHolder(replica, mends=rounds.rule.capabilities.recovers_nonfinite)
        self._seat: Seat | None = None
        self._seats = 0
        self._regroup_until = -inf
        self._meetings = 0
        self.present: Attempt | None = None

    def under_way(self, errand: Errand, lineage: str) -> Attempt | None:
        """The errand that this worker is on; one of an older state is given up."""
        found = self.present
        if found is not None and (found.errand, found.lineage) != (errand, lineage):
            self.close()
        return self.present

    def start(self, errand: Errand, lineage: str, standing: Standing) -> Attempt:
        """Go."""
        attempt = self.present = Attempt(errand, lineage)
        if self._seat is None:
            self._seats += 1
            self._regroup_until = time.monotonic() + _REGROUP_SECONDS if errand == "end" else -inf
            self._seat = Seat(self.link, self._seats, self._device, self._holder, self._sent)
        self._holder.standing = standing
        threading.Thread(
            target=self._run,
            args=(attempt, self._seat, standing),
            name="shoal-groups",
            daemon=True,
        ).start()
        return attempt

    def done(self) -> None:
        """All members have the result."""
        self.present = None

    def close(self) -> None:
        """Give the seat up. Harmless when called twice."""
        seat, self._seat, self.present = self._seat, None, None
        if seat is not None:
            seat.close()

    # -- in the thread --------------------------------------------------------------------------------

    def _run(self, attempt: Attempt, seat: Seat, standing: Standing) -> None:
        try:
            result = self._attend(attempt.errand, seat, standing)
        except Exception as error:
            if seat.link.closing:
                return
            # What stops one member stops all of them, each with the same words.
            kind = "diverged" if isinstance(error, DivergedError) else "usage"
            if not isinstance(error, DivergedError | UsageError):
                kind = "other"
            text = str(error) if isinstance(error, ShoalError) else f"{error!r}"
            result = {"error": text, "kind": kind}
        if not seat.link.closing:
            attempt.finish(result)

    def _attend(self, errand: Errand, seat: Seat, standing: Standing) -> dict[str, Any]:
        begun = time.monotonic()
        while True:
            patient = time.monotonic() - begun < START_SECONDS
            try:
                result = self._meet(errand, seat, standing, patient=patient)
            except ExchangeFailed:
                seat.world.settle(None)
                continue
            except ResumableStop:
                if seat.link.closing:
                    raise
                continue
            seat.meter.look()
            if result is not None:
                return result
            time.sleep(_RETRY_SECONDS)

    def _meet(
        self, errand: Errand, seat: Seat, standing: Standing, *, patient: bool
    ) -> dict[str, Any] | None:
        """One meeting; None: come again."""
        own = self._rounds.aside(
            flat=HeldWeights(self._rounds.flat),
            beside=HeldBeside(self._rounds.beside),
            world=seat.world,
            carrier=seat.carrier,
        )
        self._holder.tree = None
        self._meetings += 1
        note = {
            **own.note(),
            "group": self.link.group,
            "errand": errand,
            "starting": not standing.entered,
            "at": told(self._holder.position()),
            "cursor": standing.cursor,
            "ended": standing.ended,
            "expected": max(1, sum(size > 0 for size in self.link.group_sizes)),
            "patient": patient,
            "regrouping": time.monotonic() < self._regroup_until,
            "meetings": self._meetings,
        }
        if standing.is_blank and self._rounds.rule.capabilities.replaces_nonfinite:
            note["score"] = inf
        meeting = seat.world.meet(note)
        agenda = Agenda(meeting)
        if agenda.waits_for_more:
            seat.world.adjourn()
            return None
        tree = self._holder.tree
        result = self._take_part(agenda, seat, standing, own, tree)
        seat.world.adjourn()
        if errand == "end" and not (agenda.has_round or agenda.is_last):
            return None
        return result

    def _take_part(
        self,
        agenda: Agenda,
        seat: Seat,
        standing: Standing,
        own: GroupRounds,
        tree: dict[str, Any] | None,
    ) -> dict[str, Any]:
        rule = self._rounds.rule
        replaces = rule.capabilities.replaces_nonfinite and agenda.has_round
        if tree is not None:
            own = self._as_newcomer(tree, seat, unknown=replaces)
        newcomers = agenda.newcomers
        exchange = own.exchange(agenda.meeting, frozenset() if replaces else newcomers, agenda.key)
        own.settle_in(exchange, newcomers, is_new=tree is not None)
        events: tuple[Event, ...] = ()
        served: dict[str, Any] = {}
        before = dict(own.traffic.payload_bytes)
        # Whoever judges weights puts them into the model for a while.
        with self._replica.lock if own.verifies else contextlib.nullcontext():
            if agenda.has_round:
                events = own.round(exchange)
            elif agenda.is_last and standing.step:
                served = self._served(own, exchange, standing.step)
        return {
            **self._outcome(own, tree),
            "is_blank": standing.is_blank,
            "served": served,
            "is_last": agenda.is_last,
            "meeting": agenda.key,
            "groups": agenda.groups,
            "cursors": agenda.cursors,
            "held": agenda.held + 1,
            "history": extend_lineage(
                agenda.history, agenda.meeting.membership.token, agenda.held + 1
            ),
            "events": [_event_row(event, agenda.meeting.membership.names) for event in events],
            "payload_by_link": {
                link: size - before[link] for link, size in own.traffic.payload_bytes.items()
            },
        }

    def _served(self, own: GroupRounds, exchange: FleetExchange, step: int) -> dict[str, Any]:
        """The states of all models that a fleet delivers."""
        found: dict[str, Any] = {}
        for which in common(own.rule):
            model = serve(which, own, exchange, self._replica.stepper, step).model  # type: ignore[arg-type]
            found[which] = dict(unwrap_compiled(model).state_dict())
        exchange.confirm()
        return found

    def _as_newcomer(self, tree: dict[str, Any], seat: Seat, *, unknown: bool) -> GroupRounds:
        stepper, flat = self._replica.stepper, self._rounds.flat
        found = self._rounds.aside(
            flat=SnapshotWeights(tree, stepper.model, flat, unknown=unknown),
            beside=SnapshotAuxiliaryView(
                tree, stepper.model, flat, stepper.optimizer, stepper.buffers
            ),
            world=seat.world,
            carrier=seat.carrier,
        )
        found.begin_as(tree["extra"][GROUP_STATE]["rounds"])
        return found

    @staticmethod
    def _outcome(own: GroupRounds, tree: dict[str, Any] | None) -> dict[str, Any]:
        """The state after a meeting, as far as it is another one."""
        flat, beside = own.flat, own.beside
        if tree is not None:
            assert isinstance(flat, SnapshotWeights)
            flat.store()
            tree["extra"][GROUP_STATE]["rounds"] = own.state_dict()
            return {"tree": tree}
        assert isinstance(flat, HeldWeights) and isinstance(beside, HeldBeside)
        after = beside.after
        carried = after and {
            "momentum": dict(after.momentum),
            "statistics": dict(after.statistics),
            "slow_momentum": dict(after.slow_momentum),
        }
        return {
            "x": flat.flat if flat.is_written else None,
            "rounds": own.state_dict(),
            "beside": carried,
        }


def _event_row(event: Event, seats: Sequence[str]) -> dict[str, Any]:
    """Serialize an event. The rule's "worker" is a group number, so name that group's representative."""
    row = {key: list(v) if isinstance(v, tuple) else v for key, v in event.values.items()}
    for name in seats:
        if event.values.get("worker") == group_number(name):
            row |= {
                "group": group_number(name),
                "worker": name.partition(".")[2].rpartition(".")[0],
            }
    return {"kind": event.kind, "step": event.step, **row}
