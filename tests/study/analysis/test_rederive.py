"""Check the analysis of a stored study against an independent implementation."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

from shoal.study.analysis.compare import compare_curves
from shoal.study.analysis.intervals import validation_noise
from shoal.study.analysis.results import StudyAnalysis, analyse
from shoal.study.analysis.tables import read_study
from shoal.study.storage.store import compact
from shoal.study.storage.study_writer import StudyWriter
from shoal.study.trials.records import Budget, Goal, SearchKey
from shoal.study.trials.space import Log, Space
from tests.study import rederive, rederive_fits
from tests.study.planted import METRIC, MOMENTUM_SPACE, TEST, Planted, Truth

# Keep the module on one worker so its fixtures are built once.
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("rederive"), pytest.mark.release_check]

TRIALS = 16
STUDY = Planted(
    truths={
        # At the smallest batches most draws diverge; at the largest the best lie at the upper end.
        "sgd": Truth(
            s_min=60,
            b_crit=24,
            luck=0.25,
            flutter=0.05,
            lr_per_sample=0.02,
            lr_cap=100.0,
            diverges_above=1.3,
            space=Space({"lr": Log(min=1e-2, max=2.5)}),
        ),
        "heavy": Truth(
            s_min=30, b_crit=80, luck=0.2, flutter=0.05, diverges_above=5.0, space=MOMENTUM_SPACE
        ),
    },
    batches=(1, 2, 8, 32, 128, 512),
    repeats=3,
    goals=(Goal(metric=METRIC, value=0.1), Goal(metric=METRIC, value=0.13)),
    budget=Budget(feasible=TRIALS, draws=38, steps=1500, kappa=3.0),
    seed=4,
)
CONFIRMED = [("heavy", 8), ("heavy", 128)]


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("study")
    STUDY.write(path, confirm=CONFIRMED)
    return path


@pytest.fixture(scope="module")
def analysis(directory: Path) -> StudyAnalysis:
    return analyse(read_study(directory), STUDY.settings, parameters=STUDY.parameters)


@pytest.fixture(scope="module")
def raw(directory: Path) -> rederive.Raw:
    return rederive.Raw(rederive.journal_rows(directory))


@pytest.fixture(scope="module")
def searches(raw: rederive.Raw) -> dict[float, list[rederive.Search]]:
    return {
        goal.value: [
            rederive.Search(raw, place, METRIC, goal.value, TRIALS, list(STUDY.grid))
            for place in raw.searches()
        ]
        for goal in STUDY.goals
    }


def test_oracle_does_not_import_shoal():
    for module in (rederive, rederive_fits):
        assert "shoal" not in Path(module.__file__).read_text()


def test_fixture_covers_the_hard_cases(analysis, searches):
    reaches = {str(s.result.reach) for s in analysis.main.summaries}
    assert {"reached", "not reached", "short"} <= reaches, reaches
    assert analysis.main.edge_limited
    assert any(fit is not None and fit.is_usable for fit in analysis.main.fits.values())


def test_steps_winners_and_their_variants(analysis, searches):
    for goal in analysis.goals:
        mine = {s.place: s for s in searches[goal.goal.value]}
        assert len(mine) == len(goal.rows) == 36
        for row in goal.rows:
            other = mine[(row.curve, row.global_batch, row.repeat)]
            if other.short:
                assert row.reach == "short" and row.steps is None and row.censored_at is None
                continue
            assert row.steps == other.steps and row.winner == other.winner
            if other.steps is None:
                assert row.censored_at == other.grid[-1]
                continue
            trial = other.trials[other.winner]
            assert row.previous == other.previous
            assert row.samples == other.steps * row.global_batch
            assert row.steps_every_second == other.on_every_second()
            assert row.steps_confirmed_by_two == other.twice()
            assert row.test_metric == trial.points[int(trial.crossing)]["metrics"][TEST]
            assert dict(row.parameters) == trial.parameters
            assert row.effective_lr == pytest.approx(rederive.rate(trial.parameters))
            assert row.feasible == TRIALS
            assert row.draws == len(other.members(other.steps))
            assert row.crossers == len(other.best(99))


def test_intervals(analysis, searches):
    for goal in analysis.goals:
        cells = rederive.by_cell(searches[goal.goal.value])
        assert len(goal.cells) == len(cells)
        seen = 0
        for cell in goal.cells:
            mine = cells[(cell.curve, cell.global_batch)]
            of_curve = [rows for place, rows in cells.items() if place[0] == cell.curve]
            expected = rederive.interval(mine, of_curve)
            assert (cell.interval is None) == (expected is None)
            if expected is not None:
                assert tuple(cell.interval) == pytest.approx(expected)
                seen += 1
            reached = [s.steps for s in mine if s.steps is not None and not s.short]
            assert sorted(cell.steps) == sorted(reached)
            if reached:
                assert cell.lowest == min(reached)
        assert seen > 5


def test_edges(analysis, searches):
    goal = analysis.main
    mine = searches[goal.goal.value]
    for (curve, batch), edges in goal.edges.items():
        rows = [s for s in mine if s.place[:2] == (curve, batch)]
        for axis, edge in enumerate(edges):
            place, side, median = rederive.edge(rows, axis)
            assert (str(edge.place), edge.side) == (place, side)
            assert edge.median == pytest.approx(median, nan_ok=True)
    limited = {(k.curve, k.global_batch, k.repeat) for k in goal.edge_limited}
    assert limited == {p for curve in STUDY.truths for p in rederive_fits.edge_limited(mine, curve)}
    expected = (
        3
        if any(
            rederive.edge([s for s in mine if s.place[:2] == place], axis)[0] == "boundary"
            for place in goal.edges
            for axis in range(len(STUDY.parameters[place[0]]))
        )
        else 0
    )
    assert bool(analysis.main.at_boundary) == (expected == 3)


def test_fits_and_regimes(analysis, searches):
    goal = analysis.main
    mine = searches[goal.goal.value]
    usable = 0
    for curve, fit in goal.fits.items():
        rows = [s for s in mine if s.place[0] == curve]
        terms = rederive_fits.fit_terms(rows, rederive_fits.edge_limited(mine, curve))
        reached = {b for b, _, upto in terms if not math.isinf(upto)}
        if len(reached) < 3:
            assert fit is None
            continue
        expected = rederive_fits.fit(terms)
        assert fit.searches == len(terms)
        for name in ("s_min", "e_min", "b_crit"):
            assert getattr(fit, name).value == pytest.approx(expected[name], rel=2e-3)
        assert fit.sigma == pytest.approx(expected["sigma"], rel=5e-3)
        inside = max(reached) > expected["b_crit"] and min(reached) < expected["b_crit"] / 4
        assert fit.is_usable == inside
        if fit.is_usable:
            usable += 1
            low, high = rederive_fits.profile_ends(terms, expected)
            assert tuple(fit.b_crit.profile) == pytest.approx((low, high), rel=5e-3)
            found = goal.regimes[curve]
            smallest, largest = min(reached), max(reached)
            assert found.perfect_to.value == pytest.approx(
                1.2 * smallest + 0.2 * expected["b_crit"], rel=2e-3
            )
            assert found.perfect_to.interval.low == pytest.approx(
                1.2 * smallest + 0.2 * low, rel=5e-3
            )
            end = 10 * expected["b_crit"]
            assert found.nothing_beyond.value == pytest.approx(
                math.inf if end > largest else end, rel=2e-3
            )
        centres = {
            place[1]: math.exp(np.mean([math.log(s.steps) for s in cell if not s.short]))
            for place, cell in rederive.by_cell(rows).items()
            if all(s.steps is not None for s in cell if not s.short)
            and any(not s.short for s in cell)
        }
        found = goal.regimes[curve]
        assert (found.observed_perfect_to, found.observed_least_from) == rederive_fits.raw_rules(
            centres
        )
    assert usable >= 1


def test_lack_of_fit(analysis, searches):
    mine = searches[STUDY.goals[0].value]
    for curve, fit in analysis.main.fits.items():
        if fit is None or fit.lack_of_fit is None:
            continue
        terms = rederive_fits.fit_terms(
            [s for s in mine if s.place[0] == curve], rederive_fits.edge_limited(mine, curve)
        )
        expected = rederive_fits.fit(terms)
        groups: dict[int, list[float]] = {}
        dropped = {b for b, _, upto in terms if math.isinf(upto)}
        for batch, above, upto in terms:
            if batch not in dropped:
                middle = math.log(math.sqrt(max(above, 0.5) * upto))
                groups.setdefault(batch, []).append(middle)
        within = sum(sum((v - np.mean(g)) ** 2 for v in g) for g in groups.values())
        freedom = sum(len(g) - 1 for g in groups.values())
        between = sum(
            len(g) * (np.mean(g) - math.log(expected["s_min"] + expected["e_min"] / b)) ** 2
            for b, g in groups.items()
        )
        ratio = (between / (len(groups) - 2)) / (within / freedom)
        assert fit.lack_of_fit.ratio == pytest.approx(ratio, rel=0.05)
        chance = stats.f.sf(fit.lack_of_fit.ratio, len(groups) - 2, freedom)
        assert fit.lack_of_fit.p_value == pytest.approx(chance)


def test_optima_and_exponents(analysis, searches):
    goal = analysis.main
    mine = searches[goal.goal.value]
    cells = rederive.by_cell(mine)
    for optimum in goal.optima:
        best = rederive.best_five(cells[(optimum.curve, optimum.global_batch)])
        assert optimum.trials == len(best)
        mean = math.exp(np.mean([math.log(rederive.rate(p)) for p in best]))
        assert optimum.effective_lr == pytest.approx(mean)
        assert optimum.lr == pytest.approx(math.exp(np.mean([math.log(p["lr"]) for p in best])))
    for curve, rows in goal.exponents.items():
        won = [
            (s.place[1], s.trials[s.winner].parameters)
            for s in mine
            if s.place[0] == curve and s.steps is not None
        ]
        of = {
            "effective_lr": rederive.rate,
            "lr": lambda p: p["lr"],
            "one_minus_momentum": lambda p: 1 - p.get("momentum", 0.0),
        }
        for row in rows:
            slope, low, high = rederive.exponent([(b, of[row.parameter](p)) for b, p in won])
            assert row.value == pytest.approx(slope)
            assert tuple(row.interval) == pytest.approx((low, high))


def test_expected_best_and_fewer_trials(analysis, raw, searches):
    goal = analysis.main
    mine = searches[goal.goal.value]
    from shoal.study.analysis.budgets import expected_best

    found = expected_best(goal.summaries, [1, 3, 4])
    cells = rederive.by_cell(mine)
    assert found
    for entry in found:
        usable = [s for s in cells[(entry.curve, entry.global_batch)] if not s.short]
        each = [rederive.expected_best(s, entry.trials) for s in usable]
        assert math.log(entry.steps) == pytest.approx(np.mean(each))
        if len(each) > 1:
            assert entry.error == pytest.approx(np.std(each, ddof=1) / math.sqrt(len(each)))
    by_name = {f"{c}-b{b}-r{r}": (c, b, r) for c, b, r in raw.searches()}
    for step in analysis.sensitivity:
        other = rederive.Search(
            raw, by_name[str(step.key)], METRIC, goal.goal.value, step.trials, list(STUDY.grid)
        )
        assert step.steps == other.steps


def test_confirmations(analysis, raw):
    found = {(c.curve, c.global_batch): c for c in analysis.main.confirmed}
    assert sorted(found) == sorted(CONFIRMED)
    for (curve, batch), entry in found.items():
        steps = rederive.confirmed(raw, curve, batch, METRIC, STUDY.goals[0].value)
        assert sorted(entry.steps_of_seeds) == sorted(steps)
        assert entry.steps == np.median(steps)
        # Of 10 values the 2nd and the 9th: chance 2 (1 + 10)/1024 to miss the median.


def test_comparisons(analysis, searches):
    mine = searches[STUDY.goals[0].value]
    cells = rederive.by_cell(mine)
    rows = {c.what: c for c in compare_curves(analysis.main)[("heavy", "sgd")]}
    squares = freedom = 0.0
    for cell in cells.values():
        logs = [math.log(s.steps) for s in cell if s.steps is not None]
        if len(logs) > 1:
            squares += np.var(logs) * len(logs)
            freedom += len(logs) - 1
    sd = math.sqrt(squares / freedom)
    settled = 0
    for batch in STUDY.batches:
        one, two = ([s for s in cells[(c, batch)] if not s.short] for c in ("heavy", "sgd"))
        row = rows[f"S at {batch}"]
        if not one or not two or any(s.steps is None for s in (*one, *two)):
            assert row.note
            continue
        settled += 1
        a, b = (np.log([s.steps for s in c]) for c in (one, two))
        error = sd * math.sqrt(1 / len(a) + 1 / len(b))
        half = stats.t.ppf(0.975, freedom) * error
        difference = a.mean() - b.mean()
        assert row.interval == pytest.approx(
            (math.exp(difference - half), math.exp(difference + half))
        )
        assert (str(row.verdict) == "different") == (abs(difference) > half)
    assert settled >= 2


def test_parquet_matches_journals(directory, raw, tmp_path):
    import shutil

    copy = tmp_path / "study"
    shutil.copytree(directory, copy)
    compact(copy)
    other = rederive.Raw(rederive.parquet_rows(copy))
    assert other.searches() == raw.searches()
    for place in raw.searches():
        a = rederive.Search(raw, place, METRIC, 0.1, TRIALS, list(STUDY.grid))
        b = rederive.Search(other, place, METRIC, 0.1, TRIALS, list(STUDY.grid))
        assert (a.steps, a.winner, a.short) == (b.steps, b.winner, b.short)
        assert [t.crossing for t in a.trials] == [t.crossing for t in b.trials]


def test_best_errors_of_a_full_study(tmp_path):
    full = replace(
        STUDY,
        truths={"heavy": STUDY.truths["heavy"]},
        batches=(2, 32),
        repeats=2,
        budget=Budget(feasible=TRIALS, draws=50, steps=400, full=True),
    )
    full.write(tmp_path)
    found = analyse(read_study(tmp_path), full.settings, parameters=full.parameters)
    raw = rederive.Raw(rederive.journal_rows(tmp_path))
    assert found.best_errors
    for entry in found.best_errors:
        key: SearchKey = entry.key
        place = (key.curve, key.global_batch, key.repeat)
        search = rederive.Search(raw, place, METRIC, 0.1, TRIALS, list(full.grid))
        per_step = key.global_batch if entry.unit == "samples" else 1
        assert entry.value == rederive.best_error(search, TRIALS, entry.budget, per_step)
    assert len(found.audits) == 4
    for entry in found.audits:
        place = (entry.key.curve, entry.key.global_batch, entry.key.repeat)
        search = rederive.Search(raw, place, METRIC, 0.1, TRIALS, list(full.grid))
        last = [t for t in search.trials if t.diverged == math.inf][:TRIALS]
        steps = min(t.crossing for t in last)
        assert (entry.steps, entry.lasting) == (search.steps, len(last))
        assert entry.steps_of_lasting == (steps if steps < math.inf else None)


@pytest.mark.parametrize("of_losses", [False, True])
def test_validation_noise(tmp_path, of_losses):
    from tests.study.analysis.test_validation_noise import SAMPLES, as_losses, with_outcomes
    from tests.study.planted import _write

    small = replace(
        STUDY,
        truths={"sgd": Truth(luck=0.1)},
        batches=(16, 64),
        repeats=2,
        goals=STUDY.goals[:1],
        budget=Budget(feasible=6, draws=20, steps=1500),
    )
    with StudyWriter(tmp_path / "rows" / "one.jsonl") as rows:
        for key in small.search_keys():
            data, outcomes = with_outcomes(small.search(key))
            _write(rows, data)
            for o in map(as_losses, outcomes) if of_losses else outcomes:
                rows.samples(
                    key, o.trial, o.step, o.metric, o.values, attempt=f"new-{o.trial}", segment=2
                )
    found = analyse(read_study(tmp_path), small.settings, parameters=small.parameters)
    tables = read_study(tmp_path)
    samples = {key: tables.samples(key) for key in tables.searches}
    pairs = zip(tables, found.main.summaries, strict=True)
    noises, _ = validation_noise(pairs, samples, small.settings)
    assert len(noises) == 4
    written = rederive.journal_rows(tmp_path)
    raw = rederive.Raw(written)
    draws = np.random.default_rng(0).multinomial(SAMPLES, np.full(SAMPLES, 1 / SAMPLES), size=200)
    logs = {}
    for entry in noises:
        place = (entry.key.curve, entry.key.global_batch, entry.key.repeat)
        search = rederive.Search(raw, place, METRIC, 0.1, 6, list(small.grid))
        mine = [r for r in written if r["kind"] == "samples" and r["search"] == str(entry.key)]
        steps = np.array(
            [s if (s := search.with_validation_set(d, mine)) else math.inf for d in draws]
        )
        reached = np.log(steps[np.isfinite(steps)])
        assert entry.sd == pytest.approx(np.std(reached, ddof=1))
        logs[place] = np.log(steps)
    (curve,) = found.curve_noise
    rows_ = np.stack(list(logs.values()))
    rows_ = rows_[:, np.isfinite(rows_).all(axis=0)]
    rows_ -= rows_.mean(axis=1, keepdims=True)
    assert curve.common == pytest.approx(np.std(rows_.mean(axis=0), ddof=1))
    assert curve.between == pytest.approx(np.sqrt(np.mean((rows_ - rows_.mean(axis=0)) ** 2)))
