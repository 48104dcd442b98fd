"""Sync with other groups on behalf of one group.

The representative waits for slower groups in a thread, so that its own group can keep handling membership
changes. The result is staged and then broadcast within the group.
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
"""How long groups wait for each other before the first step."""

# Wait for a slow group as long as it lives. The supervisor kills workers that hang.
_PATIENCE_SECONDS = 3600.0
# How long a group that reconnects for the final sync waits for the other live groups.
_REGROUP_SECONDS = 25.0
_RETRY_SECONDS = 0.1


@dataclass(frozen=True, kw_only=True)
class Standing:
    """A group's progress, identical on all its members.

    Attributes:
        entered: It has synced with the other groups before.
        ended: It has finished its epochs.
        step: Its optimizer steps.
        cursor: Samples trained from its segment.
        held: Number of inter-group syncs in its state.
        history: A hash that identifies those syncs.
    """

    entered: bool
    ended: bool
    stopped: bool
    step: int
    cursor: int
    held: int
    history: str

    @property
    def is_blank(self) -> bool:
        """Whether the group is new and must copy another group's state."""
        return not self.entered and self.step == 0


class FleetHolder:
    """Presents a whole group as one replica to the inter-group world."""

    def __init__(self, replica: GroupReplica, *, mends: bool) -> None:
        self._replica, self._mends = replica, mends
        self.standing: Standing | None = None
        self.tree: dict[str, Any] | None = None

    def position(self) -> Position:
        """Return a position that is behind if the group is new or missed an update of shared state."""
        at = self.standing
        assert at is not None
        if at.is_blank:
            return Position(-1, "")
        return Position(0, "groups") if self._mends else Position(at.held, at.history)

    def bootstrap(self) -> None:
        """Do nothing, because the group has already initialized itself."""

    def snapshot(self) -> dict[str, Tree]:
        """Return the state for a joining group."""
        return self._replica.snapshot()

    def restore(self, tree: dict[str, Tree]) -> None:
        """Stage another group's state."""
        self.tree = tree


class Seat:
    """A representative's membership in the inter-group world, with its transport."""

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
        """Disconnect permanently."""
        self.link.closing = True
        self.world.close()
        self.carrier.close()


class Attempt:
    """A running inter-group operation for the state ``lineage``. ``blob`` holds its result."""

    def __init__(self, errand: Errand, lineage: str) -> None:
        self.errand: Errand = errand
        self.lineage = lineage
        self.blob: Tensor | None = None
        self._done = threading.Event()

    def wait(self, seconds: float) -> bool:
        """Wait up to ``seconds`` and return whether the result is ready."""
        self._done.wait(seconds)
        return self.blob is not None

    def finish(self, result: dict[str, Any]) -> None:
        """Serialize and publish the result."""
        self.blob = packed(result)
        self._done.set()


def packed(tree: Mapping[str, Any]) -> Tensor:
    """Serialize a state tree into a byte tensor."""
    return torch.frombuffer(bytearray(b"".join(encode(tree).chunks())), dtype=torch.uint8)


class Delegate:
    """Runs inter-group operations while this worker is rank 0 of its group."""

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
        """Return the running operation, after cancelling one that belongs to an older state."""
        found = self.present
        if found is not None and (found.errand, found.lineage) != (errand, lineage):
            self.close()
        return self.present

    def start(self, errand: Errand, lineage: str, standing: Standing) -> Attempt:
        """Start an operation in a thread, connecting first if needed."""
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
        """Clear the operation once all members have its result."""
        self.present = None

    def close(self) -> None:
        """Disconnect from the other groups. Safe to call twice."""
        seat, self._seat, self.present = self._seat, None, None
        if seat is not None:
            seat.close()

    def _run(self, attempt: Attempt, seat: Seat, standing: Standing) -> None:
        try:
            result = self._attend(attempt.errand, seat, standing)
        except Exception as error:
            if seat.link.closing:
                return
            # Pass the error on as the result, so that every member raises it.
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
        """Attend one sync point. None means retry."""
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
            "stopped": standing.stopped,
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
        # Verification temporarily loads other weights into the model.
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
            "stopped": any(note["stopped"] for note in agenda.meeting.notes.values()),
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
        found: dict[str, Any] = {}
        for which in common(own.rule):
            model = serve(which, own, exchange, self._replica.executor, step).model  # type: ignore[arg-type]
            found[which] = dict(unwrap_compiled(model).state_dict())
        exchange.confirm()
        return found

    def _as_newcomer(self, tree: dict[str, Any], seat: Seat, *, unknown: bool) -> GroupRounds:
        executor, flat = self._replica.executor, self._rounds.flat
        found = self._rounds.aside(
            flat=SnapshotWeights(tree, executor.model, flat, unknown=unknown),
            beside=SnapshotAuxiliaryView(
                tree, executor.model, flat, executor.optimizer, executor.buffers
            ),
            world=seat.world,
            carrier=seat.carrier,
        )
        found.begin_as(tree["extra"][GROUP_STATE]["rounds"])
        return found

    @staticmethod
    def _outcome(own: GroupRounds, tree: dict[str, Any] | None) -> dict[str, Any]:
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
