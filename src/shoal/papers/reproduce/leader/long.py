"""L1-L3 and G1-G3: resumable runs with a small CNN on Fashion-MNIST. Times are simulated."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any

from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.jobs import JobResult
from shoal.papers.reproduce.leader import comparison
from shoal.papers.reproduce.leader.comparison import (
    ComparisonSettings,
    MethodComparison,
    RunMetrics,
)
from shoal.papers.reproduce.leader.methods import (
    CONTROL,
    LOCAL,
    LSGD,
    OUTPUT_MODEL,
    MethodConfig,
    make_case,
)
from shoal.papers.reproduce.leader.training import collect_errors, count_model_bytes, evaluate_model
from shoal.papers.reproduce.paper import Measurement, Settings
from shoal.papers.reproduce.runs import Runs, RunTable, collect, time_run
from shoal.papers.reproduce.statistics import estimate
from shoal.papers.simulation.config import SimulationConfig
from shoal.papers.simulation.faults import WorkerFault
from shoal.scaling import schedules
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Workload
from shoal.sync.registry import by_name
from shoal.sync.traffic import SCORE_BYTES

METHODS = tuple(OUTPUT_MODEL)
FAULTY_WORKER = 3
_STORED = ("errors", "steps", "rounds", "bytes", "curve")


@cache
def load_images(validation_samples: int) -> Workload:
    """Load the workload. Raises DataMissing if Fashion-MNIST is unavailable."""
    return load_workload("fashion_cnn", {"val_samples": validation_samples})


def check_data(context: ExperimentContext) -> None:
    load_images(context.settings["training"]["validation_samples"])


def read_settings(training: Settings) -> ComparisonSettings:
    """Evaluate once per longest round, so that all curves share their evaluation points."""
    longest = max(training["workers"]) * max(training["periods"]) * training["local_batch"]
    grid = ("workers", "periods", "local_batch", "rates", "extensions", "seeds")
    return ComparisonSettings(
        samples=training["rounds"] * longest,
        evaluate_every=longest,
        tuning_seeds=[training["tuning_seed"]],
        **{key: training[key] for key in grid},
    )


def make_setup(training: Settings, case: MethodConfig, lr: float, seed: int) -> SimulationConfig:
    if case.method == CONTROL:
        case = case._replace(tau=max(training["periods"]))
    workload = load_images(training["validation_samples"])
    return comparison.make_setup(read_settings(training), workload, case, lr, seed)


def run_final(training: Settings, case: MethodConfig, lr: float, seed: int) -> JobResult:
    """Train at the tuned rate and return the test errors, validation curve and traffic."""
    setup = replace(make_setup(training, case, lr, seed), models=("leader", "mean", "center"))
    every = read_settings(training).evaluate_every
    run = comparison.measure_run(replace(setup, evaluate_every_samples=every))
    return {"lr": lr, "virtual_seconds": run.seconds} | {key: getattr(run, key) for key in _STORED}


def run_long(context: ExperimentContext) -> None:
    """Tune and train every method, and summarize the finished runs even if interrupted."""
    training = context.settings["training"]
    settings = read_settings(training)
    workload = load_images(training["validation_samples"])
    size = count_model_bytes(workload)
    key = {k: v for k, v in training.items() if k not in ("seeds", "rates", "extensions")}
    key |= {"train": workload.samples("train"), "message": size}
    cases = len(settings.list_cases(METHODS))
    total = cases * (len(settings.rates) + len(settings.seeds))  # Unless the grid is extended.
    tuned = None
    with context.resumable_jobs("long", key, total) as pool:
        finals = RunTable(pool, partial(time_run, run_final, training), comparison.FINAL_NAME)
        trial = partial(time_run, comparison.run_trial, partial(make_setup, training))
        tuned = comparison.tune_cases(pool, trial, settings, METHODS)
        total = cases * (tuned.trials + len(settings.seeds))
        finals.compare(tuned.best, settings.seeds)
    raw = context.raw["long"] = {}
    if tuned is None or len(pool.finished) < total:
        context.unfinished = f"{len(pool.finished)} of at least {total} long runs are finished."
    if tuned is None:
        return
    found: dict[MethodConfig, list[RunMetrics]] = {case: [] for case in tuned.best}
    for case, lr in tuned.best.items():
        for seed, values in finals.finished(case, lr, settings.seeds).items():
            raw[f"{case} seed {seed}"] = values
            stored = {name: values[name] for name in _STORED}
            found[case].append(RunMetrics(seconds=values["virtual_seconds"], **stored))
    runs = {m: {cell: found[make_case(m, *cell)] for cell in settings.cells} for m in METHODS}
    results = MethodComparison(settings, size, tuned, runs)
    if not context.unfinished:
        context.judge(results, seeds=settings.seeds)
    _report(context, results)


def _report(context: ExperimentContext, results: MethodComparison) -> None:
    tuned = results.tuned
    rows = []
    for p, tau, method, runs in results.rows():
        costs = _list_costs(runs, OUTPUT_MODEL[method], context.settings["target_percent"])
        rows.append(
            (p, tau, method, tuned.best[make_case(method, p, tau)], *collect_errors(runs), *costs)
        )
    context.table("long", rows, seeds=results.settings.seeds, trials=tuned.trials)
    rates = sorted(next(iter(tuned.scores.values())))
    rows = [(str(case), *(100 * own[lr][0] for lr in rates)) for case, own in tuned.scores.items()]
    context.table("tuning", rows, [(f"{lr:g}", "{:.1f}") for lr in rates])
    for p, tau in results.settings.cells:
        if any(by_cell[p, tau] for by_cell in results.runs.values()):
            results.draw_curves(context.figure("fashion", p=p, tau=tau), (p, tau))
    if tuned.at_edge:
        context.caveat("edges", where="Fashion-MNIST", cases=", ".join(map(str, tuned.at_edge)))


def _list_costs(runs: Sequence[RunMetrics], model: str, target: float) -> list[list[float]]:
    """Return the samples, bytes and seconds to the target error of the runs that reached it."""
    curves = [comparison.read_curve(run, model) for run in runs]
    reached = [curve[curve[:, 3] <= target] for curve in curves]
    return [[points[0, axis] for points in reached if len(points)] for axis in range(3)]


def measure_largest_fleet(results: MethodComparison, rivals: list[str]) -> Measurement:
    """L2: the test error of LSGD's mean minus that of each rival's, averaged over the periods."""
    cells = [(max(results.settings.workers), tau) for tau in results.settings.periods]
    value: dict[str, Any] = {"optima_inside": float(not results.tuned.at_edge)}
    for rival in rivals:
        found = estimate(results.differences(LSGD, rival, cells, "mean").mean(axis=0))
        value |= {f"less {rival}, points": found.mean, f"less {rival}, standard error": found.error}
        value[f"_{rival}"] = found
    return value


def measure_bytes(results: MethodComparison, share: float) -> Measurement:
    """L3: whether LSGD sends the predicted bytes, and at most ``share`` of Local SGD's plus scores."""
    holds = results.has_exact_bytes(LSGD)
    largest = 0.0
    for (p, tau), runs in results.runs[LSGD].items():
        for run, other in zip(runs, results.runs[LOCAL][p, tau], strict=True):
            holds &= run.bytes <= share * other.bytes + run.rounds * SCORE_BYTES * p * (p - 1)
            largest = max(largest, run.bytes / other.bytes)
    return {"largest_share_of_local_sgd": largest, "as_the_formula_says": float(holds)}


def train_variant(training: Settings, method: Settings, lr: float, seed: int) -> JobResult:
    """Train under the method's own ``rule``, with the ``faults`` of one worker, and test its ``model``."""
    setup = make_setup(training, MethodConfig(CONTROL, method["workers"]), lr, seed)
    faults = tuple(WorkerFault(**fault) for fault in method.get("faults", ()))
    setup = replace(
        setup,
        rule=by_name(**method["rule"]),
        faults={FAULTY_WORKER: faults} if faults else {},
        schedule=schedules.linear_decay() if method.get("decays") else None,
    )
    return evaluate_model(setup, method.get("model", "center"))


def measure_excess(runs: Runs, method: str, baseline: str, workers: list[int]) -> Measurement:
    """G1-G3: a method's mean test error minus the baseline's, at each worker count."""
    errors = {name: collect(own, "error") for name, own in runs.items()}
    gaps = {p: errors[f"{method} p {p}"] - errors[f"{baseline} p {p}"] for p in workers}
    return {f"p {p}": float(gap.mean()) for p, gap in gaps.items()}
