"""Simulate a CUDA device on the CPU, to check device placement.

Each storage is tagged with a device. Mixing devices, calling ``numpy()`` on a GPU tensor and
non-blocking copies to the CPU all raise. Streams, autocast, CUDA kernels and tensors created inside
Python functions of torch are not simulated.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any
from unittest import mock

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef
from torch.overrides import TorchFunctionMode
from torch.utils._device import _device_constructors
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

_aten = torch.ops.aten
GPU, CPU = torch.device("cuda", 0), torch.device("cpu")
_MOVES = {_aten.copy_.default, _aten._foreach_copy_.default, _aten.set_.source_Tensor}
# These accept CPU indices.
_INDEXED = {
    _aten.index.Tensor: (0,),
    _aten.index_put_.default: (0, 2),
    _aten.index_put.default: (0, 2),
    _aten._index_put_impl_.default: (0, 2),
}


class _StorageDevices:
    """Maps storages to devices. Storages that torch creates internally are unknown."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[StorageWeakRef, torch.device]] = {}

    def of(self, tensor: Tensor) -> torch.device | None:
        try:
            storage = tensor.untyped_storage()
        except NotImplementedError:  # functorch wraps others; operations see those
            return None
        # The weak reference keeps the address from being used again.
        found = self._known.get(storage._cdata)
        return None if found is None else found[1]

    def put(self, tensor: Tensor, device: torch.device) -> None:
        storage = tensor.untyped_storage()
        self._known[storage._cdata] = StorageWeakRef(storage), device


class _DeviceCheckMode(TorchDispatchMode):
    """Rejects operations that mix devices, and tags results with their operands' device."""

    def __init__(self, devices: _StorageDevices) -> None:
        super().__init__()
        self._devices = devices

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        judged = [args[i] for i in _INDEXED[func]] if func in _INDEXED else [args, kwargs]
        tensors = [leaf for leaf in tree_leaves(judged) if isinstance(leaf, Tensor)]
        is_on_gpu = any(self._devices.of(t) == GPU for t in tensors)
        if is_on_gpu and func not in _MOVES:
            written = _written(func, args, kwargs)
            stray = [t for t in tensors if self._devices.of(t) == CPU and (t.dim() or t in written)]
            if stray:
                raise RuntimeError(
                    f"Expected all tensors to be on the same device, but found at least two devices, "
                    f"cuda:0 and cpu! ({func}, {[tuple(t.shape) for t in stray]})"
                )
        found = func(*args, **kwargs)
        device = GPU if is_on_gpu else CPU if any(map(self._devices.of, tensors)) else None
        for tensor in tree_leaves(found):
            if isinstance(tensor, Tensor) and device and self._devices.of(tensor) is None:
                self._devices.put(tensor, device)
        return found


class _Identity(list[Tensor]):
    def __contains__(self, tensor: object) -> bool:
        return any(one is tensor for one in self)


def _written(func: Any, args: Any, kwargs: Mapping[str, Any]) -> _Identity:
    """Return the operands that an operation writes to."""
    named = zip(func._schema.arguments, args, strict=False)
    given = [value for about, value in named if about.alias_info and about.alias_info.is_write]
    given += [
        v for a in func._schema.arguments if (v := kwargs.get(a.name)) is not None and a.is_out
    ]
    return _Identity(leaf for leaf in tree_leaves(given) if isinstance(leaf, Tensor))


class _DeviceQueryMode(TorchFunctionMode):
    """Answers device queries and strips device arguments from torch calls."""

    def __init__(self, devices: _StorageDevices) -> None:
        super().__init__()
        self._devices = devices
        self._makes = _device_constructors()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        if args and isinstance(args[0], Tensor):
            place = self._devices.of(args[0]) or CPU
            if func == Tensor.device.__get__:
                return place
            if func == Tensor.is_cuda.__get__:
                return place == GPU
            if func == Tensor.is_cpu.__get__:
                return place == CPU
            if func in (Tensor.to, Tensor.cpu, Tensor.cuda):
                return self._moved(func, place, args, kwargs)
            if func in (Tensor.numpy, Tensor.__array__) and place == GPU:
                raise TypeError("can't convert cuda:0 device type tensor to numpy.")
            if func is Tensor.pin_memory:
                assert place == CPU, "only dense CPU tensors can be pinned"
                return args[0].clone()
            if func is Tensor.__deepcopy__:
                found = func(*args, **kwargs)
                self._devices.put(found, place)
                return found
        wanted = kwargs.pop("device", None)
        found = func(*args, **kwargs)
        if isinstance(found, Tensor) and (wanted is not None or func in self._makes):
            self._devices.put(found, _device(wanted))
        return found

    def _moved(self, func: Any, place: torch.device, args: Any, kwargs: dict[str, Any]) -> Tensor:
        """Simulate ``Tensor.to``, ``cpu`` and ``cuda``."""
        tensor, *rest = args
        if func is not Tensor.to:
            rest, kwargs = [CPU if func is Tensor.cpu else GPU], {}
        if rest and isinstance(rest[0], Tensor):
            rest[:1] = [self._devices.of(rest[0]) or CPU, rest[0].dtype]
        names = ["device", "dtype", "non_blocking", "copy"]
        given = dict(
            zip(names[bool(rest) and isinstance(rest[0], torch.dtype) :], rest, strict=False)
        )
        given |= kwargs
        wanted = given.pop("device", None)
        target = place if wanted is None else _device(wanted)
        is_waited_for = not given.pop("non_blocking", False)
        assert is_waited_for or target == GPU, "a non-blocking copy to the CPU may be unfinished"
        given = {name: value for name, value in given.items() if value is not None}
        found = Tensor.to(tensor, CPU, **given | {"copy": given.get("copy") or target != place})
        self._devices.put(found, target)
        return found


class _Stream:
    """A stream whose work is always complete."""

    def synchronize(self) -> None: ...


_stream = _Stream()


def _device(wanted: Any) -> torch.device:
    return GPU if torch.device("cpu" if wanted is None else wanted).type == "cuda" else CPU


class SimulatedGpu:
    """The simulated device, shared by the threads of a process."""

    def __init__(self) -> None:
        self._devices = _StorageDevices()

    @contextmanager
    def in_thread(self) -> Iterator[None]:
        """Enable the simulation in the current thread."""
        with _DeviceCheckMode(self._devices), _DeviceQueryMode(self._devices):
            yield

    def on_cpu(self, make: Any) -> Any:
        """Wrap a factory that bypasses torch function modes, so its results are tagged as CPU."""

        def made(*args: Any, **kwargs: Any) -> Tensor:
            found = make(*args, **kwargs)
            self._devices.put(found, CPU)
            return found

        return made


@contextmanager
def pretended_gpu() -> Iterator[SimulatedGpu]:
    """Make one simulated GPU available in this context."""
    gpu = SimulatedGpu()
    there = {
        "is_available": lambda: True,
        "is_bf16_supported": lambda *_: True,
        "device_count": lambda: 1,
        "get_device_properties": lambda *_: mock.Mock(total_memory=2**34),
        "current_device": lambda: 0,
        "set_device": lambda _: None,
        "manual_seed": lambda _: None,
        "initial_seed": lambda: 0,
        "get_rng_state": lambda *_: torch.zeros(16, dtype=torch.uint8),
        "set_rng_state": lambda *_: None,
        "current_stream": lambda *_: _stream,
        "stream": lambda _: nullcontext(),
    }
    with ExitStack() as stack:
        for name, answer in there.items():
            stack.enter_context(mock.patch.object(torch.cuda, name, answer))
        for name in ("from_numpy", "frombuffer"):
            made = gpu.on_cpu(getattr(torch, name))
            stack.enter_context(mock.patch.object(torch, name, made))
        stack.enter_context(mock.patch.object(torch.accelerator, "is_available", lambda: True))
        stack.enter_context(gpu.in_thread())
        yield gpu
