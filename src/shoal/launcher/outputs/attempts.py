"""What a run's events say about restart mode."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

Row = Mapping[str, Any]


def find_mode(events: Sequence[Row]) -> str | None:
    return next((e.get("mode") for e in reversed(events) if e.get("kind") == "mode"), None)


def describe_trainer(events: Sequence[Row]) -> dict[str, Any] | None:
    """Return the last known ``step``, ``total_steps`` and ``global_batch``, if the run restarts a trainer."""
    mode: Row = next((e for e in reversed(events) if e.get("kind") == "mode"), {})
    if not mode.get("restarts_trainer"):
        return None
    facts: Row = next((e for e in reversed(events) if e.get("kind") == "trainer"), {})
    rows = (e for e in reversed(events) if e.get("kind") in ("attempt_end", "checkpoint", "resume"))
    step = next((row["step"] for row in rows if row.get("step")), 0)
    return {
        "step": step,
        **{key: facts.get(key) or None for key in ("total_steps", "global_batch")},
    }


def list_attempts(events: Sequence[Row], *, counts_open: bool = False) -> list[dict[str, Any]]:
    """Return the starts of all ranks that have ended, also with their supervisor. Unknown counts are None.

    Args:
        counts_open: List a last one whose end is not recorded too, as if it were lost.
    """
    attempts: list[dict[str, Any]] = []
    is_running = False
    next_launch: list[Row] = [{"kind": "start"}] if counts_open else []
    for event in [*events, *next_launch]:
        kind = event.get("kind")
        if kind == "attempt_end":
            attempts.append({"lost_steps": None, **event})
            del attempts[-1]["kind"]
        elif kind == "start" and is_running:
            unknown = ("number", "workers", "steps", "lost_steps", "duration_seconds", "checkpoint")
            attempts.append({**dict.fromkeys(unknown), "time": event.get("time"), "reason": "lost"})
        if kind in ("start", "mode", "restart", "attempt_end", "end"):
            is_running = kind == "restart" or event.get("mode") == "restart"
    for index, attempt in enumerate(attempts):
        following = next((each for each in attempts[index + 1 :] if each.get("steps")), None)
        if following and following.get("checkpoint") != attempt.get("newest_checkpoint"):
            attempt["lost_steps"] = None  # The run went back further than this attempt expected.
    # A trainer's last checkpoint may have been lost with its machine, or not have been reported.
    trained = [attempt for attempt in attempts if "step" in attempt or attempt["reason"] == "lost"]
    for attempt, following in pairwise(trained):
        if "step" in attempt and "step" in following:
            attempt["lost_steps"] = max(0, attempt["step"] - following["resumed_step"])
    return attempts


def sum_lost_steps(attempts: Sequence[Row]) -> int | None:
    counts = [attempt["lost_steps"] for attempt in attempts]
    return sum(counts) if all(isinstance(count, int) for count in counts) else None
