"""Resumable Fashion-MNIST studies with a small CNN and fully connected networks.

Each goal is 1.1 times the best validation error of a pilot (12 trials, B = 32, 16,384 samples),
rounded to two digits. The fully connected networks share one goal so that they are comparable.
Searches stop at the goal (kappa = 1), run twice, and skip the boundary check.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TextIO

from shoal._support.cpu import available_cpus
from shoal.errors import UsageError
from shoal.reproduce.batch_size import criteria
from shoal.reproduce.batch_size.studies import HEAVY, SGD, AnalyzedStudy, analyze_tables
from shoal.reproduce.batch_size.verdicts import judge_sizes, judge_spread
from shoal.reproduce.harness import (
    ExperimentContext,
)
from shoal.reproduce.result import ClaimResult, ResultTable
from shoal.study import Budget, CurveSpec, Goal, Grid, Log, ReverseLog, Space, StudySpec
from shoal.study.analysis.fit import TradeoffFit
from shoal.study.analysis.tables import read_study
from shoal.study.directory import StudyDirectory
from shoal.study.execution.runner_pool import RunnersStopped
from shoal.study.progress import StudyProgressDisplay
from shoal.study.run import Running, run_study

METRIC = "val/classification_error"
BATCHES = tuple(2**k for k in range(2, 11))
PILOT_BATCH, PILOT_STEPS, PILOT_TRIALS = 32, 512, 12
PILOT_SLACK = 1.1
QUARTER = 13_750
SEED = 1814

_RATES = Log(min=1e-3, max=2.0)
_MOMENTA = ReverseLog(min=0.0, max=0.99)


@dataclass(frozen=True, kw_only=True)
class FashionStudy:
    """One Fashion-MNIST study. ``pilot`` names the study whose pilot sets its goal."""

    name: str
    workload: str
    parameters: Mapping[str, object] = field(default_factory=dict[str, object])
    curves: Sequence[str] = (SGD,)
    pilot: str


_FC = "fc_128x3"
STUDIES = (  # the fast ones come first and suffice for C2 and C8
    FashionStudy(name=_FC, workload="fashion_fc_128x3", pilot=_FC),
    FashionStudy(
        name="fc_128x3_quarter",
        workload="fashion_fc_128x3",
        parameters={"train_samples": QUARTER},
        pilot=_FC,
    ),
    FashionStudy(name="fc_64x3", workload="fashion_fc_64x3", pilot=_FC),
    FashionStudy(name="fc_256x3", workload="fashion_fc_256x3", pilot=_FC),
    FashionStudy(name="cnn", workload="fashion_cnn", curves=(SGD, HEAVY), pilot="cnn"),
)
SEARCHES = 2 * len(BATCHES) * sum(len(study.curves) for study in STUDIES)


@dataclass(frozen=True, kw_only=True)
class FashionStudyResults:
    """The analysis, goal and number of finished searches of each started study."""

    studies: Mapping[str, AnalyzedStudy]
    goals: Mapping[str, float]
    finished: Mapping[str, int]

    @property
    def is_complete(self) -> bool:
        """Whether every search is finished."""
        return sum(self.finished.values()) == SEARCHES


def _curve(name: str) -> CurveSpec:
    if name == SGD:
        return CurveSpec(optimizer="sgd", space=Space({"lr": _RATES}))
    return CurveSpec(optimizer="heavy_ball", space=Space({"lr": _RATES, "momentum": _MOMENTA}))


def pilot_spec(study: FashionStudy) -> StudySpec:
    """Define a pilot that is evaluated each time the step count doubles."""
    return StudySpec(
        name=f"{study.name}-pilot",
        workload=study.workload,
        workload_parameters=study.parameters,
        curves={SGD: _curve(SGD)},
        global_batches=(PILOT_BATCH,),
        goals=(Goal(metric=METRIC, value=1e-6),),
        budget=Budget(feasible=PILOT_TRIALS, draws=60, steps=PILOT_STEPS, full=True),
        grid=Grid(ratio=2.0),
        repeats=1,
        seed=SEED,
    )


def derive_goal(pilot: AnalyzedStudy) -> float:
    """Derive the goal from a pilot."""
    column = pilot.tables.metric(pilot.spec.searches()[0], METRIC)
    finite = column.value[column.exact]
    least = min(float(v) for v in finite if math.isfinite(v))
    digits = 1 - math.floor(math.log10(least * PILOT_SLACK))
    return round(least * PILOT_SLACK, digits)


def long_spec(study: FashionStudy, goal: float) -> StudySpec:
    return StudySpec(
        name=study.name,
        workload=study.workload,
        workload_parameters=study.parameters,
        curves={name: _curve(name) for name in study.curves},
        global_batches=BATCHES,
        goals=(Goal(metric=METRIC, value=goal),),
        budget=Budget(feasible=20, draws=80, steps=20_000, kappa=1.0),
        repeats=2,
        seed=SEED + 1,
    )


def run_long(context: ExperimentContext) -> FashionStudyResults:
    """Run or resume the studies until they finish, are interrupted or reach the search limit."""
    directory, stream = context.options.directory / "long", context.stream
    goals: dict[str, float] = {}
    left = context.remaining
    try:
        for study in STUDIES:
            goals[study.name] = _goal(directory, study, goals, stream)
            spec = long_spec(study, goals[study.name])
            path = directory / study.name
            before = _finished(path, spec)
            if left is not None and left <= 0 and before < len(spec.searches()):
                break
            _run_limited(spec, path, stream, None if left is None else before + left)
            if left is not None:
                left -= _finished(path, spec) - before
    except RunnersStopped:
        pass
    context.remaining = None if left is None else max(left, 0)
    return load_results(directory, goals)


def load_results(directory: Path, goals: Mapping[str, float]) -> FashionStudyResults:
    """Load the finished searches of the studies whose goal is known."""
    studies: dict[str, AnalyzedStudy] = {}
    finished: dict[str, int] = {}
    for study in STUDIES:
        if study.name not in goals:
            continue
        spec, path = long_spec(study, goals[study.name]), directory / study.name
        finished[study.name] = _finished(path, spec)
        if finished[study.name]:
            studies[study.name] = analyze_tables(spec, path, read_study(path))
    return FashionStudyResults(studies=studies, goals=dict(goals), finished=finished)


def _goal(
    directory: Path, study: FashionStudy, known: Mapping[str, float], stream: TextIO
) -> float:
    if study.pilot in known:
        return known[study.pilot]
    own = next(one for one in STUDIES if one.name == study.pilot)
    spec, path = pilot_spec(own), directory / f"{own.name}-pilot"
    _run_limited(spec, path, stream, None)
    return derive_goal(analyze_tables(spec, path, read_study(path)))


def _run_limited(spec: StudySpec, path: Path, stream: TextIO, limit: int | None) -> None:
    directory = StudyDirectory(path)
    with StudyProgressDisplay(stream) as display:

        def look(running: Running) -> None:
            display.look(running)
            done = sum(directory.end_of(key) is not None for key in spec.searches())
            if limit is not None and limit <= done < len(spec.searches()):
                raise RunnersStopped(
                    f"Reached the --long-searches limit with {done} searches finished."
                )

        run_study(spec, path, processes=available_cpus(), confirm_seeds=0, look=look)


def _finished(path: Path, spec: StudySpec) -> int:
    directory = StudyDirectory(path)
    return sum(directory.end_of(key) is not None for key in spec.searches())


def check_data() -> None:
    """Raise UsageError if Fashion-MNIST is unavailable."""
    from shoal.data.fashion_mnist import DataMissing
    from shoal.data.image_tasks import image_task

    try:
        image_task("fashion-mnist")
    except DataMissing as error:
        raise UsageError(f"--long needs Fashion-MNIST. {error}") from error


def get_sgd_fit(long: FashionStudyResults, name: str) -> TradeoffFit | None:
    """Return a study's SGD fit, or None if the study is unfinished."""
    study = long.studies.get(name)
    if study is None or long.finished.get(name, 0) < len(study.spec.searches()):
        return None
    return study.analysis.main.fits.get(SGD)


def judge_long(
    long: FashionStudyResults | None, digits: TradeoffFit | None
) -> tuple[ClaimResult, ClaimResult]:
    """Judge C2 and C8 if the studies that they need are finished."""
    if long is None:
        return criteria.C2.not_run(), criteria.C8.not_run()
    fits = {"digits": digits} | {study.name: get_sgd_fit(long, study.name) for study in STUDIES}
    names = (_FC, "fc_128x3_quarter", "fc_64x3", "fc_256x3")
    whole, quarter, narrow, wide = (fits[name] for name in names)
    return (
        judge_spread(fits, (SEED + 1,)),
        judge_sizes(whole, quarter, narrow, wide, (SEED + 1,)),
    )


def build_table(long: FashionStudyResults) -> ResultTable:
    """Tabulate S for both repeats of each point."""
    rows: list[tuple[str | float | int | None, ...]] = []
    for study in STUDIES:
        analysis = long.studies[study.name].analysis if study.name in long.studies else None
        for curve in study.curves:
            cells = {c.global_batch: c for c in analysis.main.cells_of(curve)} if analysis else {}
            columns: list[str] = []
            for batch in BATCHES:
                cell = cells.get(batch)
                steps = [str(s) for s in cell.steps] if cell else []
                steps += [f">{end}" for end in cell.censored_at] if cell else []
                columns.append(" ".join(steps) or "-")
            rows.append((study.name, curve, long.goals.get(study.name), *columns))
    return ResultTable(
        title="Fashion-MNIST: steps to the goal, each of two searches",
        columns=("workload", "optimizer", "goal", *(str(b) for b in BATCHES)),
        rows=tuple(rows),
        note=(
            "20 feasible trials per search, kappa 1, goals from the pilot. '-' marks an "
            "unfinished search; run the same command again. '>' marks a search that had not "
            "reached the goal by that step."
        ),
    )
