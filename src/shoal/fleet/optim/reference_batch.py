"""Keep the default rule's reference batch at the one that the script's rate is for.

Nobody has asked for that rule, so it must answer only to the workers. A script that changes its own batch
has chosen the rate for it, and one that makes up for missing workers needs no other rate.

All inputs are equal on all workers, and a value is adopted only at a commit.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace


@dataclass(frozen=True, kw_only=True)
class ReferenceBatch:
    """The reference batch, and the step that it was last compared with.

    Attributes:
        samples: The global batch at which the rate is unscaled.
        workers, global_batch: Those of that step.
        awaited_workers: Up to this size, more workers raise the reference batch and not the rate.
        update_steps: The steps that a plain loop accumulates for an update, or 0 before the first.
        open_steps: Those since the last update.
        telling_updates: Those after a resume that can still show how the set-up has adapted to its size.
    """

    samples: int
    workers: int
    global_batch: int
    awaited_workers: int = 0
    update_steps: int = 0
    open_steps: int = 0
    telling_updates: int = 0

    @property
    def is_resumed(self) -> bool:
        return self.telling_updates > 0

    def after_resume(self) -> ReferenceBatch:
        """The first update may be short, since a resume can begin inside the script's new accumulation."""
        return replace(self, telling_updates=2)

    def at_step(
        self,
        workers: int,
        find_batch: Callable[[int], int],
        *,
        has_other_machines: bool,
        is_batch_known: bool,
    ) -> ReferenceBatch:
        """Return the value for a step.

        Args:
            find_batch: returns the global batch of a number of workers, as the script now sets it.
            is_batch_known: False if the script draws its own batches and has not given their size.
        """
        samples = self.samples
        global_batch = find_batch(workers)
        # A set-up that divides a total by the world size may lose a sample per worker.
        keeps_total = self.is_resumed and abs(global_batch - samples) < workers
        if self.is_resumed and not is_batch_known:
            samples = global_batch
        elif (own_batch := find_batch(self.workers)) != self.global_batch:
            samples = global_batch if keeps_total else samples * own_batch // self.global_batch
        if has_other_machines:  # Each has its own command, so a late one is part of the plan.
            samples = max(samples, global_batch)
        elif self.awaited_workers:
            samples = max(samples, find_batch(min(workers, self.awaited_workers)))
        return replace(self, samples=samples, workers=workers, global_batch=global_batch)

    def after_steps(self, steps: int, *, ends_update: bool) -> ReferenceBatch:
        """Return the value after a commit. A resumed script may accumulate more steps on fewer workers."""
        steps += self.open_steps
        if not ends_update:
            return replace(self, open_steps=steps)
        ended = replace(self, open_steps=0, telling_updates=max(0, self.telling_updates - 1))
        keeps_total = steps * self.global_batch == self.update_steps * self.samples
        if self.is_resumed and keeps_total:
            return replace(ended, samples=self.global_batch, update_steps=steps)
        return replace(ended, update_steps=self.update_steps or steps)
