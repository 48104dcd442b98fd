"""The tables and figures of ``shoal reproduce cifar10``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from shoal.reproduce.cifar10.criteria import LEVELS, final_errors, list_steps, steps_to_error
from shoal.reproduce.context import ExperimentContext
from shoal.reproduce.jobs import JobResult
from shoal.reproduce.runs import Runs, collect
from shoal.reproduce.statistics import format_mean_error


def tabulate(context: ExperimentContext, runs: Runs, hours: float) -> None:
    """Summarize an experiment in the table of its kind. Errors are in percent."""
    kind = context.settings["kind"]
    links = list(context.settings.get("links", ()))
    if kind == "leader":
        rows = list(_list_crossings(runs, links))
    else:
        keys = [title.replace(" ", "_") for title in context.paper.tables[kind]["columns"][1:]]
        groups = list(runs.items())
        if kind == "study":  # Each search has its own row.
            groups = [(method, [run]) for method, own in groups for run in own]
        rows = [(method, *(_summarize(own, key) for key in keys)) for method, own in groups]
    count = len(context.settings.get("seeds", ()))
    over = f" Mean (standard error) of {count} seeds." if count > 1 else ""
    context.table(kind, rows, [f"s at {link}" for link in links], hours=hours, over=over)


def _summarize(runs: Sequence[JobResult], key: str) -> Any:
    return runs[0][key] if len(runs) == 1 or key == "lr" else collect(runs, key)


def _list_crossings(runs: Runs, links: Sequence[str]) -> Iterator[tuple[Any, ...]]:
    for method, own in runs.items():
        seconds = own[0]["step_seconds"]
        for model in own[0]["curves"]:
            head = (f"{method} ({model})", own[0]["lr"], final_errors(own, model))
            for level in LEVELS:
                steps = np.array([steps_to_error(r["curves"][model], level) for r in own], float)
                steps += 0 * steps.sum()  # One seed that misses the level empties the row.
                times = (format_mean_error(steps * seconds[link], 1) for link in links)
                yield (*head, level, format_mean_error(steps, 0), *times)


def plot(context: ExperimentContext, runs: Runs) -> None:
    """Plot steps against the batch size for a study, and otherwise each run's error."""
    kind = context.settings["kind"]
    (panel,) = context.figure(kind, name=context.experiment.name)
    if kind == "study":
        points = list_steps(runs)
        panel.plot(points, marker="o", label="measured")
        ideal = [(batch, points[0].prod() / batch) for batch, _ in points]
        return panel.plot(ideal, ls=":", label="perfect scaling")
    # The methods of a growing fleet take different numbers of steps, and evaluate every epoch.
    by_epoch = kind in ("elastic", "dynamic")
    lines = [(method, model) for method, own in runs.items() for model in own[0]["curves"]]
    for color, (method, model) in enumerate(lines):
        for run in runs[method]:
            curve = run["curves"][model]
            shown = enumerate((error for _, error in curve), start=1) if by_epoch else curve
            panel.plot(shown, color=f"C{color}", label=f"{method} ({model})")
