"""Summarize a sync rule's rounds, from the totals that each worker logs at the end of a run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from shoal._support.format import format_bytes
from shoal.launcher.membership.records import get_number

Row = Mapping[str, Any]


def summarize_rounds(events: Sequence[Row]) -> dict[str, object] | None:
    """Return the summary's ``rounds``, or None unless ``events`` end a run under a rule that has rounds."""
    by_worker = {
        e.get("worker"): e
        for e in events
        if e.get("kind") == "rounds" and e.get("count") is not None
    }
    totals = list(by_worker.values())
    if not totals:
        return None
    # The members of a group have the same counts.
    sent = {row.get("group", worker): row["round_bytes"] for worker, row in by_worker.items()}
    counts_own_bytes = totals[-1].get("trigger") == "background"
    in_rounds, training = (
        sum(get_number(row, key, 0) for row in totals)
        for key in ("round_seconds", "training_seconds")
    )
    return {
        "count": max(row["count"] for row in totals),
        "payload_bytes": sum(sent.values()) if counts_own_bytes else max(sent.values()),
        "time_share": round(in_rounds / training, 4) if training else None,
    }


def describe_rounds(rounds: Row) -> str:
    """Describe the result of :func:`summarize_rounds` in one sentence.

    Example:
        >>> describe_rounds({"count": 62, "payload_bytes": 5_400_000, "time_share": 0.081})
        '62 rounds sent 5.4 MB and took 8% of the training time.'
    """
    if not (count := rounds["count"]):
        return "The sync rule had no round."
    sent = format_bytes(rounds["payload_bytes"], decimal=True)
    text = f"{count:,} round{'s' * (count != 1)} sent {sent}"
    if (share := rounds["time_share"]) is None:
        return f"{text}."
    percent = "under 1%" if share < 0.01 else f"{share:.0%}"
    return f"{text} and took {percent} of the training time."
