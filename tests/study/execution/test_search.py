"""Check the search scheduler against a brute-force computation of S."""

import dataclasses
import random
from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.errors import UsageError
from shoal.study.analysis.steps_to_result import GoalStatus
from shoal.study.execution.search import SearchScheduler, SearchState, rung_ends
from shoal.study.trials.records import Budget, Curve, Evaluation, Goal, Measured, Outcome
from tests.nightly import given_examples
from tests.study.brute_force import steps as brute_force_steps
from tests.study.search_scenarios import (
    SearchScenario,
    drive_search,
    pick_all,
    pick_randomly,
    scenarios,
)

GOAL = Goal(metric="val/error", value=0.3)


def agrees_with_the_definition(scenario: SearchScenario, search: SearchScheduler) -> None:
    grid = [p for p in scenario.grid if p <= scenario.budget.steps]
    result = search.result()
    hardest = brute_force_steps(
        scenario.plain(), _better(scenario.goals[-1]), scenario.budget.feasible, grid
    )
    expected = {
        "reached": SearchState.DONE,
        "not reached": SearchState.DONE,
        "short": SearchState.SHORT,
    }
    assert result.state is expected[hardest[0]]
    for goal, found in zip(scenario.goals, result.goals, strict=True):
        kind, step, winner = brute_force_steps(
            scenario.plain(), _better(goal), scenario.budget.feasible, grid
        )
        if kind == "reached" and (hardest[0] != "short" or step <= hardest[1]):
            assert (found.reach, found.steps, found.winner) == (GoalStatus.REACHED, step, winner)
        elif hardest[0] == "short":
            assert (found.reach, found.steps) == (GoalStatus.SHORT, None)
        else:
            assert (found.reach, found.steps, found.end) == (GoalStatus.NOT_REACHED, None, grid[-1])


def _better(goal: Goal) -> Callable[[float], bool]:
    return lambda value: value < goal.value


@given_examples({"fast": 10, "slow": 300}, scenarios(), st.integers(0, 2**32))
@pytest.mark.ci_cases()
def test_s_matches_the_definition_in_any_order(scenario: SearchScenario, seed: int) -> None:
    lockstep, shuffled = scenario.search(), scenario.search()
    drive_search(scenario, lockstep, pick_all)
    drive_search(scenario, shuffled, pick_randomly(random.Random(seed)))
    agrees_with_the_definition(scenario, lockstep)
    # Compare winners, draws, ends, outcomes and counted steps as well as S.
    assert lockstep.result() == shuffled.result()


@given_examples({"fast": 10, "slow": 150}, scenarios(), st.integers(0, 2**32))
@pytest.mark.ci_cases()
def test_interruptions_change_nothing(scenario: SearchScenario, seed: int) -> None:
    """Rebuilt at random moments, from curves that lost a random part of their ends."""
    rng = random.Random(seed)
    whole, broken = scenario.search(), scenario.search()
    drive_search(scenario, whole, pick_all)
    steps = 0
    while not broken.finished:
        wanted = broken.wanted()
        for trial in pick_randomly(rng)(wanted):
            broken.add(trial, scenario.evaluation(trial, wanted[trial]))
        steps += 1
        if rng.random() < 0.3 and steps < 500:
            kept = {
                trial: Curve(
                    evaluations=curve.evaluations[: len(curve.evaluations) - rng.randint(0, 2)]
                )
                for trial, curve in broken.curves.items()
            }
            broken = scenario.search(curves=kept)
    assert broken.result() == whole.result()


@settings(max_examples=150)
@given(scenarios(), st.integers(0, 2**32))
def test_extra_training_does_not_change_results(scenario: SearchScenario, seed: int) -> None:
    """The engine trains in chunks and overshoots the requested steps."""
    rng = random.Random(seed)
    exact, eager = scenario.search(), scenario.search()
    drive_search(scenario, exact, pick_all)
    grid = eager.grid
    while not eager.finished:
        trial = rng.choice(sorted(eager.targets()))
        for _ in range(rng.randint(1, 6)):
            curve = eager.curves.get(trial, Curve())
            over = bool(curve.evaluations) and (
                curve.evaluations[-1].diverged or curve.step == grid[-1]
            )
            if over:
                break
            step = grid[grid.index(curve.step) + 1] if curve.evaluations else 0
            eager.add(trial, scenario.evaluation(trial, step))
    assert eager.result() == exact.result()


@given_examples({"fast": 10, "slow": 150}, scenarios())
@pytest.mark.ci_cases()
def test_early_stopping_matches_full_training(scenario: SearchScenario) -> None:
    early = scenario.search()
    full = scenario.search(dataclasses.replace(scenario.budget, full=True))
    cost, full_cost = (
        drive_search(scenario, early, pick_all),
        drive_search(scenario, full, pick_all),
    )
    audit, result = full.result(), early.result()
    agrees_with_the_definition(scenario, early)
    assert [(g.steps, g.winner, g.previous) for g in result.goals if g.steps is not None] == [
        (g.steps, g.winner, g.previous)
        for g, e in zip(audit.goals, result.goals, strict=True)
        if e.steps is not None
    ]
    assert cost <= full_cost
    # The full audit trains every member to the budget or its divergence, and nothing more.
    last = full.grid[-1]
    for trial in range(audit.members):
        curve = full.curves[trial]
        assert curve.step == last or curve.evaluations[-1].diverged
    assert full_cost == full.trial_steps


@settings(max_examples=150)
@given(scenarios())
def test_work_is_bounded_by_the_horizon(scenario: SearchScenario) -> None:
    """No trial goes beyond min(T, max(kappa S, one rung)); trials that never enter P(S) are few."""
    search = scenario.search()
    spent = drive_search(scenario, search, pick_all)
    result = search.result()
    assert spent == search.trial_steps >= result.trial_steps
    steps = result.goals[-1].steps
    rungs = rung_ends(search.grid, scenario.budget.kappa)
    if steps is not None:
        assert result.end <= max(steps, scenario.budget.kappa * steps)
        rung = next(r for r in rungs if r >= steps)
        assert all(c.step <= max(result.end, rung) for c in search.curves.values())
    for trial in range(result.members):
        curve = search.curves[trial]
        outcome = result.outcomes[trial]
        if result.state is SearchState.DONE:
            assert curve.diverged_at is not None or curve.step >= result.end
        assert outcome is search.outcome(trial)


def _run(
    values: list[list[float]], *, diverge: dict[int, int] | None = None, **budget: object
) -> SearchScheduler:
    grid = tuple(range(len(values[0])))
    search = SearchScheduler(
        [GOAL],
        Budget(**({"steps": grid[-1], "kappa": 1.0} | budget)),  # type: ignore[arg-type]
        grid,
    )
    while not search.finished:
        for trial, step in search.wanted().items():
            at = (diverge or {}).get(trial)
            search.add(
                trial,
                Evaluation(
                    step=step,
                    metrics={"val/error": Measured(values[trial][step])},
                    diverged=at == step,
                ),
            )
    return search


def test_a_replacement_starts_at_step_0_and_catches_up() -> None:
    values = [[0.9] * 8, [0.9] * 8, [0.9] * 8]
    search = SearchScheduler([GOAL], Budget(feasible=2, draws=3, steps=7), tuple(range(8)))
    assert search.wanted() == {0: 0, 1: 0} and search.targets() == {0: 7, 1: 7}
    for step in range(6):
        for trial in (0, 1):
            search.add(
                trial,
                Evaluation(
                    step=step,
                    metrics={"val/error": Measured(0.9)},
                    diverged=(trial, step) == (0, 5),
                ),
            )
    assert search.wanted() == {1: 6, 2: 0}
    assert _run(values, feasible=2, draws=3, diverge={0: 5}).result().members == 3


def test_nothing_is_trained_beyond_a_sure_crossing() -> None:
    fast = [0.9, 0.9, 0.2, 0.9, 0.9, 0.9]
    slow = [0.9] * 6
    search = SearchScheduler(
        [GOAL], Budget(feasible=2, draws=2, steps=5, kappa=1.0), tuple(range(6))
    )
    for step in range(3):
        search.add(0, Evaluation(step=step, metrics={"val/error": Measured(fast[step])}))
    assert search.targets() == {1: 2}
    result = _run([fast, slow], feasible=2, draws=2).result()
    assert (result.goals[0].steps, result.end, result.trial_steps) == (2, 2, 4)


def test_all_diverge_at_step_0() -> None:
    values = [[0.9] * 4] * 5
    search = _run(values, feasible=2, draws=5, diverge=dict.fromkeys(range(5), 0))
    result = search.result()
    assert (result.state, result.end, result.members) == (SearchState.SHORT, 0, 5)
    assert result.goals[0].feasible == 0 and result.goals[0].reach is GoalStatus.SHORT
    assert set(result.outcomes) == {Outcome.DIVERGED}
    assert search.summary()["state"] == "short"


def test_short_search_trains_to_where_draws_ran_out() -> None:
    """The last draw crossed long before it was needed; its curve counts up to the search's end."""
    values = [[0.9] * 6, [0.9] * 6, [0.9, 0.9, 0.9, 0.5, 0.9, 0.9], [0.9] + [0.2] * 7]
    scenario = SearchScenario(
        grid=tuple(range(8)),
        values=[
            [(s, v, (t < 3 and s == 5)) for s, v in enumerate(r)] for t, r in enumerate(values)
        ],
        bounded=frozenset(),
        budget=Budget(feasible=2, draws=4, steps=7, kappa=1.0),
        goals=(dataclasses.replace(GOAL, value=0.6), GOAL),
    )
    exact, eager = scenario.search(), scenario.search()
    for step in scenario.grid:
        eager.add(3, scenario.evaluation(3, step))
    drive_search(scenario, exact, pick_all)
    drive_search(scenario, eager, pick_all)
    result = exact.result()
    assert (result.state, result.end, result.trial_steps) == (SearchState.SHORT, 5, 4 * 5)
    assert [(g.reach, g.confirmed) for g in result.goals] == [
        (GoalStatus.REACHED, 5),
        (GoalStatus.SHORT, None),
    ]
    assert result == eager.result()


def test_a_goal_met_at_step_0_ends_at_once() -> None:
    result = _run([[0.1, 0.9], [0.9, 0.9]], feasible=2, draws=2).result()
    assert (result.goals[0].steps, result.end, result.trial_steps) == (0, 0, 0)


def test_summary_contents() -> None:
    search = _run([[0.9, 0.2, 0.1], [0.9, 0.9, 0.9]], feasible=2, draws=2, kappa=2.0)
    assert search.summary() == {
        "state": "done",
        "end": 2,
        "draws": 2,
        "trials_asked": 2,
        "goals": [
            {
                "metric": "val/error",
                "value": 0.3,
                "reach": "reached",
                "steps": 1,
                "previous": 0,
                "winner": 0,
                "every_second": 2,
                "confirmed_by_next": 1,
                "test": None,
            }
        ],
    }
    assert list(search.result().outcomes) == [
        Outcome.REACHED,
        Outcome.NOT_REACHED,
    ]


def test_while_running_the_result_is_censored_at_the_last_common_step() -> None:
    search = SearchScheduler([GOAL], Budget(feasible=1, draws=1, steps=5), tuple(range(6)))
    assert search.result().goals[0].end == -1
    for step in range(3):
        search.add(0, Evaluation(step=step, metrics={"val/error": Measured(0.9)}))
    result = search.result()
    assert (result.state, result.end, result.outcomes) == (SearchState.RUNNING, 2, ())
    assert (search.summary()["state"], search.summary()["end"]) == ("running", None)
    assert (result.goals[0].reach, result.goals[0].end) == (GoalStatus.UNFINISHED, 2)
    assert not search.finished


def test_rungs_are_at_most_kappa_apart_or_one_grid_step() -> None:
    grid = [0, 1, 2, 5, 10, 20, 22, 30, 60, 100, 101, 200]
    assert rung_ends(grid, 3) == [20, 60, 101, 200]
    assert rung_ends(grid, 1) == [20, 22, 30, 60, 100, 101, 200]
    assert rung_ends([0, 3], 2) == [3]
    assert rung_ends([0], 2) == [0]
    assert rung_ends([0, 50, 100], 1) == [0, 50, 100]


def test_invalid_evaluations_are_refused() -> None:
    search = SearchScheduler([GOAL], Budget(feasible=1, draws=2, steps=5), (0, 1, 2))
    at_0 = Evaluation(step=0, metrics={})
    with pytest.raises(UsageError, match="at most 2 trials"):
        search.add(2, at_0)
    search.add(0, at_0)
    with pytest.raises(UsageError, match="next grid point is 1"):
        search.add(0, at_0)
    search.add(0, Evaluation(step=1, metrics={}, diverged=True))
    with pytest.raises(UsageError, match="diverged at step 1"):
        search.add(0, Evaluation(step=2, metrics={}))
    with pytest.raises(UsageError, match="starts at step 0"):
        SearchScheduler([GOAL], Budget(feasible=1, draws=2, steps=5), (1, 2))


def test_goals_are_kept_easiest_first() -> None:
    goals = [Goal(metric="val/e", value=v) for v in (0.1, 0.3, 0.2)]
    budget = Budget(feasible=1, draws=1, steps=5)
    assert [g.value for g in SearchScheduler(goals, budget, (0, 1)).goals] == [0.3, 0.2, 0.1]
    up = [Goal(metric="val/e", value=v, larger_is_better=True) for v in (0.1, 0.3, 0.2)]
    assert [g.value for g in SearchScheduler(up, budget, (0, 1)).goals] == [0.1, 0.2, 0.3]


def test_trial_steps_saved_are_real_on_a_search_with_planted_truth() -> None:
    """One fast trial among slow ones: the early stop at kappa = 3 takes a small part of the budget."""
    grid = tuple(range(0, 1001))
    values = [[0.2 if step >= 31 * (1 + t) else 0.9 for step in grid] for t in range(10)]
    early = _run(values, feasible=10, draws=10, kappa=3.0)
    full = _run(values, feasible=10, draws=10, full=True)
    assert early.result().goals[0].steps == full.result().goals[0].steps == 31
    assert early.trial_steps == early.result().trial_steps == 10 * 93
    assert full.trial_steps == 10 * 1000
