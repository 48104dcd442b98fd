"""An extended study matches one that had the larger budget from the start."""

import dataclasses
import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import strategies as st

from shoal.errors import UsageError
from shoal.study import Budget, StudySpec
from shoal.study.analysis.steps_to_result import GoalStatus
from shoal.study.analysis.tables import StudyTables, read_study
from shoal.study.directory import StudyDirectory
from shoal.study.execution.runner_pool import EXTENDED, RunnerPool, StudyExtended
from shoal.study.run import begin, open_study
from shoal.study.status import read_status
from shoal.study.summary import summarize_study
from shoal.study.trials.records import CONFIRM, SearchKey
from tests.nightly import given_examples
from tests.study.execution.test_search_integration import never, results, study, work
from tests.study.search_scenarios import (
    SearchScenario,
    drive_search,
    pick_all,
    pick_randomly,
    scenarios,
)
from tests.support.synthetic_curves import SyntheticMeasuring


def larger(spec: StudySpec, **budget: Any) -> StudySpec:
    return dataclasses.replace(spec, budget=dataclasses.replace(spec.budget, **budget))


def read_results(path: Path, spec: StudySpec) -> dict[Any, Any]:
    """Collect each search's results and counted trials."""
    found: dict[Any, Any] = {}
    for place, (result, end, trials) in results(read_study(path), spec).items():  # type: ignore[misc]
        found[place] = (result, end, trials[: result.draws])
    return found


def attempts(tables: StudyTables) -> dict[tuple[SearchKey, int], str]:
    return {
        (data.key, trial.id): attempt
        for data in tables
        if data.key.repeat != CONFIRM
        for trial, attempt in zip(data.trials, data.attempts, strict=True)
    }


def confirmed(path: Path, spec: StudySpec) -> list[Any]:
    points = dict.fromkeys((key.curve, key.global_batch) for key in spec.searches())
    keys = [SearchKey(curve=c, global_batch=b, repeat=CONFIRM) for c, b in points]
    return [StudyDirectory(path).end_of(key) and read_study(path)[key].curves for key in keys]


@pytest.mark.parametrize("full", [False, True])
@pytest.mark.slow
@pytest.mark.release_check
def test_extended_study_matches_a_fresh_one(tmp_path: Path, full: bool) -> None:
    small = study(full=full)
    assert work(tmp_path / "grown", small, never, "one")
    first, before = read_study(tmp_path / "grown"), read_results(tmp_path / "grown", small)
    spec = larger(small, feasible=9, draws=24)
    assert work(tmp_path / "grown", spec, never, "two")
    assert work(tmp_path / "whole", spec, never, "one")
    after = read_results(tmp_path / "grown", spec)
    assert after == read_results(tmp_path / "whole", spec)
    assert confirmed(tmp_path / "grown", spec) == confirmed(tmp_path / "whole", spec)
    assert any(after[place][0].steps != row[0].steps for place, row in before.items())
    kept = attempts(first)
    assert kept.items() <= attempts(read_study(tmp_path / "grown")).items(), "trained once"


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.slow
@pytest.mark.release_check
def test_interrupted_extension_gives_the_same_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    class Killed(BaseException):
        pass

    evaluate, rng = SyntheticMeasuring.evaluate, random.Random(seed)
    small = study()
    spec = larger(small, feasible=8, draws=24)
    assert work(tmp_path / "grown", small, never, "small")

    def counted(looks: int) -> Callable[[], bool]:
        left = iter(range(looks))
        return lambda: next(left, None) is None

    for life in range(12):
        dies = counted(rng.randint(1, 60))

        def evaluated(self: Any, *given: Any, dies: Any = dies) -> Any:
            if dies():
                raise Killed
            return evaluate(self, *given)

        if life % 2:
            work(tmp_path / "grown", spec, counted(rng.randint(1, 40)), f"life{life}")
            continue
        with monkeypatch.context() as patched:
            patched.setattr(SyntheticMeasuring, "evaluate", evaluated)
            with pytest.raises(Killed):
                work(tmp_path / "grown", spec, never, f"life{life}")
    assert work(tmp_path / "grown", spec, never, "last")
    assert work(tmp_path / "whole", spec, never, "one")
    assert read_results(tmp_path / "grown", spec) == read_results(tmp_path / "whole", spec)


@pytest.mark.slow
@pytest.mark.release_check
def test_checkpoint_from_before_the_extension_resumes(tmp_path: Path) -> None:
    small = study()
    looks = iter(range(25))
    assert not work(tmp_path / "grown", small, lambda: next(looks, None) is None, "one")
    assert list(tmp_path.glob("grown/searches/*/*.safetensors"))
    spec = larger(small, feasible=8, draws=24)
    assert work(tmp_path / "grown", spec, never, "two")
    assert work(tmp_path / "whole", spec, never, "one")
    assert read_results(tmp_path / "grown", spec) == read_results(tmp_path / "whole", spec)


@pytest.mark.slow
@pytest.mark.release_check
def test_short_search_resumes_with_a_higher_draw_limit(tmp_path: Path) -> None:
    small = dataclasses.replace(study(feasible=6, draws=7), seed=1)
    assert work(tmp_path / "grown", small, never, "one")
    short = [k for k in small.searches() if _end(tmp_path / "grown", k)["state"] == "short"]
    assert short and len(short) < len(small.searches())
    ends = {key: _end(tmp_path / "grown", key) for key in small.searches()}
    spec = larger(small, draws=30)
    assert work(tmp_path / "grown", spec, never, "two")
    assert work(tmp_path / "whole", spec, never, "one")
    assert read_results(tmp_path / "grown", spec) == read_results(tmp_path / "whole", spec)
    for key in small.searches():
        again = _end(tmp_path / "grown", key)
        assert again["state"] == "done"
        assert (again == ends[key]) == (key not in short), "the others are left as they were"


@pytest.mark.slow
@pytest.mark.release_check
def test_more_steps_rerun_only_budget_limited_searches(tmp_path: Path) -> None:
    small = study(steps=300, kappa=1.0)
    assert work(tmp_path / "grown", small, never, "one")
    confirming = SearchKey(curve="sgd", global_batch=4, repeat=CONFIRM)
    ends = {key: _end(tmp_path / "grown", key) for key in (*small.searches(), confirming)}
    assert None not in ends[confirming]["goals"][-1]["steps_of_seeds"]
    spec = larger(small, steps=400)
    assert work(tmp_path / "grown", spec, never, "two")
    assert work(tmp_path / "whole", spec, never, "one")
    assert read_results(tmp_path / "grown", spec) == read_results(tmp_path / "whole", spec)
    assert confirmed(tmp_path / "grown", spec) == confirmed(tmp_path / "whole", spec)
    kept = [key for key, end in ends.items() if _end(tmp_path / "grown", key) == end]
    assert confirming in kept and 1 < len(kept) < len(ends)


@pytest.mark.slow
@pytest.mark.release_check
def test_older_study_directory_can_be_extended(tmp_path: Path) -> None:
    small = study()
    assert work(tmp_path / "grown", small, never, "one")
    for path in tmp_path.glob("grown/searches/*/done.*.json"):
        content = json.loads(path.read_text())
        for name in ("trials_asked", "closest"):
            content.pop(name, None)
        path.write_text(json.dumps(content))
    directory = StudyDirectory(tmp_path / "grown")
    assert [row.done for row in read_status(directory, small.searches())] == [1] * 4
    for feasible in (7, 8):
        spec = larger(small, feasible=feasible, draws=24)
        assert work(tmp_path / "grown", spec, never, f"to{feasible}")
    assert work(tmp_path / "whole", spec, never, "one")
    assert read_results(tmp_path / "grown", spec) == read_results(tmp_path / "whole", spec)


@pytest.mark.slow
@pytest.mark.release_check
def test_status_counts_the_added_work(tmp_path: Path) -> None:
    small = study()
    assert work(tmp_path / "grown", small, never, "one")
    spec = larger(small, feasible=8, draws=24)
    assert not work(tmp_path / "grown", spec, lambda: True, "two")
    directory, there = open_study(tmp_path / "grown")
    assert there.budget.feasible == 8
    rows = read_status(directory, spec.searches())
    assert [(row.done, row.searches) for row in rows] == [(0, 1)] * 4
    assert all(row.seconds_left is not None and row.is_guess for row in rows)
    concluded = summarize_study(directory)
    assert concluded.done == 0 and "0 of 4 searches are finished" in "".join(
        concluded.lines(directory.path)
    )
    assert all(row.steps is None for row in concluded.analysis.main.rows)


@pytest.mark.slow
@pytest.mark.release_check
def test_a_search_that_has_to_draw_more_is_unfinished_and_not_short(tmp_path: Path) -> None:
    small = study()
    assert work(tmp_path, small, never, "one")
    spec = larger(small, feasible=6, draws=24)
    assert not work(tmp_path, spec, lambda: True, "two")
    drawn = [len(data.trials) for data in read_study(tmp_path) if data.key.repeat != CONFIRM]
    assert max(drawn) >= 6, "one has as many as are asked for now, and some of them diverged"
    found = [row[0].reach for row in results(read_study(tmp_path), spec).values()]  # type: ignore[index]
    assert set(found) == {GoalStatus.UNFINISHED}


@pytest.mark.slow
@pytest.mark.release_check
def test_outdated_runner_exits_after_an_extension(tmp_path: Path) -> None:
    small = study()
    spec, looks = larger(small, feasible=8, draws=24), iter(range(10_000))

    def grows() -> bool:
        if next(looks) == 25:  # The current search finishes under its original budget.
            begin(StudyDirectory(tmp_path / "grown"), spec, confirm_seeds=3)
        return False

    with pytest.raises(StudyExtended, match="extended after this run began"):
        work(tmp_path / "grown", small, grows, "one")
    done = [key for key in spec.searches() if _end(tmp_path / "grown", key)]
    assert len(done) == 1
    assert work(tmp_path / "grown", spec, never, "two")
    assert work(tmp_path / "whole", spec, never, "one")
    assert read_results(tmp_path / "grown", spec) == read_results(tmp_path / "whole", spec)


@pytest.mark.slow
@pytest.mark.release_check
def test_runner_processes_of_the_smaller_study_are_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    statuses = iter([EXTENDED] * 5 + [0])

    class Process:
        def __init__(self, *_: Any, **__: Any) -> None:
            self.status = next(statuses)

        def poll(self) -> int:
            return self.status

    monkeypatch.setattr("shoal.study.execution.runner_pool.subprocess.Popen", Process)
    monkeypatch.setattr("shoal.study.execution.runner_pool._POLL_SECONDS", 0.0)
    with RunnerPool(tmp_path, processes=1) as runners:
        runners.wait(lambda: None)
    assert next(statuses, None) is None


@pytest.mark.slow
@pytest.mark.release_check
def test_fewer_trials_are_another_study(tmp_path: Path) -> None:
    spec = study()
    assert not work(tmp_path, spec, lambda: True, "one")
    for change in ({"feasible": 4}, {"draws": 10}, {"kappa": 4.0}, {"steps": 300}, {"full": True}):
        with pytest.raises(UsageError, match="holds another study"):
            work(tmp_path, larger(spec, **change), lambda: True, "two")


@given_examples({"fast": 10, "slow": 200}, scenarios(), st.integers(0, 2**32))
@pytest.mark.ci_cases()
def test_larger_search_reuses_earlier_evaluations(scenario: SearchScenario, seed: int) -> None:
    """Some trials restart, as they do when their weights are gone."""
    rng = random.Random(seed)
    draws = scenario.budget.draws
    feasible = rng.randint(1, scenario.budget.feasible)
    budget = Budget(
        feasible=feasible,
        draws=rng.randint(feasible, draws),
        steps=scenario.budget.steps,
        kappa=scenario.budget.kappa,
    )
    small = scenario.search(budget)
    drive_search(scenario, small, pick_all)
    grown, whole = scenario.search(curves=small.curves), scenario.search()
    for trial in list(small.curves):
        if rng.random() < 0.3:
            grown.forget(trial)
    drive_search(scenario, grown, pick_randomly(rng))
    drive_search(scenario, whole, pick_all)
    assert grown.result() == whole.result()


def _end(path: Path, key: SearchKey) -> Any:
    return StudyDirectory(path).end_of(key)
