"""Display study progress as a live table on a terminal and as plain lines elsewhere."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from typing import TextIO

from shoal._support.console import LiveDisplay
from shoal._support.format import format_duration
from shoal.report.tables import Column, Table
from shoal.study.run import Running
from shoal.study.status import BatchStatus, read_status, seconds_left


def _format_searches(row: BatchStatus) -> str:
    return f"{row.done}/{row.searches}" + (f" +{row.running}" if row.running else "")


def _format_reached(row: BatchStatus) -> str:
    reported = row.reached + row.missed
    reached = f"{row.reached}/{reported}" if reported else "-"
    return f"{reached}, {row.short} short" if row.short else reached


def _format_activity(row: BatchStatus) -> str:
    if row.is_confirming:
        return "confirming"
    return f"step {row.step:,}" if row.running and row.step else ""


def _format_time_left(row: BatchStatus) -> str:
    return ("~" if row.is_guess else "") + format_duration(row.seconds_left, coarse=True)


COLUMNS: list[Column[BatchStatus]] = [
    Column("curve", "curve"),
    Column("batch", "global_batch", "{:,}"),
    Column("searches", _format_searches),
    Column("S", "steps", "{:,.0f}", missing="-"),
    Column("S_conf", "confirmed", "{:,.0f}", missing="-"),
    Column("reached", _format_reached),
    Column("diverged", lambda row: f"{row.diverged}/{row.trials}"),
    Column("engine", lambda row: row.engine or "-"),
    Column("now", _format_activity),
    Column("left", lambda row: _format_time_left(row) if row.done < row.searches else ""),
]


def format_title(rows: Sequence[BatchStatus], name: str) -> str:
    """Summarize the study's progress in one line."""
    done, searches = sum(r.done for r in rows), sum(r.searches for r in rows)
    left = seconds_left(rows)
    is_known = done < searches and left is not None
    rest = f", about {format_duration(left, coarse=True)} left" if is_known else ""
    return f"{name}: {done} of {searches} searches done{rest}"


def format_lines(rows: Sequence[BatchStatus], name: str) -> list[str]:
    """Format the title and the table for this terminal."""
    table = Table(rows, COLUMNS, title=format_title(rows, name))
    return table.lines(shutil.get_terminal_size().columns)


def describe_status(row: BatchStatus) -> str:
    """Describe one curve and batch size in a line of text."""
    place = f"{row.curve} at batch {row.global_batch:,}"
    if row.is_confirming:
        return f"{place}: confirming winners with fresh seeds"
    reported = row.reached + row.missed
    parts = [_format_activity(row) or "started"]
    if row.trials:
        parts.append(
            f"goal reached by {row.reached} of {reported}" if reported else "goal not reached yet"
        )
        if row.steps is not None:
            parts.append(f"S {row.steps:,.0f}")
        parts.append(f"{row.diverged} of {row.trials} trials diverged")
    return f"{place}: {', '.join(parts)}, {_format_time_left(row)} left"


class StudyProgressDisplay:
    """A context manager that displays progress. Pass :meth:`look` to ``run_study``."""

    def __init__(self, out: TextIO | None = None) -> None:
        self._display = LiveDisplay(out, refresh_seconds=1.0, line_seconds=10.0)

    def __enter__(self) -> StudyProgressDisplay:
        return self

    def __exit__(self, *_: object) -> None:
        self._display.close()

    def look(self, running: Running, *, at_once: bool = False) -> None:
        """Refresh the display if an update is due or ``at_once`` is set."""
        from rich.text import Text

        if not (at_once or self._display.due):
            return
        rows = read_status(running.directory, running.spec.searches(), processes=running.processes)
        heading = format_title(rows, running.spec.name)
        active = "; ".join(describe_status(row) for row in rows if row.running)
        line = f"{heading} · {active}" if active else heading
        table = Text("\n".join(format_lines(rows, running.spec.name)))  # without markup
        self._display.update(line, lambda: table, force=True)
