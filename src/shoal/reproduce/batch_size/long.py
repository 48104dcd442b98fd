"""Resumable Fashion-MNIST studies with a small CNN and fully connected networks.

Each goal is 1.1 times the best validation error of a pilot (12 trials, B = 32, 16,384 samples),
rounded to two digits. The fully connected networks share one goal so that they are comparable.
Searches stop at the goal (kappa = 1), run twice, and skip the boundary check.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Any

from shoal.data import image_task
from shoal.data.fashion_mnist import DataMissing
from shoal.errors import UsageError
from shoal.reproduce.batch_size import report, studies, verdicts
from shoal.reproduce.batch_size.studies import SGD, AnalyzedStudy
from shoal.reproduce.claims import Settings
from shoal.reproduce.context import ExperimentContext
from shoal.study import StudySpec
from shoal.study.execution.runner_pool import RunnersStopped
from shoal.study.spec_file import spec_from

METRIC = "val/classification_error"
PILOT_SLACK = 1.1


def check_data(context: ExperimentContext) -> None:
    """Raise UsageError if Fashion-MNIST is unavailable."""
    try:
        image_task("fashion-mnist")
    except DataMissing as error:
        raise UsageError(f"--long needs Fashion-MNIST. {error}") from error


def define_study(settings: Settings, name: str, goal: float | None) -> StudySpec:
    """Define one of the ``studies``, or its pilot if there is no ``goal`` yet."""
    own = settings["studies"][name]
    table = {key: value for key, value in own.items() if key.startswith("workload")}
    if goal is None:
        return spec_from(table | settings["pilot"] | {"name": f"{name}-pilot"})
    table["curves"] = {curve: settings["curves"][curve] for curve in own["curves"]}
    table["goals"] = [{"metric": METRIC, "value": goal}]
    return spec_from(table | settings["study"] | {"name": name})


def derive_goal(pilot: AnalyzedStudy) -> float:
    """Derive the goal from a pilot."""
    column = pilot.tables.metric(pilot.spec.searches()[0], METRIC)
    goal = PILOT_SLACK * min(float(v) for v in column.value[column.exact] if math.isfinite(v))
    return round(goal, 1 - math.floor(math.log10(goal)))


def run_studies(context: ExperimentContext) -> dict[str, StudySpec]:
    """Run or resume the studies until they finish, are interrupted or reach the search limit.

    Returns:
        The studies whose goal is known.
    """
    directory = context.options.directory / "long"
    specs: dict[str, StudySpec] = {}
    with suppress(RunnersStopped):
        for name, own in context.settings["studies"].items():
            if own["pilot"] == name:
                pilot = define_study(context.settings, name, None)
                studies.run_searches(pilot, directory / pilot.name, context.stream)
                goal = derive_goal(studies.analyze(pilot, directory / pilot.name))
            else:
                goal = specs[own["pilot"]].goals[0].value
            spec = specs[name] = define_study(context.settings, name, goal)
            before = studies.count_finished(spec, directory / name)
            if context.remaining == 0 and before < len(spec.searches()):
                break
            limit = None if context.remaining is None else before + context.remaining
            studies.run_searches(spec, directory / name, context.stream, limit)
            if limit is not None:
                context.remaining = max(limit - studies.count_finished(spec, directory / name), 0)
    return specs


def run_long(context: ExperimentContext) -> None:
    """Run the studies and report their finished searches. C2 and C8 use only whole studies."""
    settings = context.settings
    batches = settings["study"]["global_batches"]
    specs = run_studies(context)
    main: AnalyzedStudy = context.shared["main"]
    all_fits = dict(context.shared["fits"])  # C1 covers every study that was run.
    sgd_fits = {"digits": main.analysis.main.fits.get(SGD)}
    finished = 0
    rows = []
    for name, own in settings["studies"].items():
        path = context.options.directory / "long" / name
        spec = specs.get(name)
        cells = {}
        if spec is not None and (count := studies.count_finished(spec, path)):
            finished += count
            study = studies.analyze(spec, path)
            goal = study.analysis.main
            cells = {(cell.curve, cell.global_batch): cell for cell in goal.cells}
            all_fits |= verdicts.list_fits(name, study)
            if count == len(spec.searches()):
                sgd_fits[name] = goal.fits.get(SGD)
            report.draw_steps(context.figure("fashion", name=name, goal=goal.goal)[0], study)
        for curve in own["curves"]:
            steps = [_format_searches(cells.get((curve, batch))) for batch in batches]
            rows.append((name, curve, spec and spec.goals[0].value, *steps))
    context.table("long", rows, map(str, batches))
    context.judge(all_fits, "C1", seeds=[main.spec.seed])
    context.judge(sgd_fits, seeds=[settings["study"]["seed"]])
    context.explain_not_run("too few usable fits")
    total = len(rows) * len(batches) * settings["study"]["repeats"]
    if finished < total:
        context.unfinished = f"{finished} of {total} long searches are finished."


def _format_searches(cell: Any) -> str:
    found = [*map(str, cell.steps), *(f">{end}" for end in cell.censored_at)] if cell else []
    return " ".join(found) or "-"
