"""What a plain loop does in a step beside one averaged backward pass: accumulate, defer, update and retry.

Under ``no_sync()``, a plain loop *defers* a step: the run's position moves on without any message, and the
attempt continues with the next step's batch. One exchange then commits all those steps. If it fails, the
position returns to the first, since a lost worker's gradients of all of them are gone.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Protocol

from torch import Tensor

from shoal.fleet.optim.scaling import RateScaling
from shoal.fleet.state.progress import TrainingProgress
from shoal.fleet.step.attempt import Contribution, StepAttempt
from shoal.fleet.step.backward import BackwardPasses
from shoal.fleet.step.buffer_sync import BufferSync
from shoal.fleet.step.checksum import encode_checksum
from shoal.fleet.step.collectives import StepCollectives
from shoal.fleet.step.other_modules import OtherModules
from shoal.fleet.step.plan import StepPlan
from shoal.fleet.step.reducer import GradientReducer
from shoal.fleet.step.replica import Replica


class PlainLoopState(Protocol):
    """What a step needs to know of :class:`~shoal.fleet.plain_loop.loop.PlainLoop`, which is built later."""

    @property
    def has_scaler(self) -> bool:
        """Whether the script's own ``GradScaler`` skips gradients that are not finite."""
        ...

    @property
    def retains_graph(self) -> bool:
        """The ``retain_graph`` of the script's latest ``loss.backward()``."""
        ...

    @property
    def steps_without_update(self) -> int:
        """The run's steps in which the script has only accumulated."""
        ...

    def undo_manual_passes(self) -> None:
        """Called when a step is rolled back, and only the model's buffers have been restored so far."""
        ...


class PlainStep:
    """What depends on the loop being a plain one. The methods act on the executor's latest attempt.

    Args:
        needs_each_pass: Whether something reads the buckets after a pass, or communicates during one.
        shares_passes: Whether a forward pass involves other workers.

    Attributes:
        loop: None until the fleet has built it.
    """

    def __init__(
        self,
        *,
        find_attempt: Callable[[], StepAttempt],
        find_collectives: Callable[[], StepCollectives | None],
        find_nominal_batch: Callable[[], int],
        needs_each_pass: Callable[[], bool],
        shares_passes: bool,
        progress: TrainingProgress,
        passes: BackwardPasses,
        reducer: GradientReducer,
        replica: Replica,
        other_modules: OtherModules,
        buffers: BufferSync,
        scaling: RateScaling,
    ) -> None:
        self._find_attempt = find_attempt
        self._find_collectives = find_collectives
        self._find_nominal_batch = find_nominal_batch
        self._needs_each_pass = needs_each_pass
        self._shares_passes = shares_passes
        self._progress = progress
        self._passes = passes
        self._reducer = reducer
        self._replica = replica
        self._other_modules = other_modules
        self._buffers = buffers
        self._scaling = scaling
        self.loop: PlainLoopState | None = None

    @property
    def _attempt(self) -> StepAttempt:
        return self._find_attempt()

    @property
    def update_count(self) -> int:
        """The run's steps, without those in which a plain loop has only accumulated."""
        if self.loop is None:
            return self._progress.step
        return self._progress.step - self.loop.steps_without_update

    @property
    def retains_graph(self) -> bool:
        """As ``retain_graph`` of ``Tensor.backward``."""
        return self.loop is not None and self.loop.retains_graph

    @property
    def deferred(self) -> Sequence[StepPlan]:
        """The plans of the steps that the latest attempt has deferred."""
        return self._attempt.deferred

    @property
    def was_ended_early(self) -> bool:
        """Whether the summed header shows that some worker has called :meth:`end_early`."""
        sums = self._attempt.sums
        return sums is not None and sums.early_ends > 0

    @property
    def depends_on_peers(self) -> bool:
        """Whether this worker's part of the step has involved more than its own batch and the model."""
        return (
            self._attempt.has_script_calls
            or self._shares_passes
            or bool(self._other_modules.called)
        )

    @property
    def can_accumulate_locally(self) -> bool:
        """Whether :meth:`backward_locally` gives the result of averaging every pass."""
        return not (self._needs_each_pass() or self._other_modules.called)

    def find_default_weight(self, samples: int) -> float:
        """Return the weight of a micro-batch of ``samples``. A step's weights add up to its samples.

        A ported script's own ``loss.backward()`` keeps DDP's equal weights for a batch sampler's batches.
        """
        plan = self._attempt.plan
        is_ported = self._find_collectives() is not None and self._attempt.style.is_plain
        if is_ported and plan.has_given_batches:
            return (plan.stop - plan.start) / sum(plan.counted_shares or plan.all_shares)
        return samples

    def ignore_world_flags(self) -> None:
        """Put off the changes that the step announces. All workers must call it, before the commit.

        It delays neither a stop of the run nor an overdue leave.
        """
        self._attempt.ignores_world_flags = True

    def backward_locally(self, loss: Tensor, *, retains_graph: bool) -> None:
        """Add a gradient of this worker's only micro-batch to ``p.grad``, for the last pass to send."""
        ((start, stop),) = self._attempt.plan.micro_batches
        weight = self.find_default_weight(stop - start)
        self._passes.run_locally(self._attempt, loss, weight=weight, retains_graph=retains_graph)

    def sharded_pass(self, *, is_muted: bool) -> AbstractContextManager[None]:
        """Enclose a backward pass that the script runs itself; see :meth:`ShardedModel.backward_pass`."""
        return self._replica.backward_pass(self._attempt.plan.membership.workers, is_muted=is_muted)

    def continue_with(self, plan: StepPlan) -> None:
        """Defer the open step, and make ``plan`` the attempt's. The caller has moved the position."""
        attempt = self._attempt
        attempt.deferred.append(attempt.plan)
        attempt.plan = plan
        self._count_accumulated(plan.global_batch)
        # Workers that send their gradients after different steps must not commit.
        attempt.header.data_checksum = encode_checksum(plan.checksum + len(attempt.deferred))

    def end_early(self) -> None:
        """Declare that peers may defer further steps. If one does, the attempt is aborted for all."""
        self._attempt.header.early_ends = 1.0
        if (collectives := self._find_collectives()) is not None:
            collectives.leave()

    def plan_update(self, update: Callable[[], object], samples: int) -> None:
        """Let the commit call a plain loop's ``update``. Without one, it changes no weight.

        Args:
            samples: Those of the earlier steps whose gradients are part of this update.
        """
        attempt = self._attempt
        attempt.update = update
        if samples:
            attempt.at = replace(attempt.at, samples=max(0, attempt.at.samples - samples))
            self._count_accumulated(samples)

    def await_update(self) -> None:
        """Declare that a plain loop accumulates this step's gradients for a later update."""
        self._attempt.awaits_update = True

    def _count_accumulated(self, samples: int) -> None:
        """Add the samples of other steps in the same update to the batch that the scaling rule sees."""
        if self._scaling.sees_accumulation:
            at = self._attempt.at
            # Under a sync rule, ``samples`` are those of all workers, and the rule sees only this update's.
            samples = samples * self._find_nominal_batch() // self._attempt.plan.global_batch
            self._attempt.at = replace(at, global_batch=at.global_batch + samples)

    def take_contribution(self) -> Contribution:
        """Return this worker's part of a failed step, for which the reducer has kept its own gradients."""
        gradients = self._reducer.own_gradients
        assert gradients is not None
        return Contribution(
            gradients, self._buffers.statistics.read_update(), self._buffers.others.copy_values()
        )

    def repeat_contribution(self, contribution: Contribution) -> None:
        """Make the next backward pass add an earlier attempt's results instead of computing any."""
        self._attempt.repeated = contribution.gradients
        self._attempt.meter = None
        self._reducer.own_gradients = {}
        self._buffers.statistics.repeated = contribution.statistics
        self._buffers.others.load_values(contribution.buffers)
