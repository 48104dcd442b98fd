"""Dynamic mini-batch SGD: ramp the learning rate after the global batch changes."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil, log
from typing import Literal

from shoal.errors import UsageError
from shoal.scaling.base import SGD_FAMILY, At
from shoal.scaling.checks import CheckedFields, integer, whole_number
from shoal.scaling.stateless import RuleDefaults

NOISE_EXCESS = 0.1
"""The ``"auto"`` ramp ends when momentum variance is within this fraction of its steady state."""


def noise_matched_steps(ratio: float, momentum: float, excess: float = NOISE_EXCESS) -> int:
    """Return the steps until the momentum variance is at most ``excess`` above its new steady state.

    ``T* = ln((r - 1) / eps) / (2 ln(1 / mu))``, rounded up, with r -> ``ratio``, mu ->
    ``momentum``, eps -> ``excess``. It is 0 without momentum or if r
    <= 1 + eps.

    Args:
        ratio: new over old global batch, > 0.
        momentum: the optimizer's momentum coefficient, in [0, 1).
        excess: tolerated relative excess of the variance, > 0.

    Returns:
        Optimizer steps, >= 0.

    Source: our derivation. The variance after s steps, relative to its steady state, is R(s) = 1 +
    (r - 1) mu^(2s) <= 1 + eps.

    Example:
        >>> [noise_matched_steps(k, 0.9) for k in (2, 4, 8, 16)]
        [11, 17, 21, 24]
    """
    if ratio <= 1.0 + excess or momentum <= 0.0:
        return 0
    return ceil(log((ratio - 1.0) / excess) / (2.0 * log(1.0 / momentum)))


@dataclass(frozen=True, kw_only=True)
class DynamicState:
    """The current ramp of :class:`Dynamic`.

    Args:
        global_batch: nominal global batch that ``target`` belongs to, in samples.
        start: multiplier m0 at the step of the last change.
        start_step: that step, t0.
        target: multiplier at the end of the ramp.
        length: steps T from t0 to the first step at the target; 0 if there is no ramp.
    """

    global_batch: int
    start: float
    start_step: int
    target: float
    length: int


@dataclass(frozen=True, kw_only=True)
class Dynamic(CheckedFields, RuleDefaults[DynamicState]):
    """Linear scaling, with a linear ramp after the global batch grows.

    Use it when workers join and leave during training with SGD, with or without momentum. At a
    change the momentum buffer still holds gradients of the smaller batch; scaling the learning rate
    at once would multiply their noise too. The ramp lets them fade. Linear scaling fails beyond the
    critical batch size, and a longer ramp does not help there.

    With t0 the step of the change, m0 the multiplier at that step, k = global_batch /
    reference_batch and T the ramp's length (``ramp_steps``)::

        m[t] = m0 + (t - t0) / T * (k - m0)   if t - t0 < T,   else k

    so the first step after a change still uses the old learning rate and step t0 + T is the first
    with the new one. A change during a ramp restarts it: m0 = the current multiplier, t0 = now.

    Args:
        reference_batch: global batch in samples at which the base learning rate was tuned, >= 1.
        ramp_steps: ``"8r"`` for ceil(8 r) steps with r = k / m0; a number of steps >= 0 for a fixed
            length (0 equals ``Linear``); ``"auto"`` for the steps in which the old momentum noise
            fades to 10% above its new steady state (see :func:`noise_matched_steps`), 0 without
            momentum. ``"8r"`` is the default since it removes the spike in the loss at every ratio,
            and a fixed 8 only at small ones.
        down: what happens when the global batch shrinks. ``"at_once"``: the multiplier drops in the
            very first step, because a large learning rate with a small batch does harm. ``"ramp"``:
            the equation taken literally, with the same ``ramp_steps``: ceil(8 r) steps (few, as r <
            1), or the fixed length.

    Source: arXiv 1904.12043 (Lin et al. 2019), eq. 6; tested up to a ratio of 16, the largest of
    the paper's tables (COCO, ADE20K: "16x") and of ``shoal reproduce dynamic``.
    Deviates: the paper's equation goes from 1 to k; starting from any m0, restarting during a ramp,
    the length 8r and the immediate drop are our choices. We could not verify the paper's ramp
    length or its handling of scale-in.

    Example:
        >>> rule = Dynamic(reference_batch=8)
        >>> def at(step: int, global_batch: int) -> At:
        ...     return At(
        ...         step=step, samples=0, global_batch=global_batch, momentum=0.9, epoch_samples=100
        ...     )
        >>> state = rule.advance(rule.init(at(0, 8)), at(5, 32))
        >>> [rule.multiplier(state, at(5 + offset, 32)) for offset in (0, 1, 16, 32)]
        [1.0, 1.09375, 2.5, 4.0]
    """

    reference_batch: int = integer()
    ramp_steps: int | Literal["8r", "auto"] = "8r"
    down: Literal["at_once", "ramp"] = "at_once"

    name = "dynamic"
    optimizers = SGD_FAMILY
    tested_ratio = 16.0
    state_type = DynamicState

    def __post_init__(self) -> None:
        super().__post_init__()
        owner = type(self).__name__
        if isinstance(self.ramp_steps, str):
            if self.ramp_steps not in ("8r", "auto"):
                raise UsageError(
                    f"{owner} expects ramp_steps to be '8r', 'auto' or an integer, got "
                    f"{self.ramp_steps!r}."
                )
        else:
            whole_number(owner, "ramp_steps", self.ramp_steps, at_least=0)
        if self.down not in ("at_once", "ramp"):
            raise UsageError(f"{owner} expects down to be 'at_once' or 'ramp', got {self.down!r}.")

    def ramp_length(self, ratio: float, momentum: float) -> int:
        """Return the ramp length T in steps, for ``ratio`` = new target / current multiplier."""
        if self.ramp_steps == "8r":
            # Ignore floating-point error, so that 24.000000000000004 gives 24.
            return ceil(8.0 * ratio * (1.0 - 1e-12))
        if self.ramp_steps == "auto":
            return noise_matched_steps(ratio, momentum)
        return self.ramp_steps

    def _scale(self, global_batch: int) -> float:
        return global_batch / self.reference_batch

    def init(self, at: At) -> DynamicState:
        """Start at the target multiplier, without a ramp."""
        target = self._scale(at.global_batch)
        return DynamicState(
            global_batch=at.global_batch,
            start=target,
            start_step=at.step,
            target=target,
            length=0,
        )

    def advance(self, state: DynamicState, at: At) -> DynamicState:
        """Start a ramp at this step if the nominal global batch has changed."""
        if at.global_batch == state.global_batch:
            return state
        settled = self.init(at)
        present = self.multiplier(state, at)
        grows = settled.target > present
        if present == settled.target or not (grows or self.down == "ramp"):
            return settled
        return DynamicState(
            global_batch=at.global_batch,
            start=present,
            start_step=at.step,
            target=settled.target,
            length=self.ramp_length(settled.target / present, at.momentum),
        )

    def multiplier(self, state: DynamicState, at: At) -> float:
        """Evaluate equation 6. After the ramp, the result is exactly the target."""
        offset = at.step - state.start_step
        if offset >= state.length:
            return state.target
        return state.start + offset / state.length * (state.target - state.start)

    def target(self, state: DynamicState, at: At) -> float:
        return (
            state.target if at.global_batch == state.global_batch else self._scale(at.global_batch)
        )

    def ramp_end(self, state: DynamicState, at: At) -> int | None:
        """Return t0 + T during a ramp, otherwise None."""
        end = state.start_step + state.length
        return end if at.step < end else None
