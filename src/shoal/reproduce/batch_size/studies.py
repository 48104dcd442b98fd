"""Define, run and analyze the digits studies."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

from shoal._support.cpu import available_cpus
from shoal.study import Budget, CurveSpec, Goal, Log, ReverseLog, Space, StudySpec
from shoal.study.analysis.boundaries import RangeLocation, recenter
from shoal.study.analysis.results import StudyAnalysis, analyse, searched_parameters, settings_of
from shoal.study.analysis.tables import SearchData, StudyTables, read_study
from shoal.study.progress import StudyProgressDisplay
from shoal.study.run import run_study
from shoal.study.trials.records import SearchKey

METRIC = "val/cross_entropy_error"
GOALS = tuple(Goal(metric=METRIC, value=value) for value in (0.13, 0.15, 0.17))
SGD, HEAVY, NESTEROV = "sgd", "heavy_ball", "nesterov"
BATCHES = tuple(2**k for k in range(11))
QUICK_BATCHES = tuple(2**k for k in range(1, 9))
FULL_STEPS = 1_000

_RATES = Log(min=3e-3, max=8.0)
_MOMENTA = ReverseLog(min=0.0, max=0.99)


def _curves(*names: str) -> dict[str, CurveSpec]:
    spaces = {
        SGD: Space({"lr": _RATES}),
        HEAVY: Space({"lr": _RATES, "momentum": _MOMENTA}),
        NESTEROV: Space({"lr": _RATES, "momentum": _MOMENTA}),
    }
    return {name: CurveSpec(optimizer=name, space=spaces[name]) for name in names}  # type: ignore[arg-type]


def digits_spec(*, repeats: int = 5) -> StudySpec:
    """Define the main study: three optimizers and three goals, from B = 1 to the full batch."""
    return StudySpec(
        name="digits",
        workload="digits_mlp",
        curves=_curves(SGD, HEAVY, NESTEROV),
        global_batches=BATCHES,
        goals=GOALS,
        budget=Budget(feasible=40, draws=160, steps=40_000, kappa=3.0),
        repeats=repeats,
        seed=1811,
    )


def full_spec(*, repeats: int = 3) -> StudySpec:
    """Define the budget study: heavy ball, with every trial trained for 1,000 steps."""
    return StudySpec(
        name="digits-full",
        workload="digits_mlp",
        curves=_curves(HEAVY),
        global_batches=BATCHES,
        goals=GOALS,
        budget=Budget(feasible=40, draws=160, steps=FULL_STEPS, full=True),
        repeats=repeats,
        seed=1812,
    )


def quick_spec() -> StudySpec:
    """Define the smoke test: one small search per point, stopped at the goal."""
    return StudySpec(
        name="digits-quick",
        workload="digits_mlp",
        curves=_curves(SGD, HEAVY),
        global_batches=QUICK_BATCHES,
        goals=GOALS[:1],
        budget=Budget(feasible=20, draws=80, steps=20_000, kappa=1.0),
        repeats=1,
        seed=1813,
    )


@dataclass(frozen=True, kw_only=True)
class AnalyzedStudy:
    """A study with its measurements and analysis."""

    spec: StudySpec
    directory: Path
    tables: StudyTables
    analysis: StudyAnalysis


def run_and_analyze(spec: StudySpec, directory: Path, stream: TextIO = sys.stderr) -> AnalyzedStudy:
    """Run or resume a study and analyze it. An interrupted study keeps its measurements."""
    with StudyProgressDisplay(stream) as display:
        run_study(spec, directory, processes=available_cpus(), confirm_seeds=0, look=display.look)
    return analyze_tables(spec, directory, read_study(directory))


def analyze_tables(spec: StudySpec, directory: Path, tables: StudyTables) -> AnalyzedStudy:
    return AnalyzedStudy(
        spec=spec,
        directory=directory,
        tables=tables,
        analysis=analyse(
            tables,
            settings_of(spec, train_samples=spec.resolved.samples("train")),
            name=spec.name,
            parameters=searched_parameters(spec),
            resamples=0,
        ),
    )


def at_boundary(analysis: StudyAnalysis) -> list[tuple[str, int]]:
    """List the (curve, batch) points whose optimum for the hardest goal is at a boundary."""
    return sorted(
        place
        for place, edges in analysis.main.edges.items()
        if any(edge.place is RangeLocation.BOUNDARY for edge in edges)
    )


def recenter_spec(first: AnalyzedStudy) -> StudySpec | None:
    """Define a follow-up study with recentered ranges, or return None if none is needed.

    All curves of a study share its batch sizes, so the follow-up may repeat extra points. Only the
    boundary points are merged back.
    """
    places = at_boundary(first.analysis)
    spaces: dict[str, dict[int, Space]] = {}
    for curve, batch in places:
        space = first.spec.curves[curve].space_at(batch)
        proposal = recenter((curve, batch), space, first.analysis.main.edges[curve, batch])
        if proposal.changes:
            spaces.setdefault(curve, {})[batch] = proposal.space
    if not spaces:
        return None
    return dataclasses.replace(
        first.spec,
        name=f"{first.spec.name}-recentred",
        curves={
            name: dataclasses.replace(first.spec.curves[name], spaces=changed)
            for name, changed in spaces.items()
        },
        global_batches=tuple(sorted({b for changed in spaces.values() for b in changed})),
    )


def merge_recentered(
    first: AnalyzedStudy, again: AnalyzedStudy, places: Sequence[tuple[str, int]]
) -> AnalyzedStudy:
    """Replace the searches at ``places`` with those of the recentered study."""
    taken = set(places)

    def chosen(key: SearchKey) -> SearchData:
        source = again if (key.curve, key.global_batch) in taken else first
        return source.tables[key]

    tables = StudyTables.of([chosen(key) for key in first.spec.searches()], first.tables.spec)
    return analyze_tables(first.spec, first.directory, tables)


def mean_steps(analysis: StudyAnalysis, curve: str, goal: int = 0) -> Mapping[int, float]:
    """Return the geometric mean of S at each batch size where all searches reached the goal."""
    return {
        cell.global_batch: cell.centre
        for cell in analysis.goals[goal].cells_of(curve)
        if cell.centre is not None and not cell.censored_at and not cell.left_out
    }
