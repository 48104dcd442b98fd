"""What an experiment is given, and how it reports progress, claims, tables, figures and caveats."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from signal import SIGTERM
from typing import Any, TextIO

import numpy as np

from shoal._support.console import LiveDisplay
from shoal._support.format import format_duration
from shoal._support.processes import interrupt_on
from shoal.papers.reproduce.jobs import (
    JobLimitError,
    JobPool,
    ResultCache,
    TrainingJob,
    resolve_processes,
)
from shoal.papers.reproduce.paper import Paper, Settings
from shoal.papers.reproduce.result import ReproductionResult, format_value
from shoal.papers.reproduce.statistics import format_mean_error
from shoal.report.panels import Axis, Chart, Panel
from shoal.report.tables import Table


class ProgressMeter:
    """Counts work toward ``total``, in any unit.

    Terminals show a live status line. Other streams get one every ``line_seconds``, if that is given.

    Attributes:
        has_equal_units: Whether all units take about as long. If not, no remaining time is estimated.
    """

    def __init__(
        self,
        total: float,
        *,
        stream: TextIO,
        line_seconds: float | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.total = total
        self.done = 0.0
        self.has_equal_units = True
        self._skipped = 0.0
        self._display = LiveDisplay(stream, line_seconds=line_seconds, clock=clock)
        self._clock = clock
        self._start = clock()

    @property
    def seconds(self) -> float:
        return self._clock() - self._start

    @property
    def seconds_left(self) -> float | None:
        """The estimated remaining time, or None before any work was timed."""
        timed = self.done - self._skipped
        if timed <= 0 or not self.has_equal_units:
            return None
        return self.seconds / timed * max(self.total - self.done, 0.0)

    def skip(self, work: float) -> None:
        """Count cached work, which must not affect the time estimate."""
        self.done += work
        self._skipped += work

    def advance(self, work: float, label: str) -> None:
        self.done += work
        self._display.update(self._format(label))

    def log(self, label: str) -> None:
        """Print a permanent status line."""
        self._display.update(self._format(label), force=True)
        self.close()

    def finish(self, label: str) -> None:
        self.done = self.total
        self.log(label)

    def close(self) -> None:
        self._display.close()

    def _format(self, label: str) -> str:
        left = self.seconds_left
        estimate = f", about {format_duration(left)} left" if left else ""
        fraction = min(self.done / self.total, 1.0)
        return f"{fraction:4.0%}  {label}  ({format_duration(self.seconds)}{estimate})"


@dataclass(frozen=True, kw_only=True)
class ReproductionOptions:
    """Command-line options. ``long_limit`` caps the new runs of all long experiments together."""

    directory: Path
    is_quick: bool = False
    is_long: bool = False
    long_limit: int | None = None
    processes: int | None = None
    seed_base: int | None = None
    only: Sequence[str] = ()
    data: Path | None = None
    seeds: Sequence[int] = ()


class ExperimentContext:
    """The state of a reproduction, which its experiments receive in turn.

    The text of tables, figures and caveats comes from the paper's TOML file. Its ``{fields}`` are
    filled from the paper's ``text``, the experiment's settings, ``seed_count`` and the keyword
    arguments of the call.

    Attributes:
        experiment: The one that is running.
        progress: Its meter. Set ``total`` if that is known only at run time.
        remaining: How many new long runs may still start, or None for no limit.
        shared: Objects for later experiments. They are not saved.
        unfinished: An experiment that stops early sets a sentence that says how far it got.
    """

    def __init__(self, paper: Paper, options: ReproductionOptions, stream: TextIO) -> None:
        self.paper = paper
        self.options = options
        self.stream = stream
        self.experiment = paper.experiments[0]
        self.processes = resolve_processes(options.processes)
        self.progress = ProgressMeter(1, stream=stream)
        self.remaining = options.long_limit
        self.result = ReproductionResult(paper)
        self.raw = self.result.raw
        self.shared: dict[str, Any] = {}
        self.unfinished: str | None = None

    @property
    def settings(self) -> Settings:
        return self.experiment.settings

    def tick(self, label: str) -> None:
        """Report one unit of progress."""
        self.progress.advance(1, label)

    def jobs(self, cache: ResultCache | None = None) -> JobPool:
        """Create a pool that ticks once per job. The run limit does not apply to it."""
        return JobPool(self.processes, cache, on_result=lambda job, _: self.tick(job.name))

    @contextlib.contextmanager
    def resumable_jobs(self, folder: str, key: Settings, total: int) -> Iterator[JobPool]:
        """Yield a pool for about ``total`` jobs, cached in ``folder`` under the settings ``key``.

        Ctrl-C, SIGTERM and the run limit end the block without an error. The experiment then
        reports what is in ``pool.finished`` and sets ``unfinished``.
        """

        def report(job: TrainingJob, is_new: bool) -> None:
            if is_new:
                self.tick(job.name)
            else:
                self.progress.skip(1)
            self.progress.log(f"{job.name}: {'done' if is_new else 'cached'}")

        self.progress.total = total
        cache = ResultCache(directory=self.options.directory / folder, settings=key)
        pool = JobPool(self.processes, cache, limit=self.remaining, on_result=report)
        with pool, contextlib.suppress(JobLimitError, KeyboardInterrupt), interrupt_on(SIGTERM):
            yield pool
        self.remaining = pool.remaining

    def judge(
        self, data: Any, *ids: str, seeds: Sequence[int] | None = None, is_valid: bool = True
    ) -> None:
        """Judge claims on ``data``: by default the experiment's, with the seeds of its settings."""
        used = self.settings.get("seeds", ()) if seeds is None else seeds
        for id in ids or self.experiment.claims:
            self.result.judged[id] = self.paper.claims[id].judge(data, used, is_valid)

    def explain_not_run(self, reason: str) -> None:
        """Give the reason for those of the experiment's claims that get no verdict."""
        self.result.reasons |= dict.fromkeys(self.experiment.claims, reason)

    def caveat(self, name: str, /, **fields: Any) -> None:
        """Report the caveat ``text.NAME``."""
        self.result.caveats.append(self._fill(self.paper.text[name], fields))

    def table(
        self, name: str, rows: Iterable[Sequence[Any]], more: Iterable[Any] = (), /, **fields: Any
    ) -> None:
        """Report rows under the ``title``, ``columns`` and ``note`` of ``tables.NAME``.

        A column is a title, or a title and a style for :func:`convert_cell`. ``more`` appends the
        columns that are known only at run time. ``keys`` lists those that a continued table repeats.
        """
        layout = self.paper.tables[name]
        columns = [(c, None) if isinstance(c, str) else c for c in (*layout["columns"], *more)]
        cells = [
            [convert_cell(cell, style) for cell, (_, style) in zip(row, columns, strict=True)]
            for row in rows
        ]
        words = {key: self._fill(layout.get(key, ""), fields) for key in ("title", "note")}
        words["id"] = f"table-{len(self.result.tables) + 1}"
        head = [title for title, _ in columns]
        keys = layout.get("keys", ())
        self.result.tables.append(Table.of_rows(head, cells, format_value, "", keys=keys, **words))

    def figure(self, name: str, /, **fields: Any) -> list[Panel]:
        """Report ``figures.NAME``, and return its empty panels for the caller to draw on.

        The entry has a ``caption``, a list of ``panels``, optionally a ``file`` name, and other
        fields of a ``Chart``. A panel has fields of a ``Panel``, with tables for ``x`` and ``y``.
        """
        layout = self._fill(self.paper.figures[name], fields)
        panels = [
            Panel(x=Axis(**panel.pop("x", {})), y=Axis(**panel.pop("y", {})), **panel)
            for panel in layout.pop("panels")
        ]
        path = f"figures/{layout.pop('file', name)}.svg"
        self.result.figures[path] = (layout.pop("caption"), Chart(panels, **layout))
        return panels

    def _fill(self, layout: Any, fields: Settings) -> Any:
        """Copy a string or a nested table, with the fields of every string filled in."""
        if isinstance(layout, Mapping):
            return {key: self._fill(value, fields) for key, value in layout.items()}
        if isinstance(layout, list):
            return [self._fill(value, fields) for value in layout]
        known = {**self.paper.text, **self.settings, **fields}
        known["seed_count"] = np.size(known.get("seeds", ()))
        return layout.format(**known) if isinstance(layout, str) else layout


def convert_cell(cell: Any, style: int | str | None) -> Any:
    """Round a number to ``style`` decimals, or format it by the template ``style``.

    A list or array holds one value per seed, and an empty one is a missing cell. A style applies
    to its mean. Without a style it becomes "mean (standard error)".

    Example:
        >>> convert_cell(0.126, 2), convert_cell([1.0, 3.0], "{:g} s"), convert_cell([1, 3], None)
        (0.13, '2 s', '2.00 (1.00)')
    """
    if isinstance(cell, list | np.ndarray):
        if style is None or not len(cell):
            return format_mean_error(cell)
        cell = np.mean(cell)
    if style is None or cell is None or isinstance(cell, str):
        return cell
    return round(float(cell), style) if isinstance(style, int) else style.format(cell)
