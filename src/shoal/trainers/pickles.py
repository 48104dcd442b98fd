"""Store one value of a script, with references to the objects that its set-up has made."""

from __future__ import annotations

import enum
import inspect
import io
import pickle
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from shoal._support.classes import find_class, find_global, is_routine, qualify
from shoal._support.tensors import byte_view, is_dense
from shoal.fleet.state.safe_globals import (
    is_constructor,
    may_call,
    may_create,
    may_refer,
    restore_state,
)
from shoal.fleet.state.unpickler import SafeUnpickler
from shoal.trainers.objects import ATOMS, ScriptObjects

SMALL_BYTES = 1 << 16
"""A larger tensor that is shaped like a weight, such as its average, is taken to be equal on all ranks."""
MAX_BYTES = 1 << 26
# Several owners may hold one of these, as a callback and the trainer do when it swaps the scheduler.
_COMPONENTS = (torch.optim.lr_scheduler.LRScheduler, torch.optim.Optimizer)
_SCHEDULE_MODULES = ("torch.optim.lr_scheduler", "torch.optim.swa_utils")
_VALUE_PACKAGES = ("numpy", "pandas", "pyarrow")


class Unstorable(Exception):
    """``value`` cannot be stored. The message says what it is."""

    def __init__(self, value: object, description: str = "") -> None:
        kind = f"an object of the class {type(value).__name__}"
        super().__init__(description or ("a function" if is_routine(value) else kind))
        self.value = value


@dataclass
class Stored:
    """A pickle.

    Attributes:
        shared: The tensors that it lacks, by name, because a checkpoint has one copy for all ranks.
        is_mutable: It holds a container or a tensor of its own, so it can be out of date at any time.
    """

    data: bytes = b""
    shared: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    is_mutable: bool = False


def dump(
    items: tuple[Any, ...], name: str, objects: ScriptObjects, weight_shapes: Container[torch.Size]
) -> Stored:
    """Return the pickle of ``items``, whose shared tensors are named after ``name``. Raises ``Unstorable``."""
    file = io.BytesIO()
    pickler = _Pickler(file, name, objects, weight_shapes)
    try:
        pickler.dump(items)
        for component in pickler.components:  # Their states may add more.
            pickler.clear_memo()
            pickler.dump(component.__getstate__())
    except (pickle.PicklingError, TypeError, AttributeError, RecursionError) as error:
        raise Unstorable(items, f"a value that pickle refuses ({error})") from None
    if file.tell() > MAX_BYTES:
        raise Unstorable(items, "too much data for every step")
    pickler.stored.data = file.getvalue()
    return pickler.stored


def load(
    data: bytes,
    objects: ScriptObjects,
    shared: Mapping[str, Tensor],
    components: dict[int, Any] | None = None,
) -> Any:
    """Invert :func:`dump`. Raises ``pickle.UnpicklingError`` if this process lacks what it names.

    Args:
        components: Give one dict for all pickles of a mark, so that they share the schedulers and
            optimizers that training has made.
    """
    unpickler = _Unpickler(data, objects, shared, {} if components is None else components)
    items = unpickler.load()
    for component in unpickler.components:
        restore_state(component, unpickler.load())
    return items


def _find_function(name: str) -> Any:
    found = find_global(name)
    return found.__func__ if isinstance(found, staticmethod) else found


def _may_name(value: Callable[..., Any], objects: ScriptObjects) -> bool:
    module = str(getattr(value, "__module__", ""))
    return may_refer(value) or module in _SCHEDULE_MODULES or objects.is_own(module)


class _Pickler(pickle.Pickler):
    def __init__(
        self,
        file: io.BytesIO,
        name: str,
        objects: ScriptObjects,
        weight_shapes: Container[torch.Size],
    ) -> None:
        super().__init__(file, protocol=4)
        self.stored = Stored()
        self.components: list[Any] = []
        self._name = name
        self._objects = objects
        self._weight_shapes = weight_shapes

    def persistent_id(self, obj: Any) -> Any:
        kind = type(obj)
        if kind in ATOMS or kind is tuple:
            return None
        if (path := self._objects.paths.get(id(obj))) is not None and not isinstance(obj, type):
            return "object", path
        if isinstance(obj, type) or is_routine(obj):
            return self._refer_to_code(obj)
        self.stored.is_mutable = True
        if isinstance(obj, _COMPONENTS) and may_create(kind) and find_class(qualify(kind)) is kind:
            if not any(obj is each for each in self.components):
                self.components.append(obj)
            return "component", qualify(kind), id(obj)
        return self._refer_to_tensor(obj) if isinstance(obj, Tensor) else None

    def _refer_to_code(self, code: Any) -> Any:
        if isinstance(code, type) and "<locals>" in code.__qualname__:
            if self._objects.may_enter(code) and find_class(qualify(code)) is code:
                return "class", qualify(code)
        elif inspect.ismethod(code) and id(code.__self__) in self._objects.paths:
            is_named = getattr(code.__self__, code.__name__, None) == code
            if is_named and _may_name(code, self._objects):
                return "method", self._objects.paths[id(code.__self__)], code.__name__
        elif "<" in getattr(code, "__qualname__", ""):  # a lambda, or a function's own function
            raise Unstorable(code)
        elif may_call(code) or may_create(code) or may_refer(code) or code is getattr:
            return None
        elif _find_function(qualify(code)) is code and _may_name(code, self._objects):
            return "function", qualify(code)
        raise Unstorable(code)

    def _refer_to_tensor(self, tensor: Tensor) -> Any:
        if type(tensor) not in (Tensor, nn.Parameter) or not is_dense(tensor):
            raise Unstorable(tensor)
        is_parameter = isinstance(tensor, nn.Parameter)
        traits = tensor.device.type, is_parameter, is_parameter and tensor.requires_grad
        if tensor.nbytes > SMALL_BYTES and tensor.shape in self._weight_shapes:
            name = f"{self._name}#{len(self.stored.shared)}"
            self.stored.shared[name] = tensor
            return "shared", traits, name
        if tensor.nbytes > MAX_BYTES:
            raise Unstorable(tensor, "too much data for every step")
        data = byte_view(tensor).cpu().numpy().tobytes()
        dtype = str(tensor.dtype).removeprefix("torch.")
        return "tensor", traits, dtype, tuple(tensor.shape), data

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, type | torch.dtype | enum.Enum) or is_routine(obj):
            return NotImplemented
        kind = type(obj)
        is_value = is_constructor(kind) or kind.__module__.partition(".")[0] in _VALUE_PACKAGES
        is_plain_container = isinstance(obj, dict | list | tuple) and may_call(kind)
        if is_value or is_plain_container or (self._objects.may_enter(kind) and may_create(kind)):
            return NotImplemented
        raise Unstorable(obj)


class _Unpickler(SafeUnpickler):
    def __init__(
        self,
        data: bytes,
        objects: ScriptObjects,
        shared: Mapping[str, Tensor],
        known: dict[int, Any],
    ) -> None:
        super().__init__(io.BytesIO(data))
        self.components: list[Any] = []
        self._known = known
        self._objects = objects
        self._shared = shared

    def persistent_load(self, reference: Any) -> Any:
        found = None
        match reference:
            case "object", path:
                found = self._objects.by_path.get(path)
            case "class", name:
                kind = find_class(name)
                found = kind if kind and self._objects.may_enter(kind) else None
            case "component", name, identity:
                kind = find_class(name)
                if kind and issubclass(kind, _COMPONENTS) and may_create(kind):
                    found = self._known.setdefault(identity, object.__new__(kind))
                    if not any(found is each for each in self.components):
                        self.components.append(found)
            case "function", name:
                function = _find_function(name)
                found = function if function and _may_name(function, self._objects) else None
            case "method", path, name:
                method = getattr(self._objects.by_path.get(path), name, None)
                is_allowed = inspect.ismethod(method) and _may_name(method, self._objects)
                found = method if is_allowed else None
            case "shared", traits, name if name in self._shared:
                found = _place(self._shared[name], *traits)
            case "tensor", traits, dtype, shape, data:
                found = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
                copy_bytes(found, data)
                found = _place(found, *traits)
        if found is None:
            raise pickle.UnpicklingError(f"It refers to {reference[1]}, which this start lacks.")
        return found


def _place(tensor: Tensor, device_type: str, is_parameter: bool, requires_grad: bool) -> Tensor:
    tensor = tensor.to(device_type, copy=True)
    return nn.Parameter(tensor, requires_grad) if is_parameter else tensor


def copy_bytes(tensor: Tensor, data: bytes) -> None:
    """Overwrite a tensor with the result of ``byte_view``."""
    if data:
        values = torch.frombuffer(bytearray(data), dtype=tensor.dtype).view(tensor.shape)
        with torch.inference_mode(tensor.is_inference()), torch.no_grad():
            tensor.copy_(values)
