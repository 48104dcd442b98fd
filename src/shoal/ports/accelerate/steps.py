"""Map the training loader's batches, ``backward`` and ``optimizer.step()`` to the fleet's steps."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

from torch import Tensor

from shoal.errors import UsageError
from shoal.fleet.script.caller import find_script_line
from shoal.fleet.training_step import StepState, TrainingStep
from shoal.ports.accelerate.collectives import (
    FleetAccelerator,
)
from shoal.ports.accelerate.manual_updates import ManualUpdates
from shoal.ports.accelerate.passes import LoaderPasses
from shoal.ports.accelerate.prepared import Prepared
from shoal.ports.accelerate.refusals import refuse
from shoal.ports.accelerate.run import AcceleratorRun


class TrainingSteps:
    """The script's place in its loop over the training loader.

    Attributes:
        step: The one whose batch the script holds.
        max_steps: The run's limit, unless its length is given in epochs.
        is_epoch_open: The next loop over the training loader trains.
        has_broken_out: The script has left this epoch's loop over it.
        accumulates: The script has called ``accumulate``.
        is_fast_forwarding: It has loaded a checkpoint of its own, and has not trained since.
    """

    def __init__(self, accelerator: FleetAccelerator, passes: LoaderPasses) -> None:
        self._accelerator = accelerator
        self._passes = passes
        self._run: AcceleratorRun | None = None
        self._prepared = Prepared()
        self._step_batches = 0
        self._scheduler_steps = 0
        self.step: TrainingStep | None = None
        self.max_steps: int | None = None
        self.is_epoch_open = False
        self.has_broken_out = False
        self.accumulates = False
        self.is_fast_forwarding = False

    def attach(self, run: AcceleratorRun, prepared: Prepared) -> None:
        self._run = run
        self._prepared = prepared

    def train(self, run: AcceleratorRun, skip_batches: int) -> Iterator[Any]:
        self.is_epoch_open = False
        self._passes.end_all()
        run.start()
        while step := run.fleet.begin_step(run.source):
            run.workers.follow()
            self.step = step
            self._step_batches = run.counter.step_batches
            self._scheduler_steps = 0
            if run.position.batches < skip_batches * self._accelerator.processes:
                for _ in step.micro_batches:
                    run.skip_on_all_workers(step)
                self.commit()
                continue
            if run.updates is not None:
                yield from self._train_manually(run, run.updates, step)
                continue
            for index, batch in enumerate(step.micro_batches):
                self._accelerator.sync_gradients = index == len(step) - 1
                yield from self._yield_batch(batch)
                if step.backward_calls == index and self.is_fast_forwarding:
                    # The script passes over the batches that its checkpoint has trained.
                    run.skip_on_all_workers(step)
                    self.commit()
                elif step.backward_calls == index:
                    raise UsageError(
                        "accelerator.backward() was not called for a batch of the training loader, which "
                        "is the first loader that prepare() got. Pass that one first. To resume in "
                        "the middle of an epoch, use accelerator.skip_first_batches()."
                    )
            if step.state is not StepState.ENDED:
                raise UsageError(
                    "optimizer.step() was not called for a batch. Call it for every batch, and to "
                    "accumulate gradients, pass gradient_accumulation_steps= to the Accelerator."
                )
        self.step = None
        self._accelerator.sync_gradients = True
        run.workers.follow()

    def _yield_batch(self, batch: Any) -> Iterator[Any]:
        try:
            yield batch
        except GeneratorExit:
            self.has_broken_out = True
            raise
        self._passes.end_all()

    def _train_manually(
        self, run: AcceleratorRun, updates: ManualUpdates, step: TrainingStep
    ) -> Iterator[Any]:
        """Commit after the loop's body, since any number of optimizer steps may come before that."""
        updates.begin(step)
        reference_steps = 1 if self.max_steps else run.preview_advance(self._step_batches)
        for index, batch in enumerate(step.micro_batches):
            self._accelerator.sync_gradients = index == len(step) - 1
            self._scheduler_steps = (
                run.counter.planned_workers * reference_steps * self._accelerator.sync_gradients
            )
            yield from self._yield_batch(batch)
            updates.end_batch(step)
        if updates.commit(step):
            run.advance(self._step_batches)

    def backward(
        self, loss: Tensor, kwargs: dict[str, Any], plain_backward: Callable[..., None]
    ) -> None:
        """``plain_backward`` is Accelerate's own, for a script that makes its updates itself."""
        if self.step is None or self._run is None:
            raise UsageError(
                "accelerator.backward() needs a batch of the training loader, inside `for epoch in "
                "accelerator.epochs(n):`. The training loader is the first that prepare() got."
            )
        self.is_fast_forwarding = False
        updates = self._run.updates
        has_used_output_model = self._passes.shows_output_model
        self._passes.end_all()
        refuse(
            {
                "starting a second prepared loader for a training batch under this sync rule": (
                    has_used_output_model,
                    "The model then has the weights for evaluation. Do not prepare that loader, and "
                    "shuffle it with another seed on each worker.",
                ),
                "arguments of accelerator.backward()": (
                    kwargs and not updates,
                    "Pass only the loss.",
                ),
                "gradient_accumulation_steps without accumulate()": (
                    self._accelerator.gradient_accumulation_steps > 1 and not self.accumulates,
                    "Put the loop's body in `with accelerator.accumulate(model):`.",
                ),
            }
        )
        if updates is not None:
            updates.record_loss(loss)
            size = self.step.plan.find_relative_size(self.step.backward_calls)
            plain_backward(loss if size == 1 else loss * size, **kwargs)
            if self._accelerator.sync_gradients:
                updates.average_gradients(self._run.workers)
            return
        # Accelerate divides by the full accumulation, also in an epoch's last and shorter step.
        run, step = self._run, self.step
        count, processes = run.count_shares(step)
        factor = math.ceil(count / processes) / run.mode.step_accumulation
        if self._prepared.custom and not self.accumulates and run.has_extra_passes(step):
            # Without accumulate(), the script has no reason to look at sync_gradients.
            run.interface.held_batch.warn(
                f"runs the loop's body at {find_script_line()}",
                "which may update its registered objects more often than without shoal",
            )
        step.backward(loss if factor == 1 else loss * factor, weight=run.weigh_next_batch(step))

    def commit(self) -> bool:
        """Update the model if the step's gradients are complete. Return whether that was skipped."""
        step, run = self.step, self._run
        if step is None or run is None or step.state is StepState.ENDED:
            raise UsageError(
                "Call optimizer.step() once for each batch, after accelerator.backward()."
            )
        if step.state is not StepState.REDUCED:
            return False
        loss_scale = run.fleet.loss_scale
        if not self._prepared.keeps_zeros:
            run.zeroed.clear()
        run.fill_gradients()  # It also notes this step's gradients, for a zero_grad() that follows.
        # Scripts count their steps by this flag, so it turns off if the step has to be repeated.
        self._accelerator.sync_gradients = step.commit()
        if not self._accelerator.sync_gradients:
            run.interface.undo_rest_of_step()  # Such as the update of a teacher.
            return True
        local_batches = run.counter.local_batches
        reference_steps = run.advance(self._step_batches)
        if run.fleet.loss_scale < loss_scale:
            return True
        if run.mode.growth is None:
            self._scheduler_steps = run.counter.planned_workers * (
                1 if self.max_steps else reference_steps
            )
        elif run.mode.growth.max_steps and self.max_steps:
            self._scheduler_steps = (
                run.counter.planned_workers * run.mode.growth.count_scheduler_steps()
            )
        else:  # As if each local batch had a process.
            limit = run.counter.planned_workers * (self.max_steps or math.inf)
            epochs = run.interface.session.length.max_epochs
            self._scheduler_steps = run.counter.count_local_steps(local_batches, limit, epochs)
        return False

    def stop_after_break(self) -> None:
        """End the run after a ``break``. Only a later call shows that no exception caused it."""
        if self.step is not None and self.has_broken_out and self._run is not None:
            step, self.step = self.step, None
            if self._run.updates is not None and self._accelerator.sync_gradients:
                self._run.updates.commit(step)
            elif step.state is StepState.REDUCED:
                step.commit()
            step.abort()
            self._run.fleet.stop()
            self._run.fleet.begin_step(self._run.source)
            self._run.workers.follow()

    def count_scheduler_steps(self) -> int:
        # Accelerate steps a scheduler once per process, also between epochs.
        if self.step is None:
            return (
                self._accelerator.processes
                if self._run is None
                else self._run.counter.planned_workers
            )
        if self.step.state is StepState.REDUCED and self._run and self._run.updates is None:
            raise UsageError(
                "scheduler.step() was called before optimizer.step(). shoal may have to repeat the "
                "step, so call the scheduler after the optimizer."
            )
        return self._scheduler_steps
