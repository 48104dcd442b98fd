"""Predict the steps to a run's final loss at larger batches, from shortened runs.

Each run has the same seed and the whole schedule, compressed to its length. With B the run's batch:

    batch B,   1/8 of the samples   rates a factor of 2 apart   finds the rate
    batch B,   1/2 of the samples   that rate / sqrt(2)         gives loss against samples
    batch 4 B, 1/2 of the samples   that rate, and twice it     gives the samples that 4 B needs

The first and last rows have equal steps, so the rate carries over without a scaling rule.

Source: McCandlish et al. 2018 for samples = E_min (1 + B / B_crit). Zhang et al. 2024 and Bergsma et
al. 2025 find that B_crit grows about as the root of the samples.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from shoal.study.advise.steps import InconclusiveStudyError
from shoal.study.rate_search import search_rate

SHORT = 1 / 8
LONG = 1 / 2
LARGE = 4
FEWEST_RATES = 3
MOST_RATES = 6
# In replays of reference runs, nine predictions of ten were within this factor.
MARGIN = 1.45
_EXPONENT = 1 / 3  # In those replays, 1/2 overestimated the steps of untuned scripts.


def count_trainings(rates: int) -> float:
    """Return the samples of all shortened runs over the run's own, if the search tries ``rates``."""
    return rates * SHORT + 3 * LONG


@dataclass(frozen=True, kw_only=True)
class ScalingEstimate:
    """How a run of ``steps`` at ``global_batch`` scales. Rates are factors on the run's own.

    Attributes:
        critical_batch: At the run's final loss. It is inf if the larger batch needed no more samples.
        tuned_share: The share of ``steps`` that ``global_batch`` needs at a tuned rate, at most 1.
        short_rate, large_rate: The best for an eighth of ``steps``, at that batch and at 4 times it.
        is_rate_inside: Whether a smaller and a larger rate than ``short_rate`` were worse.
    """

    global_batch: int
    steps: int
    critical_batch: float
    tuned_share: float
    short_rate: float
    large_rate: float
    is_rate_inside: bool

    def predict_steps(self, global_batch: int) -> float:
        """Return the steps to the run's final loss, at a tuned rate."""
        slowdown = (1 / global_batch + 1 / self.critical_batch) / (
            1 / self.global_batch + 1 / self.critical_batch
        )
        return self.steps * self.tuned_share * slowdown

    def predict_rate(self, global_batch: int, steps: int) -> float:
        """Interpolate between the two batches, and fall with the fourth root of the steps.

        The result is at most a rate that was trained, also beyond the larger batch.
        """
        weight = min(math.log(global_batch / self.global_batch, LARGE), 1)
        rate = self.short_rate * (self.large_rate / self.short_rate) ** weight
        return rate * min(SHORT * self.steps / steps, 1) ** 0.25


def estimate_scaling(
    train: Callable[[int, int, float], float],
    global_batch: int,
    steps: int,
    final_loss: float,
    *,
    most_rates: int = MOST_RATES,
) -> ScalingEstimate:
    """Estimate from ``train``, which maps a global batch, steps and a rate factor to a final loss.

    Raises:
        InconclusiveStudyError: More samples did not lower the loss, or the larger batch diverged.
    """

    def tune(times: int, share: float, rate: float, most: int) -> tuple[float, float, bool]:
        length = round(steps * share / times)
        losses = search_rate(lambda r: train(times * global_batch, length, r), rate, most=most)
        return find_minimum(losses)

    rate, short_loss, is_inside = tune(1, SHORT, 1.0, most_rates)
    long_loss = train(global_batch, round(steps * LONG), rate * (SHORT / LONG) ** 0.25)
    if not long_loss < short_loss < math.inf:
        raise InconclusiveStudyError(
            f"Half of the training ends at a loss of {long_loss:.4g} and an eighth at {short_loss:.4g}, "
            "so the loss does not tell how far a run has come. The script may overfit or have "
            "converged. Give it fewer steps or more data, or choose another --metric."
        )
    large_rate, large_loss, _ = tune(LARGE, LONG, rate, 2)
    if large_loss == math.inf:
        raise InconclusiveStudyError(
            f"Both runs at global batch {LARGE * global_batch} diverged. Give the script a warm-up or "
            "gradient clipping."
        )

    def find_share(loss: float) -> float:
        """Invert loss = a + b / samples^(1/3), through the two runs at the script's batch."""
        slope = (SHORT**-_EXPONENT - LONG**-_EXPONENT) / (short_loss - long_loss)
        root = LONG**-_EXPONENT + (loss - long_loss) * slope
        return root ** (-1 / _EXPONENT) if root > 0 else math.inf

    matched, goal = find_share(large_loss), min(1.0, find_share(final_loss))
    ratio = LONG / matched  # (B_crit + 4 B) / (B_crit + B), at the larger batch's loss
    critical = math.inf
    if ratio > 1:
        critical = global_batch * max(LARGE - ratio, 0.1) / (ratio - 1) * math.sqrt(goal / matched)
    return ScalingEstimate(
        global_batch=global_batch,
        steps=steps,
        critical_batch=critical,
        tuned_share=goal,
        short_rate=rate,
        large_rate=large_rate,
        is_rate_inside=is_inside,
    )


def find_minimum(losses: dict[float, float]) -> tuple[float, float, bool]:
    """Return the rate and loss at the vertex of a parabola, if the best rate has two neighbors."""
    rate, loss = next(iter(losses.items()))
    if rate / 2 not in losses or 2 * rate not in losses or loss == math.inf:
        return rate, loss, False
    low, high = losses[rate / 2] - loss, losses[2 * rate] - loss
    cap = 4 * max(min(low, high), 0.02 * abs(loss))  # A diverged neighbor must not bend it.
    low, high = min(low, cap), min(high, cap)
    if not 0 < low + high < math.inf:
        return rate, loss, True
    shift = (low - high) / (2 * (low + high))
    return rate * 2**shift, loss - (low - high) * shift / 4, True
