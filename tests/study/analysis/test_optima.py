"""Optimal hyperparameters, their exponents and their monotone interpolation."""

from __future__ import annotations

import itertools
import math
from dataclasses import replace

import numpy as np
import pytest

from shoal.errors import UsageError
from shoal.study.analysis.optima import (
    BatchOptimum,
    effective_lr,
    find_optima,
    fit_effective_lr,
    fit_exponents,
)
from shoal.study.analysis.search_summary import summarise
from tests.study.planted import MOMENTUM_SPACE, Planted, Truth

STUDY = Planted(
    truths={
        "sgd": Truth(lr_cap=1e9, width=0.7, luck=0.02),
        "heavy": Truth(lr_cap=1e9, width=0.7, luck=0.02, space=MOMENTUM_SPACE),
    },
    batches=(4, 16, 64),
    repeats=3,
)


@pytest.fixture(scope="module")
def summaries():
    return [summarise(d, STUDY.goals[0], STUDY.settings) for d in STUDY.tables()]


def test_planted_optima_and_exponents_are_recovered(summaries):
    found = {(o.curve, o.global_batch): o for o in find_optima(summaries)}
    assert set(found) == {(c, b) for c in STUDY.truths for b in STUDY.batches}
    for (_, batch), optimum in found.items():
        assert optimum.effective_lr == pytest.approx(0.02 * batch, rel=0.35)
        assert optimum.trials == 5 and len(optimum.winners) == 3
    for rows in fit_exponents(summaries).values():
        slope = {e.parameter: e for e in rows}["effective_lr"]
        assert slope.value == pytest.approx(1.0, abs=0.15)
        assert (
            slope.interval is not None and slope.interval.low <= slope.value <= slope.interval.high
        )


def test_effective_lr_varies_less_than_lr(summaries):
    heavy = [s for s in summaries if s.key.curve == "heavy"]
    logs = np.array(
        [
            (
                math.log(s.winner.trial.parameters["lr"] / s.key.global_batch),
                math.log(effective_lr(s.winner.trial.parameters) / s.key.global_batch),
            )
            for s in heavy
            if s.winner is not None
        ]
    )
    assert logs[:, 1].std() < 0.5 * logs[:, 0].std()


def test_exponents_cover_the_searched_parameters(summaries):
    found = fit_exponents(summaries)
    assert [e.parameter for e in found["sgd"]] == ["effective_lr", "lr"]
    assert [e.parameter for e in found["heavy"]] == ["effective_lr", "lr", "one_minus_momentum"]
    assert fit_exponents(s for s in summaries if s.key.global_batch == 4) == {}


def point(batch: int, value: float, trials: int = 5) -> BatchOptimum:
    return BatchOptimum(
        curve="sgd",
        global_batch=batch,
        winners=(),
        effective_lr=value,
        lr=value,
        momentum=0.0,
        trials=trials,
    )


def test_interpolation_is_log_log_and_never_falls():
    curve = fit_effective_lr([point(1, 0.1), point(4, 0.4), point(16, 0.3), point(64, 0.9)])
    assert curve.at(2) == pytest.approx(0.1 * (math.sqrt(0.12) / 0.1) ** 0.5)
    assert curve.at(4) == pytest.approx(math.sqrt(0.4 * 0.3)) == curve.at(16)
    assert curve.at(0.5) == pytest.approx(0.1) and curve.at(1000) == pytest.approx(0.9)
    values = [curve.at(b) for b in np.geomspace(0.5, 200, 60)]
    assert all(a <= b + 1e-12 for a, b in itertools.pairwise(values))
    with pytest.raises(UsageError):
        fit_effective_lr([])


@pytest.mark.parametrize("factors", [(16, 8, 2), (2, 8, 16)])
def test_a_scripts_factor_may_fall_under_its_own_scaling_rule(factors):
    points = [replace(point(4**i, factor), curve="script") for i, factor in enumerate(factors)]
    assert fit_effective_lr(points).values == pytest.approx(factors)


def test_effective_lr_of_each_optimizer():
    assert effective_lr({"lr": 0.2}) == 0.2
    assert effective_lr({"lr": 0.2, "momentum": 0.5}) == pytest.approx(0.4)
    assert effective_lr({"lr": 0.2, "beta1": 0.9}) == 0.2
    assert effective_lr({"learning_rate": 0.01249, "momentum": 0.97882}) == pytest.approx(
        0.590, abs=1e-3
    )  # the released example trial
    with pytest.raises(UsageError, match="no lr"):
        effective_lr({"momentum": 0.5})
