"""The state of one attempt at a step, and the record that it leaves if it is committed."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from torch import Tensor

from shoal.fleet.step.collectives import StepCollectives
from shoal.fleet.step.device import Download
from shoal.fleet.step.exact import ExactGradients
from shoal.fleet.step.header import StepHeader
from shoal.fleet.step.loop_style import LoopStyle
from shoal.fleet.step.noise import NoiseMeter, StepPairMeter
from shoal.fleet.step.plan import StepPlan
from shoal.scaling.base import At


@dataclass(eq=False, slots=True, kw_only=True)
class StepAttempt:
    """What the parts of :class:`~shoal.fleet.step.executor.StepExecutor` share during one attempt.

    A failed step is tried again with a new one. The sums stay readable until the next attempt begins.

    Attributes:
        at: The step as the scaling rule sees it.
        first_step: The run's step count when the attempt began.
        deferred: The plans of the steps from ``first_step`` to the one before ``plan``.
        has_peers: Whether other processes take part in its all-reduce.
        flag_slots: The length of the world's part of the header.
        collectives: The script's own, if it has a process group.
        loss_factor: What the loss scale multiplies its losses by, or None unless the precision is ``"fp16"``.
        may_defer_loss: Whether backward may start before the host knows that the loss is finite.
        meter: Measures the gradient noise for the run's advice, in the few steps that do.
        exact: With ``deterministic=True``, the sums that replace those of the buckets.
        repeated: The gradients of an earlier attempt, which replace the backward pass.
        header: This worker's.
        device_loss: Its ``loss`` and ``nonfinite_losses``, while they stay on a GPU.
        loss_download: A copy of those, if the step needs nothing else from the GPU.
        is_launched: Whether this worker has sent its gradients and its header.
        defers_world_flags: Whether this worker keeps its planned membership changes out of the step.
        ignores_world_flags: Whether all workers put off the changes that the step announces.
        sums: The summed header. None before the all-reduce, and if the exchange has failed.
        is_reduced: Whether the gradients are the global mean, or None before that is known.
        has_different_data: Whether the workers' data checksums differ.
        bucket_norm: The norm of the scaled gradients, which shows an overflow.
        has_overflowed: Whether the scaled gradients are not finite, which skips the update.
        mean_square: The squared norm of the global gradient, before any clipping.
        noise: The result of ``meter``.
        unedited: Rank 0's gradients before the script's edits, if idle workers need those.
        update: A plain loop's own call of ``optimizer.step()``.
        awaits_update: See :class:`CommittedStep`.
    """

    plan: StepPlan
    at: At
    first_step: int
    deferred: list[StepPlan] = field(default_factory=list)
    style: LoopStyle
    has_peers: bool
    flag_slots: int
    collectives: StepCollectives | None
    loss_factor: float | None

    # The backward passes
    may_defer_loss: bool
    meter: NoiseMeter | StepPairMeter | None = None
    exact: ExactGradients | None = None
    repeated: dict[int, Tensor] | None = None
    header: StepHeader
    device_loss: Tensor | None = None
    loss_download: Download | None = None

    # The exchange
    is_launched: bool = False
    defers_world_flags: bool = False
    ignores_world_flags: bool = False
    sums: StepHeader | None = None
    is_reduced: bool | None = None
    has_different_data: bool = False
    bucket_norm: float = 0.0
    has_overflowed: bool = False
    mean_square: float = 0.0
    noise: dict[str, float] | None = None
    unedited: list[Tensor | None] | None = None

    # The update
    update: Callable[[], object] | None = None
    awaits_update: bool = False

    @property
    def samples(self) -> int:
        """Those of all workers in the latest step."""
        return self.plan.stop - self.plan.start

    @property
    def has_rank_zero(self) -> bool:
        return 0 in self.plan.membership.ranks

    @property
    def has_script_calls(self) -> bool:
        """Whether the script has made a collective of its own in this attempt."""
        return self.collectives is not None and self.collectives.calls > 0

    @property
    def summed_weight(self) -> float:
        assert self.sums is not None
        weight = self.sums.weight
        if self.plan.has_given_batches and math.isclose(weight, self.samples, rel_tol=1e-6):
            return float(self.samples)  # Equal weights are fractions, which the header has rounded.
        return weight

    @property
    def mean_loss(self) -> float:
        assert self.sums is not None
        weight = self.summed_weight
        return self.sums.loss / weight if weight else math.nan

    @property
    def do_all_workers_update(self) -> bool:
        """In a plain loop, only the workers that run the script's body call its optimizer."""
        if not self.style.is_plain:
            return True
        return self.update is not None and not self.plan.has_idle_workers

    def find_plain_scale(self, replica_size: int) -> float:
        """Return the factor that gives a plain loop's own gradients the magnitudes that they have in DDP.

        Its ``GradScaler`` then sees float16 overflow in the same steps. The exchange divides by it again.
        """
        if not self.style.is_plain:
            return 1.0
        return sum(self.plan.all_shares or self.plan.shares) / replica_size

    def end(self) -> None:
        """Free what is as large as the model."""
        self.is_launched = False
        self.exact = None
        self.unedited = None
        self.update = None
        self.repeated = None
        is_awaited_by_next_step = isinstance(self.meter, StepPairMeter) and self.meter.has_first
        if not is_awaited_by_next_step:
            self.meter = None


@dataclass(frozen=True)
class CommittedStep:
    """The record of a committed step. ``loss`` is a mean over ``weight`` units, and NaN without any.

    Attributes:
        deferred: The plans of the earlier steps that were committed together with it.
        is_accumulated: Whether a plain loop has kept its gradients, instead of making an update.
        awaits_update: Whether it has not even tried to. An update that its scaler skips is not awaited.
    """

    plan: StepPlan
    loss: float
    weight: float
    lr: float
    lr_target: float
    multiplier: float
    ramp_end: int | None
    parent_row: str
    noise: dict[str, float] | None = None
    deferred: tuple[StepPlan, ...] = ()
    is_accumulated: bool = False
    awaits_update: bool = False

    @property
    def start(self) -> int:
        """The first sample that the commit covers."""
        return (self.deferred[0] if self.deferred else self.plan).start


@dataclass(frozen=True)
class Contribution:
    """What one worker's only micro-batch has added to a step, for another attempt at it."""

    gradients: dict[int, Tensor]
    statistics: tuple[Tensor, Tensor] | None
    buffers: list[Tensor]
