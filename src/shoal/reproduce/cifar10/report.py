"""The tables and figures of ``shoal reproduce cifar10``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import numpy as np

from shoal.reproduce.cifar10.criteria import LEVELS, Runs, final_errors, steps_to_error
from shoal.reproduce.cifar10.training import Table
from shoal.reproduce.harness import FigureSpec
from shoal.reproduce.jobs import JobResult
from shoal.reproduce.plotting import PALETTE, new_figure, save_figure
from shoal.reproduce.result import ResultTable, TableCell
from shoal.reproduce.statistics import format_mean_error

_COLUMNS = {
    "elastic": ("error", "test_error", "steps", "samples_used", "restarts_of_survivors"),
    "dynamic": ("lr", "test_error", "spike"),
    "statistics": ("lr", "error"),
    "study": ("global_batch", "steps", "steps_confirmed", "lr", "momentum", "is_at_edge"),
}


def tabulate(experiment: Table, runs: Runs, note: str) -> tuple[ResultTable, ...]:
    """Summarize an experiment. Errors are in percent."""
    title, kind = experiment["title"], experiment["kind"]
    if kind == "leader":
        links = tuple(experiment["links"])
        columns = ("method", "lr", "last error", "error", "steps", *(f"s at {x}" for x in links))
        rows = tuple(_list_crossings(runs, links))
        note += " Steps per worker and simulated seconds to an error that all seeds reach."
    else:
        columns = ("method", *(key.replace("_", " ") for key in _COLUMNS[kind]))
        groups = [
            (method, group)
            for method, own in runs.items()
            for group in ([[run] for run in own] if kind == "study" else [own])
        ]
        rows = tuple(
            (m, *(_summarize(group, key) for key in _COLUMNS[kind])) for m, group in groups
        )
    if len(seeds := experiment.get("seeds", ())) > 1:
        note += f" Mean (standard error) of {len(seeds)} seeds."
    return (ResultTable(title=title, columns=columns, rows=rows, note=note),)


def _summarize(runs: Sequence[JobResult], key: str) -> TableCell:
    if len(runs) == 1 or key == "lr":
        return runs[0][key]
    return format_mean_error(np.array([run[key] for run in runs], dtype=float))


def _list_crossings(runs: Runs, links: Sequence[str]) -> Iterator[tuple[TableCell, ...]]:
    for method, own in runs.items():
        seconds = own[0]["step_seconds"]
        for model in own[0]["curves"]:
            head = (
                f"{method} ({model})",
                own[0]["lr"],
                format_mean_error(final_errors(own, model)),
            )
            for level in LEVELS:
                steps = np.array([steps_to_error(r["curves"][model], level) for r in own], float)
                steps += 0 * steps.sum()  # One seed that misses the level empties the row.
                times = (format_mean_error(steps * seconds[link], 1) for link in links)
                yield (*head, level, format_mean_error(steps, 0), *times)


def plot(name: str, experiment: Table, runs: Runs) -> FigureSpec:
    """Plot steps against the batch size for a study, and otherwise each run's error."""
    return FigureSpec(name, experiment["title"], partial(_draw, experiment["kind"], runs))


def _draw(kind: str, runs: Runs, path: Path) -> None:
    figure = new_figure(6.4, 3.6)
    axes = figure.subplots()
    if kind == "study":
        points = np.array(
            [(r["global_batch"], r["steps"] or None) for r in runs["nesterov"]], float
        )
        axes.loglog(*points.T, "o-", color=PALETTE[0], label="measured")
        axes.loglog(points[:, 0], points[0].prod() / points[:, 0], ":", label="perfect scaling")
        axes.set(xlabel="Global batch", ylabel="Steps to the goal")
    else:
        lines = [(method, model) for method, own in runs.items() for model in own[0]["curves"]]
        # The methods of a growing fleet take different numbers of steps, and evaluate every epoch.
        by_epoch = kind in ("elastic", "dynamic")
        for (method, model), color in zip(lines, PALETTE, strict=False):
            for seed, run in enumerate(runs[method]):
                steps, errors = np.reshape(run["curves"][model], (-1, 2)).T
                x = np.arange(1, len(steps) + 1) if by_epoch else steps
                axes.plot(x, errors, color=color, label=None if seed else f"{method} ({model})")
        axes.set(xlabel="Epoch" if by_epoch else "Steps per worker", ylabel="Error (%)")
    axes.legend(frameon=False)
    save_figure(figure, path)
