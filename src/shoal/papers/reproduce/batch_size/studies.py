"""Run and analyze the studies of the batch-size reproduction."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from shoal.papers.reproduce.context import ExperimentContext
from shoal.study import Space, StudySpec
from shoal.study.analysis.boundaries import RangeLocation, recenter
from shoal.study.analysis.results import StudyAnalysis, analyse, searched_parameters, settings_of
from shoal.study.analysis.tables import StudyTables, read_study
from shoal.study.directory import StudyDirectory
from shoal.study.execution.runner_pool import RunnersStopped
from shoal.study.progress import StudyProgressDisplay
from shoal.study.run import Running, run_study

METRIC = "val/cross_entropy_error"
SGD = "sgd"
HEAVY = "heavy_ball"
NESTEROV = "nesterov"

Point = tuple[str, int]
"""A curve and a global batch."""


@dataclass(frozen=True)
class AnalyzedStudy:
    """A study with its measurements and analysis.

    Attributes:
        recentered: The follow-up study that replaced the searches of a point.
    """

    spec: StudySpec
    directory: Path
    tables: StudyTables
    analysis: StudyAnalysis
    recentered: Mapping[Point, AnalyzedStudy] = field(default_factory=dict)


def run_searches(
    spec: StudySpec, path: Path, context: ExperimentContext, limit: int | None = None
) -> None:
    """Run or resume a study. An interrupted study keeps its measurements.

    Raises:
        RunnersStopped: It was interrupted, or ``limit`` searches are finished and others are not.
    """
    total = len(spec.searches())
    with StudyProgressDisplay(context.stream) as display:

        def look(running: Running) -> None:
            display.look(running)
            if limit is not None and limit <= (done := count_finished(spec, path)) < total:
                raise RunnersStopped(
                    f"Reached the --long-searches limit with {done} searches finished."
                )

        run_study(spec, path, processes=context.processes, confirm_seeds=0, look=look)


def count_finished(spec: StudySpec, path: Path) -> int:
    directory = StudyDirectory(path)
    return sum(directory.end_of(key) is not None for key in spec.searches())


def analyze(spec: StudySpec, directory: Path, tables: StudyTables | None = None) -> AnalyzedStudy:
    """Analyze ``tables``, by default those stored in ``directory``."""
    tables = read_study(directory) if tables is None else tables
    settings = settings_of(spec, train_samples=spec.resolved.samples("train"))
    parameters = searched_parameters(spec)
    analysis = analyse(tables, settings, name=spec.name, parameters=parameters)
    return AnalyzedStudy(spec, directory, tables, analysis)


def at_boundary(study: AnalyzedStudy) -> list[Point]:
    """List the points whose optimum for the hardest goal is at a boundary."""
    return sorted(
        point
        for point, edges in study.analysis.main.edges.items()
        if any(edge.place is RangeLocation.BOUNDARY for edge in edges)
    )


def recenter_spec(first: AnalyzedStudy) -> StudySpec | None:
    """Define a follow-up study with recentered ranges, or return None if none is needed.

    All curves of a study share its batch sizes, so the follow-up may repeat extra points. Only the
    boundary points are merged back.
    """
    spec = first.spec
    spaces: dict[str, dict[int, Space]] = {}
    for curve, batch in at_boundary(first):
        space = spec.curves[curve].space_at(batch)
        proposal = recenter((curve, batch), space, first.analysis.main.edges[curve, batch])
        if proposal.changes:
            spaces.setdefault(curve, {})[batch] = proposal.space
    if not spaces:
        return None
    curves = {name: replace(spec.curves[name], spaces=moved) for name, moved in spaces.items()}
    batches = tuple(sorted({batch for moved in spaces.values() for batch in moved}))
    return replace(spec, name=f"{spec.name}-recentred", curves=curves, global_batches=batches)


def merge_recentered(first: AnalyzedStudy, sources: Mapping[Point, AnalyzedStudy]) -> AnalyzedStudy:
    """Replace the searches of some points with those of their recentered study."""
    keys = first.spec.searches()
    chosen = [sources.get((key.curve, key.global_batch), first).tables[key] for key in keys]
    merged = analyze(first.spec, first.directory, StudyTables.of(chosen, first.tables.spec))
    return replace(merged, recentered=sources)


def mean_steps(study: AnalyzedStudy, curve: str, goal: int = 0) -> Mapping[int, float]:
    """Return the geometric mean of S at each batch size where all searches reached the goal."""
    return {
        cell.global_batch: cell.centre
        for cell in study.analysis.goals[goal].cells_of(curve)
        if cell.centre is not None and not cell.censored_at and not cell.left_out
    }
