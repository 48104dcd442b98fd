"""Fit one model of the final loss to runs of any batch, length and learning rate.

With b, s and r the logarithms of a run's batch, steps and rate over those of the script's own run:

    tuned     = -log(exp(-p (b + s)) + exp(-p k (s - m))) / p    limited by samples or by steps
    best rate = r0 + a (tuned - s) - q tuned                     grows with the useful batch
    progress  = tuned - penalty(r - best rate)
    loss      = goal + slope (exp(-alpha (progress - own progress)) - 1) / alpha

Progress is the logarithm of the samples that a tuned run with a very small batch needs for the same loss.
A dozen noisy runs cannot fix every parameter, so each has a normal prior, and the fit is the posterior's
mode. The own run is one noisy observation among the others. Runs count less the further they end from the
goal and the worse their rate is, because the model is only an approximation there.

Source: McCandlish et al. 2018 for steps = S_min (1 + B_crit / B), which is p = k = 1. Zhang et al. 2024 and
Bergsma et al. 2025 find that B_crit grows about as the root of the samples, which is k = 2.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from scipy.optimize import least_squares


class Observation(NamedTuple):
    """A run's final loss, which is inf after a divergence. ``rate`` is a factor on the script's."""

    global_batch: int
    steps: int
    rate: float
    loss: float


class _Parameters(NamedTuple):
    """Those of the module's formulas. ``rate_at_N`` corrects the best rate at N times the batch."""

    goal: float
    log_slope: float
    log_alpha: float
    m: float
    log_k: float
    log_p: float
    r0: float
    a: float
    q: float
    log_low_penalty: float
    log_high_penalty: float
    rate_at_4: float
    rate_at_16: float
    rate_at_64: float


# Means and standard deviations. They come from small networks under SGD, momentum and Adam.
_PRIOR = {
    "goal": (0.0, 10.0),
    "log_slope": (0.0, 3.0),
    "log_alpha": (-1.05, 0.4),
    "m": (-2.5, 1.5),
    "log_k": (0.5, 0.16),
    "log_p": (-0.3, 0.12),
    "r0": (0.5, 1.5),
    "a": (0.7, 0.22),
    "q": (0.25, 0.12),
    "log_low_penalty": (-0.8, 0.22),
    "log_high_penalty": (-0.2, 0.7),
    "rate_at_4": (0.0, 0.12),
    "rate_at_16": (0.0, 0.15),
    "rate_at_64": (0.0, 0.2),
}
_RATE_KNOTS = np.log([1, 4, 16, 64])
# The standard deviation of a run's progress: at best, per unit of distance to the goal, and of penalty.
_NOISE = 0.07
_DISTANCE_NOISE = 0.12
_PENALTY_NOISE = 0.25
_DIVERGED_PENALTY = 2.0
_REWEIGHTINGS = 4
_LOG_STEPS = np.linspace(-14, 3, 1701)


def _compute_tuned(fit: _Parameters, b: Any, s: Any) -> Any:
    p = math.exp(fit.log_p)
    return -np.logaddexp(-p * (b + s), -p * math.exp(fit.log_k) * (s - fit.m)) / p


def _compute_best_rate(fit: _Parameters, b: Any, s: Any, tuned: Any) -> Any:
    correction = np.interp(b, _RATE_KNOTS, (0, fit.rate_at_4, fit.rate_at_16, fit.rate_at_64))
    return fit.r0 + fit.a * (tuned - s) - fit.q * tuned + correction


def _compute_progress(fit: _Parameters, b: Any, s: Any, r: Any) -> tuple[Any, Any]:
    """Return the progress, and the rate's penalty in it. Far below the best rate, that grows linearly."""
    tuned = _compute_tuned(fit, b, s)
    miss = r - _compute_best_rate(fit, b, s, tuned)
    low = math.exp(fit.log_low_penalty) / np.sqrt(1 + (miss / 2.5) ** 2)
    penalty = miss**2 * np.where(miss < 0, low, math.exp(fit.log_high_penalty))
    return tuned - penalty, penalty


def _compute_loss(fit: _Parameters, lead: Any) -> Any:
    """Return the scaled loss of a run whose progress exceeds the own run's by ``lead``."""
    alpha = math.exp(fit.log_alpha)
    return fit.goal + math.exp(fit.log_slope) * np.expm1(np.minimum(-alpha * lead, 20)) / alpha


@dataclass(frozen=True)
class LossSurface:
    """The fitted model. Its losses are differences from the ``own`` run's, in units of ``scale``."""

    own: Observation
    scale: float
    parameters: _Parameters

    @classmethod
    def fit(cls, own: Observation, runs: Sequence[Observation]) -> LossSurface:
        """Fit to the script's own run and to others, of which at least one has a finite loss."""
        table = np.array([own, *runs], dtype=float)
        b, s, r = np.log(table[:, :3] / table[0, :3]).T
        differences = table[:, 3] - own.loss
        others = abs(differences[1:])
        scale = float(np.quantile(others[np.isfinite(others)], 0.5, method="lower")) or 1.0
        losses = differences / scale
        mean, deviation = np.array([_PRIOR[name] for name in _Parameters._fields]).T

        def list_residuals(scores: np.ndarray, observed: np.ndarray, noise: Any) -> np.ndarray:
            fit = _Parameters(*(mean + deviation * scores.clip(-8, 8)).tolist())
            progress, _ = _compute_progress(fit, b, s, r)
            errors = (_compute_loss(fit, progress - progress[0]) - observed) / noise
            # An unstable run is an outlier, so large errors count linearly.
            return np.concatenate([errors / (1 + errors**2 / 4) ** 0.25, scores])

        scores = np.zeros(len(mean))
        observed = np.minimum(losses, 10)
        noise = 0.15 * (1 + observed.clip(0))
        fit = _Parameters(*mean)
        for _ in range(_REWEIGHTINGS):
            scores = least_squares(
                list_residuals, scores, args=(observed, noise), ftol=1e-4, max_nfev=30
            ).x
            fit = _Parameters(*(mean + deviation * scores.clip(-8, 8)).tolist())
            progress, penalty = _compute_progress(fit, b, s, r)
            lead = progress - progress[0]
            worst = _compute_loss(
                fit, lead + penalty - np.maximum(penalty + 0.5, _DIVERGED_PENALTY)
            )
            observed = np.minimum(losses, worst)
            penalty[0] = 0  # The own run defines the goal, whatever its rate.
            spread = np.hypot(_NOISE, np.hypot(_DISTANCE_NOISE * lead, _PENALTY_NOISE * penalty))
            noise = spread * np.exp(fit.log_slope - math.exp(fit.log_alpha) * lead.clip(-8, 0))
        return cls(own, scale, fit)

    def predict_steps(self, global_batch: float, loss: float | None = None) -> float:
        """Return the steps in which a tuned run reaches ``loss``, by default the script's own."""
        fit = self.parameters
        progress, _ = _compute_progress(fit, 0.0, 0.0, 0.0)
        if loss is not None:
            alpha = math.exp(fit.log_alpha)
            excess = ((loss - self.own.loss) / self.scale - fit.goal) / math.exp(fit.log_slope)
            progress -= math.log(max(1 + alpha * excess, 1e-3)) / alpha
        tuned = _compute_tuned(fit, math.log(global_batch / self.own.global_batch), _LOG_STEPS)
        return max(1.0, self.own.steps * math.exp(np.interp(progress, tuned, _LOG_STEPS)))

    def predict_rate(self, global_batch: float, steps: float) -> float:
        """Return the best factor on the script's learning rates."""
        b = math.log(global_batch / self.own.global_batch)
        s = math.log(steps / self.own.steps)
        tuned = _compute_tuned(self.parameters, b, s)
        return math.exp(_compute_best_rate(self.parameters, b, s, tuned))
