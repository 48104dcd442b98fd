"""``shoal reproduce dynamic`` from the first number to the last file."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TextIO

import torch

from shoal.errors import ResumableStop, UsageError
from shoal.reproduce.asked import check_asked, command_of
from shoal.reproduce.claims import Claim, Verdict
from shoal.reproduce.dynamic import criteria, figures, methods, tables, tier1, tier2
from shoal.reproduce.dynamic.long import (
    Images,
    LongSettings,
    cell_store,
    cells,
    judge_long,
    load_images,
    run_long,
)
from shoal.reproduce.dynamic.tier2 import DigitsRows, DigitsSettings
from shoal.reproduce.page import render
from shoal.reproduce.progress import Progress, duration
from shoal.reproduce.result import Result, environment, write_json, write_text
from shoal.reproduce.side_by_side import SideBySide, check_processes

TITLE = "Dynamic Mini-batch SGD (Lin et al. 2019), reproduced in small"
NEEDED = {"sklearn": "examples", "matplotlib": "report", "jinja2": "report"}


@dataclass(frozen=True, kw_only=True)
class Options:
    """What the command line says.

    Args:
        directory: where everything is written.
        is_quick: tier 1 and 4 seeds of tier 2.
        is_long: the Fashion-MNIST runs too.
        seed_base: first seed of tier 2; None for the recorded ones.
        long_cells: stop in order after so many new long runs; None for all of them.
        processes: long runs made at a time; None for one on each core.
    """

    directory: Path
    is_quick: bool = False
    is_long: bool = False
    seed_base: int | None = None
    long_cells: int | None = None
    processes: int | None = None

    @property
    def command(self) -> str:
        """The command that makes this result, less its directory."""
        command = command_of("dynamic", is_quick=self.is_quick, is_long=self.is_long)
        return command if self.seed_base is None else f"{command} --seed-base {self.seed_base}"

    def digits(self) -> DigitsSettings:
        """Tier 2 as asked for."""
        if self.is_quick:
            base, count = tier2.QUICK_SEED_BASE, tier2.QUICK_SEEDS
        else:
            base, count = tier2.RECORDED_SEED_BASE, tier2.RECORDED_SEEDS
        chosen = base if self.seed_base is None else self.seed_base
        return DigitsSettings(seeds=tier2.seeds_from(chosen, count))


def run_dynamic(options: Options, stream: TextIO) -> Result:
    """Run what is asked for and write ``result.json``, the figures and ``report.html``.

    Args:
        options: see :class:`Options`.
        stream: where progress goes.

    Returns:
        What was written. One thread is used, whatever the process is set to.

    Raises:
        UsageError: an option, directory or package that cannot be used; nothing was written.
        ResumableStop: a long experiment was stopped in order; all that was finished is written.
    """
    _check(options)
    settings = LongSettings()
    images = load_images() if options.is_long else None
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        writer = _measure(options, stream)
        result = writer.write({})
        if images is None:
            return result
        return _continue_long(options, settings, images, writer, stream)
    finally:
        torch.set_num_threads(threads)


def _check(options: Options) -> None:
    check_asked(
        "dynamic",
        options.directory,
        NEEDED,
        bound="--long-cells",
        most=options.long_cells,
        is_long=options.is_long,
    )
    check_processes(options.processes)
    if options.seed_base is not None and options.seed_base < 0:
        raise UsageError(
            f"--seed-base = {options.seed_base}; seeds are whole numbers from 0 on; "
            "leave it out for the recorded seeds"
        )


@dataclass(frozen=True, kw_only=True)
class _Writer:
    """Tiers 1 and 2, measured and drawn, and how the whole is written beside them."""

    options: Options
    responses: tier1.Responses
    rows: DigitsRows
    seconds: Mapping[str, float]

    def write(self, finished: Mapping[str, Mapping[str, Any]]) -> Result:
        """Judge, draw and write everything, with these long cells."""
        directory, settings = self.options.directory, LongSettings()
        claims = (
            *criteria.judge_tier1(tier1.peaks(self.responses)),
            *criteria.judge_tier2(paired(self.rows)),
            *judge_long(settings, dict(finished)),
        )
        shown = (
            tier1.table(self.responses),
            tables.main_table(self.rows),
            tables.short_table(self.rows),
            tables.seed_table(self.rows),
            *((tables.long_table(settings, finished),) if self.options.is_long else ()),
        )
        result = Result(
            name="dynamic",
            title=TITLE,
            claims=claims,
            environment=self._environment(),
            tables=shown,
            caveats=tables.caveats(self.rows),
            choices=tables.CHOICES,
            not_run=self._reasons(claims, len(finished), len(cells(settings))),
            figures=self._draw(),
            raw={
                "digits": {name: row.to_dict() for name, row in self.rows.main.items()},
                "digits_short": {
                    str(epochs): {name: row.to_dict() for name, row in table.items()}
                    for epochs, table in self.rows.short.items()
                },
                "long": dict(finished),
            },
        )
        write_json(directory / "result.json", result.to_dict())
        write_text(directory / "report.html", render(result, directory))
        return result

    def _environment(self) -> dict[str, object]:
        return environment(("torch", "numpy", "scikit-learn")) | {
            "command": self.options.command,
            "dataset": "digits of scikit-learn (1,437 train, 360 test)"
            + (", Fashion-MNIST" if self.options.is_long else ""),
            "seconds": dict(self.seconds),
        }

    def _reasons(self, claims: tuple[Claim, ...], finished: int, all_cells: int) -> dict[str, str]:
        seeds = len(self.rows.settings.seeds)
        digits = f"needs {criteria.SEEDS_NEEDED} seeds and this run had {seeds}"
        long = (
            f"{finished} of {all_cells} runs are finished; run the same command again"
            if self.options.is_long
            else "--long was not given"
        )
        digits_ids = {statement.id for statement in criteria.TIER2}
        return {
            claim.id: digits if claim.id in digits_ids else long
            for claim in claims
            if claim.verdict is Verdict.NOT_RUN
        }

    def _draw(self) -> tuple[tuple[str, str], ...]:
        directory = self.options.directory / "figures"
        figures.draw_tier1(self.responses, directory / "quadratic.svg")
        figures.draw_spikes(self.rows, directory / "spikes.svg")
        figures.draw_accuracies(self.rows, directory / "accuracies.svg")
        figures.draw_short(self.rows, directory / "short.svg")
        return (
            ("figures/quadratic.svg", "Noisy quadratic: expected loss after a change, exact"),
            ("figures/spikes.svg", "Digits: training loss around a scale-out from 1 to 16 workers"),
            ("figures/accuracies.svg", "Digits: test accuracy, every method and seed"),
            ("figures/short.svg", "Digits: short static runs"),
        )


def paired(rows: DigitsRows) -> criteria.PairedRuns:
    """What the claims of tier 2 are judged by."""
    short = rows.short[4]
    return criteria.PairedRuns(
        seeds=rows.settings.seeds,
        static=rows.main[methods.STATIC].accuracy,
        linear=rows.main[methods.LINEAR].accuracy,
        dynamic=rows.main[methods.DYNAMIC].accuracy,
        linear_spike=rows.main[methods.LINEAR].spike,
        dynamic_spike=rows.main[methods.DYNAMIC].spike,
        short_linear=short[methods.SHORT_LINEAR].accuracy,
        short_none=short[methods.SHORT_NONE].accuracy,
    )


def _measure(options: Options, stream: TextIO) -> _Writer:
    from shoal.reproduce.problems.digits_mlp import load_digits_task

    settings = options.digits()
    progress = Progress(tier2.total_work(settings), stream=stream)
    responses = tier1.run_tier1()
    first = progress.seconds
    print(f"noisy quadratic, exact: done in {duration(first)}", file=stream, flush=True)
    progress = Progress(tier2.total_work(settings), stream=stream)
    rows = tier2.run_tier2(load_digits_task(), settings, progress)
    seconds = {"quadratic": round(first, 1), "digits": round(progress.seconds, 1)}
    return _Writer(options=options, responses=responses, rows=rows, seconds=seconds)


def _continue_long(
    options: Options, settings: LongSettings, images: Images, writer: _Writer, stream: TextIO
) -> Result:
    store = cell_store(options.directory / "long", settings, images)
    wanted = cells(settings)
    progress = Progress(len(wanted), stream=stream)
    with SideBySide(check_processes(options.processes), store) as runs:
        finished = run_long(settings, runs, progress, most_cells=options.long_cells)
    result = writer.write(finished)
    if len(finished) < len(wanted):
        raise ResumableStop(
            f"{len(finished)} of {len(wanted)} long runs are finished and kept in "
            f"{store.directory}; run the same command again to go on"
        )
    return result
