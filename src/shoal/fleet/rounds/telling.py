"""What the rounds of a worker write into the run's events."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict

from shoal.fleet.recorder import RunRecorder
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.socket_meter import SocketMeter
from shoal.sync.base import Event
from shoal.sync.pulling import scalings_of
from shoal.sync.traffic import LinkClass


def tell_round(
    recorder: RunRecorder,
    events: tuple[Event, ...],
    names: dict[int, str],
    *,
    payload: Mapping[LinkClass, int],
    is_primary: bool,
) -> None:
    """What came of a round: once for what all saw, by each worker what befell itself.

    Args:
        recorder: of this worker.
        events: as the rule gave them.
        names: of the workers, by their numbers.
        payload: bytes that the round has sent, all workers together, by class of link.
        is_primary: whether this worker speaks for the fleet.
    """
    for event in events:
        if event.kind in ("round", "lock_in") and not is_primary:
            continue
        values = {key: named(key, value, names) for key, value in event.values.items()}
        row = {"kind": event.kind, "step": event.step, **values}
        if event.kind == "round":
            row |= {"payload_bytes": sum(payload.values()), "payload_by_link": dict(payload)}
        recorder.event(row)


def tell_degenerate(
    recorder: RunRecorder, rounds: Rounds, workers: int, step: int, *, unit: str = "worker"
) -> None:
    """What the rule comes to, where a fleet begins with or comes to so few workers, or groups."""
    rule = rounds.rule
    event = rule.degenerates(workers, step)
    if event is not None:
        row = {"kind": event.kind, "step": event.step, **event.values}
        recorder.say(row, f"{type(rule).__name__} with one {unit} is {rule.alone}")


def tell_pull(recorder: RunRecorder, rounds: Rounds, *, lr: float, step: int) -> None:
    """How strongly the rule pulls toward its leaders, in both scalings; nothing if it does not."""
    for name, scalings in scalings_of(rounds.rule, lr).items():
        row = {"kind": "pull", "step": step, "of": name, **asdict(scalings), "lr": lr}
        whose = "global " if name == "global_pull" else ""
        recorder.say(row, f"{whose}{scalings} at lr {lr:g}")


def tell_totals(
    recorder: RunRecorder, rounds: Rounds, meter: SocketMeter, *, step: int, trigger: str
) -> None:
    """What all rounds have cost: the payload is all workers', what sockets sent is this one's."""
    totals = rounds.traffic
    recorder.event(
        {
            "kind": "rounds",
            "step": step,
            "rule": rounds.rule.name,
            "trigger": trigger,
            "payload_bytes": totals.total_bytes(),
            "payload_by_link": dict(totals.payload_bytes),
            "payload_by_kind": dict(totals.sent_bytes),
            "socket_sent_bytes": meter.look().total,
            "weights_sent_bytes": rounds.carrier.sent_bytes,
            "weights_received_bytes": rounds.carrier.received_bytes,
            "weights_shared_bytes": rounds.carrier.shared_bytes,
            "seconds_by_phase": {
                name: round(spent, 4) for name, spent in sorted(recorder.seconds_by_phase.items())
            },
        }
    )


def named(key: str, value: object, names: dict[int, str]) -> object:
    """Numbers of workers by their names."""
    if key in ("leader", "worker") and isinstance(value, int):
        return names.get(value, value)
    if key == "local_leaders" and isinstance(value, list):
        return [names.get(number, number) for number in value]
    return value
