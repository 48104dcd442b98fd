"""Steps in which the script runs its own backward passes and optimizers, as for a GAN or L-BFGS.

As under DDP, a backward pass ends by averaging the gradients, and every worker then makes the same
updates. The fleet's step only moves the data position. If it is not committed, the updates are undone.
"""

from __future__ import annotations

import copy
import inspect
from collections.abc import Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from shoal.fleet.optim.combined import NoUpdate
from shoal.fleet.session import WorkerSession
from shoal.fleet.step.other_modules import average_gradients, list_gradients, load_gradients
from shoal.fleet.training_step import StepState, TrainingStep
from shoal.ports.accelerate.workers import Workers


def needs_closure(optimizer: Optimizer) -> bool:
    """Whether the optimizer evaluates the loss itself, as L-BFGS does."""
    closure = inspect.signature(optimizer.step).parameters.get("closure")
    return closure is not None and closure.default is closure.empty


class ManualUpdates:
    """Call :meth:`begin`, :meth:`end_batch` for each micro-batch, and :meth:`commit` in every step.

    Its state holds the optimizers, and the gradients, which a script may accumulate over several steps.
    """

    # The replica check compares the weights, which follow from this state.
    differs_by_worker = True

    def __init__(
        self, model: nn.Module, optimizers: Sequence[Optimizer], scaler: Any = None
    ) -> None:
        self.fleet_optimizer = NoUpdate(model, optimizers)
        self._parameters = list(model.parameters())
        self._model = model
        self._optimizers = optimizers
        self._parts: list[Any] = [*optimizers, *([] if scaler is None else [scaler])]
        self._loss: Tensor | None = None

    def attach(self, session: WorkerSession) -> None:
        """Take the place of the fleet's own gradients and optimizer state."""
        self._rollback = session.rollback
        session.executor.reducer.release()
        session.worker_state.register("trainer.updates", self, is_copied_each_step=False)

    def begin(self, step: TrainingStep) -> None:
        """Copy what a lost peer would make this worker undo."""
        self._loss = None
        if step.plan.membership.workers > 1:
            self._rollback.copy_all(on_device=True)

    def record_loss(self, loss: Tensor) -> None:
        """Add the loss of a backward pass to the one that the fleet reports for this batch."""
        loss = loss.detach().float().mean()
        self._loss = loss if self._loss is None else self._loss + loss

    def average_gradients(self, workers: Workers) -> None:
        if workers.can_gather:
            average_gradients(self._model, workers.average)

    def end_batch(self, step: TrainingStep) -> None:
        loss, self._loss = self._loss, None
        if loss is None:
            step.skip()
        else:
            step.backward(loss.clone().requires_grad_())

    def commit(self, step: TrainingStep) -> bool:
        """Return whether the step was committed. If not, the state is that of :meth:`begin`."""
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        if groups:
            self.fleet_optimizer.param_groups[0]["lr"] = float(groups[0].get("lr") or 0.0)
        if step.state is StepState.ACCUMULATING:
            self.end_batch(step)
        is_committed = step.commit()
        self._rollback.undo_repeat()
        return is_committed

    def state_dict(self) -> dict[str, Any]:
        gradients = list_gradients(self._parameters)
        return {"parts": [part.state_dict() for part in self._parts], "gradients": gradients}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        state_dict = copy.deepcopy(state_dict)  # An optimizer keeps the tensors that it loads.
        for part, state in zip(self._parts, state_dict["parts"], strict=True):
            part.load_state_dict(state)
        load_gradients(self._parameters, state_dict["gradients"])
