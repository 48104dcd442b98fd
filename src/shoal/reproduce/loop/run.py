"""``shoal reproduce loop``: run a study, train by its advice and check the predicted time."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from shoal.reproduce.harness import (
    Experiment,
    ExperimentContext,
    ExperimentResult,
    FigureSpec,
    Paper,
)
from shoal.reproduce.jobs import JobResult, ResultCache, TrainingJob
from shoal.reproduce.loop import criteria
from shoal.reproduce.loop.criteria import ADVISED, METHODS, LoopDesign
from shoal.reproduce.loop.virtual_training import load_study, model_step_time, train_on_trace
from shoal.reproduce.plotting import PALETTE, new_figure, save_figure
from shoal.reproduce.result import ResultTable
from shoal.study import run_study
from shoal.study.advise.advice import Advice, advise_workers
from shoal.study.advise.recipe import build_training_advice
from shoal.study.advise.step_time import StepTime
from shoal.study.advise.steps import StepsPredictor, select_curve
from shoal.study.advise.timing_run import count_devices, launch_run, measure_step_times
from shoal.study.spec_file import spec_from
from shoal.study.summary import summarize_study


def _median(runs: Sequence[JobResult], key: str) -> float:
    return median(run[key] or math.inf for run in runs)


def _write_advice(
    design: LoopDesign, study: Path, predictor: StepsPredictor, step_time: StepTime, out: Path
) -> Advice:
    advice = advise_workers(predictor, step_time, design.local_batch)
    stored = build_training_advice(load_study(study), predictor, advice)
    assert stored is not None
    stored.write(out)
    return advice


def _measure(design: LoopDesign, context: ExperimentContext) -> ExperimentResult:
    study = (context.options.directory / "study").resolve()
    context.progress.log(f"Running the study. Follow it with `shoal study status {study}`.")
    spec = spec_from({**design.study, "seed": design.seed_base})
    directory = run_study(spec, study, processes=context.processes)
    predictor = select_curve(summarize_study(directory, goals=()).analysis)
    advice = _write_advice(design, study, predictor, model_step_time(design, spec), study)
    table = ResultTable(
        title="Advice for the simulated cluster",
        columns=("workers", "global batch", "lr", "steps", "seconds"),
        rows=tuple(
            (o.workers, o.global_batch, o.settings["lr"], o.steps.value, o.seconds.value)
            for o in advice.options
        ),
        note=f"{advice.headline} The policy keeps at most {advice.max_workers}.",
    )
    raw = {"design": asdict(design), "advice": asdict(advice)}
    return ExperimentResult(tables=(table,), raw=raw, data=(study, predictor, advice))


def _compare(design: LoopDesign, context: ExperimentContext) -> ExperimentResult:
    study, _, advice = context.results["study"].data
    seeds = range(design.seed_base, design.seed_base + design.seeds)
    tuning_seeds = range(seeds.stop, seeds.stop + design.tuning_seeds)
    cache = ResultCache(directory=context.options.directory / "runs", settings=asdict(design))
    total = len(METHODS) * len(seeds) + 3 * len(design.tuning_batches) * len(tuning_seeds)
    batches = {ADVISED: advice.max_workers * design.local_batch}
    tuning: dict[str, dict[int, float]] = {}
    runs: dict[str, list[JobResult]] = {}
    with context.resumable_jobs(cache, total) as pool:

        def train(method: str, batch: int, seeds: range) -> list[JobResult]:
            run = partial(train_on_trace, design, study, method, batch)
            return pool.run(
                [TrainingJob(name=f"{method} {batch} seed {s}", run=partial(run, s)) for s in seeds]
            )

        for method in METHODS[1:]:
            tuning[method] = {
                b: _median(train(method, b, tuning_seeds), "seconds") for b in design.tuning_batches
            }
            batches[method] = min(tuning[method], key=tuning[method].__getitem__)
        runs = {method: train(method, batches[method], seeds) for method in METHODS}
    if not runs:
        return ExperimentResult(unfinished=f"{len(pool.finished)} of {total} runs are finished.")
    steps, seconds, cost = (
        {method: _median(runs[method], key) for method in METHODS}
        for key in ("steps", "seconds", "worker_seconds")
    )
    reached = {m: sum(run["steps"] is not None for run in runs[m]) for m in METHODS}
    table = ResultTable(
        title=f"Medians of {len(seeds)} traces of 1 to {design.most_workers} virtual workers",
        columns=("method", "batch", "reached", "steps", "seconds", "worker-seconds"),
        rows=tuple((m, batches[m], reached[m], steps[m], seconds[m], cost[m]) for m in METHODS),
        note="The batch is the advised limit, or the tuned reference or constant batch.",
    )
    caption = "Workers held on the first trace, and the time and cost of each run."
    return ExperimentResult(
        claims=criteria.judge_trace(seconds, cost, seeds),
        tables=(table,),
        figures=(FigureSpec("trace", caption, partial(_plot, runs)),),
        raw={"tuning_seconds": tuning, "trace": runs},
    )


def _plot(runs: Mapping[str, Sequence[JobResult]], path: Path) -> None:
    figure = new_figure(10, 3.8)
    held, outcome = figure.subplots(1, 2)
    for (method, results), color in zip(runs.items(), PALETTE, strict=False):
        history = results[0]["history"]
        held.step([t for t, _ in history], [w for _, w in history], color=color)
        x, y = ([run[key] or math.nan for run in results] for key in ("seconds", "worker_seconds"))
        outcome.scatter(x, y, color=color, label=method)
    held.set(xlabel="simulated seconds", ylabel="workers", ylim=0)
    outcome.set(xlabel="simulated seconds to the goal", ylabel="worker-seconds", xlim=0, ylim=0)
    outcome.legend()
    save_figure(figure, path)


def _time_real_workers(design: LoopDesign, context: ExperimentContext) -> ExperimentResult:
    study, predictor, _ = context.results["study"].data
    most = min(2, count_devices())
    measured = measure_step_times(load_study(study), predictor, design.local_batch, most)
    step_time = StepTime(compute_seconds=0).calibrate(measured)
    context.tick("step times")
    seeds = range(design.seed_base, design.seed_base + design.real_seeds)
    script = Path(__file__).with_name("timing_worker.py")
    claims, rows, raw = [], [], {}
    with TemporaryDirectory(prefix="shoal-loop-") as name:
        advice = _write_advice(design, study, predictor, step_time, Path(name))
        for option in advice.options[:most]:
            workers, predicted = option.workers, option.seconds.value
            launch_run(Path(name, f"run-{workers}"), workers, script, name, study, *map(str, seeds))
            runs = raw[workers] = json.loads(Path(name, "times.json").read_text())
            seconds = _median(runs, "seconds")
            claims.append(criteria.judge_prediction(workers, predicted, seconds, seeds))
            rows.append((workers, option.steps.value, _median(runs, "steps"), predicted, seconds))
            context.tick(f"real workers: {workers}")
    table = ResultTable(
        title=f"Medians of {len(seeds)} seeds on real workers",
        columns=("workers", "predicted steps", "steps", "predicted seconds", "seconds"),
        rows=tuple(rows),
    )
    return ExperimentResult(
        claims=tuple(claims),
        tables=(table,),
        raw={"step_seconds": measured, "real": raw},
        reasons={criteria.PREDICTIONS[2].id: "two workers need two cores or two GPUs"},
    )


def build_paper(design: LoopDesign) -> Paper:
    """List the experiments of a design."""
    predictions = tuple(criteria.PREDICTIONS.values())
    return Paper(
        name="loop",
        title="Measure, advise, train",
        dataset="Fashion-MNIST",
        experiments=(
            Experiment("study", partial(_measure, design)),
            Experiment("trace", partial(_compare, design), (criteria.TIME, criteria.COST)),
            Experiment("real", partial(_time_real_workers, design), predictions, ticks=3),
        ),
        caveats=(
            "On the trace, training is real and time is simulated, with the step time that the advice "
            "assumes. Resizes take no time, and the study's cost is not counted.",
            "Real times exclude startup and evaluation, and need an otherwise idle machine.",
        ),
        choices=(
            f"A local batch of {design.local_batch} takes {design.compute_seconds:g} s, plus a ring "
            f"all-reduce over {design.link}. Availability changes every {design.change_seconds:g} s.",
            "Baselines use the study's learning rates, are tuned on separate seeds, and hold every "
            "available worker. A released worker is charged for one step.",
        ),
    )
