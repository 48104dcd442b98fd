"""Generate archives with known results in the layout released by Shallue et al. 2019.

:mod:`tests.support.synthetic_trials` defines the curves. ``released_counts.txt`` holds the trial
counts of the released database.
"""

from __future__ import annotations

import json
import math
import tomllib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from importlib.resources import files
from pathlib import Path

import numpy as np

from tests.support.synthetic_trials import (
    COMPLETE,
    INCOMPLETE,
    INFEASIBLE,
    SyntheticSearch,
    SyntheticWorkload,
    generate_search,
    search_space,
)

RELEASED_VALUES = 71_638_836
RELEASED_SEARCHES = 454


@dataclass(frozen=True, kw_only=True)
class SyntheticArchive:
    """A set of workloads whose searches are generated independently from a seed.

    ``values`` sets the total number of measurements and must be a multiple of 6. If it is None,
    each workload's ``rows`` applies.
    """

    workloads: Sequence[SyntheticWorkload]
    seed: int = 0
    values: int | None = None

    @cached_property
    def _plan(self) -> list[tuple[SyntheticWorkload, int, np.ndarray, np.ndarray]]:
        """The status and row count of each trial, by search."""
        plan: list[tuple[SyntheticWorkload, int, np.ndarray, np.ndarray]] = []
        for workload in self.workloads:
            for batch in sorted(workload.counts):
                rng = np.random.default_rng([self.seed, len(plan), 0])
                complete, incomplete, infeasible = workload.counts[batch]
                status = np.repeat(
                    [COMPLETE, INCOMPLETE, INFEASIBLE], [complete, incomplete, infeasible]
                )
                rng.shuffle(status)
                rows = np.full(status.size, workload.rows)
                cut = status == INCOMPLETE
                rows[cut] = np.maximum(
                    3, (rows[cut] * rng.uniform(0.3, 0.9, cut.sum())).astype(int)
                )
                bad = status == INFEASIBLE
                rows[bad] = rng.integers(3, 9, bad.sum())
                plan.append((workload, batch, status, rows))
        if self.values is not None:
            _fit_rows(plan, self.values)
        return plan

    def __len__(self) -> int:
        return len(self._plan)

    def searches(self) -> Iterator[SyntheticSearch]:
        """Generate the searches lazily."""
        for number, (workload, batch, status, rows) in enumerate(self._plan):
            rng = np.random.default_rng([self.seed, number, 1])
            yield generate_search(workload, batch, status, rows, rng)

    def write(self, directory: Path) -> int:
        """Write the archive to a new directory and return the number of values written."""
        directory.mkdir(parents=True)
        written = 0
        for search in self.searches():
            _write(search, directory / search.path)
            written += search.step.size * len(search.values)
        return written


def small_archive(*, seed: int = 0, trials: int = 60, rows: int = 60) -> SyntheticArchive:
    """Create eight workloads at eight batch sizes that cover all special cases (230,000 rows)."""
    batches = [2**i for i in range(1, 16, 2)]

    workloads: list[SyntheticWorkload] = []
    text = files("tests.support").joinpath("small_archive.toml").read_text()
    for path, given in tomllib.loads(text).items():
        bad = int(trials * given.pop("infeasible", 0.2))
        cut = trials // 10
        given["counts"] = dict.fromkeys(batches, (trials - bad - cut, cut, bad))
        given["samples_min"] = given["steps_min"] * given.pop("critical_batch")
        workloads.append(SyntheticWorkload(path=path, rows=rows, **given))
    return SyntheticArchive(seed=seed, workloads=workloads)


def released_archive(*, seed: int = 0, values: int = RELEASED_VALUES) -> SyntheticArchive:
    """Create an archive with the workloads, trial counts and size of the released database."""
    workloads: list[SyntheticWorkload] = []
    text = files("tests.support").joinpath("released_counts.txt").read_text()
    for line in text.splitlines():
        path, *entries = line.split()
        counts: dict[int, tuple[int, int, int]] = {}
        for entry in entries:
            batch, numbers = entry.split(":")
            complete, incomplete, infeasible = (int(number) for number in numbers.split("/"))
            counts[int(batch)] = (complete, incomplete, infeasible)
        metric, goal, samples = _kind(path)
        critical = math.sqrt(min(counts) * max(counts))
        workloads.append(
            SyntheticWorkload(
                path=path,
                counts=counts,
                steps_min=500,
                samples_min=500 * critical,
                metric=metric,
                goal=goal,
                samples=samples,
                time_budget=path.startswith("mnist_subsets"),
            )
        )
    return SyntheticArchive(workloads=workloads, seed=seed, values=values)


def _kind(path: str) -> tuple[str, float, int]:
    """Metric, goal and size of the validation set by data set."""
    if "open_images" in path:
        return "average_precision", 0.31, 41_620
    if "lm1b" in path or "common_crawl" in path:
        return "cross_entropy_error", 3.9, 10_000
    if "imagenet" in path:
        return "classification_error", 0.35 if "vgg" in path else 0.25, 50_000
    goal = 0.3 if "cifar" in path else 0.1 if "fashion" in path else 0.01
    return "classification_error", goal, 5_000


def _fit_rows(
    plan: list[tuple[SyntheticWorkload, int, np.ndarray, np.ndarray]], values: int
) -> None:
    """Change the rows of trials that are not INFEASIBLE so that the values add up to ``values``."""
    if values % 6:
        raise ValueError(f"values must be a multiple of 6, got {values}.")
    width = [len(workload.columns) for workload, *_ in plan]
    fixed = free = 0
    for w, (*_, status, rows) in zip(width, plan, strict=True):
        bad = int(rows[status == INFEASIBLE].sum())
        fixed += w * bad
        free += w * (int(rows.sum()) - bad)
    factor = (values - fixed) / free
    left = values
    for w, (_, _, status, rows) in zip(width, plan, strict=True):
        long = status != INFEASIBLE
        rows[long] = np.maximum(3, (rows[long] * factor).astype(int))
        left -= w * int(rows.sum())
    # Add narrow rows until the remainder is a multiple of the wide rows' width.
    for w, (_, _, status, rows) in zip(width, plan, strict=True):
        for i in np.flatnonzero(status == COMPLETE):
            if left >= w and (w == 6 or left % 6):
                rows[i] += 1
                left -= w
    if left:
        raise ValueError(
            f"Cannot generate exactly {values} values: {left} remain. Choose another total."
        )


def _write(search: SyntheticSearch, directory: Path) -> None:
    directory.mkdir(parents=True)
    dataset, model, optimizer = search.workload.path.split("/")[-3:]
    facts = {
        "batch_size": search.global_batch,
        "dataset": dataset,
        "model": model,
        "optimizer": optimizer,
        "early_stopping": bool((search.status == INCOMPLETE).any()),
        "train_steps": search.train_steps,
        "parameter_configs": search_space(search),
    }
    (directory / "study.json").write_text(json.dumps(facts, indent=2))
    header = ",".join(["step", *search.values]).encode() + b"\n"
    lines = _lines(search, directory / "lines.csv")
    ends = np.flatnonzero(np.frombuffer(lines, dtype=np.uint8) == ord("\n")) + 1
    cuts = np.concatenate([[0], ends])[np.concatenate([[0], np.cumsum(search.rows)])].tolist()
    starts = np.cumsum(search.rows)
    last = search.step[starts - 1].tolist()
    for i, trial in enumerate(search.ids.tolist()):
        place = directory / str(trial)
        place.mkdir()
        metadata = {
            "trial_id": trial,
            "status": str(search.status[i]),
            "steps": last[i],
            "parameters": {name: values[i].item() for name, values in search.parameters.items()},
            "_internal_study_name": search.path,
            "_internal_trial_id": trial,
        }
        (place / "metadata.json").write_text(json.dumps(metadata))
        (place / "measurements.csv").write_bytes(header + lines[cuts[i] : cuts[i + 1]])


def _lines(search: SyntheticSearch, path: Path) -> bytes:
    """All evaluations as lines of CSV; DuckDB prints numbers far faster than Python."""
    import duckdb

    evaluations = {"step": search.step, **search.values}
    with duckdb.connect() as connection:
        connection.register("evaluations", evaluations)
        target = str(path).replace("'", "''")
        # An array's NaN arrives as NULL.
        columns = ", ".join(f"""coalesce("{name}", 'nan'::DOUBLE)""" for name in search.values)
        query = f"SELECT step, {columns} FROM evaluations"
        connection.execute(f"COPY ({query}) TO '{target}' (FORMAT csv, HEADER false)")
    content = path.read_bytes()
    path.unlink()
    return content
