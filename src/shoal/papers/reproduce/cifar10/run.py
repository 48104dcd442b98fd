"""Run what is missing of the experiments in ``experiments.toml``, then judge and report them."""

from __future__ import annotations

import csv
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from shoal.errors import UsageError
from shoal.papers.reproduce.cifar10 import training
from shoal.papers.reproduce.cifar10.criteria import (
    LEVELS,
    average_late_errors,
    choose_rate,
    final_errors,
    has_finished,
    is_at_edge,
    list_fresh_steps,
    steps_to_error,
)
from shoal.papers.reproduce.cifar10.new_seeds import (
    Extension,
    extend_paired,
    extend_study,
    pool_paired,
    pool_study,
)
from shoal.papers.reproduce.cifar10.plan import list_planned_runs, load_plan
from shoal.papers.reproduce.cifar10.precision import (
    allows_bf16,
    choose_precision,
    describe_precisions,
)
from shoal.papers.reproduce.context import ExperimentContext, ProgressMeter
from shoal.papers.reproduce.jobs import JobLimitError, JobPool, JobResult, ResultCache, TrainingJob
from shoal.papers.reproduce.paper import Settings, merge
from shoal.papers.reproduce.result import format_value
from shoal.papers.reproduce.runs import Runs, RunTable, collect
from shoal.papers.reproduce.statistics import format_mean_error
from shoal.study.rate_search import Score

_TRAINERS: Mapping[str, training.Trainer] = {
    "elastic": training.train_elastic,
    "dynamic": training.train_growing,
    "leader": training.train_simulated,
    "control": training.train_control,
    "budget": training.train_to_budget,
    "study": training.train_search,
}


class _Scheduler:
    """Decides which runs an experiment needs, and takes them from the pool.

    Attributes:
        at_edge: The methods or searches whose learning rate is at the edge of those that were tried.
    """

    def __init__(
        self,
        table: Settings,
        pool: JobPool,
        data: Path | None,
        work: Path,
        shared: Mapping[str, ResultCache],
        progress: ProgressMeter,
    ) -> None:
        self._progress = progress
        self._shared = shared
        self._table = table
        self._pool = pool
        self._work = work
        self._settings = table["settings"]
        self.at_edge: list[str] = []
        if data and not self._settings.get("workload", "").startswith(
            "shoal.papers.reproduce.models."
        ):
            parameters = {"data": str(data.resolve())}
            self._settings = merge(self._settings, {"workload_parameters": parameters})

    def collect(self, seeds: Sequence[int]) -> Runs:
        """Return each method's runs, or raise ``JobLimitError`` if one may not start."""
        table = self._table
        self.at_edge = []
        if table["kind"] == "elastic":
            return {"elastic": [self._run_once("elastic")]}
        if table["kind"] == "study":
            return {"nesterov": [self._search(batch) for batch in table["searches"]]}
        seconds = {method: self._time(method) for method in table["methods"]}
        rates = self._choose_rates()
        trained = {method: lr for method, lr in rates.items() if method not in self._shared}
        runs = self._open_table(RunTable.name).compare(trained, seeds)
        for method, cache in self._shared.items():
            stored = replace(self._open_table(RunTable.name), pool=JobPool(cache=cache, limit=0))
            runs |= stored.compare({method: rates[method]}, seeds)
        return {
            method: [{**run, "step_seconds": seconds[method], "lr": rates[method]} for run in own]
            for method, own in runs.items()
        }

    def train_planned(self, seed: int, methods: Sequence[str]) -> None:
        """Store the runs of a seed of ``plan.toml``. A study's methods are its batch sizes."""
        if self._table["kind"] != "study":
            rates = self._choose_rates()
            self._open_table(RunTable.name).compare({m: rates[m] for m in methods}, [seed])
            return
        for batch in methods:
            # A search of one trial selects nothing, so its steps are those of a fresh seed.
            own = merge(self._table["searches"][batch], {"seed": seed, "confirm_seeds": 0})
            self._run_once(f"batch {batch} seed {seed}", global_batches=[int(batch)], **own)

    def read_planned(self, seeds: Sequence[int]) -> Runs:
        """Return the methods that are stored for all of these seeds. Nothing is trained."""
        if self._table["kind"] == "study":
            names = {batch: f"batch {batch} seed {{}}" for batch in self._table["searches"]}
        else:
            names = {
                method: RunTable.name.format(method=method, lr=lr, seed="{}")
                for method, lr in self._choose_rates().items()
            }
        found: dict[str, list[JobResult]] = {}
        for method, name in names.items():
            cache = self._shared.get(method, self._pool.cache)
            assert cache is not None
            stored = [cache.read(name.format(seed).replace(" ", "-")) for seed in seeds]
            if all(stored):
                timing = (
                    {} if self._table["kind"] == "study" else {"step_seconds": self._time(method)}
                )
                found[method] = [{**run, **timing} for run in stored if run]
        return found

    def _choose_rates(self) -> dict[str, float]:
        tuned = {method: self._tune(method) for method in self._table.get("rates", {})}
        default = tuned.get("static") or self._settings["optimizer"].get("lr")
        return {method: tuned.get(method, default) for method in self._table["methods"]}

    def _search(self, batch: str) -> JobResult:
        own = self._table["searches"][batch]
        found = self._run_once(f"batch {batch}", global_batches=[int(batch)], **own)
        curve = own["curves"]["nesterov"]
        lr = curve["space"]["lr"]
        tried = self._table["tuned_between"] if "fixed" in curve else [lr["min"], lr["max"]]
        if found["steps"] and is_at_edge(found["lr"], tried):
            self.at_edge.append(f"batch {batch}")
        return found

    def _train(self, name: str, changes: Settings) -> JobResult:
        self._progress.log(f"{name}: started")
        trainer = _TRAINERS[self._table["kind"]]
        work = self._work / name.replace(" ", "-")
        settings = merge(self._settings, changes)
        precision = choose_precision(self._table, self._read_seed(settings.get("seed")))
        if allows_bf16(self._table):
            settings = merge(settings, {"workload_parameters": {"precision": precision}})
            # A run must not resume from a checkpoint of the other precision.
            work = work.with_name(f"{work.name}-{precision}")
        return {
            "precision": precision,
            **training.measure_cpu(trainer, self._table, settings, work),
        }

    def _read_seed(self, seed: int | None) -> Iterator[JobResult]:
        """Yield the stored runs of a seed, also from the experiments that share theirs."""
        for cache in filter(None, [self._pool.cache, *self._shared.values()]):
            for path in cache.directory.glob(f"*-seed-{seed}.json"):
                if run := cache.read(path.stem):
                    yield run

    def _run_once(self, name: str, /, **changes: Any) -> JobResult:
        job = TrainingJob(name=name, run=partial(self._train, name, changes))
        return self._pool.run([job])[0]

    def _configure(self, method: str, stage: str) -> Settings:
        """Return a method's settings. For a stage, add the experiment's table and the method's own."""
        own = self._table["methods"][method]
        common = {key: value for key, value in own.items() if key not in ("timing", "tuning")}
        return merge(common, self._table.get(stage, {}), own.get(stage, {}))

    def _open_table(self, name: str, stage: str = "") -> RunTable:
        def train(method: str, lr: float, seed: int) -> JobResult:
            own = merge(self._configure(method, stage), {"optimizer": {"lr": lr}, "seed": seed})
            if self._table["kind"] == "dynamic":
                own["grows"] = method != "static"
            return self._train(name.format(method=method, lr=lr, seed=seed), own)

        return RunTable(self._pool, train, name)

    def _time(self, method: str) -> dict[str, float]:
        """Simulated step times do not depend on the batch, so runs on single samples give them."""
        seconds: dict[str, float] = {}
        for link, speed in self._table.get("links", {}).items():
            network = {"inter": {"latency_seconds": 1e-4, "bytes_per_second": speed}}
            own = merge(self._configure(method, "timing"), {"network": network})
            run = self._run_once(f"timing {method} {link.removesuffix('/s')}", **own)
            seconds[link] = run["seconds_per_step"]
        return seconds

    def _tune(self, method: str) -> float:
        """Return the rate in ``tuned``, or else search for one."""
        tried = self._table["rates"][method]
        rate = self._table.get("tuned", {}).get(method)
        if rate is None:
            rate, tried = self._search_rate(method)
        if is_at_edge(rate, tried):
            self.at_edge.append(method)
        return rate

    def _search_rate(self, method: str) -> tuple[float, list[float]]:
        """Return the best rate and all that were tried. The grid grows while the best is at its edge."""

        def choose_sound(scores: Mapping[float, Score]) -> float | None:
            return choose_rate({lr: error for lr, (error, _) in scores.items()})

        def choose(scores: Mapping[float, Score]) -> float:
            if scores[max(scores)] < min(scores[lr] for lr in scores if lr < max(scores)):
                return max(scores)
            rate = choose_sound(scores) or min(scores)
            is_inside = rate > min(scores) and scores[2 * rate] < scores[rate]
            return 2 * rate if is_inside else rate

        found = self._open_table("tuning {method} lr {lr:g}", "tuning").tune(
            [method],
            self._table["rates"][method],
            [self._table["tuning"]["seed"]],
            lambda run: (run["error"], 0),
            extensions=3,
            choose=choose,
        )
        if (best := choose_sound(found.scores[method])) is None:
            raise UsageError(f"Every learning rate of {method} collapsed. Check the data set.")
        # The largest rate is never chosen, so if it is the best, the edge was not found.
        is_open = choose(found.scores[method]) == max(found.scores[method])
        return best, [lr for lr in found.scores[method] if lr <= best or not is_open]


def check_seeds(context: ExperimentContext) -> None:
    """Raise ``UsageError`` unless the experiment can train the seeds of ``--seed``."""
    known = [*_list_all_seeds(context.settings), *_find_planned(context)]
    for seed in context.options.seeds:
        if context.options.data is None:
            raise UsageError("--seed selects the runs to train. Add --data, or remove it.")
        if not context.options.only:
            raise UsageError("Each experiment has its own seeds, so --seed needs --only.")
        if seed not in known:
            raise UsageError(
                f"{context.experiment.name} has no seed {seed}. Its seeds: "
                f"{', '.join(map(str, known)) or 'none'}. Change --seed or --only."
            )


def _find_planned(context: ExperimentContext) -> dict[int, list[str]]:
    """Return the methods that the current experiment trains on each seed of ``plan.toml``."""
    runs = list_planned_runs()
    return {seed: own for (name, seed), own in runs.items() if name == context.experiment.name}


def _open_shared(context: ExperimentContext) -> dict[str, ResultCache]:
    """Return the cache of each method whose runs belong to another experiment."""
    tables = {experiment.name: experiment.settings for experiment in context.paper.experiments}
    directory = context.options.directory
    return {
        method: ResultCache(directory=directory / owner, settings=select_recorded(tables[owner]))
        for method, owner in context.settings.get("shared", {}).items()
    }


def run_experiment(context: ExperimentContext) -> None:
    """Run an experiment. Without ``--data``, only judge its stored runs."""
    name = context.experiment.name
    table = context.settings
    directory = context.options.directory
    data = context.options.data
    if data is None:
        context.remaining = 0
    runs, at_edge = None, []
    new_seeds = _list_new_seeds(context)
    new_runs: Runs = {}
    seeds = table.get("seeds", [])
    all_seeds = _list_all_seeds(table)
    may_be_incomplete = data is None
    remaining = context.remaining
    context.progress.has_equal_units = False  # Timing takes seconds, and training up to an hour.
    with context.resumable_jobs(name, select_recorded(table), _count_runs(table)) as pool:
        work = directory / "work" / name
        scheduler = _Scheduler(table, pool, data, work, _open_shared(context), context.progress)
        if context.options.seeds:
            chosen = set(context.options.seeds)
            planned = _find_planned(context)
            for seed in sorted(chosen & planned.keys()):
                scheduler.train_planned(seed, planned[seed])
            if others := sorted(chosen - planned.keys()):
                with suppress(JobLimitError):  # Shared runs may still be missing.
                    scheduler.collect(others)
            pool.remaining = 0
            may_be_incomplete = True
        runs, at_edge = scheduler.collect(seeds), scheduler.at_edge
        if all_seeds != seeds:
            runs = scheduler.collect(all_seeds)
            seeds = all_seeds
        new_runs = scheduler.read_planned(new_seeds) if new_seeds else {}
    context.remaining = remaining
    # The planned seeds have their own total.
    planned_endings = tuple(f" seed {seed}" for seed in _find_planned(context))
    earlier = (run for job, run in pool.finished.items() if not job.endswith(planned_endings))
    context.raw[name] = {"cpu_hours": sum(run["cpu_seconds"] for run in earlier) / 3600}
    status = f"{len(pool.finished)} of at least {_count_runs(table)} runs are stored."
    for method, owner in table.get("shared", {}).items():
        status += f" Its {method} runs are those of --only {owner}."
    if runs is not None:
        context.raw[name]["precision"] = describe_precisions(table, runs)
        context.judge(runs, seeds=seeds, is_valid=not at_edge)
        if new_runs:
            runs = _add_new_seeds(context, runs, new_runs, new_seeds, is_valid=not at_edge)
        if seeds != all_seeds:
            context.caveat("fewer_seeds", name=name, used=len(seeds), planned=len(all_seeds))
        for method in at_edge:
            context.caveat("untuned", name=name, method=method)
        tabulate(context, runs)
        if table["kind"] in context.paper.figures:
            plot(context, runs)
    elif may_be_incomplete:
        context.explain_not_run(f"{status} Pass --data to continue.")
    if table["kind"] == "study" and pool.finished:
        searches = runs["nesterov"] if runs else list(pool.finished.values())
        _write_steps(directory / name / "steps.csv", searches)
    if not may_be_incomplete and (runs is None or seeds != all_seeds):
        context.unfinished = f"{name}: {status}"


def _list_new_seeds(context: ExperimentContext) -> list[int]:
    planned = (entry for id, entry in load_plan().items() if id in context.experiment.claims)
    return sorted({seed for entry in planned for seed in entry.seeds})


def _add_new_seeds(
    context: ExperimentContext, runs: Runs, new: Runs, seeds: Sequence[int], *, is_valid: bool
) -> Runs:
    """Replace the verdicts of the claims whose methods have all their new seeds, and report each part.

    Return the runs for the experiment's table and figure, which have the new ones if a claim does.
    """
    table, judged = context.settings, context.result.judged
    extensions: dict[str, Extension] = {}
    for id in context.experiment.claims:
        claim = context.paper.claims[id]
        if table["kind"] == "study":
            extension = extend_study(claim, judged[id], runs, new, is_valid=is_valid)
        else:
            extension = extend_paired(claim, judged[id], runs, new, seeds, is_valid=is_valid)
        if extension is not None:
            extensions[id] = extension
            judged[id] = extension.together
    if not extensions:
        return runs
    trained = (own for method, own in new.items() if method not in table.get("shared", {}))
    context.raw[context.experiment.name]["new_seeds"] = {
        "cpu_hours": sum(run["cpu_seconds"] for own in trained for run in own) / 3600,
        "precision": describe_precisions(table, new),
        "claims": {id: asdict(extension) for id, extension in extensions.items()},
    }
    rows = [
        (id, *(format_value(part.value) for part in (each.earlier, each.alone, each.together)))
        for id, each in extensions.items()
    ]
    context.table("new_seeds", rows, count=len(seeds))
    return pool_study(runs, new) if table["kind"] == "study" else pool_paired(runs, new)


def select_recorded(table: Settings) -> Settings:
    """Return the settings that each stored run of an experiment records."""
    return {key: value for key, value in table.items() if key != "added_seeds"}


def _list_all_seeds(table: Settings) -> list[int]:
    return [*table.get("seeds", ()), *table.get("added_seeds", ())]


def _count_runs(table: Settings) -> int:
    tuned = table.get("tuned", {})
    tuning = sum(len(r) for m, r in table.get("rates", {}).items() if m not in tuned)
    each = len(_list_all_seeds(table)) + len(table.get("links", ()))
    methods = len(table.get("methods", ())) - len(table.get("shared", ()))
    return tuning + each * methods + len(table.get("searches", ())) or 1


def _write_steps(path: Path, searches: Sequence[JobResult]) -> None:
    """Write the table that ``shoal study import`` reads, with the fresh seeds' median steps."""
    columns: list[str] = ["curve", "global_batch", "steps", "lr", "momentum"]
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, columns, extrasaction="ignore")
        writer.writeheader()
        writer.writerows({**s, "steps": round(n)} for s in searches if (n := s["steps_confirmed"]))


def tabulate(context: ExperimentContext, runs: Runs) -> None:
    """Summarize an experiment in the table of its kind. Errors are in percent."""
    kind = context.settings["kind"]
    links = list(context.settings.get("links", ()))
    if kind == "leader":
        rows = list(_list_crossings(runs, links))
    elif kind == "control":
        rows = [
            (method, model, own[0]["lr"], average_late_errors(own, model))
            for method, own in runs.items()
            for model in own[0]["curves"]
        ]
    elif kind == "study":
        rows = [
            (
                s["global_batch"],
                s["lr"],
                s["momentum"],
                f"{np.isfinite(list_fresh_steps(s)).sum()} of {len(s['steps_of_seeds'])}",
                s["steps_confirmed"],
            )
            for s in runs["nesterov"]
        ]
    else:
        keys = [title.replace(" ", "_") for title in context.paper.tables[kind]["columns"][1:]]
        rows = [(method, *(_summarize(own, key) for key in keys)) for method, own in runs.items()]
    raw = context.raw[context.experiment.name]
    hours, over = raw["cpu_hours"], f" Precision: {raw['precision']}."
    if new := raw.get("new_seeds"):
        hours += new["cpu_hours"]
        over += f" New seeds: {new['precision']}."
    if "seeds" in context.settings:
        raw["seeds"] = {method: len(own) for method, own in runs.items()}
        over = _describe_seeds(raw["seeds"]) + over
    context.table(kind, rows, [f"s at {link}" for link in links], hours=hours, over=over)


def _describe_seeds(counts: Mapping[str, int]) -> str:
    most = max(counts.values())
    if most == 1:
        return ""
    fewer = "".join(f", or {n} for {method}" for method, n in counts.items() if n < most)
    return f" Mean (standard error) of {most} seeds{fewer}."


def _summarize(runs: Sequence[JobResult], key: str) -> Any:
    if key == "steps" and key not in runs[0]:  # The last evaluation follows the last step.
        return max((step for run in runs for step, _ in run["curves"]["val"]), default=None)
    return runs[0][key] if len(runs) == 1 or key == "lr" else collect(runs, key)


def _list_crossings(runs: Runs, links: Sequence[str]) -> Iterator[tuple[Any, ...]]:
    for method, own in runs.items():
        seconds = own[0]["step_seconds"]
        for model in own[0]["curves"]:
            head = (f"{method} ({model})", own[0]["lr"], final_errors(own, model))
            for level in LEVELS:
                steps = np.array([steps_to_error(r["curves"][model], level) for r in own], float)
                if np.isnan(steps).any() or not all(map(has_finished, own)):
                    steps[:] = np.nan
                times = (format_mean_error(steps * seconds[link], 1) for link in links)
                yield (*head, level, format_mean_error(steps, 0), *times)


def plot(context: ExperimentContext, runs: Runs) -> None:
    """Plot steps against the batch size for a study, and otherwise each run's error."""
    kind = context.settings["kind"]
    (panel,) = context.figure(kind, name=context.experiment.name)
    if kind == "study":
        points = np.array(
            [(s["global_batch"], s["steps_confirmed"]) for s in runs["nesterov"]], float
        )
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
