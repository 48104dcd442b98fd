"""Estimate how the best learning rate and momentum depend on the batch size.

The winners lie on a ridge: learning rate and momentum scatter widely, but the effective learning
rate lr / (1 - momentum) does not. It is therefore the quantity that is averaged and interpolated.

Source: Shallue et al. 2019, on optimal metaparameters.

Deviates: The paper plots one search's winner and draws scaling rules from the smallest batch size.
Here exponents are also fitted, with intervals.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from scipy.optimize import isotonic_regression
from scipy.stats import t as student

from shoal.errors import UsageError
from shoal.study.analysis.grouping import group_pairs
from shoal.study.analysis.intervals import ConfidenceInterval
from shoal.study.analysis.search_summary import SearchSummary, cells
from shoal.study.trials.curve_spec import SCRIPT

BEST = 5


@dataclass(frozen=True, kw_only=True)
class BatchOptimum:
    """Geometric means over the five best trials of all repeats at one batch size.

    Attributes:
        winners: The winning parameters of each search that reached the goal.
        momentum: 1 minus the geometric mean of 1 - momentum.
        trials: Number of trials averaged.
    """

    curve: str
    global_batch: int
    winners: tuple[Mapping[str, float], ...]
    effective_lr: float
    lr: float
    momentum: float
    trials: int

    @property
    def one_minus_momentum(self) -> float:
        return 1 - self.momentum


@dataclass(frozen=True, kw_only=True)
class ScalingExponent:
    """The log-log slope of a winning hyperparameter against the batch size.

    Attributes:
        parameter: ``effective_lr``, ``lr`` or ``one_minus_momentum``.
        value: 1 for linear scaling, 1/2 for square-root scaling.
        interval: 95 % interval; None with fewer than 3 winners.
    """

    parameter: str
    value: float
    interval: ConfidenceInterval | None


def momentum_of(parameters: Mapping[str, float]) -> float:
    """Return the momentum: 0 for plain SGD and beta1 for Adam."""
    return parameters.get("momentum", parameters.get("beta1", 0.0))


def effective_lr(parameters: Mapping[str, float]) -> float:
    """Return lr / (1 - momentum), or lr for Adam, which averages instead of summing.

    Example:
        >>> round(effective_lr({"lr": 0.1, "momentum": 0.9}), 12)
        1.0
    """
    return learning_rate(parameters) / (1 - parameters.get("momentum", 0.0))


def learning_rate(parameters: Mapping[str, float]) -> float:
    """Return ``lr`` or an archive's ``learning_rate``; raise ``UsageError`` if both are missing."""
    for name in ("lr", "learning_rate"):
        if name in parameters:
            return parameters[name]
    raise UsageError(
        f"The trial has no lr or learning_rate among its parameters {sorted(parameters)}."
    )


def find_optima(summaries: Iterable[SearchSummary]) -> list[BatchOptimum]:
    """Return the best settings for each curve and batch size that reached the goal."""
    found: list[BatchOptimum] = []
    for (curve, batch), searches in cells(summaries).items():
        # The searches are in the order of their repeats, so ties go by repeat, then id.
        candidates = [trial for search in searches for trial in search.best(BEST)]
        best = sorted(candidates, key=lambda trial: trial.crossing or 0)[:BEST]
        if not best:
            continue
        settings = [trial.trial.parameters for trial in best]
        found.append(
            BatchOptimum(
                curve=curve,
                global_batch=batch,
                winners=tuple(s.winner.trial.parameters for s in searches if s.winner is not None),
                effective_lr=math.exp(np.log([effective_lr(p) for p in settings]).mean()),
                lr=math.exp(np.log([learning_rate(p) for p in settings]).mean()),
                momentum=1 - math.exp(np.mean([math.log1p(-momentum_of(p)) for p in settings])),
                trials=len(best),
            )
        )
    return found


def fit_exponents(summaries: Iterable[SearchSummary]) -> dict[str, list[ScalingExponent]]:
    """Fit each curve's exponents by least squares over its winners."""
    rows = group_pairs(
        (s.key.curve, (s.key.global_batch, s.winner.trial.parameters))
        for s in summaries
        if s.winner is not None
    )
    found: dict[str, list[ScalingExponent]] = {}
    for curve, winners in sorted(rows.items()):
        batches = [batch for batch, _ in winners]
        if len(set(batches)) < 2:
            continue
        values = {
            "effective_lr": [math.log(effective_lr(p)) for _, p in winners],
            "lr": [math.log(learning_rate(p)) for _, p in winners],
        }
        if any(momentum_of(p) > 0 for _, p in winners):
            values["one_minus_momentum"] = [math.log1p(-momentum_of(p)) for _, p in winners]
        found[curve] = [_exponent(name, batches, logs) for name, logs in values.items()]
    return found


def _exponent(parameter: str, batches: Sequence[int], logs: Sequence[float]) -> ScalingExponent:
    x, y = np.log(np.asarray(batches, dtype=np.float64)), np.asarray(logs, dtype=np.float64)
    centred = x - x.mean()
    squares = float(centred @ centred)
    slope = float(centred @ y) / squares
    interval, freedom = None, len(y) - 2
    if freedom > 0:
        residuals = y - y.mean() - slope * centred
        error = math.sqrt(float(residuals @ residuals) / freedom / squares)
        half = float(student.ppf(0.975, freedom)) * error
        interval = ConfidenceInterval(slope - half, slope + half)
    return ScalingExponent(parameter=parameter, value=slope, interval=interval)


@dataclass(frozen=True, kw_only=True)
class EffectiveLr:
    """A non-decreasing effective learning rate, given at ascending batch sizes."""

    global_batches: tuple[int, ...]
    values: tuple[float, ...]

    def at(self, global_batch: float) -> float:
        """Interpolate on log-log axes. The value is constant outside the knots."""
        knots = np.log(self.global_batches)
        return math.exp(np.interp(math.log(global_batch), knots, np.log(self.values)))


def fit_effective_lr(points: Sequence[BatchOptimum]) -> EffectiveLr:
    """Fit an isotonic regression to the log optima of exactly one curve, weighted by trials.

    The fit rises with the batch size. A script's may fall instead, if that fits better: its values are
    factors on the script's own rates, which a scaling rule may already raise too steeply.
    """
    if len({p.curve for p in points}) != 1:
        raise UsageError("Expected the optima of exactly one curve.")
    ordered = sorted(points, key=lambda p: p.global_batch)
    optima = [math.log(p.effective_lr) for p in ordered]
    weights = [float(p.trials) for p in ordered]
    directions = (True, False) if ordered[0].curve == SCRIPT else (True,)
    fits = [isotonic_regression(optima, weights=weights, increasing=up).x for up in directions]
    logs = min(fits, key=lambda fit: math.dist(fit, optima))
    return EffectiveLr(
        global_batches=tuple(p.global_batch for p in ordered),
        values=tuple(math.exp(v) for v in logs),
    )
