"""The storage baseline: the published archive's loader and analysis, done with pandas.

This follows their description and uses none of their code. Each study is one table indexed by trial
and step. Both queries filter it, sort it and take the first row.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

Table = Any  # pandas.DataFrame; pandas need not be installed

BUDGETS = (0.25, 0.5, 1.0, 2.0)
"""Multiples of what the workload's median batch size needs."""


def load(directory: Path) -> dict[str, tuple[list[int], Table]]:
    """Return the ordered COMPLETE trial ids and the measurements of each study in an archive."""
    import pandas

    found: dict[str, tuple[list[int], Table]] = {}
    for path in sorted(directory.rglob("study.json")):
        json.loads(path.read_text())
        tables, complete = [], []
        for trial in sorted(int(p.name) for p in path.parent.iterdir() if p.is_dir()):
            trial_dir = path.parent / str(trial)
            metadata = json.loads((trial_dir / "metadata.json").read_text())
            if metadata["status"] == "COMPLETE":
                complete.append(trial)
            table = pandas.read_csv(trial_dir / "measurements.csv")
            table["trial_id"] = trial
            tables.append(table)
        table = pandas.concat(tables, ignore_index=True)
        found[str(path.parent.relative_to(directory))] = (
            complete,
            table.set_index(["trial_id", "step"]),
        )
    return found


def from_arrays(trial: np.ndarray, step: np.ndarray, values: Mapping[str, np.ndarray]) -> Table:
    """Build a study's table from arrays."""
    import pandas

    table = pandas.DataFrame({"trial_id": trial, "step": step, **values})
    return table.set_index(["trial_id", "step"])


def first_complete(complete: Sequence[int], table: Table, count: int) -> Table:
    """Select the rows of the first ``count`` complete trials."""
    return table[table.index.get_level_values("trial_id").isin(complete[:count])]


def steps_to_result(table: Table, metric: str, goal: float, larger: bool) -> tuple[int, int] | None:
    """Return the smallest (step, trial) that is strictly better than the goal."""
    better = table[table[metric] > goal] if larger else table[table[metric] < goal]
    if better.empty:
        return None
    first = better.reset_index().sort_values(["step", "trial_id"]).iloc[0]
    return int(first["step"]), int(first["trial_id"])


def best_error(table: Table, metric: str, budget: int, larger: bool) -> float:
    """Return the best value within a step budget, or NaN if there is none."""
    within = table[table.index.get_level_values("step") <= budget]
    if within.empty:
        return float("nan")
    return float(within.sort_values(metric, ascending=not larger)[metric].iloc[0])
