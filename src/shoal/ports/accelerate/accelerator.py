"""The ``Accelerator`` whose training loader takes its steps from the fleet."""

from __future__ import annotations

import json
import math
import shutil
import sys
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import accelerate.accelerator
import torch
from accelerate.data_loader import DataLoaderShard
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.scheduler import AcceleratedScheduler
from accelerate.utils import SCALER_NAME, DistributedType
from torch import Tensor
from torch.utils.data import DataLoader

from shoal._support import private_names
from shoal._support.dtensors import is_sharded
from shoal._support.trees import walk
from shoal._support.worker_env import worker_env
from shoal.distributed.control.overrides import RunOverrides
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.errors import UsageError
from shoal.fleet.fleet import Fleet
from shoal.fleet.state.packing import PackedState, capture_files, extracted, read_files
from shoal.fleet.state.parts import Stateful
from shoal.frameworks.attributes import patching
from shoal.frameworks.start import count_start_workers, is_first_worker, may_join_a_run
from shoal.ports.accelerate.collectives import (
    FleetAccelerator,
    concatenate_gathered,
    redirect_functions,
)
from shoal.ports.accelerate.manual_updates import needs_closure
from shoal.ports.accelerate.models import align_mapped_weights, join_modules, keeping_weights
from shoal.ports.accelerate.partial_state import report_ranks
from shoal.ports.accelerate.passes import LoaderPasses
from shoal.ports.accelerate.prepared import Prepared, watch_zero_grad
from shoal.ports.accelerate.rank_entries import SaveHooks
from shoal.ports.accelerate.refusals import refuse
from shoal.ports.accelerate.run import AcceleratorRun, close_unless_sharded
from shoal.ports.accelerate.run_length import equals_epochs, keep_schedules, warn_if_break_is_early
from shoal.ports.accelerate.sharding.model import (
    sharded_by_adapter,
)
from shoal.ports.accelerate.sharding.unsharding import unshard
from shoal.ports.accelerate.sharding.whole_state import (
    needs_gather,
    showing_ties,
    write_gathered,
    write_unsharded,
)
from shoal.ports.accelerate.steps import TrainingSteps
from shoal.ports.accelerate.workers import Workers

private_names.ACCELERATE.check()
# A script may use its ranks and accelerate.utils before it creates its Accelerator.
redirect_functions()
report_ranks()

# Save hooks usually write the trained weights. For more than this, not every worker should do that.
_MAX_COMPARED_BYTES = 2**26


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
        self._prepared = Prepared()
        self._save_hooks: Mapping[int, Callable[..., None]] = {}
        self._load_hooks: Mapping[int, Callable[..., None]] = {}
        self._options = dict(shoal or {})
        self._shard_layers = self._options.pop("shard_layers", None)
        self._train_loader: PreparedLoader | None = None
        self._run: AcceleratorRun | None = None
        self._epochs: Generator[None] | None = None
        self._last_epoch: int | None = None
        self._passes = LoaderPasses(self)
        self._steps = TrainingSteps(self, self._passes)
        self._last_rank = max(self.processes - 1, self.rank)
        self._tracker_settings: list[Any] | None = None
        self._missing_checkpoint: object = None
        # Those that gather a sharded model, also after `end_training`.
        self._joined_workers: Workers | None = None
        self._loaded_checkpoint: Path | None = None
        self._has_left_epochs = False
        self._while_whole = ExitStack()

    @property
    def num_processes(self) -> int:  # pyright: ignore[reportIncompatibleMethodOverride]
        """That of the start. In a split batch it is the present number, by which a loss may be scaled."""
        step = self._steps.step
        if step is not None and self._run is not None and self._run.mode.is_split:
            return self._run.count_shares(step)[1]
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
        prepared.shard_trained_models(self, self._shard_layers)
        run = AcceleratorRun(
            self._train_loader.loader, self.gradient_accumulation_steps, self._options
        )
        optimizers = [wrapper.optimizer for wrapper in prepared.optimizers]
        is_manual = len(optimizers) > 1 or needs_closure(optimizers[0])
        if not is_manual:
            vars(prepared.optimizers[0]).update(commit=self._steps.commit, scaler=None)
            watch_zero_grad()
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
        self._steps.attach(run, prepared)
        for index, model in enumerate(prepared.models):
            if model not in models:
                _register(run, self.device, f"trainer.model.{index}", model)
        for index, obj in enumerate(prepared.custom):
            _register(run, self.device, f"trainer.custom.{index}", obj, may_differ=True)
        return run

    # prepare()

    def prepare(self, *args: Any, **kwargs: Any) -> Any:
        """Prepare as Accelerate does. Under ``--replica-size``, shard the models that an optimizer trains."""
        if self._run is None:
            self._prepared.shard_trained_models(self, self._shard_layers, *args)
        return super().prepare(*args, **kwargs)

    def prepare_model(self, *args: Any, **kwargs: Any) -> Any:
        model, models = super().prepare_model(*args, **kwargs), self._prepared.models
        # Accelerate's own resume does not cover a model that is prepared during training either.
        if model not in models and self._epochs is None:
            models.append(model)
            if self._run is not None:
                _register(self._run, self.device, f"trainer.model.{len(models) - 1}", model)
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
        vars(scheduler)["count_steps"] = self._steps.count_scheduler_steps
        if scheduler not in self._prepared.schedulers:
            self._prepared.schedulers.append(scheduler)
        return scheduler

    def free_memory(self, *objects: Any) -> Any:
        self._prepared = Prepared(custom=self._prepared.custom)
        return super().free_memory(*objects)

    def register_for_checkpointing(self, *objects: Any) -> None:
        """Also give the objects' state to joiners, and keep it in the run's own checkpoints."""
        super().register_for_checkpointing(*objects)
        if self._run is not None:
            for index, obj in enumerate(objects, len(self._prepared.custom)):
                _register(self._run, self.device, f"trainer.custom.{index}", obj, may_differ=True)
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
        if equals_epochs(self, run, total, max_steps):
            max_steps = None
        if self._epochs is None:
            keep_schedules(self, self._prepared.schedulers, run, total, max_steps)
            _rewind_files(run, self.project_configuration)
        self.workers = run.workers
        self.workers.shares = True
        self.has_read_whole = False
        redirect_functions(self)
        self.workers.on_rank_change = self._update_rank
        self._last_epoch = total and total - 1
        self._steps.max_steps = max_steps
        # The generator outlives this one, so that a `break` is not taken for a worker's leave.
        self._epochs = run.epochs(total, max_steps)
        self._joined_workers = run.workers
        for _ in self._epochs:
            self.workers.follow()
            self._steps.is_epoch_open = True
            self._steps.has_broken_out = False
            try:
                yield run.position.epoch
            except GeneratorExit:
                self._has_left_epochs = True
                raise
            self._steps.is_epoch_open = False
            self._steps.stop_after_break()
            if self._steps.has_broken_out and given_steps != max_steps:
                warn_if_break_is_early(self, run.fleet, given_steps or 0, total or 0)
            if (
                self._steps.has_broken_out
                and run.position.epoch != self._last_epoch
                and not given_steps
            ):
                raise UsageError(
                    "The script broke out of the training loader and went on to the next epoch. To end "
                    "the run early, pass max_steps= to accelerator.epochs(). For shorter epochs, use "
                    "a Subset or a sampler. In a zip(), put the training loader first, and repeat a "
                    "loader that is shorter."
                )
        self._while_whole = unshard(run, self._prepared.optimizers)

    def _finish_epochs(self) -> None:
        """End the run if the script has broken out of the epochs. All workers must call it."""
        self._steps.stop_after_break()
        if self._epochs is not None and self._epochs.gi_suspended:  # pyright: ignore
            self.fleet.stop()
            self._epochs.close()
            if sys.exception() is None:
                self._while_whole = unshard(self._open(), self._prepared.optimizers)

    @contextmanager
    def accumulate(self, *models: Any) -> Iterator[None]:
        """Do nothing more: the training loader sets ``sync_gradients``."""
        self._steps.accumulates = True
        yield

    def backward(self, loss: Tensor, **kwargs: Any) -> None:
        self._steps.backward(loss, kwargs, super().backward)

    def clip_grad_norm_(self, parameters: Any, max_norm: Any, norm_type: Any = 2) -> Any:
        norm: Any = super().clip_grad_norm_(parameters, max_norm, norm_type)
        return norm.full_tensor() if is_sharded(norm) else norm

    # Other workers

    def gather_values(
        self, value: Any, call: str = "gather()", *, is_per_sample: bool = False
    ) -> list[Any]:
        self._steps.stop_after_break()
        if self._passes.rounds is not None:
            return self._passes.rounds.gather(value, drop_repeats=False)
        return super().gather_values(value, call, is_per_sample=is_per_sample)

    def wait_for_everyone(self) -> None:
        # A save of the final model usually follows.
        if self._has_left_epochs and worker_env.is_sharded_run:
            self._finish_epochs()
        super().wait_for_everyone()

    def gather(self, tensor: Any) -> Any:
        self._passes.warn_about_totals()
        return super().gather(tensor)

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        if reduction == "sum":
            self._passes.warn_about_totals()
        return super().reduce(tensor, reduction, scale)

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        self._steps.stop_after_break()
        if self._passes.rounds is None:
            self._passes.warn_about_totals()
            return super().gather_for_metrics(input_data, use_gather_object)
        gather = partial(self._passes.rounds.gather, drop_repeats=True)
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

    def _write(
        self, action: Any, models: Sequence[Any] = (), optimizers: Sequence[Any] = ()
    ) -> None:
        """Run ``action`` on the primary. It reads ``models`` and ``optimizers``, which may be sharded."""
        self._steps.stop_after_break()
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
            self._steps.stop_after_break()
            write_gathered(self._joined_workers, lambda: obj, save)
        else:
            self._write(partial(save, obj))

    def get_state_dict(self, model: Any, unwrap: bool = True) -> Any:
        """All workers must call this for a sharded model. Only the primary gets entries, as under FSDP."""
        read = partial(super().get_state_dict, model, unwrap)
        if not (worker_env.is_sharded_run and needs_gather([model], [])):
            return read()
        self._steps.stop_after_break()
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
                has_scale = _has_loss_scale(self.project_dir, input_dir)
                stack.enter_context(self.showing_scaler(is_shown=has_scale))
                if worker_env.is_sharded_run:
                    for model in self._prepared.models:
                        stack.enter_context(showing_ties(model))
                super().load_state(input_dir, *args, **kwargs)
            self._steps.is_fast_forwarding = self.workers is None
            self._loaded_checkpoint = Path(input_dir or Path(self.project_dir, "checkpoints"))
        except (OSError, ValueError):
            if self.workers is not None or not may_join_a_run():
                raise
            self._missing_checkpoint = input_dir or self.project_dir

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
        if accelerator._steps.is_epoch_open and train_loader and self.loader is train_loader.loader:
            return accelerator._steps.train(accelerator._open(), self._skip_batches)
        return self._evaluate()

    def _evaluate(self) -> Iterator[Any]:
        accelerator = self._accelerator
        passes, workers = accelerator._passes, accelerator.workers
        if workers is None:
            yield from passes.read_whole(self.whole)
        else:
            accelerator._steps.stop_after_break()
            yield from passes.read_share(accelerator.fleet, workers, self.loader, self.whole)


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

    @contextmanager
    def _writing_directly(self) -> Iterator[None]:
        accelerator = self._accelerator
        with (
            patching(accelerator, workers=None, is_local=True, _write=lambda action, *_: action()),
            patching(accelerator._passes, rounds=None),
            patching(accelerator._steps, step=None),
        ):
            yield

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
            "is_fast_forwarding": self._accelerator._steps.is_fast_forwarding,
            "iteration": self._accelerator.project_configuration.iteration,
            "keeps_zeros": self._prepared.keeps_zeros,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        accelerator = self._accelerator
        accelerator._tracker_settings = accelerator._tracker_settings or state_dict["trackers"]
        accelerator._steps.is_fast_forwarding = state_dict["is_fast_forwarding"]
        accelerator.project_configuration.iteration = state_dict["iteration"]
        self._prepared.optimizers[0].keeps_zeros = state_dict["keeps_zeros"]


def _rewind_files(run: AcceleratorRun, project: Any) -> None:
    """Accelerate refuses to write a numbered checkpoint again, and the journal may not list it."""
    run.files.begin()
    if project.automatic_checkpoint_naming and project.project_dir is not None:
        root = Path(project.project_dir, "checkpoints").resolve()
        numbers = {p: p.name.removeprefix("checkpoint_") for p in root.glob("checkpoint_*")}
        later = [p for p, n in numbers.items() if n.isdecimal() and int(n) >= project.iteration]
        run.files.withdraw(later, root.parent)


def _has_loss_scale(project_dir: Any, input_dir: Any) -> bool:
    """Whether that checkpoint has one. Without a directory, Accelerate loads its latest."""
    if input_dir is None:
        numbered = Path(project_dir or "", "checkpoints").glob("checkpoint_[0-9]*")
        # A longer name has a higher number.
        input_dir = max(numbered, key=lambda path: (len(path.name), path.name), default="")
    return Path(input_dir, SCALER_NAME).expanduser().exists()


def _register(
    run: AcceleratorRun, device: torch.device, name: str, obj: Any, *, may_differ: bool = False
) -> None:
    try:
        copy_to_host(obj.state_dict(), copy=lambda tensor: tensor)
    except UsageError:
        obj = PackedState(obj, device)
    # Where ranks differ, the run keeps each one's entries, so the replica check need not warn.
    on_unequal = (lambda _: None) if may_differ else None
    run.interface.session.worker_state.register(name, obj, on_unequal=on_unequal)
