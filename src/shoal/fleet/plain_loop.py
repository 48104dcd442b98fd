"""Train with the script's own ``loss.backward()`` and ``optimizer.step()``.

A fleet becomes *plain* at the first ``Tensor.backward`` that reaches its model before any ``fleet.backward``.
That fact is part of the run's state, so a joiner or a resumed run knows it before its first batch.

Each batch is one step of the fleet. As under DDP, ``backward()`` returns with the mean gradient added to
``p.grad``. The step is committed in ``optimizer.step()``, or without an update if the script accumulates or its
scaler skips. Accumulated gradients are therefore equal on all workers, and are carried as the weights are.

A batch is *void* if its step has failed, or if another micro-batch of its step follows. The script cannot know
that, so its ``optimizer.step()`` does nothing, and the rest of its loop body is undone. Only then is the
state copied.
"""

from __future__ import annotations

import functools
import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from types import MethodType
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from shoal.compat.patches import Patch, Undo
from shoal.compat.torch_internals import SCHEDULER_MARK
from shoal.errors import UsageError
from shoal.fleet.loop import TrainingLoop
from shoal.fleet.step.combined import split
from shoal.fleet.step.device import walk_graph
from shoal.fleet.training_step import StepState, TrainingStep
from shoal.scaling import Unscaled

_log = logging.getLogger(__name__)

PLAIN_CALLS = Patch(
    "`Tensor.backward`, and `GradScaler.scale` and `update`",
    active="from a fleet's first batch to its first `fleet.backward`, or else to `fleet.close()`",
    purpose="A plain backward pass averages the gradients, and the loss scale is part of the run's state.",
)
PLAIN_STEP = Patch(
    "The optimizer's `step`",
    active="from the first plain `loss.backward()` to `fleet.close()`",
    purpose="It commits the step, or does nothing if the step will be retried.",
)

REGISTERED_NAME = "plain loop"
_SEARCH_DEPTH = 3
_thread = threading.local()  # `loop` is the PlainLoop whose batch the thread's script holds.
_users: set[PlainLoop] = set()  # those that need PLAIN_CALLS
_lock = threading.Lock()


@dataclass
class _Counts:
    """What a scaling rule needs to see updates instead of batches.

    Attributes:
        extra_steps: the steps without an update.
        pending_samples: the global batches of the earlier steps that ``p.grad`` holds.
        factors: those of the schedule and the scaling rule in the last step.
    """

    extra_steps: int = 0
    pending_samples: int = 0
    factors: Sequence[float] = (1.0, 1.0)


class PlainLoop:
    """Call :meth:`begin_batch` before the script gets a batch, and in a plain loop :meth:`end_batch` after."""

    differs_by_worker = True  # The replica check compares the weights, which follow from this.

    def __init__(self, loop: TrainingLoop) -> None:
        self._loop = loop
        self._session = loop.session
        self._executor = loop.session.executor
        self._parameters = self._executor.reducer.parameters
        self.is_active = False
        self.is_ruled_out = False
        self._counts = _Counts()
        self._scaler: GradScaler | None = None
        self._scaler_state: dict[str, Any] = {}  # loaded before this worker's first scale()
        self._unscaled_loss: Any = None
        self._has_backward = False
        self._void_step: int | None = None
        self._is_in_backward = False
        self._is_updating = False
        self._has_warned = False
        self._undo: list[Undo] = []
        self._session.on_state_loaded.append(self._follow_state)

    def _follow_state(self) -> None:
        if self._session.replica.has_unclaimed(REGISTERED_NAME):
            self._activate()

    def _activate(self) -> None:
        if self.is_active:
            return
        if self._session.rounds is not None:
            _refuse("under a sync rule or with --groups", "or use sync=AllReduce()")
        if self._executor.loss_scale is not None:
            _refuse('with precision="fp16"', "or use the script's own autocast and GradScaler")
        self.is_active = True
        self._executor.reducer.keeps_gradients = True
        self._session.replica.register(REGISTERED_NAME, self)
        for optimizer in split(self._executor.optimizer):
            self._undo.append(PLAIN_STEP.set(optimizer, "step", self._wrap_step(optimizer)))

    def _wrap_step(self, optimizer: Optimizer) -> MethodType:
        original = optimizer.step

        # A scheduler needs a method. GradScaler reads its signature.
        @functools.wraps(type(optimizer).step, updated=())
        def step(_: Optimizer, *args: Any, **kwargs: Any) -> Any:
            return self._update(functools.partial(original, *args, **kwargs))

        if hasattr(original, SCHEDULER_MARK):
            vars(step)[SCHEDULER_MARK] = True
        return MethodType(step, optimizer)

    def rule_out(self, call: str) -> None:
        """Note that the script calls ``fleet.backward`` or ``fleet.step``."""
        if self.is_active:
            raise UsageError(
                f"fleet.{call}() was called in a run that trains with loss.backward(). Use either "
                "loss.backward() and optimizer.step(), or fleet.backward(loss) and fleet.step()."
            )
        if not self.is_ruled_out:
            self.is_ruled_out = True
            self.close()

    def close(self) -> None:
        self._unscaled_loss = None
        with _lock:
            _users.discard(self)
            if not _users:
                PLAIN_CALLS.undo()
        if getattr(_thread, "loop", None) is self:
            _thread.loop = None
        for undo in self._undo:
            undo()

    def begin_batch(self) -> None:
        self._has_backward = False
        self._void_step = None
        if not self.is_ruled_out:
            with _lock:
                if not _users:
                    _replace_calls()
                _users.add(self)
            _thread.loop = self

    def end_batch(self) -> None:
        """Skip a batch without a backward pass, and commit a step that the script did not update in."""
        if (step := self._open_step) is None:
            return
        if not self._has_backward:
            self._executor.reducer.set_aside()
            step.skip()
            if step.state is StepState.ACCUMULATING:
                self._executor.reducer.put_back()
                return
            if self._executor.wait() and self._executor.summed_weight:
                raise UsageError(
                    "loss.backward() was not called for a batch that other workers or micro-batches "
                    "trained. Skip a batch on all workers or on none, as under DDP."
                )
            self._executor.reducer.put_back()
        if self._is_void:
            self._loop.undo_repeat()
            self._executor.rates.rewind(self._session.progress.completed_epochs)
        if step.state is StepState.REDUCED and not self._commit(step) and not self._is_void:
            _log.warning(
                "Step %d failed after its gradients were averaged, so the code after loss.backward() "
                "runs twice for its batch.",
                self._session.progress.step,
            )

    @property
    def _open_step(self) -> TrainingStep | None:
        step = self._loop.step
        return None if step is None or step.state is StepState.ENDED else step

    @property
    def _is_void(self) -> bool:
        """A worker that is healed in the loop body has its peers' committed step from then on."""
        return self._loop.step is not None and self._void_step == self._session.progress.step

    def _make_void(self, gradients: list[Tensor | None]) -> None:
        """Copy the state before this batch, and leave the script ``gradients`` to work on."""
        executor = self._executor
        self._void_step = self._session.progress.step
        executor.reducer.put_back()
        self._loop.copy_for_undo()
        executor.rates.hold(self._session.progress.completed_epochs)
        self._set_gradients(gradients)

    def _set_gradients(self, gradients: list[Tensor | None]) -> None:
        for parameter, gradient in zip(self._parameters, gradients, strict=True):
            parameter.grad = gradient

    # The script's calls

    def backward(
        self,
        loss: Tensor,
        gradient: Tensor | None = None,
        retain_graph: bool | None = None,
        create_graph: bool = False,
        inputs: Any = None,
    ) -> bool:
        """Run a backward pass that reaches the model, and return whether it is one."""
        if self._is_in_backward:
            return False
        hooked = (self._parameters[i] for i in self._executor.reducer.layout)
        trained = {parameter for parameter in hooked if parameter.requires_grad}
        if inputs is not None or not any(
            getattr(node, "variable", None) in trained for node in walk_graph(loss)
        ):
            return False  # The reducer's hooks refuse it if it writes a trained gradient after all.
        if (step := self._open_step) is None or self._has_backward:
            raise UsageError(
                "loss.backward() was called twice for one batch, or outside the loop over the batches. "
                'Add the losses and call it once, or see "SAM" and "GANs" in the porting guide.'
            )
        if create_graph:
            raise UsageError(
                "loss.backward(create_graph=True) cannot be averaged over workers. Take the "
                "differentiable gradient with torch.autograd.grad."
            )
        self._activate()
        self._check_step(step)
        self._has_backward = True
        executor = self._executor
        if not executor.reducer.set_aside():
            self._counts.pending_samples = 0
        loss = (loss if gradient is None else (loss * gradient).sum()).reshape(()).clone()
        if self._scaler is not None and isinstance(self._unscaled_loss, Tensor):
            # This changes only the reported loss. The scaler deals with one that is not finite.
            loss.detach().copy_(self._unscaled_loss.detach().mean().nan_to_num(0.0, 0.0, 0.0))
        self._unscaled_loss = None
        self._is_in_backward = True
        executor.retains_graph = bool(retain_graph)
        try:
            step.backward(loss)
        finally:
            self._is_in_backward = False
        if step.state is StepState.REDUCED and executor.wait():
            executor.reducer.add_kept()
            return True
        if step.state is StepState.REDUCED:
            executor.restore_buffers()
        self._make_void(executor.reducer.clone_gradients())
        return True

    def _check_step(self, step: TrainingStep) -> None:
        assert self._session.source is not None
        batching = self._session.source.batching
        executor = self._executor
        if batching.micro_batch != batching.local_batch:
            _refuse("with a local_batch of several micro-batches", "or let the script accumulate")
        if executor.rule.needs_noise and self._scaler is not None:
            _refuse(f"with a GradScaler and the {executor.rule.name} rule", "or use another rule")
        executor.measures_noise &= self._scaler is None
        if len(step) > 1 and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "This worker has %d micro-batches per step. After all but the last, shoal undoes the code "
                "that follows loss.backward() from a copy of the state, which is slow. fleet.backward and "
                "fleet.step need no copy.",
                len(step),
            )

    def note_scaler(self, scaler: GradScaler, loss: Any) -> None:
        if self._open_step is None:
            return
        if self._scaler is not scaler:
            if self._scaler is not None and self.is_active:
                _refuse("with a second GradScaler", "or create one scaler before the loop")
            self._scaler = scaler
            if self._scaler_state:
                scaler.load_state_dict(self._scaler_state)
        self._unscaled_loss = loss

    def end_scaled_step(self, scaler: GradScaler) -> None:
        """Commit a step whose update the scaler has skipped, before the script's state moves on."""
        if scaler is self._scaler:
            self.end_step()
            self._counts.pending_samples = 0

    def end_step(self, update: Callable[[], object] | None = None) -> None:
        """End a step that has had its last backward pass, in the middle of the loop body."""
        step = self._open_step
        if step is None or step.state is not StepState.REDUCED or not self._has_backward:
            return
        gradients = [parameter.grad for parameter in self._parameters]
        if self._commit(step, update):
            return
        if self._is_void:
            self._set_gradients(gradients)
        else:
            self._make_void([None if g is None else g.clone() for g in gradients])

    def _update(self, update: Callable[[], Any]) -> Any:
        """Replace ``optimizer.step()``."""
        if self._is_updating:
            return update()
        if self._is_void:
            return self.end_step()
        step = self._open_step
        if step is not None and not self._has_backward:
            raise UsageError(
                "optimizer.step() was called before this batch's loss.backward(). Call it afterwards, "
                "and without a closure that computes the gradient."
            )
        results: list[Any] = []
        evaluation = self._session.replica.evaluation
        calls = evaluation.calls
        self._is_updating = True
        try:
            run = self._update_again if step is None else self.end_step
            run(lambda: results.append(update()))
        finally:
            self._is_updating = False
        if evaluation.calls != calls:  # They ran outside the step, so split state was not shared.
            _refuse(
                "with collectives in optimizer.step(), unless it is a batch's first and every worker "
                "has that batch",
                "or step that optimizer first and pass drop_last=True",
            )
        return results[0] if results else None

    def _update_again(self, update: Callable[[], object]) -> None:
        """Step a second optimizer, or apply an epoch's last gradients. All workers have the same."""
        counts = self._counts
        if counts.pending_samples and self._executor.rule != Unscaled():
            _refuse(
                "with a scaling rule and an optimizer.step() after its batch has ended",
                "or update before the next batch, evaluation or gather",
            )
        factor, multiplier = counts.factors
        self._executor.managed_optimizer.step(factor, multiplier, momentum_factor=1.0, run=update)
        counts.pending_samples = 0

    def _commit(self, step: TrainingStep, update: Callable[[], object] | None = None) -> bool:
        executor = self._executor
        counts = self._counts
        if update is not None:
            if counts.pending_samples and (executor.rule.needs_noise or executor.rates.clock):
                _refuse(
                    "with the script's own accumulation, and scheduler= or a rule that measures noise",
                    "and accumulate with local_batch=",
                )
            executor.plan_update(update, counts.extra_steps, counts.pending_samples)
        if not step.commit():
            return False
        if update is None:
            counts.extra_steps += 1
            counts.pending_samples += step.plan.global_batch if self._has_backward else 0
        else:
            counts.pending_samples = 0
        counts.factors = executor.factors
        return True

    # State

    def carried_objects(self) -> list[Any]:
        return [self._scaler]

    def state_dict(self) -> dict[str, Any]:
        return {
            "gradients": [None if p.grad is None else p.grad.detach() for p in self._parameters],
            "scaler": self._scaler_state if self._scaler is None else self._scaler.state_dict(),
            "counts": asdict(self._counts),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for parameter, saved in zip(self._parameters, state_dict["gradients"], strict=True):
            if saved is None or saved.is_sparse:
                parameter.grad = saved if saved is None else saved.to(parameter, copy=True)
            else:
                parameter.grad = torch.empty_like(parameter).copy_(saved)
        self._scaler_state = dict(state_dict["scaler"])
        if self._scaler is None and self._scaler_state:
            # The script may read or save its scaler before this worker's first batch.
            script = self._executor.rates.script
            objects = script.reach(script.list_values(), _SEARCH_DEPTH)
            found = [o for o in objects if issubclass(type(o), GradScaler) and o.is_enabled()]
            self._scaler = found[0] if len(found) == 1 else None
        if self._scaler is not None and self._scaler_state:
            self._scaler.load_state_dict(self._scaler_state)
        self._counts = _Counts(**state_dict["counts"])


def _refuse(where: str, alternative: str) -> NoReturn:
    raise UsageError(
        f"A plain loss.backward() does not work {where}. Call fleet.backward(loss) and fleet.step() "
        f"instead, {alternative}."
    )


def _replace_calls() -> None:
    originals: Any = Tensor.backward, GradScaler.scale, GradScaler.update
    run_backward, run_scale, run_update = originals

    @functools.wraps(run_backward)
    def backward(loss: Tensor, *args: Any, **kwargs: Any) -> None:
        loop = getattr(_thread, "loop", None)
        if loop is None or not loop.backward(loss, *args, **kwargs):
            run_backward(loss, *args, **kwargs)

    @functools.wraps(run_scale)
    def scale(scaler: GradScaler, outputs: Any) -> Any:
        if (loop := getattr(_thread, "loop", None)) is not None and scaler.is_enabled():
            loop.note_scaler(scaler, outputs)
        return run_scale(scaler, outputs)

    @functools.wraps(run_update)
    def update(scaler: GradScaler, *args: Any, **kwargs: Any) -> None:
        if (loop := getattr(_thread, "loop", None)) is not None:
            loop.end_scaled_step(scaler)
        run_update(scaler, *args, **kwargs)

    PLAIN_CALLS.set(Tensor, "backward", backward)
    PLAIN_CALLS.set(GradScaler, "scale", scale)
    PLAIN_CALLS.set(GradScaler, "update", update)
