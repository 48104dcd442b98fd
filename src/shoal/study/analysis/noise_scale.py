"""Measure the gradient noise scale by replaying a winning trial.

Let G be the full gradient and Sigma the per-sample covariance. A batch of B drawn without
replacement from n samples has E|g_B|^2 = |G|^2 + tr(Sigma) (1/B - 1/n). Two batch sizes s < b give

    tr(Sigma) = (|g_s|^2 - |g_b|^2) / (1/s - 1/b)
    |G|^2     = |g_b|^2 - tr(Sigma) (1/b - 1/n)
    B_simple  = tr(Sigma) / |G|^2

Both terms are averaged before dividing, because a ratio of noisy values is biased. The averages use
bins of equal width in log loss, so the many late steps do not dominate. B_simple predicts B_crit
for well-tuned plain SGD; with momentum it is only a proxy.

Source: McCandlish et al. 2018, appendix A.1, with a finite-population term.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from shoal.errors import UsageError
from shoal.study.analysis.intervals import ConfidenceInterval
from shoal.study.analysis.search_summary import SearchSummary
from shoal.study.engines.contract import Engine, TunedWeights
from shoal.study.engines.eager import EagerEngine, load_weights
from shoal.study.engines.task import Task
from shoal.study.trials.curve_spec import CurveSpec
from shoal.study.trials.records import Trial
from shoal.study.workloads.workload import Workload

BINS = 5
BLOCK = 4
RESAMPLES = 500
DECADE = 10.0


class NoiseMeasurement(NamedTuple):
    """Gradient norms at a step: ``small`` is the mean |g_s|^2 and ``large`` is |g_b|^2."""

    step: int
    loss: float
    small: float
    large: float


@dataclass(frozen=True, kw_only=True)
class NoiseScale:
    """B_simple averaged over training.

    Attributes:
        value: Mean over the bins with a positive |G|^2; NaN if there are none.
        interval: 95 % block-bootstrap interval.
    """

    value: float
    interval: ConfidenceInterval
    measurements: int

    def predicts(self, b_crit: float) -> bool:
        """Return whether B_simple is within a factor of 10 of ``b_crit``."""
        return math.isfinite(self.value) and 1 / DECADE <= self.value / b_crit <= DECADE


def noise_scale(
    measurements: Sequence[NoiseMeasurement],
    *,
    small_batch: int,
    large_batch: int,
    train_samples: int | None,
    bins: int = BINS,
    block: int = BLOCK,
    resamples: int = RESAMPLES,
) -> NoiseScale:
    """Estimate B_simple from one trial's measurements, given in step order.

    Args:
        small_batch: s, the micro-batch size.
        large_batch: b, the total samples per measurement.
        train_samples: n, or None for sampling with replacement.
        block: Block length of the bootstrap.

    Raises:
        UsageError: There are fewer than 2 measurements, or s < b <= n does not hold.
    """
    if len(measurements) < 2:
        raise UsageError(
            f"The noise scale needs measurements at 2 steps or more, got {len(measurements)}."
        )
    if not 1 <= small_batch < large_batch or large_batch > (train_samples or math.inf):
        raise UsageError(
            f"Expected 1 <= small_batch < large_batch <= {train_samples} training samples, got "
            f"{small_batch} and {large_batch}."
        )
    inverse = 0.0 if train_samples is None else 1.0 / train_samples
    small = np.array([m.small for m in measurements])
    large = np.array([m.large for m in measurements])
    trace = (small - large) / (1 / small_batch - 1 / large_batch)
    norm = large - trace * (1 / large_batch - inverse)
    places = _assign_bins([m.loss for m in measurements], bins)
    random = np.random.default_rng(0)
    drawn: list[float] = []
    for _ in range(resamples):
        rows = _blocks(len(measurements), block, random)
        again = _average_bins(trace[rows], norm[rows], places[rows])
        if math.isfinite(again):
            drawn.append(again)
    low, high = np.quantile(drawn, [0.025, 0.975]) if drawn else (math.nan, math.nan)
    return NoiseScale(
        value=_average_bins(trace, norm, places),
        interval=ConfidenceInterval(float(low), float(high)),
        measurements=len(measurements),
    )


def _assign_bins(losses: Sequence[float], bins: int) -> np.ndarray:
    """Return the bin of each loss. The bins descend, and have equal widths in log loss."""
    if min(losses) <= 0 or not all(map(math.isfinite, losses)):
        raise UsageError(
            f"The noise scale needs positive, finite losses, but the smallest is {min(losses)}."
        )
    logs = np.log(losses)
    width = (logs.max() - logs.min()) / bins or 1.0
    return np.minimum(((logs.max() - logs) / width).astype(np.int64), bins - 1)


def _average_bins(trace: np.ndarray, norm: np.ndarray, places: np.ndarray) -> float:
    """Return the mean B_simple of the bins whose mean |G|^2 is positive, or NaN."""
    means = [(trace[places == k].mean(), norm[places == k].mean()) for k in np.unique(places)]
    scales = [top / bottom for top, bottom in means if bottom > 0 and math.isfinite(top / bottom)]
    return float(np.mean(scales)) if scales else math.nan


def _blocks(count: int, block: int, random: np.random.Generator) -> np.ndarray:
    starts = random.integers(count, size=math.ceil(count / block))
    return ((starts[:, None] + np.arange(block)) % count).reshape(-1)[:count]


def replay(
    workload: Workload,
    engine: Engine,
    trial: Trial,
    steps: Sequence[int],
    *,
    small_batch: int,
    micro_batches: int,
) -> list[NoiseMeasurement]:
    """Retrain a trial and measure squared gradient norms at the ascending ``steps``.

    ``engine`` must not already hold the trial. The measured micro-batches are drawn without
    replacement.

    Raises:
        UsageError: There are fewer than 2 micro-batches, or too few training samples.
    """
    samples = workload.samples("train")
    need = small_batch * micro_batches
    if micro_batches < 2 or need > samples:
        raise UsageError(
            f"Expected at least 2 micro-batches that fit in the {samples} training samples, "
            f"got {micro_batches} of size {small_batch}."
        )
    engine.admit(trial)
    if isinstance(weights := engine.weights(trial.id), TunedWeights):
        workload = workload.tuned(weights.tuned)
    model = workload.build(trial.seed).train()
    random = np.random.default_rng([0, trial.seed])
    found: list[NoiseMeasurement] = []
    try:
        for step in steps:
            engine.advance({trial.id: step})
            rows = random.permutation(samples)[:need].reshape(micro_batches, small_batch)
            batches = [workload.batches("train", part, seed=0, epochs=step) for part in rows]
            found.append(_measure(model, workload, engine.weights(trial.id), batches, step))
    finally:
        engine.release(trial.id)
    return found


def noise_scale_of_winner(
    workload: Workload,
    curve: CurveSpec,
    search: SearchSummary,
    *,
    measurements: int = 40,
    small_batch: int = 8,
    micro_batches: int = 16,
) -> NoiseScale:
    """Measure the noise scale along a search's winner, up to its crossing.

    Half the measurements are spaced linearly and half geometrically, to cover both the fast start
    and the long tail.

    Raises:
        UsageError: The search has no winner, or there are too few training samples.
    """
    winner = search.winner
    if winner is None or winner.crossing is None:
        raise UsageError(
            f"{search.key} has no winner to replay. Choose a search that reached the goal."
        )
    last = max(winner.crossing, 1)
    half = max(measurements // 2, 1)
    steps = {0, *(round(x) for x in np.geomspace(1, last, half))}
    steps |= {round(x) for x in np.linspace(0, last, half)}
    engine = EagerEngine(Task(workload=workload, curve=curve, global_batch=search.key.global_batch))
    rows = replay(
        workload,
        engine,
        winner.trial,
        sorted(steps),
        small_batch=small_batch,
        micro_batches=micro_batches,
    )
    return noise_scale(
        rows,
        small_batch=small_batch,
        large_batch=small_batch * micro_batches,
        train_samples=workload.samples("train"),
    )


def _measure(
    model: nn.Module,
    workload: Workload,
    weights: Mapping[str, Tensor],
    batches: Sequence[Iterable[Any]],
    step: int,
) -> NoiseMeasurement:
    trained = [p for _, p in sorted(model.named_parameters()) if p.requires_grad]
    total: list[Tensor] = []
    squares, losses = 0.0, 0.0
    for part in batches:
        loss, _ = workload.backward(load_weights(model, weights), part)
        gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in trained]
        squares += sum(float(g.double().square().sum()) for g in gradients)
        losses += float(loss.detach())
        total = [t + g for t, g in zip(total, gradients, strict=True)] if total else list(gradients)
    count = len(batches)
    large = sum(float((t.double() / count).square().sum()) for t in total)
    return NoiseMeasurement(step, losses / count, squares / count, large)
