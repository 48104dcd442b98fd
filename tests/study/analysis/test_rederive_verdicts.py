"""Check fit intervals, regimes and verdicts against an independent implementation."""

from __future__ import annotations

import itertools
import math
from pathlib import Path

import numpy as np
import pytest

from shoal.study.analysis.budgets import fraction_reached, scatter
from shoal.study.analysis.compare import compare_curves, compare_log_difference, repeats_needed
from shoal.study.analysis.fit import fit_curve
from shoal.study.analysis.noise_scale import NoiseMeasurement, noise_scale
from shoal.study.analysis.optima import fit_effective_lr
from shoal.study.analysis.results import StudyAnalysis, analyse
from shoal.study.analysis.search_summary import cells
from shoal.study.analysis.tables import read_study
from shoal.study.trials.records import Budget
from tests.study import rederive, rederive_fits
from tests.study.planted import METRIC, MOMENTUM_SPACE, Planted, Truth

pytestmark = [pytest.mark.slow, pytest.mark.release_check]

TRIALS = 10
STUDY = Planted(
    truths={
        "sgd": Truth(s_min=60, b_crit=16),
        "twin": Truth(s_min=60, b_crit=16),
        "heavy": Truth(s_min=25, b_crit=40, space=MOMENTUM_SPACE),
    },
    batches=(1, 4, 16, 64, 256),
    repeats=4,
    budget=Budget(feasible=TRIALS, draws=40, steps=8000, kappa=3.0),
    seed=2,
)
QUANTITIES = ("s_min", "e_min", "b_crit")


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("study")
    STUDY.write(path)
    return path


@pytest.fixture(scope="module")
def analysis(directory: Path) -> StudyAnalysis:
    tables = read_study(directory)
    return analyse(tables, STUDY.settings, parameters=STUDY.parameters)


@pytest.fixture(scope="module")
def searches(directory: Path) -> list[rederive.Search]:
    raw = rederive.Raw(rederive.journal_rows(directory))
    grid = list(STUDY.grid)
    return [rederive.Search(raw, at, METRIC, 0.1, TRIALS, grid) for at in raw.searches()]


@pytest.fixture(scope="module")
def terms(searches) -> dict[str, list[rederive_fits.Term]]:
    return {
        curve: rederive_fits.fit_terms(
            [s for s in searches if s.place[0] == curve],
            rederive_fits.edge_limited(searches, curve),
        )
        for curve in STUDY.truths
    }


@pytest.fixture(scope="module")
def profiles(terms) -> dict[str, dict[str, tuple[float, float, float]]]:
    """Value and profile interval of every fitted quantity of every curve."""
    found = {}
    for curve, rows in terms.items():
        best = rederive_fits.fit(rows)
        found[curve] = {
            name: (best[name], *rederive_fits.profile_ends(rows, best, name)) for name in QUANTITIES
        }
    return found


def test_profile_intervals(analysis, profiles):
    for curve, fit in analysis.main.fits.items():
        assert fit.is_usable
        for name in QUANTITIES:
            estimate = getattr(fit, name)
            mine = profiles[curve][name]
            assert (estimate.value, *estimate.profile) == pytest.approx(mine, rel=5e-3)


def test_borders_and_the_first_sentence(analysis, profiles):
    for curve, found in analysis.main.regimes.items():
        value, *ends = (
            rederive_fits.borders(b_crit, min(STUDY.batches))
            for b_crit in profiles[curve]["b_crit"]
        )
        largest = max(STUDY.batches)
        for name in ("perfect_to", "worth_to", "nothing_beyond"):
            border = getattr(found, name)
            mine = [at[name] for at in (value, *ends)]
            if name == "nothing_beyond":
                mine = [math.inf if batch > largest else batch for batch in mine]
            assert (border.value, *border.interval) == pytest.approx(mine, rel=5e-3)
        lead, _ = analysis.main.findings[curve]
        for words, name in (
            ("Perfect scaling to batch", "perfect_to"),
            ("diminishing returns to", "worth_to"),
        ):
            reported = lead.split(words)[1].split()[0].strip(",;")
            # The text rounds to two significant digits and to an integer.
            assert float(reported.replace(",", "")) == pytest.approx(
                value[name], rel=0.055, abs=0.5
            )
        assert lead.endswith("measured with 4 searches per point.")


def test_verdicts_on_fitted_quantities(analysis, terms, profiles):
    seen = set()
    for one, two in itertools.combinations(sorted(STUDY.truths), 2):
        rows = {row.what: row for row in compare_curves(analysis.main)[(one, two)]}
        freedom = min(len(terms[one]), len(terms[two])) - 2
        for what, name in (("S_min", "s_min"), ("E_min", "e_min"), ("B_crit", "b_crit")):
            a, b = profiles[one][name], profiles[two][name]
            difference = math.log(a[0] / b[0])
            # A profile interval is t standard errors to each side, on average.
            t = rederive_fits.stats.t.ppf(0.975, freedom)
            errors = [math.log(high / low) / (2 * t) for _, low, high in (a, b)]
            error = math.sqrt(sum(e * e for e in errors))
            assert rows[what].ratio == pytest.approx(a[0] / b[0], rel=5e-3)
            between = (math.exp(difference - t * error), math.exp(difference + t * error))
            assert rows[what].interval == pytest.approx(between, rel=1e-2)
            assert rows[what].verdict == rederive_fits.verdict(difference, error, freedom)
            seen.add(str(rows[what].verdict))
            if rows[what].verdict != "not resolved":
                assert rows[what].repeats_needed is None
                continue
            # The standard error scales with 1 / sqrt(searches per batch size).
            repeats = min(len(terms[c]) / len({row[0] for row in terms[c]}) for c in (one, two))
            needed = rederive_fits.repeats_needed(difference, error * math.sqrt(repeats / 2))
            assert rows[what].repeats_needed == pytest.approx(needed, abs=1, rel=0.03)
            assert needed > repeats
    assert "not resolved" in seen and len(seen) > 1


def test_verdicts_and_repeats_needed():
    seen = set()
    for difference, sd, repeats in itertools.product(
        (-0.4, -0.21, 0.0, 0.05, 0.15, 0.23, 0.6), (0.05, 0.2, 0.5), (2, 5, 20)
    ):
        error, freedom = sd * math.sqrt(2 / repeats), 2 * repeats - 2
        found = compare_log_difference("S", difference, error, freedom, sd=sd)
        assert found.verdict == rederive_fits.verdict(difference, error, freedom)
        seen.add(str(found.verdict))
        needed = rederive_fits.repeats_needed(difference, sd)
        assert repeats_needed(difference, sd) == needed
        assert found.repeats_needed == (needed if found.verdict == "not resolved" else None)
    assert seen == {"different", "equivalent", "not resolved"}


def test_fit_of_batches_drawn_without_replacement(analysis, terms):
    samples = 300
    rows = [s for s in analysis.main.summaries if s.key.curve == "heavy"]
    limited = analysis.main.edge_limited
    found = fit_curve(rows, edge_limited=limited, train_samples=samples)
    best = rederive_fits.fit(terms["heavy"], samples)
    for name in QUANTITIES:
        estimate = getattr(found, name)
        ends = rederive_fits.profile_ends(terms["heavy"], best, name, samples)
        assert (estimate.value, *estimate.profile) == pytest.approx((best[name], *ends), rel=5e-3)
    assert found.steps(samples) == pytest.approx(best["s_min"], rel=5e-3)
    assert np.isfinite(found.b_crit.profile.high)


def test_insensitive_parameters(analysis, searches):
    cells = rederive.by_cell(searches)
    found = {
        (place, edge.parameter): (edge.is_insensitive, rederive.is_insensitive(cells[place], axis))
        for place, edges in analysis.main.edges.items()
        for axis, edge in enumerate(edges)
    }
    assert all(reported == mine for reported, mine in found.values()), found
    assert {reported for reported, _ in found.values()} >= {True, False}


def test_exponents_up_to_b_crit(analysis, searches, profiles):
    assert set(analysis.main.rising) == set(STUDY.truths)
    for curve, rows in analysis.main.rising.items():
        won = [
            (s.place[1], rederive.rate(s.trials[s.winner].parameters))
            for s in searches
            if s.place[0] == curve and s.place[1] <= profiles[curve]["b_crit"][0]
        ]
        (row,) = [row for row in rows if row.parameter == "effective_lr"]
        assert (row.value, *row.interval) == pytest.approx(rederive.exponent(won))
        assert max(batch for batch, _ in won) < max(STUDY.batches)


def test_where_more_trials_would_still_help(analysis, searches, directory):
    raw = rederive.Raw(rederive.journal_rows(directory))
    falling = set()
    for place, rows in rederive.by_cell(searches).items():
        half = [
            rederive.Search(raw, s.place, METRIC, 0.1, TRIALS // 2, list(STUDY.grid)) for s in rows
        ]
        if rederive.still_falls(rows, half):
            falling.add(place)
    assert set(analysis.still_falls) == falling
    assert 0 < len(falling) < len(STUDY.truths) * len(STUDY.batches)


def test_shares_of_trials_that_reached_the_goal(analysis, searches):
    for place, rows in rederive.by_cell(searches).items():
        points = [p for s in cells(analysis.main.summaries)[place] for p in scatter(s)]
        trials = [t for s in rows for t in s.trials]
        reached = sum(t.crossing < t.diverged for t in trials)
        assert fraction_reached(points) == pytest.approx(reached / len(trials))
        ends = sorted(str(p.outcome) for p in points)
        diverged = sum(t.diverged <= t.crossing and t.diverged < math.inf for t in trials)
        assert ends.count("diverged") == diverged


@pytest.mark.parametrize("samples", [None, 900])
def test_noise_scale(samples):
    random = np.random.default_rng(5)
    small, large, inverse = 8, 128, 1 / samples if samples else 0.0
    rows = []
    for place in range(60):
        loss = 2.3 * math.exp(-place / 20) * random.uniform(0.9, 1.1)
        norm, trace = loss * random.uniform(0.5, 1.5), 30 * random.uniform(0.5, 1.5)
        squares = (norm + trace * (1 / b - inverse) for b in (small, large))
        rows.append((loss, *squares))
    found = noise_scale(
        [NoiseMeasurement(step, *row) for step, row in enumerate(rows)],
        small_batch=small,
        large_batch=large,
        train_samples=samples,
        resamples=20,
    )
    mine = rederive.noise_scale(rows, small, large, samples or math.inf, 5)
    assert found.value == pytest.approx(mine)
    again = []
    draws = np.random.default_rng(0)
    for _ in range(20):
        # Circular blocks of four measurements.
        starts = draws.integers(60, size=15)
        drawn = [(start + i) % 60 for start in starts for i in range(4)]
        again.append(rederive.noise_scale(rows, small, large, samples or math.inf, 5, drawn))
    assert tuple(found.interval) == pytest.approx(np.percentile(again, [2.5, 97.5]))
    for b_crit in np.geomspace(mine / 30, mine * 30, 12):
        assert found.predicts(b_crit) == (abs(math.log10(mine / b_crit)) <= 1)


def test_best_settings_and_their_isotonic_fit(analysis, searches):
    cells = rederive.by_cell(searches)
    for curve in STUDY.truths:
        points = [o for o in analysis.main.optima if o.curve == curve]
        logs = []
        for point in points:
            best = rederive.best_five(cells[(curve, point.global_batch)])
            rates = [math.log(rederive.rate(p)) for p in best]
            logs.append(np.mean(rates))
            rest = np.prod([1 - p.get("momentum", 0.0) for p in best]) ** (1 / len(best))
            assert point.momentum == pytest.approx(1 - rest)
        line = rederive.never_falling(logs, [5] * len(logs))
        assert fit_effective_lr(points).values == pytest.approx(np.exp(line))


def test_fit_residuals(analysis, terms):
    for curve, fit in analysis.main.fits.items():
        best = rederive_fits.fit(terms[curve])
        squares = [
            math.log(math.sqrt(above * upto) / (best["s_min"] + best["e_min"] / batch)) ** 2
            for batch, above, upto in terms[curve]
            if not math.isinf(upto)
        ]
        assert fit.rms == pytest.approx(math.sqrt(np.mean(squares)), rel=5e-3)
