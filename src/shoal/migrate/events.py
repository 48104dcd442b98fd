"""Bring a run's events to today's format, before anything else reads them.

A run that was resumed can have the launches of several releases in one journal. Each ``start`` event has its
launch's ``format``, and up to 0.8 had none. To change what an event holds, raise :data:`FORMAT`, and add a row
with a function that makes the change in stored events. The launcher calls this, so it imports no torch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from shoal._support.masking import mask_secrets

type Event = dict[str, Any]

FORMAT = 2


def upgrade_events(events: list[Event]) -> list[Event]:
    """Return a run's events in today's format. The given ones may be changed."""
    oldest = min((start.get("format", 1) for start in _select(events, "start")), default=1)
    for number, upgrade in _UPGRADES:
        if oldest < number:
            events = upgrade(events)
    return events


def _select(events: list[Event], kind: str) -> list[Event]:
    return [event for event in events if event.get("kind") == kind]


def _add_start_time(events: list[Event]) -> list[Event]:
    """Up to 0.4, the settings that a resume takes over lacked the time of the first start."""
    for event in events:
        if "start_seed" in event:
            event.setdefault("started_at", events[0].get("time", 0.0))
    return events


def _add_trained_sizes(events: list[Event]) -> list[Event]:
    """Up to 0.5, only an attempt's end showed its size."""
    upgraded: list[Event] = []
    trained = None
    for event in events:
        is_end = event.get("kind") == "attempt_end"
        if event.get("kind") == "trained_size":
            trained = event["workers"]
        elif is_end and event.get("reason") == "finish":
            trained = None
        elif is_end and event.get("steps") and event["workers"] != trained:
            trained = event["workers"]
            size = {"workers": trained, "schedule_counts_workers": False}
            upgraded.append({"kind": "trained_size", "time": event.get("time", 0.0), **size})
        upgraded.append(event)
    return upgraded


def _add_order_sizes(events: list[Event]) -> list[Event]:
    """At first, the order of a restarted script's samples followed each size."""
    for event in _select(events, "trained_size"):
        event.setdefault("order_workers", event["workers"])
    return events


def _describe_triggers(events: list[Event]) -> list[Event]:
    """At first, a sync rule's trigger was recorded only with the totals at the run's end."""
    triggers = [event["trigger"] for event in _select(events, "rounds") if "trigger" in event]
    if triggers:
        for event in _select(events, "describe"):
            event.get("config", {}).setdefault("trigger", triggers[-1])
    return events


def _add_commands(events: list[Event]) -> list[Event]:
    """Up to 0.8, a start stored neither its options as they were typed, nor its configurations."""
    for start in _select(events, "start"):
        if "command" not in start:
            start["command"] = {
                "script": start.get("train_script"),
                "script_sha256": start.get("script_sha256"),
                "arguments": mask_secrets(start.get("arguments", [])),
                "options": None,
                "configurations": {},
            }
    return events


_UPGRADES: list[tuple[int, Callable[[list[Event]], list[Event]]]] = [
    (2, _add_start_time),
    (2, _add_trained_sizes),
    (2, _add_order_sizes),
    (2, _describe_triggers),
    (2, _add_commands),
]
"""In order. A function runs if any launch's format is below its number, and leaves later launches alone."""
