"""Find out whether another accumulation can stand in for another size, before and during a ``fit``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from shoal._support.worker_env import worker_env
from shoal.trainers.lightning import plan as plans
from shoal.trainers.lightning.means import explain_rank_scores, list_gathered_scores
from shoal.trainers.objects import ScriptObjects
from shoal.trainers.training import RestartedTraining

_WATCH_EVERY_STEPS = 100
_OTHER_ACCUMULATION = "A callback changes the accumulation."
_CHANGES_PER_BATCH = (
    "The script changes weights or rates in every batch, and not only in an update."
)
_OTHER_SCHEDULE = "The script computes its schedule from the world size."


class SizeChecks:
    """A training that needs its first size keeps it, or exits to get it.

    Attributes:
        gathered: The scores that the last validation has gathered from all ranks.
    """

    def __init__(self, trainer: Any, training: RestartedTraining[plans.Plan]) -> None:
        self._trainer = trainer
        self._training = training
        self._peers = training.peers
        self._plan = training.plan
        self._progress = training.progress
        self._recovery = training.recovery
        self.gathered: list[str] = training.saved.point.common["gathered"] if training.saved else []

    def check_training(self) -> None:
        trainer, plan = self._trainer, self._plan
        reason = plans.explain_fixed_size(trainer) or explain_rank_scores(trainer, self.gathered)
        if self._training.is_sharded and worker_env.replica_size <= 1:
            reason = "The optimizer divides its state among the ranks."
        schedule = plans.sample_schedule(trainer)
        if plan.schedule is None:
            plan.schedule = schedule
            plan.local_batch = plans.read_batch_size(trainer.fit_loop._combined_loader.flattened[0])
        elif plan.schedule != schedule:
            self._training.refuse_size(_OTHER_SCHEDULE)
        self._training.accept_size(reason)

    def check_step(self) -> None:
        trainer, plan = self._trainer, self._plan
        if trainer.accumulate_grad_batches * self._peers.size != self._progress.batches:
            if self._peers.size != plan.size:
                self._recovery.save(is_on_all_disks=True)
                self._training.refuse_size(_OTHER_ACCUMULATION)
            self._training.keep_size(_OTHER_ACCUMULATION)
        if reason := not plan.size_reason and explain_rank_scores(trainer, self.gathered):
            self._training.keep_size(reason)

    @contextmanager
    def watching_accumulation(self, objects: ScriptObjects) -> Iterator[None]:
        """What a batch changes without an update, another accumulation would change more or less often."""
        trainer, is_resized = self._trainer, self._peers.size != self._plan.size
        number = trainer.fit_loop.epoch_loop.batch_progress.current.ready + 1
        accumulates = number % trainer.accumulate_grad_batches != 0
        is_watched = self._training.is_first_step or trainer.global_step % _WATCH_EVERY_STEPS == 0
        if self._plan.size_reason or not (accumulates and is_watched):
            yield
            return
        steps, before = trainer.global_step, plans.sample_trained(trainer, objects)
        yield
        if steps == trainer.global_step and before != plans.sample_trained(trainer, objects):
            # The checkpoint is from before the first step.
            if is_resized and self._training.is_first_step:
                self._training.refuse_size(_CHANGES_PER_BATCH)
            self._training.keep_size(_CHANGES_PER_BATCH)

    def end_validation(self, end: Callable[[], Any]) -> Any:
        outputs = end()
        if self._peers.size > 1:
            self.gathered = list_gathered_scores(self._trainer, self._peers)
        return outputs
