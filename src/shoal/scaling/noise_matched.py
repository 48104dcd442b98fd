"""Noise-matched scaling: the learning rate rises as fast as old momentum noise fades."""

from __future__ import annotations

from dataclasses import dataclass
from math import sqrt

from shoal.scaling.base import SGD_FAMILY, At
from shoal.scaling.checks import CheckedFields, integer, positive
from shoal.scaling.dynamic import noise_matched_steps
from shoal.scaling.stateless import RuleDefaults


@dataclass(frozen=True, kw_only=True)
class NoiseMatchedState:
    """The momentum variance since the last change of the global batch.

    Args:
        global_batch: nominal global batch since that change, in samples.
        noise: variance of the momentum at that change, in units of its steady state at the
            reference batch (so a steady state at multiplier k is 1 / k).
        start_step: step of that change.
        momentum: the optimizer's momentum coefficient then, in [0, 1).
        length: steps after which the noise counts as steady.
    """

    global_batch: int
    noise: float
    start_step: int
    momentum: float
    length: int


@dataclass(frozen=True, kw_only=True)
class NoiseMatched(CheckedFields, RuleDefaults[NoiseMatchedState]):
    """Linear scaling, limited so that no step is noisier than the new steady state.

    An alternative to the straight ramp of :class:`shoal.scaling.Dynamic`: shorter, but its first
    step already jumps by the root of the ratio, which leaves part of the spike in the loss.

    With k = global_batch / reference_batch, s the steps since the change, mu the momentum and V the
    variance of the momentum in units of its steady state at the reference batch::

        V(s) = 1 / k + (V(0) - 1 / k) mu^(2 s)         m(s) = min(k, sqrt(k / V(s)))

    After a change from 1 to k this is m(s) = k / sqrt(1 + (k - 1) mu^(2 s)), from m0 to k in
    general k / sqrt(1 + (k / m0 - 1) mu^(2 s)). A change during a ramp continues from the current V.
    When the batch shrinks the multiplier drops at once.

    Args:
        reference_batch: global batch in samples at which the base learning rate was tuned, >= 1.
        tolerance: relative excess of V over its steady state at which the ramp ends, in (0, 1]; the
            multiplier is then within half of it.

    Source: our derivation; this rule is not in Lin et al. 2019. Tested in ``shoal reproduce
    dynamic``, up to a ratio of 16.
    Deviates: ends after finitely many steps, so that the multiplier becomes bit for bit k.
    """

    reference_batch: int = integer()
    tolerance: float = positive(0.001, high=1)

    name = "noise_matched"
    optimizers = SGD_FAMILY
    tested_ratio = 16.0
    state_type = NoiseMatchedState

    def _noise(self, state: NoiseMatchedState, at: At) -> float:
        """Return V at this step; exactly 1 / k after the ramp."""
        steady = self.reference_batch / state.global_batch
        steps = at.step - state.start_step
        if steps >= state.length:
            return steady
        return steady + (state.noise - steady) * state.momentum ** (2 * steps)

    def init(self, at: At) -> NoiseMatchedState:
        return NoiseMatchedState(
            global_batch=at.global_batch,
            noise=self.reference_batch / at.global_batch,
            start_step=at.step,
            momentum=at.momentum,
            length=0,
        )

    def advance(self, state: NoiseMatchedState, at: At) -> NoiseMatchedState:
        """Restart the ramp from the current variance if the nominal global batch has changed."""
        if at.global_batch == state.global_batch:
            return state
        noise = self._noise(state, at)
        excess = abs(noise * at.global_batch / self.reference_batch - 1.0)
        return NoiseMatchedState(
            global_batch=at.global_batch,
            noise=noise,
            start_step=at.step,
            momentum=at.momentum,
            length=noise_matched_steps(1.0 + excess, at.momentum, self.tolerance),
        )

    def multiplier(self, state: NoiseMatchedState, at: At) -> float:
        """Return min(k, sqrt(k / V)); exactly k after the ramp."""
        target = state.global_batch / self.reference_batch
        if at.step - state.start_step >= state.length:
            return target
        return min(target, sqrt(target / self._noise(state, at)))

    def target(self, state: NoiseMatchedState, at: At) -> float:
        return at.global_batch / self.reference_batch

    def ramp_end(self, state: NoiseMatchedState, at: At) -> int | None:
        """Return the first step at steady state, or None if the multiplier is already k."""
        end = state.start_step + state.length
        is_held_back = state.noise * state.global_batch > self.reference_batch
        return end if is_held_back and at.step < end else None
