"""How a step is made of a framework's batches, for each kind of batch policy.

Every mode names the DDP run that its steps equal: its processes, and the batches that each accumulates.
"""

from __future__ import annotations

import math
import sys
from dataclasses import dataclass
from typing import ClassVar

from shoal.errors import UsageError
from shoal.fleet.batches.growth import BatchGrowth
from shoal.fleet.step.batch_policy import BatchPolicy, Growing, Split
from shoal.fleet.training_step import TrainingStep


@dataclass(frozen=True)
class BatchMode:
    """A step equals that of one process with accumulation, as under ``constant:N`` and ``capped:N``.

    The subclasses say where the other policies differ.

    Attributes:
        batch_size: the samples in one of the loader's batches.
        script_accumulation: the batches that the script has asked to accumulate.
        growth: the fleet's, once it is open, if the batch grows.
        is_held: whether every step has the samples of DDP on the planned workers.
        is_split: whether the present workers split the global batch, each in the script's own number of
            passes. It is still counted in the loader's batches, although a worker's have another size.
        shares_rank_batches: whether the workers train whole batches of DDP's ranks, in any number.
        has_worker_per_rank: whether each worker is one rank, with the script's own accumulation.
    """

    policy: BatchPolicy
    batch_size: int
    script_accumulation: int
    growth: BatchGrowth | None = None

    is_held: ClassVar[bool] = False
    is_split: ClassVar[bool] = False
    shares_rank_batches: ClassVar[bool] = False
    has_worker_per_rank: ClassVar[bool] = False

    @property
    def local_batch(self) -> int:
        return self.batch_size * self.script_accumulation

    @property
    def accumulation(self) -> int:
        """The batches that one process of the equal DDP run has in a step."""
        return self.count_batches(1)

    @property
    def step_accumulation(self) -> int:
        """The :attr:`accumulation` of the open step, if it is a full one."""
        return self.accumulation

    @property
    def has_steady_schedule(self) -> bool:
        """Whether equal steps advance the schedulers equally."""
        return True

    def check(self, planned_workers: int) -> None:
        """Refuse a global batch that the loader's batches cannot make up."""
        size = self.policy.global_batch(self.local_batch, sys.maxsize)
        if size % self.batch_size:
            raise UsageError(
                f"The batch_policy has a global batch of {size}. Make it a multiple of the batch size, "
                f"{self.batch_size}."
            )

    def count_batches(self, workers: int) -> int:
        """Count the batches in the global batch of that many workers."""
        return self.policy.global_batch(self.local_batch, workers) // self.batch_size

    def count_step_batches(self, workers: int, *, is_limited: bool) -> int:
        """Count the batches of a full step. A limit on an epoch applies to each worker, as in DDP."""
        return self.accumulation if is_limited else self.count_batches(workers)

    def limit_epoch(self, epoch_batches: float, limit: float) -> float:
        """Return an epoch's batches, if one worker may train only ``limit``."""
        return min(epoch_batches, math.ceil(limit / self.accumulation) * self.accumulation)

    def count_earlier_batches(self, steps: int, batches: int) -> int:
        """Count one process's share of an epoch's first ``steps``, which have had ``batches``."""
        return steps * self.accumulation

    def count_begun_steps(self, batches: int, reference_batches: int) -> int:
        """Count the reference steps by which an unfinished epoch has advanced the schedulers."""
        return math.ceil(batches / reference_batches)

    def count_limited_steps(self, reference_steps: int, most_steps: float) -> int:
        """Return how far the last step advances a scheduler in a run with a step limit.

        Args:
            most_steps: the reference steps that the run's epochs have.
        """
        return 1

    def count_processes(self, step_batches: int, workers: int) -> int:
        """Count the processes of a full DDP step with these batches."""
        return step_batches // self.accumulation

    def count_busy_processes(self, shares: tuple[int, ...], workers: int) -> int:
        """Count those that have a batch in a step in which the workers have these numbers of batches."""
        return min(sum(shares), self.count_processes(self.count_batches(workers), workers))

    def count_passes(self, step: TrainingStep, batches: int, processes: int) -> float:
        """Count the batches over which each of a step's processes averages its loss."""
        return batches / processes


class PerWorkerBatch(BatchMode):
    """Each worker adds the script's batch, as under DDP. This is ``proportional`` and ``advised``."""

    has_worker_per_rank = True


class HeldBatch(BatchMode):
    """A step is that of DDP on the planned workers, and the present ones share its batches."""

    is_held = True
    shares_rank_batches = True

    @property
    def accumulation(self) -> int:
        return self.script_accumulation


class SplitBatch(BatchMode):
    """The present workers are DDP's ranks, and their batches make up a fixed global batch."""

    is_split = True
    has_worker_per_rank = True

    @property
    def accumulation(self) -> int:
        return self.script_accumulation

    def check(self, planned_workers: int) -> None:
        size = self.policy.global_batch(self.local_batch, sys.maxsize)
        if size % self.local_batch:
            raise UsageError(
                f"split:{size} is no multiple of the script's batch size times its accumulation, "
                f"{self.local_batch}. Give that times the usual number of workers, as in "
                f"split:{self.local_batch * planned_workers}."
            )

    def count_processes(self, step_batches: int, workers: int) -> int:
        return workers

    def count_busy_processes(self, shares: tuple[int, ...], workers: int) -> int:
        return sum(map(bool, shares))

    def count_passes(self, step: TrainingStep, batches: int, processes: int) -> float:
        return max(step.plan.all_shares)


class HeldSplitBatch(SplitBatch):
    """A split batch whose samples are those of DDP on the planned workers."""

    is_held = True


class GrowingBatch(BatchMode):
    """One process whose accumulation doubles. :attr:`accumulation` is that of a final step."""

    @property
    def _growth(self) -> BatchGrowth:
        assert self.growth is not None, "The fleet is not open."
        return self.growth

    @property
    def step_accumulation(self) -> int:
        return self._growth.step_batch // self.batch_size

    @property
    def has_steady_schedule(self) -> bool:
        return not self._growth.max_steps

    def count_step_batches(self, workers: int, *, is_limited: bool) -> int:
        return self.step_accumulation

    def limit_epoch(self, epoch_batches: float, limit: float) -> float:
        return limit

    def count_earlier_batches(self, steps: int, batches: int) -> int:
        return batches

    def count_begun_steps(self, batches: int, reference_batches: int) -> int:
        # All of the smaller steps that make up a reference step have its rate.
        return batches // reference_batches

    def count_limited_steps(self, reference_steps: int, most_steps: float) -> int:
        """The scheduler gets as many steps as it would at the final batch: those of the nearer limit."""
        if (planned := self._growth.max_steps) is None:
            return reference_steps
        return self._growth.count_scheduler_steps(int(min(planned, most_steps)))


def is_per_worker(policy: BatchPolicy) -> bool:
    return policy.name in ("proportional", "advised")


def choose_mode(policy: BatchPolicy, *, is_held: bool) -> type[BatchMode]:
    if isinstance(policy, Split):
        return HeldSplitBatch if is_held else SplitBatch
    if is_held:
        return HeldBatch
    if isinstance(policy, Growing):
        return GrowingBatch
    return PerWorkerBatch if is_per_worker(policy) else BatchMode
