"""AdaScale: scale the learning rate by a gain estimated from gradient noise."""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import isfinite

from shoal.errors import UsageError
from shoal.scaling.base import SGD_FAMILY, At, GradientNoise
from shoal.scaling.checks import CheckedFields, integer
from shoal.scaling.stateless import RuleDefaults

SMALLEST_NOISE = 1e-6
"""Lower bound of the averaged gradient variance at the reference batch."""

MEMORY_STEPS = 1000.0
"""Window of the moving averages, in steps at the reference batch."""


@dataclass(frozen=True, kw_only=True)
class AdaScaleState:
    """Moving averages and progress of :class:`AdaScale`.

    Attributes:
        noise: average of sigma^2, the per-sample gradient variance.
        signal: average of |G|^2, the squared norm of the true gradient.
        measured: number of committed steps that produced an estimate.
        reference_steps: progress tau, in steps at the reference batch.
    """

    noise: float
    signal: float
    measured: int
    reference_steps: float


def estimate(noise: GradientNoise) -> tuple[float, float] | None:
    """Estimate the gradient's variance and squared norm from one step's micro-batches.

    With W samples in c micro-batches of n_i samples, E[sum n_i |g_i|^2] = W |G|^2 + c sigma^2 and
    E|g|^2 = |G|^2 + sigma^2 / W, so both estimates are unbiased::

        sigma^2 = (sum n_i |g_i|^2 - W |g|^2) / (c - 1)         |G|^2 = |g|^2 - sigma^2 / W

    Returns:
        (per-sample sigma^2, |G|^2). The second may be negative. None if there are fewer than two
        micro-batches or an estimate is not finite.

    Example:
        >>> estimate(GradientNoise(weighted_squares=20.0, pieces=2, samples=4, mean_square=4.0))
        (4.0, 3.0)
    """
    if noise.pieces < 2:
        return None
    per_sample = (noise.weighted_squares - noise.samples * noise.mean_square) / (noise.pieces - 1)
    squared_norm = noise.mean_square - per_sample / noise.samples
    if not (isfinite(per_sample) and isfinite(squared_norm)):
        return None
    return per_sample, squared_norm


@dataclass(frozen=True, kw_only=True)
class AdaScale(CheckedFields, RuleDefaults[AdaScaleState]):
    """Multiply the base learning rate by the gain r estimated from gradient noise.

    The gain lies between no scaling (all signal, r = 1) and linear scaling (all noise, r = S). Use
    it with SGD when the critical batch size is unknown. The estimate needs at least two
    micro-batches per step across all workers; r = 1 until the first estimate. No warm-up is needed.

    With S = global_batch / reference_batch, sigma_ref^2 = sigma^2 / reference_batch and averages of
    sigma^2 and |G|^2 over committed steps (``estimate``)::

        r = (sigma_ref^2 + |G|^2) / (sigma_ref^2 / S + |G|^2)
        tau <- tau + r
        theta = max(1 - S / 1000, 0), a plain mean while t < 1 / (1 - theta)

    The schedule is evaluated at tau * reference_batch samples, which lags the sample count when r <
    S. sigma^2 is kept per sample, so a change of S needs no correction.

    Args:
        reference_batch: global batch in samples at which the base learning rate was tuned, >= 1.

    Source: Johnson et al. 2020 (AdaScale SGD), algorithm 1. Tested up to a ratio of 128, the
    largest of its ImageNet table.
    Deviates: micro-batches may have unequal sizes. The averages are clipped (sigma_ref^2 >= 1e-6,
    |G|^2 >= 0) when read, not each estimate before it is averaged, which would bias |G|^2 upwards.
    The schedule is read at tau, not floor(tau). A run's length is counted in samples or epochs, not
    in tau, so a schedule as long as the run is left unfinished where r < S: give it a shorter
    ``total_samples``, or train longer. S < 1 is allowed, then r is in [S, 1] and S before anything
    is measured. A short last batch advances tau as a full one.
    """

    reference_batch: int = integer()

    name = "adascale"
    optimizers = SGD_FAMILY
    tested_ratio = 128.0
    state_type = AdaScaleState
    needs_noise = True

    def init(self, at: At) -> AdaScaleState:
        return AdaScaleState(noise=0.0, signal=0.0, measured=0, reference_steps=0.0)

    def multiplier(self, state: AdaScaleState, at: At) -> float:
        """Return the gain r, between 1 and S."""
        scale = at.global_batch / self.reference_batch
        if state.measured == 0:
            return min(1.0, scale)
        variance = max(state.noise / self.reference_batch, SMALLEST_NOISE)
        signal = max(state.signal, 0.0)
        gain = (variance + signal) / (variance / scale + signal)
        return min(max(gain, min(1.0, scale)), max(1.0, scale))

    def target(self, state: AdaScaleState, at: At) -> float:
        return self.multiplier(state, at)

    def progress(self, state: AdaScaleState, at: At) -> float:
        """Return tau * reference_batch, in samples."""
        return state.reference_steps * self.reference_batch

    def commit(self, state: AdaScaleState, at: At, noise: GradientNoise | None) -> AdaScaleState:
        """Add the gain of the step to the progress and the step's noise to the averages.

        Raises:
            UsageError: ``noise`` is None.
        """
        if noise is None:
            raise UsageError(
                "AdaScale.commit() needs the step's GradientNoise, got None. Pass it whenever "
                "rule.needs_noise is true."
            )
        moved = replace(state, reference_steps=state.reference_steps + self.multiplier(state, at))
        estimated = estimate(noise)
        if estimated is None:
            return moved
        scale = at.global_batch / self.reference_batch
        weight = max(1.0 / (state.measured + 1), min(1.0, scale / MEMORY_STEPS))
        return replace(
            moved,
            noise=state.noise + weight * (estimated[0] - state.noise),
            signal=state.signal + weight * (estimated[1] - state.signal),
            measured=state.measured + 1,
        )
