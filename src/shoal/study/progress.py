"""Display study progress as a live table on a terminal and as plain lines elsewhere."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, TextIO

from shoal._support.console import LiveDisplay, escape_controls
from shoal._support.format import format_duration
from shoal.study.run import Running
from shoal.study.status import BatchStatus, read_status, seconds_left

if TYPE_CHECKING:
    from rich.table import Table

COLUMNS = (
    "curve",
    "batch",
    "searches",
    "S",
    "S_conf",
    "reached",
    "diverged",
    "engine",
    "now",
    "left",
)


def format_cells(row: BatchStatus) -> tuple[str, ...]:
    """Format one row of :data:`COLUMNS`."""
    searches = f"{row.done}/{row.searches}"
    if row.running:
        searches += f" +{row.running}"
    reported = row.reached + row.missed
    reached = f"{row.reached}/{reported}" if reported else "-"
    if row.short:
        reached += f", {row.short} short"
    return (
        row.curve,
        f"{row.global_batch:,}",
        searches,
        "-" if row.steps is None else f"{row.steps:,.0f}",
        "-" if row.confirmed is None else f"{row.confirmed:,.0f}",
        reached,
        f"{row.diverged}/{row.trials}",
        row.engine or "-",
        _format_activity(row),
        _format_time_left(row) if row.done < row.searches else "",
    )


def build_table(rows: Sequence[BatchStatus], title: str) -> Table:
    """Build the table for a terminal."""
    from rich.table import Table

    shown = Table(title=escape_controls(title), title_justify="left")
    for column in COLUMNS:
        shown.add_column(column, justify="left" if column in ("curve", "engine") else "right")
    for row in rows:
        shown.add_row(*map(escape_controls, format_cells(row)))
    return shown


def format_title(rows: Sequence[BatchStatus], name: str) -> str:
    """Summarize the study's progress in one line."""
    done, searches = sum(r.done for r in rows), sum(r.searches for r in rows)
    left = seconds_left(rows)
    rest = (
        ""
        if done == searches or left is None
        else f", about {format_duration(left, coarse=True)} left"
    )
    return f"{name}: {done} of {searches} searches done{rest}"


def format_lines(rows: Sequence[BatchStatus]) -> list[str]:
    """Format the table as plain text."""
    content = [COLUMNS, *(format_cells(row) for row in rows)]
    widths = [max(len(line[i]) for line in content) for i in range(len(COLUMNS))]
    return [
        "  ".join(c.ljust(w) for c, w in zip(line, widths, strict=True)).rstrip()
        for line in content
    ]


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


def _format_activity(row: BatchStatus) -> str:
    if row.is_confirming:
        return "confirming"
    return f"step {row.step:,}" if row.running and row.step else ""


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
        if not (at_once or self._display.due):
            return
        rows = read_status(running.directory, running.spec.searches(), processes=running.processes)
        heading = format_title(rows, running.spec.name)
        active = "; ".join(describe_status(row) for row in rows if row.running)
        line = f"{heading} · {active}" if active else heading
        self._display.update(line, lambda: build_table(rows, heading), force=True)


def _format_time_left(row: BatchStatus) -> str:
    return ("~" if row.is_guess else "") + format_duration(row.seconds_left, coarse=True)
