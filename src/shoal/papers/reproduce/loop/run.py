"""``shoal reproduce loop``: run a study, train by its advice and check the predicted time."""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict
from functools import cache, partial
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from torch import nn

from shoal.distributed.virtual import VirtualWorld
from shoal.errors import DivergedError
from shoal.fleet.init import init
from shoal.papers.advice.recipe import build_training_advice
from shoal.papers.advice.timing_run import count_devices, launch_run, measure_step_times
from shoal.papers.recipes.training import create_optimizer
from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.jobs import JobResult
from shoal.papers.reproduce.paper import Measurement, Settings
from shoal.papers.reproduce.runs import RunTable, collect
from shoal.scaling import Dynamic, Linear, Measured
from shoal.scaling.measured import interpolate_lr
from shoal.study import run_study
from shoal.study.advise.advice import Advice, advise_workers
from shoal.study.advise.step_time import StepTime
from shoal.study.advise.steps import select_curve
from shoal.study.spec import StudySpec
from shoal.study.spec_file import open_study, spec_from
from shoal.study.summary import summarize_study


@cache
def load_study(study: Path) -> StudySpec:
    """Open a study once per process, so that its data is loaded once."""
    return open_study(study)[1]


def has_reached_goal(spec: StudySpec, model: nn.Module, step: int) -> bool:
    """Test the goal as the study does, only at the steps of its grid."""
    split, _, metric = spec.hardest_goal.metric.partition("/")
    return (
        step in spec.grid and spec.resolved.evaluate(model, split)[metric] < spec.hardest_goal.value
    )


def model_step_time(design: Settings, spec: StudySpec) -> StepTime:
    size = sum(p.nbytes for p in spec.resolved.build(0).parameters())
    return StepTime(compute_seconds=design["compute_seconds"]).with_link(design["link"], size)


def train_on_trace(
    design: Settings, study: Path, method: str, batch: int, seed: int
) -> dict[str, object]:
    """Return the simulated time and cost to the goal, which are None if the run missed it.

    A baseline takes the study's learning rate at ``batch``, its reference or constant batch.
    """
    spec, rule = load_study(study), Measured(study)
    workload, advice, step_time = spec.resolved, rule.advice, model_step_time(design, spec)
    options: dict[str, Any] = {
        "advised": {"scaling": rule, "batch_policy": "advised"},
        "dynamic": {"scaling": Dynamic(reference_batch=batch)},
        "linear": {"scaling": Linear(reference_batch=batch)},
        "constant": {"batch_policy": f"constant:{batch}"},
    }[method]
    settings = dict(advice.optimizer)
    if method != "advised":
        effective = interpolate_lr(advice.global_batches, advice.effective_lrs, batch)
        settings["lr"] = effective * (1 - settings.get("momentum", 0.0))

    def count_available(period: int) -> int:
        return Random(f"{seed} {period}").randint(1, design["most_workers"])

    model, world = workload.build(seed), VirtualWorld(count_available(0))
    optimizer = create_optimizer(model, **settings)
    seconds, cost, period, passes = 0.0, 0.0, 0, 0
    history: list[tuple[float, int]] = []
    result: dict[str, object] = {"seconds": None, "worker_seconds": None, "steps": None}
    with ExitStack() as stack, suppress(DivergedError):
        log = logging.getLogger("shoal.fleet.recorder")  # It warns of every resize.
        stack.callback(log.setLevel, log.level)
        log.setLevel(logging.ERROR)
        fleet = stack.enter_context(
            init(model, optimizer, world=world, seed=seed, device="cpu", **options)
        )
        for samples in fleet.steps(
            workload.dataset("train"),
            max_steps=math.ceil(design["limit_seconds"] / design["compute_seconds"]),
            local_batch=design["local_batch"],
            drop_last=True,
        ):
            workers, passes = fleet.workers, passes + 1
            fleet.backward(workload.batch_loss(model, samples)[0])
            if not fleet.step():
                continue
            taken = math.ceil(passes / workers) * step_time.compute_seconds
            taken += step_time.communication_seconds(workers)
            seconds, cost, passes = seconds + taken, cost + workers * taken, 0
            history.append((seconds, workers))
            if seconds > design["limit_seconds"]:
                fleet.stop()
            elif has_reached_goal(spec, model, fleet.step_count):
                result = {"seconds": seconds, "worker_seconds": cost, "steps": fleet.step_count}
                fleet.stop()
            elif (now := int(seconds / design["change_seconds"])) != period:
                period = now
                world.resize(count_available(period))
    return {**result, "history": history}


BASELINES = ("dynamic", "linear", "constant")


def _median(runs: Sequence[JobResult], key: str) -> float:
    """A missed goal counts as infinite."""
    return median(run[key] or math.inf for run in runs)


def _write_advice(context: ExperimentContext, step_time: StepTime, out: Path) -> Advice:
    predictor = context.shared["predictor"]
    advice = advise_workers(predictor, step_time, context.settings["local_batch"])
    stored = build_training_advice(load_study(context.shared["study"]), predictor, advice)
    assert stored is not None
    stored.write(out)
    return advice


def measure_study(context: ExperimentContext) -> None:
    """Run the study and advise on the simulated cluster. ``--seed-base`` changes the design."""
    design = context.raw["design"] = dict(context.settings)
    if context.options.seed_base is not None:
        design["seed_base"] = context.options.seed_base
    study = context.shared["study"] = (context.options.directory / "study").resolve()
    context.progress.log(f"Running the study. Follow it with `shoal study status {study}`.")
    spec = spec_from({**design["study"], "seed": design["seed_base"]})
    directory = run_study(spec, study, processes=context.processes)
    context.shared["predictor"] = select_curve(summarize_study(directory, goals=()).analysis)
    advice = _write_advice(context, model_step_time(design, spec), study)
    context.raw["advice"] = asdict(advice)
    rows = [
        (o.workers, o.global_batch, o.settings["lr"], o.steps.value, o.seconds.value)
        for o in advice.options
    ]
    context.table("advice", rows, advice=advice)


def compare_on_traces(context: ExperimentContext) -> None:
    """Tune each baseline's batch, then train all methods on the same traces of availability."""
    design = context.raw["design"]
    seeds = range(design["seed_base"], design["seed_base"] + design["seeds"])
    tuning_seeds = range(seeds.stop, seeds.stop + design["tuning_seeds"])
    candidates = design["tuning_batches"]
    total = len(seeds) + len(BASELINES) * (len(seeds) + len(candidates) * len(tuning_seeds))
    batches = {"advised": context.raw["advice"]["max_workers"] * design["local_batch"]}
    tuning: dict[str, dict[int, float]] = {}
    runs = {}
    with context.resumable_jobs("runs", design, total) as pool:
        # The batch takes the place of the learning rate as the setting that is tuned.
        train = partial(train_on_trace, design, context.shared["study"])
        table = RunTable(pool, train, "{method} {lr} seed {seed}")
        for method in BASELINES:
            trials = table.run([(method, batch) for batch in candidates], tuning_seeds)
            seconds = [_median(own, "seconds") for own in trials]
            tuning[method] = dict(zip(candidates, seconds, strict=True))
            batches[method] = candidates[seconds.index(min(seconds))]
        runs = table.compare(batches, seeds)
    if not runs:
        context.unfinished = f"{len(pool.finished)} of {total} runs are finished."
        return
    held, outcome = context.figure("trace")
    medians: dict[str, dict[str, float]] = {}
    rows = []
    for method, own in runs.items():
        medians[method] = {key: _median(own, key) for key in ("steps", "seconds", "worker_seconds")}
        reached = sum(run["steps"] is not None for run in own)
        rows.append((method, batches[method], reached, *medians[method].values()))
        held.plot(own[0]["history"], drawstyle="steps-pre", label=method)
        outcome.add("scatter", collect(own, "seconds"), collect(own, "worker_seconds"))
    held.add("set_ylim", 0)
    outcome.add("set", xlim=0, ylim=0)
    context.table("trace", rows, count=len(seeds))
    context.judge(medians, seeds=seeds)
    context.raw |= {"tuning_seconds": tuning, "trace": runs}


def time_real_workers(context: ExperimentContext) -> None:
    """Calibrate the step time, then time the advice on one and on two real workers."""
    design = context.raw["design"]
    study = context.shared["study"]
    most = min(2, count_devices())
    predictor = context.shared["predictor"]
    measured = measure_step_times(load_study(study), predictor, design["local_batch"], most)
    context.tick("step times")
    seeds = range(design["seed_base"], design["seed_base"] + design["real_seeds"])
    script = Path(__file__).with_name("timing_worker.py")
    context.raw |= {"step_seconds": measured, "real": {}}
    rows = []
    with TemporaryDirectory(prefix="shoal-loop-") as name:
        advice = _write_advice(context, StepTime(compute_seconds=0).calibrate(measured), Path(name))
        for option, claim in zip(advice.options[:most], context.experiment.claims, strict=False):
            workers = option.workers
            launch_run(Path(name, f"run-{workers}"), workers, script, name, study, *map(str, seeds))
            runs = context.raw["real"][workers] = json.loads(Path(name, "times.json").read_text())
            seconds = (option.seconds.value, _median(runs, "seconds"))
            context.judge(seconds, claim, seeds=seeds)
            rows.append((workers, option.steps.value, _median(runs, "steps"), *seconds))
            context.tick(f"real workers: {workers}")
    context.table("real", rows, count=len(seeds))
    context.explain_not_run("two workers need two cores or two GPUs")


def measure_ratio(pair: tuple[float, float]) -> Measurement:
    """Divide a value by its baseline. A baseline that missed the goal supports no claim."""
    value, baseline = pair
    return {"value": value / baseline if math.isfinite(baseline) else math.nan}


def measure_advice(
    medians: Mapping[str, Mapping[str, float]], key: str, baselines: list[str]
) -> Measurement:
    """Divide a median of the advised runs by the best of the baselines'."""
    return measure_ratio((medians["advised"][key], min(medians[m][key] for m in baselines)))
