"""Searches over synthetic trials in real study directories."""

import io
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from shoal.study import (
    Budget,
    CurveSpec,
    Discrete,
    Goal,
    Grid,
    Log,
    ReverseLog,
    Space,
    StudySpec,
)
from shoal.study.analysis.search_summary import AnalysisSettings, summarise
from shoal.study.analysis.tables import SearchData, StudyTables, read_study
from shoal.study.design import draw_trials
from shoal.study.directory import StudyDirectory
from shoal.study.execution.claims import ClaimStore
from shoal.study.execution.runner import StudyRunner
from shoal.study.execution.search import SearchScheduler
from shoal.study.progress import StudyProgressDisplay
from shoal.study.run import Running, begin
from shoal.study.status import read_status
from shoal.study.summary import load_analysis
from shoal.study.trials.records import CONFIRM, Curve, SearchKey, Trial
from tests.study import rederive
from tests.study.brute_force import steps as brute_force_steps
from tests.study.search_scenarios import replay
from tests.support.synthetic_curves import SyntheticCurves, SyntheticWorkshop

pytestmark = [pytest.mark.slow, pytest.mark.release_check]

CURVES = SyntheticCurves(
    smallest_steps=40,
    fewest_samples=400,
    noise=0.1,
    luck=0.2,
    stable_lr=1.5,
    hopeless=frozenset({32}),
)
GOALS = tuple(Goal(metric="val/classification_error", value=v) for v in (0.1, 0.2, 0.14))


def study(**budget: object) -> StudySpec:
    return StudySpec(
        name="planted",
        workload=CURVES.workload(64),
        curves={
            "sgd": CurveSpec(optimizer="sgd", space=Space({"lr": Log(min=0.02, max=8.0)})),
            "heavy": CurveSpec(
                optimizer="heavy_ball",
                space=Space(
                    {"lr": Log(min=0.002, max=8.0), "momentum": ReverseLog(min=0.1, max=0.99)}
                ),
            ),
        },
        global_batches=(4, 32),
        goals=GOALS,
        budget=Budget(**({"feasible": 5, "draws": 11, "steps": 400} | budget)),
        repeats=1,
        grid=Grid(ratio=1.2),
    )


def work(path: Path, spec: StudySpec, stopped: Callable[[], bool], runner: str) -> bool:
    directory = StudyDirectory(path)
    begin(directory, spec, confirm_seeds=3)
    return StudyRunner(
        directory,
        spec,
        name=runner,
        factory=SyntheticWorkshop(CURVES),
        stopped=stopped,
    ).work()


def _pairs(data: SearchData) -> tuple[Sequence[Trial], Sequence[Curve]]:
    return data.trials, data.curves


def never() -> bool:
    return False


def results(tables: StudyTables, spec: StudySpec) -> dict[tuple[SearchKey, float], object]:
    """Per search and goal S, winner, end, and every trial's crossing, divergence and end."""
    settings = AnalysisSettings(
        goals=spec.goals, budget=spec.budget, grid=spec.grid.points(spec.steps)
    )
    found = {}
    for data in tables:
        if data.key.repeat == CONFIRM:
            continue
        for goal in spec.goals:
            row = summarise(data, goal, settings)
            trials = [(t.trial.id, t.crossing, t.diverged, t.last) for t in row.trials]
            found[data.key, goal.value] = (row.result, row.end, trials)
    return found


@pytest.mark.parametrize("full", [False, True])
def test_stored_results_match_the_definition(tmp_path: Path, full: bool) -> None:
    spec = study(full=full)
    assert work(tmp_path / "study", spec, never, "one")
    tables = read_study(tmp_path / "study")
    grid = spec.grid.points(spec.steps)
    settings = AnalysisSettings(goals=spec.goals, budget=spec.budget, grid=grid)
    assert len([k for k in tables.searches if k.repeat != CONFIRM]) == len(spec.searches())
    reached = 0
    for key in spec.searches():
        curves = [
            [
                (e.step, e.metrics["val/classification_error"].value, e.diverged)
                for e in CURVES.curve(trial, grid).evaluations
            ]
            for trial in draw_trials(spec, key, 0, spec.budget.draws)
        ]
        end = StudyDirectory(tmp_path / "study").end_of(key)
        assert end is not None
        noted = {goal["value"]: goal for goal in end["goals"]}  # type: ignore[index]
        for goal in spec.goals:
            kind, step, winner = brute_force_steps(
                curves, lambda value, at=goal.value: value < at, spec.budget.feasible, grid
            )
            row = summarise(tables[key], goal, settings)
            expected = (step, winner) if kind == "reached" else (None, None)
            assert (row.steps, row.result.winner) == expected
            assert (noted[goal.value]["steps"], noted[goal.value]["winner"]) == expected
            assert row.result.reach == noted[goal.value]["reach"] == kind
            reached += kind == "reached"
        if key.global_batch == 32:
            assert end["goals"][-1]["steps"] is None  # type: ignore[index]
    assert reached >= 6


@pytest.mark.parametrize("seed", range(2))
def test_stopped_twenty_times_by_as_many_runners_changes_nothing(tmp_path: Path, seed: int) -> None:
    spec = study()
    assert work(tmp_path / "whole", spec, never, "one")
    rng = random.Random(seed)
    for number in range(20):
        left = rng.randint(1, 60)

        def stopped() -> bool:
            nonlocal left
            left -= 1
            return left < 0

        if work(tmp_path / "broken", spec, stopped, f"runner-{number}"):
            break
    work(tmp_path / "broken", spec, never, "last")
    whole, broken = read_study(tmp_path / "whole"), read_study(tmp_path / "broken")
    assert results(whole, spec) == results(broken, spec)
    for data in broken:
        # A trial that does not count may have advanced one more grid point in one run.
        others = {t.id: c for t, c in zip(*_pairs(whole[data.key]), strict=True)}
        for trial, curve in zip(*_pairs(data), strict=True):
            other = others.get(trial.id, Curve()).evaluations
            common = min(len(curve.evaluations), len(other))
            assert repr(curve.evaluations[:common]) == repr(other[:common])


def test_late_checkpoint_of_a_replaced_owner_resumes(
    tmp_path: Path,
) -> None:
    """The second owner was killed, so its attempts do not count."""

    class Killed(BaseException):
        pass

    def dies(looks: int) -> Callable[[], bool]:
        left = iter(range(looks))

        def look() -> bool:
            if next(left, None) is None:
                raise Killed
            return False

        return look

    spec, looks = study(), iter(range(25))
    assert not work(tmp_path / "broken", spec, lambda: next(looks, None) is None, "one")
    (late,) = tmp_path.glob("broken/searches/*/*.safetensors")
    content = late.read_bytes()
    late.unlink()
    with pytest.raises(Killed):
        work(tmp_path / "broken", spec, dies(10), "two")
    late.write_bytes(content)
    assert work(tmp_path / "broken", spec, never, "three")
    assert work(tmp_path / "whole", spec, never, "one")
    whole, broken = read_study(tmp_path / "whole"), read_study(tmp_path / "broken")
    assert results(whole, spec) == results(broken, spec)


def test_a_study_that_was_stopped_in_its_first_moments_can_be_read(tmp_path: Path) -> None:
    spec = study()
    looks = iter([False, False, True])
    assert not work(tmp_path / "study", spec, lambda: next(looks, True), "one")
    found = results(read_study(tmp_path / "study"), spec)
    assert found and all(row[0].steps is None for row in found.values())  # type: ignore[index]


def test_search_rebuilt_from_rows_matches(tmp_path: Path) -> None:
    spec = study()
    assert work(tmp_path / "study", spec, never, "one")
    tables = read_study(tmp_path / "study")
    for key in spec.searches():
        data = tables[key]
        known = {t.id: c for t, c in zip(data.trials, data.curves, strict=True)}
        search = replay(
            SearchScheduler(spec.goals, spec.budget, spec.grid.points(spec.steps)), known
        )
        end = StudyDirectory(tmp_path / "study").end_of(key)
        assert end is not None and search.finished
        assert search.summary() == {name: end[name] for name in search.summary()}


def test_the_winner_of_every_goal_is_confirmed(tmp_path: Path) -> None:
    spec = study()
    assert work(tmp_path, spec, never, "one")
    _, _, analysis = load_analysis(tmp_path)
    settings: dict[tuple[str, int], set[str]] = {}
    for goal in analysis.goals:
        reached = {(s.key.curve, s.key.global_batch): s for s in goal.summaries if s.steps}
        found = {(c.curve, c.global_batch): c for c in goal.confirmed}
        assert found.keys() == reached.keys()
        for place, summary in reached.items():
            assert found[place].search_steps == summary.steps
            assert len(found[place].steps_of_seeds) == 3
            assert summary.winner is not None
            settings.setdefault(place, set()).add(summary.winner.trial.address)
            end = StudyDirectory(tmp_path).end_of(
                SearchKey(curve=place[0], global_batch=place[1], repeat=CONFIRM)
            )
            (noted,) = (g for g in end["goals"] if g["value"] == goal.goal.value)  # type: ignore[index]
            assert noted["steps_confirmed"] == found[place].steps
            assert noted["setting"] == summary.winner.trial.address
    assert any(len(winners) > 1 for winners in settings.values())


class ShortDecaysWin(SyntheticCurves):
    """At batch 4 the shortest decay is the quickest, wherever its range ends."""

    def crossing(self, trial: Trial) -> float:
        rank = trial.unit[0] if trial.search.global_batch == 4 else abs(trial.unit[0] - 0.5)
        return 30 * 20**rank


def test_winners_of_void_searches_get_no_seeds(tmp_path: Path) -> None:
    space = Space({"decay_steps": Log(min=50, max=5_000), "lr": Log(min=0.02, max=0.2)})
    curve = CurveSpec(
        optimizer="sgd", schedule="linear_decay", fixed={"end_factor": 0.1}, space=space
    )
    spec = replace(
        study(feasible=40, draws=60, kappa=2.0),
        curves={"sgd": curve},
        goals=GOALS[:1],
        grid=Grid(),
    )
    directory = StudyDirectory(tmp_path)
    begin(directory, spec, confirm_seeds=3)
    assert StudyRunner(
        directory, spec, name="a", factory=SyntheticWorkshop(ShortDecaysWin())
    ).work()
    _, _, analysis = load_analysis(tmp_path)
    raw = rederive.Raw(rederive.journal_rows(tmp_path))
    grid = list(spec.grid.points(spec.steps))
    for goal in analysis.goals:
        assert [key.global_batch for key in goal.void] == [4]
        for place in raw.searches():
            search = rederive.Search(raw, place, goal.goal.metric, goal.goal.value, 40, grid)
            is_void = rederive.edge_alone(search, 0)[:2] == ("boundary", "lower")
            assert is_void == (place[1] == 4)
        assert [c.global_batch for c in goal.confirmed] == [32]
    assert [
        data.key.global_batch for data in read_study(tmp_path) if data.key.repeat == CONFIRM
    ] == [32]


def test_the_status_shows_no_easier_goals_confirmation(tmp_path: Path) -> None:
    spec = study()
    assert work(tmp_path / "all", spec, never, "one")
    directory, points = StudyDirectory(tmp_path / "all"), spec.searches()
    assert any(row.confirmed for row in read_status(directory, points))
    unreachable = Goal(metric=GOALS[0].metric, value=1e-6)
    spec = replace(spec, goals=(unreachable, *GOALS))
    assert work(tmp_path / "one", spec, never, "one")
    directory = StudyDirectory(tmp_path / "one")
    end: Any = directory.end_of(SearchKey(curve="sgd", global_batch=4, repeat=CONFIRM))
    assert end["goals"][-1]["steps_confirmed"] is not None
    assert {(row.steps, row.confirmed) for row in read_status(directory, points)} == {(None, None)}


def test_one_set_of_seeds_confirms_a_setting_that_won_with_several_trials(tmp_path: Path) -> None:
    few = Space({"lr": Discrete(values=(0.1, 0.3))})
    curves = {"sgd": CurveSpec(optimizer="sgd", space=few)}
    spec = replace(study(feasible=12, draws=20), curves=curves, seed=9)
    assert work(tmp_path, spec, never, "one")
    _, _, analysis = load_analysis(tmp_path)
    won = [s.winner for goal in analysis.goals for s in goal.summaries if s.key.global_batch == 4]
    trials = {w.trial.id for w in won if w is not None}
    settings = {w.trial.parameters["lr"] for w in won if w is not None}
    assert len(settings) < len(trials)
    confirming = SearchKey(curve="sgd", global_batch=4, repeat=CONFIRM)
    assert len(read_study(tmp_path)[confirming].trials) == 3 * len(settings)
    for goal in analysis.goals:
        (found,) = (c for c in goal.confirmed if c.global_batch == 4)
        assert len(found.steps_of_seeds) == 3 and None not in found.steps_of_seeds


def test_resume_with_fewer_confirmation_seeds(tmp_path: Path) -> None:
    spec, directory, looks = study(), StudyDirectory(tmp_path), iter(range(4))

    def stopped() -> bool:
        return all(map(directory.end_of, spec.searches())) and next(looks, None) is None

    assert not work(tmp_path, spec, stopped, "one")
    assert list(tmp_path.glob("searches/*confirm/*.safetensors"))
    begin(directory, spec, confirm_seeds=2)
    assert StudyRunner(directory, spec, name="two", factory=SyntheticWorkshop(CURVES)).work()
    end = directory.end_of(SearchKey(curve="sgd", global_batch=4, repeat=CONFIRM))
    assert end is not None and end["seeds"] == 2


def test_progress_reports_a_goal_before_the_search_ends(tmp_path: Path) -> None:
    spec, directory = study(), StudyDirectory(tmp_path)
    early: dict[tuple[str, int], float] = {}
    output: list[str] = []
    for number in range(400):
        left = iter(range(9))
        if work(tmp_path, spec, lambda left=left: next(left, None) is None, f"runner-{number}"):
            break
        for key, row in zip(spec.searches(), read_status(directory, spec.searches()), strict=True):
            if row.done or not row.reached:
                continue
            assert row.steps is not None and row.missed == 0
            early[row.curve, row.global_batch] = row.steps
            claim = ClaimStore(directory.claims, runner="at work").take(str(key))
            assert claim is not None
            out = io.StringIO()
            StudyProgressDisplay(out).look(
                Running(directory=directory, spec=spec, processes=1), at_once=True
            )
            claim.release()
            output.append(out.getvalue())
            assert f"goal reached by 1 of 1, S {row.steps:,.0f}" in output[-1]
            assert f"{row.diverged} of {row.trials} trials diverged, ~" in output[-1]
    assert early and output
    for row in read_status(directory, spec.searches()):
        assert row.done == row.reached + row.missed == 1
        assert early.get((row.curve, row.global_batch), row.steps) == row.steps
