"""The validation bootstrap, checked against theory."""

from __future__ import annotations

import math

import numpy as np
import pytest

from shoal.study.analysis.intervals import validation_noise
from shoal.study.analysis.search_summary import summarise
from shoal.study.analysis.tables import SampleOutcomes, SearchData
from shoal.study.trials.records import Curve, Evaluation, Measured
from tests.study.planted import METRIC, Planted, Truth

SAMPLES = 1500
STUDY = Planted(truths={"sgd": Truth(luck=0.05)}, batches=(8, 64), repeats=2)


def with_outcomes(data: SearchData, near: float = 2.0):
    """Values replaced by means over samples of fixed difficulty; outcomes on file near the goal."""
    difficulty = (np.arange(SAMPLES) + 0.5) / SAMPLES
    difficulty = np.random.default_rng(0).permutation(difficulty)
    curves, outcomes = [], []
    for trial, curve in zip(data.trials, data.curves, strict=True):
        points = []
        for e in curve.evaluations:
            value = e.metrics[METRIC].value
            if math.isnan(value):
                points.append(e)
                continue
            wrong = difficulty < value
            mean = float(wrong.mean())
            points.append(
                Evaluation(step=e.step, metrics={METRIC: Measured(mean)}, diverged=e.diverged)
            )
            if 0.1 / near < mean < 0.1 * near:
                outcomes.append(SampleOutcomes(trial.id, e.step, METRIC, wrong))
        curves.append(Curve(evaluations=points))
    more = SearchData(
        key=data.key,
        trials=data.trials,
        curves=curves,
        outcomes=data.outcomes,
        end=data.end,
        state=data.state,
        draws=data.draws,
    )
    return more, outcomes


@pytest.fixture(scope="module")
def made():
    goal = STUDY.goals[0]
    pairs, samples = [], {}
    for data in STUDY.tables():
        more, outcomes = with_outcomes(data)
        pairs.append((more, summarise(more, goal, STUDY.settings)))
        samples[data.key] = outcomes
    return pairs, samples


def test_noise_matches_theory_and_is_shared_across_batches(made):
    pairs, samples = made
    noises, curves = validation_noise(pairs, samples, STUDY.settings)
    assert len(noises) == 4
    # The error falls as t^(-1/2): ln S moves by -2 d ln p, and d ln p has sd sqrt((1 - p)/(p n)).
    theory = 2 * math.sqrt(0.9 / 0.1 / SAMPLES)
    for entry, (_, summary) in zip(noises, pairs, strict=True):
        assert entry.key == summary.key
        assert entry.sd == pytest.approx(theory, rel=0.25)
    (curve,) = curves
    assert (curve.samples, curve.searches) == (SAMPLES, 4)
    assert curve.common == pytest.approx(theory, rel=0.25)
    assert curve.between < 0.3 * curve.common


def as_losses(outcome: SampleOutcomes) -> SampleOutcomes:
    """The same mean, half as scattered."""
    return outcome._replace(values=(outcome.values + outcome.values.mean()) / 2)


def test_a_goal_in_a_loss_has_validation_noise_too(made):
    pairs, samples = made
    losses = {key: [as_losses(s) for s in rows] for key, rows in samples.items()}
    noises, _ = validation_noise(pairs, losses, STUDY.settings)
    theory = math.sqrt(0.9 / 0.1 / SAMPLES)
    assert [entry.sd for entry in noises] == pytest.approx([theory] * 4, rel=0.25)


def test_the_measured_set_gives_the_measured_steps(made):
    """A resample that contains each sample once equals the original set."""
    from shoal.study.analysis import intervals as module

    pairs, samples = made
    for data, summary in pairs:
        steps = module._resampled(
            data, summary, samples[data.key], np.ones((1, SAMPLES), dtype=int), STUDY.settings
        )
        assert steps.tolist() == [summary.steps]


def test_bootstrap_is_deterministic_and_needs_outcomes(made):
    pairs, samples = made
    one = validation_noise(pairs, samples, STUDY.settings)
    assert one == validation_noise(pairs, samples, STUDY.settings)
    assert validation_noise(pairs, {}, STUDY.settings) == ([], [])
    other = {key: [s._replace(metric="val/other") for s in rows] for key, rows in samples.items()}
    assert validation_noise(pairs, other, STUDY.settings) == ([], [])
