"""Decode the values that ``carry_variables=True`` stored from 0.5 to 0.8, with their aliases.

An object of the set-up is stored as its location, and a view of a tensor as a view. What training has created
is stored by value, once, with a label. Nothing is unpickled: decoding creates instances of classes that the
script has already, without running their code.
"""

from __future__ import annotations

import enum
import itertools
import operator
import random
import sys
from argparse import Namespace
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import PosixPath
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from shoal._support.generators import write_generator

MISSING: Any = object()
"""The value of a field that training has deleted."""

_STANDARD_CLASSES = (
    *(dict, list, set, tuple, int, float, deque, OrderedDict, defaultdict, Counter),
    *(Namespace, SimpleNamespace, torch.Size),
)
_BASES = (SimpleNamespace, OrderedDict, defaultdict, dict, list, set, deque, object)
_NEW_GENERATORS: dict[str, Callable[[], Any]] = {
    "torch": torch.Generator,
    "Random": random.Random,
    "RandomState": np.random.RandomState,
    "Generator": np.random.default_rng,
}

type Node = dict[str, Any]


class Decoder:
    """Rebuilds the values of one state, in the order of its entries.

    Args:
        device: For new tensors that were not on the CPU.
        find: Returns the object at a location.
        defines: Whether a class is the script's own.
    """

    def __init__(
        self, device: torch.device, find: Callable[[str], Any], defines: Callable[[type], bool]
    ) -> None:
        self._device = device
        self._find = find
        self._defines = defines
        self._labelled: dict[str, Any] = {}

    def decode(self, node: Any) -> Any:
        """Return a field's value. Raise LookupError or TypeError if the script lacks what it refers to."""
        if not isinstance(node, dict):
            return node
        match node["type"]:
            case "missing":
                return MISSING
            case "numpy":
                return np.dtype(node["dtype"]).type(node["value"])
            case "dtype":
                dtypes = (each for each in vars(torch).values() if isinstance(each, torch.dtype))
                return {str(each): each for each in dtypes}[node["text"]]
            case "device":
                return torch.device(node["text"])
            case "PosixPath":
                return PosixPath(node["text"])
            case "enum":
                return self.decode(node["class"])[node["name"]]
            case "class":
                return self._check_class(
                    operator.attrgetter(node["name"])(sys.modules[node["module"]])
                )
            case "recorded":
                return self._find(node["key"])
            case "alias":
                return self._labelled[node["label"]]
            case "view":
                base = self.decode(node["base"]).detach()
                offset = base.storage_offset() + node["offset"]
                return base.as_strided(node["shape"], node["stride"], offset)
            case _:
                self._labelled[node["label"]] = self._decode_new(node)
                return self._labelled[node["label"]]

    def _check_class(self, owner: Any) -> Any:
        """Creating any library's objects would be as unsafe as pickle."""
        is_standard = any(owner is each for each in _STANDARD_CLASSES)
        if not (is_standard or issubclass(owner, nn.Module | enum.Enum) or self._defines(owner)):
            raise TypeError(f"A state may not create a {owner.__name__}.")
        return owner

    def _decode_new(self, node: Node) -> Any:
        match node["type"]:
            case "tensor" | "parameter":
                tensor = node["tensor"].to("cpu" if node["is_on_cpu"] else self._device, copy=True)
                if node["type"] == "parameter":
                    return nn.Parameter(tensor, node["requires_grad"])
                return tensor.requires_grad_(node["requires_grad"])
            case "array":
                return _decode_array(node)
            case "count":
                return itertools.count(*node["arguments"])
            case "random":
                generator = _NEW_GENERATORS[node["name"]]()
                write_generator(generator, node["state"])
                return generator
            case _:
                return self._decode_object(node)

    def _decode_object(self, node: Node) -> Any:
        owner = self._check_class(self.decode(node["class"]))
        if issubclass(owner, tuple):
            items = self._decode_all(node["items"])
            return torch.Size(items) if owner is torch.Size else tuple.__new__(owner, items)
        base = _find_base(owner)
        value = base.__new__(owner)
        self._labelled[node["label"]] = value  # Its members may refer back to it.
        if base is deque:
            base.__init__(value, (), node["maxlen"])
        if "factory" in node:
            object.__setattr__(value, "default_factory", self.decode(node["factory"]))
        if "items" in node:
            self._refill(value, node)
        for table, name, item in node["fields"]:
            write_field(value, table, name, self.decode(item))
        return value

    def _decode_all(self, items: Any) -> list[Any]:
        return items.tolist() if isinstance(items, Tensor) else list(map(self.decode, items))

    def _refill(self, container: Any, node: Node) -> None:
        base = _find_base(type(container))
        items = self._decode_all(node["items"])
        base.clear(container)
        if "keys" in node:
            for key, item in zip(self._decode_all(node["keys"]), items, strict=True):
                base.__setitem__(container, key, item)
        elif base is set:
            base.update(container, items)
        else:
            base.extend(container, items)

    def load_content(self, value: Any, node: Node) -> None:
        """Load what training has changed in place."""
        match node["type"]:
            case "tensor" | "parameter":
                _load_tensor(value, node["tensor"])
            case "array":
                value[...] = _decode_array(node)
            case "random":
                write_generator(value, node["state"])
            case "iterator":
                remaining = node["position"] - _read_position(value)
                deque(itertools.islice(value, remaining), maxlen=0)
            case _:
                self._refill(value, node)


def write_field(holder: Any, table: str, name: Any, value: Any) -> None:
    """Assign a field without running the holder's code, or delete it if ``value`` is ``MISSING``."""
    if table == "cell":
        if value is not MISSING:
            holder.__closure__[holder.__code__.co_freevars.index(name)].cell_contents = value
        return
    if table in ("slot", "class"):
        base: Any = object if table == "slot" else type
        assign, delete = base.__setattr__, base.__delattr__
    else:
        if table != "item":  # Apart from "attribute", the tables are a module's.
            holder = vars(holder) if table == "attribute" else vars(holder)[table]
        base = _find_base(type(holder))
        assign, delete = base.__setitem__, base.__delitem__
    if value is not MISSING:
        assign(holder, name, value)
        return
    with suppress(AttributeError, KeyError):
        delete(holder, name)


def _find_base(owner: type) -> Any:
    return next(base for base in _BASES if issubclass(owner, base))


def _read_position(iterator: Any) -> int:
    """Return a number that grows by one with each item."""
    if type(iterator) is not itertools.count:
        return -operator.length_hint(iterator)
    start, _, step = repr(iterator).removeprefix("count(").removesuffix(")").partition(",")
    return int(start) // int(step or 1)


def _decode_array(node: Node) -> Any:
    data = node["data"].numpy().tobytes()
    return np.frombuffer(data, node["dtype"]).reshape(node["shape"]).copy()


def _load_tensor(tensor: Tensor, saved: Tensor) -> None:
    # A tensor that was made under inference_mode can be written only there.
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        if (tensor.shape, tensor.dtype) != (saved.shape, saved.dtype):
            tensor.data = saved.to(tensor.device, copy=True)
        elif 0 not in tensor.stride() or tensor.numel() <= 1:  # An expanded view follows its base.
            tensor.data.copy_(saved)
