"""Comparisons across studies, and the reasons for skipping them."""

from __future__ import annotations

import itertools
import json
import math
from dataclasses import asdict, replace
from types import SimpleNamespace
from typing import Any

import pytest

from shoal.study.analysis.compare import (
    CurveComparison,
    RatioVerdict,
    compare_curves,
    compare_studies,
)
from shoal.study.analysis.results import StudyAnalysis, analyse
from shoal.study.analysis.tables import StudyTables
from shoal.study.pages.figures import plot_optima, plot_samples
from shoal.study.pages.study import tabulate_steps
from shoal.study.summary import noise_scales
from shoal.study.trials.records import Budget, Goal
from shoal.study.trials.space import Log, Space
from tests.study.planted import METRIC, Planted, Truth

# Keep the module on one worker so its fixtures are built once.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("compare_studies"),
    pytest.mark.release_check,
]

BASE = Planted(
    truths={"sgd": Truth(s_min=60.0, luck=0.02)},
    batches=(1, 8, 64, 512),
    repeats=3,
    budget=Budget(feasible=12, draws=40, steps=20_000, kappa=2.0),
)


def analysed(study: Planted) -> StudyAnalysis:
    return analyse(study.tables(), study.settings, name="planted", parameters=study.parameters)


@pytest.fixture(scope="module")
def base() -> StudyAnalysis:
    return analysed(BASE)


def with_truth(name: str = "sgd", seed: int = 1, **truth: float) -> Planted:
    planted = replace(BASE.truths["sgd"], **truth)  # type: ignore[arg-type]
    return replace(BASE, truths={name: planted}, seed=seed)


def compared(one: StudyAnalysis, two: StudyAnalysis) -> CurveComparison:
    (found,) = compare_studies({"one": one, "two": two})
    json.dumps(asdict(found))
    return found


def test_a_curve_twice_as_high_is_different_at_every_batch(base: StudyAnalysis) -> None:
    found = compared(base, analysed(with_truth(s_min=240.0)))
    assert (found.one, found.two) == (("one", "sgd"), ("two", "sgd"))
    assert [c.what for c in found.comparisons][:4] == [f"S at {b}" for b in (1, 8, 64, 512)]
    for entry in found.comparisons[:4]:
        assert entry.verdict is RatioVerdict.DIFFERENT
        assert entry.ratio == pytest.approx(0.25, rel=0.3)
        assert entry.interval is not None and entry.interval.high < 1
    fits = {c.what: c for c in found.comparisons[4:]}
    assert set(fits) == {"E_min", "S_min", "B_crit"}
    assert fits["E_min"].verdict is RatioVerdict.DIFFERENT
    assert fits["B_crit"].verdict is not RatioVerdict.DIFFERENT
    assert found.refusals == ()
    assert found.lines()[0] == "one: sgd against two: sgd"
    assert found.lines()[1].startswith("  S at 1: different, ratio 0.2")


def test_different_goals_compare_only_b_crit(base: StudyAnalysis) -> None:
    other = analysed(replace(with_truth(b_crit=8.0), goals=(Goal(metric=METRIC, value=0.12),)))
    found = compared(base, other)
    assert [c.what for c in found.comparisons] == ["B_crit"]
    assert found.comparisons[0].verdict is RatioVerdict.DIFFERENT
    (reason,) = found.refusals
    assert "0.1" in reason and "0.12" in reason and "same goal" in reason
    assert f"  not compared: {reason}" in found.lines()


def test_unequal_searches_are_refused_by_name(base: StudyAnalysis) -> None:
    longer = replace(BASE, budget=replace(BASE.budget, steps=30_000))
    found = compared(base, analysed(longer))
    assert [c.what for c in found.comparisons] == ["B_crit"]
    assert "max_steps of 20000 and 30000" in found.refusals[0]
    fewer = replace(BASE, budget=replace(BASE.budget, feasible=6))
    none = compared(base, analysed(fewer))
    assert none.comparisons == () and "12 and 6 trials" in none.refusals[0]
    assert none.refusals[1].startswith("B_crit")


def test_missing_common_batch_and_fit_are_reported(base: StudyAnalysis) -> None:
    found = compared(base, analysed(replace(BASE, batches=(2, 4))))
    assert any("no batch size was searched in both" in reason for reason in found.refusals)
    assert found.refusals[-1] == "B_crit: two: sgd cannot be fitted"
    low = compared(base, analysed(replace(BASE, batches=(2, 4, 8))))
    assert low.refusals[-1].startswith("B_crit: two: sgd: ")
    assert "B_crit" not in [c.what for c in low.comparisons]


def test_curves_pair_by_name_or_else_all_pairs(base: StudyAnalysis) -> None:
    both = analysed(replace(BASE, truths={"sgd": Truth(), "other": Truth()}, batches=(8, 64)))
    assert [(p.one, p.two) for p in compare_studies({"a": base, "b": both})] == [
        (("a", "sgd"), ("b", "sgd"))
    ]
    other = analysed(replace(with_truth("other"), batches=(8, 64)))
    assert [(p.one, p.two) for p in compare_studies({"b": both, "c": other})] == [
        (("b", "other"), ("c", "other"))
    ]
    assert len(compare_studies({"a": base, "c": other})) == 1
    three = compare_studies({"a": base, "b": both, "c": base})
    assert [(p.one[0], p.two[0]) for p in three] == list(itertools.combinations("abc", 2))


def test_a_search_that_missed_the_goal_has_no_verdict(base: StudyAnalysis) -> None:
    short = replace(BASE, budget=replace(BASE.budget, steps=100))
    found = compared(analysed(short), analysed(replace(short, seed=2)))
    at_one = next(c for c in found.comparisons if c.what == "S at 1")
    assert at_one.verdict is RatioVerdict.NOT_RESOLVED and "did not reach" in at_one.note


def test_void_searches_have_no_verdict_and_no_optimum(monkeypatch: pytest.MonkeyPatch) -> None:
    """At batch 1, the optimum is at the lower boundary of the parameter labeled as decay length."""
    truth = Truth(
        lr_cap=10.0,
        luck=0.02,
        diverges_above=math.inf,
        space=Space({"lr": Log(min=0.3, max=300.0)}),
    )
    planted = Planted(
        truths={"one": truth, "two": replace(truth, s_min=240.0)},
        batches=(1, 512),
        repeats=2,
        budget=Budget(feasible=60, draws=60, steps=200_000),
        ratio=1.2,
    )
    searches = list(planted.tables())
    points = itertools.product(planted.truths, planted.batches)
    again = [planted.confirmation(planted.best(searches, *point)) for point in points]
    study = analyse(
        StudyTables.of([*searches, *again]),
        planted.settings,
        parameters={name: ["decay_steps"] for name in planted.truths},
    )
    assert {(key.curve, key.global_batch) for key in study.main.void} == {("one", 1), ("two", 1)}
    assert {entry.global_batch for entry in study.main.optima} == {512}
    assert {entry.global_batch for entry in study.main.expected} == {512}
    assert {entry.global_batch for entry in study.main.confirmed} == {512}
    assert {row["global_batch"] for row in plot_samples(study).rows} == {512}
    reached = [row[5] for row in tabulate_steps(study.main).rows]
    assert reached == ["0 of 0", "2 of 2"] * 2
    monkeypatch.setattr(
        "shoal.study.summary.noise_scale_of_winner", lambda _, __, search: search.key
    )
    spec: Any = SimpleNamespace(curves={"one": SimpleNamespace(stacked_kind="sgd")}, resolved=None)
    along: Any = noise_scales(spec, study)["one"]
    assert along.global_batch == 512
    for figure in plot_optima(study):
        assert {row["global_batch"] for row in figure.rows} == {512}
        figure.draw(9.2)
    (inside,) = compare_curves(study.main).values()
    across = next(p for p in compare_studies({"a": study, "b": study}) if p.one[1] == "two")
    for rows, names in ((inside, "one and two"), (across.comparisons, "a: two and b: two")):
        verdicts = {entry.what: entry for entry in rows}
        assert verdicts["S at 1"].verdict is RatioVerdict.NOT_RESOLVED
        assert verdicts["S at 1"].ratio is None
        assert verdicts["S at 1"].note == f"every search of {names} is void or short"
        assert verdicts["S at 512"].ratio is not None
    assert {entry.what: entry.verdict for entry in inside}["S at 512"] is RatioVerdict.DIFFERENT
