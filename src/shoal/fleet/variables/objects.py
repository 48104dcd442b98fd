"""Read and write one of the script's objects without running its code.

An object has *fields*, which are assigned one by one: attributes, slots, a closure's cells, and the items of
a dict. It may have *content*, which changes as a whole: a tensor's elements, a list's items, or the position
of a generator or an iterator. It may also have *links* to objects that cannot be assigned.

Everything here goes by ``type(value)``, because a proxy runs code for ``__class__`` and ``isinstance``.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import gc
import itertools
import operator
import zlib
from collections import OrderedDict, deque
from collections.abc import Container, Iterable
from dataclasses import dataclass
from types import (
    FunctionType,
    GeneratorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from shoal._support.dtensors import is_sharded_class, local_part
from shoal._support.generators import GENERATORS
from shoal._support.tensors import byte_view, is_dense
from shoal._support.torch_internals import MODULE_TABLES, version_of
from shoal._support.trees import read_bytes
from shoal.fleet.script.stack import MODULE_INTERNALS, find_dict_descriptor

MISSING: Any = object()
"""The value of a field that does not exist."""
Field = tuple[str, Any]
"""A table, such as ``"attribute"``, ``"item"`` or a module's ``"_buffers"``, and a name in it."""

SCALARS = frozenset(
    {type(None), bool, int, float, str, bytes}
    | {kind for kind in np.sctypeDict.values() if issubclass(kind, np.bool_ | np.integer)}
    - {np.timedelta64}
    | {np.float16, np.float32, np.float64}
)
MAX_DICT_FIELDS = 1024
_MAX_LINKED_ITEMS = 256
_MAX_LINKED_TENSORS = 4096
_LINKED_AT_EACH_END = 16
_MAX_HASHED_ITEMS = 2**16
_MAX_CRC_BYTES = 2**14
_MAX_SUMMED_ELEMENTS = 2**18
_SAMPLED_ELEMENTS = 2**13

# TorchScript, which is deprecated, caches a module's method as an attribute at its first call.
_SCRIPT_METHOD = getattr(torch, "ScriptMethod", None)
# The classes of these modules hold no training state. The port carries Accelerate's.
_STATELESS_MODULES = (
    *("_io", "io", "tempfile", "pathlib", "os", "socket", "ssl", "subprocess", "selectors", "csv"),
    *("_thread", "threading", "queue", "multiprocessing", "concurrent", "asyncio", "weakref"),
    *("logging", "warnings", "contextlib", "typing", "re", "enum", "abc", "importlib", "unittest"),
    *("tqdm", "rich", "loguru", "wandb", "mlflow", "tensorboard", "tensorboardX", "matplotlib"),
    *("torch.utils.tensorboard", "torch.distributed", "torch.profiler", "torch.cuda.streams"),
    *("torch._dynamo", "torch._inductor", "torch._ops", "torch.fx", "torchmetrics", "pandas"),
    *("lightning", "pytorch_lightning", "lightning_fabric", "lightning_utilities"),
    *("accelerate", "transformers"),
    *("_pytest", "pluggy", "hypothesis", "IPython", "ipykernel", "shoal"),
)
# The other attributes of these libraries' objects are caches.
_STATE_ATTRIBUTES = {"omegaconf": ("_content", "_val")}
# A script may derive from these classes. Their own attributes are the framework's bookkeeping.
_FRAMEWORK_ATTRIBUTES = {
    "LightningModule": (
        *("_current_fx_name", "_metric_attributes", "_param_requires_grad_state", "_trainer"),
        *("_device", "_dtype", "_hparams", "_hparams_initial"),
    ),
}
_NO_SYNC_FLAGS = ("require_backward_grad_sync", "require_forward_param_sync")
_LOADER_ATTRIBUTES = ("dataset", "sampler", "generator")
_HOOK_TABLES = ("_forward_pre_hooks", "_forward_hooks")
_SIZED_ITERATORS = frozenset(
    type(iterator)
    for sized in ([], (), range(0), "", {}, {}.values(), {}.items())
    for iterator in (iter(sized), reversed(sized))
) | {type(iter(set[int]()))}


class Kind(enum.Enum):
    """How an object is read."""

    OPAQUE = enum.auto()
    """It holds no training state, or none that can be read."""
    TENSOR = enum.auto()
    ARRAY = enum.auto()
    RANDOM = enum.auto()
    """A generator of random numbers."""
    ITERATOR = enum.auto()
    """A built-in iterator, a generator object or a DataLoader's iterator."""
    DICT = enum.auto()
    COLLECTION = enum.auto()
    """A list, deque or set."""
    TUPLE = enum.auto()
    MODULE = enum.auto()
    """An ``nn.Module``."""
    INSTANCE = enum.auto()
    CLASS = enum.auto()
    FUNCTION = enum.auto()
    """A function, method or partial function."""


@dataclass(frozen=True)
class Layout:
    """What the instances of one class consist of.

    Attributes:
        container: the built-in container that the class derives from.
        dict_descriptor: gives an instance's ``__dict__``.
        only: the attributes that can hold state, or None for all but the ``skipped`` ones.
    """

    owner: type
    kind: Kind
    container: Any
    dict_descriptor: Any
    slots: dict[str, Any]
    only: tuple[str, ...] | None
    skipped: frozenset[str]
    has_state_dict: bool


_layouts: dict[int, Layout] = {}  # by id, because a metaclass may define __eq__


def layout_of(value: object) -> Layout:
    owner = type(value)
    layout = _layouts.get(id(owner))
    if layout is None:
        layout = _layouts[id(owner)] = _make_layout(owner)
    return layout


def read_class(owner: type) -> Any:
    """Return a class's own namespace."""
    return type.__dict__["__dict__"].__get__(owner)


def list_bases(owner: type) -> tuple[type, ...]:
    return type.__dict__["__mro__"].__get__(owner)


def name_class(owner: type) -> tuple[str, str]:
    """Return a class's module and qualified name."""
    module, name = (type.__dict__[key].__get__(owner) for key in ("__module__", "__qualname__"))
    return module if type(module) is str else "", name


def _make_layout(owner: type) -> Layout:
    members = {k: v for base in reversed(list_bases(owner)) for k, v in read_class(base).items()}
    slots = {
        name: member
        for name, member in members.items()
        if type(member) is MemberDescriptorType and "__slots__" in read_class(member.__objclass__)
    }
    containers = (OrderedDict, dict, list, deque, set, tuple)
    container = next((base for base in containers if issubclass(owner, base)), None)
    only = _STATE_ATTRIBUTES.get(name_class(owner)[0].partition(".")[0])
    names = map(name_class, list_bases(owner))
    framework = (name for module, name in names if is_stateless_module(module))
    skipped = {each for name in framework for each in _FRAMEWORK_ATTRIBUTES.get(name, ())}
    if issubclass(owner, nn.parallel.DistributedDataParallel):
        skipped.update(_NO_SYNC_FLAGS)
    return Layout(
        owner=owner,
        kind=_classify(owner, container, is_iterator="__next__" in members),
        container=container,
        dict_descriptor=find_dict_descriptor(owner),
        slots=slots,
        only=_LOADER_ATTRIBUTES if DataLoader in list_bases(owner) else only,
        skipped=frozenset(skipped | MODULE_INTERNALS if issubclass(owner, nn.Module) else skipped),
        has_state_dict="state_dict" in members and "load_state_dict" in members,
    )


def _classify(owner: type, container: type | None, *, is_iterator: bool) -> Kind:
    module, name = name_class(owner)
    if issubclass(owner, Tensor):
        is_known = owner is Tensor or owner is nn.Parameter or is_sharded_class(owner)
        return Kind.TENSOR if is_known else Kind.OPAQUE
    if issubclass(owner, np.ndarray):
        return Kind.ARRAY if owner is np.ndarray else Kind.OPAQUE
    if any(owner is generator for generator in GENERATORS):
        return Kind.RANDOM
    if issubclass(owner, type):
        return Kind.CLASS
    if issubclass(owner, FunctionType | MethodType | functools.partial):
        return Kind.FUNCTION
    if issubclass(owner, nn.Module):
        is_metric = any(name_class(b)[0].startswith("torchmetrics.") for b in list_bases(owner))
        return Kind.OPAQUE if is_metric else Kind.MODULE
    if container is not None:
        kinds = {OrderedDict: Kind.DICT, dict: Kind.DICT, tuple: Kind.TUPLE}
        return kinds.get(container, Kind.COLLECTION)
    if is_iterator and module in ("builtins", "itertools", "torch.utils.data.dataloader"):
        return Kind.ITERATOR
    is_stateless = is_stateless_module(module)
    is_parser = module == "argparse" and name != "Namespace"
    if (
        is_stateless
        or is_parser
        or module == "builtins"
        or issubclass(owner, ModuleType | enum.Enum)
    ):
        return Kind.OPAQUE
    return Kind.INSTANCE


@functools.cache
def is_stateless_module(module: str) -> bool:
    return any(f"{module}.".startswith(f"{each}.") for each in _STATELESS_MODULES)


def is_scalar(value: object) -> bool:
    return type(type(value)) is type and type(value) in SCALARS


def are_scalars(values: Iterable[object]) -> bool:
    return set(map(id, map(type, values))) <= _SCALAR_IDS


_SCALAR_IDS = frozenset(map(id, SCALARS))


# Fields


def read_attributes(value: object) -> dict[str, Any]:
    """Return an instance's own ``__dict__``, or an empty dict."""
    descriptor = layout_of(value).dict_descriptor
    attributes = None if descriptor is None else descriptor.__get__(value)
    return attributes if type(attributes) is dict else {}


def read_instance(value: object) -> dict[Field, Any]:
    """Return all of an instance's attributes and slots."""
    fields = {("attribute", name): item for name, item in read_attributes(value).copy().items()}
    for name, slot in layout_of(value).slots.items():
        with contextlib.suppress(AttributeError):  # not assigned yet
            fields["slot", name] = slot.__get__(value)
    return fields


def read_fields(value: Any) -> dict[Field, Any]:
    """Return the fields that can hold training state."""
    layout = layout_of(value)
    if layout.kind is Kind.MODULE:
        return _read_module(value)
    if layout.kind is Kind.CLASS:
        members = read_class(value).items()
        return {("class", k): v for k, v in members if k[:2] != "__" and k != "_abc_impl"}
    if layout.kind is Kind.FUNCTION:
        return _read_function(value) if type(value) is FunctionType else {}
    if layout.kind not in (Kind.INSTANCE, Kind.DICT, Kind.COLLECTION):
        return {}
    fields = read_instance(value)
    if layout.only is not None:
        fields = {field: item for field, item in fields.items() if field[1] in layout.only}
    if layout.skipped:
        fields = {field: item for field, item in fields.items() if field[1] not in layout.skipped}
    if layout.kind is Kind.DICT and has_item_fields(value):
        fields |= {("item", key): item for key, item in list_pairs(value)}
    return fields


def has_item_fields(mapping: Any) -> bool:
    """Whether a dict's items are fields. Otherwise they are its content."""
    is_small = dict.__len__(mapping) <= MAX_DICT_FIELDS
    return is_small and set(map(id, map(type, dict.keys(mapping)))) <= {id(str), id(int)}


def _read_module(module: nn.Module) -> dict[Field, Any]:
    attributes = read_attributes(module)
    parameters = attributes.get("_parameters", {})
    skipped = layout_of(module).skipped
    fields = {
        ("attribute", name): item
        for name, item in attributes.copy().items()
        # Pruning and weight normalization compute an attribute from a parameter in each forward pass.
        if name not in skipped
        and f"{name}_orig" not in parameters
        and f"{name}_g" not in parameters
        and type(item) is not _SCRIPT_METHOD
    }
    for table in MODULE_TABLES:
        if type(entries := attributes.get(table)) in (dict, OrderedDict):
            fields |= {(table, name): item for name, item in list_pairs(entries)}
    return fields


def list_unsaved_buffers(module: Any) -> Container[str]:
    return read_attributes(module).get("_non_persistent_buffers_set", ())


def _read_function(function: FunctionType) -> dict[Field, Any]:
    if not function.__closure__ and not vars(function):
        return {}
    # Lightning keeps the rank in an attribute of `rank_zero_only`.
    own = {} if is_stateless_module(str(function.__module__)) else vars(function)
    fields = {("attribute", k): v for k, v in own.items() if k[:2] != "__"}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # not bound yet
            fields["cell", name] = cell.cell_contents
    return fields


# Containers


def list_pairs(mapping: Any) -> list[tuple[Any, Any]]:
    return list(layout_of(mapping).container.items(mapping))


def count_items(container: Any) -> int:
    return layout_of(container).container.__len__(container)


def list_items(container: Any) -> list[Any]:
    """Return the items of a list, tuple, deque or set, or a dict's values."""
    return list(_iterate(container))


def _iterate(container: Any) -> Iterable[Any]:
    layout = layout_of(container)
    if layout.kind is Kind.DICT:
        return dict.values(container)
    return layout.container.__iter__(container)


# Links


def list_links(value: Any) -> list[tuple[str, Any]]:
    """Return the objects that ``value`` leads to other than by a field, with the suffixes of their names."""
    layout = layout_of(value)
    if layout.kind is Kind.MODULE:
        tables = ((table, read_attributes(value).get(table, {})) for table in _HOOK_TABLES)
        return [(f".{t}[{i}]", h) for t, hooks in tables for i, h in enumerate(hooks.values())]
    if layout.kind is Kind.ITERATOR:
        return [(f"<{i}>", source) for i, source in enumerate(list_sources(value))]
    if type(value) is MethodType:
        return [(".__self__", value.__self__), (".__func__", value.__func__)]
    if type(value) is FunctionType:
        return [(".__defaults__", value.__defaults__), (".__kwdefaults__", value.__kwdefaults__)]
    if type(value) is functools.partial:
        return [(".func", value.func), (".args", value.args), (".keywords", value.keywords)]
    if layout.container in (None, set) or (layout.kind is Kind.DICT and has_item_fields(value)):
        return []
    return [(f"[{index}]", item) for index, item in select_items(value)]


def select_items(container: Any) -> list[tuple[int, Any]]:
    """Return all items with their positions, or those at the ends of a long container, such as a data set."""
    count = count_items(container)
    first = list(itertools.islice(_iterate(container), _LINKED_AT_EACH_END))
    has_weights = any(layout_of(item).kind in (Kind.TENSOR, Kind.MODULE) for item in first)
    if count <= (_MAX_LINKED_TENSORS if has_weights else _MAX_LINKED_ITEMS):
        return list(enumerate(list_items(container)))
    base = layout_of(container).container
    if base not in (list, tuple):
        return list(enumerate(first))
    last = range(count - _LINKED_AT_EACH_END, count)
    return [*enumerate(first), *((index, base.__getitem__(container, index)) for index in last)]


def list_sources(iterator: Any) -> list[Any]:
    """Return the iterators that a built-in iterator or a suspended generator draws from."""
    if layout_of(iterator).dict_descriptor is not None or _is_driving_batches(iterator):
        return []
    held = gc.get_referents(iterator)
    if type(iterator) in (zip, map, itertools.zip_longest):
        held = [item for each in held if type(each) is tuple for item in each]
    return [each for each in held if layout_of(each).kind in (Kind.ITERATOR, Kind.RANDOM)]


def _is_driving_batches(iterator: Any) -> bool:
    """Whether it is a generator of shoal's, or one that is running and so is among the script's frames."""
    if type(iterator) is not GeneratorType or iterator.gi_frame is None:
        return False
    module = str(iterator.gi_frame.f_globals.get("__name__"))
    return iterator.gi_running or module.startswith("shoal.")


# Content


def digest_content(value: Any) -> object:
    """Return a comparable summary of an object's content, or None if it has none."""
    kind = layout_of(value).kind
    if kind is Kind.TENSOR:
        return _digest_tensor(local_part(value))
    if kind is Kind.ARRAY:
        return _digest_array(value)
    if kind is Kind.RANDOM:
        state = read_random_state(value)
        return _digest_tensor(state) if type(state) is Tensor else hash(repr(state))
    if kind is Kind.ITERATOR:
        return _digest_iterator(value)
    if kind is Kind.COLLECTION or (kind is Kind.DICT and not has_item_fields(value)):
        count = count_items(value)
        stride = 1 + count // _MAX_HASHED_ITEMS
        if layout_of(value).container is list:  # A slice does not touch the items in between.
            items = tuple(list.__getitem__(value, slice(None, None, stride)))
        else:
            items = tuple(itertools.islice(_iterate(value), _MAX_HASHED_ITEMS))
        if are_scalars(items):
            return count, hash(items), items.count(-1)  # hash(-1) == hash(-2)
        return count, hash(tuple(item if is_scalar(item) else id(item) for item in items))
    return None


def read_random_state(generator: Any) -> Any:
    """Return the state as the generator's own method gives it."""
    if type(generator) is np.random.Generator:
        return generator.bit_generator.state
    if type(generator) is np.random.RandomState:
        _, key, *rest = generator.get_state(legacy=True)
        return np.asarray(key).tobytes(), *rest
    return generator.get_state() if type(generator) is torch.Generator else generator.getstate()


def read_position(iterator: Any) -> int | None:
    """Return a number that grows by one with each item, for the iterators that can be advanced safely."""
    if type(iterator) in _SIZED_ITERATORS:
        return -operator.length_hint(iterator)
    arguments = read_count(iterator)
    return arguments[0] // arguments[1] if arguments and arguments[1] else None


def read_count(iterator: Any) -> tuple[int, int] | None:
    """Return the next value and the step of an ``itertools.count`` of integers."""
    if type(iterator) is not itertools.count:
        return None
    if not all(type(each) in (int, type) for each in gc.get_referents(iterator)):
        return None
    start, _, step = repr(iterator).removeprefix("count(").removesuffix(")").partition(",")
    return int(start), int(step or 1)


def _digest_iterator(iterator: Any) -> object:
    if (position := read_position(iterator)) is not None:
        return position
    if type(iterator) is itertools.count and are_scalars(gc.get_referents(iterator)[-2:]):
        return repr(iterator)
    if type(iterator) is not GeneratorType:
        return read_attributes(iterator).get("_num_yielded")  # of a DataLoader's iterator
    if _is_driving_batches(iterator):
        return None
    if (frame := iterator.gi_frame) is None:
        return "exhausted"
    held = gc.get_referents(iterator)
    return frame.f_lineno, [repr(each) for each in held if type(each) in (int, float)]


def find_address(tensor: Tensor) -> int:
    """Return the address of a tensor's memory, which its views share, or 0."""
    has_storage = layout_of(tensor).kind is Kind.TENSOR and is_dense(tensor)
    return tensor.untyped_storage().data_ptr() if has_storage else 0


def _digest_tensor(tensor: Tensor) -> object:
    """Read all of a tensor, or a sample of a large one.

    The version counter notices every write that the sample misses, except one through ``.data``.
    """
    version = 0 if tensor.is_inference() else version_of(tensor)
    if not find_address(tensor):
        return version
    return digest_elements(tensor), version if tensor.nbytes > _MAX_CRC_BYTES else 0


def digest_elements(tensor: Tensor) -> object:
    """Return a summary of a dense tensor that its copies share."""
    shape = tuple(tensor.shape)
    if tensor.nbytes <= _MAX_CRC_BYTES:
        return shape, zlib.crc32(read_bytes(tensor))
    sample = tensor.detach()
    if sample.numel() > _MAX_SUMMED_ELEMENTS:
        sample = _sample(sample, is_contiguous=sample.is_contiguous())
    data = byte_view(sample)
    is_aligned = len(data) % 4 == data.storage_offset() % 4 == 0
    words = data.view(torch.int32) if is_aligned else data
    return shape, int(words.sum(dtype=torch.int32))


def _digest_array(array: Any) -> object:
    if array.dtype.hasobject or not array.flags.writeable:
        return array.shape
    if array.size > _MAX_SUMMED_ELEMENTS:
        return array.shape, zlib.crc32(
            _sample(array, is_contiguous=array.flags.c_contiguous).tobytes()
        )
    return array.shape, zlib.crc32(array.tobytes())


def _sample(array: Any, *, is_contiguous: bool) -> Any:
    """Return elements of every row, as far as there are few enough rows, and of every column."""
    if is_contiguous:
        flat = array.reshape(-1)
        row = len(flat) // len(array)
        stride = len(flat) // _SAMPLED_ELEMENTS
        if len(array) <= _MAX_SUMMED_ELEMENTS and row > 2:
            stride = min(stride, row - 1)
        return flat[:: stride - 1 + stride % 2]
    count = max(2, int(_SAMPLED_ELEMENTS ** (1 / array.ndim)))
    return array[tuple(slice(None, None, max(1, size // count)) for size in array.shape)]
