"""Analyze study and archive directories, and summarize their findings and warnings."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from shoal.errors import UsageError
from shoal.study.analysis.boundaries import RangeLocation
from shoal.study.analysis.fit import TradeoffFit
from shoal.study.analysis.noise_scale import NoiseScale, noise_scale_of_winner
from shoal.study.analysis.regimes import ScalingRegimes
from shoal.study.analysis.results import (
    GoalAnalysis,
    StudyAnalysis,
    analyse,
    searched_parameters,
    settings_of,
)
from shoal.study.analysis.steps_to_result import FEW_STEPS
from shoal.study.analysis.tables import read_study
from shoal.study.archive.imported import analyse_archive, archived_studies
from shoal.study.directory import StudyDirectory
from shoal.study.execution.extension import FinishedSearches
from shoal.study.spec import StudySpec
from shoal.study.spec_file import open_study
from shoal.study.storage.store import compact
from shoal.study.storage.user_results import BATCH_DOUBT, STEP_DOUBT
from shoal.study.trials.records import TABLE_GOAL, Goal, SearchKey


@dataclass(frozen=True)
class StudySummary:
    """A study's analysis with its warnings. ``done`` of its ``searches`` are finished."""

    directory: Path
    analysis: StudyAnalysis
    searches: int
    done: int
    warnings: tuple[str, ...]
    noise_scales: Mapping[str, NoiseScale] | None = None

    @property
    def not_to_be_used(self) -> bool:
        """Whether an optimum is at a boundary, which makes the result unreliable."""
        return bool(self.analysis.main.at_boundary)

    def lines(self, report: Path) -> list[str]:
        """Format the findings, the warnings and the report's path as lines of text."""
        messages: list[str] = []
        for goal in self.analysis.goals:
            head = goal.goal.describe()
            for curve, (lead, uncertainty) in goal.findings.items():
                messages += [f"{curve}, {head}: {lead}", f"  {uncertainty}"]
        if self.done < self.searches:
            messages.append(
                f"{self.done} of {self.searches} searches are finished, so these results may "
                "change."
            )
        return [*messages, *self.warnings, str(report)]

    def to_dict(self, report: Path) -> dict[str, object]:
        """Convert to a JSON document that includes the report's path."""
        return {
            "study": self.analysis.name,
            "directory": str(self.directory),
            "report": str(report),
            "searches": self.searches,
            "done": self.done,
            "warnings": list(self.warnings),
            "not_to_be_used": self.not_to_be_used,
            "goals": list(map(_describe_goal, self.analysis.goals)),
        }


def _describe_goal(goal: GoalAnalysis) -> dict[str, object]:
    names = ("curve", "global_batch", "repeat", "reach", "steps", "censored_at", "steps_confirmed")
    names += ("winner", "lr", "momentum", "flags")
    return {
        "metric": goal.goal.metric,
        "value": goal.goal.value,
        "findings": goal.findings,
        "fits": {c: fit and _describe_fit(fit, goal.regimes[c]) for c, fit in goal.fits.items()},
        "points": [{name: getattr(row, name) for name in names} for row in goal.rows],
    }


def _describe_fit(fit: TradeoffFit, regimes: ScalingRegimes) -> dict[str, object]:
    """Convert a fit to JSON. An estimate is ``[value, low, high]``, with None for infinity."""

    def listed(*values: float) -> list[float | None]:
        return [value if math.isfinite(value) else None for value in values]

    estimates = {"s_min": fit.s_min, "b_crit": fit.b_crit, "e_min": fit.e_min}
    limits = {
        "perfect_scaling_to": regimes.perfect_to,
        "diminishing_returns_to": regimes.worth_to,
        "no_gain_beyond": regimes.nothing_beyond,
    }
    return {
        **{name: listed(e.value, *e.profile) for name, e in estimates.items()},
        **{name: limit and listed(limit.value, *limit.interval) for name, limit in limits.items()},
        "is_usable": fit.is_usable,
        "rms_log_residual": fit.rms,
        "lack_of_fit_p": fit.lack_of_fit and fit.lack_of_fit.p_value,
    }


def summarize_study(
    directory: StudyDirectory, *, goals: Sequence[Goal] = (), noise_scale: bool = False
) -> StudySummary:
    """Compact a study's journals and analyze them.

    Args:
        goals: Replacement goals between the study's easiest and hardest.
        noise_scale: Also replay a winner of each plain SGD curve. This loads the workload.

    Raises:
        UsageError: There are no measurements, or an optional dependency is missing.
    """
    compact(directory.path)
    directory, spec, analysis = load_analysis(directory.path, goals=goals)
    scales = noise_scales(spec, analysis) if noise_scale else None
    keys = spec.searches()
    finished = FinishedSearches(directory, spec)
    ends = {key: end for key in keys if (end := finished.end_of(key)) is not None}
    warnings = (
        *check_searches(ends),
        *check_reliability(analysis),
        *check_missing_rows(ends, analysis),
    )
    return StudySummary(directory.path, analysis, len(keys), len(ends), warnings, scales)


def noise_scales(spec: StudySpec, analysis: StudyAnalysis) -> dict[str, NoiseScale]:
    """Measure the noise scale of each plain SGD curve at the batch size nearest B_crit.

    Raises:
        UsageError: No such curve reached the first goal.
    """
    found: dict[str, NoiseScale] = {}
    for name, curve in spec.curves.items():
        reached = [s for s in analysis.main.winners_of(name) if s.steps]
        if curve.stacked_kind != "sgd" or not reached:
            continue
        fit = analysis.main.fits.get(name)
        at = fit.b_crit.value if fit is not None and fit.b_crit.value > 0 else 1.0
        nearest = min(reached, key=lambda s: (abs(math.log(s.key.global_batch / at)), s.key.repeat))
        found[name] = noise_scale_of_winner(spec.resolved, curve, nearest)
    if not found:
        raise UsageError(
            "The noise scale needs a curve of plain sgd that reached the first goal. Add "
            "[curves.sgd] or omit --noise-scale."
        )
    return found


def summarize_archive(directory: Path, *, study: str | None = None, **options: Any) -> StudySummary:
    """Summarize an imported study. The arguments are those of :func:`analyse_archive`."""
    analysis = analyse_archive(directory, study, **options)
    searches = len(analysis.main.summaries)
    short = [
        f"{summary.key}: short: {summary.result.feasible} complete trials of the "
        f"{summary.feasible} required. The search is excluded."
        for summary in analysis.main.summaries
        if summary.is_short
    ]
    unused = sum(
        not trial.is_feasible and trial.has_crossed
        for summary in analysis.main.summaries
        for trial in summary.trials
        if not summary.is_short and (summary.steps is None or (trial.crossing or 0) < summary.steps)
    )
    if unused and options.get("trials") is None and analysis.main.goal != TABLE_GOAL:
        short.append(
            f"{unused} faster trials are not counted: each search uses its first "
            f"{analysis.settings.budget.feasible} complete trials. Change that with --trials."
        )
    counts = [s.result.feasible for s in analysis.main.summaries if not s.is_short]
    if analysis.settings.counts_all_trials and min(counts) < max(counts):
        fewest = {
            s.key.global_batch for s in analysis.main.summaries if s.result.feasible == min(counts)
        }
        short.append(
            f"The sweep is uneven: batch {', '.join(map(str, sorted(fewest)))} has {min(counts)} of "
            f"up to {max(counts)} runs, so its steps may be too high. Add runs there, or use the "
            "same number everywhere with --trials."
        )
    report = json.loads((directory / "tables" / "import.json").read_bytes())
    reasons = {problem["reason"] for problem in report.get("problems", ())}
    short += [f"{d[0].upper()}{d[1:]}." for d in (STEP_DOUBT, BATCH_DOUBT) if d in reasons]
    warnings = (*short, *check_reliability(analysis))
    return StudySummary(directory, analysis, searches, searches, warnings)


def is_archive(directory: Path) -> bool:
    """Return whether ``directory`` holds an imported archive."""
    return (directory / "tables" / "import.json").is_file()


def parse_goal(text: str) -> Goal:
    """Parse ``METRIC<VALUE`` or ``METRIC>VALUE``, or raise ``UsageError``.

    Example:
        >>> parse_goal("val/classification_error<0.1").value
        0.1
    """
    for sign in "<>":
        metric, found, value = text.partition(sign)
        if found:
            try:
                return Goal(metric=metric.strip(), value=float(value), larger_is_better=sign == ">")
            except ValueError as error:
                if isinstance(error, UsageError):
                    raise
    raise UsageError(
        f"Cannot parse the goal {text!r}. Write METRIC<VALUE, for example "
        "'val/classification_error<0.1'."
    )


def load_analysis(
    path: Path, *, goals: Sequence[Goal] = ()
) -> tuple[StudyDirectory, StudySpec, StudyAnalysis]:
    """Open and analyze a study, optionally for other goals.

    Raises:
        UsageError: The study is missing or empty, or its measurements do not cover a goal.
    """
    directory, spec = open_study(path)
    content: Any = directory.spec()
    settings = settings_of(spec, train_samples=content["train_samples"])
    if goals:
        for goal in goals:
            _check_answerable(spec, goal)
        settings = replace(settings, goals=tuple(goals))
    tables = read_study(directory.path)
    analysis = analyse(tables, settings, name=spec.name, parameters=searched_parameters(spec))
    return directory, spec, analysis


def check_reliability(analysis: StudyAnalysis) -> list[str]:
    """Warn about optima at a boundary and about S too small to resolve."""
    places: dict[tuple[str, str], set[int]] = {}
    for (curve, batch), edges in analysis.main.edges.items():
        for edge in edges:
            if edge.place is RangeLocation.BOUNDARY:
                remedy = "Move the range with `shoal study recenter`."
                what = f"{edge.words}. S may be overestimated. {remedy}"
                places.setdefault((curve, what), set()).add(batch)
    for summary in analysis.main.summaries:
        if summary.result.is_too_coarse and summary.steps:
            what = f"fewer than {FEW_STEPS} steps, too few to resolve. Choose a harder goal."
            places.setdefault((summary.key.curve, what), set()).add(summary.key.global_batch)
    return [
        f"{curve} at batch {', '.join(f'{batch:,}' for batch in sorted(batches))}: {what}"
        for (curve, what), batches in places.items()
    ]


def check_missing_rows(ends: Mapping[SearchKey, Any], analysis: StudyAnalysis) -> list[str]:
    """Warn about finished searches whose stored rows no longer reproduce their result."""
    messages: list[str] = []
    for goal in analysis.goals:
        for summary in goal.summaries:
            end = ends.get(summary.key)
            if end is not None:
                for found in end["goals"]:
                    if found["value"] == goal.goal.value and found.get("steps") != summary.steps:
                        messages.append(
                            f"{summary.key}: rows are missing. The runner found {found.get('steps')} "
                            f"steps to {goal.goal.value:g}, but the stored rows give {summary.steps}. "
                            f"Restore rows/ from a backup, or remove searches/{summary.key} and run the "
                            "study again."
                        )
    return messages


def _check_answerable(spec: StudySpec, goal: Goal) -> None:
    """Check the range: validation stops above the easiest goal, and training at the hardest."""
    own = [g.value for g in spec.goals]
    low, high = min(own), max(own)
    first = spec.goals[0]
    if (goal.metric, goal.larger_is_better) != (first.metric, first.larger_is_better):
        raise UsageError(
            f"Cannot analyze this goal on {goal.metric}: the study was run for {first.metric}. Use "
            f"'{first.metric}{'<>'[first.larger_is_better]}VALUE'."
        )
    if not spec.budget.full and not low <= goal.value <= high:
        raise UsageError(
            f"Cannot analyze the goal {goal.value:g}: the measurements cover goals from {low:g} "
            f"to {high:g}. Run a study with that goal or with --full."
        )


def check_searches(ends: dict[SearchKey, Any]) -> list[str]:
    """Warn about finished searches that are short, missed a goal or met one at step 0."""
    messages: list[str] = []
    for key, end in ends.items():
        closest = end.get("closest")
        missed = [goal["value"] for goal in end["goals"] if goal.get("steps") is None]
        if end["state"] == "short":
            remedy = (
                "look for values that are not finite in the data, or lower the whole range of lr"
                if end["diverged"] == end["trials"]
                else "lower the largest lr or raise draw_limit"
            )
            messages.append(
                f"{key}: short: {end['diverged']} of {end['trials']} trials diverged, which "
                f"exhausted the draw limit. To fix this, {remedy}."
            )
        elif missed and closest:
            side = "above" if closest["value"] < min(missed) else "below"
            messages.append(
                f"{key}: no trial got {side} {max(missed):g}. The best ended at "
                f"{closest['value']:.4g} at step {closest['step']:,} (trial {closest['trial']}). "
                "Choose an easier goal or more steps."
            )
        if any(goal.get("steps") == 0 for goal in end["goals"]):
            messages.append(
                f"{key}: a goal was met at step 0, before any training. Choose a harder goal."
            )
    return messages


def load_for_comparison(
    paths: Sequence[Path],
    *,
    goals: Sequence[Goal] = (),
    studies: Sequence[str] = (),
    trials: int | None = None,
    train_samples: Sequence[int] = (),
) -> dict[str, StudyAnalysis]:
    """Analyze several studies and archives for comparison.

    Args:
        goals: Required for archives. Studies default to their own.
        studies: Names within the archives; optional if each archive has only one.
        trials: N for imported studies. Defaults to the largest N that all studies have.
        train_samples: n for imported studies that sampled without replacement: one value for all,
            or one each in the order of ``paths`` and ``studies``.

    Returns:
        Analyses by name. Duplicate names get their path appended.

    Raises:
        UsageError: A path is repeated, a name is unknown, or archive options are given without an
            archive.
    """
    if len({path.resolve() for path in paths}) < len(paths):
        raise UsageError(
            f"A study is listed twice in {', '.join(map(str, paths))}. Remove the duplicate."
        )
    imported = _imported(paths, goals, studies, train_samples)
    if not imported and (studies or trials is not None or train_samples):
        raise UsageError(
            "--study, --trials and --train-samples are for imported archives, and there is none "
            f"among {', '.join(map(str, paths))}. Omit them."
        )
    found = [(path, load_analysis(path, goals=goals)[2]) for path in paths if not is_archive(path)]
    if trials is None and imported:
        counted = [study for _, study in found] + [load() for _, load in imported]
        trials = min(study.settings.budget.feasible for study in counted)
    found += [(path, load(trials=trials)) for path, load in imported]
    found.sort(key=lambda entry: paths.index(entry[0]))
    names = [study.name for _, study in found]
    return {
        name if names.count(name) == 1 else f"{name} in {path}": study
        for name, (path, study) in zip(names, found, strict=True)
    }


def _imported(
    paths: Sequence[Path],
    goals: Sequence[Goal],
    studies: Sequence[str],
    train_samples: Sequence[int],
) -> list[tuple[Path, Callable[..., StudyAnalysis]]]:
    """Return the path of each selected study in an archive, and a function that analyzes it."""
    places: list[tuple[Path, str | None]] = []
    for path in filter(is_archive, paths):
        there = archived_studies(path)
        # None selects the archive's only study.
        places += [(path, name) for name in studies if name in there] or [(path, None)]
    unknown = set(studies) - {name for _, name in places}
    if unknown and places:
        raise UsageError(
            f"No archive contains {', '.join(sorted(unknown))}. Pass --study as "
            "[GROUP/]DATASET/MODEL."
        )
    samples: list[int | None] = [*train_samples] or [None]
    if len(samples) == 1:
        samples *= len(places)
    if len(samples) != len(places):
        raise UsageError(
            f"--train-samples has {len(samples)} numbers for {len(places)} imported studies. Pass "
            "one for all, or one for each."
        )
    return [
        (path, partial(analyse_archive, path, name, goals=goals, train_samples=count))
        for (path, name), count in zip(places, samples, strict=True)
    ]
