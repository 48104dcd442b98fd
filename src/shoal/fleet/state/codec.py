"""Encode any value as a *state*: tensors and plain values in dicts, lists and tuples. Decoding keeps types.

Every other value becomes a node ``{"shoal.type": KIND, ...}``. A dict of another class keeps its items in
place, and describes itself under ``"shoal.class"``, so that its tensors keep their paths.

- Encoding copies no tensor and no contiguous array.
- Equal values get equal states, so workers can compare them. Pickles are the exception, and the last resort.
- A function is not data. It is stored as a *reference*, which the loading process resolves to its own.
- Decoding imports and runs nothing that the state chooses (see :mod:`.safe_globals`). Encoding refuses what
  decoding would refuse.

A state travels in host memory, so a worker on a GPU *marks* each of the script's tensors as ``on_device`` or
``on_host``. The first kind returns to the loading worker's own GPU. A tensor without a mark comes from a CPU
worker, and goes to the device of the tensor that it replaces. One more mark,
``nn_parameter``, says that such a tensor is an ``nn.Parameter``.
"""

from __future__ import annotations

import copyreg
import enum
import functools
import inspect
import io
import json
import logging
import pickle
import random
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import PurePath
from types import ModuleType, NoneType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from shoal._support.classes import find_class, find_global, is_routine, qualify
from shoal._support.dtensors import is_sharded, local_part
from shoal._support.generators import GENERATORS, read_generator, write_generator
from shoal._support.tensors import find_trained_device
from shoal._support.torch_internals import STATE_METADATA, storage_handle_of
from shoal.distributed.transfer.serialization import DTYPES
from shoal.errors import UsageError
from shoal.fleet.state.pickles import (
    PLAIN,
    dump_plain,
    list_contents,
    list_reducers,
    list_unsafe,
    load_pickle,
    load_plain,
)
from shoal.fleet.state.safe_globals import (
    advise_trust,
    find_imported,
    is_constructor,
    may_create,
    may_refer,
    restore_state,
    runs_no_own_code,
)
from shoal.fleet.state.wrapper_names import WrapperNames

_log = logging.getLogger(__name__)

TYPE = "shoal.type"
CLASS = "shoal.class"
PICKLE = "shoal.pickle"
"""The key of a pickle's bytes, which can differ for equal values."""
RESERVED_KEYS = frozenset({TYPE, CLASS})
"""They mark the nodes, so a script's dict that has one is stored as pairs."""

_KEYS = frozenset({str, int, bool})
_CONTAINERS = (OrderedDict, defaultdict, dict, list, tuple, deque, set, frozenset)
_FACTORIES = (*_CONTAINERS, Counter, int, float, str, bool)
_BIT_GENERATORS = {
    kind.__name__: kind
    for kind in (
        np.random.MT19937,
        np.random.PCG64,
        np.random.PCG64DXSM,
        np.random.Philox,
        np.random.SFC64,
    )
}
_COMPONENTS = (nn.Module, Optimizer, DataLoader, Dataset, ModuleType)
# An object with more nested values, such as a replay buffer, is much faster to copy as one pickle.
_MAX_OBJECT_ITEMS = 512
_is_comparing = ContextVar("is_comparing", default=False)


@contextmanager
def comparing() -> Iterator[None]:
    """Add to each pickle its ``contents``, which are equal for equal values."""
    token = _is_comparing.set(True)
    try:
        yield
    finally:
        _is_comparing.reset(token)


class Components(enum.Enum):
    """What happens to a module, optimizer, loader or data set in a value. Others may refer to it too."""

    REFUSE = enum.auto()
    COPY = enum.auto()
    """It is pickled, as by ``torch.save``."""
    REFER = enum.auto()
    """It is a reference. So is an object that holds one, or that cannot be stored."""


@dataclass
class SetupRecord:
    """What a worker that runs the set-up again will have, when it loads a part that is registered now.

    Attributes:
        functions: the libraries' functions in the part's first state, once that has been encoded.
    """

    modules: frozenset[str] = field(default_factory=lambda: frozenset(sys.modules))
    functions: set[str] | None = None


@dataclass(frozen=True, kw_only=True)
class ValueCodec:
    """Encodes and decodes values.

    Attributes:
        has_references: whether :meth:`decode` will get this process's own value.
        live: objects whose state is carried elsewhere. They are references.
        parameters: stored as their indices, and decoded as themselves.
        weights: tensors that are stored as their names, and decoded as copies.
        marks_devices: whether all tensors return to their device, and parameters as ``nn.Parameter``.
            Those inside objects always do.
        device: this worker's.
        filled: the ids of this process's tensors into which a GPU's tensor is decoded, to save a copy there.
        copied: which of ``Tensor`` and ``ndarray`` do not share memory with the state once decoded.
        has_pickles: whether a value that has no other encoding is pickled.
        setup: if given, encoding also refuses a class or function that the loading worker would lack.
    """

    components: Components = Components.REFUSE
    has_references: bool = True
    live: Sequence[object] = ()
    parameters: Sequence[Tensor] = ()
    weights: Mapping[str, Any] = field(default_factory=dict[str, Any])
    marks_devices: bool = False
    device: torch.device | None = None
    filled: Collection[int] = ()
    copied: tuple[type, ...] = ()
    has_pickles: bool = True
    setup: SetupRecord | None = None

    def encode(self, value: Any, name: str = "") -> Any:
        """Return a state in new containers.

        Raises:
            UsageError: Something cannot be stored. The message gives its path, starting with ``name``.
        """
        encoder = _Encoder(self)
        try:
            state = encoder.encode(value)
        except _Refusal as error:
            path = ".".join(filter(None, [name, *reversed(error.path)]))
            raise UsageError(f"State entry {path!r} {error}") from error.__cause__
        except RecursionError:
            raise UsageError(
                f"State entry {name!r} refers to itself, so shoal cannot store it. Leave that "
                "reference out."
            ) from None
        if self.setup is not None and self.setup.functions is None:
            self.setup.functions = encoder.library_functions
        return state

    def decode(self, state: Any, read_own: Callable[[], Any] = NoneType) -> Any:
        """Invert :meth:`encode`. ``read_own`` returns this process's value, if a reference needs it.

        Raises:
            UsageError: The state names a class that is missing or not allowed.
        """
        return _Decoder(self).decode(state, functools.cache(read_own))

    @functools.cached_property
    def parameter_indices(self) -> dict[int, int]:
        return {id(parameter): index for index, parameter in enumerate(self.parameters)}

    @functools.cached_property
    def marks_host(self) -> bool:
        """Whether a tensor on the CPU is marked too."""
        return self.marks_devices and self.device is not None and self.device.type != "cpu"


def node(kind: str, value: Any, **details: Any) -> dict[str, Any]:
    return {TYPE: kind, "value": value, **details}


def is_marked(state: Any) -> bool:
    return type(state) is dict and state.get(TYPE) in ("on_device", "on_host", "nn_parameter")


def remove_mark(state: Any) -> Any:
    """Return the tensor of a marked state, and any other state as it is."""
    return remove_mark(state["value"]) if is_marked(state) else state


def is_plain(value: object) -> bool:
    """Whether a value can be stored without being encoded."""
    if isinstance(value, Mapping):
        return all(isinstance(k, str | int) and is_plain(item) for k, item in value.items())
    if isinstance(value, list | tuple):
        return all(map(is_plain, value))
    kinds = (Tensor, *PLAIN, np.integer, np.floating, np.bool_)
    return isinstance(value, kinds) and not isinstance(value, enum.Enum)


def is_data_object(value: object) -> bool:
    """Whether an object consists of its attributes, and is not a component."""
    kind = type(value)
    if kind is object or issubclass(kind, _COMPONENTS) or kind in copyreg.dispatch_table:
        return False
    methods = ("__new__", "__reduce__", "__reduce_ex__")
    return kind is SimpleNamespace or all(getattr(kind, m) is getattr(object, m) for m in methods)


class _Refusal(Exception):
    """``path`` has the keys that lead to the value, innermost first."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.path: list[str] = []


class _Unstorable(_Refusal):
    """A value has no encoding of this kind. A simpler one may take its place."""

    def __init__(self, value: object, advice: str = "") -> None:
        advice = advice or "Leave it out, or convert it to tensors and numbers."
        super().__init__(f"holds a {type(value).__name__}, which shoal cannot store. {advice}")


class _NeedsPickle(Exception):
    """The outermost object is large, or has aliases inside."""


class _MissingFunction:
    """Takes the place of a function that only another process has created."""

    def __init__(self, name: str) -> None:
        self.__module__, _, self.__qualname__ = name.partition(":")

    def __call__(self, *_args: object, **_kwargs: object) -> None:
        raise UsageError(
            f"The run's state refers to the function {self.__qualname__}, which this worker has not "
            "created. Define it with def at the top level of its module."
        )


class _Encoder:
    """Encodes one value."""

    def __init__(self, codec: ValueCodec) -> None:
        self.library_functions: set[str] = set()
        self._codec = codec
        self._copies = codec.components is Components.COPY
        self._is_host_plain = not (self._copies or codec.marks_host)
        self._refers = codec.components is Components.REFER
        self._names = {_locate(one): name for name, one in codec.weights.items() if _is_dense(one)}
        self._is_in_object = False
        # While the outermost object can still become a pickle: the mutable values in it, by id.
        self._seen: dict[int, object] | None = None
        self._items = 0
        # With references: the ids of the enclosing objects and containers, and each object's visits.
        self._ancestors: list[int] = []
        self._containers: set[int] = set()
        self._visits: Counter[int] = Counter()

    def encode(self, value: Any) -> Any:
        kind = type(value)
        if kind in PLAIN:
            return value
        if (
            kind is Tensor
            and self._is_host_plain
            and value.is_cpu
            and value.layout is torch.strided
        ):
            return value
        if isinstance(value, Tensor):
            return self._encode_tensor(value)
        if self._seen is not None and (kind.__hash__ is None or is_data_object(value)):
            if id(value) in self._seen:
                raise _NeedsPickle
            self._seen[id(value)] = value
        if self._refers and self._is_in_object and isinstance(value, _CONTAINERS):
            return self._encode_held(value)
        return self._encode_by_type(value)

    def _encode_held(self, container: Any) -> Any:
        """Encode a container in a scheduler's object, such as a list of files in the script's arguments."""
        if id(container) in self._containers:
            return _refer_to(container)
        if len(container) > _MAX_OBJECT_ITEMS and type(container) in (dict, list, tuple):
            if (data := dump_plain(container)) is not None:
                return node("plain", data)
            with suppress(_Unstorable):
                return self._pickle(container)
        self._containers.add(id(container))
        try:
            return self._encode_by_type(container)
        finally:
            self._containers.remove(id(container))

    def _encode_by_type(self, value: Any) -> Any:
        kind = type(value)
        if kind is dict:
            return self._encode_dict(value)
        if kind is list:
            return self._encode_list(value)
        if kind is tuple:
            return tuple(self._encode_all(value, range(len(value))))
        if kind in (OrderedDict, defaultdict, Counter):
            return self._encode_container(value)
        if (leaf := self._encode_leaf(value)) is not None:
            return leaf
        if self._is_in_object:
            return self._encode_object(value)
        return self._encode_outermost(value)

    def _encode_all(self, items: Collection[Any], keys: Iterable[Any]) -> list[Any]:
        if PLAIN.issuperset(map(type, items)):
            return list(items)
        self._items += len(items)
        if self._seen is not None and self._items > _MAX_OBJECT_ITEMS:
            raise _NeedsPickle
        states = []
        for key, item in zip(keys, items, strict=True):
            try:
                states.append(self.encode(item))
            except _Refusal as error:
                error.path.append(str(key))
                raise
        return states

    def _encode_list(self, items: list[Any]) -> Any:
        if items and _is_numpy_number(items[0]) and len(set(map(type, items))) == 1:
            return node("scalars", np.array(items).tolist(), dtype=items[0].dtype.name)
        return self._encode_all(items, range(len(items)))

    def _encode_dict(self, items: dict[Any, Any]) -> dict[Any, Any]:
        values = self._encode_all(items.values(), items)
        if _KEYS.issuperset(map(type, items)) and items.keys().isdisjoint(RESERVED_KEYS):
            return dict(zip(items, values, strict=True))
        return node("dict", values, keys=self._encode_list(list(items)))

    def _encode_tensor(self, tensor: Any) -> Any:
        codec = self._codec
        if id(tensor) in codec.parameter_indices:
            return node("parameter", codec.parameter_indices[id(tensor)])
        if self._seen is not None and isinstance(tensor, nn.Parameter):
            raise _NeedsPickle
        if tensor.is_sparse:
            # Coalescing would change the rounding of later steps.
            parts = [tensor._indices(), tensor._values(), list(tensor.shape), tensor.is_coalesced()]
            return node("sparse", self.encode(parts))
        if tensor.layout != torch.strided or (self._copies and not _is_dense(tensor)):
            return self._pickle(tensor)
        if hasattr(tensor, "__tensor_flatten__") and not is_sharded(tensor):
            return self._encode_subclass(tensor)
        state = tensor.detach() if self._copies else tensor
        if self._names and (name := self._names.get(_locate(tensor))) is not None:
            return self._mark_device(node("weight", name), tensor)
        state = self._mark_device(state, tensor)
        if codec.marks_devices and type(tensor) is nn.Parameter:
            return node("nn_parameter", state, requires_grad=tensor.requires_grad)
        return state

    def _mark_device(self, state: Any, tensor: Tensor) -> Any:
        codec = self._codec
        # load_state_dict moves a state's tensors to their device, but does not look inside objects.
        if (codec.marks_devices or self._is_in_object) and not tensor.is_cpu:
            return node("on_device", state)
        return node("on_host", state) if codec.marks_host else state

    def _encode_subclass(self, tensor: Any) -> Any:
        names, context = tensor.__tensor_flatten__()
        inner = {name: getattr(tensor, name) for name in names}
        was_in_object = self._is_in_object
        self._is_in_object = True
        parts = self.encode([inner, context, tensor.shape, tensor.stride()])
        self._is_in_object = was_in_object
        kind = type(tensor)
        unsafe = [] if runs_no_own_code(kind, "__tensor_unflatten__") else [qualify(kind)]
        return self._check(tensor, node("subclass", parts, of=qualify(kind)), [kind], unsafe)

    def _check(
        self, value: Any, state: Any, named: Iterable[Any], unsafe: Sequence[str] = ()
    ) -> Any:
        """Return ``state`` if another worker will be able to load it.

        Args:
            named: the classes and functions that it must find.
            unsafe: the names of those that it would refuse.
        """
        kind = type(value).__name__
        if unsafe:
            message = (
                f"holds a {kind}, which cannot be loaded without running code. Store its tensors and "
                f"numbers instead. {advise_trust(unsafe)}"
            )
        elif module := self._find_late_module(named):
            message = (
                f"holds a {kind}, which needs the module {module}. A resumed worker would not have "
                "imported it. Import it before shoal.init."
            )
        else:
            return state
        if self._refers:  # A scheduler may hold anything, as long as training does not change it.
            return node("refused", state, reason=message)
        raise _Refusal(message)

    def _find_late_module(self, named: Iterable[Any]) -> str | None:
        if (setup := self._codec.setup) is not None:
            for each in named:
                module = getattr(each, "__module__", None)
                is_late = module not in setup.modules and module in sys.modules
                if is_late and not is_constructor(each):
                    return module
        return None

    def _encode_leaf(self, value: Any) -> dict[str, Any] | None:
        kind = type(value)
        match value:
            case enum.Enum():
                state = node("enum", self.encode(value.value), of=qualify(kind))
                return self._check(value, state, [kind])
            case np.generic() if _is_numpy_number(value):
                return node("scalar", value.item(), dtype=value.dtype.name)
            case np.generic() if not value.dtype.hasobject:
                return node("item", encode_array(np.asarray(value)))
            case np.ndarray() if kind is np.ndarray and not value.dtype.hasobject:
                return node("array", encode_array(value))
            case torch.Size():
                return node("size", list(value))
            case torch.dtype():
                return node("dtype", str(value).removeprefix("torch."))
            case torch.device():
                return node("device", str(value) if self._copies else value.type)
            case complex():
                return node("complex", [value.real, value.imag])
            case PurePath() if kind.__module__.startswith("pathlib"):
                return node("path", str(value), of=f"pathlib:{kind.__name__}")
            case torch.Generator():
                return node("generator", [value.device.type, value.get_state()])
            case _ if kind in GENERATORS:
                return node("random", read_generator(value), of=kind.__name__)
            case _:
                return None

    def _encode_outermost(self, value: Any) -> Any:
        self._is_in_object = True
        self._items = 0
        self._visits.clear()
        if self._codec.has_pickles and not self._refers:
            self._seen = {id(value): value}
        try:
            with suppress(_NeedsPickle):
                return self._encode_object(value)
            self._seen = None
            with suppress(_Unstorable):
                return self._pickle(value)
            return self._encode_object(value)
        except (_Unstorable, _NeedsPickle, RecursionError):
            self._seen = None
            if self._refers and not isinstance(value, dict):
                return _refer_to(value)
            if isinstance(value, Mapping):  # such as a read-only view, which nothing can rebuild
                self._is_in_object = False
                return self._encode_dict(dict(value))
            raise
        finally:
            self._is_in_object = False
            self._seen = None

    def _encode_object(self, value: Any) -> Any:
        codec = self._codec
        kind = type(value)
        is_live = any(value is each for each in codec.live)
        if is_live or (self._refers and isinstance(value, Optimizer | functools.partial)):
            return _refer_to(value)
        if is_routine(value) or isinstance(value, type | _MissingFunction):
            return self._encode_function(value)
        if isinstance(value, _CONTAINERS) and not _has_hidden_state(kind):
            return self._encode_container(value)
        if is_data_object(value):
            unsafe = [] if may_create(kind) else [qualify(kind)]
            return self._check(value, self._encode_attributes(value), [kind], unsafe)
        if self._seen is not None and isinstance(value, _COMPONENTS):
            raise _NeedsPickle  # An optimizer must stay with its module.
        try:
            return self._pickle(value)
        except _Unstorable:
            if isinstance(value, int | float | str):  # Serialization stores the plain value.
                return value
            if isinstance(value, list | tuple):
                return self.encode(list(value) if isinstance(value, list) else tuple(value))
            raise

    def _encode_attributes(self, value: Any) -> dict[str, Any]:
        if self._refers:
            if id(value) in self._ancestors:
                return node("ancestor", self._ancestors.index(id(value)))
            # The number of paths through objects that refer to each other can be exponential.
            self._visits[id(value)] += 1
            if self._visits[id(value)] > _MAX_OBJECT_ITEMS:
                raise _NeedsPickle
        try:
            state = value.__reduce_ex__(2)[2]
        except Exception as error:  # __getstate__ can raise anything.
            raise _Unstorable(value) from error
        self._ancestors.append(id(value))
        try:
            return node("object", self.encode(state), of=qualify(type(value)))
        finally:
            self._ancestors.pop()

    def _encode_function(self, function: Any) -> Any:
        if self._copies and self._seen is not None and inspect.ismethod(function):
            raise _NeedsPickle
        if not self._codec.has_references:
            return self._pickle(function)
        if self._copies and not isinstance(function, _MissingFunction):
            with suppress(_Refusal):
                return self._pickle(function)
        state = _refer_to(function)
        name = qualify(function)
        if find_global(name) is not function:  # Only the worker's own value can take its place.
            return state
        if may_refer(function):
            return self._check(function, state, [function])
        # A library's function is safe only where the set-up has put it.
        self.library_functions.add(name)
        first = self._codec.setup.functions if self._codec.setup else None
        return self._check(function, state, (), [] if first is None or name in first else [name])

    def _encode_container(self, value: Any) -> dict[Any, Any]:
        kind = type(value)
        details: dict[str, Any] = {"of": qualify(kind)}
        attributes = dict(vars(value)) if kind.__dictoffset__ else {}
        if isinstance(value, dict):
            items = dict(_find_base(kind).items(value))
            details |= self._describe_dict(value, items, attributes)
            state = {**self._encode_dict(items), CLASS: details}
        else:
            members = list(value)
            if isinstance(value, set | frozenset):
                members.sort(key=lambda member: repr(_Encoder(self._codec).encode(member)))
            if isinstance(value, deque):
                details["maxlen"] = value.maxlen
            state = {**node("items", self._encode_list(members)), CLASS: details}
        if attributes:
            details["attributes"] = self._encode_dict(attributes)
        unsafe = [] if runs_no_own_code(kind, "__del__") else [qualify(kind)]
        return self._check(value, state, [kind], unsafe)

    def _describe_dict(
        self, value: Any, items: dict[Any, Any], attributes: dict[str, Any]
    ) -> dict[str, Any]:
        """Return what a dict has beside its items, and remove that from ``attributes``."""
        details: dict[str, Any] = {}
        if isinstance(value, defaultdict):
            factory = value.default_factory
            is_named = factory in _FACTORIES or (factory and not self._codec.has_pickles)
            details["factory"] = _refer_to(factory) if is_named else self.encode(factory)
        # Configurations offer their items as attributes, in one of two ways.
        if type(value).__dictoffset__ and vars(value) is value:
            details["is_namespace"] = True
            attributes.clear()
        for name in [k for k, item in attributes.items() if k in items and items[k] is item]:
            details.setdefault("mirrored", []).append(name)
            del attributes[name]
        # A module's state has a dict for each submodule here. As text, they cost a step much less.
        with suppress(KeyError, TypeError):
            details["metadata"] = json.dumps(attributes[STATE_METADATA])
            del attributes[STATE_METADATA]
        return details

    def _pickle(self, value: Any) -> dict[str, Any]:
        if not self._codec.has_pickles:
            raise _Unstorable(value)
        tensors: list[Tensor] = []
        named: set[Any] = set()
        copies = self._copies

        class Pickler(pickle.Pickler):
            dispatch_table = list_reducers()

            def persistent_id(self, obj: Any) -> int | None:
                if type(obj) in PLAIN:
                    return None
                if not copies and (isinstance(obj, _COMPONENTS) or type(obj) is object):
                    raise _Unstorable(obj, "Leave it out, or register it under a name of its own.")
                if type(local_part(obj)) is not Tensor or not _is_dense(obj):
                    return None
                tensors.append(obj)
                return len(tensors) - 1

            def reducer_override(self, obj: Any) -> Any:
                is_named = callable(obj) and (isinstance(obj, type) or is_routine(obj))
                named.add(obj if is_named else type(obj))
                return NotImplemented

        file = io.BytesIO()
        try:
            Pickler(file).dump(value)
            unsafe = list_unsafe(file.getbuffer(), tensors, named)
        except _Unstorable:
            raise
        except Exception as error:  # __reduce__ can raise anything.
            advice = f"Keep only what torch.save() can write: {error}."
            raise _Unstorable(value, advice) from error
        states = [self._encode_tensor(tensor) for tensor in tensors]
        state = {**node("pickle", states), PICKLE: bytes_to_tensor(file.getbuffer())}
        if _is_comparing.get() and not self._refers:
            state["contents"] = [
                encode_array(each) if isinstance(each, np.ndarray) else each
                for each in list_contents(value)
            ]
        return self._check(value, state, named, unsafe)


_Own = Callable[[], Any]
"""Returns what this process has in the place of a state, or None."""


class _Decoder:
    """Decodes one state."""

    def __init__(self, codec: ValueCodec) -> None:
        self._codec = codec
        self._device = find_trained_device(codec.parameters) if codec.parameters else codec.device
        self._copied = codec.copied
        self._classes: dict[str, type | None] = {}
        self._ancestors: list[tuple[Any, _Own]] = []

    def decode(self, state: Any, own: _Own = NoneType) -> Any:
        if isinstance(state, Tensor):
            replaced = _find_replaced(state, own) if self._codec.marks_host else None
            return self._place(state, state.device if replaced is None else replaced.device)
        if isinstance(state, list | tuple):
            return type(state)(self._decode_all(state, range(len(state)), own))
        if not isinstance(state, dict):
            return state
        if CLASS in state:
            items = self.decode({key: item for key, item in state.items() if key != CLASS}, own)
            return self._decode_container(state[CLASS], items, own)
        if TYPE in state:
            return self._decode_node(state, own)
        return dict(zip(state, self._decode_all(state.values(), state, own), strict=True))

    def _place(self, tensor: Tensor, device: torch.device | str) -> Tensor:
        if Tensor in self._copied:
            return tensor.detach().to(device, copy=True)
        return tensor.to(device)

    def _decode_on_device(self, state: Any, own: _Own) -> Tensor:
        codec = self._codec
        if not isinstance(state, Tensor):  # a weight's name
            return self.decode(state).to(self._device)
        if self._device is not None and self._device.type != "cpu":
            replaced = _find_replaced(state, own) if codec.filled else None
            if replaced is not None and id(replaced) in codec.filled:
                return replaced.copy_(state)
            return self._place(state, self._device)
        # A script that trains on the CPU may still keep tensors on a GPU.
        replaced = _find_replaced(state, own)
        return self._place(
            state, (self._device or state.device) if replaced is None else replaced.device
        )

    def _decode_all(self, states: Iterable[Any], keys: Iterable[Any], own: _Own) -> list[Any]:
        return [
            state
            if type(state) in PLAIN
            else self.decode(state, functools.partial(_read_item, own, key))
            for key, state in zip(keys, states, strict=True)
        ]

    def _decode_owned(self, state: Any, own: _Own = NoneType) -> Any:
        """Copy tensors and arrays, so that in-place updates of the result leave ``state`` unchanged."""
        copied = self._copied
        if not self._codec.parameters:  # An optimizer's state is large, and is loaded only once.
            self._copied = (Tensor, np.ndarray)
        value = self.decode(state, own)
        self._copied = copied
        return value

    def _decode_node(self, state: dict[str, Any], own: _Own) -> Any:
        codec = self._codec
        value = state["value"]
        match state[TYPE]:
            case "items":
                return self._decode_owned(value, own) if self._copied else self.decode(value, own)
            case "dict":
                keys = self.decode(state["keys"])
                return dict(zip(keys, self._decode_all(value, keys, own), strict=True))
            case "object":
                return self._decode_object(self._find_class(state["of"], object, own), value, own)
            case "ancestor":
                new, read_own = self._ancestors[value]
                existing = read_own()  # A scheduler's objects are loaded in place.
                return existing if type(existing) is type(new) else new
            case "device" if codec.components is Components.REFER:
                is_alike = isinstance(own(), torch.device) and own().type == value
                return own() if is_alike else torch.device(value)
            case "reference":
                return self._resolve(value, own)
            case "refused":  # A scheduler's value that is as the set-up has made it.
                return own()
            case "enum":
                return self._find_class(state["of"], enum.Enum, own)(self.decode(value))
            case "path":
                kind = self._find_class(state["of"], PurePath, own)
                _require(kind.__module__.startswith("pathlib"), kind)
                return kind(value)
            case "parameter":
                return codec.parameters[value]
            case "weight":
                if value not in codec.weights:  # A later hook may compile that part of the model.
                    value = WrapperNames([value], codec.weights).rename(value)
                return codec.weights[value].detach().to("cpu", copy=True)
            case "on_device":
                return self._decode_on_device(value, own)
            case "on_host":
                return self.decode(value)
            case "nn_parameter":
                tensor = self.decode(value, own)
                is_own = isinstance(tensor, nn.Parameter)
                return tensor if is_own else nn.Parameter(tensor, state["requires_grad"])
            case "subclass":
                kind = self._find_class(state["of"], Tensor, own)
                _require(runs_no_own_code(kind, "__tensor_unflatten__"), kind)
                return kind.__tensor_unflatten__(*self.decode(value))
            case "sparse":
                indices, values, shape, is_coalesced = self.decode(value)
                return torch.sparse_coo_tensor(
                    indices, values, shape, is_coalesced=is_coalesced, check_invariants=True
                )
            case "pickle" if codec.has_pickles:
                try:
                    return load_pickle(state[PICKLE].numpy().data, self._decode_owned(value))
                except pickle.UnpicklingError as error:
                    raise UsageError(
                        f"Cannot load an object of the run's state. {error}"
                    ) from error
            case _:
                return self._decode_leaf(state, value)

    def _decode_leaf(self, state: dict[str, Any], value: Any) -> Any:
        match state[TYPE]:
            case "plain":
                return load_plain(value)
            case "scalar":
                return np.dtype(state["dtype"]).type(value)
            case "scalars":
                return list(np.array(value, state["dtype"]))
            case "item":
                return decode_array(value)[()]
            case "array":
                array = decode_array(value)
                return array.copy() if np.ndarray in self._copied else array
            case "size":
                return torch.Size(value)
            case "dtype" if isinstance(vars(torch).get(value), torch.dtype):
                return getattr(torch, value)
            case "device":
                return self._find_device(value)
            case "complex":
                return complex(*value)
            case "generator":
                generator = torch.Generator(self._find_device(value[0]))
                return generator.set_state(value[1].to("cpu", copy=True))
            case "random":
                return _decode_random(state["of"], value)
            case kind:
                raise UsageError(
                    f"The run's state has an entry of the unknown kind {kind!r}. Use the version of "
                    "shoal that wrote it."
                )

    def _find_device(self, name: str) -> torch.device:
        own = self._device
        saved = torch.device(name)
        return own if own is not None and own.type == saved.type else saved

    def _decode_container(self, details: dict[str, Any], items: Any, own: _Own) -> Any:
        """Build it with its base's methods, since its own may take other arguments."""
        kind = self._find_class(details["of"], _CONTAINERS, own)
        _require(runs_no_own_code(kind, "__del__"), kind)
        base = _find_base(kind)
        value = base.__new__(kind, items)
        if base is deque:
            deque.__init__(value, items, details["maxlen"])
        elif base in (list, set):
            base.__init__(value, items)
        elif issubclass(base, dict):
            for key, item in items.items():
                base.__setitem__(value, key, item)
        if base is defaultdict:
            factory = self.decode(
                details["factory"], lambda: getattr(own(), "default_factory", None)
            )
            object.__setattr__(value, "default_factory", factory)
        if details.get("is_namespace"):
            object.__setattr__(value, "__dict__", value)
        attributes = self.decode(details.get("attributes", {}), lambda: _read_attributes(own()))
        attributes |= {name: items[name] for name in details.get("mirrored", ())}
        if "metadata" in details:
            attributes[STATE_METADATA] = OrderedDict(json.loads(details["metadata"]))
        if attributes:
            vars(value).update(attributes)
        return value

    def _decode_object(self, kind: Any, saved: Any, own: _Own) -> Any:
        _require(may_create(kind), kind)
        value: Any = SimpleNamespace() if kind is SimpleNamespace else object.__new__(kind)
        self._ancestors.append((value, own))
        state = self._decode_owned(saved, functools.cache(lambda: own().__getstate__()))
        self._ancestors.pop()
        restore_state(value, state)
        return value

    def _find_class(self, name: str, base: Any, own: _Own) -> Any:
        if name not in self._classes:
            kind = find_imported(name)
            if not isinstance(kind, type):
                kind = type(own()) if qualify(type(own())) == name else find_class(name)
            self._classes[name] = kind
        kind = self._classes[name]
        if kind is None or not issubclass(kind, base):
            module, _, path = name.partition(":")
            raise UsageError(
                f"The run's state needs the class {path} of module {module}. Define it at the top "
                "level of that module, and import the module before shoal.init."
            )
        return kind

    def _resolve(self, name: str, read_own: _Own) -> Any:
        kind, _, name = name.partition(" ")
        found = find_imported(name) if kind == "function" else None
        if found in _FACTORIES:
            return found
        own = read_own()
        if kind == "object" or qualify(own) == name:
            return own
        if kind == "method" and inspect.ismethod(own):
            method = getattr(own.__self__, name.rpartition(".")[2], None)
            if inspect.ismethod(method):
                return method
        if (found := found or find_class(name)) is not None:
            _require(may_refer(found), found)
            return found
        if not callable(own):
            return _MissingFunction(name)
        _log.warning(
            "The run's state refers to the function %s, but this worker keeps %s in its place. If "
            "training switches functions, define them with def at the top level of a module.",
            name,
            qualify(own),
        )
        return own


def _refer_to(value: Any) -> dict[str, Any]:
    if inspect.ismethod(value):
        return node("reference", f"method {qualify(value)}")
    if is_routine(value) or isinstance(value, type | _MissingFunction):
        return node("reference", f"function {qualify(value)}")
    return node("reference", "object")


def _find_replaced(tensor: Tensor, own: _Own) -> Tensor | None:
    """Return this process's tensor in the place of ``tensor``, if it has the same shape and dtype."""
    found = own()
    fits = isinstance(found, Tensor) and (found.shape, found.dtype) == (tensor.shape, tensor.dtype)
    return found if fits and not found.is_meta else None


def _read_item(own: _Own, key: Any) -> Any:
    container = own()
    if isinstance(container, defaultdict) and key not in container and container.default_factory:
        return container.default_factory()  # It has the inner factory of a nested defaultdict.
    if isinstance(container, Mapping):
        return container.get(key)
    is_sequence = isinstance(container, list | tuple | deque)
    return container[key] if is_sequence and key in range(len(container)) else None


def _read_attributes(value: object) -> dict[str, Any]:
    return vars(value) if type(value).__dictoffset__ else {}


def _find_base(kind: type) -> Any:
    return next(base for base in _CONTAINERS if issubclass(kind, base))


def _has_hidden_state(kind: Any) -> bool:
    """Whether a container is more than its items and its ``__dict__``, or says how to pickle it."""
    if kind is Counter or kind in _CONTAINERS:
        return False
    if issubclass(kind, dict):  # Configurations override these methods only to support attributes.
        return bool(getattr(kind, "__slots__", ()))
    base = _find_base(kind)
    is_custom = kind.__reduce__ is not base.__reduce__ or hasattr(kind, "__setstate__")
    return is_custom or bool(getattr(kind, "__slots__", ()))


def _require(is_safe: bool, named: Any) -> None:
    if not is_safe:
        raise UsageError(
            f"The run's state holds {qualify(named).replace(':', '.')}, which can run code. "
            f"{advise_trust([qualify(named)])}"
        )


def _decode_random(kind: str, text: str) -> Any:
    if kind == "Random":
        generator = random.Random()
    else:
        bits = _BIT_GENERATORS[json.loads(text)["bit_generator"]]()
        is_legacy = kind == "RandomState"
        generator = np.random.RandomState(bits) if is_legacy else np.random.Generator(bits)
    write_generator(generator, text)
    return generator


def encode_array(array: np.ndarray[Any, Any]) -> Tensor | bytes:
    """Return a tensor, or the bytes of a ``.npy`` file if torch lacks the dtype."""
    if array.dtype.name in DTYPES and array.dtype.isnative:
        is_shareable = array.flags.carray and min(array.strides, default=0) >= 0
        with suppress(TypeError):
            return torch.from_numpy(array if is_shareable else array.copy())
    file = io.BytesIO()
    np.save(file, array, allow_pickle=False)
    return file.getvalue()


def decode_array(data: Tensor | bytes) -> np.ndarray[Any, Any]:
    return np.load(io.BytesIO(data)) if isinstance(data, bytes) else data.cpu().numpy()


def bytes_to_tensor(data: bytes | memoryview) -> Tensor:
    return torch.from_numpy(np.frombuffer(data, np.uint8).copy())


def _is_numpy_number(value: object) -> bool:
    """Whether a Python number holds it exactly."""
    return isinstance(value, np.generic) and value.dtype.kind in "biuf" and value.itemsize <= 8


def _is_dense(value: object) -> bool:
    is_tensor = type(local_part(value)) in (Tensor, nn.Parameter)
    return is_tensor and getattr(value, "layout", None) == torch.strided


def _locate(tensor: Tensor) -> tuple[object, ...]:
    if is_sharded(tensor):  # All shards must answer alike, but the empty ones have no address.
        local = local_part(tensor)
        return storage_handle_of(local.untyped_storage()), tensor.shape, *_locate(local)
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
