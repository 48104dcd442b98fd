"""``ShoalStrategy``: ranks, collectives and files. ``loops.py`` has the steps."""

from __future__ import annotations

import copy
import logging
import math
import os
import signal
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from lightning_utilities.core.rank_zero import rank_zero_only
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import LBFGS, Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from shoal._support.patches import Patch
from shoal._support.saved_files import find_saved_files
from shoal._support.torch_internals import BatchNormBase, tree_leaves
from shoal._support.worker_env import worker_env
from shoal.data.sampler_shares import keep_shares, restore_size
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.fleet import default_group
from shoal.fleet.checkpoint import bucket_files
from shoal.fleet.fleet import Fleet
from shoal.fleet.script.caller import find_caller
from shoal.fleet.sharding.model import list_fsdp_modules
from shoal.fleet.step.batch_policy import Split, find_imposed_policy
from shoal.frameworks.attributes import patching, read_own_attributes, reduce_as
from shoal.frameworks.command import RunCommand
from shoal.frameworks.start import (
    count_start_workers,
    is_first_worker,
    may_join_a_run,
    read_start_rank,
    taking_turns,
)
from shoal.integrations.lightning.collectives import REDUCTIONS, AllGather, is_called_by_lightning
from shoal.integrations.lightning.loader_hooks import has_read_rank, watching_ranks
from shoal.integrations.lightning.logs import continue_csv, skip_hyperparameters
from shoal.integrations.lightning.loops import ElasticEpochLoop, ElasticFitLoop, read_loader
from shoal.integrations.lightning.metrics import synchronizing
from shoal.integrations.lightning.order import RankLoaders, WholeOrder
from shoal.integrations.lightning.package import (
    PACKAGE,
    AsyncCheckpointIO,
    LayerSync,
    SingleDeviceStrategy,
    Strategy,
    Trainer,
    callbacks,
    loggers,
    reset_seed,
)
from shoal.integrations.lightning.refusals import (
    add_restart_advice,
    format_fixed_size,
    refuse,
)
from shoal.integrations.lightning.script import LightningScript, list_hooks
from shoal.integrations.lightning.sharding import (
    check_sharded_options,
    make_layers_callable,
    materialize,
    run_as_forward,
)
from shoal.integrations.lightning.state import TrainerState, start_from_counters
from shoal.integrations.lightning.validation import ElasticValidationLoop
from shoal.integrations.sharding.model import create_mesh, shard_model, shard_optimizer
from shoal.integrations.sharding.whole_state import accept_whole_weights, write_gathered
from shoal.integrations.shared.manual_updates import needs_closure
from shoal.integrations.shared.rank_samplers import acting_as_rank
from shoal.integrations.shared.refusals import check_lightning_trainer
from shoal.integrations.shared.run import TrainerRun, close_unless_sharded, holds_batch
from shoal.integrations.shared.sample_order import (
    FrameworkOrder,
    SampleOrder,
    can_split,
)
from shoal.integrations.shared.workers import Workers, from_bytes, to_bytes

_log = logging.getLogger(__name__)

_SCALER = Patch(
    "The `scaler` of a Lightning precision plugin",
    active="During `fit()` with a `ShoalStrategy` and fp16, except in a checkpoint's save or load",
    purpose="The fleet scales the loss, so that all workers skip the same steps.",
)
# What a Trainer has given to any strategy.
_STRATEGY_ATTRIBUTES = (
    "_accelerator",
    "_checkpoint_io",
    "_precision_plugin",
    "_lightning_module",
    "_model",
    "_optimizers",
    "lr_scheduler_configs",
)


class ShoalStrategy(SingleDeviceStrategy):
    """Train on the workers of ``shoal run``, or alone. Each worker uses one device.

    The loader's batch size is per worker, as in DDP. Whichever worker is primary writes the logs and
    checkpoints. All arguments except the two below go to :func:`shoal.init`. They are listed so
    that LightningCLI finds them.

    Args:
        split_validation: whether the workers divide the validation batches, as under DDP. By default
            they do, unless the module or a callback has a hook that may read what it kept from them.
        shard_layers: under ``--replica-size``, the classes of the layers whose weights are gathered one at a
            time, or their names. The default is the model's repeated blocks.

    Attributes:
        fleet: this worker's fleet, from ``on_fit_start`` on.
        is_loading: whether Lightning is asking for a loader.
        has_opened_logs: whether this worker has been the one that writes the run's logs.

    Note:
        - Epoch-level metrics cover all workers, with or without ``sync_dist``. They lack the training
          batches of a worker that failed, and count a retried batch twice. Inside an epoch of a sync
          rule, ``sync_dist`` covers only this worker.
        - ``all_gather`` concatenates tensors of different lengths, without DDP's padding.
        - ``train_dataloader`` is called before ``configure_optimizers`` and ``on_fit_start``, and sees
          rank 0 on every worker.
        - A loader has DDP's order, without its padding. As under DDP, that shuffles a sequential loader
          too, but only if the run starts with several workers and the global batch follows them.
        - Lightning starts a loader's processes once before shoal does, so reading a stream must not use
          up its source.
        - ``prepare_data`` runs on every worker, in turn.
        - A batch of None adds no gradient, and its worker still applies the others' update. Unlike in
          Lightning, every accumulated step starts without gradients.
        - If ``on_train_batch_start`` returns -1, it must do so on all workers in the same step.
        - A script that uses ``pytorch_lightning`` must import it before this class, and must not import
          ``lightning``.
        - For a ``ckpt_path`` from the first epoch, shoal assumes an unchanged number of workers. Under
          a sync rule, the checkpoint must be from an epoch's end.
    """

    strategy_name = "shoal"
    _has_been_primary = False  # This process, under any Trainer.

    def __init__(
        self,
        *,
        split_validation: bool | None = None,
        batch_policy: Any = None,
        scaling: Any = None,
        sync: Any = None,
        trigger: str | None = None,
        wire: str | None = None,
        lost: str | None = None,
        shards: str | None = None,
        batch_norm: str | None = None,
        deterministic: bool | None = None,
        seed: int | None = None,
        run_dir: str | os.PathLike[str] | None = None,
        resume: bool | None = None,
        keep_lr: bool | None = None,
        checkpoint_seconds: float | None = None,
        log_with: str | list[str] | None = None,
        shard_layers: Any = None,
        **options: Any,
    ) -> None:
        others = ("self", "split_validation", "shard_layers", "options", "__class__", "others")
        listed = {k: v for k, v in locals().items() if k not in others and v is not None}
        super().__init__()
        self.parallel_devices: list[torch.device] = []  # Lightning fills it in.
        self._options = listed | options
        self._split_validation = split_validation
        self._shard_layers = shard_layers
        self._forget_run()
        self._saved_scaler: GradScaler | None = None  # the one that the fleet has taken
        self._replaces_ddp = False  # whether --adapt has found DDP named in the script
        self._is_size_hidden = False
        self.is_loading = False
        self._loader_rank = 0
        self._loader_size: int | None = None
        self._reads: set[str] = set()
        self.global_rank = read_start_rank()
        self._may_continue = may_join_a_run() or bool(resume)
        self.has_opened_logs = self.is_global_zero and not self._may_continue
        # Rank 0's replacement opens no logs before it joins, because a peer may be writing them.
        is_newcomer = not (is_first_worker() or ShoalStrategy._has_been_primary)
        vars(rank_zero_only)["rank"] = self.global_rank or int(is_newcomer)

    def _forget_run(self) -> None:
        """Set the attributes that belong to one call of ``fit()``."""
        self.fleet: Fleet | None = None
        self._workers: Workers | None = None
        self._until_teardown = ExitStack()
        self._evaluation = ExitStack()
        self._loading: ExitStack | None = None
        self._rank_loaders: RankLoaders | None = None
        self._is_evaluating = False
        self._is_in_end_hook = False

    def __copy__(self) -> ShoalStrategy:
        twin = object.__new__(type(self))
        vars(twin).update(vars(self))
        return twin

    def __deepcopy__(self, memo: dict[int, Any]) -> ShoalStrategy:
        """Share a running fleet with the copy of a callback that refers to the Trainer."""
        if self._workers is not None or worker_env.is_sharded_run:
            return self
        memo[id(self)] = twin = object.__new__(type(self))
        twin._forget_run()
        omitted = {*vars(twin), "_loop", "_state", "_signal_handlers"}
        vars(twin).update(copy.deepcopy(read_own_attributes(self, omitted), memo))
        return twin

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Once it has trained, it is pickled as Lightning's own strategy, which loads without shoal."""
        if not self._is_pickled_as_plain:
            return super().__reduce_ex__(protocol)
        plain = self._create_plain()
        own = {name: vars(self)[name] for name in _STRATEGY_ATTRIBUTES}
        return reduce_as(type(plain), plain.__getstate__() | own)

    @property
    def _is_pickled_as_plain(self) -> bool:
        return self.fleet is not None or self._rank_loaders is not None

    def _create_plain(self) -> Strategy:
        return SingleDeviceStrategy(self.root_device)

    def __repr__(self) -> str:
        # Lightning shows this when it rejects a strategy of its other package.
        return (
            f"ShoalStrategy(for {PACKAGE}; import only one of lightning.pytorch and "
            "pytorch_lightning, before shoal.integrations.lightning)"
        )

    @property
    def root_device(self) -> torch.device:
        devices = self.parallel_devices or [torch.device("cpu")]
        if devices[0].type != "cuda" or not worker_env.is_launched:
            return devices[0]
        index = int(os.environ["LOCAL_RANK"])
        return devices[index] if index < len(devices) else torch.device("cuda", index)

    @property
    def is_global_zero(self) -> bool:
        return self._rank == 0

    @property
    def global_rank(self) -> int:
        """This worker's rank. In a loader hook it is the same on all workers, which need the same data."""
        self._reads.add("rank")
        return self._loader_rank if self._loader_size else self._read_rank()

    @global_rank.setter
    def global_rank(self, rank: int) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self._rank = rank

    def _read_rank(self) -> int:
        return self._rank

    @property
    def local_rank(self) -> int:
        """This worker's place on its machine under ``--adapt``, and otherwise 0."""
        if not worker_env.is_adapted:
            return 0
        return self.global_rank if self._loader_size else int(os.environ["LOCAL_RANK"])

    @local_rank.setter
    def local_rank(self, _: int) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        """Ignore the 0 that the base class assigns."""

    @property
    def world_size(self) -> int:
        """The number of workers. For loaders and a held batch, those that the run started with.

        A batch that is split gets the present number, since it may gather from that many.

        It is 1 in an evaluation whose batches all reach this worker, as ``all_gather`` is local there.
        """
        self._reads.add("size")
        if self._loader_size:
            return self._loader_size
        if self._is_size_hidden:
            self._is_size_hidden = False
            return 1
        return self._count_workers()

    @world_size.setter
    def world_size(self, _: int) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        """Ignore the 1 that the base class assigns."""

    def _count_workers(self) -> int:
        workers = self._workers
        if workers and worker_env.is_adapted and (self._is_evaluating or self._is_in_end_hook):
            return workers.share_position[1]
        if self._is_evaluating:
            is_in_share = workers and self._loop.val_loop.is_in_share
            if not (is_in_share or (workers and workers.shares)):
                return 1
        if workers is None or self.fleet is None:
            return count_start_workers()
        is_in_split_batch = self._loop.trainer_run.mode.is_split and self._loop.is_in_batch
        if self._rank_loaders is not None and not is_in_split_batch:
            return count_start_workers()
        return self.fleet.workers

    def validating(self) -> AbstractContextManager[None]:
        """Enclose a validation. Lightning calls the script's first hooks before ``on_validation_start``."""
        return patching(self, _is_evaluating=True) if worker_env.is_adapted else nullcontext()

    @contextmanager
    def running_end_hooks(self) -> Iterator[None]:
        """Under ``--adapt``, let ``world_size`` and the collectives cover the workers that are present."""
        assert self._workers is not None
        is_together = worker_env.is_adapted and self._workers.can_gather
        shares = True if is_together else self._workers.shares
        with patching(self, _is_in_end_hook=True), self._workers.sharing(shares):
            yield

    def collect_files(self) -> None:
        """Give every machine the best and the last checkpoint, which the script may load from now on."""
        if isinstance(self.checkpoint_io, AsyncCheckpointIO):
            self.checkpoint_io.teardown()  # It waits for the writes, and starts again for the next.
        self._state.files.collect(self._loop.trainer_run)

    @property
    def _divides_data(self) -> bool:
        """Whether Lightning's own samplers divide the data, as they do under DDP."""
        return False

    def on_validation_start(self) -> None:
        self._is_evaluating = True
        # A sum over all workers would repeat the samples.
        if worker_env.is_adapted and self._workers is None and not self._divides_data:
            self._evaluation.enter_context(default_group.assuming_position(0, 1))

    def on_validation_end(self) -> None:
        self._is_evaluating = False
        self._evaluation.close()

    on_test_start = on_predict_start = on_validation_start
    on_test_end = on_predict_end = on_validation_end

    @property
    def is_distributed(self) -> bool:
        """True in ``fit()``, where it turns on ``sync_dist``, but Lightning must not shard a loader."""
        return self._workers is not None and not self.is_loading

    @property
    def _is_ddp(self) -> bool:
        """Whether the script would have run under DDP. A constant batch equals one process."""
        given = self._options.get("batch_policy", "proportional")
        policy = find_imposed_policy(RunOverrides.from_environment()) or given
        has_ranks = (
            policy == "proportional"
            or isinstance(policy, Split)
            or str(policy).startswith("split:")
        )
        return self._replaces_ddp or (count_start_workers() > 1 and has_ranks)

    def on_exception(self, exception: BaseException) -> None:
        if self.lightning_module is not None:
            add_restart_advice(exception, self.lightning_module.trainer)

    # Setup

    def setup_environment(self) -> None:
        super().setup_environment()
        assert self.lightning_module is not None
        trainer: Any = self.lightning_module.trainer
        if worker_env.is_adapted and (self._replaces_ddp or count_start_workers() > 1):
            self._set_up_distributed()
        connector = trainer._data_connector
        self._patch(connector, prepare_data=partial(self._prepare_data, connector.prepare_data))
        if self._divides_data:
            return
        is_held = holds_batch(self._options)
        if is_held:
            for name in ("limit_val_batches", "limit_test_batches"):
                limit = getattr(trainer, name)
                if isinstance(limit, int):  # It counts one rank's batches.
                    self._patch(trainer, **{name: limit * count_start_workers()})
        if trainer.state.fn == "fit" and is_held:
            self._rank_loaders = RankLoaders(
                trainer, count_start_workers(), self._acting_as_rank, is_ddp=self._is_ddp
            )
        loops = trainer.validate_loop, trainer.test_loop, trainer.predict_loop
        for loop in (trainer.fit_loop, trainer.fit_loop.epoch_loop.val_loop, *loops):
            source, load = loop._data_source, self._load_whole
            if loop is trainer.fit_loop and self._rank_loaders is not None:
                load = self._load_ranks
            self._patch(source, dataloader=partial(load, source.dataloader))
        if worker_env.is_sharded_run:
            for loop in (trainer.fit_loop.epoch_loop.val_loop, *loops):
                self._patch(loop, inference_mode=False)  # FSDP reuses what it has gathered.
            if self.lightning_module.device_mesh is None:
                self.lightning_module._device_mesh = create_mesh(self.root_device)
        if trainer.state.fn != "fit":
            return
        if worker_env.is_sharded_run:
            check_sharded_options(trainer)
        _check_options(trainer)
        # The existing loops hold the Trainer's settings and data sources.
        ElasticFitLoop.extend(trainer.fit_loop)
        bar = trainer.progress_bar_callback
        self._progress_bar = bar if getattr(bar, "is_enabled", False) else None
        # Epoch-level metrics cover all workers without that option.
        warnings.filterwarnings("ignore", "It is recommended to use .* sync_dist=True")
        if self._may_continue:  # The files are the run's own.
            warnings.filterwarnings("ignore", "Checkpoint directory .* exists and is not empty")
            if vars(rank_zero_only)["rank"] == 0:  # Lightning is about to open the logs.
                _continue_csv_logs(trainer)
        if not is_first_worker():
            _skip_saving_config(trainer)

    def _set_up_distributed(self) -> None:
        """Do what ``DDPStrategy`` does at this point."""
        reset_seed()
        if not dist.is_initialized():
            default_group.init_process_group()
            dist.init_process_group("nccl" if self.root_device.type == "cuda" else "gloo")

    def _prepare_data(self, prepare: Callable[[], None]) -> None:
        """Every worker may be the first on its machine, so each does the work of rank 0, in turn."""
        with taking_turns(), self._acting_as_rank(0, count_start_workers()):
            prepare()

    @contextmanager
    def _acting_as_rank(self, rank: int, size: int) -> Iterator[None]:
        # A ported script has been told not to divide its data by what torch.distributed reports.
        group = acting_as_rank(rank, size) if worker_env.is_adapted else nullcontext()
        with group, patching(self, _loader_rank=rank, _loader_size=size):
            yield

    def barrier(self, name: str | None = None, *args: Any, **kwargs: Any) -> None:
        """Wait only in the script's calls."""
        if not is_called_by_lightning():
            self._gather_for_script(None, "barrier()")
            return
        if name == "post_setup" and self._reads == {"rank", "size"} and count_start_workers() > 1:
            _warn_about_shards("setup() reads trainer.global_rank and trainer.world_size")
        self._reads.clear()

    def _call_loader_hook(self, load: Callable[[], Any], rank: int, size: int) -> tuple[Any, bool]:
        """Return the hook's loaders for one rank, and whether it has read that rank."""
        watching = watching_ranks() if worker_env.is_adapted else nullcontext({})
        self._reads.clear()
        with self._acting_as_rank(rank, size), watching as places:
            loaders = load()
        return loaders, "rank" in self._reads or bool(places and has_read_rank(places, loaders))

    def _load_ranks(self, load: Callable[[], Any]) -> Any:
        assert self._rank_loaders is not None
        return self._rank_loaders.load(partial(self._call_loader_hook, load))

    def _load_whole(self, load: Callable[[], Any]) -> Any:
        """Return a hook's loaders with all of the data, and with the batch sizes that DDP would have.

        A hook that reads the rank may have taken a shard, so it runs again as for one process.
        """
        with patching(self, _reads=set()):
            shards, has_read = self._call_loader_hook(load, 0, count_start_workers())
            if not has_read or count_start_workers() == 1:
                return shards
            loaders, _ = self._call_loader_hook(load, 0, 1)
            if "size" not in self._reads:
                _warn_about_shards(
                    "A loader hook reads trainer.global_rank, but not its world_size"
                )
        leaves = (tree_leaves(getattr(one, "flattened", one)) for one in (shards, loaders))
        for shard, whole in zip(*leaves, strict=False):
            if type(getattr(whole, "batch_sampler", None)) is BatchSampler:
                self._patch(whole.batch_sampler, batch_size=shard.batch_sampler.batch_size)
                self._patch(whole, batch_size=shard.batch_size)
        return loaders

    @contextmanager
    def loading_training_data(self) -> Iterator[None]:
        with ExitStack() as stack, patching(self, is_loading=True, _loading=stack):
            yield

    def read_training_data(self) -> tuple[DataLoader[Any], float, FrameworkOrder]:
        """Return one loader, the limit on its batches that is left to apply, and its order."""
        assert self.lightning_module is not None
        trainer, ranks = self.lightning_module.trainer, self._rank_loaders
        if ranks is not None:
            order = SampleOrder(ranks.seed, count_start_workers())
            return ranks.arrange(order, trainer.accumulate_grad_batches), 1.0, ranks
        loader, limit = read_loader(trainer)
        return loader, limit, WholeOrder(trainer, loader, is_ddp=self._is_ddp)

    def process_dataloader(self, dataloader: object) -> object:
        """Undo the split of a ``DistributedSampler``, since the workers divide the batches themselves.

        Under a held batch, the training loaders are instead those of DDP's rank 0.
        """
        if self._divides_data:
            return dataloader
        if self._rank_loaders is not None and self._loading is not None:
            restore_size(dataloader, count_start_workers())
        keep_shares(dataloader)
        if self._rank_loaders is not None and self._loading is not None:
            dataloader = self._rank_loaders.prepare(dataloader)
            is_stateful = hasattr(dataloader, "state_dict")  # Such a loader uses its own iterator.
            if isinstance(dataloader, DataLoader) and not is_stateful:
                # Lightning starts a pass that it does not use, which would advance the generators.
                self._loading.enter_context(patching(dataloader, _get_iterator=lambda: iter(())))
            return dataloader
        sampler: Any = getattr(getattr(dataloader, "batch_sampler", None), "sampler", None)
        if isinstance(sampler, DistributedSampler) and sampler.num_replicas > 1:
            is_plain = type(sampler) is DistributedSampler
            size = len(sampler.dataset) if is_plain else sampler.total_size  # pyright: ignore
            self._patch(sampler, num_replicas=1, rank=0, num_samples=size, total_size=size)
        return dataloader

    def _patch(self, obj: object, **attributes: object) -> None:
        self._until_teardown.enter_context(patching(obj, **attributes))

    @property
    def _is_sharded(self) -> bool:
        module = self.lightning_module
        return worker_env.is_sharded_run and module is not None and bool(list_fsdp_modules(module))

    @property
    def _may_have_shards(self) -> bool:
        """After ``fit()``, the optimizer's state can be sharded although the model is whole."""
        return self._is_sharded or (worker_env.is_sharded_run and self.fleet is not None)

    def model_to_device(self) -> None:
        module: Any = self.lightning_module
        if self._is_sharded or (worker_env.is_sharded_run and module.trainer.state.fn == "fit"):
            materialize(module, self.root_device)
            uses_bf16 = self.precision_plugin.precision == "bf16-mixed"
            shard_model(
                module,
                self.root_device,
                self._shard_layers,
                uses_bf16=uses_bf16,
                save_call="trainer.save_checkpoint(path)",
            )
            make_layers_callable(module)
            if module.device == self.root_device:  # Even a move in place swaps sharded tensors.
                return
        super().model_to_device()

    def load_model_state_dict(self, checkpoint: Any, strict: bool = True) -> None:
        if worker_env.is_sharded_run:
            assert self.lightning_module is not None
            materialize(self.lightning_module, self.root_device)
            accept_whole_weights(self.lightning_module)
        super().load_model_state_dict(checkpoint, strict)

    def setup(self, trainer: Trainer) -> None:
        fit_loop: Any = trainer.fit_loop
        if trainer.state.fn == "fit":
            fit_loop.trainer_run = None
            fit_loop.setup_data()
        elif not self._divides_data:
            self._until_teardown.enter_context(synchronizing(trainer.lightning_module, None))
        if (
            trainer.state.fn != "fit"
            or trainer.train_dataloader is None
            or not fit_loop.max_batches
        ):
            return super().setup(trainer)
        loader, limit, order = self.read_training_data()
        accumulation = trainer.accumulate_grad_batches
        run = TrainerRun(
            loader,
            accumulation,
            self._options,
            limit_batches=limit,
            framework_order=order,
            splits_held_batch=self._is_exact_only_if_split(trainer.lightning_module),
        )
        refuse(
            {
                "a batch_policy that accumulates, with manual optimization": (
                    not trainer.lightning_module.automatic_optimization
                    and run.mode.accumulation > 1,
                    "Omit batch_policy.",
                )
            }
        )
        run.framework_trainer = trainer
        run.keeps_ranks_whole = True  # Hooks run after each batch, and see its index.
        if (steps := run.overrides.max_steps) is not None:
            fit_loop.epoch_loop.max_steps = steps
            is_sized = run.counter.epoch_batches < math.inf
            fit_loop.max_epochs = math.ceil(steps / run.counter.epoch_steps) if is_sized else -1
        if run.overrides.advised_end is not None:  # An advised run follows trials, which have none.
            for callback in trainer.early_stopping_callbacks:
                vars(trainer)["callbacks"].remove(callback)
        fit_loop.trainer_run = run
        ElasticEpochLoop.extend(fit_loop.epoch_loop)
        ElasticValidationLoop.extend(fit_loop.epoch_loop.val_loop)
        fit_loop.epoch_loop.val_loop.attach(run, self._split_validation)
        self._loop: ElasticEpochLoop = fit_loop.epoch_loop
        self._loop.attach(run)
        super().setup(trainer)
        self._join(trainer, run)

    def _is_exact_only_if_split(self, module: Any) -> bool:
        """Whether DDP's ranks need to run at the same time, and larger batches give the same result."""
        if self._options.get("batch_norm") == "sync":
            return True
        has_norm = any(isinstance(layer, BatchNormBase) for layer in module.modules())
        return not (module.automatic_optimization or has_norm)

    def _join(self, trainer: Any, run: TrainerRun) -> None:
        is_manual = (
            len(self.optimizers) > 1
            or needs_closure(self.optimizers[0])
            or not self.optimizers[0].param_groups  # configure_optimizers() returned None.
            or not (trainer.lightning_module.automatic_optimization or run.manual_update_conflict)
        )
        scaler = getattr(self.precision_plugin, "scaler", None)
        if worker_env.is_sharded_run and not is_manual:
            shard_optimizer(self.optimizers[0])
        # Lightning would restore the rest of ckpt_path later, over the state of a run in progress.
        connector = trainer._checkpoint_connector
        connector.restore_training_state()
        checkpoint, connector._loaded_checkpoint = connector._loaded_checkpoint, {}
        if scaler is not None and not is_manual:
            self._hand_over_scaler(scaler)
        self._state = TrainerState(trainer)
        trainer.fit_loop.script = LightningScript(trainer, run)
        run.open(
            self._state,
            trainer.lightning_module,
            self.optimizers,
            [config.scheduler for config in self.lr_scheduler_configs],
            is_manual=is_manual,
            scaler=scaler,
            paces_schedulers=trainer.lightning_module.automatic_optimization,
            moves_batches=False,  # The module's transfer hooks do that.
            script=trainer.fit_loop.script,
            device=self.root_device,
            resume=True if checkpoint else None,
        )
        self.fleet = run.fleet
        if is_manual and run.mode.shares_rank_batches:
            _require_all_ranks(run)
        planned = run.counter.planned_workers
        if not run.is_passing_through:
            start_from_counters(run, trainer, checkpoint)
        run.join(resume_option="ckpt_path" if checkpoint else None)
        if run.is_at_start:
            self._state.files.repeat_start(run.files)
        self._workers = run.workers
        if worker_env.is_adapted and run.is_at_start and run.workers.can_gather:
            # All workers run the start hooks.
            self._until_teardown.enter_context(run.workers.sharing(True))
        plugin = self.precision_plugin
        self._patch(plugin, backward=partial(self._backward, plugin.backward))
        if run.counter.planned_workers != planned:
            self._loop.attach(run)
            run.replan(self._configure_schedulers_again)
        if not run.is_at_start:
            trainer.fit_loop.repeat_loading(*self._state.loadings)
            for logger in trainer.loggers:
                if isinstance(logger, loggers.TensorBoardLogger):
                    log = skip_hyperparameters(logger, lambda: run.has_started)
                    self._patch(logger, log_hyperparams=log)
        self._state.is_joining = False
        if checkpoint or not run.is_at_start:
            self._patch(trainer, num_sanity_val_steps=0)
        numbers = (signal.SIGTERM, signal.SIGUSR1)
        self._signal_handlers = {number: signal.getsignal(number) for number in numbers}
        _skip_saving_config(trainer)
        for callback in trainer.callbacks:
            if isinstance(callback, callbacks.ModelCheckpoint):
                self._patch(callback, file_exists=partial(self._file_exists, callback.file_exists))
                link = partial(self._link_checkpoint, callback._link_checkpoint)
                self._patch(callback, _link_checkpoint=link)
        if (saved := find_saved_files()) is not None:
            saved.before_release.append(save_logs := self._state.files.save_logs)
            self._until_teardown.callback(saved.before_release.remove, save_logs)
        self.update_rank(is_training=False)
        if self.is_global_zero:
            self._state.files.take_over()
        run.workers.on_rank_change = self.update_rank
        hooks = list_hooks(trainer, "on_fit_start", "on_train_start")
        trainer.fit_loop.start_hooks = ExitStack()
        trainer.fit_loop.start_hooks.enter_context(run.keeping_model(hooks))

    def _hand_over_scaler(self, scaler: GradScaler) -> None:
        """Turn off the precision plugin's scaler. The plugin still saves and loads its state."""
        plugin = self.precision_plugin

        def run_with_scaler(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            with patching(plugin, scaler=self._saved_scaler):
                return method(*args, **kwargs)

        self._until_teardown.callback(_SCALER.set(plugin, "scaler", None))
        self._patch(self, _saved_scaler=scaler)
        for name in ("state_dict", "load_state_dict"):
            self._patch(plugin, **{name: partial(run_with_scaler, getattr(plugin, name))})

    def restore_signal_handlers(self) -> None:
        """Undo Lightning's. Under the launcher a signal is a request to leave the fleet."""
        for number, handler in self._signal_handlers.items():
            if signal.getsignal(number) is not handler:
                signal.signal(number, handler)

    def _configure_schedulers_again(self) -> list[Any]:
        module = self._loop.trainer.lightning_module
        held = {k: v for k, v in vars(module).items() if isinstance(v, Optimizer | LRScheduler)}
        optimizers, configs = self.optimizers, self.lr_scheduler_configs
        self.setup_optimizers(self._loop.trainer)
        schedulers = [config.scheduler for config in self.lr_scheduler_configs]
        self.optimizers, self.lr_scheduler_configs = optimizers, configs
        vars(module).update(held)
        return schedulers

    def update_rank(self, *, is_training: bool = True) -> None:
        """Follow the fleet's ranks. A new primary takes over the logs and the progress bar."""
        was_primary = self.is_global_zero
        self.global_rank = vars(rank_zero_only)["rank"] = self._loop.trainer_run.workers.rank
        if self.is_global_zero and not (was_primary and self.has_opened_logs):
            self._state.files.take_over()
            _continue_csv_logs(self._loop.trainer)
            self.has_opened_logs = True
            ShoalStrategy._has_been_primary = True
        if self.is_global_zero == was_primary:
            return
        trainer, bar = self._loop.trainer, self._progress_bar
        if bar is not None:
            (bar.disable if was_primary else bar.enable)()
            if is_training and self._workers is not None and self.is_global_zero:
                bar.on_train_start(trainer, trainer.lightning_module)
                bar.on_train_epoch_start(trainer, trainer.lightning_module)
                if trainer.validating:
                    bar.on_validation_start(trainer, trainer.lightning_module)

    def teardown(self) -> None:
        self._workers = None
        self._rank_loaders = None
        self._is_evaluating = False
        self._evaluation.close()
        self._until_teardown.close()
        if self.fleet is not None:
            # If a start hook has raised, this frees the copy of the model.
            self._loop.trainer.fit_loop.start_hooks = ExitStack()
            has_passed_through = self._loop.trainer_run.is_passing_through
            if has_passed_through and self._progress_bar is not None and read_start_rank() == 0:
                self._progress_bar.enable()  # The script may use it again, as rank 0.
            close_unless_sharded(self.fleet)
        if not self._may_have_shards:
            return super().teardown()
        # The shards stay on their device, where FSDP gathers them.
        assert self.accelerator is not None
        for part in (self.precision_plugin, self.accelerator, self.checkpoint_io):
            part.teardown()

    # Steps

    def _run_step(self, step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not worker_env.is_sharded_run:
            return step(*args, **kwargs)
        return run_as_forward(self.lightning_module, partial(step, *args, **kwargs))

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        return self._run_step(super().validation_step, *args, **kwargs)

    def test_step(self, *args: Any, **kwargs: Any) -> Any:
        return self._run_step(super().test_step, *args, **kwargs)

    def predict_step(self, *args: Any, **kwargs: Any) -> Any:
        return self._run_step(super().predict_step, *args, **kwargs)

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        output = self._run_step(super().training_step, *args, **kwargs)
        # Lightning reads world_size next, to refuse a skipped batch that DDP could not handle.
        assert self.lightning_module is not None
        self._is_size_hidden = output is None and self.lightning_module.automatic_optimization
        return output

    def pre_backward(self, closure_loss: Tensor) -> None:
        if self._workers is not None and (updates := self._loop.trainer_run.updates) is not None:
            updates.record_loss(closure_loss)

    def _backward(
        self,
        backward: Callable[..., None],
        loss: Tensor,
        module: Any,
        optimizer: Any,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        """Replace the precision plugin's ``backward``, so that the hooks after it see global gradients."""
        run = self._loop.trainer_run
        if run.updates is None:
            return self._loop.backward(loss, *args, **kwargs)
        step = self._loop.step
        size = step.plan.find_relative_size(step.backward_calls)
        backward(loss if size == 1 else loss * size, module, optimizer, *args, **kwargs)
        if not self._loop.is_accumulating:
            run.updates.average_gradients(run.workers)

    def optimizer_step(
        self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **kwargs: Any
    ) -> Any:
        if self._workers is None:
            return super().optimizer_step(optimizer, closure, model, **kwargs)
        run = self._loop.trainer_run
        if run.updates is None:
            name = "arguments for optimizer.step()"
            refuse({name: (kwargs, "Set them in the parameter groups.")})
            loss = closure()
            self._loop.update(optimizer)
            return loss

        def evaluate() -> Any:  # The line search must take the same path on every worker.
            return run.workers.average(torch.as_tensor(closure()).detach())

        is_search = isinstance(optimizer, LBFGS)
        return super().optimizer_step(
            optimizer, evaluate if is_search else closure, model, **kwargs
        )

    # Collectives. Where a worker has seen all of the data, its own value is already the result.

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the object of rank ``src``. Lightning's own calls are local: the run's state has those."""
        if is_called_by_lightning():
            workers = self._workers
            is_decision = workers and workers.shares and type(obj) is bool
            return self._follow_if_sharded(obj) if is_decision else obj
        values = dict(self._gather_for_script((self._rank, obj), "broadcast()"))
        has_peers = self._workers is not None and self._loop.trainer_run.fleet.workers > 1
        if src not in values or (has_peers and len(values) == 1):
            _log.warning(
                "Only the ranks %s took part in the broadcast at %s, so the workers may have different "
                "values. A joiner repeats the start hooks alone%s.",
                sorted(values),
                find_caller(),
                "" if worker_env.is_adapted else ": broadcast in setup() instead",
            )
        return values.get(src, values[min(values)])

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Combine the workers' decisions in the script's calls.

        Lightning's own callbacks decide by metrics that all workers share. If the model is sharded they
        follow the primary, since saving and validating then need all workers.
        """
        if (workers := self._workers) is None:
            return decision
        if is_called_by_lightning():
            return self._follow_if_sharded(decision)
        decisions = workers.gather_shares(bool(decision))
        return min(decisions) if all else max(decisions)

    def _follow_if_sharded(self, decision: bool) -> bool:
        if self._workers is None or not self._workers.is_sharded:
            return decision
        return self._workers.gather(bool(decision), call="a callback's decision")[0]

    def _gather_for_script(self, value: Any, call: str) -> list[Any]:
        """Before the fleet joins, the results are recorded for later workers."""
        if (workers := self._workers) is not None:
            is_apart = self._loop.val_loop.is_in_share or self._loader_size
            return [value] if is_apart else workers.gather(value, call=call)
        if count_start_workers() == 1:
            return [value]
        return [*map(from_bytes, default_group.outside_peers().gather(call, to_bytes(value)))]

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        if self._workers is None or not isinstance(tensor, Tensor):
            return tensor
        if self._follows_primary and not is_called_by_lightning():
            return self._take_from_primary(tensor)
        parts = self._workers.gather_shares(tensor.detach())
        if len(parts) == 1:
            return tensor
        name = str(getattr(reduce_op, "name", reduce_op or "sum")).lower()
        return REDUCTIONS[name](torch.stack(parts)).to(tensor.device)

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        workers = self._workers
        # A script that was written for DDP expects the ranks' dimension even on one of them.
        local = tensor[None] if worker_env.is_adapted and dist.is_initialized() else tensor
        if workers is None or self.fleet is None:
            return local
        if self._loop.is_in_batch:
            self._loop.warn_if_ranks_are_missing("all_gather()")
        is_in_share = self._loop.val_loop.is_in_share
        if self.fleet.workers == 1 or (is_in_share and worker_env.is_adapted):
            return local
        if is_in_share or (workers.shares and not workers.can_gather):
            raise UsageError(
                "Cannot call all_gather() here, because the workers run different numbers of batches. "
                "Gather in the hook at the epoch's end or, for validation_step(), pass "
                "ShoalStrategy(split_validation=False)."
            )
        if not workers.shares:
            return self._take_from_primary(local) if self._follows_primary else local
        with torch.set_grad_enabled(sync_grads and torch.is_grad_enabled()):
            return AllGather.apply(tensor, workers)

    @property
    def _follows_primary(self) -> bool:
        """Whether every worker evaluates the whole set under ``--adapt``, and sees a world size of 1.

        Only the primary is rank 0, so only its value is whole if the script takes a share by its rank.
        """
        workers = self._workers
        if workers is None or not (worker_env.is_adapted and self._is_evaluating):
            return False
        return workers.step_together and not (workers.shares or self._loop.val_loop.is_in_share)

    def _take_from_primary(self, tensor: Tensor) -> Tensor:
        assert self._workers is not None
        own = tensor.detach() if self.is_global_zero else None
        first = self._workers.gather(own, call="a gather in an evaluation")[0]
        return tensor if first is None or own is not None else first.to(tensor.device)

    # Files

    def rewind_files(self) -> None:
        """Bring the checkpoints and logs to the run's state, before its first step on this worker."""
        self._state.files.rewind(self._loop.trainer_run)

    def _record(self, path: Any, change: Callable[..., None], *args: Any) -> None:
        with self._loop.trainer_run.files.recording(Path(path), Path(path).parent):
            change(*args)

    def _link_checkpoint(
        self, link: Callable[..., None], trainer: Any, target: str, path: str
    ) -> None:
        self._state.files.note_save(path)
        self._loop.trainer_run.workers.write(
            partial(self._write, path, link, trainer, target, path)
        )

    def _write(self, path: Any, write: Callable[..., None], *args: Any) -> None:
        self._record(path, write, *args)
        self._state.files.note_write(str(path))
        bucket_files.keep(Path(path))

    def _remove(self, path: Any, remove: Callable[[], None]) -> None:
        self._record(path, remove)
        self._state.files.remove_stored([str(path)])

    def lightning_module_state_dict(self) -> dict[str, Any]:
        if self._workers is None or self._workers.step_together:
            return super().lightning_module_state_dict()
        return self._workers.latest_output_model().state_dict()

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None
    ) -> None:
        save = partial(super().save_checkpoint, filepath=filepath, storage_options=storage_options)
        if self._workers is not None:
            run = self._loop.trainer_run
            if not run.mode.is_held and (run.fleet.workers > 1 or run.counter.planned_workers > 1):
                checkpoint["shoal"] = {
                    "workers": run.counter.planned_workers,
                    "batches": run.position.batches,
                    "seed": None if run.order is None else run.order.seed,
                }
            self._state.files.note_save(str(filepath))
            save = partial(self._write, filepath, save)
        if self._may_have_shards:
            workers = None if self.fleet is None else self._loop.trainer_run.workers
            write_gathered(workers, lambda: checkpoint, save)
        elif self._workers is None:
            save(checkpoint)
        else:
            self._workers.write(partial(save, checkpoint))
            save_copy = partial(self._save_copy, checkpoint, storage_options)
            self._state.files.replicate_if_best(str(filepath), self._loop.trainer_run, save_copy)
        if self._workers is None and self.is_global_zero:
            bucket_files.keep(Path(filepath))

    def _save_copy(self, checkpoint: dict[str, Any], storage_options: Any, path: Path) -> None:
        # AsyncCheckpointIO would return before the file exists.
        writer: Any = self.checkpoint_io
        writer = writer.checkpoint_io if isinstance(writer, AsyncCheckpointIO) else writer
        writer.save_checkpoint(checkpoint, path, storage_options=storage_options)

    def remove_checkpoint(self, filepath: Any) -> None:
        remove = partial(super().remove_checkpoint, filepath)
        if self._workers is None:
            return remove()
        self._state.files.note_removal(str(filepath))
        self._workers.write(partial(self._remove, filepath, remove))

    def _file_exists(self, check: Callable[..., bool], filepath: Any, trainer: Any) -> bool:
        """Answer as the primary does, which may be writing the file now, so that names agree."""
        with patching(self, broadcast=lambda exists: exists):
            exists = check(filepath, trainer)
        if self.is_global_zero:
            return exists or self._state.files.is_elsewhere(str(filepath))
        is_foreign = exists and not self._loop.trainer_run.files.has_created(Path(filepath))
        return is_foreign or str(filepath) in self._state.files.checkpoints


def _require_all_ranks(run: TrainerRun) -> None:
    """The script updates after each batch, so one worker cannot train the batches of two ranks."""
    if (run.interface.session.world.min_workers or 1) >= run.counter.planned_workers:
        return
    fixed_size = format_fixed_size(run.counter.planned_workers).split()
    command = RunCommand.from_environment().format_with_option(*fixed_size)
    alternative = ""
    if can_split(run.loader):
        samples = run.counter.reference_batches * run.mode.batch_size
        alternative = f" To go on with larger batches instead, pass --batch-policy split:{samples}."
    raise UsageError(
        "With manual optimization or an optimizer that needs a closure, this script's steps equal "
        f"torchrun's only on at least {run.counter.planned_workers} workers.{alternative} "
        f"Otherwise make it wait for a lost worker's replacement:\n  {command}"
    )


def _warn_about_shards(finding: str) -> None:
    # Its user may not own the script. Workers whose data differ still raise.
    if worker_env.is_adapted:
        return
    _log.warning(
        "%s. If it selects a shard of the data without a DistributedSampler, training and metrics miss "
        "the rest. Read both values in the loader hook, such as train_dataloader(), instead.",
        finding,
    )


def _continue_csv_logs(trainer: Any) -> None:
    for logger in trainer.loggers:
        if isinstance(logger, loggers.CSVLogger):
            continue_csv(logger)


def _skip_saving_config(trainer: Any) -> None:
    """LightningCLI refuses to overwrite the configuration that the first worker has written."""
    for callback in trainer.callbacks:
        if hasattr(callback, "already_saved"):
            callback.already_saved = True


def _check_options(trainer: Any) -> None:
    refuse(
        {
            "sync_batchnorm": (
                any(
                    isinstance(v, LayerSync) for v in vars(trainer._accelerator_connector).values()
                ),
                'Use ShoalStrategy(batch_norm="sync").',
            ),
            "several devices in one process": (
                trainer.strategy.parallel_devices[1:] and not worker_env.is_launched,
                "Pass devices=1, or start the script with `shoal run --workers N`.",
            ),
            **check_lightning_trainer(trainer),
        }
    )
