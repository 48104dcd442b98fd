"""Run what is missing of the experiments in ``experiments.toml``, and judge the stored runs."""

from __future__ import annotations

import csv
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from shoal._support.config import read_toml
from shoal.errors import UsageError
from shoal.reproduce.cifar10 import report, training
from shoal.reproduce.cifar10.criteria import Runs, choose_rate, list_claims
from shoal.reproduce.cifar10.training import Table
from shoal.reproduce.harness import Experiment, ExperimentContext, ExperimentResult, Paper
from shoal.reproduce.jobs import JobPool, JobResult, ResultCache, TrainingJob
from shoal.study.rate_search import Score, tune

_TRAINERS: Mapping[str, training.Trainer] = {
    "elastic": training.train_elastic,
    "dynamic": training.train_growing,
    "statistics": training.train_simulated,
    "leader": training.train_simulated,
    "study": training.train_search,
}
_GRID_EXTENSIONS = 3


def merge(*tables: Table) -> dict[str, Any]:
    """Merge nested tables. Later values win."""
    merged: dict[str, Any] = {}
    for table in tables:
        for key, value in table.items():
            merged[key] = merge(merged.get(key, {}), value) if isinstance(value, dict) else value
    return merged


def read_experiments() -> dict[str, Table]:
    """Return the table of each experiment, in the order in which they run."""
    entries: dict[str, Any] = read_toml(Path(__file__).with_name("experiments.toml"), "experiments")
    tables: dict[str, Table] = {}
    for name, entry in entries.items():
        tables[name] = merge(tables.get(entry.pop("extends", None), {}), entry)
    return tables


class _Scheduler:
    """Decides which runs an experiment needs, and takes them from the pool."""

    def __init__(self, table: Table, pool: JobPool, data: Path | None, work: Path) -> None:
        self._table = table
        self._pool = pool
        self._work = work
        self._settings = table["settings"]
        if data and not table["settings"].get("workload", "").startswith("shoal.reproduce."):
            self._settings = merge(self._settings, {"workload_parameters": {"data": str(data)}})

    def collect(self) -> Runs:
        """Return each method's runs, or raise ``JobLimitError`` if one may not start."""
        table = self._table
        if table["kind"] == "elastic":
            return {"elastic": [self._train("elastic")]}
        if table["kind"] == "study":
            batches = self._settings["global_batches"]
            return {"nesterov": [self._train(f"batch {b}", global_batches=[b]) for b in batches]}
        shared = {method: self._time(method) for method in table["methods"]}
        rates = {method: self._tune(method) for method in table.get("rates", {})}
        runs: dict[str, list[JobResult]] = {method: [] for method in table["methods"]}
        for seed in table["seeds"]:
            for method, own in runs.items():
                lr = rates.get(method) or rates.get("static") or self._settings["optimizer"]["lr"]
                run = self._train_method(f"{method} lr {lr:g} seed {seed}", method, lr, seed=seed)
                own.append({**run, **shared[method], "lr": lr})
        return runs

    def _train(self, name: str, /, **overrides: Any) -> JobResult:
        settings = merge(self._settings, overrides)
        trainer = _TRAINERS[self._table["kind"]]
        work = self._work / name.replace(" ", "-")
        run = partial(training.measure_cpu, trainer, self._table, settings, work)
        return self._pool.run([TrainingJob(name=name, run=run)])[0]

    def _train_method(self, name: str, method: str, lr: float, /, **overrides: Any) -> JobResult:
        own = merge(self._table["methods"][method], {"optimizer": {"lr": lr}}, overrides)
        if self._table["kind"] == "dynamic":
            own["grows"] = method != "static"
        return self._train(name, **own)

    def _time(self, method: str) -> dict[str, Any]:
        """Simulated step times do not depend on the batch, so runs on single samples give them."""
        seconds: dict[str, float] = {}
        for link, speed in self._table.get("links", {}).items():
            network = {"inter": {"latency_seconds": 1e-4, "bytes_per_second": speed}}
            name = f"timing {method} {link.removesuffix('/s')}"
            run = self._train_method(name, method, 0.0, **self._table["timing"], network=network)
            seconds[link] = run["seconds_per_step"]
        return {"step_seconds": seconds}

    def _tune(self, method: str) -> float:
        """Try each rate and its double, and extend the grid while the choice is at its edge."""
        errors: dict[float, float | None] = {}

        def train(pairs: Sequence[tuple[str, float]]) -> list[Score]:
            for _, lr in pairs:
                name = f"tuning {method} lr {lr:g}"
                errors[lr] = self._train_method(name, method, lr, **self._table["tuning"])["error"]
            return [(errors[lr] or 0.0, 0.0) for _, lr in pairs]

        def choose(scores: Mapping[float, Score]) -> float:
            rate = choose_rate(errors) or min(errors)
            is_inside = rate > min(errors) and scores[2 * rate] < scores[rate]
            return 2 * rate if is_inside else rate

        rates: list[float] = self._table["rates"][method]
        tune([method], [*rates, 2 * rates[-1]], train, extensions=_GRID_EXTENSIONS, choose=choose)
        best = choose_rate(errors)
        if best is None:
            raise UsageError(f"Every learning rate of {method} collapsed. Check the data set.")
        return best


def _run_experiment(
    name: str, table: Table, data: Path | None, context: ExperimentContext
) -> ExperimentResult:
    directory, claims = context.options.directory, list_claims(name)
    if data is None:
        context.remaining = 0
    cache = ResultCache(directory=directory / name, settings=table)
    runs = None
    with context.resumable_jobs(cache, _count_runs(table)) as pool:
        runs = _Scheduler(table, pool, data, directory / "work" / name).collect()
    hours = sum(run["cpu_seconds"] for run in pool.finished.values()) / 3600
    if table["kind"] == "study" and pool.finished:
        _write_steps(directory / name / "steps.csv", list(pool.finished.values()))
    if runs is None:
        status = f"{len(pool.finished)} of at least {_count_runs(table)} runs are stored."
        return ExperimentResult(
            unfinished=f"{name}: {status}" if data else None,
            reasons={} if data else {c.id: f"{status} Pass --data to continue." for c in claims},
            raw={name: {"cpu_hours": hours}},
        )
    judged = {spec: judge(runs) for spec, judge in claims.items()}
    return ExperimentResult(
        claims=tuple(
            spec.judge(holds=holds, value=value, seeds=table.get("seeds", ()))
            for spec, (holds, value) in judged.items()
        ),
        tables=report.tabulate(table, runs, f"{hours:.2f} CPU-hours."),
        figures=(report.plot(name, table, runs),),
        raw={name: {"cpu_hours": hours}},
    )


def _count_runs(table: Table) -> int:
    tuning = sum(len(rates) + 1 for rates in table.get("rates", {}).values())
    each = len(table.get("seeds", ())) + len(table.get("links", ()))
    searches = len(table["settings"].get("global_batches", ()))
    return tuning + each * len(table.get("methods", ())) + searches or 1


def _write_steps(path: Path, searches: Sequence[JobResult]) -> None:
    """Write the table that ``shoal study import`` reads."""
    columns: list[str] = ["curve", "global_batch", "steps", "lr", "momentum"]
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, columns, extrasaction="ignore")
        writer.writeheader()
        writer.writerows(search for search in searches if search["steps"])


def build_paper(data: Path | None, tables: Mapping[str, Table] | None = None) -> Paper:
    """Build the reproduction. Without ``data``, it only judges the stored runs."""
    if data is not None and not data.exists():
        raise UsageError(f"--data {data} does not exist.")
    data = data and data.resolve()
    return Paper(
        name="cifar10",
        title="The three papers' claims on CIFAR-10, at full width",
        dataset="CIFAR-10; scenes composed of Fashion-MNIST for FCN and SSD",
        experiments=tuple(
            Experiment(name, partial(_run_experiment, name, table, data), tuple(list_claims(name)))
            for name, table in (tables or read_experiments()).items()
        ),
        caveats=(
            "With three seeds, a difference of two standard errors is weak evidence.",
            "The runs are much shorter than the papers', and end at higher errors.",
            "Leader SGD's times are simulated. Runs train at 1 Gbit/s, so the times on other links "
            "ignore how a link changes DOWNPOUR's staleness.",
        ),
        choices=(
            "A step of CNN7 is assumed to take 20 ms. Each of the 4 workers has its own node.",
            "FCN and SSD are narrow, with a ResNet-8 backbone, and their rates are not tuned.",
        ),
    )
