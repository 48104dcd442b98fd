"""The scaling rule protocol and optimizer kinds.

A scaling rule returns the *multiplier* applied to the base learning rate when the global batch
differs from the reference batch. Learning rate = base lr x schedule(progress) x multiplier.

Rules are pure functions of their state. Before every optimizer step, the fleet calls

    state = rule.advance(state, at)            # notices a changed nominal global batch
    m = rule.multiplier(state, at)             # the multiplier of this step
    progress = rule.progress(state, at)        # schedule position, in samples
    factor = rule.momentum_factor(state, at)   # scales the momentum buffers; usually 1

and, after the step was committed by the fleet,

    state = rule.commit(state, at, noise)      # noise is None unless rule.needs_noise

If a step is aborted, the fleet restores the state from before ``advance``. ``state`` is a frozen
dataclass of numbers that does not depend on the world size. ``to_dict`` and ``from_dict`` serialize
it for checkpoints and joining workers.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol, cast

SGD_FAMILY: frozenset[str] = frozenset({"sgd", "heavy_ball", "nesterov"})
"""Optimizers whose step is the learning rate times a weighted sum of gradients."""

ADAM_FAMILY: frozenset[str] = frozenset({"adam", "adamw"})
"""Optimizers whose step is divided by a running root mean square of the gradient."""

ANY_OPTIMIZER: frozenset[str] = SGD_FAMILY | ADAM_FAMILY | {"any"}
"""All optimizers, including unrecognized ones."""


@dataclass(frozen=True, kw_only=True)
class At:
    """The training position at which a rule is evaluated.

    Args:
        step: optimizer steps committed before this one (the paper's iteration counter t), >= 0.
        samples: samples committed before this step, >= 0.
        global_batch: the *nominal* global batch of the present membership, in samples, >= 1. A short
            last batch does not change it.
        momentum: the momentum coefficient of the optimizer's first group, in [0, 1); 0 if it has none.
        epoch_samples: samples in one epoch, >= 1.
    """

    step: int
    samples: int
    global_batch: int
    momentum: float
    epoch_samples: int


@dataclass(frozen=True, kw_only=True)
class GradientNoise:
    """Gradient statistics of one committed step, for rules that estimate gradient noise.

    With g_i the mean gradient of micro-batch i of n_i samples, and g = sum(n_i g_i) / sum(n_i):

    Args:
        weighted_squares: sum over i of n_i * |g_i|^2.
        pieces: number of micro-batches with at least one sample.
        samples: sum of n_i.
        mean_square: |g|^2, the squared norm of the step's gradient.
    """

    weighted_squares: float
    pieces: int
    samples: int
    mean_square: float


class Rule[StateT](Protocol):
    """A learning-rate scaling rule. The module docstring gives the order of calls."""

    @property
    def name(self) -> str:
        """The rule's name in events, tables and errors, e.g. ``"dynamic"``."""
        ...

    @property
    def reference_batch(self) -> int:
        """The global batch, in samples, at which the base learning rate was tuned; >= 1."""
        ...

    @property
    def optimizers(self) -> frozenset[str]:
        """Supported optimizer kinds, from ``sgd heavy_ball nesterov adam adamw any``."""
        ...

    @property
    def tested_ratio(self) -> float:
        """Largest global_batch / reference_batch (or its inverse) the rule was tested at."""
        ...

    @property
    def needs_noise(self) -> bool:
        """Whether ``commit`` needs a :class:`GradientNoise` (costs one copy of the gradient)."""
        ...

    def init(self, at: At) -> StateT:
        """Return the initial state, at the target multiplier unless ``ramp_end`` reports a warm-up."""
        ...

    def advance(self, state: StateT, at: At) -> StateT:
        """Return the state for the next step, starting a ramp if the global batch changed."""
        ...

    def multiplier(self, state: StateT, at: At) -> float:
        """Return the learning-rate multiplier of this step (> 0)."""
        ...

    def target(self, state: StateT, at: At) -> float:
        """Return the multiplier that applies once any ramp has ended (> 0)."""
        ...

    def ramp_end(self, state: StateT, at: At) -> int | None:
        """Return the first step at the target multiplier, or None if no ramp is pending."""
        ...

    def progress(self, state: StateT, at: At) -> float:
        """Return the schedule position in samples (``at.samples`` for most rules)."""
        ...

    def momentum_factor(self, state: StateT, at: At) -> float:
        """Return the factor applied to momentum buffers before this step (1.0 for most rules)."""
        ...

    def commit(self, state: StateT, at: At, noise: GradientNoise | None) -> StateT:
        """Return the state after this step is committed."""
        ...

    def to_dict(self, state: StateT) -> dict[str, float | int | None]:
        """Serialize the state."""
        ...

    def from_dict(self, values: dict[str, float | int | None]) -> StateT:
        """Restore the exact state saved by :meth:`to_dict`."""
        ...


def optimizer_kind(optimizer: object) -> str:
    """Return ``sgd``, ``heavy_ball``, ``nesterov``, or the lowercase class name of other optimizers.

    SGD with dampening is reported as ``sgd_with_dampening`` (the rules assume dampening 0).
    """
    name = type(optimizer).__name__.lower()
    if name != "sgd":
        return name
    groups = cast(list[dict[str, object]], getattr(optimizer, "param_groups"))  # noqa: B009
    group = groups[0]
    if group.get("momentum", 0) and group.get("dampening", 0):
        return "sgd_with_dampening"
    if group.get("nesterov"):
        return "nesterov"
    return "heavy_ball" if group.get("momentum", 0) else "sgd"
