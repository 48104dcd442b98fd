"""Scripted joins, leaves and failures for demonstrations and tests.

A script is a TOML file of ``[[event]]`` tables. Each has one action and one trigger, ``at_step`` or
``at_samples``, which counts committed work:

    [[event]]
    at_samples = 55000
    join = 2                  # two more workers

    [[event]]
    at_step = 40
    kill = 1                  # SIGKILL the newest worker, or pick one with name = "w0"

``leave`` requests a graceful leave, ``hang`` stops a process with SIGSTOP, and
``kill_coordinator = true`` makes the supervisor forget its quorums. Killed workers are replaced only as far
as the minimum of ``--workers`` requires.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from shoal._support.config import ConfigTable, error_context, parse_toml, read_utf8
from shoal.errors import UsageError

ACTIONS = ("join", "leave", "kill", "hang", "kill_coordinator")


@dataclass(frozen=True, kw_only=True)
class ScriptedEvent:
    """One scripted event. Exactly one of ``at_step`` and ``at_samples`` must be set.

    Attributes:
        action: One of ``ACTIONS``.
        count: Number of workers affected.
        name: The worker affected. By default, the newest.
    """

    action: str
    count: int = 1
    at_step: int | None = None
    at_samples: int | None = None
    name: str | None = None

    def __post_init__(self) -> None:
        if self.action not in ACTIONS:
            raise UsageError(
                f"Unknown action {self.action!r}. Expected one of: {', '.join(ACTIONS)}."
            )
        if (self.at_step is None) == (self.at_samples is None):
            raise UsageError("Expected exactly one of at_step and at_samples.")
        trigger = self.at_step if self.at_samples is None else self.at_samples
        if trigger is not None and trigger < 0:
            raise UsageError(f"at_step and at_samples must be at least 0, got {trigger}.")
        if self.count < 1:
            raise UsageError(f"{self.action} must be at least 1, got {self.count}.")
        if self.name is not None and (
            self.action not in ("leave", "kill", "hang") or self.count != 1
        ):
            raise UsageError("name requires leave = 1, kill = 1 or hang = 1.")
        if self.name is not None and not re.fullmatch(r"[wx][0-9]+", self.name):
            raise UsageError(f'name must be a worker\'s, such as "w0" or "x2", got {self.name!r}.')

    def is_due(self, step: float, samples: float) -> bool:
        """Return whether the fleet has reached the trigger."""
        if self.at_step is not None:
            return step >= self.at_step
        assert self.at_samples is not None
        return samples >= self.at_samples


def parse(text: str, source: str = "script") -> tuple[ScriptedEvent, ...]:
    """Parse a script, or raise a ``UsageError`` naming ``source`` and the line or event."""
    document = ConfigTable(parse_toml(text, source))
    with error_context(source):
        document.check_keys(["event"])
        tables = document.tables("event")
    events: list[ScriptedEvent] = []
    for number, table in enumerate(tables, start=1):
        with error_context(f"{source}: event {number}"):
            events.append(_parse_event(ConfigTable(table.values)))
    return tuple(events)


def load(path: str | Path) -> tuple[ScriptedEvent, ...]:
    """Read and parse a script file."""
    try:
        text = read_utf8(Path(path), "the script's TOML file")
    except UsageError as error:
        raise UsageError(f"--script {error}") from None
    return parse(text, str(path))


def worker_counts(events: Iterable[ScriptedEvent], start: int, minimum: int = 0) -> list[int]:
    """Return the fleet size at the start and after each event, in file order.

    Example:
        >>> join = "[[event]]\\nat_step = 40\\njoin = 2"
        >>> worker_counts(parse(join + "\\n[[event]]\\nat_step = 80\\nkill = 1"), 1)
        [1, 3, 2]
    """
    counts = [start]
    for event in events:
        # Hung workers are replaced, so they change nothing.
        sign = {"join": 1, "leave": -1, "kill": -1}.get(event.action, 0)
        workers = counts[-1] + sign * event.count
        counts.append(max(workers, minimum) if event.action == "kill" and workers >= 0 else workers)
    return counts


def check(
    events: Sequence[ScriptedEvent], start: int, minimum: int, maximum: int, source: str = "script"
) -> None:
    """Raise ``UsageError`` if an event would take the fleet size out of range."""
    for number, workers in enumerate(worker_counts(events, start, minimum)[1:], start=1):
        event = events[number - 1]
        if not minimum <= workers <= maximum:
            raise UsageError(
                f"{source}: event {number} ({event.action} = {event.count}) results in {workers} "
                f"workers, but --workers allows {minimum} to {maximum}. Change the event or "
                "--workers."
            )


def _parse_event(table: ConfigTable) -> ScriptedEvent:
    table.check_keys(("at_step", "at_samples", *ACTIONS, "name"))
    actions = [key for key in ACTIONS if key in table]
    if len(actions) != 1:
        raise UsageError(f"Expected exactly one of {', '.join(ACTIONS)}, got {actions or 'none'}.")
    (action,) = actions
    if not table.get("kill_coordinator", bool, True):
        raise UsageError("kill_coordinator must be true. Remove the event to disable it.")
    count = 1 if action == "kill_coordinator" else table.require(action, int)
    return ScriptedEvent(
        action=action, count=count, **table.pick(at_step=int, at_samples=int, name=str)
    )
