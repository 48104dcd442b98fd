"""How a step is made of the script's batches, for each kind of batch policy.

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


@dataclass(frozen=True)
class BatchMode:
    """A step equals that of one process with accumulation, as under ``constant:N`` and ``capped:N``.

    The subclasses say where the other policies differ.

    Attributes:
        batch_size: the samples in one of the loader's batches.
        script_accumulation: the batches that the script has asked to accumulate.
        growth: the fleet's, once it is open, if the batch grows.
        is_split: whether the present workers split the global batch, each in the script's own number of
            passes. It is still counted in the loader's batches, although a worker's have another size.
        has_worker_per_rank: whether each worker is one rank, with the script's own accumulation.
    """

    policy: BatchPolicy
    batch_size: int
    script_accumulation: int
    growth: BatchGrowth | None = None

    is_split: ClassVar[bool] = False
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

    def count_step_batches(self, workers: int) -> int:
        """Count the batches of a full step."""
        return self.count_batches(workers)

    def count_begun_steps(self, batches: int, reference_batches: int) -> int:
        """Count the reference steps by which an unfinished epoch has advanced the schedulers."""
        return math.ceil(batches / reference_batches)

    def count_busy_processes(self, shares: tuple[int, ...], workers: int) -> int:
        """Count DDP's processes that have a batch, if the workers have these numbers of batches."""
        return min(sum(shares), self.count_batches(workers) // self.accumulation)


class PerWorkerBatch(BatchMode):
    """Each worker adds the script's batch, as under DDP. This is ``proportional`` and ``advised``."""

    has_worker_per_rank = True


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

    def count_busy_processes(self, shares: tuple[int, ...], workers: int) -> int:
        return sum(map(bool, shares))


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

    def count_step_batches(self, workers: int) -> int:
        return self.step_accumulation

    def count_begun_steps(self, batches: int, reference_batches: int) -> int:
        # All of the smaller steps that make up a reference step have its rate.
        return batches // reference_batches


def is_per_worker(policy: BatchPolicy) -> bool:
    return policy.name in ("proportional", "advised")


def choose_mode(policy: BatchPolicy) -> type[BatchMode]:
    if isinstance(policy, Split):
        return SplitBatch
    if isinstance(policy, Growing):
        return GrowingBatch
    return PerWorkerBatch if is_per_worker(policy) else BatchMode
