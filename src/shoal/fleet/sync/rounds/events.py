"""Write sync rounds to the run's event log."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict
from typing import Any

from shoal.distributed.base import World
from shoal.distributed.socket_meter import SocketMeter
from shoal.fleet.recorder import RunRecorder
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.exchange import FleetExchange
from shoal.sync.base import Event
from shoal.sync.pulling import scalings_of
from shoal.sync.traffic import LinkClass

_log = logging.getLogger(__name__)

_LASTING_ROUNDS = 8


class ExclusionWatch:
    """Warns once about a worker whose updates a rule keeps leaving out, since its samples train nothing."""

    def __init__(self) -> None:
        self._rounds_in_a_row: dict[int, int] = {}

    def observe(self, events: tuple[Event, ...], names: Mapping[int, str]) -> None:
        for event in events:
            excluded = event.values.get("excluded")
            if event.kind != "round" or not isinstance(excluded, list):
                continue
            earlier = self._rounds_in_a_row
            self._rounds_in_a_row = {worker: earlier.get(worker, 0) + 1 for worker in excluded}
            for worker, count in self._rounds_in_a_row.items():
                if count == _LASTING_ROUNDS:
                    _log.warning(
                        "The sync rule has left out the updates of %s in %d rounds in a row. If that "
                        "worker is healthy and only has harder data, give the rule a margin that covers "
                        "the difference between the workers' losses, or use DiLoCo.",
                        names.get(worker, worker),
                        count,
                    )


class RoundLog:
    """Logs the rounds of one member, which is a worker or a group, as ``unit`` says."""

    def __init__(
        self, recorder: RunRecorder, rounds: SyncDriver, world: World, *, unit: str
    ) -> None:
        self._recorder = recorder
        self._rounds = rounds
        self._unit = unit
        self._meter = SocketMeter(world, rounds)
        self._exclusions = ExclusionWatch()
        self._members = 0

    def log_members(self, members: int, step: int, *, is_primary: bool) -> None:
        """Log what the rule reduces to, whenever only one member remains."""
        has_changed = members != self._members
        self._members = members
        rule = self._rounds.rule
        if has_changed and is_primary and (event := rule.degenerates(members, step)) is not None:
            text = f"{type(rule).__name__} with one {self._unit} is {rule.alone}"
            self._recorder.notify(event_row(event, {}), text)

    def log_pull(self, *, lr: float, step: int) -> None:
        """Log each of the rule's pulls as a fraction and a penalty weight."""
        for name, scalings in scalings_of(self._rounds.rule, lr).items():
            row = {"kind": "pull", "step": step, "of": name, **asdict(scalings), "lr": lr}
            whose = "global " if name == "global_pull" else ""
            self._recorder.notify(row, f"{whose}{scalings} at lr {lr:g}")

    def log_round(
        self, events: tuple[Event, ...], exchange: FleetExchange, *, payload: Mapping[Any, int]
    ) -> None:
        """Log a round between workers."""
        names = dict(zip(exchange.members, exchange.reports, strict=True))
        is_primary = exchange.ranks[0] == 0
        if is_primary:
            self._exclusions.observe(events, names)
        self.log_rows([event_row(event, names) for event in events], payload, is_primary=is_primary)

    def log_rows(
        self, rows: Iterable[dict[str, Any]], payload: Mapping[Any, int], *, is_primary: bool
    ) -> None:
        """Log a round's rows, and count its sockets' bytes before a change of members closes them."""
        self._meter.look()
        for row in _select_rows(rows, payload, is_primary=is_primary):
            self._recorder.event(row)

    def log_totals(self, *, step: int, trigger: str) -> None:
        """Log the totals, with this worker's socket bytes."""
        phases = sorted(self._recorder.seconds_by_phase.items())
        self._recorder.event(
            {
                "kind": "rounds",
                "step": step,
                "trigger": trigger,
                **describe_totals(self._rounds),
                "socket_sent_bytes": self._meter.look().total,
                "seconds_by_phase": {name: round(spent, 4) for name, spent in phases},
            }
        )


def list_round_rows(
    events: tuple[Event, ...],
    names: dict[int, str],
    *,
    payload: Mapping[LinkClass, int],
    is_primary: bool,
) -> Iterator[dict[str, Any]]:
    """Yield the log's rows for a round's events."""
    rows = (event_row(event, names) for event in events)
    return _select_rows(rows, payload, is_primary=is_primary)


def list_own_rows(events: tuple[Event, ...], names: dict[int, str]) -> list[dict[str, Any]]:
    """Return the rows of a background round, which its member has run alone."""
    return [event_row(event, names) | {"own": True} for event in events]


def _select_rows(
    rows: Iterable[dict[str, Any]], payload: Mapping[Any, int], *, is_primary: bool
) -> Iterator[dict[str, Any]]:
    """Add the round's payload. Only the primary has the rows that all members share."""
    for row in rows:
        is_shared = row["kind"] in ("round", "lock_in") and not row.get("own")
        if is_shared and not is_primary:
            continue
        if row["kind"] == "round":
            row = row | {"payload_bytes": sum(payload.values()), "payload_by_link": dict(payload)}
        yield row


def describe_totals(rounds: SyncDriver) -> dict[str, Any]:
    """Return the rounds' totals and the fleet's total payload, as fields of the event ``rounds``."""
    totals = rounds.traffic
    return {
        "rule": rounds.rule.name,
        "count": None if rounds.rule.period is None else rounds.totals.count,
        "round_bytes": rounds.totals.payload_bytes,
        "round_seconds": round(rounds.totals.seconds, 4),
        "training_seconds": round(rounds.totals.training_seconds, 4),
        "payload_bytes": totals.total_bytes(),
        "payload_by_link": dict(totals.payload_bytes),
        "payload_by_kind": dict(totals.sent_bytes),
        "weights_sent_bytes": rounds.transport.sent_bytes,
        "weights_received_bytes": rounds.transport.received_bytes,
        "weights_shared_bytes": rounds.transport.shared_bytes,
    }


def event_row(event: Event, names: dict[int, str]) -> dict[str, object]:
    """Return an event as a row of the log, given the workers' names by number."""
    values = {key: _resolve_names(key, value, names) for key, value in event.values.items()}
    return {"kind": event.kind, "step": event.step, **values}


def _resolve_names(key: str, value: object, names: dict[int, str]) -> object:
    """Replace worker numbers in an event field with names."""
    if key in ("leader", "worker") and isinstance(value, int):
        return names.get(value, value)
    if key in ("local_leaders", "excluded") and isinstance(value, list):
        return [names.get(number, number) for number in value]
    return value
