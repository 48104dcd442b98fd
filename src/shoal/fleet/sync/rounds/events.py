"""Write sync rounds to the run's event log."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from typing import Any

from shoal.distributed.socket_meter import SocketMeter
from shoal.fleet.recorder import RunRecorder
from shoal.fleet.sync.rounds.driver import SyncDriver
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


def list_round_rows(
    events: tuple[Event, ...],
    names: dict[int, str],
    *,
    payload: Mapping[LinkClass, int],
    is_primary: bool,
) -> Iterator[dict[str, Any]]:
    """Yield the log's rows for a round's events. Only the primary has those that all workers share."""
    for event in events:
        if event.kind in ("round", "lock_in") and not is_primary:
            continue
        row = event_row(event, names)
        if event.kind == "round":
            row |= {"payload_bytes": sum(payload.values()), "payload_by_link": dict(payload)}
        yield row


def log_round(
    recorder: RunRecorder,
    events: tuple[Event, ...],
    names: dict[int, str],
    *,
    payload: Mapping[LinkClass, int],
    is_primary: bool,
) -> None:
    for row in list_round_rows(events, names, payload=payload, is_primary=is_primary):
        recorder.event(row)


def log_degenerate(
    recorder: RunRecorder, rounds: SyncDriver, workers: int, step: int, *, unit: str = "worker"
) -> None:
    """Log what the rule reduces to if only one worker or group remains."""
    rule = rounds.rule
    event = rule.degenerates(workers, step)
    if event is not None:
        row = event_row(event, {})
        recorder.notify(row, f"{type(rule).__name__} with one {unit} is {rule.alone}")


def log_pull(recorder: RunRecorder, rounds: SyncDriver, *, lr: float, step: int) -> None:
    """Log each of the rule's pulls as a fraction and a penalty weight."""
    for name, scalings in scalings_of(rounds.rule, lr).items():
        row = {"kind": "pull", "step": step, "of": name, **asdict(scalings), "lr": lr}
        whose = "global " if name == "global_pull" else ""
        recorder.notify(row, f"{whose}{scalings} at lr {lr:g}")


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


def log_totals(
    recorder: RunRecorder, rounds: SyncDriver, meter: SocketMeter, *, step: int, trigger: str
) -> None:
    """Log the totals, with this worker's socket bytes."""
    recorder.event(
        {
            "kind": "rounds",
            "step": step,
            "trigger": trigger,
            **describe_totals(rounds),
            "socket_sent_bytes": meter.look().total,
            "seconds_by_phase": {
                name: round(spent, 4) for name, spent in sorted(recorder.seconds_by_phase.items())
            },
        }
    )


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
