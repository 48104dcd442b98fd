"""What a study says, finished or not: its rows into columns, its analysis, its page, and a few lines."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from shoal.errors import UsageError
from shoal.study.analysis.boundaries import Place
from shoal.study.analysis.fit import RESAMPLES
from shoal.study.analysis.noise_scale import NoiseScale
from shoal.study.analysis.results import StudyAnalysis, analyse, searched_parameters, settings_of
from shoal.study.analysis.steps_to_result import FEW_STEPS
from shoal.study.analysis.tables import read_study
from shoal.study.archive.imported import analyse_archive, archived_studies
from shoal.study.directory import StudyDirectory
from shoal.study.execution.extension import Finished
from shoal.study.spec import StudySpec
from shoal.study.spec_file import open_study
from shoal.trials.records import Goal, SearchKey


@dataclass(frozen=True, kw_only=True)
class Conclusion:
    """What is said in the end.

    Args:
        directory: of the study.
        analysis: everything.
        report: the page.
        searches: of the study.
        done: how many of them are finished.
        warnings: what a reader must know, one line each.
    """

    directory: Path
    analysis: StudyAnalysis
    report: Path
    searches: int
    done: int
    warnings: tuple[str, ...]

    @property
    def not_to_be_used(self) -> bool:
        """Whether some result must not be used as it is: an optimum at the boundary of its range."""
        return self.analysis.exit_status != 0

    def lines(self) -> list[str]:
        """For people: per goal and curve what to do and how sure it is, then warnings and the page."""
        said: list[str] = []
        for goal in self.analysis.goals:
            head = f"{goal.goal.metric} below {goal.goal.value:g}"
            for curve, (lead, sureness) in goal.findings.items():
                said += [f"{curve}, {head}: {lead}", f"  {sureness}"]
        if self.done < self.searches:
            said.append(
                f"{self.done} of {self.searches} searches are finished; the rest may change this"
            )
        return [*said, *self.warnings, str(self.report)]

    def to_dict(self) -> dict[str, object]:
        """As one JSON document."""
        return {
            "study": self.analysis.name,
            "directory": str(self.directory),
            "report": str(self.report),
            "searches": self.searches,
            "done": self.done,
            "warnings": list(self.warnings),
            "not_to_be_used": self.not_to_be_used,
            "goals": [
                {
                    "metric": goal.goal.metric,
                    "value": goal.goal.value,
                    "findings": {curve: list(said) for curve, said in goal.findings.items()},
                    "points": [
                        {
                            "curve": row.curve,
                            "global_batch": row.global_batch,
                            "repeat": row.repeat,
                            "reach": row.reach,
                            "steps": row.steps,
                            "censored_at": row.censored_at,
                            "steps_confirmed": row.steps_confirmed,
                            "winner": row.winner,
                            "lr": row.lr,
                            "momentum": row.momentum,
                            "flags": list(row.flags),
                        }
                        for row in goal.rows
                    ],
                }
                for goal in self.analysis.goals
            ],
        }


def conclude(
    directory: StudyDirectory, *, goals: Sequence[Goal] = (), noise_scale: bool = False
) -> Conclusion:
    """Compact what runners have written, analyse it, and write the page with its figures and tables.

    Args:
        directory: of the study.
        goals: others than the study's, between its easiest and its hardest: its rows answer them exactly.
        noise_scale: replay a winner of each curve of plain SGD to measure the gradient noise scale beside
            B_crit; needs the workload and its data.

    Raises:
        UsageError: nothing was measured yet, or a part is not installed.
        OSError: the page cannot be written.
    """
    from shoal.report.study_page import write_study_report
    from shoal.storage.compaction import compact

    compact(directory.path)
    directory, spec, analysis = analysed(directory.path, goals=goals)
    scales = noise_scales(spec, analysis) if noise_scale else None
    keys = spec.searches()
    finished = Finished(directory, spec)
    ends = {key: end for key in keys if (end := finished.end_of(key)) is not None}
    return Conclusion(
        directory=directory.path,
        analysis=analysis,
        report=write_study_report(analysis, directory.path, noise_scales=scales),
        searches=len(keys),
        done=len(ends),
        warnings=(*warnings(ends), *cautions(analysis), *missing_rows(ends, analysis)),
    )


def noise_scales(spec: StudySpec, analysis: StudyAnalysis) -> dict[str, NoiseScale]:
    """The noise scale along one winner of each curve of plain SGD: of the batch next to its B_crit.

    Raises:
        UsageError: there is no such curve with a search that reached the first goal.
    """
    from shoal.study.analysis.noise_scale import noise_scale_of_winner

    found: dict[str, NoiseScale] = {}
    for name, curve in spec.curves.items():
        reached = [s for s in analysis.main.winners_of(name) if s.steps]
        if curve.optimizer != "sgd" or not reached:
            continue
        fit = analysis.main.fits.get(name)
        at = fit.b_crit.value if fit is not None and fit.b_crit.value > 0 else 1.0
        nearest = min(reached, key=lambda s: (abs(math.log(s.key.global_batch / at)), s.key.repeat))
        found[name] = noise_scale_of_winner(spec.resolved, curve, nearest)
    if not found:
        raise UsageError(
            "noise_scale = nothing to measure it along; it takes a curve of plain sgd that reached the first "
            "goal; add [curves.sgd], or leave it out"
        )
    return found


def conclude_archive(
    directory: Path,
    *,
    goals: Sequence[Goal],
    study: str | None = None,
    trials: int | None = None,
    split_by: str | None = None,
    train_samples: int | None = None,
    out: Path | None = None,
) -> Conclusion:
    """Analyse one study of an imported archive, and write its page with figures and tables.

    Args:
        directory: what ``shoal study import`` made.
        goals: all of one metric; the first is the headline's.
        study: which, ``[group/]dataset/model``; None where there is only one.
        trials: N per search; see :func:`~shoal.study.archive.imported.analyse_archive`.
        split_by: a parameter whose values become curves of their own.
        train_samples: n, where samples were drawn without replacement.
        out: where the page goes; ``directory`` when None.

    Raises:
        UsageError: no goal, no such study, or too few trials.
    """
    from shoal.report.study_page import write_study_report
    from shoal.study.archive.imported import analyse_archive

    analysis = analyse_archive(
        directory,
        study,
        goals=goals,
        trials=trials,
        split_by=split_by,
        train_samples=train_samples,
    )
    searches = len(analysis.main.summaries)
    short = [
        f"{summary.key}: short: {summary.result.feasible} complete trials, and {summary.feasible} are "
        "compared; it is left out"
        for summary in analysis.main.summaries
        if summary.is_short
    ]
    return Conclusion(
        directory=directory,
        analysis=analysis,
        report=write_study_report(analysis, out or directory),
        searches=searches,
        done=searches,
        warnings=(*short, *cautions(analysis)),
    )


def is_archive(directory: Path) -> bool:
    """Whether ``directory`` holds an import rather than a study."""
    return (directory / "tables" / "import.json").is_file()


def parse_goal(text: str) -> Goal:
    """``METRIC<VALUE``, or ``METRIC>VALUE`` where larger is better.

    Raises:
        UsageError: anything else.

    Example:
        >>> parse_goal("val/classification_error<0.1").value
        0.1
    """
    for sign in "<>":
        metric, found, value = text.partition(sign)
        if found:
            try:
                return Goal(metric=metric, value=float(value), larger_is_better=sign == ">")
            except ValueError as error:
                if isinstance(error, UsageError):
                    raise
    raise UsageError(
        f"goal = {text!r}; write METRIC<VALUE, for example 'val/classification_error<0.1'"
    )


def analysed(
    path: Path, *, goals: Sequence[Goal] = ()
) -> tuple[StudyDirectory, StudySpec, StudyAnalysis]:
    """A study and what its rows say so far.

    Args:
        path: of the study.
        goals: others than its own; see :func:`conclude`.

    Raises:
        UsageError: there is no study, nothing was measured yet, or its rows cannot answer a goal.
    """
    directory, spec = open_study(path)
    content: Any = directory.spec()
    settings = settings_of(spec, train_samples=content["train_samples"])
    if goals:
        for goal in goals:
            _check_answerable(spec, goal)
        settings = replace(settings, goals=tuple(goals))
    analysis = analyse(
        read_study(directory.path),
        settings,
        name=spec.name,
        parameters=searched_parameters(spec),
    )
    return directory, spec, analysis


def cautions(analysis: StudyAnalysis) -> list[str]:
    """Lines about what must not be used as it is: optima at a boundary, and too few steps to the first goal."""
    places: dict[tuple[str, str], set[int]] = {}
    for (curve, batch), edges in analysis.main.edges.items():
        for edge in edges:
            if edge.place is Place.BOUNDARY:
                what = (
                    f"{edge.words}; S there may be too large; move the range (shoal study recenter)"
                )
                places.setdefault((curve, what), set()).add(batch)
    for summary in analysis.main.summaries:
        if summary.result.is_too_coarse and summary.steps:
            what = f"fewer than {FEW_STEPS} steps, too few to resolve; give a harder goal"
            places.setdefault((summary.key.curve, what), set()).add(summary.key.global_batch)
    return [
        f"{curve} at batch {', '.join(f'{batch:,}' for batch in sorted(batches))}: {what}"
        for (curve, what), batches in places.items()
    ]


def missing_rows(ends: Mapping[SearchKey, Any], analysis: StudyAnalysis) -> list[str]:
    """Lines about finished searches whose rows no longer give what their runner found: rows were lost.

    Args:
        ends: of the finished searches.
        analysis: from the rows, of any goals; those that a search was run for are compared.
    """
    said: list[str] = []
    for goal in analysis.goals:
        for summary in goal.summaries:
            end = ends.get(summary.key)
            for found in end["goals"] if end is not None else ():
                if found["value"] == goal.goal.value and found.get("steps") != summary.steps:
                    said.append(
                        f"{summary.key}: its runner found {found.get('steps')} steps to {goal.goal.value:g}, "
                        f"the stored rows give {summary.steps}; rows are missing; restore rows/ from a copy or "
                        f"remove searches/{summary.key} and run the study again"
                    )
    return said


def _check_answerable(spec: StudySpec, goal: Goal) -> None:
    """Evaluations were cut short above the easiest goal, and trials at the hardest one."""
    own = [g.value for g in spec.goals]
    low, high = min(own), max(own)
    if goal.metric != spec.goals[0].metric or goal.larger_is_better:
        raise UsageError(
            f"goal = {goal.metric}; the study was run for {spec.goals[0].metric}, smaller is better; give a "
            "value of that"
        )
    if not spec.budget.full and not low <= goal.value <= high:
        raise UsageError(
            f"goal = {goal.value:g}; the study's rows answer goals from {low:g} to {high:g}; run one with "
            "that goal among its own, or with --full"
        )


def warnings(ends: dict[SearchKey, Any]) -> list[str]:
    """Lines about searches whose result is none or no use.

    Args:
        ends: of the finished searches.
    """
    said: list[str] = []
    for key, end in ends.items():
        closest = end.get("closest")
        missed = [goal["value"] for goal in end["goals"] if goal.get("steps") is None]
        if end["state"] == "short":
            remedy = (
                "look for values that are not finite in the data, or lower the whole range of lr"
                if end["diverged"] == end["trials"]
                else "lower the largest lr or raise draw_limit"
            )
            said.append(
                f"{key}: short: {end['diverged']} of {end['trials']} trials diverged and the draw limit came "
                f"first; {remedy}"
            )
        elif missed and closest:
            said.append(
                f"{key}: nothing came below {max(missed):g}; the best ended at {closest['value']:.4g} at "
                f"step {closest['step']:,} (trial {closest['trial']}); give an easier goal or more steps"
            )
        if any(goal.get("steps") == 0 for goal in end["goals"]):
            said.append(f"{key}: a goal was met at step 0, before any training; give a harder one")
    return said


"""Studies read for a comparison: our own and imported ones, all searched with equally many trials."""


@dataclass(frozen=True)
class _Imported:
    path: Path
    study: str | None
    train_samples: int | None
    goals: Sequence[Goal]

    def analysed(self, trials: int | None, resamples: int) -> StudyAnalysis:
        return analyse_archive(
            self.path,
            self.study,
            goals=self.goals,
            trials=trials,
            train_samples=self.train_samples,
            resamples=resamples,
        )


def read_side_by_side(
    paths: Sequence[Path],
    *,
    goals: Sequence[Goal] = (),
    studies: Sequence[str] = (),
    trials: int | None = None,
    train_samples: Sequence[int] = (),
    resamples: int = RESAMPLES,
) -> dict[str, StudyAnalysis]:
    """Analyse several studies so that they can be compared.

    Args:
        paths: directories of studies and of imports, each once.
        goals: of all; imports need one, other studies have their own.
        studies: those meant in the imports; may be empty where each import has only one.
        trials: N per search of the imported studies; by default the largest that all studies here have.
        train_samples: n of the imported studies, where samples were drawn without replacement: one for all, or
            one for each, in the order of ``paths`` and ``studies``.
        resamples: of the bootstrap of the imports' fits.

    Returns:
        By name; two of one name are told apart by where they are.

    Raises:
        UsageError: a path is there twice, a study is in no import, or something is given that only imports
            need and there is none.
    """
    if len({path.resolve() for path in paths}) < len(paths):
        raise UsageError(
            f"studies = {', '.join(map(str, paths))}; one is there twice; leave it out once"
        )
    imported = _imported(paths, goals, studies, train_samples)
    if not imported and (studies or trials is not None or train_samples):
        raise UsageError(
            f"studies = {', '.join(map(str, paths))}; --study, --trials and --train-samples are for imported "
            "archives; leave them out"
        )
    found = [(path, analysed(path, goals=goals)[2]) for path in paths if not is_archive(path)]
    if trials is None and imported:
        counted = [study for _, study in found] + [one.analysed(None, 0) for one in imported]
        trials = min(study.settings.budget.feasible for study in counted)
    found += [(one.path, one.analysed(trials, resamples)) for one in imported]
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
) -> list[_Imported]:
    """The studies meant in those paths that are imports."""
    places: list[tuple[Path, str | None]] = []
    for path in filter(is_archive, paths):
        there = archived_studies(path)
        # Without a name it has to be the only one.
        places += [(path, name) for name in studies if name in there] or [(path, None)]
    unknown = set(studies) - {name for _, name in places}
    if unknown and places:
        raise UsageError(
            f"study = {', '.join(sorted(unknown))}; no archive here has it; --study takes "
            "[GROUP/]DATASET/MODEL as it was imported"
        )
    samples: list[int | None] = [*train_samples] or [None]
    if len(samples) == 1:
        samples *= len(places)
    if len(samples) != len(places):
        raise UsageError(
            f"train_samples = {len(samples)} numbers for {len(places)} imported studies; give one for all, or "
            "one for each"
        )
    return [
        _Imported(path, name, count, goals)
        for (path, name), count in zip(places, samples, strict=True)
    ]
