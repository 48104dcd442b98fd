"""A device whose tensors are in host memory and whose kernels are the CPU's.

It is torch's ``PrivateUse1`` backend. Its tensors are plain ``torch.Tensor`` objects in every thread,
and backward runs on autograd's device thread, as on CUDA. Mixing them with CPU tensors raises.
"""

from __future__ import annotations

import contextlib
import ctypes
import threading
import warnings
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

NAME = "sim"
CPU = torch.device("cpu")
real_device = torch._C.TensorBase.device.__get__

_aten = torch.ops.aten
_CPU_KEYS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
_AUTOCAST_KEYS = torch._C.DispatchKeySet(torch._C.DispatchKey.AutocastPrivateUse1)
_DLPACK_DEVICE_OFFSET = 8
_DLPACK_EXTENSION_DEVICE = 12
# On CUDA, these return a value or a shape that depends on the data.
_WAITING = {"_local_scalar_dense", "equal", "nonzero", "masked_select", "_unique2", "bincount"}
# These accept CPU indices.
_INDEXING = {"index", "_index_put_impl_"}
_libraries: list[torch.library.Library] = []  # A library unregisters its kernels when it is freed.


@dataclass
class DeviceState:
    """The process's device.

    Attributes:
        sync_debug_mode: As in ``torch.cuda.set_sync_debug_mode``: 1 warns at each wait, 2 raises.
        downloads: Non-blocking copies to the host, as target and value. They arrive at a wait.
        queued: The unfinished collectives that were launched on a stream, in its order.
        awaited: Those that the next kernel or copy has to wait for.
        error: A lasting error, which every later allocation raises.
    """

    generator: torch.Generator = field(default_factory=torch.Generator)
    generator_lock: threading.Lock = field(default_factory=threading.Lock)
    sync_debug_mode: int = 0
    downloads: list[tuple[Tensor, Tensor]] = field(default_factory=list)
    queued: list[Any] = field(default_factory=list)
    awaited: list[Any] = field(default_factory=list)
    is_initialized: bool = False
    error: str = ""


state = DeviceState()


def is_on_device(value: object) -> bool:
    return isinstance(value, Tensor) and real_device(value).type == NAME


def finish_downloads() -> None:
    while state.downloads:
        target, value = state.downloads.pop(0)
        target.copy_(value)


def wait_for_device() -> None:
    """Stand for a wait until the device has run everything that was queued."""
    if state.sync_debug_mode == 2:
        raise RuntimeError("called a synchronizing CUDA operation")
    if state.sync_debug_mode == 1:
        warnings.warn("called a synchronizing CUDA operation", stacklevel=3)
    for work in state.awaited:
        work.wait()
    finish_downloads()


def host_view(tensor: Tensor) -> Tensor:
    """Return a tensor's memory for a kernel or a copy, once its stream has reached that."""
    awaited = state.awaited
    for work in awaited:
        work.wait()
    if state.awaited is awaited:
        state.awaited = []
    return view_memory(tensor)


def view_memory(tensor: Tensor) -> Tensor:
    """Return the same memory as a CPU tensor. The caller must keep ``tensor`` alive."""
    own = tensor.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(own.data_ptr(), CPU, own.nbytes())
    view = torch.empty(0, dtype=tensor.dtype, device=CPU)
    return view.set_(storage, tensor.storage_offset(), tensor.shape, tensor.stride())


def _empty_strided(
    size: Sequence[int], stride: Sequence[int], dtype: torch.dtype | None = None, **_: Any
) -> Tensor:
    if state.error:
        raise RuntimeError(state.error)
    state.is_initialized = True
    last = 0 if 0 in size else sum((n - 1) * step for n, step in zip(size, stride, strict=True))
    # Python cannot register an allocator, but DLPack imports memory under any device type.
    capsule = torch.utils.dlpack.to_dlpack(torch.empty(last + 1, dtype=dtype, device=CPU))
    address = _capsule_pointer(capsule, b"dltensor") + _DLPACK_DEVICE_OFFSET
    ctypes.c_int32.from_address(address).value = _DLPACK_EXTENSION_DEVICE
    flat = torch._C._from_dlpack(capsule)
    return _aten.as_strided.default.redispatch(_CPU_KEYS, flat, size, stride, 0)


_capsule_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


def _empty(size: Sequence[int], dtype: Any = None, memory_format: Any = None, **_: Any) -> Tensor:
    layout = torch.empty(size, device="meta", memory_format=memory_format)
    return _empty_strided(size, layout.stride(), dtype)


def _upload(tensor: Tensor) -> Tensor:
    strides = torch.empty_like(tensor, device="meta").stride()
    uploaded = _empty_strided(tensor.shape, strides, tensor.dtype)
    host_view(uploaded).copy_(tensor)
    return uploaded


def _resize(tensor: Tensor, size: Sequence[int], memory_format: Any = None) -> Tensor:
    if list(tensor.shape) != list(size):
        new = _empty(size, tensor.dtype, memory_format)
        set_storage = _aten.set_.source_Storage_storage_offset
        set_storage.redispatch(_CPU_KEYS, tensor, new.untyped_storage(), 0, size, new.stride())
    return tensor


def _copy_from(source: Tensor, target: Tensor, non_blocking: bool = False) -> Tensor:
    if is_on_device(source) != is_on_device(target) and not non_blocking:
        wait_for_device()
    value = host_view(source) if is_on_device(source) else source
    if is_on_device(target):
        host_view(target).copy_(value)
    elif non_blocking:
        state.downloads.append((target, value.clone()))
        target.fill_(torch.nan if target.is_floating_point() else 113)
    else:
        target.copy_(value)
    return target


@contextlib.contextmanager
def _device_generator() -> Iterator[None]:
    """Let a CPU kernel draw from the device's generator."""
    with state.generator_lock:
        own = torch.get_rng_state()
        torch.set_rng_state(state.generator.get_state())
        try:
            yield
        finally:
            state.generator.set_state(torch.get_rng_state())
            torch.set_rng_state(own)


def _run_on_host(op: Any, *args: Any, **kwargs: Any) -> Any:
    name = op._schema.name.removeprefix("aten::")
    if op.is_view or name == "set_":
        return op.redispatch(_CPU_KEYS, *args, **kwargs)
    if name in _WAITING:
        wait_for_device()
    originals: dict[int, tuple[Tensor, Tensor]] = {}

    def to_host(value: Any) -> Any:
        if is_on_device(value):
            view = host_view(value)
            originals[id(view)] = view, value
            return view
        if isinstance(value, Tensor) and value.dim() and name not in _INDEXING:
            raise RuntimeError(f"Expected all tensors to be on the same device ({op})")
        return CPU if isinstance(value, torch.device) else value

    def to_device(value: Any) -> Any:
        if not isinstance(value, Tensor):
            return value
        return originals[id(value)][1] if id(value) in originals else _upload(value)

    if name.endswith("_") and isinstance(args[0], Tensor) and not is_on_device(args[0]):
        raise RuntimeError(f"Expected all tensors to be on the same device ({op})")
    host_args, host_kwargs = tree_map(to_host, (args, kwargs))
    # A kernel cannot resize borrowed memory, so empty outputs are computed aside.
    outputs = {a.name: kwargs[a.name] for a in op._schema.arguments if a.is_out}
    unsized = {k: v for k, v in outputs.items() if isinstance(v, Tensor) and not v.numel()}
    host_kwargs |= {k: torch.empty(0, dtype=v.dtype) for k, v in unsized.items()}
    is_random = torch.Tag.nondeterministic_seeded in op.tags
    with _device_generator() if is_random else contextlib.nullcontext():
        result = op(*host_args, **host_kwargs)
    for key, output in unsized.items():
        computed = host_kwargs[key]
        host_view(_resize(output, computed.shape)).copy_(computed)
        originals[id(computed)] = computed, output
    return tree_map(to_device, result)


def _autocast(op: Any, *args: Any) -> Tensor:
    dtype = torch.get_autocast_dtype(NAME)
    with torch._C._ExcludeDispatchKeyGuard(_AUTOCAST_KEYS):
        return op(*(a.to(dtype) if is_on_device(a) else a for a in args))


def install() -> None:
    """Register the device and its kernels."""
    _setup_privateuseone_for_python_backend(NAME)
    every = torch.library.Library("_", "IMPL")
    aten = torch.library.Library("aten", "IMPL")
    _libraries.extend([every, aten])
    every.fallback(_run_on_host, "PrivateUse1")
    # A request for CUDA memory gets this device's.
    for key in ("PrivateUse1", "CUDA"):
        aten.impl("empty.memory_format", _empty, key)
        aten.impl("empty_strided", _empty_strided, key)
    aten.impl("resize_", _resize, "PrivateUse1")
    aten.impl("_copy_from", _copy_from, "PrivateUse1")
    # torch's generic versions of these choose a kernel by device type.
    for name in ("convolution", "convolution_backward", "native_layer_norm", "native_group_norm"):
        aten.impl(name, partial(_run_on_host, getattr(_aten, name).default), "PrivateUse1")
    # Module.to() then keeps its Parameter objects, as it does for CUDA.
    aten.impl("_has_compatible_shallow_copy_type", lambda *_: True, "PrivateUse1")
    with contextlib.suppress(RuntimeError):  # Some versions of torch have registered it.
        every.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for name in ("linear", "conv2d", "matmul"):
        aten.impl(name, partial(_autocast, getattr(_aten, name).default), "AutocastPrivateUse1")
    clone = torch.UntypedStorage.clone

    def clone_storage(storage: torch.UntypedStorage) -> torch.UntypedStorage:
        """Keep ``deepcopy`` away from the missing allocator."""
        if storage.device.type != NAME:
            return clone(storage)
        new = _empty([storage.nbytes()], torch.uint8).untyped_storage()
        ctypes.memmove(new.data_ptr(), storage.data_ptr(), storage.nbytes())
        return new

    torch.UntypedStorage.clone = clone_storage
    resize = torch.UntypedStorage.resize_

    def resize_storage(storage: torch.UntypedStorage, size: int) -> torch.UntypedStorage:
        """FSDP frees gathered weights in this way. Here their memory stays, and is filled with NaN."""
        if storage.device.type != NAME or size:
            return resize(storage, size)
        ctypes.memset(storage.data_ptr(), 0xFF, storage.nbytes())
        return storage

    torch.UntypedStorage.resize_ = resize_storage
