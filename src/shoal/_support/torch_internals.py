"""Typed access to torch's private names, which :mod:`.private_names` lists.

Features are detected, not inferred from the version. A missing name without a fallback raises
``UsageError`` when it is first used, so that it disables only the feature that needs it.
"""

from __future__ import annotations

import contextlib
import ctypes
import pkgutil
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from types import MethodType, SimpleNamespace
from typing import TYPE_CHECKING, Any, NoReturn

import torch
from torch import Tensor, nn

from shoal._support import private_names
from shoal.errors import UsageError

OLDEST_TESTED = (2, 9)
NEWEST_TESTED = (2, 16)


def _refuse(name: str) -> NoReturn:
    raise UsageError(private_names.describe_missing("torch", [name]))


def _find(name: str, fallback: Any = None) -> Any:
    """Return the object with this dotted name, or ``fallback``, or a class that cannot be called."""
    try:
        return pkgutil.resolve_name(name)
    except (AttributeError, ImportError):
        if fallback is not None:
            return fallback
        return type("Missing", (), {"__new__": lambda *_, **__: _refuse(name)})


def _attribute(name: str) -> Callable[[Any], Any]:
    """Return the function that reads a private attribute."""

    def read(owner: Any) -> Any:
        try:
            return getattr(owner, name)
        except AttributeError:
            _refuse(f"{type(owner).__name__}.{name}")

    return read


def _optional(
    names: private_names.PrivateNames, name: str, default: object
) -> Callable[[Any], Any]:
    """Return the function that reads a private attribute which only some objects have."""

    def read(owner: Any) -> Any:
        names.check_if_imported()
        return getattr(owner, name, default)

    return read


def _copy_each(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source)


def _pin_tensors(batch: Any) -> Any:
    return tree_map_only(Tensor, Tensor.pin_memory, batch)


if TYPE_CHECKING:
    from torch._C import _distributed_c10d as c10d
    from torch.nn.modules.batchnorm import _BatchNorm as BatchNormBase
    from torch.nn.modules.batchnorm import _NormBase as NormBase
    from torch.utils._pytree import tree_leaves, tree_map_only
else:
    c10d = _find("torch._C._distributed_c10d", torch.distributed)
    BatchNormBase = _find("torch.nn.modules.batchnorm._BatchNorm", nn.BatchNorm1d.__base__)
    NormBase = _find("torch.nn.modules.batchnorm._NormBase", BatchNormBase.__base__)
    tree_leaves = _find("torch.utils._pytree.tree_leaves")
    tree_map_only = _find("torch.utils._pytree.tree_map_only")

LossBase: type = _find("torch.nn.modules.loss._Loss", nn.MSELoss.__base__)
copy_all: Callable[[Sequence[Tensor], Sequence[Tensor]], object] = _find(
    "torch._foreach_copy_", _copy_each
)
pin_batch: Callable[[Any], Any] = _find(
    "torch.utils.data._utils.pin_memory.pin_memory", _pin_tensors
)
fused_sgd = _find("torch._fused_sgd_")
fused_adamw = _find("torch._fused_adamw_")
has_native_bf16: Callable[[], bool] = _find("torch.cpu._is_avx512_bf16_supported", bool)
create_work_from_future = _find("torch._C._distributed_c10d._create_work_from_future")
count_storage_users = _find("torch._C._storage_Use_Count")
default_store = _find("torch.distributed.distributed_c10d._get_default_store")
queue_after_backward = _find("torch.autograd.Variable._execution_engine.queue_callback")
list_default_safe_globals = _find("torch._weights_only_unpickler._get_allowed_globals")
native = _find("torch._C")
"""The extension module, whose ``PyTorchFileWriter`` is what ``torch.save`` opens."""

version_of = _attribute("_version")
backward_hooks_of = _attribute("_backward_hooks")
storage_handle_of = _attribute("_cdata")
own_buffers = _attribute("_buffers")
own_parameters = _attribute("_parameters")
own_modules = _attribute("_modules")
non_persistent_names = _attribute("_non_persistent_buffers_set")
forward_pre_hooks_of = _attribute("_forward_pre_hooks")
input_metadata_of = _attribute("_input_metadata")
saved_factor_of = _attribute("_saved_other")
pruned_name_of = _attribute("_tensor_name")
local_tensor_of = _attribute("_local_tensor")
spec_of = _attribute("_spec")
comm_hooks_of = _attribute("_comm_hooks")
inner_schedulers_of = _optional(private_names.SCHEDULERS, "_schedulers", ())
milestones_of = _optional(private_names.SCHEDULERS, "_milestones", ())
compiled_module_of = _optional(private_names.COMPILED_MODULES, "_orig_mod", None)
ignored_by_ddp = _optional(private_names.DDP, "_ddp_params_and_buffers_to_ignore", ())
iterator_of = _optional(private_names.LOADERS, "_iterator", None)
MODULE_TABLES = ("_parameters", "_buffers", "_modules")
STATE_METADATA = "_metadata"
"""The attribute of a module's state dict that holds the layers' versions."""
SCHEDULER_MARK = "_wrapped_by_lr_sched"
"""The attribute of an optimizer's ``step`` that says that a scheduler has wrapped it."""
STEPPED_MARK = "_opt_called"
"""The attribute of an optimizer that keeps a scheduler from warning that it has not stepped."""


def stop_loader_processes(iterator: object) -> None:
    """End the processes of a DataLoader's iterator, if it has any."""
    getattr(iterator, "_shutdown_workers", lambda: None)()


def name_of_group(group: object) -> str:
    """Return the name under which ``torch.distributed`` has registered a process group."""
    return _attribute("_world")(torch.distributed.distributed_c10d).pg_names[group]


def is_group_registered(group: object) -> bool:
    """Return whether ``torch.distributed`` has finished creating a process group, and still knows it."""
    return group in _attribute("_world")(torch.distributed.distributed_c10d).pg_names


def set_group_ranks(group: object, ranks: dict[int, int]) -> None:
    """Set the mapping from the default group's ranks to those in ``group``."""
    _attribute("_world")(torch.distributed.distributed_c10d).pg_group_ranks[group] = ranks


FULLY_SHARD_MODULE = "torch.distributed.fsdp._fully_shard._fully_shard"
MESH_READER = "_get_mesh_info"
RESHARD_READER = "_get_post_forward_mesh_info"
"""The functions with which ``fully_shard`` interprets ``mesh`` and ``reshard_after_forward``."""


def find_fully_shard_module() -> Any:
    private_names.SHARDING.check()
    return pkgutil.resolve_name(f"{FULLY_SHARD_MODULE}:")


def find_background_saver() -> Any:
    """Return the class whose ``execute_save`` starts the thread of a checkpoint's ``async_save``."""
    module = pkgutil.resolve_name("torch.distributed.checkpoint.state_dict_saver:")
    return _attribute("_ThreadBasedAsyncCheckpointExecutor")(module)


def create_mesh(device_type: str, group: Any, name: str) -> Any:
    """Return a mesh whose ranks are those of ``group``, not the default group's."""
    from torch.distributed.device_mesh import DeviceMesh

    ranks = list(range(group.size()))
    mesh = DeviceMesh(
        device_type, ranks, mesh_dim_names=(name,), _init_backend=False, _rank=group.rank()
    )
    mesh._dim_group_names = [group.group_name]
    mesh._pg_registry[group.group_name] = group
    return mesh


def count_root_ranks(mesh: Any) -> int:
    """Return the size of the mesh that this one is a slice of, or else its own."""
    return _attribute("_get_root_mesh")(mesh)().size()


def list_composable_modules() -> list[nn.Module]:
    """Return every live module to which ``fully_shard`` or a similar function was applied."""
    states = pkgutil.resolve_name("torch.distributed._composable_state:")
    return list(_attribute("_module_state_mapping")(states))


def list_fsdp_groups(module: Any) -> list[Any]:
    """Return the parameter groups of an FSDP module. Each has a ``gradient_divide_factor``."""
    state = _attribute("_get_fsdp_state")(module)()
    if hasattr(state, "_fsdp_param_groups"):
        return state._fsdp_param_groups
    group = _attribute("_fsdp_param_group")(state)  # In torch 2.11, a module has at most one.
    return [] if group is None else [group]


def list_unsharded_parameters(module: Any) -> list[nn.Parameter]:
    """Return the tensors into which an FSDP module has ever gathered its parameters."""
    return [copy for group in list_fsdp_groups(module) for _, copy in pair_gathered(group)]


def pair_gathered(group: Any) -> list[tuple[nn.Parameter, nn.Parameter]]:
    """Return each parameter that an FSDP group has ever gathered, with its gathered copy."""
    gathered = (each for each in group.fsdp_params if hasattr(each, "_unsharded_param"))
    return [(each.sharded_param, each._unsharded_param) for each in gathered]


DCP_SAVER_MODULE = "torch.distributed.checkpoint.state_dict_saver"
DCP_SAVE = "_save_state_dict"
"""The function behind ``save``, ``async_save`` and ``save_state_dict``."""
DTENSOR_RANDOM_MODULE = "torch.distributed.tensor._random"
RNG_TRACKER = "_rng_tracker"


def create_rng_tracker(region: Callable[..., Any]) -> Any:
    """Return an ``RNG_TRACKER`` that runs random operations in the context ``region(spec, generator)``."""
    return SimpleNamespace(distribute_region_enabled=True, _distribute_region=region)


def premul_factor_of(operator: Any) -> float:
    """Return the argument of ``ReduceOp.PREMUL_SUM``."""
    return operator.__getstate__()[1]


ZERO_BROADCAST_METHOD = "_sync_params"
"""The method in which a ``ZeroRedundancyOptimizer`` broadcasts each rank's updated parameters."""


_GlooOptions = _find("torch.distributed.ProcessGroupGloo._Options")


def create_gloo_options(device: Any, timeout: timedelta) -> Any:
    """Return the options of a Gloo group on ``device``. The public constructor takes no address."""
    options = _GlooOptions()
    # These objects refuse unknown attributes, so a renamed one cannot be ignored silently.
    for name, value in {"_devices": [device], "_threads": 2, "_timeout": timeout}.items():
        set_option(options, name, value)
    return options


def set_option(options: Any, name: str, value: object) -> None:
    """Set a private field of a process group's options."""
    if not hasattr(options, name):
        _refuse(f"{type(options).__qualname__}.{name}")
    setattr(options, name, value)


def describe_dcp_chunk(file: str, start: int, length_bytes: int) -> Any:
    """Return the entry of a DCP checkpoint's ``storage_data`` that locates one chunk."""
    return _find("torch.distributed.checkpoint.filesystem._StorageInfo")(file, start, length_bytes)


_HOOK_TABLES = (
    "_forward_pre_hooks",
    "_forward_hooks",
    "_state_dict_pre_hooks",
    "_load_state_dict_pre_hooks",
    "_load_state_dict_post_hooks",
)


def remove_fsdp(module: nn.Module, hook_modules: tuple[str, ...]) -> Callable[[], None]:
    """Take FSDP's class, state and hooks from one module, and return the function that puts them back.

    The parameters stay. The hooks that ``hook_modules`` define are removed too.
    """
    from torch.distributed.fsdp import FSDPModule

    package = "torch.distributed.fsdp."
    contract = pkgutil.resolve_name("torch.distributed._composable.contract:")
    composable = pkgutil.resolve_name("torch.distributed._composable_state:")
    states = _attribute("_module_state_mapping")(composable)
    kind = type(module)
    names = {"_is_fsdp_managed_module", "_fsdp_use_orig_params"}
    state = None
    if issubclass(kind, FSDPModule):
        names |= {contract.STATE_KEY, contract.REGISTRY_KEY, *vars(FSDPModule)}
        state = states.pop(module)
        module.__class__ = kind.__bases__[1]
    attributes = {name: vars(module).pop(name) for name in names & vars(module).keys()}
    for name, method in list(vars(module).items()):  # from register_fsdp_forward_method
        if isinstance(method, MethodType):
            scope = getattr(method, "__globals__", {})
            if scope.get("__name__", "").startswith(package):
                attributes[name] = method
                vars(module)[name] = _attribute("__wrapped__")(method)
    removed: list[tuple[Any, list[int], dict[int, Any]]] = []
    for table in (_attribute(name)(module) for name in _HOOK_TABLES):
        origins = {key: str(getattr(hook, "__module__", "")) for key, hook in table.items()}
        keys = [key for key in table if origins[key].startswith((package, *hook_modules))]
        removed.append((table, list(table), {key: table.pop(key) for key in keys}))

    def restore() -> None:
        module.__class__ = kind
        vars(module).update(attributes)
        if state is not None:
            states[module] = state
        for table, order, hooks in removed:
            table.update(hooks)
            for key in filter(table.__contains__, reversed(order)):
                table.move_to_end(key, last=False)

    return restore


def all_gather_of(backend: Any) -> Any:
    """Return a backend's gather into one tensor."""
    return getattr(backend, "all_gather_single", None) or _attribute("_allgather_base")(backend)


def reduce_scatter_of(backend: Any) -> Any:
    """Return a backend's reduce-scatter of one tensor."""
    return getattr(backend, "reduce_scatter_single", None) or _attribute("_reduce_scatter_base")(
        backend
    )


def find_nccl_backend() -> Any:
    """Return the class that ``init_process_group("nccl")`` would create.

    That is ``ProcessGroupNCCL2`` from torch 2.15, unless ``TORCH_DIST_USE_NCCL2`` says otherwise.
    """
    registry = torch.distributed.Backend
    getattr(registry, "_ensure_backend_registered", str)("nccl")
    plugin = getattr(registry, "_plugins", {}).get("NCCL")
    is_new = plugin is not None and "nccl2" in plugin.creator_fn.__name__
    name = "ProcessGroupNCCL2" if is_new else "ProcessGroupNCCL"
    return getattr(c10d, name, None) or _refuse(f"torch.distributed.{name}")


class _CppWarnings:
    """Turns torch's C++ warnings off while any thread is inside :meth:`hidden`.

    Only ``TORCH_CPP_LOG_LEVEL`` sets their level from Python, and torch reads that once.
    """

    _ERROR_LEVEL = 2

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._threads = 0
        self._level_before = 0

    @contextlib.contextmanager
    def hidden(self) -> Iterator[None]:
        try:
            level = ctypes.c_int.in_dll(ctypes.CDLL("libc10.so"), "FLAGS_caffe2_log_level")
        except (OSError, ValueError):  # A build that logs through glog keeps its warnings.
            level = ctypes.c_int()
        with self._lock:
            if not self._threads:
                self._level_before = level.value
                level.value = max(level.value, self._ERROR_LEVEL)
            self._threads += 1
        try:
            yield
        finally:
            with self._lock:
                self._threads -= 1
                if not self._threads:
                    level.value = self._level_before


_cpp_warnings = _CppWarnings()


def finalize_aborted_nccl(backend: Any) -> None:
    """Finalize an aborted ``ProcessGroupNCCL2``, whose destructor would otherwise warn of a leak.

    If the abort has ended a collective, that call warns with a stack trace instead, of an expected failure.
    """
    if type(backend).__name__ == "ProcessGroupNCCL2":
        with _cpp_warnings.hidden():
            backend.shutdown()


STATE_DICT_MODULE = "torch.distributed.checkpoint.state_dict"


def is_creating_optimizer_state() -> bool:
    """Whether the caller is in the step without an update that ``get_state_dict`` and its relatives take."""
    frame = sys._getframe(1) if STATE_DICT_MODULE in sys.modules else None
    while frame is not None:
        if frame.f_globals.get("__name__") == STATE_DICT_MODULE:
            return True
        frame = frame.f_back
    return False


LOADER_ITERATOR = "_iterator"


def take_current_iterator(loader: Any) -> Any:
    """Return the iterator whose position a ``StatefulDataLoader`` reports, without starting an epoch."""
    if loader._iterator is None:
        loader.state_dict()  # creates it from the loaded state
    loader._initial_iter_for_state_dict = False
    return loader._iterator


def redirect_iterator(iterator: Any, draw: Callable[[], Any]) -> None:
    """Make a loader's iterator return the results of ``draw``, and end its processes."""
    iterator._next_data = draw
    if hasattr(iterator, "_shutdown_workers"):
        iterator._shutdown_workers()


def read_mean_nll_loss(node: Any) -> tuple[Tensor, Tensor | None, int] | None:
    """Return the targets, class weights and ignored index of an autograd node of ``nll_loss``'s mean.

    It is None for any other node, and where reading them would repeat a checkpointed forward pass.
    torch 2.9 does not tell whether it would, so there it is always None.
    """
    if not node.name().startswith("NllLoss") or getattr(node, "_saved_reduction", None) != 1:
        return None
    if getattr(getattr(node, "_raw_saved_target", None), "unpack_hook", True) is not None:
        return None
    ignored = node._saved_ignore_index
    if ignored >= 2**63:  # torch returns a negative index as an unsigned one.
        ignored -= 2**64
    return node._saved_target, node._saved_weight, ignored
