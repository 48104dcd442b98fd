"""Every private name of another library that shoal uses. A test compares this list with the source.

A read with a default, a write and an override all succeed after a library has renamed their target. So
the code that relies on such names calls :meth:`PrivateNames.check` first.
"""

from __future__ import annotations

import dis
import functools
import importlib
import itertools
import logging
import os
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from importlib.machinery import SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

from shoal.errors import UsageError

_log = logging.getLogger(__name__)

TESTED_VERSIONS = {
    "accelerate": "1.16",
    "datasets": "5.3",
    "lightning": "2.6",
    "omegaconf": "2.4",
    "pytorch_lightning": "2.6",
    "safetensors": "0.8",
    "tensorboard": "2.22",
    "tensorboardX": "2.6",
    "torch": "2.16",
    "torchdata": "0.11",
    "torchmetrics": "1.9",
    "transformers": "5.27",
    "trl": "1.21",
}
"""The version of each library that a report of a missing name recommends."""


@dataclass(frozen=True, eq=False)
class PrivateNames:
    """The names that one feature needs from one library.

    Attributes:
        places: The names, separated by spaces, by ``module:`` or ``module:Class`` below ``package``.
        effect: What goes wrong without them. If this is empty, the feature is refused.
    """

    package: str
    places: Mapping[str, str]
    effect: str = ""

    def list_names(self) -> list[tuple[str, str]]:
        """Return each name after the full path of its place."""
        return [
            (f"{self.package}.{place}".replace(".:", ":"), name)
            for place, names in self.places.items()
            for name in names.split()
        ]

    def list_missing(self) -> list[str]:
        return [
            f"{place.replace(':', '.').rstrip('.')}.{name}"
            for place, name in self.list_names()
            if not has_name(place, name)
        ]

    def check(self) -> None:
        """Raise ``UsageError`` for a missing name, or warn once if there is an ``effect``."""
        if self in _checked:
            return
        if missing := self.list_missing():
            message = describe_missing(self.package.partition(".")[0], missing, self.effect)
            if not self.effect:
                raise UsageError(message)
            _log.warning("%s", message)
        _checked.add(self)

    def check_if_imported(self) -> None:
        if sys.modules.get(self.package) is not None:
            self.check()


_checked: set[PrivateNames] = set()

# torch

TRAINING = PrivateNames(
    "torch",
    {
        ":Tensor": "_backward_hooks _version",
        "_weights_only_unpickler:": "_get_allowed_globals",
        "nn:Module": "_buffers _forward_hooks _forward_pre_hooks _load_from_state_dict "
        "_metadata _modules _non_persistent_buffers_set _parameters",
        "optim.optimizer:Optimizer": "_optimizer_load_state_dict_post_hooks _optimizer_step_pre_hooks",
    },
)
SCHEDULERS = PrivateNames(
    "torch.optim.lr_scheduler",
    {
        ":LRScheduler": "_last_lr _opt_called _wrapped_by_lr_sched",
        ":ChainedScheduler": "_schedulers",
        ":SequentialLR": "_milestones _schedulers",
    },
    "A scheduler's rates may be wrong after a resize or a resume.",
)
LOADERS = PrivateNames(
    "torch.utils.data.dataloader",
    {
        ":DataLoader": "_iterator",
        ":_MultiProcessingDataLoaderIter": "_num_yielded _shutdown_workers",
    },
    "A loader's processes may keep running, and a second loader's position may be lost.",
)
COMPILED_MODULES = PrivateNames(
    "torch._dynamo",
    {"eval_frame:OptimizedModule": "_orig_mod", ":": "convert_frame"},
    "A compiled model's weights are saved under its wrapper's names.",
)
WITH_FALLBACKS = PrivateNames(
    "torch",
    {
        ":": "_foreach_copy_",
        "_C:": "_distributed_c10d PyTorchFileWriter",
        "cpu:": "_is_avx512_bf16_supported",
        "nn.modules.batchnorm:": "_BatchNorm _NormBase",
        "nn.modules.loss:": "_Loss",
        "utils.data._utils.pin_memory:": "pin_memory",
    },
    "shoal uses a substitute, which may be slower.",
)
DDP = PrivateNames(
    "torch.nn.parallel",
    {":DistributedDataParallel": "_ddp_params_and_buffers_to_ignore"},
    "The tensors that DDP was told to ignore are synchronized too.",
)
PROCESS_GROUP = PrivateNames("torch.distributed", {":ProcessGroup": "_device_types"})
LOADER_SIGNALS = PrivateNames(
    "torch.utils.data",
    {"_utils.signal_handling:": "_set_worker_signal_handlers"},
    "A SIGTERM to the whole job ends a loader's processes before their worker has left.",
)
TORCH_WRITER = PrivateNames(
    "torch.serialization",
    {":": "_open_zipfile_writer"},
    "shoal may not notice a file that torch.save overwrites.",
)
SHARDING = PrivateNames(
    "torch.distributed",
    {
        "_composable.contract:": "REGISTRY_KEY STATE_KEY",
        "_composable_state:": "_module_state_mapping",
        "checkpoint.filesystem:": "_StorageInfo",
        "checkpoint.state_dict_saver:": "_save_state_dict _ThreadBasedAsyncCheckpointExecutor",
        "device_mesh:DeviceMesh": "_dim_group_names _get_root_mesh _init_backend _pg_registry _rank",
        "fsdp._fully_shard._fsdp_param:FSDPParam": "_unsharded_param",
        "fsdp._fully_shard._fully_shard:": "_get_mesh_info _get_post_forward_mesh_info",
        "fsdp._fully_shard._fully_shard:FSDPModule": "_get_fsdp_state",
        "fsdp._fully_shard._fully_shard:fully_shard": "_fsdp_use_orig_params _is_fsdp_managed_module",
        "tensor:DTensor": "_local_tensor _spec",
        "tensor._random:": "_rng_tracker",
        "tensor._random:OffsetBasedRNGTracker": "_distribute_region",
    },
)

# Other libraries

SAFETENSORS_WRITERS = tuple(
    PrivateNames(module, {":": "serialize_file"}, "shoal does not notice the files that it writes.")
    for module in ("safetensors.numpy", "safetensors.torch")
)
STATEFUL_LOADER = PrivateNames(
    "torchdata.stateful_dataloader.stateful_dataloader",
    {
        ":StatefulDataLoader": "_initial_iter_for_state_dict _iterator",
        ":_StatefulMultiProcessingDataLoaderIter": "_next_data _shutdown_workers",
    },
)
HUGGING_FACE_STREAM = PrivateNames("datasets", {":IterableDataset": "_starting_state_dict"})
METRICS = PrivateNames(
    "torchmetrics",
    {":Metric": "_computed _defaults _is_synced _reductions _to_sync _update_count"},
)
OMEGACONF = PrivateNames(
    "omegaconf",
    {":DictConfig": "_content", ":ValueNode": "_val"},
    "shoal does not notice that training changes a configuration.",
)
EVENT_WRITER = PrivateNames(
    "tensorboard.summary.writer.event_file_writer",
    {":EventFileWriter": "_general_file_writer"},
    "Each restart begins another TensorBoard file.",
)
TENSORBOARDX = PrivateNames(
    "tensorboardX",
    {
        "event_file_writer:EventFileWriter": "_closed _ev_writer _worker",
        "event_file_writer:EventsWriter": "_py_recordio_writer",
        "record_writer:RecordWriter": "_writer",
    },
    "A failure or a resume may damage its logs.",
)
TRAIN_SAMPLER = PrivateNames(
    "transformers",
    {"trainer:Trainer": "_get_train_sampler"},
    "If the trainer groups its samples by length, this resize repeats some and skips others.",
)
RESTARTED_TRAINER = (
    PrivateNames(
        "transformers",
        {
            "trainer:Trainer": "_finalize_training _get_grad_norm _get_learning_rate "
            "_get_num_items_in_batch _globalstep_last_logged _run_epoch "
            "_init_training_state _load_from_checkpoint _load_optimizer_and_scheduler _save_checkpoint "
            "_load_best_model _load_rng_state _total_loss_scalar _tr_loss _train_batch_size",
            "trainer:": "skip_first_batches",
            "training_args:TrainingArguments": "_setup_devices",
        },
    ),
    PrivateNames("accelerate", {"optimizer:AcceleratedOptimizer": "_is_overflow"}),
    PrivateNames(
        "transformers.modeling_utils",
        {
            ":PreTrainedModel": "_gradient_checkpointing_func _require_grads_hook _require_grads_hooks"
        },
        "If activation checkpointing is switched during training, a restart leaves the model's attributes.",
    ),
)
_RESTARTED_LIGHTNING = PrivateNames(
    "lightning.pytorch",
    {
        "callbacks:ModelCheckpoint": "_last_checkpoint_saved _last_global_step_saved "
        "_last_time_checked _link_checkpoint",
        "callbacks:Timer": "_end_time _offset _start_time",
        "core:LightningModule": "_current_fx_name _metric_attributes _trainer",
        "loggers:CSVLogger": "_experiment _root_dir _save_dir _version",
        "loggers:TensorBoardLogger": "_experiment _root_dir _version",
        "loops.evaluation_loop:_EvaluationLoop": "_last_val_dl_reload_epoch _max_batches _results",
        "loops.fit_loop:_FitLoop": "_combined_loader _combined_loader_states_to_load _data_fetcher "
        "_last_train_dl_reload_epoch _last_val_time _should_accumulate _train_start_time",
        "loops.optimization.automatic:_AutomaticOptimization": "_skip_backward _training_step",
        "loops.progress:": "_BaseProgress",
        "loops.training_epoch_loop:_TrainingEpochLoop": "_broadcast_sigterm_tensor _results "
        "_should_check_val_fx _warning_cache",
        "plugins:Precision": "_after_closure",
        "strategies:DDPStrategy": "_ddp_kwargs _start_method",
        "strategies:ModelParallelStrategy": "_data_parallel_size",
        "strategies:Strategy": "_configure_launcher _optimizers",
        "trainer.call:": "_call_callback_hooks",
        "trainer:Trainer": "_accelerator_connector _checkpoint_connector _data_connector "
        "_logger_connector _run _run_stage _signal_connector",
        "trainer.connectors.callback_connector:_CallbackConnector": "_default_root_dir",
        "trainer.connectors.checkpoint_connector:_CheckpointConnector": "_ckpt_path _loaded_checkpoint",
        "trainer.connectors.data_connector:_DataConnector": "_prepare_dataloader",
        "trainer.connectors.logger_connector:_LoggerConnector": "_callback_metrics _logged_metrics",
        "trainer.connectors.logger_connector.result:": "_Metadata _Sync",
        "trainer.connectors.logger_connector.result:_Sync": "_should",
        "trainer.connectors.logger_connector.result:_ResultMetric": "_computed _forward_cache",
    },
)
_MERGED_METRICS = PrivateNames(
    "torchmetrics", {":Metric": "_reduce_states _reductions _update_count"}
)
RESTARTED_LIGHTNING = {
    package: (replace(_RESTARTED_LIGHTNING, package=package), _MERGED_METRICS)
    for package in ("lightning.pytorch", "pytorch_lightning")
}
TRAINING_DEVICES = PrivateNames(
    "transformers",
    {"training_args:TrainingArguments": "_n_gpu"},
    "TrainingArguments may count the other workers' GPUs too.",
)
# TRL imports each trainer on its first use.
TRL_TRAINERS = tuple(
    PrivateNames(
        f"trl.trainer.{kind.lower()}_trainer",
        {f":{kind}Trainer": "_buffered_inputs"},
        "A resize may lose the batches that this trainer keeps between steps.",
    )
    for kind in ("GRPO", "RLOO", "Distillation")
)
TRANSFORMER_BLOCKS = PrivateNames(
    "transformers.modeling_utils",
    {":PreTrainedModel": "_no_split_modules"},
    "shoal may shard other layers than the model's blocks.",
)
# Most of these are public, but the port relies on the modules that hold them.
ACCELERATE = PrivateNames(
    "accelerate",
    {
        "accelerator:": "AcceleratedOptimizer AcceleratedScheduler",
        "data_loader:": "broadcast broadcast_object_list synchronize_rng_states",
        "state:PartialState": "_shared_state",
        "utils:": "gather gather_object pad_across_processes reduce synchronize_rng_state",
    },
)

READ_DIRECTLY = (
    PrivateNames(
        "torch",
        {
            ":": "_fused_adamw_ _fused_sgd_",
            ":Tensor": "_indices _values",
            ":UntypedStorage": "_cdata",
            "_C:": "_storage_Use_Count",
            "_C._distributed_c10d:": "_create_work_from_future",
            "autograd:Variable": "_execution_engine",
            "autograd.graph:Node": "_input_metadata",
            "distributed:ProcessGroupGloo._Options": "_devices _threads _timeout",
            "distributed.distributed_c10d:": "_get_default_store _world",
            "distributed.optim:ZeroRedundancyOptimizer": "_sync_params",
            "nn:Module": "_load_state_dict_post_hooks _load_state_dict_pre_hooks _state_dict_pre_hooks",
            "nn.parallel:DistributedDataParallel": "_comm_hooks",
            "nn.utils.prune:BasePruningMethod": "_tensor_name",
            "serialization:": "_get_layout",
            "utils._pytree:": "tree_leaves tree_map_only",
        },
    ),
    PrivateNames("ray", {"_private.state:GlobalState": "get_cluster_config get_draining_nodes"}),
    PrivateNames("atexit", {":": "_run_exitfuncs"}),
    PrivateNames("random", {":": "_urandom"}),
    PrivateNames("weakref", {":finalize": "_registry"}),
    PrivateNames(
        "multiprocessing",
        {
            "forkserver:": "_forkserver",
            "forkserver:ForkServer": "_forkserver_alive_fd",
            "process:BaseProcess": "_config",
        },
    ),
)
"""These need no check, because their use raises an error when they are missing."""

UNCHECKED = {
    "Python or torch documents them.": "_asdict _current_frames _exit _extra_state "
    "_fields _getframe _growth_tracker _make _name_ _replace _saved_other _thread _typeshed "
    "_raw_saved_target _saved_ignore_index _saved_reduction _saved_target _saved_weight",
    "Only some versions of torch have them, and the others need no substitute.": "_allgather_base "
    "_ensure_backend_registered _plugins _reduce_scatter_base",
    "Each torch has one of the two, and a read of neither is refused.": "_fsdp_param_group "
    "_fsdp_param_groups",
    "An unpickler admits them, and names whatever it refuses.": "_codecs _core _frombuffer _local "
    "_reconstruct _array_reconstructor _compile _mareconstruct _pickle _unpickle _libs _new_Index "
    "_new_DatetimeIndex _restore_array _timedelta_unpickle _unpickle_block _unpickle_timestamp",
    "Python has had it since 3.0, and no state loads without it.": "_Unpickler",
    "They only shorten a worker's start, as wandb's module _private does.": "_adapters "
    "_fsspec_filesystem _path _private _sysconfigdata",
    "A warning omits them, and would show their new names.": "_abc_impl "
    "_collections_abc _current_fx_name _device _dtype _grad_norm _hparams "
    "_hparams_initial _inductor _io _metric_attributes "
    "_ops _param_requires_grad_state _pytest _trainer",
    "`shoal check` recognizes them in stored files, and compares other names as plain values.": "_rebuild_ "
    "_forward_cache _load_from_bytes _rebuild_from_type_v2 _renderable_cache _tensor",
    "Without it, only an import in another thread is taken as finished.": "_initializing",
    "Without it, Python warns that a signal has ended its resource tracker.": "_IGNORED_SIGNALS",
    "Without it, a restart reads the batches that it would have skipped.": "_sampler_iter",
    "The migration restores this count of TRL's only where a trainer has it.": "_total_train_tokens",
    "It is a convention of samplers, and of no one library.": "_epoch",
}
"""The other names, by the reason why they need no check."""


def check_for_training() -> None:
    """Check the names that any fleet may need."""
    for names in (TRAINING, SCHEDULERS, LOADERS, WITH_FALLBACKS):
        names.check()
    for names in (COMPILED_MODULES, OMEGACONF):
        names.check_if_imported()


def list_declared() -> list[PrivateNames]:
    values = (value if isinstance(value, tuple) else (value,) for value in globals().values())
    return [names for group in values for names in group if isinstance(names, PrivateNames)]


def describe_missing(library: str, names: list[str], effect: str = "") -> str:
    version = getattr(sys.modules.get(library), "__version__", "as installed")
    problem = f"shoal needs {', '.join(names)}, which {library} {version} does not have. {effect}"
    requirement = f"{library}=={TESTED_VERSIONS[library]}.*"
    return f"{problem.rstrip()} Upgrade shoal, or run: pip install '{requirement}'"


def has_name(place: str, name: str) -> bool:
    """Return whether an object has this attribute, or is a class or function whose code defines it."""
    owner = _find_owner(place)
    if owner is None:
        return False
    if hasattr(owner, name):
        return True
    if isinstance(owner, ModuleType):
        return False
    # The place counts too, since its object may be a wrapper, or claim to be from another module.
    module, _, path = place.partition(":")
    bases = [(base.__module__, base.__name__) for base in getattr(owner, "__mro__", ())]
    return any(
        _defines(code, name)
        for source, scope in [*bases, (module, path)]
        for code in _read_code(source)
        if code.co_qualname.partition(".")[0] == scope
    )


def _find_owner(place: str) -> Any:
    """Return the object at a place, or None if the library has no such module or class.

    A module that exists but fails to import raises its own error, which no other version would fix.
    """
    module, _, path = place.partition(":")
    try:
        owner = importlib.import_module(module)
    except ModuleNotFoundError as error:
        absent = error.name or ""
        is_renamed = "." in absent and f"{module}.".startswith(f"{absent}.")
        if is_renamed:
            return None
        raise
    for attribute in filter(None, path.split(".")):
        try:
            owner = getattr(owner, attribute)
        except AttributeError as error:
            # A lazy module imports here, so the error may be about another object.
            if error.name in (None, attribute):
                return None
            raise
    return owner


@functools.cache
def list_assigned_names(kind: type) -> frozenset[str]:
    """Return the attributes that a class's own methods assign to ``self``."""
    names = set[str]()
    for code in _read_code(kind.__module__):
        is_own = code.co_qualname.partition(".")[0] == kind.__name__
        if is_own and dis.opmap["STORE_ATTR"] in code.co_code[::2]:
            instructions = (i for i in dis.get_instructions(code) if i.opname != "EXTENDED_ARG")
            for load, store in itertools.pairwise(instructions):
                # One instruction can load two variables.
                loaded = load.argval[-1:] if isinstance(load.argval, tuple) else (load.argval,)
                if store.opname == "STORE_ATTR" and loaded == ("self",):
                    names.add(store.argval)
    return frozenset(names)


@functools.lru_cache(maxsize=4)
def _read_code(module: str) -> list[CodeType]:
    """Return a module's code as its file has it, because other libraries replace live methods."""
    spec = getattr(sys.modules.get(module), "__spec__", None)
    if spec is None:
        return []
    loader: Any = spec.loader
    if spec.origin and spec.origin.endswith(".py") and os.path.isfile(spec.origin):
        loader = SourceFileLoader(spec.name, spec.origin)  # An import hook's may give no code.
    code = loader.get_code(spec.name) if hasattr(loader, "get_code") else None
    return [] if code is None else list(_walk(code))


def _walk(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _walk(constant)


def _defines(code: CodeType, name: str) -> bool:
    """Return whether code assigns this attribute, has it as a string, or takes it as a parameter."""
    if name in code.co_consts or name in code.co_varnames:
        return True
    return name in code.co_names and any(
        instruction.opname == "STORE_ATTR" and instruction.argval == name
        for instruction in dis.get_instructions(code)
    )
