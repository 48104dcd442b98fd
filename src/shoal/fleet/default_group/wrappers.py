"""What ``DistributedDataParallel(module)`` returns after ``shoal.init_process_group()``.

The fleet averages its own model, so a wrapper around that only moves its inputs and calls its module. Any other
wrapper is averaged here, at the end of each backward pass, unless that pass is the step's own
(:mod:`shoal.fleet.step.other_modules`). ``no_sync()`` sets DDP's flags, which only a plain loop reads for the
fleet's model. Ignoring them elsewhere changes no result: the mean of a sum is the sum of the means.
"""

from __future__ import annotations

import functools
import logging
import weakref
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.join import Join, Joinable, JoinHook
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils.rnn import PackedSequence

from shoal._support.patches import Patch
from shoal._support.torch_internals import comm_hooks_of, ignored_by_ddp, queue_after_backward
from shoal._support.trees import map_children
from shoal.distributed.virtual import VirtualWorld
from shoal.errors import UsageError
from shoal.fleet.default_group.peers import FleetPeers, Peers, average
from shoal.fleet.script.caller import find_caller
from shoal.fleet.session import WorkerSession
from shoal.fleet.step.compression import hook_dtypes
from shoal.fleet.step.other_modules import (
    add_wrapper,
    average_gradients,
    broadcast_buffers,
    list_wrappers,
)

_log = logging.getLogger(__name__)

WRAPPER_CLASS = Patch(
    "The class of a `DistributedDataParallel` instance",
    active="from its creation after `shoal.init_process_group()`, or else from `shoal.init`",
    purpose="shoal averages the gradients, over workers that can change.",
)
WRAPPER_HOOKS = Patch(
    "A post-accumulate-grad hook on the parameters of a `DistributedDataParallel` outside the fleet's model",
    active="from that wrapper's first call with gradients",
    purpose="It averages the wrapper's gradients when the backward pass ends.",
)

_OPTION_DEFAULTS = {
    "dim": 0,
    "find_unused_parameters": False,
    "gradient_as_bucket_view": False,
    "static_graph": False,
    "mixed_precision": None,
    "skip_all_reduce_unused_params": False,
    "batched_grad_copy": False,
    "lazy_bucket_allocation": False,
}


class PassThroughDataParallel(DistributedDataParallel):
    """A wrapper around the fleet's model, or a part of it."""

    # In torch 2.16 this is a property that sets up torch's reducer, which shoal does not have.
    require_manual_backward_finalization: bool = False  # pyright: ignore[reportIncompatibleMethodOverride]

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        syncs = self.require_backward_grad_sync
        # Assigning a module's attribute is slow.
        if torch.is_grad_enabled() and self.require_forward_param_sync != syncs:
            self.require_forward_param_sync = syncs
        if self.device_ids and self.device.type != "cpu":
            args, kwargs = _move_inputs((args, kwargs), self.device)
        return self.module(*args, **kwargs)

    def join(
        self,
        divide_by_initial_world_size: bool = True,
        enable: bool = True,
        throw_on_early_termination: bool = False,
    ) -> Join:
        """Return a context that does nothing: the fleet already serves a worker that has no batch."""
        return Join([self], enable=False)

    @property
    def named_module_buffers(self) -> dict[str, Tensor]:  # pyright: ignore[reportIncompatibleVariableOverride]
        ignored = ignored_by_ddp(self.module)
        return {name: b for name, b in self.module.named_buffers() if name not in ignored}

    @property
    def modules_buffers(self) -> list[Tensor]:  # pyright: ignore[reportIncompatibleVariableOverride]
        return list(self.named_module_buffers.values())

    def join_hook(self, **kwargs: Any) -> Any:
        return JoinHook()

    @property
    def should_finalize_after_backward(self) -> bool:
        """A hook must not step the optimizer, because gradients are averaged only when the pass ends."""
        return self.require_manual_backward_finalization

    def finalize_backward(self) -> None:
        """Do nothing: the backward pass has left nothing to wait for."""

    def register_comm_hook(self, state: object, hook: Callable[..., Any]) -> None:
        _follow_hook(self, hook)
        if state is not None and state is not dist.group.WORLD:
            raise UsageError(
                f"register_comm_hook() got the state {state!r}, but shoal averages over the default "
                "group. Pass state=None."
            )

    train = nn.Module.train  # pyright: ignore[reportAssignmentType]

    def __getstate__(self) -> Any:
        state = nn.Module.__getstate__(self)
        for name in ("process_group", "reducer", "logger"):  # They cannot be pickled.
            state.pop(name, None)
        return state

    def __setstate__(self, state: dict[str, Any]) -> None:
        nn.Module.__setstate__(self, state)
        self.process_group = dist.group.WORLD
        _read_placement(self)


def _move_inputs(value: Any, device: torch.device) -> Any:
    """As in torch, only dicts, lists and tuples are searched, and an empty one stays the same object."""
    if isinstance(value, Tensor | PackedSequence):
        return cast("Any", value).to(device)
    if isinstance(value, dict | list | tuple) and value:
        return map_children(lambda child: _move_inputs(child, device), value)
    return value


def _read_placement(wrapper: Any) -> None:
    """Set the attributes that say where a wrapper's module is."""
    ignored = ignored_by_ddp(wrapper.module)
    devices = [p.device for name, p in wrapper.module.named_parameters() if name not in ignored]
    wrapper.device = devices[0] if devices else torch.device("cpu")
    wrapper.device_type = wrapper.device.type
    wrapper.is_multi_device_module = len(set(devices)) > 1


def _read_index(device: Any) -> int | None:
    if device is None or isinstance(device, int):
        return device
    device = torch.device(device)
    is_current = device.type == "cuda" and device.index is None
    return torch.cuda.current_device() if is_current else device.index


def _follow_hook(wrapper: nn.Module, hook: Callable[..., Any]) -> None:
    """Let the reducer do what one of torch's own hooks does, and refuse any other."""
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

    if hook is default_hooks.bf16_compress_hook:
        dtype = torch.bfloat16
    elif hook is default_hooks.fp16_compress_hook:
        dtype = torch.float16
    elif hook is default_hooks.allreduce_hook:
        return
    else:
        raise UsageError(
            "shoal averages the gradients itself, so the communication hook "
            f"{getattr(hook, '__name__', hook)} would not run. Use torch's bf16_compress_hook or "
            "fp16_compress_hook, or remove the call to register_comm_hook()."
        )
    for parameter in wrapper.parameters():
        hook_dtypes[parameter] = dtype


class AveragedDataParallel(PassThroughDataParallel):
    """A wrapper with parameters outside the fleet's model."""

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        if torch.is_grad_enabled():
            is_traced = torch.compiler.is_compiling()
            (torch.compiler.disable(_note_call) if is_traced else _note_call)(self)
        return PassThroughDataParallel.forward(self, *args, **kwargs)


class _Averager:
    """Averages one wrapper's gradients after a backward pass. It does not keep the wrapper alive."""

    def __init__(self, wrapper: nn.Module) -> None:
        self._wrapper = weakref.ref(wrapper)
        self._place = find_caller()
        self._handles: dict[int, Any] = {}
        self._peers: Peers | None = None
        self._is_queued = False
        weakref.finalize(wrapper, self.remove_hooks).atexit = False

    def note_call(self, wrapper: nn.Module, peers: Peers) -> None:
        self._peers = peers
        self._is_queued = False  # An exception may have ended the last pass.
        if isinstance(peers, FleetPeers):
            peers.session.executor.other_modules.note_call(wrapper)
        for parameter in self._list_parameters(wrapper):
            if parameter.requires_grad and id(parameter) not in self._handles:
                handle = parameter.register_post_accumulate_grad_hook(self._on_gradient)
                self._handles[id(parameter)] = WRAPPER_HOOKS.track(handle.remove)

    def remove_hooks(self) -> None:
        self._peers = None
        while self._handles:
            self._handles.popitem()[1]()

    def serves(self, peers: Peers) -> bool:
        return self._peers is peers

    def _list_parameters(self, wrapper: nn.Module) -> list[Tensor]:
        if isinstance(self._peers, FleetPeers):
            return self._peers.session.executor.other_modules.list_parameters(wrapper)
        return list(wrapper.parameters())

    def _on_gradient(self, _: Tensor) -> None:
        if isinstance(self._peers, FleetPeers):
            session = self._peers.session
            others = session.executor.other_modules
            self._refuse_sync_rule(session)
            if (
                others.is_collecting
                or session.steps.are_local
                or self._wrapper() not in others.called
            ):
                return
        if not self._is_queued:
            self._is_queued = True
            queue_after_backward(self._average)

    def _average(self) -> None:
        self._is_queued = False
        wrapper, peers = self._wrapper(), self._peers
        if wrapper is None or peers is None:
            return
        rank, size = peers.position()
        if size == 1:
            peers.gather("an average of gradients", b"")  # It warns if a peer has just been lost.
            return
        average_gradients(wrapper, partial(average, peers), self._list_parameters(wrapper))
        broadcast_buffers(wrapper, peers.gather, is_source=rank == 0)

    def _refuse_sync_rule(self, session: WorkerSession) -> None:
        if session.rounds is not None:
            raise UsageError(
                f"The script trains the DistributedDataParallel module that it calls at {self._place}, "
                f"but a sync rule and --groups combine only the model that shoal.init got. Pass both in "
                "one nn.ModuleList, or freeze it with requires_grad_(False)."
            )


_averagers: weakref.WeakKeyDictionary[nn.Module, _Averager] = weakref.WeakKeyDictionary()
find_peers: list[Callable[[], Peers]] = []
"""Holds the function that returns the default group's workers, while there is such a group."""


def _note_call(wrapper: nn.Module) -> None:
    if not find_peers:
        return
    if wrapper not in _averagers:
        _averagers[wrapper] = _Averager(wrapper)
    _averagers[wrapper].note_call(wrapper, find_peers[-1]())


@functools.cache
def _derive_class(original: type, replacement: type) -> type:
    """Put ``replacement`` between a script's subclass and ``DistributedDataParallel``."""
    if original is DistributedDataParallel:
        return replacement

    def reduce(wrapper: nn.Module, _protocol: object) -> tuple[Any, ...]:
        return _create_wrapper, (original, replacement), wrapper.__getstate__()

    members = {"__reduce_ex__": reduce, "__module__": original.__module__, "shoal_base": original}
    return type(original.__name__, (original, replacement), members)


def _create_wrapper(original: type, replacement: type) -> Any:
    return object.__new__(_derive_class(original, replacement))


def _find_original(wrapper: nn.Module) -> type:
    """Return the class that the script gave a wrapper."""
    if type(wrapper) in (AveragedDataParallel, PassThroughDataParallel):
        return DistributedDataParallel
    return getattr(type(wrapper), "shoal_base", type(wrapper))


def adopt(
    wrapper: Any,
    module: nn.Module,
    options: Mapping[str, Any],
    *,
    broadcasts_buffers: bool,
) -> None:
    """Initialize a new ``DistributedDataParallel``, in place of its own constructor."""
    WRAPPER_CLASS.set(wrapper, "__class__", _derive_class(type(wrapper), AveragedDataParallel))
    nn.Module.__init__(wrapper)
    wrapper.module = module
    wrapper.require_backward_grad_sync = True
    wrapper.require_forward_param_sync = True
    wrapper.broadcast_buffers = broadcasts_buffers
    Joinable.__init__(wrapper)
    _read_placement(wrapper)
    _keep_options(wrapper, options)
    for parameter in module.parameters():  # An earlier wrapper may have had a hook.
        hook_dtypes.pop(parameter, None)
    add_wrapper(wrapper)


def _keep_options(wrapper: Any, options: Mapping[str, Any]) -> None:
    """Set the public attributes that follow from the constructor's arguments. Scripts read them."""
    wrapper.process_group = options.get("process_group") or dist.group.WORLD
    if (mesh := options.get("device_mesh")) is not None:
        wrapper.device_mesh = mesh
        wrapper.process_group = mesh.get_group(0)
    wrapper.device_ids = [_read_index(each) for each in options.get("device_ids") or ()] or None
    wrapper.output_device = _read_index(options.get("output_device"))
    if wrapper.output_device is None and wrapper.device_ids:
        wrapper.output_device = wrapper.device_ids[0]
    wrapper.parameters_to_ignore = set(ignored_by_ddp(wrapper.module))
    for name, default in _OPTION_DEFAULTS.items():
        setattr(wrapper, name, options.get(name, default))
    megabytes = options.get("bucket_cap_mb")
    wrapper.bucket_bytes_cap = int((25 if megabytes is None else megabytes) * 2**20)
    wrapper.bucket_bytes_cap_default = megabytes is None
    wrapper.bucket_bytes_cap_list = [
        int(n * 2**20) for n in options.get("bucket_cap_mb_list") or ()
    ]
    wrapper.broadcast_bucket_size = 250 * 2**20
    wrapper.use_side_stream_for_tensor_copies = False


def release_wrappers(fleet: FleetPeers) -> None:
    """Remove the hooks that refer to a closed fleet. A wrapper's next call adds new ones."""
    for averager in list(_averagers.values()):
        if averager.serves(fleet):
            averager.remove_hooks()


def _give_buffers_to_ranks(session: WorkerSession) -> None:
    """Follow ``broadcast_buffers=False``, if the wrappers declare it for all of the model's buffers."""
    executor = session.executor
    wrappers = [*executor.model.modules(), *list_wrappers()]
    declared = {
        buffer
        for wrapper in wrappers
        if isinstance(wrapper, DistributedDataParallel) and not wrapper.broadcast_buffers
        for buffer in wrapper.buffers()
    }
    has_buffers = executor.norm.size or executor.buffers.slots
    if not has_buffers or declared.isdisjoint(executor.model.buffers()):
        return
    if session.steps.are_local:  # No step shares them. What a round does is the sync rule's choice.
        return
    has_ranks = session.rounds is None and not isinstance(session.world, VirtualWorld)
    is_deterministic = session.worker_state.settings.get("deterministic")
    if has_ranks and not is_deterministic and declared.issuperset(executor.model.buffers()):
        session.worker_state.give_buffers_to_ranks()
    else:
        _log.warning(
            "shoal synchronizes the model's buffers despite broadcast_buffers=False. Ranks keep their "
            "own only if that covers the whole model, on real workers, and without --groups or "
            "deterministic=True."
        )


def assign_wrappers(session: WorkerSession) -> None:
    """Leave the wrappers around a new fleet's model to it, and carry those that its optimizer updates."""
    executor = session.executor
    for module in executor.model.modules():
        is_replaced = isinstance(module, PassThroughDataParallel)
        if isinstance(module, DistributedDataParallel) and not is_replaced:  # as under torchrun
            for hook, _ in comm_hooks_of(module):
                _follow_hook(module, hook)
            WRAPPER_CLASS.set(
                module, "__class__", _derive_class(type(module), PassThroughDataParallel)
            )
            _read_placement(module)
    _give_buffers_to_ranks(session)
    unnamed = set(executor.other_modules.in_optimizer)
    carried = 0
    for wrapper in reversed(list_wrappers()):
        if (averager := _averagers.get(wrapper)) is not None:
            averager.remove_hooks()
        _read_placement(wrapper)  # shoal.init may have moved the module.
        outside = executor.other_modules.list_parameters(wrapper)
        if isinstance(wrapper, PassThroughDataParallel):
            replacement = AveragedDataParallel if outside else PassThroughDataParallel
            wrapper.__class__ = _derive_class(_find_original(wrapper), replacement)
        if unnamed.isdisjoint(outside):
            continue
        carried += 1
        name = f"DDP wrapper {carried}"
        session.worker_state.register(name, wrapper)
        for key, parameter in wrapper.named_parameters():
            executor.managed_optimizer.names.setdefault(parameter, f"{name}.{key}")
        unnamed.difference_update(outside)
