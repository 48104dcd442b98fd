"""Fit the trade-off between steps and samples by censored maximum likelihood.

    S(B) = S_min (1 + B_crit (1/B - 1/n)),    E_min = S_min B_crit

For infinite n, steps and samples at B_crit are both twice their minimum. ln S of a search is normal
with mean mu = ln S(B) and standard deviation sigma. A search contributes

    ln[Phi((ln t_k - mu)/sigma) - Phi((ln t_{k-1} - mu)/sigma)]   if S is in (t_{k-1}, t_k]
    ln[1 - Phi((ln h - mu)/sigma)]                                if it is censored at h

Short searches and searches with an optimum at a boundary do not bound S and are excluded. Intervals
come from the profile likelihood.

Source: McCandlish et al. 2018, section 2.3, with a finite-population term for sampling without
replacement.

Deviates: Studies have few searches, so the profile threshold for m searches is m ln(1 + t^2/(m -
2)) instead of chi-squared. This is exact for a normal model with unknown sigma.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy import stats
from scipy.optimize import brentq, minimize
from scipy.special import log_ndtr

from shoal.errors import UsageError
from shoal.study.analysis.grouping import group_pairs
from shoal.study.analysis.intervals import ConfidenceInterval, pooled_spread
from shoal.study.analysis.search_summary import SearchSummary
from shoal.study.trials.records import TABLE_GOAL, SearchKey

Floats = NDArray[np.float64]
Quantity = Literal["s_min", "b_crit", "e_min"]
HALF_LOG_TAU = 0.5 * math.log(2 * math.pi)
LOG_SEARCH_MARGIN = 7.0
"""B_crit is bounded to within a factor e^7 of the measured batch sizes."""
MAX_SIGMA = 3.0


class FitPoint(NamedTuple):
    """A search whose S lies in (above, upto]. ``upto`` is infinite if it is censored."""

    global_batch: int
    above: float
    upto: float

    @property
    def is_censored(self) -> bool:
        """Whether only a lower bound is known."""
        return math.isinf(self.upto)

    @property
    def log_steps(self) -> float:
        """The midpoint on the log scale, or the lower end if censored."""
        if self.is_censored:
            return math.log(max(self.above, 0.5))
        return 0.5 * (math.log(max(self.above, 0.5)) + math.log(self.upto))


class LikelihoodOptimum(NamedTuple):
    """The maximum-likelihood parameters as natural logs, and the log-likelihood ``value``."""

    log_s_min: float
    log_b_crit: float
    log_sigma: float
    value: float

    @property
    def log_e_min(self) -> float:
        """ln E_min, where E_min = S_min B_crit."""
        return self.log_s_min + self.log_b_crit


class CensoredLikelihood:
    """The likelihood of a set of searches. The grid's spacing bounds sigma from below.

    ``train_samples`` is n, or None for sampling with replacement.
    """

    def __init__(self, points: Sequence[FitPoint], *, train_samples: int | None) -> None:
        self.batches: Floats = np.array([p.global_batch for p in points], dtype=np.float64)
        inverse = 0.0 if train_samples is None else 1.0 / train_samples
        self._per_crit: Floats = np.maximum(1.0 / self.batches - inverse, 0.0)
        with np.errstate(divide="ignore"):
            self._low: Floats = np.log(np.array([p.above for p in points], dtype=np.float64))
            self._high: Floats = np.log(np.array([p.upto for p in points], dtype=np.float64))
        self._middle: Floats = np.array([p.log_steps for p in points])
        self._least = math.log(find_least_sigma(points))

    def mean(self, log_s_min: float, log_b_crit: float) -> Floats:
        """Return mu for every point."""
        return log_s_min + np.log1p(math.exp(log_b_crit) * self._per_crit)

    def maximise(self) -> LikelihoodOptimum:
        """Maximize the likelihood from several starting points across the batch sizes."""
        low, high = math.log(self.batches.min()), math.log(self.batches.max())
        optima: list[LikelihoodOptimum] = []
        for log_b_crit in np.linspace(low - 1.0, high + 1.0, 4).tolist():
            levels = self._middle - self.mean(0.0, log_b_crit)
            log_sigma = math.log(max(float(np.std(levels)), math.exp(self._least)))
            start = LikelihoodOptimum(float(np.median(levels)), log_b_crit, log_sigma, -math.inf)
            optima.append(self.refine(start))
        return max(optima, key=lambda optimum: optimum.value)

    def refine(
        self, start: LikelihoodOptimum, held: Quantity | None = None, log_value: float = 0.0
    ) -> LikelihoodOptimum:
        """Run L-BFGS-B from ``start``, with the log of the quantity ``held`` fixed at ``log_value``.

        The free parameters x give (ln S_min, ln B_crit) = offset + x @ jacobian. The last one is
        always ln sigma.
        """
        low = math.log(self.batches.min()) - LOG_SEARCH_MARGIN
        high = math.log(self.batches.max()) + LOG_SEARCH_MARGIN
        if held is None:
            offset, jacobian = (0.0, 0.0), np.eye(2)
            free = [(start.log_s_min, None, None), (start.log_b_crit, low, high)]
        elif held == "b_crit":
            offset, jacobian = (0.0, log_value), np.array([[1.0, 0.0]])
            free = [(float(np.median(self._middle - self.mean(0.0, log_value))), None, None)]
        else:
            offset, jacobian = (log_value, 0.0), np.array([[-1.0 if held == "e_min" else 0.0, 1.0]])
            free = [(start.log_b_crit, low, high)]
        most = math.log(MAX_SIGMA)
        free = [*free, (min(max(start.log_sigma, self._least), most), self._least, most)]

        def cost(x: Floats) -> tuple[float, Floats]:
            a, b = offset + x[:-1] @ jacobian
            value, gradient = self._slope(a, b, float(x[-1]))
            return -value, -np.append(jacobian @ gradient[:2], gradient[2])

        begin = np.array([value for value, _, _ in free])
        found = minimize(cost, begin, jac=True, method="L-BFGS-B", bounds=[f[1:] for f in free])
        a, b = (offset + found.x[:-1] @ jacobian).tolist()
        return LikelihoodOptimum(a, b, float(found.x[-1]), -float(found.fun))

    def _slope(self, a: float, b: float, log_sigma: float) -> tuple[float, Floats]:
        """Return the log-likelihood and its gradient in (ln S_min, ln B_crit, ln sigma)."""
        sigma = math.exp(log_sigma)
        scaled = math.exp(b) * self._per_crit
        terms, by_mean, by_log_sigma = interval_terms(
            self._low, self._high, a + np.log1p(scaled), sigma
        )
        by_b = float((by_mean * scaled / (1.0 + scaled)).sum())
        return float(terms.sum()), np.array([by_mean.sum(), by_b, by_log_sigma.sum()])


def interval_terms(
    low: Floats, high: Floats, mean: Floats, sigma: float
) -> tuple[Floats, Floats, Floats]:
    """Return ln P(low < N(mean, sigma^2) <= high) and its derivatives in mean and ln sigma.

    The ends may be infinite. Intervals in the upper tail are reflected into the lower tail, where
    ``log_ndtr`` is accurate.
    """
    za, zb = (low - mean) / sigma, (high - mean) / sigma
    flip = za > 0
    below = np.where(flip, -zb, za)
    above = np.where(flip, -za, zb)
    log_above, log_below = log_ndtr(above), log_ndtr(below)
    with np.errstate(divide="ignore", invalid="ignore", over="ignore"):
        terms = log_above + np.log(-np.expm1(log_below - log_above))
        terms = np.maximum(terms, -1e6)
        density_a = np.exp(-0.5 * za * za - HALF_LOG_TAU - terms)
        density_b = np.exp(-0.5 * zb * zb - HALF_LOG_TAU - terms)
        weighted_a = np.where(np.isfinite(za), za * density_a, 0.0)
        weighted_b = np.where(np.isfinite(zb), zb * density_b, 0.0)
    return terms, (density_a - density_b) / sigma, weighted_a - weighted_b


@dataclass(frozen=True, kw_only=True)
class FitEstimate:
    """A fitted value and its 95 % profile-likelihood interval, whose ends may be 0 or infinite."""

    value: float
    profile: ConfidenceInterval


@dataclass(frozen=True, kw_only=True)
class LackOfFit:
    """A lack-of-fit F test. ``ratio`` is the F statistic."""

    ratio: float
    p_value: float

    @property
    def is_evident(self) -> bool:
        """Whether the model is rejected at the 1 % level."""
        return self.p_value < 0.01


@dataclass(frozen=True, kw_only=True)
class TradeoffFit:
    """The fitted trade-off of one curve.

    Attributes:
        refusal: Why B_crit is unreliable; empty if it is usable.
        s_min: Steps at an infinite batch, or at the full batch if ``train_samples`` is set.
        e_min: Minimum number of samples.
        sigma: The sd of ln S around the fit, at least the grid's resolution.
        rms: RMS residual of ln S over the searches that reached the goal.
        lack_of_fit: None without repeats.
        batches: Ascending batch sizes at which a search reached the goal.
        searches: Number of searches used, including censored ones.
        left_out: The reason for each excluded search.
    """

    refusal: str
    s_min: FitEstimate
    e_min: FitEstimate
    b_crit: FitEstimate
    sigma: float
    rms: float
    lack_of_fit: LackOfFit | None
    batches: tuple[int, ...]
    searches: int
    left_out: Mapping[str, str] = field(default_factory=dict)
    train_samples: int | None = None

    @property
    def is_usable(self) -> bool:
        """Whether the measured batch sizes bracket B_crit."""
        return not self.refusal

    def steps(self, global_batch: float) -> float:
        """Predict S at a batch size."""
        inverse = 0.0 if self.train_samples is None else 1.0 / self.train_samples
        return self.s_min.value * (1 + self.b_crit.value * (1 / global_batch - inverse))


def fit_curve(
    summaries: Iterable[SearchSummary],
    *,
    edge_limited: Mapping[SearchKey, str] | None = None,
    train_samples: int | None = None,
) -> TradeoffFit | None:
    """Fit the searches of one curve and goal.

    Args:
        edge_limited: Searches to exclude, with reasons.
        train_samples: n, if samples are drawn without replacement.

    Returns:
        None if fewer than three batch sizes reached the goal. The fit has a ``refusal`` unless one
        measured batch size is above B_crit and one is below B_crit/4.

    Raises:
        UsageError: There are several curves or goals, or a batch exceeds ``train_samples``.
    """
    rows = list(summaries)
    if len({(s.key.curve, s.goal) for s in rows}) > 1:
        raise UsageError("Cannot fit several curves or goals at once. Fit each separately.")
    points, left_out = fit_points(rows, edge_limited or {})
    batches = sorted({p.global_batch for p in points if not p.is_censored})
    if len(batches) < 3:
        return None
    if train_samples is not None and batches[-1] > train_samples:
        raise UsageError(
            f"train_samples is {train_samples}, but a batch of {batches[-1]} was measured. Pass "
            "the size of the training set, or omit it for sampling with replacement."
        )
    likelihood = CensoredLikelihood(points, train_samples=train_samples)
    best = likelihood.maximise()
    reached = [p for p in points if not p.is_censored]
    mean = {p.global_batch: m for p, m in zip(points, likelihood.mean(*best[:2]), strict=True)}
    residuals = np.array([p.log_steps - mean[p.global_batch] for p in reached])
    return TradeoffFit(
        refusal=refusal(math.exp(best.log_b_crit), batches),
        s_min=_estimate(likelihood, best, "s_min"),
        e_min=_estimate(likelihood, best, "e_min"),
        b_crit=_estimate(likelihood, best, "b_crit"),
        sigma=math.exp(best.log_sigma),
        rms=float(np.sqrt(np.mean(residuals**2))),
        lack_of_fit=_lack_of_fit(points, mean),
        batches=tuple(batches),
        searches=len(points),
        left_out=left_out,
        train_samples=train_samples,
    )


def fit_points(
    rows: Sequence[SearchSummary], edge_limited: Mapping[SearchKey, str]
) -> tuple[list[FitPoint], dict[str, str]]:
    """Return the points to fit, and the reason for each excluded search."""
    points: list[FitPoint] = []
    left_out: dict[str, str] = {}
    for row in rows:
        if row.is_short:
            left_out[str(row.key)] = row.result.words
        elif row.key in edge_limited:
            left_out[str(row.key)] = edge_limited[row.key]
        elif row.steps is not None and row.steps > 0:
            # A narrow interval has the likelihood of an exact value, up to a constant.
            previous = row.steps * (1 - 1e-5) if row.goal == TABLE_GOAL else row.previous
            points.append(FitPoint(row.key.global_batch, previous, row.steps))
        elif row.is_censored:
            above = float(row.censored_at)
            points.append(FitPoint(row.key.global_batch, above, math.inf))
        else:
            left_out[str(row.key)] = (
                "nothing was measured yet" if row.steps is None else "met at step 0"
            )
    return points, left_out


def refusal(b_crit: float, batches: Sequence[int]) -> str:
    """Explain why the batch sizes do not resolve B_crit, or return an empty string."""
    low, high = batches[0], batches[-1]
    if high <= b_crit:
        return (
            f"B_crit is not resolved: no measured batch lies above the fitted {b_crit:,.0f} "
            f"(the largest that reached the goal is {high:,}); measure larger batches"
        )
    if low >= b_crit / 4:
        return (
            f"B_crit is not resolved: no measured batch lies below a quarter of the fitted {b_crit:,.1f} "
            f"(the smallest that reached the goal is {low:,}); measure smaller batches"
        )
    return ""


def find_least_sigma(points: Sequence[FitPoint]) -> float:
    """Return the lower bound on sigma: a quarter of the median grid spacing, at least 0.1 %."""
    widths = [math.log(p.upto / p.above) for p in points if not p.is_censored and p.above > 0]
    return max(0.25 * float(np.median(widths)), 1e-3) if widths else 1e-2


def profile_threshold(count: int) -> float:
    """Return the drop in twice the log-likelihood that bounds a 95 % profile interval."""
    freedom = max(count - 2, 1)
    quantile = float(stats.t.ppf(0.975, freedom))
    return count * math.log1p(quantile**2 / freedom)


def _estimate(
    likelihood: CensoredLikelihood, best: LikelihoodOptimum, name: Quantity
) -> FitEstimate:
    """Return a quantity's value at the optimum, and its profile interval."""
    threshold = profile_threshold(len(likelihood.batches))
    centre: float = getattr(best, f"log_{name}")

    @cache  # The root finder starts at the two points that bracketed the root.
    def excess_drop(log_value: float) -> float:
        return 2 * (best.value - likelihood.refine(best, name, log_value).value) - threshold

    def find_end(side: int) -> float:
        """Find the root on one side of the optimum. The interval is open if it is over e^8 away."""
        inside, stride = centre, 0.05
        while abs(inside - centre) < 8.0:
            outside = inside + side * stride
            if excess_drop(outside) > 0:
                low, high = sorted((inside, outside))
                return math.exp(float(brentq(excess_drop, low, high, xtol=1e-4)))  # type: ignore[arg-type]
            inside, stride = outside, stride * 2
        return math.inf if side > 0 else 0.0

    profile = ConfidenceInterval(find_end(-1), find_end(1))
    return FitEstimate(value=math.exp(centre), profile=profile)


def _lack_of_fit(points: Sequence[FitPoint], mean: Mapping[int, float]) -> LackOfFit | None:
    """Run the F test over the batch sizes that have no censored search."""
    groups = group_pairs((point.global_batch, point) for point in points)
    whole = {
        b: [p.log_steps for p in g] for b, g in groups.items() if not any(p.is_censored for p in g)
    }
    spread = pooled_spread(whole.values())
    if spread is None or len(whole) < 3 or spread.sd == 0:
        return None
    squares = sum(len(v) * (float(np.mean(v)) - mean[b]) ** 2 for b, v in whole.items())
    ratio = squares / (len(whole) - 2) / spread.sd**2
    p_value = float(stats.f.sf(ratio, len(whole) - 2, spread.freedom))
    return LackOfFit(ratio=float(ratio), p_value=p_value)
