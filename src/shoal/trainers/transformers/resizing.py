"""Give a ``Trainer`` the accumulation and the loader with which it takes the steps of its first size."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from shoal._support.worker_env import worker_env
from shoal.frameworks.attributes import patching
from shoal.trainers.readings import set_batch_sampler
from shoal.trainers.training import RestartedTraining
from shoal.trainers.transformers import arguments, batches, evaluation
from shoal.trainers.transformers import plan as plans
from shoal.trainers.transformers import state as states


class FirstSizeSteps:
    """Call :meth:`fit_to_size` before ``train``.

    Attributes:
        first_batches: The training loader's batch sampler, if that has been replaced.
    """

    def __init__(self, trainer: Any, training: RestartedTraining[plans.Plan]) -> None:
        self._trainer = trainer
        self._training = training
        self._peers = training.peers
        self._stack = training.stack
        self._plan = training.plan
        self._options = training.options
        self._progress = training.progress
        self.first_batches: batches.FirstSizeBatches | batches.OwnSamplerBatches | None = None

    def fit_to_size(self) -> None:
        trainer, plan, size = self._trainer, self._plan, self._peers.size
        reason = plans.explain_fixed_size(trainer, has_replicas=worker_env.is_sharded_run)
        self._training.accept_size(reason)
        if size == plan.size and not (
            self._options.changes_batch or self._progress.has_other_batches
        ):
            return
        vars(trainer.args).update(plan.arguments)  # The script may save them after its training.
        accumulation = self._progress.batches // size
        self._stack.enter_context(arguments.accumulating(trainer.args, accumulation))
        self._stack.enter_context(
            patching(trainer, _train_batch_size=trainer.args.train_batch_size)
        )
        if size != plan.size or not plan.size_reason:
            self._training.wrap(trainer, "get_train_dataloader", self._make_first_loader)
        if size != plan.size:
            arguments.save_first_size(plan.size)
            evaluation.keep_first_losses(plan.size)

    def _make_first_loader(self, make_loader: Callable[[], Any], *more: Any, **named: Any) -> Any:
        if more or named:  # as the batches that a tool's own resume skips
            self._training.refuse_size(batches.OWN_LOADER)
        args, plan, peers = self._trainer.args, self._plan, self._peers
        with ExitStack() as stack:
            if args.train_sampling_strategy == "group_by_length":  # It sorts one rank's step.
                first = plan.batches // plan.size
                stack.enter_context(patching(args, gradient_accumulation_steps=first))
            loader = make_loader()
        if (whole := batches.find_whole_sampler(loader, peers.size)) is not None:
            is_even = self._trainer.accelerator.even_batches
            self.first_batches = batches.FirstSizeBatches(
                whole, plan.size, self._progress.batches, peers.size, peers.rank, is_even=is_even
            )
        elif batches.has_own_sampler(loader) and peers.size != plan.size:
            self.first_batches = self._repeat_own_samplers(make_loader, loader)
            vars(loader)["sampler"] = self.first_batches  # A callback may call its `set_epoch`.
        if self.first_batches is not None:
            set_batch_sampler(loader, self.first_batches)
        return loader

    def _repeat_own_samplers(self, make_loader: Callable[[], Any], loader: Any) -> Any:
        plan, peers = self._plan, self._peers
        as_rank = functools.partial(states.as_rank, self._trainer, size=plan.size)
        parts = make_loader, as_rank, plan.size, self._progress.batches, peers.size, peers.rank
        try:
            if batches.OwnSamplerBatches(*parts).divide_as(loader, self._trainer):
                return batches.OwnSamplerBatches(*parts)
        except Exception as error:  # as from a collective
            self._training.refuse_size(
                f"{batches.OWN_LOADER} For another rank it raises {error!r}."
            )
        self._training.refuse_size(batches.OWN_LOADER)
