"""Measure how long failures, resizes and takeovers kept a run from training."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise

from shoal.launcher.registry import get_number

Row = Mapping[str, object]


def summarize_pauses(events: Sequence[Row], chain: Sequence[Row]) -> dict[str, object]:
    """Return the run's ``takeovers`` with their pauses, and its ``goodput``.

    A takeover's pause lasts from the last step that survived it to the next one, so it includes
    steps that were lost. Goodput is the share of the time from the first step to the last that no
    pause took. It leaves out the time for which the run was stopped.

    Args:
        chain: The metrics rows of the committed steps, oldest first.
    """
    times = [get_number(row, "time", 0) for row in chain]
    takeovers = [get_number(e, "time", 0) for e in events if e.get("kind") == "takeover"]
    starts = [get_number(e, "time", 0) for e in events if e.get("kind") == "start"]
    changes = [e for e in events if e.get("kind") in ("join", "leave", "kill")]
    found = []
    total = 0.0
    paused = 0.0
    for row, (before, after) in zip(chain, pairwise(times), strict=False):
        if any(before < at <= after for at in takeovers):
            found.append(
                {"step": row["step"], "seconds_without_progress": round(after - before, 3)}
            )
            paused += after - before
        elif any(before < at <= after for at in starts):
            continue
        total += after - before
    # Several changes can be reported for one step, each with the same pause.
    by_step = {e.get("step"): get_number(e, "seconds_without_progress", 0) for e in changes}
    taken_over = {takeover["step"] for takeover in found}
    paused += sum(seconds for step, seconds in by_step.items() if step not in taken_over)
    goodput = round(max(0.0, 1 - paused / total), 4) if total > 0 else None
    return {"takeovers": found, "goodput": goodput}
