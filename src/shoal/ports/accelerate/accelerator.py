"""The ``Accelerator`` whose training loader takes its steps from the fleet."""

from __future__ import annotations

import json
import logging
import math
import shutil
import sys
import zlib
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from fractions import Fraction
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakSet

import accelerate.accelerator
from accelerate.data_loader import DataLoaderShard
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.scheduler import AcceleratedScheduler
from accelerate.utils import SCALER_NAME, DistributedType
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from shoal._support import private_names
from shoal._support.dtensors import is_sharded
from shoal._support.patches import Patch
from shoal._support.trees import walk
from shoal._support.worker_env import worker_env
from shoal.distributed.control.overrides import RunOverrides
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.errors import UsageError
from shoal.fleet.adapter_interface import AdapterInterface
from shoal.fleet.fleet import Fleet
from shoal.fleet.script.caller import find_script_line
from shoal.fleet.state.packing import PackedState, capture_files, extracted, read_files
from shoal.fleet.state.parts import Stateful
from shoal.fleet.training_step import StepState, TrainingStep
from shoal.frameworks.attributes import patching
from shoal.frameworks.start import count_start_workers, is_first_worker, may_join_a_run
from shoal.ports.accelerate.collectives import (
    FleetAccelerator,
    concatenate_gathered,
    redirect_functions,
)
from shoal.ports.accelerate.evaluation import EvaluationRounds
from shoal.ports.accelerate.manual_updates import ManualUpdates, needs_closure
from shoal.ports.accelerate.models import align_mapped_weights, join_modules, keeping_weights
from shoal.ports.accelerate.partial_state import report_ranks
from shoal.ports.accelerate.rank_entries import SaveHooks
from shoal.ports.accelerate.refusals import refuse
from shoal.ports.accelerate.run import AcceleratorRun, close_unless_sharded
from shoal.ports.accelerate.schedules import convert_lambdas, is_ambiguous
from shoal.ports.accelerate.sharding.model import (
    end_evaluation,
    shard_model,
    shard_optimizer,
    sharded_by_adapter,
)
from shoal.ports.accelerate.sharding.unsharding import unshard
from shoal.ports.accelerate.sharding.whole_state import (
    needs_gather,
    showing_ties,
    write_gathered,
    write_unsharded,
)
from shoal.ports.accelerate.workers import Workers

_log = logging.getLogger(__name__)


private_names.ACCELERATE.check()
# A script may use its ranks and accelerate.utils before it creates its Accelerator.
redirect_functions()
report_ranks()

_ZERO_GRAD = Patch(
    "`torch.nn.Module.zero_grad`",
    active="From the first use of an `Accelerator`'s fleet on",
    purpose="Notes `set_to_none=False`, since the fleet clears the gradients before that call.",
)
# Save hooks usually write the trained weights. For more than this, not every worker should do that.
_MAX_COMPARED_BYTES = 2**26
_SAVE_CALL = (
    "accelerator.save(state, path), or model.save_pretrained(directory, "
    "is_main_process=accelerator.is_main_process, state_dict=accelerator.get_state_dict(model))"
)
_plain_zero_grad = nn.Module.zero_grad
_keeping_zeros: WeakSet[nn.Module] = WeakSet()


def _zero_grad(module: nn.Module, set_to_none: bool = True) -> None:
    (_keeping_zeros.discard if set_to_none else _keeping_zeros.add)(module)
    _plain_zero_grad(module, set_to_none)


class Accelerator(FleetAccelerator):
    """An ``accelerate.Accelerator`` for the workers of ``shoal run``, or for one process.

    Prepare the training loader before any other, and loop over ``epochs`` instead of ``range``. Each
    training batch needs ``backward`` and ``optimizer.step()``. Accumulate with ``accumulate``, and step
    a scheduler after the optimizer.

    Args:
        shoal: passed to :func:`shoal.init`, such as ``{"batch_policy": "constant:64"}``. Under
            ``--replica-size``, its entry ``shard_layers`` has the classes of the layers whose weights are
            gathered one at a time, or their names. The default is the model's repeated blocks.

    Note:
        - ``num_processes`` and a prepared loader's length are those of DDP on the workers that the
          launcher started with, so that a script plans the same schedule. After a resize or a resume
          at another size, the schedule keeps its length and advances with the data.
        - A ``break`` ends the run.
        - ``save_state``, ``save_model`` and ``save`` write on the primary.
        - During training, the other prepared loaders are divided between the workers. Every worker
          reads the whole loader outside training, and if it has a stream or a custom sampler.
        - In ``zip(train_loader, other)``, put the training loader first. A joiner reads ``other`` from
          its beginning.
        - Inside an epoch of a sync rule, collectives cover only this worker.
    """

    def __init__(self, *args: Any, shoal: dict[str, Any] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        refuse(
            {
                f"Accelerate's {self.distributed_type.value} mode": (
                    self.distributed_type != DistributedType.NO,
                    "Start the script with `shoal run`, and remove DeepSpeed and FSDP plugins. "
                    "To shard the model, add --replica-size K.",
                ),
                "split_batches": (self.split_batches, 'Pass shoal={"batch_policy": "split:N"}.'),
            }
        )
        self.processes = count_start_workers()
        redirect_functions(self)
        self._prepared = _Prepared()
        self._save_hooks: Mapping[int, Callable[..., None]] = {}
        self._load_hooks: Mapping[int, Callable[..., None]] = {}
        self._options = dict(shoal or {})
        self._shard_layers = self._options.pop("shard_layers", None)
        self._train_loader: PreparedLoader | None = None
        self._run: AcceleratorRun | None = None
        self._epochs: Generator[None] | None = None
        self._last_epoch: int | None = None
        self._max_steps: int | None = None
        self._is_epoch_open = False
        self._has_broken_out = False
        self._step: TrainingStep | None = None
        self._step_batches = 0
        self._scheduler_steps = 0
        self._accumulates = False
        self._rounds: EvaluationRounds | None = None
        self._open_passes: list[_Pass] = []
        self._last_rank = max(self.processes - 1, self.rank)
        self._tracker_settings: list[Any] | None = None
        self._missing_checkpoint: object = None
        self._loaded_checkpoint: Path | None = None
        self._has_left_epochs = False
        self._while_whole = ExitStack()
        self._is_fast_forwarding = False

    @property
    def num_processes(self) -> int:  # pyright: ignore[reportIncompatibleMethodOverride]
        """That of the start. In a split batch it is the present number, by which a loss may be scaled."""
        if self._step is not None and self._run is not None and self._run.mode.is_split:
            return self._run.count_shares(self._step)[1]
        return self.processes

    @property
    def is_last_process(self) -> bool:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self.rank == self._last_rank

    def on_last_process(self, function: Callable[..., Any]) -> Callable[..., Any]:
        return self._run_if(lambda: self.is_last_process, function)

    def on_process(self, function: Any = None, process_index: int | None = None) -> Any:
        if function is None:
            return partial(self.on_process, process_index=process_index)
        return self._run_if(lambda: self.rank == process_index or not self._last_rank, function)

    def on_local_process(self, function: Any = None, local_process_index: int | None = None) -> Any:
        return self.on_process(function, local_process_index)

    @property
    def fleet(self) -> Fleet:
        """This worker's fleet. Use it after :meth:`prepare`."""
        return self._open().fleet

    def _open(self) -> AcceleratorRun:
        if self._run is not None:
            return self._run
        prepared = self._prepared
        if not (prepared.models and prepared.optimizers and self._train_loader):
            raise UsageError(
                "Pass the model, the optimizer and the training loader to accelerator.prepare() first."
            )
        self._shard_trained_models()
        run = AcceleratorRun(
            self._train_loader.loader, self.gradient_accumulation_steps, self._options
        )
        optimizers = [wrapper.optimizer for wrapper in prepared.optimizers]
        is_manual = len(optimizers) > 1 or needs_closure(optimizers[0])
        if not is_manual:
            vars(prepared.optimizers[0]).update(commit=self._commit, scaler=None)
            if nn.Module.zero_grad is not _zero_grad:
                _ZERO_GRAD.set(nn.Module, "zero_grad", _zero_grad)
        trained = {p for one in optimizers for group in one.param_groups for p in group["params"]}
        models = [m for m in prepared.models if not trained.isdisjoint(m.parameters())]
        joined = join_modules(models, optimizers)
        align_mapped_weights(joined)
        run.open(
            _AcceleratorState(self, joined),
            joined,
            optimizers,
            [wrapper.scheduler for wrapper in prepared.schedulers],
            device=self.device,
            is_manual=is_manual,
            scaler=self._loss_scaler if is_manual else self.hand_over_scaler(),
            moves_batches=self._train_loader.whole.device is not None,  # device_placement
        )
        self._run = run
        for index, model in enumerate(prepared.models):
            if model not in models:
                self._register(f"trainer.model.{index}", model)
        for index, obj in enumerate(prepared.custom):
            self._register(f"trainer.custom.{index}", obj, may_differ=True)
        return run

    def _register(self, name: str, obj: Any, *, may_differ: bool = False) -> None:
        try:
            copy_to_host(obj.state_dict(), copy=lambda tensor: tensor)
        except UsageError:
            obj = PackedState(obj, self.device)
        # Where ranks differ, the run keeps each one's entries, so the replica check need not warn.
        on_unequal = (lambda _: None) if may_differ else None
        AdapterInterface(self.fleet).session.worker_state.register(name, obj, on_unequal=on_unequal)

    # prepare()

    def prepare(self, *args: Any, **kwargs: Any) -> Any:
        """Prepare as Accelerate does. Under ``--replica-size``, shard the models that an optimizer trains."""
        self._shard_trained_models(*args)
        return super().prepare(*args, **kwargs)

    def _shard_trained_models(self, *new: Any) -> None:
        if not worker_env.is_sharded_run or self._run is not None:
            return
        objects = [*self._prepared.models, *self._prepared.optimizers, *new]
        optimizers = [one for one in objects if isinstance(one, Optimizer)]
        trained = {p for one in optimizers for group in one.param_groups for p in group["params"]}
        for model in objects:
            if isinstance(model, nn.Module) and not trained.isdisjoint(model.parameters()):
                uses_bf16 = self.mixed_precision == "bf16"
                shard_model(
                    model,
                    self.device,
                    self._shard_layers,
                    uses_bf16=uses_bf16,
                    save_call=_SAVE_CALL,
                )
        for optimizer in optimizers:
            shard_optimizer(optimizer)

    def prepare_model(self, *args: Any, **kwargs: Any) -> Any:
        model, models = super().prepare_model(*args, **kwargs), self._prepared.models
        # Accelerate's own resume does not cover a model that is prepared during training either.
        if model not in models and self._epochs is None:
            models.append(model)
            if self._run is not None:
                self._register(f"trainer.model.{len(models) - 1}", model)
        return model

    def prepare_data_loader(self, data_loader: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(data_loader, PreparedLoader):
            return data_loader
        with patching(self, processes=1):  # Accelerate would shard the loader.
            whole: Any = super().prepare_data_loader(data_loader, *args, **kwargs)
        prepared = PreparedLoader(self, data_loader, whole)
        if self._train_loader is None:
            self._train_loader = prepared
        return prepared

    def prepare_optimizer(self, *args: Any, **kwargs: Any) -> Any:
        refuse(
            {
                "preparing an optimizer after training has begun": (
                    self._run,
                    "Create another Accelerator.",
                )
            }
        )
        with patching(accelerate.accelerator, AcceleratedOptimizer=_Optimizer):
            optimizer = super().prepare_optimizer(*args, **kwargs)
        if optimizer not in self._prepared.optimizers:
            self._prepared.optimizers.append(optimizer)
        return optimizer

    def prepare_scheduler(self, scheduler: Any) -> Any:
        name = "preparing a scheduler after the first use of the fleet"
        refuse({name: (self._run, "Prepare it together with the optimizer.")})
        with patching(accelerate.accelerator, AcceleratedScheduler=_Scheduler):
            scheduler = super().prepare_scheduler(scheduler)
        vars(scheduler)["count_steps"] = self._count_scheduler_steps
        if scheduler not in self._prepared.schedulers:
            self._prepared.schedulers.append(scheduler)
        return scheduler

    def free_memory(self, *objects: Any) -> Any:
        self._prepared = _Prepared(custom=self._prepared.custom)
        return super().free_memory(*objects)

    def _count_scheduler_steps(self) -> int:
        # Accelerate steps a scheduler once per process, also between epochs.
        if self._step is None:
            return self.processes if self._run is None else self._run.counter.planned_workers
        if self._step.state is StepState.REDUCED and self._open().updates is None:
            raise UsageError(
                "scheduler.step() was called before optimizer.step(). shoal may have to repeat the "
                "step, so call the scheduler after the optimizer."
            )
        return self._scheduler_steps

    def register_for_checkpointing(self, *objects: Any) -> None:
        """Also give the objects' state to joiners, and keep it in the run's own checkpoints."""
        super().register_for_checkpointing(*objects)
        if self._run is not None:
            for index, obj in enumerate(objects, len(self._prepared.custom)):
                self._register(f"trainer.custom.{index}", obj, may_differ=True)
        self._prepared.custom += objects
        if self._run is not None:
            self._run.rank_entries.attach()
            self._run.rank_entries.load_again()

    def register_save_state_pre_hook(self, hook: Callable[..., None]) -> Any:
        """Also run the hook, in a temporary directory, for joiners and the run's own checkpoints."""
        handle = super().register_save_state_pre_hook(hook)
        self._save_hooks = handle.hooks_dict_ref() or {}
        return handle

    def register_load_state_pre_hook(self, hook: Callable[..., None]) -> Any:
        """Also run the hook when this worker joins or resumes a run."""
        name = "register_load_state_pre_hook() with --replica-size"
        refuse({name: (worker_env.is_sharded_run, "Use register_for_checkpointing().")})
        handle = super().register_load_state_pre_hook(hook)
        self._load_hooks = handle.hooks_dict_ref() or {}
        if self._run is not None:  # The run's state may have arrived already.
            with patching(self, _load_hooks={handle.id: hook}):
                self._run.load_checkpoint()
        return handle

    # Training

    def epochs(
        self, total: int | None, *, start: int = 0, max_steps: int | None = None
    ) -> Iterator[int]:
        """Replace ``range(start, total)``. A joining or resumed worker starts at the run's epoch.

        Args:
            start: the first epoch of a new run, such as one that follows :meth:`load_state`.
            max_steps: also end the run after this many optimizer steps. If that is the steps of ``total``
                epochs at the starting size, the run trains those epochs at any size.
        """
        run = self._open()
        self._while_whole.close()
        self._has_left_epochs = False
        if self._loaded_checkpoint is not None:
            run.files.start_from(self._loaded_checkpoint)
        if start and not (run.fleet.step_count or self._missing_checkpoint):
            steps = 0 if run.counter.epoch_batches == math.inf else start * run.counter.epoch_steps
            run.start_at(steps, start)
        run.join(missing_checkpoint=self._missing_checkpoint)
        given_steps = max_steps
        if self._equals_epochs(run, total, max_steps):
            max_steps = None
        if self._epochs is None:
            self._keep_schedules(run, total, max_steps)
            self._rewind_files(run)
        self.workers = run.workers
        self.workers.shares = True
        self.has_read_whole = False
        redirect_functions(self)
        self.workers.on_rank_change = self._update_rank
        self._last_epoch = total and total - 1
        self._max_steps = max_steps
        # The generator outlives this one, so that a `break` is not taken for a worker's leave.
        self._epochs = run.epochs(total, max_steps)
        for _ in self._epochs:
            self.workers.follow()
            self._is_epoch_open = True
            self._has_broken_out = False
            try:
                yield run.position.epoch
            except GeneratorExit:
                self._has_left_epochs = True
                raise
            self._is_epoch_open = False
            self._stop_after_break()
            if self._has_broken_out and given_steps != max_steps:
                self._warn_if_break_is_early(given_steps or 0, total or 0)
            if self._has_broken_out and run.position.epoch != self._last_epoch and not given_steps:
                raise UsageError(
                    "The script broke out of the training loader and went on to the next epoch. To end "
                    "the run early, pass max_steps= to accelerator.epochs(). For shorter epochs, use "
                    "a Subset or a sampler. In a zip(), put the training loader first, and repeat a "
                    "loader that is shorter."
                )
        self._while_whole = unshard(run, self._prepared.optimizers)

    def _rewind_files(self, run: AcceleratorRun) -> None:
        """Accelerate refuses to write a numbered checkpoint again, and the journal may not list it."""
        run.files.begin()
        project = self.project_configuration
        if project.automatic_checkpoint_naming and self.project_dir is not None:
            root = Path(self.project_dir, "checkpoints").resolve()
            numbers = {p: p.name.removeprefix("checkpoint_") for p in root.glob("checkpoint_*")}
            later = [p for p, n in numbers.items() if n.isdecimal() and int(n) >= project.iteration]
            run.files.withdraw(later, root.parent)

    def _finish_epochs(self) -> None:
        """End the run if the script has broken out of the epochs. All workers must call it."""
        self._stop_after_break()
        if self._epochs is not None and self._epochs.gi_suspended:  # pyright: ignore
            self.fleet.stop()
            self._epochs.close()
            if sys.exception() is None:
                self._while_whole = unshard(self._open(), self._prepared.optimizers)

    def _equals_epochs(self, run: AcceleratorRun, total: int | None, max_steps: int | None) -> bool:
        """Whether the step limit is that of all epochs, at the run's first size or at this launch's."""
        if (
            not (total and max_steps)
            or run.counter.epoch_batches == math.inf
            or run.mode.growth is not None
        ):
            return False
        if max_steps == total * run.counter.epoch_steps:
            return True
        with patching(run.counter, planned_workers=self.processes):
            return max_steps == total * run.counter.epoch_steps

    def _warn_if_break_is_early(self, max_steps: int, epochs: int) -> None:
        fleet = self.fleet
        if fleet.step_count >= max_steps and fleet.epoch < epochs and self.is_main_process:
            _log.warning(
                f"The script ended the run with `break` after {fleet.step_count} steps, in epoch "
                f"{fleet.epoch} of {epochs}. Its limit of {max_steps} steps holds only at its starting "
                "size. Remove the `break`, and resume to train the rest."
            )

    def _keep_schedules(
        self, run: AcceleratorRun, total: int | None, max_steps: int | None
    ) -> None:
        """Convert what the script has planned for this launch's size to the run's own plan."""
        ratio = Fraction(self.processes, run.counter.planned_workers)
        if max_steps is None:
            ratio *= run.counter.reference_batches
            with patching(run.counter, planned_workers=self.processes):
                ratio /= run.counter.reference_batches
        steps = max_steps or 0
        if max_steps is None and total and run.counter.epoch_batches != math.inf:
            steps = total * run.counter.epoch_steps
        for wrapper in self._prepared.schedulers:
            if not wrapper.step_with_optimizer:
                continue
            length = steps * run.counter.planned_workers
            if is_ambiguous(wrapper.scheduler, float(ratio), length) and self.is_main_process:
                _log.warning(
                    "The run resumes at another size while its rate is constant. shoal assumes that the "
                    "script multiplies its schedule's lengths by accelerator.num_processes. If they are "
                    f"fixed, resume on {run.counter.planned_workers} worker(s), and then use `shoal resize`."
                )
            convert_lambdas(wrapper.scheduler, float(ratio))

    def _stop_after_break(self) -> None:
        """End the run after a ``break``. Only a later call shows that no exception caused it."""
        if self._step is not None and self._has_broken_out and self._run is not None:
            step, self._step = self._step, None
            if self._run.updates is not None and self.sync_gradients:
                self._run.updates.commit(step)
            elif step.state is StepState.REDUCED:
                step.commit()
            step.abort()
            self._run.fleet.stop()
            self._run.fleet.begin_step(self._run.source)
            self._run.workers.follow()

    def _train(self, skip_batches: int) -> Iterator[Any]:
        run = self._open()
        self._is_epoch_open = False
        self._end_evaluations()
        run.start()
        while step := run.fleet.begin_step(run.source):
            run.workers.follow()
            self._step = step
            self._step_batches = run.counter.step_batches
            self._scheduler_steps = 0
            if run.position.batches < skip_batches * self.processes:
                for _ in step.micro_batches:
                    run.skip_on_all_workers(step)
                self._commit()
                continue
            if run.updates is not None:
                yield from self._train_manually(run, run.updates, step)
                continue
            for index, batch in enumerate(step.micro_batches):
                self.sync_gradients = index == len(step) - 1
                yield from self._yield_batch(batch)
                if step.backward_calls == index and self._is_fast_forwarding:
                    # The script passes over the batches that its checkpoint has trained.
                    run.skip_on_all_workers(step)
                    self._commit()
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
        self._step = None
        self.sync_gradients = True
        run.workers.follow()

    def _yield_batch(self, batch: Any) -> Iterator[Any]:
        try:
            yield batch
        except GeneratorExit:
            self._has_broken_out = True
            raise
        self._end_evaluations()

    def _train_manually(
        self, run: AcceleratorRun, updates: ManualUpdates, step: TrainingStep
    ) -> Iterator[Any]:
        """Commit after the loop's body, since any number of optimizer steps may come before that."""
        updates.begin(step)
        reference_steps = 1 if self._max_steps else run.preview_advance(self._step_batches)
        for index, batch in enumerate(step.micro_batches):
            self.sync_gradients = index == len(step) - 1
            self._scheduler_steps = (
                run.counter.planned_workers * reference_steps * self.sync_gradients
            )
            yield from self._yield_batch(batch)
            updates.end_batch(step)
        if updates.commit(step):
            run.advance(self._step_batches)

    @contextmanager
    def accumulate(self, *models: Any) -> Iterator[None]:
        """Do nothing more: the training loader sets ``sync_gradients``."""
        self._accumulates = True
        yield

    def backward(self, loss: Tensor, **kwargs: Any) -> None:
        if self._step is None or self._run is None:
            raise UsageError(
                "accelerator.backward() needs a batch of the training loader, inside `for epoch in "
                "accelerator.epochs(n):`. The training loader is the first that prepare() got."
            )
        self._is_fast_forwarding = False
        updates = self._run.updates
        has_used_output_model = any(one.shows_output_model for one in self._open_passes)
        self._end_evaluations()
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
                    self.gradient_accumulation_steps > 1 and not self._accumulates,
                    "Put the loop's body in `with accelerator.accumulate(model):`.",
                ),
            }
        )
        if updates is not None:
            updates.record_loss(loss)
            size = self._step.plan.find_relative_size(self._step.backward_calls)
            super().backward(loss if size == 1 else loss * size, **kwargs)
            if self.sync_gradients:
                updates.average_gradients(self._run.workers)
            return
        # Accelerate divides by the full accumulation, also in an epoch's last and shorter step.
        run, step = self._run, self._step
        count, processes = run.count_shares(step)
        factor = math.ceil(count / processes) / run.mode.step_accumulation
        if self._prepared.custom and not self._accumulates and run.has_extra_passes(step):
            # Without accumulate(), the script has no reason to look at sync_gradients.
            run.interface.held_batch.warn(
                f"runs the loop's body at {find_script_line()}",
                "which may update its registered objects more often than without shoal",
            )
        step.backward(loss if factor == 1 else loss * factor, weight=run.weigh_next_batch(step))

    def clip_grad_norm_(self, parameters: Any, max_norm: Any, norm_type: Any = 2) -> Any:
        norm: Any = super().clip_grad_norm_(parameters, max_norm, norm_type)
        return norm.full_tensor() if is_sharded(norm) else norm

    def _commit(self) -> bool:
        """Update the model if the step's gradients are complete. Return whether that was skipped."""
        step, run = self._step, self._open()
        if step is None or step.state is StepState.ENDED:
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
        self.sync_gradients = step.commit()
        if not self.sync_gradients:
            run.interface.undo_rest_of_step()  # Such as the update of a teacher.
            return True
        local_batches = run.counter.local_batches
        reference_steps = run.advance(self._step_batches)
        if run.fleet.loss_scale < loss_scale:
            return True
        if run.mode.growth is None:
            self._scheduler_steps = run.counter.planned_workers * (
                1 if self._max_steps else reference_steps
            )
        elif run.mode.growth.max_steps and self._max_steps:
            self._scheduler_steps = (
                run.counter.planned_workers * run.mode.growth.count_scheduler_steps()
            )
        else:  # As if each local batch had a process.
            limit = run.counter.planned_workers * (self._max_steps or math.inf)
            epochs = run.interface.session.length.max_epochs
            self._scheduler_steps = run.counter.count_local_steps(local_batches, limit, epochs)
        return False

    def _evaluate(self, prepared: PreparedLoader) -> Iterator[Any]:
        if self.workers is None:
            try:
                for batch in prepared.whole:
                    self.has_read_whole = True
                    self.is_in_pass = True
                    yield batch
            finally:
                self.is_in_pass = False
                end_evaluation()
            return
        self._stop_after_break()
        workers = self.workers
        # The seed has no history, which a joiner would lack. Loaders that are open together differ.
        place = (
            AdapterInterface(self.fleet).progress.seed,
            self.fleet.step_count,
            len(self._open_passes),
        )
        seed = zlib.crc32(repr(place).encode())
        rounds = EvaluationRounds(workers, self.fleet, prepared.loader, prepared.whole.device, seed)
        output = workers.exchange_output_model()
        with ExitStack() as stack:
            own = _Pass(stack, shows_output_model=workers.is_other_model(output))
            self._open_passes.append(own)
            stack.callback(self._open_passes.remove, own)
            stack.enter_context(workers.showing(output))
            stack.callback(end_evaluation)
            stack.enter_context(self.fleet.long_operation())
            if rounds.is_split:
                stack.enter_context(patching(self, _rounds=rounds))
            else:
                stack.enter_context(workers.sharing(False))
            self.has_read_whole = not rounds.is_split and workers.can_gather
            for batch in rounds if rounds.is_split else prepared.whole:
                yield batch
                if own in self._open_passes:
                    continue
                rounds.follow_fleet()
                if not rounds.is_split and self.fleet.workers > 1:
                    _log.warning(
                        "Every worker trains on all batches of a second prepared loader, where DDP "
                        "would divide them. Under AllReduce, shoal divides a DataLoader with one of "
                        "torch's samplers, if its loop starts on several workers."
                    )

    def _end_evaluations(self) -> None:
        """Training goes on, so a loader that is still open supplies it, as in ``zip(train, other)``."""
        self.has_read_whole = False
        while self._open_passes:
            self._open_passes[-1].stack.close()

    # Other workers

    def gather_values(
        self, value: Any, call: str = "gather()", *, is_per_sample: bool = False
    ) -> list[Any]:
        self._stop_after_break()
        if self._rounds is not None:
            return self._rounds.gather(value, drop_repeats=False)
        return super().gather_values(value, call, is_per_sample=is_per_sample)

    def wait_for_everyone(self) -> None:
        # A save of the final model usually follows.
        if self._has_left_epochs and worker_env.is_sharded_run:
            self._finish_epochs()
        super().wait_for_everyone()

    def gather(self, tensor: Any) -> Any:
        self._warn_about_totals()
        return super().gather(tensor)

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        if reduction == "sum":
            self._warn_about_totals()
        return super().reduce(tensor, reduction, scale)

    def _warn_about_totals(self) -> None:
        if self.workers is not None and self._rounds is None:
            self.workers.note_if_epoch_is_partial("the accelerator's gather or sum")
        if self.has_read_whole and self.workers is not None and self.workers.shares:
            _log.warning(
                "Every worker has read the whole of the last prepared loader, because it is a stream or "
                "has its own sampler. A sum or a gather after that loop counts each sample once per "
                "worker. Gather inside the loop instead."
            )

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        self._stop_after_break()
        if self._rounds is None:
            self._warn_about_totals()
            return super().gather_for_metrics(input_data, use_gather_object)
        gather = partial(self._rounds.gather, drop_repeats=True)
        return concatenate_gathered(self, input_data, gather, as_objects=use_gather_object)

    def main_process_first(self) -> Any:
        """Run the block on the main process, and then on one other worker at a time."""
        return self.going_first(is_first=self.is_main_process)

    local_main_process_first = main_process_first

    def _update_rank(self) -> None:
        self.set_rank(self._open().workers.rank)
        self._last_rank = self.fleet.workers - 1
        if self.is_main_process and self._tracker_settings is not None and not self.trackers:
            self.init_trackers(*self._tracker_settings)

    # Trackers and files

    def init_trackers(self, project_name: str, config: Any = None, init_kwargs: Any = None) -> None:
        """Open the trackers on the primary, and again on every worker that takes its place."""
        settings = [project_name, config, init_kwargs]
        self._tracker_settings = json.loads(json.dumps(settings, default=str))
        if self.is_main_process and not RunOverrides.from_environment().is_trial:
            super().init_trackers(*settings)

    def log(self, values: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        if self.is_main_process:
            super().log(values, *args, **kwargs)
        if self._run is not None and self.workers is not None:
            self._run.log_scores(values)

    @property
    def _joined_workers(self) -> Workers | None:
        """The workers that gather a sharded model, also after :meth:`end_training`."""
        return None if self._epochs is None else self._open().workers

    def _write(
        self, action: Any, models: Sequence[Any] = (), optimizers: Sequence[Any] = ()
    ) -> None:
        """Run ``action`` on the primary. It reads ``models`` and ``optimizers``, which may be sharded."""
        self._stop_after_break()
        was_sharded = any(part in sharded_by_adapter for one in models for part in one.modules())
        if worker_env.is_sharded_run and (was_sharded or needs_gather(models, optimizers)):
            return write_unsharded(
                self._joined_workers, models, optimizers, partial(self._write, action)
            )
        if (workers := self.workers) is None:
            is_repeated = self._epochs is None and not is_first_worker()  # By a replacement.
            return action() if self.is_main_process and not is_repeated else None
        output = workers.latest_output_model()

        def write() -> None:
            with workers.showing(output):
                action()

        workers.write(write)

    def _recording(self, root: Path, fallback: Path) -> AbstractContextManager[None]:
        # Save hooks also run for the run's own state, in a temporary directory.
        if self._run is None or self.is_local or self._has_left_epochs:
            return nullcontext()
        return self._run.files.recording(root, fallback)

    def save(self, obj: Any, f: Any, safe_serialization: bool = False) -> None:
        write = partial(super().save, f=f, safe_serialization=safe_serialization)

        def save(whole: Any) -> None:
            path = Path(f).resolve() if isinstance(f, str | Path) else None
            with self._recording(path, path.parent) if path else nullcontext():
                write(whole)

        if worker_env.is_sharded_run and any(is_sharded(leaf) for _, leaf in walk(obj)):
            self._stop_after_break()
            write_gathered(self._joined_workers, lambda: obj, save)
        else:
            self._write(partial(save, obj))

    def get_state_dict(self, model: Any, unwrap: bool = True) -> Any:
        """All workers must call this for a sharded model. Only the primary gets entries, as under FSDP."""
        read = partial(super().get_state_dict, model, unwrap)
        if not (worker_env.is_sharded_run and needs_gather([model], [])):
            return read()
        self._stop_after_break()
        states: list[Any] = []
        write_unsharded(self._joined_workers, [model], [], lambda: states.append(read()))
        return states[-1] if states else {}

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        model = args[0] if args else kwargs["model"]
        directory = Path(args[1] if args[1:] else kwargs["save_directory"])
        save = super().save_model

        def write() -> None:
            with self._recording(directory, directory):
                save(*args, **kwargs)

        self._write(write, [model])

    def save_state(self, output_dir: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Write Accelerate's checkpoint on the primary. Under a sync rule it holds the output model."""
        project, save = self.project_configuration, super().save_state
        iteration, is_repeated = project.iteration, not self.is_main_process
        if project.automatic_checkpoint_naming:
            output_dir = Path(self.project_dir, "checkpoints", f"checkpoint_{iteration}")

        def write() -> None:
            root = fallback = Path(output_dir)
            if project.automatic_checkpoint_naming:
                if self._epochs is None and may_join_a_run() and root.exists():
                    return  # The run's first set-up has written it.
                # total_limit removes other checkpoints, and takes any file beside them for one.
                root = root.parent
                fallback = root.resolve().parent
            alone = patching(self, wait_for_everyone=lambda: None)
            with self._recording(root, fallback), patching(project, iteration=iteration), alone:
                if is_repeated and project.automatic_checkpoint_naming:
                    # The last primary's may be incomplete.
                    shutil.rmtree(output_dir, ignore_errors=True)
                with self.showing_scaler():
                    save(output_dir, *args, **kwargs)

        self._write(write, self._prepared.models, self._prepared.optimizers)
        project.iteration += 1
        return Path(output_dir)

    def load_state(self, input_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        """Load Accelerate's checkpoint. A joining worker does not need it, and it may be deleted by now."""
        try:
            with ExitStack() as stack:
                # Accelerate would fail on a checkpoint without one, as from a run in fp32.
                has_scale = self._has_loss_scale(input_dir)
                stack.enter_context(self.showing_scaler(is_shown=has_scale))
                if worker_env.is_sharded_run:
                    for model in self._prepared.models:
                        stack.enter_context(showing_ties(model))
                super().load_state(input_dir, *args, **kwargs)
            self._is_fast_forwarding = self.workers is None
            self._loaded_checkpoint = Path(input_dir or Path(self.project_dir, "checkpoints"))
        except (OSError, ValueError):
            if self.workers is not None or not may_join_a_run():
                raise
            self._missing_checkpoint = input_dir or self.project_dir

    def _has_loss_scale(self, input_dir: Any) -> bool:
        """Whether that checkpoint has one. Without a directory, Accelerate loads its latest."""
        if input_dir is None:
            numbered = Path(self.project_dir or "", "checkpoints").glob("checkpoint_[0-9]*")
            # A longer name has a higher number.
            input_dir = max(numbered, key=lambda path: (len(path.name), path.name), default="")
        return Path(input_dir, SCALER_NAME).expanduser().exists()

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        if dataloader is not self._train_loader:
            return super().skip_first_batches(getattr(dataloader, "whole", dataloader), num_batches)
        return PreparedLoader(self, dataloader.loader, dataloader.whole, skip_batches=num_batches)

    def end_training(self) -> None:
        """Finish the trackers and close the fleet."""
        self._finish_epochs()
        if self._run is not None:
            close_unless_sharded(self._run.fleet)
        self.workers = None
        self.has_read_whole = False
        for tracker in self.trackers:
            tracker.finish()


@dataclass
class _Prepared:
    """What the script has passed to ``prepare`` and ``register_for_checkpointing``."""

    models: list[Any] = field(default_factory=list)
    optimizers: list[Any] = field(default_factory=list)
    schedulers: list[Any] = field(default_factory=list)
    custom: list[Any] = field(default_factory=list)

    @property
    def keeps_zeros(self) -> bool:
        """Whether the script's ``zero_grad``, of an optimizer or of a model, leaves zeros."""
        by_model = any(model in _keeping_zeros for model in self.models)
        return by_model or any(optimizer.keeps_zeros for optimizer in self.optimizers)


@dataclass(eq=False)
class _Pass:
    """An open loop over a prepared loader. It is an evaluation until ``stack`` is closed."""

    stack: ExitStack
    shows_output_model: bool


class PreparedLoader:
    """A prepared loader. Once in each epoch, the first one yields this worker's training batches.

    Attributes:
        loader: the script's own.
        whole: Accelerate's loader for a single process.
    """

    def __init__(
        self,
        accelerator: Accelerator,
        loader: DataLoader[Any],
        whole: DataLoaderShard,
        *,
        skip_batches: int = 0,
    ) -> None:
        self._accelerator = accelerator
        self._skip_batches = skip_batches
        self.loader = loader
        self.whole = whole

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("whole"), name)

    def __bool__(self) -> bool:
        return True

    def __len__(self) -> int:
        rounded = math.floor if self.loader.drop_last else math.ceil
        return rounded(len(self.loader) / self._accelerator.processes) - self._skip_batches

    def __iter__(self) -> Iterator[Any]:
        accelerator = self._accelerator
        train_loader = accelerator._train_loader
        if accelerator._is_epoch_open and train_loader and self.loader is train_loader.loader:
            return accelerator._train(self._skip_batches)
        return accelerator._evaluate(self)


class _Optimizer(AcceleratedOptimizer):
    """Accelerate's own, until it gets the ``commit`` that makes the fleet's update.

    Attributes:
        keeps_zeros: whether the script's ``zero_grad`` leaves zeros.
    """

    commit: Callable[[], bool] | None = None
    keeps_zeros = False
    _was_skipped = False

    def step(self, closure: Any = None) -> None:
        if self.commit is None:
            return super().step(closure)
        refuse({"optimizer.step(closure)": (closure, "Call the closure first, and then step().")})
        self._was_skipped = self.commit()

    @property
    def step_was_skipped(self) -> bool:
        return self._was_skipped or super().step_was_skipped

    def zero_grad(self, set_to_none: bool | None = None) -> None:
        """The fleet's steps start without gradients anyway."""
        self.keeps_zeros = set_to_none is False
        if self.commit is None:
            super().zero_grad(set_to_none)  # pyright: ignore[reportArgumentType]


class _Scheduler(AcceleratedScheduler):
    def step(self, *args: Any, **kwargs: Any) -> None:
        if self.step_with_optimizer and any(one.step_was_skipped for one in self.optimizers):
            return
        for _ in range(vars(self)["count_steps"]() if self.step_with_optimizer else 1):
            if getattr(self.scheduler, "last_epoch", 0) < getattr(
                self.scheduler, "total_steps", math.inf
            ):
                self.scheduler.step(*args, **kwargs)


class _AcceleratorState:
    """The part of an Accelerator that joiners, idle workers and checkpoints receive."""

    def __init__(self, accelerator: Accelerator, model: Any) -> None:
        self._accelerator = accelerator
        self._model = model
        self._prepared = accelerator._prepared
        self.as_primary = accelerator.as_primary

    def _writing_directly(self) -> AbstractContextManager[None]:
        accelerator = self._accelerator
        return patching(
            accelerator,
            workers=None,
            is_local=True,
            _rounds=None,
            _step=None,
            _write=lambda action, *_: action(),
        )

    def save_checkpoint(self) -> Any:
        accelerator, models = self._accelerator, list(self._accelerator._prepared.models)
        if not (accelerator._save_hooks and accelerator._load_hooks):
            return None

        def write(directory: str) -> None:
            weights = [accelerator.get_state_dict(model, unwrap=False) for model in models]
            for hook in accelerator._save_hooks.values():
                hook(models, weights, directory)

        with self._writing_directly():
            return {"files": capture_files(write)}

    def load_checkpoint(self, saved: Any) -> None:
        accelerator, models = self._accelerator, list(self._accelerator._prepared.models)
        if "files" in saved and accelerator._load_hooks:
            files = extracted(saved["files"])
            with files as directory, keeping_weights(self._model), self._writing_directly():
                for hook in accelerator._load_hooks.values():
                    hook(models, directory)

    def list_stateful(self) -> dict[str, Stateful]:
        custom = enumerate(self._prepared.custom)
        return {f"{index}.{type(obj).__name__}": obj for index, obj in custom}

    def classify_hooks(self) -> SaveHooks:
        if not (self._accelerator._save_hooks and self._accelerator._load_hooks):
            return SaveHooks.NONE
        trained = sum(p.nbytes for p in self._model.parameters() if p.requires_grad)
        return SaveHooks.COMPARABLE if trained <= _MAX_COMPARED_BYTES else SaveHooks.NOT_COMPARABLE

    def carried_objects(self) -> list[object]:
        accelerator, prepared = self._accelerator, self._prepared
        configuration = accelerator.project_configuration
        return [accelerator, *prepared.optimizers, *prepared.schedulers, configuration]

    def read_hook_results(self, save: Callable[[], Any]) -> Any:
        saved = save()
        return None if saved is None else read_files(saved["files"])

    def state_dict(self) -> dict[str, Any]:
        return {
            "trackers": self._accelerator._tracker_settings,
            "is_fast_forwarding": self._accelerator._is_fast_forwarding,
            "iteration": self._accelerator.project_configuration.iteration,
            "keeps_zeros": self._prepared.keeps_zeros,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        accelerator = self._accelerator
        accelerator._tracker_settings = accelerator._tracker_settings or state_dict["trackers"]
        accelerator._is_fast_forwarding = state_dict["is_fast_forwarding"]
        accelerator.project_configuration.iteration = state_dict["iteration"]
        self._prepared.optimizers[0].keeps_zeros = state_dict["keeps_zeros"]
