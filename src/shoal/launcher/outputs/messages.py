"""The sentences that ``shoal run`` prints for a run's events. ``events.jsonl`` has all events in full."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from shoal._support.format import format_duration
from shoal.launcher.membership.restart_policy import RESUMABLE, SUCCESS
from shoal.launcher.texts import explain

Row = Mapping[str, Any]

_CHANGES = {"join": "joined", "leave": "left", "kill": "failed"}


def describe_event(row: Row, minimum: int = 1) -> str:
    """Return an event as a sentence, or an empty string if the user need not see it.

    Args:
        minimum: The fewest workers that train.
    """
    kind, names = row.get("kind"), ", ".join(map(str, row.get("names") or ()))
    if kind in _CHANGES:
        # Nothing was trained below the minimum. The join that follows says how training continues.
        return "" if row.get("workers_after", minimum) < minimum else _describe_change(row, names)
    if kind == "notice":
        return f"Received a preemption notice for {names or 'this machine'}."
    if kind == "worker_exited":
        return _describe_exit(row)
    sentence = explain.templates["events"].get(str(kind), "")
    return sentence.format_map(defaultdict(lambda: "?", row, names=names))


def _describe_exit(row: Row) -> str:
    is_unexpected = row.get("reason") in ("crash", "killed", "lost", "elsewhere")
    if row.get("code") in (None, SUCCESS, RESUMABLE) or not is_unexpected:
        return ""
    who = f"Worker {row['worker']}" + (f" on {row['host']}" if "host" in row else "")
    if row["reason"] == "lost":
        return f"{who} no longer answers."
    if "signal" in row:
        return f"{who} was killed by {row['signal']}."
    return f"{who} exited with code {row['code']}."


def _describe_change(row: Row, names: str) -> str:
    group = "" if row.get("group") is None else f" in group {row['group']}"
    change = f"{names} {_CHANGES[row['kind']]}" if names else "The workers changed"
    text = f"{change} at step {row.get('step')}{group}"
    text += f", which makes {count_workers(row.get('workers_after'))}. Training continues"
    # A resumed worker did not see the whole pause.
    if names and row.get("seconds_without_progress") is not None:
        text += f" after {row['seconds_without_progress']:.2f} s"
    text += f" with global batch {row.get('global_batch')}"
    if row.get("lr") is not None:
        text += f" and learning rate {row['lr']:.4g}"
    if row.get("ramp_end_step") is not None and row.get("lr_target") is not None:
        text += f", rising to {row['lr_target']:.4g} by step {row['ramp_end_step']}"
    return f"{text}."


def describe_finish(summary: Row) -> str:
    steps, samples, seconds = (summary[key] for key in ("steps", "samples_used", "seconds"))
    return f"Finished after {steps:,} steps on {samples:,} samples, in {format_duration(seconds)}."


def count_workers(count: object) -> str:
    return f"{count} worker{'' if count == 1 else 's'}"
