"""Read and analyze imported archives.

Imported trials have no common evaluation grid. S is the first crossing among the first N complete
trials, and analyses that need a grid or early stopping are skipped.

Source: Shallue et al. 2019, the released loader. Splitting by a parameter follows their
label-smoothing figure.
"""

from __future__ import annotations

import contextlib
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from shoal.errors import UsageError
from shoal.study.analysis.results import StudyAnalysis, analyse
from shoal.study.analysis.search_summary import AnalysisSettings
from shoal.study.analysis.tables import (
    EvaluationColumns,
    SearchData,
    StudyTables,
    TrialRow,
    collect_searches,
)
from shoal.study.storage import archive
from shoal.study.storage.store import Connection, sql_identifier, sql_string
from shoal.study.trials.records import CONFIRM, TABLE_GOAL, Budget, Goal, Outcome, SearchKey, Trial
from shoal.study.trials.space import SCALES


def archived_studies(directory: Path) -> list[str]:
    """List the ``[group/]dataset/model`` names in an imported archive."""
    with archive.open_archive(directory) as connection:
        return _list_studies(connection)


def _list_studies(connection: Connection) -> list[str]:
    found = connection.execute("SELECT DISTINCT study FROM searches ORDER BY study").fetchall()
    return [name for (name,) in found]


def read_archive(
    directory: Path, study: str | None = None, *, goal: Goal | None = None
) -> StudyTables:
    """Read one study from an imported archive.

    An INFEASIBLE trial without a recorded divergence step diverges at its last evaluation. Unit
    coordinates are recovered from the archive's search space.

    Args:
        study: May be None if the archive has only one.
        goal: Determines the outcome of COMPLETE trials, which otherwise have none.

    Raises:
        UsageError: The archive or the study does not exist.
    """
    with archive.open_archive(directory) as connection:
        metrics = archive.list_metrics(connection, directory / "tables")
        return _read_study(connection, study, metrics, goal)


def _read_study(
    connection: Connection, study: str | None, metrics: Sequence[str], goal: Goal | None
) -> StudyTables:
    names = _list_studies(connection)
    if study is None and len(names) == 1:
        study = names[0]
    if study is None or study not in names:
        some = ", ".join(names[:8]) + (", ..." if len(names) > 8 else "")
        raise UsageError(
            f"The archive has the studies {some}. Select one with --study (currently "
            f"{study or 'not given'})."
        )
    facts, endings = _searches(connection, study)
    rows, diverged_at = _trials(connection, study, facts)
    columns = _read_evaluations(connection, metrics, diverged_at)
    return collect_searches({"name": study, "curves": facts}, rows, columns, endings, goal)


Facts = dict[str, dict[str, Any]]
"""The ``curves`` of a canonical spec."""


def _searches(connection: Connection, study: str) -> tuple[Facts, dict[str, Any]]:
    """Return the curves, and each search's state, end and draws."""
    facts: Facts = {}
    endings: dict[str, Any] = {}
    for curve, batch, repeat, optimizer, steps, configs, extra, draws in connection.execute(
        "SELECT curve, global_batch, repeat, optimizer, train_steps, parameter_configs, extra, "
        "(SELECT count(*) FROM trial_rows t WHERE t.search = s.search) FROM searches s "
        f"WHERE study = {sql_string(study)} ORDER BY curve, global_batch, repeat"
    ).fetchall():
        entry = facts.setdefault(curve, {"optimizer": optimizer, "space_at": {}})
        entry["space_at"][str(batch)] = archive.parse_space(configs)
        ours = json.loads(extra) if extra else {"end": steps or None, "state": "done"}
        key = SearchKey(curve=curve, global_batch=batch, repeat=repeat)
        endings[str(key)] = ours["state"], ours["end"], ours.get("draws", draws)
    return facts, endings


def _trials(
    connection: Connection, study: str, facts: Facts
) -> tuple[list[TrialRow], dict[int, list[int] | None]]:
    """Return the trials, and their divergence steps (None if unknown) by place."""
    rows: list[TrialRow] = []
    diverged_at: dict[int, list[int] | None] = {}
    for curve, batch, repeat, number, status, names, values, extra, place in connection.execute(
        "SELECT s.curve, s.global_batch, s.repeat, t.trial, t.status, map_keys(t.parameters), "
        "map_values(t.parameters), t.extra, t.place FROM trial_rows t JOIN searches s USING (search) "
        f"WHERE s.study = {sql_string(study)} ORDER BY s.curve, s.global_batch, s.repeat, t.trial"
    ).fetchall():
        ours = json.loads(extra) if extra else {}
        parameters = dict(zip(names, values, strict=True))
        space = facts[curve]["space_at"][str(batch)]
        trial = Trial(
            search=SearchKey(curve=curve, global_batch=batch, repeat=repeat),
            id=number,
            unit=tuple(ours["unit"]) if ours else _unit(space, parameters),
            parameters=parameters,
            seed=ours.get("seed", 0),
            address=ours.get("address", ""),
        )
        outcome = ours["outcome"] if ours else _OUTCOMES.get(status)
        ended = None if outcome is None else Outcome(outcome)
        rows.append(TrialRow(trial, ours.get("attempt", ""), ours.get("engine", ""), ended, place))
        diverged_at[place] = (
            ours["diverged_at"] if ours else None if status == archive.INFEASIBLE else []
        )
    return rows, diverged_at


_OUTCOMES = {archive.INFEASIBLE: "diverged", archive.INCOMPLETE: "preempted"}


def _unit(
    space: Mapping[str, Mapping[str, object]], parameters: Mapping[str, float]
) -> tuple[float, ...]:
    """Map parameters to unit coordinates; NaN where the space does not define one."""
    unit: list[float] = []
    for name, facts in space.items():
        given = {key: value for key, value in facts.items() if key != "scale"}
        coordinate = math.nan
        with contextlib.suppress(KeyError, TypeError, ValueError, ZeroDivisionError):
            coordinate = SCALES[str(facts["scale"])](**given).unit(parameters[name])
        unit.append(coordinate)
    return tuple(unit)


def _read_evaluations(
    connection: Connection,
    names: Sequence[str],
    diverged_at: Mapping[int, list[int] | None],
) -> EvaluationColumns:
    """Read the evaluations of the trials in ``diverged_at``, and mark their divergence."""
    metrics: dict[str, tuple[str, str, str]] = {}
    for name in names:
        value, kind = sql_identifier(name), sql_identifier(name + archive.KIND)
        metrics[name] = value, kind, f"{value} IS NOT NULL OR {kind} IS NOT NULL"
    places = f"place BETWEEN {min(diverged_at, default=0)} AND {max(diverged_at, default=-1)}"
    source = f"(SELECT *, false AS diverged FROM evaluation_rows WHERE {places})"
    columns = EvaluationColumns(connection, source, metrics)
    for place, steps in diverged_at.items():
        part = columns.locate(place)
        if steps is None:
            columns.diverged[part][-1:] = True
        elif steps:
            columns.diverged[part] = np.isin(columns.steps[part], steps)
    return columns


MOST_TRIALS = 100
"""The paper's number of trials per search."""


def analyse_archive(
    directory: Path,
    study: str | None = None,
    *,
    goals: Sequence[Goal],
    trials: int | None = None,
    split_by: str | None = None,
    train_samples: int | None = None,
) -> StudyAnalysis:
    """Analyze one study of an imported archive.

    Args:
        study: May be None if the archive has only one.
        goals: Goals on one metric. The first is the report's headline.
        trials: N per search. Defaults to the smallest non-zero count of complete trials, at most
            100. Searches with fewer are short. Logs without a search space use all trials.
        split_by: Make one curve for each value of this parameter.
        train_samples: n, if samples were drawn without replacement.

    Raises:
        UsageError: The study or ``split_by`` is unknown, or no search has enough complete trials.
    """
    with archive.open_archive(directory) as connection:
        metrics = archive.list_metrics(connection, directory / "tables")
        if metrics == [TABLE_GOAL.metric]:
            if set(goals) - {TABLE_GOAL}:
                raise UsageError("A table of steps already has its goal. Omit --goal.")
            goals, trials = [TABLE_GOAL], 1
        _check_goals(goals, metrics)
        tables = _read_study(connection, study, metrics, goals[0])
    parameters = _parameters(tables)
    name = str(tables.spec.get("name", ""))
    if split_by is not None:
        tables, parameters = _split(tables, split_by, parameters)
    complete = {data.key: len(data.complete) for data in tables if data.key.repeat != CONFIRM}
    if not any(complete.values()):
        raise UsageError(f"Cannot analyze {name}: no search has a complete trial.")
    fewest = min(filter(None, complete.values()))
    count = min(MOST_TRIALS, fewest) if trials is None else trials
    most_complete = max(complete, key=complete.__getitem__)
    if not 1 <= count <= complete[most_complete]:
        raise UsageError(
            f"Cannot use {count} trials: the largest search, {most_complete}, has {complete[most_complete]} "
            f"complete ones. Use 1 to {complete[most_complete]}."
        )
    last = max(curve.step for data in tables for curve in data.curves)
    draws = max(len(data.trials) for data in tables)
    settings = AnalysisSettings(
        goals=tuple(goals),
        budget=Budget(feasible=count, draws=max(draws, count), steps=max(last, 1), full=True),
        grid=None,
        train_samples=train_samples,
        # The first N trials are a fair sample of a random search, but not of a hand-made sweep.
        counts_all_trials=trials is None and not any(t.unit for d in tables for t in d.trials),
    )
    return analyse(tables, settings, name=name, parameters=parameters)


def _check_goals(goals: Sequence[Goal], metrics: Sequence[str]) -> None:
    known = f"The metrics are {', '.join(metrics)}."
    if not goals:
        raise UsageError(
            f"An archive does not define goals. Pass one, such as --goal 'val/loss<0.1'. {known}"
        )
    for goal in goals:
        if metrics and goal.metric not in metrics:
            raise UsageError(f"Unknown metric {goal.metric!r}. {known}")


def _parameters(tables: StudyTables) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    curves: Any = tables.spec["curves"]
    for curve in tables.curves():
        spaces = curves[curve]["space_at"]
        orders = {tuple(space) for space in spaces.values()}
        # Coordinates are comparable only if every space has the same parameters.
        found[curve] = list(orders.pop()) if len(orders) == 1 else []
    return found


def _split(
    tables: StudyTables, split_by: str, parameters: Mapping[str, Sequence[str]]
) -> tuple[StudyTables, dict[str, list[str]]]:
    """Make one curve ``CURVE_NAME=VALUE`` per parameter value, keeping trial ids and order."""
    found: list[SearchData] = []
    names: dict[str, list[str]] = {}
    for data in tables:
        values = {t.parameters.get(split_by) for t in data.trials}
        if None in values:
            raise UsageError(
                f"Cannot split by {split_by!r}. The trials of {data.key} have the parameters "
                f"{', '.join(data.trials[0].parameters)}."
            )
        for value in sorted(v for v in values if v is not None):
            curve = f"{data.key.curve}_{split_by}={value:g}"
            key = replace(data.key, curve=curve)
            chosen = [i for i, t in enumerate(data.trials) if t.parameters[split_by] == value]
            names[curve] = list(parameters[data.key.curve])
            found.append(
                replace(
                    data,
                    key=key,
                    trials=[replace(data.trials[i], search=key) for i in chosen],
                    curves=[data.curves[i] for i in chosen],
                    outcomes=[data.outcomes[i] for i in chosen],
                    engines=(),
                    attempts=(),
                    draws=len(chosen),
                )
            )
    return StudyTables.of(found, tables.spec), names
