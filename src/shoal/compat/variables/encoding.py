"""Turn the script's values into a state and back, keeping their aliases.

An object that the baseline has recorded is stored as a reference, since the loading process has its own.
A view of a recorded tensor is stored as a view. Only what training has created is stored by value, and only
once. Nothing is unpickled: loading creates instances of classes that the script has already, without running
their code.
"""

from __future__ import annotations

import enum
import itertools
import random
import sys
from argparse import Namespace
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from pathlib import PosixPath
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from shoal._support.generators import read_generator, write_generator
from shoal.fleet.state import codec
from shoal.fleet.variables import objects
from shoal.fleet.variables.objects import MISSING, Kind, is_scalar, layout_of
from shoal.fleet.variables.search import Baseline, Record

# What one value adds to the cost of saving and sending a state, in bytes of a tensor.
_NODE_BYTES = 256
_STANDARD_CLASSES = (
    *(dict, list, set, tuple, int, float, deque, OrderedDict, defaultdict, Counter),
    *(Namespace, SimpleNamespace, torch.Size),
)
_NEW_GENERATORS: dict[str, Callable[[], Any]] = {
    "torch": torch.Generator,
    "Random": random.Random,
    "RandomState": np.random.RandomState,
    "Generator": np.random.default_rng,
}


class NotCarried(Exception):
    """A value cannot be stored or rebuilt. The argument says what it is."""


class TooLarge(Exception):
    """A value exceeds the limit that the encoder was given."""


class RecordedTensors:
    """Finds the recorded tensor whose memory another tensor shares."""

    def __init__(self, records: Iterable[Record]) -> None:
        self._by_address: dict[int, list[Record]] = defaultdict(list)
        for record in records:
            if record.kind is Kind.TENSOR and (address := objects.find_address(record.get())):
                self._by_address[address].append(record)

    def find_base(self, tensor: Tensor) -> Record | None:
        records = self._by_address.get(objects.find_address(tensor), ())
        return next((record for record in records if _is_view(tensor, record.get())), None)


def _is_view(tensor: Tensor, base: Any) -> bool:
    if base is MISSING or base.dtype != tensor.dtype or not tensor.numel():
        return False
    if objects.find_address(base) != objects.find_address(tensor):
        return False
    (start, end), (base_start, base_end) = _find_extent(tensor), _find_extent(base)
    return base_start <= start and end <= base_end


def _find_extent(tensor: Tensor) -> tuple[int, int]:
    start = int(tensor.storage_offset())
    steps = zip(tensor.shape, tensor.stride(), strict=True)
    return start, start + sum((size - 1) * stride for size, stride in steps)


def _may_create(owner: type, baseline: Baseline) -> bool:
    """Whether a state may name this class. Creating any library's objects would be as unsafe as pickle."""
    is_plain = any(owner is each for each in _STANDARD_CLASSES)
    return is_plain or issubclass(owner, nn.Module | enum.Enum) or baseline.stack.defines(owner)


def _find_class(module: str, name: str) -> Any:
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        members = (
            objects.read_class(found) if type(found) is type else getattr(found, "__dict__", {})
        )
        found = members.get(part)
    return found if layout_of(found).kind is Kind.CLASS else None


class Encoder:
    """Encodes the entries of one state. Their tensors are not copied.

    Args:
        is_covered: whether another part of the run's state holds an object.

    Attributes:
        size: the approximate bytes of the last entry.
        aliased: the keys of the earlier entries that the last one refers to.
    """

    def __init__(self, tensors: RecordedTensors, is_covered: Callable[[Any], bool]) -> None:
        self._tensors = tensors
        self._is_covered = is_covered
        self._seen: dict[int, tuple[Any, str]] = {}
        self._new_tensors: dict[int, list[tuple[Tensor, str]]] = defaultdict(list)
        self._baseline: Any = None
        self._key = ""
        self._count = 0
        self._limit: float = 0
        self.size = 0
        self.aliased: set[str] = set()

    def encode(
        self, baseline: Baseline, key: str, value: Any, *, is_content: bool, limit: float
    ) -> Any:
        """Return the entry for a field's value, or for a recorded object's content.

        Raises:
            NotCarried, TooLarge: The encoder is then as it was before the call.
        """
        self._baseline = baseline
        self._key = key
        self._count = 0
        self._limit = limit
        self.size = 0
        self.aliased = set()
        known = len(self._seen)
        try:
            return self._encode_content(value) if is_content else self._encode(value)
        except (NotCarried, TooLarge, RecursionError) as error:
            while len(self._seen) > known:
                dropped, _ = self._seen.popitem()[1]
                self._new_tensors.pop(objects.find_address(dropped), None)
            if isinstance(error, RecursionError):
                raise NotCarried("a deeply nested value") from None
            raise

    def _add_size(self, size: int) -> None:
        self.size += size
        if self.size > self._limit:
            raise TooLarge

    def _refer(self, label: str) -> dict[str, Any]:
        self.aliased.add(label.rpartition("#")[0])
        return {"type": "alias", "label": label}

    def _encode(self, value: Any) -> Any:
        self._add_size(_NODE_BYTES)
        if is_scalar(value):
            if isinstance(value, np.generic):
                return {"type": "numpy", "dtype": value.dtype.str, "value": value.item()}
            self._add_size(len(value) if isinstance(value, str | bytes) else 0)
            return value
        if value is MISSING:
            return {"type": "missing"}
        if (constant := self._encode_constant(value)) is not None:
            return constant
        if (record := self._baseline.find(value)) is not None:
            return {"type": "recorded", "key": record.key}
        if id(value) in self._seen:
            return self._refer(self._seen[id(value)][1])
        kind = layout_of(value).kind
        if kind is Kind.TENSOR and (view := self._encode_view(value)) is not None:
            return view
        if self._is_covered(value):
            raise NotCarried("a reference into the optimizer or a registered object")
        label = f"{self._key}#{self._count}"
        self._count += 1
        self._seen[id(value)] = value, label
        if kind is Kind.TENSOR:
            self._new_tensors[objects.find_address(value)].append((value, label))
        return {**self._encode_new(value), "label": label}

    def _encode_constant(self, value: Any) -> dict[str, Any] | None:
        owner = type(value)
        if owner is torch.dtype or owner is torch.device or owner is PosixPath:
            return {"type": owner.__name__, "text": str(value)}
        if issubclass(owner, enum.Enum):
            return {"type": "enum", "class": self._encode_class(owner), "name": value._name_}
        if layout_of(value).kind is Kind.CLASS and self._baseline.find(value) is None:
            return self._encode_class(value)
        return None

    def _encode_class(self, owner: type) -> dict[str, Any]:
        module, name = objects.name_class(owner)
        if _may_create(owner, self._baseline) and _find_class(module, name) is owner:
            return {"type": "class", "module": module, "name": name}
        if (record := self._baseline.find(owner)) is None or not _may_create(owner, self._baseline):
            raise NotCarried(f"a new {name}")
        return {"type": "recorded", "key": record.key}

    def _encode_view(self, tensor: Tensor) -> dict[str, Any] | None:
        if not objects.find_address(tensor):
            return None
        if (record := self._tensors.find_base(tensor)) and self._baseline.find(record.get()):
            base, reference = record.get(), {"type": "recorded", "key": record.key}
        else:
            earlier = self._new_tensors.get(objects.find_address(tensor), ())
            # A state's tensors arrive contiguous, so a view of another layout would not fit.
            bases = (
                pair for pair in earlier if pair[0].is_contiguous() and _is_view(tensor, pair[0])
            )
            if (found := next(bases, None)) is None:
                return None
            base, reference = found[0], self._refer(found[1])
        offset = int(tensor.storage_offset() - base.storage_offset())
        geometry = {"shape": list(tensor.shape), "stride": list(tensor.stride()), "offset": offset}
        return {"type": "view", "base": reference, **geometry}

    def _encode_new(self, value: Any) -> dict[str, Any]:
        layout = layout_of(value)
        if layout.kind in (Kind.TENSOR, Kind.ARRAY, Kind.RANDOM):
            return self._encode_content(value)
        if (arguments := objects.read_count(value)) is not None:
            return {"type": "count", "arguments": list(arguments)}
        if layout.container is None and layout.kind not in (Kind.INSTANCE, Kind.MODULE):
            raise NotCarried(f"a {objects.name_class(layout.owner)[1]}")
        node: dict[str, Any] = {"type": "object", "class": self._encode_class(layout.owner)}
        if layout.container is not None:
            node |= self._encode_content(value) | {"type": "object"}
        elif not issubclass(layout.owner, SimpleNamespace) and _has_native_base(layout.owner):
            raise NotCarried(f"a new {objects.name_class(layout.owner)[1]}")
        if layout.container is deque:
            node["maxlen"] = deque.maxlen.__get__(value)  # pyright: ignore
        if issubclass(layout.owner, defaultdict):
            node["factory"] = self._encode(defaultdict.default_factory.__get__(value))  # pyright: ignore
        fields = objects.read_instance(value).items()
        node["fields"] = [[table, name, self._encode(item)] for (table, name), item in fields]
        return node

    def _encode_content(self, value: Any) -> dict[str, Any]:
        kind = layout_of(value).kind
        if kind is Kind.TENSOR:
            if value.layout != torch.strided or (value.numel() and not objects.find_address(value)):
                raise NotCarried("a tensor that is not dense")
            self._add_size(value.nbytes)
            return {
                "type": "parameter" if type(value) is nn.Parameter else "tensor",
                "tensor": value.detach(),
                "is_on_cpu": value.is_cpu,
                "requires_grad": value.requires_grad and value.is_leaf,
            }
        if kind is Kind.ARRAY:
            if value.dtype.hasobject or value.dtype.names:
                raise NotCarried(f"an array of {value.dtype}")
            self._add_size(value.nbytes)
            data = torch.from_numpy(np.frombuffer(value.tobytes(), np.uint8).copy())
            return {
                "type": "array",
                "data": data,
                "dtype": value.dtype.str,
                "shape": list(value.shape),
            }
        if kind is Kind.RANDOM:
            text = read_generator(value)
            self._add_size(len(text))
            name = "torch" if type(value) is torch.Generator else type(value).__name__
            return {"type": "random", "name": name, "state": text}
        if kind is Kind.ITERATOR:
            if (position := objects.read_position(value)) is None:
                raise NotCarried("an iterator")
            return {"type": "iterator", "position": position}
        self._add_size(8 * objects.count_items(value))
        if kind is Kind.DICT:
            pairs = objects.list_pairs(value)
            keys, items = [key for key, _ in pairs], [item for _, item in pairs]
            return {
                "type": "items",
                "keys": self._encode_all(keys),
                "items": self._encode_all(items),
            }
        return {"type": "items", "items": self._encode_all(objects.list_items(value))}

    def _encode_all(self, items: list[Any]) -> Any:
        """A history of numbers becomes one tensor, which is much cheaper to copy and send."""
        kinds = set(map(id, map(type, items)))
        is_numeric = kinds == {id(float)} or (kinds == {id(int)} and max(map(abs, items)) < 2**63)
        if is_numeric:
            return torch.from_numpy(np.array(items))
        return [self._encode(item) for item in items]


def _has_native_base(owner: type) -> bool:
    """Whether instances have data outside their attributes and slots."""
    heap_type = 1 << 9
    return any(not base.__flags__ & heap_type for base in objects.list_bases(owner)[:-1])


class Decoder:
    """Rebuilds values. It can load several states in turn, whose aliases then stay consistent.

    Args:
        device: for new tensors that were not on the CPU.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._made: dict[str, Any] = {}
        self._labels: dict[int, str] = {}
        self._baseline: Any = None
        self._tensors = RecordedTensors(())

    def begin(self, baseline: Baseline, tensors: RecordedTensors) -> None:
        """Resolve the references of the following entries in ``baseline``."""
        self._baseline = baseline
        self._tensors = tensors

    def decode(self, node: Any, own: Any = MISSING) -> Any:
        """Return a field's value. It is ``own``, changed in place, if training has created that as well.

        Raises:
            NotCarried: This process lacks an object that the value refers to.
        """
        if not isinstance(node, dict):
            return node
        match node["type"]:
            case "missing":
                return MISSING
            case "numpy":
                return np.dtype(node["dtype"]).type(node["value"])
            case "dtype":
                return codec.ValueCodec().decode(
                    codec.node("dtype", node["text"].removeprefix("torch."))
                )
            case "device":
                return torch.device(node["text"])
            case "PosixPath":
                return PosixPath(node["text"])
            case "enum":
                return self.decode(node["class"])[node["name"]]
            case "class" | "recorded" | "alias":
                return self._find(node)
            case "view":
                base = self.decode(node["base"]).detach()
                offset = base.storage_offset() + node["offset"]
                return base.as_strided(node["shape"], node["stride"], offset)
            case _:
                return self._decode_new(
                    node, own if self._may_reuse(own, node["label"]) else MISSING
                )

    def _find(self, node: dict[str, Any]) -> Any:
        if node["type"] == "alias":
            found = self._made.get(node["label"], MISSING)
        elif node["type"] == "recorded":
            record = self._baseline.resolve(node["key"])
            found = MISSING if record is None else record.get()
        else:
            found = _find_class(node["module"], node["name"]) or MISSING
        if found is MISSING:
            raise NotCarried("a reference to an object that this worker lacks")
        return found

    def _may_reuse(self, own: Any, label: str) -> bool:
        """Writing into a recorded object, or into one that another value uses, would change that too."""
        if is_scalar(own) or self._baseline.find(own) is not None:
            return False
        if layout_of(own).kind is Kind.TENSOR and self._tensors.find_base(own) is not None:
            return False
        return self._labels.get(id(own), label) == label

    def _remember(self, node: dict[str, Any], value: Any) -> Any:
        self._labels.pop(id(self._made.get(node["label"])), None)
        self._made[node["label"]] = value
        self._labels[id(value)] = node["label"]
        return value

    def _decode_new(self, node: dict[str, Any], own: Any) -> Any:
        match node["type"]:
            case "tensor" | "parameter":
                return self._remember(node, self._decode_tensor(node, own))
            case "array":
                return self._remember(node, _decode_array(node))
            case "count":
                return self._remember(node, itertools.count(*node["arguments"]))
            case "random":
                new = _NEW_GENERATORS[node["name"]]()
                generator = own if type(own) is type(new) else new
                write_generator(generator, node["state"])
                return self._remember(node, generator)
            case _:
                return self._decode_object(node, own)

    def _decode_tensor(self, node: dict[str, Any], own: Any) -> Tensor:
        saved = node["tensor"]
        owner = nn.Parameter if node["type"] == "parameter" else Tensor
        if type(own) is owner and (own.shape, own.dtype) == (saved.shape, saved.dtype):
            # A tensor that the script has made may belong to a batch, so it is never overwritten.
            if id(own) in self._labels:
                own.data.copy_(saved)
                return own
            if objects.find_address(own) and torch.equal(own, saved.to(own.device)):
                return own
        tensor = saved.to("cpu" if node["is_on_cpu"] else self._device, copy=True)
        if owner is nn.Parameter:
            return nn.Parameter(tensor, node["requires_grad"])
        return tensor.requires_grad_(node["requires_grad"])

    def _decode_object(self, node: dict[str, Any], own: Any) -> Any:
        owner = self.decode(node["class"])
        if layout_of(owner).kind is not Kind.CLASS or not _may_create(owner, self._baseline):
            raise NotCarried("an object of a class that this script lacks")
        if issubclass(owner, tuple):
            items = self._decode_all(node["items"], own if type(own) is owner else ())
            new = torch.Size(items) if owner is torch.Size else tuple.__new__(owner, items)
            return self._remember(node, new)
        value = self._remember(node, own if type(own) is owner else _create(owner, node))
        if "factory" in node:
            defaultdict.default_factory.__set__(value, self.decode(node["factory"]))  # pyright: ignore
        if "items" in node:
            self._load_items(value, node)
        old = objects.read_instance(value)
        for table, name, item in node["fields"]:
            new = self.decode(item, old.pop((table, name), MISSING))
            objects.write_field(value, (table, name), new)
        for field in old:
            objects.write_field(value, field, MISSING)
        return value

    def _decode_all(self, items: Any, own: Any) -> list[Any]:
        if isinstance(items, Tensor):
            return items.tolist()
        old = itertools.chain(objects.list_items(own), itertools.repeat(MISSING))
        return [self.decode(item, each) for item, each in zip(items, old, strict=False)]

    def _load_items(self, container: Any, node: dict[str, Any]) -> None:
        items = self._decode_all(node["items"], container)
        if "keys" in node:
            items = list(zip(self._decode_all(node["keys"], ()), items, strict=True))
        objects.refill(container, items)

    def load_content(self, value: Any, node: dict[str, Any]) -> None:
        """Load a recorded object's content in place.

        Raises:
            NotCarried: It does not fit.
        """
        kind = layout_of(value).kind
        if kind is Kind.TENSOR and "tensor" in node:
            _load_tensor(value, node["tensor"])
        elif kind is Kind.ARRAY and node.get("shape") == list(value.shape):
            value[...] = _decode_array(node)
        elif kind is Kind.RANDOM and "state" in node:
            write_generator(value, node["state"])
        elif kind is Kind.ITERATOR and (position := objects.read_position(value)) is not None:
            if node["position"] < position:
                raise NotCarried("an iterator, which cannot go back")
            deque(itertools.islice(value, node["position"] - position), maxlen=0)
        elif kind is (Kind.DICT if "keys" in node else Kind.COLLECTION) and "items" in node:
            self._load_items(value, node)
        else:
            raise NotCarried("of another type or shape than in the run's state")


def _create(owner: Any, node: dict[str, Any]) -> Any:
    bases = (SimpleNamespace, OrderedDict, defaultdict, dict, list, set, deque, object)
    base: Any = next(base for base in bases if issubclass(owner, base))
    value = base.__new__(owner)
    if base is deque:
        deque.__init__(value, (), node["maxlen"])
    return value


def _decode_array(node: dict[str, Any]) -> Any:
    return (
        np.frombuffer(node["data"].numpy().tobytes(), node["dtype"]).reshape(node["shape"]).copy()
    )


def _load_tensor(tensor: Tensor, saved: Tensor) -> None:
    # A tensor that was made under inference_mode can be written only there.
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        if (tensor.shape, tensor.dtype) != (saved.shape, saved.dtype):
            tensor.data = saved.to(tensor.device, copy=True)
        elif 0 not in tensor.stride() or tensor.numel() <= 1:  # An expanded view follows its base.
            tensor.data.copy_(saved)
