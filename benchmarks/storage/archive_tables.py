"""Tables, goals and budgets of a synthetic archive."""

from __future__ import annotations

from pathlib import Path

import duckdb
import numpy as np

from benchmarks.storage.pandas_baseline import BUDGETS
from shoal.study.storage import archive_views
from shoal.study.storage.archive import ImportReport, finish_import
from shoal.study.storage.statements import sql_identifier, sql_string
from shoal.study.storage.store import connect, write_rows
from shoal.study.trials.records import Goal
from shoal.testing.synthetic_archive import SyntheticArchive
from shoal.testing.synthetic_trials import SyntheticSearch, SyntheticWorkload

PART_ROWS = 1_000_000


def write_tables(archive: SyntheticArchive, out: Path) -> int:
    """Write the tables that an import would produce and return the number of values."""
    tables = out / "tables"
    tables.mkdir(parents=True)
    searches: list[dict[str, object]] = []
    trials: list[dict[str, object]] = []
    evaluations = values = 0
    with connect(out) as connection:
        pending: list[tuple[int, SyntheticSearch]] = []
        for search in archive.searches():
            study, optimizer = key(search.workload)
            number, first_trial = len(searches), len(trials)
            searches.append(
                {
                    "search": number,
                    "study": study,
                    "curve": optimizer,
                    "global_batch": search.global_batch,
                    "repeat": 0,
                    "optimizer": optimizer,
                    "train_steps": search.train_steps,
                    "parameter_configs": "{}",
                    "extra": "",
                }
            )
            for i, trial in enumerate(search.ids.tolist()):
                trials.append(
                    {
                        "place": first_trial + i,
                        "search": number,
                        "trial": trial,
                        "status": str(search.status[i]),
                        "parameters": {n: v[i].item() for n, v in search.parameters.items()},
                        "extra": "",
                    }
                )
            pending.append((first_trial, search))
            evaluations += search.step.size
            values += search.step.size * len(search.values)
            if sum(s.step.size for _, s in pending) > PART_ROWS:
                _write_part(connection, pending, tables)
                pending = []
        if pending:
            _write_part(connection, pending, tables)
        write_rows(
            connection,
            searches,
            archive_views.SEARCH_COLUMNS,
            "search",
            tables / "searches.parquet",
        )
        write_rows(
            connection, trials, archive_views.TRIAL_COLUMNS, "place", tables / "trials.parquet"
        )
    report = ImportReport(
        searches=len(searches),
        trials=len(trials),
        evaluations=evaluations,
        values=values,
        problems=[],
    )
    finish_import(tables, report)
    return values


def _write_part(
    connection: duckdb.DuckDBPyConnection, pending: list[tuple[int, SyntheticSearch]], tables: Path
) -> None:
    names = sorted({name for _, search in pending for name in search.values})
    columns: dict[str, np.ndarray] = {
        "place": np.concatenate(
            [np.repeat(first_trial + np.arange(s.rows.size), s.rows) for first_trial, s in pending]
        ).astype(np.int32),
        "step": np.concatenate([s.step for _, s in pending]),
    }
    for i, name in enumerate(names):
        parts = [s.values.get(name) for _, s in pending]
        filled = [
            np.full(s.step.size, -1.0) if part is None else part
            for part, (_, s) in zip(parts, pending, strict=True)
        ]
        present = [
            np.full(s.step.size, p is not None) for p, (_, s) in zip(parts, pending, strict=True)
        ]
        columns[f"v{i}"], columns[f"t{i}"] = np.concatenate(filled), np.concatenate(present)
    selected = ["place", "step"]
    for i, name in enumerate(names):
        # An array's NaN arrives as NULL.
        selected.append(
            f"CASE WHEN t{i} AND isfinite(v{i}) THEN v{i} END AS {sql_identifier(name)}"
        )
        selected.append(
            f"CASE WHEN NOT t{i} OR isfinite(v{i}) THEN NULL WHEN v{i} IS NULL THEN 'nan' "
            f"ELSE CAST(v{i} AS VARCHAR) END AS {sql_identifier(name + archive_views.KIND)}"
        )
    connection.register("part", columns)
    target = sql_string(str(tables / f"evaluations-{pending[0][0]:09d}.parquet"))
    connection.execute(
        f"COPY (SELECT {', '.join(selected)} FROM part) TO {target} (FORMAT parquet, COMPRESSION zstd)"
    )
    connection.unregister("part")


def key(workload: SyntheticWorkload) -> tuple[str, str]:
    """Return the (study, curve) of a workload."""
    study, _, optimizer = workload.path.rpartition("/")
    return study, optimizer


def goals(archive: SyntheticArchive) -> dict[tuple[str, str], Goal]:
    return {
        key(workload): Goal(
            metric=f"val/{workload.metric}",
            value=workload.goal,
            larger_is_better=workload.larger_is_better,
        )
        for workload in archive.workloads
    }


def trials_asked(archive: SyntheticArchive) -> dict[tuple[str, str], int]:
    """Return how many COMPLETE trials to analyze per workload: 100, or 50 if there are fewer."""
    return {
        key(workload): 100 if min(c for c, _, _ in workload.counts.values()) >= 100 else 50
        for workload in archive.workloads
    }


def budgets(archive: SyntheticArchive) -> tuple[dict, dict]:
    """Return the step budgets and the sample budgets of each workload."""
    steps, samples = {}, {}
    for workload in archive.workloads:
        middle = sorted(workload.counts)[len(workload.counts) // 2]
        unit = workload.steps(middle)
        steps[key(workload)] = [int(unit * factor) for factor in BUDGETS]
        samples[key(workload)] = [int(unit * middle * factor) for factor in BUDGETS]
    return steps, samples
