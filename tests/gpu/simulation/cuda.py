"""Present the simulated device as ``"cuda"``, so that branches on the device type are taken."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from tests.gpu.simulation import device
from tests.gpu.simulation.device import is_on_device, real_device, state

_SYNC_DEBUG_MODES = {"default": 0, "warn": 1, "error": 2}
_current = SimpleNamespace(index=0)
_thread = threading.local()


class Stream:
    """A stream whose kernels run at their launch, which blocks for the collectives that it waits for."""

    def __init__(self, *_: Any, priority: int = 0) -> None:
        self.device = torch.device("cuda", _current.index)
        self.stream_id, self.device_index, self.device_type = id(self), _current.index, 1
        self.has_collectives = False
        self.followed: list[Any] = []

    def wait_stream(self, stream: Stream) -> None: ...

    def wait_event(self, event: Event) -> None:
        state.awaited = [*state.awaited, *event.collectives]

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.collectives = state.queued if self.has_collectives else self.followed
        return event

    def synchronize(self) -> None:
        device.wait_for_device()


class Event:
    """Waiting for an event leaves later kernels queued, so it is not a wait for the whole device."""

    def __init__(self, *, enable_timing: bool = False, blocking: bool = False) -> None:
        self.collectives: list[Any] = []

    def record(self, stream: Stream | None = None) -> None: ...

    def query(self) -> bool:
        return all(work.is_completed() for work in self.collectives)

    def elapsed_time(self, end: Event) -> float:
        return 0.0

    def synchronize(self) -> None:
        for work in self.collectives:
            work.wait()
        device.finish_downloads()


def follow(work: Any) -> None:
    """Make the events of the stream that this thread has chosen wait for a collective on another."""
    stream = _thread.stream
    stream.followed = [*(other for other in stream.followed if not other.is_done), work]


@contextlib.contextmanager
def _use_stream(stream: Stream | None) -> Iterator[None]:
    before = state.queued
    _thread.stream = stream
    yield
    if stream is not None and state.queued is not before:
        stream.has_collectives = True


def _set_device(wanted: Any) -> None:
    index = wanted if isinstance(wanted, int) else torch.device(wanted).index
    _current.index = index


def _set_sync_debug_mode(mode: int | str) -> None:
    state.sync_debug_mode = _SYNC_DEBUG_MODES.get(mode, mode)


def _describe(wanted: Any = None) -> SimpleNamespace:
    index = getattr(wanted, "index", wanted)
    index = _current.index if index is None else index
    return SimpleNamespace(
        name="Simulated GPU", uuid=f"GPU-{index}", total_memory=2**34, major=7, minor=0
    )


def _reported_device(tensor: Tensor) -> torch.device:
    return torch.device("cuda", _current.index) if is_on_device(tensor) else real_device(tensor)


def _to(tensor: Tensor, *args: Any, copy: bool = False, **kwargs: Any) -> Tensor:
    target, dtype, non_blocking, memory_format = torch._C._nn._parse_to(*args, **kwargs)
    if target is not None and target.type == "cuda":
        if target.index not in (None, _current.index):
            raise RuntimeError(f"A process on cuda:{_current.index} used {target}.")
        target = torch.device(device.NAME, 0)
    if non_blocking and is_on_device(tensor) and target == device.CPU:
        # torch would ask for pinned memory.
        return torch.empty_like(tensor, device=target, dtype=dtype).copy_(tensor, non_blocking=True)
    options = {"memory_format": memory_format} if memory_format else {}
    return torch._C.TensorBase.to(tensor, target, dtype, non_blocking, copy, **options)


def _pin(tensor: Tensor, *_: Any) -> Tensor:
    if is_on_device(tensor):
        raise RuntimeError("only dense CPU tensors can be pinned")
    return tensor.clone()


def _for_device(function: Callable[..., Any]) -> Callable[..., Any]:
    """Redirect a function whose first argument is a device type."""
    return lambda *args: function(*(device.NAME if a == "cuda" else a for a in args))


def install(count: int) -> None:
    """Replace the functions of ``torch.cuda`` and the device attributes of tensors."""
    functions = {
        "_lazy_init": lambda: None,
        "is_available": lambda: True,
        "is_initialized": lambda: state.is_initialized,
        "is_bf16_supported": lambda *_, **__: True,
        "is_current_stream_capturing": lambda: False,
        "device_count": lambda: count,
        "current_device": lambda: _current.index,
        "set_device": _set_device,
        "device": lambda _: contextlib.nullcontext(),
        "get_device_properties": _describe,
        "get_device_name": lambda *args: _describe(*args).name,
        "manual_seed": state.generator.manual_seed,
        "manual_seed_all": state.generator.manual_seed,
        "initial_seed": state.generator.initial_seed,
        "get_rng_state": lambda *_: state.generator.get_state(),
        "set_rng_state": lambda value, *_: state.generator.set_state(value),
        "synchronize": lambda *_: device.wait_for_device(),
        "empty_cache": lambda: None,
        "mem_get_info": lambda device=None: (2**34, 2**34),
        "get_sync_debug_mode": lambda: state.sync_debug_mode,
        "set_sync_debug_mode": _set_sync_debug_mode,
        "current_stream": Stream,
        "stream": _use_stream,
        "Stream": Stream,
        "Event": Event,
    }
    # torch.accelerator and torch.random look for the same functions under the backend's real name.
    for module in (torch.cuda, torch.cuda.random, getattr(torch, device.NAME)):
        for name, function in functions.items():
            setattr(module, name, function)
    for name in ("is_autocast_enabled", "set_autocast_enabled"):
        setattr(torch, name, _for_device(getattr(torch, name)))
    for name in ("get_autocast_dtype", "set_autocast_dtype"):
        setattr(torch, name, _for_device(getattr(torch, name)))
    torch.accelerator.empty_cache = functions["empty_cache"]
    Tensor.device = property(_reported_device)
    Tensor.is_cuda = property(is_on_device)
    Tensor.to = _to
    Tensor.cuda = lambda tensor, device=None, **options: _to(tensor, device or "cuda", **options)
    Tensor.pin_memory = _pin
