"""Record what training changes in the script's objects, and make the same changes after a restart.

An *entry* is one changed thing: an attribute, a dict's item, a piece of a list, a small tensor or a generator.
Its value is a pickle, or text that says why it cannot be stored. An owner with such text is left as it is.

Weights and other large tensors are *shared*: they are taken to be equal on all ranks, and the rank that
writes a checkpoint stores its own. So it needs them to be as they were at the mark, which a sample shows.
"""

from __future__ import annotations

import itertools
import pickle
from collections import Counter
from collections.abc import Iterable, Mapping
from operator import is_
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from shoal._support.generators import read_generator, write_generator
from shoal._support.masking import is_credential
from shoal.trainers import pickles
from shoal.trainers.objects import MODEL, Node, ScriptObjects
from shoal.trainers.tensors import TensorReader, sample

_PIECE_ITEMS = 16
_BLOCK_NODES = 64
_ABSENT: Any = object()
_TRAINABLE = "requires_grad"


class Key(NamedTuple):
    """An entry's owner, its object's path, and its part of that: a dict's label, or a piece's number."""

    owner: str
    path: str
    part: str | int = ""

    @property
    def plain(self) -> tuple[str, str, str | int]:
        """A checkpoint holds no class of shoal's."""
        return self.owner, self.path, self.part


Entries = dict[tuple[str, str, str | int], bytes | str]


class _Block:
    """Some nodes. Most steps change none of them, which one pass over their items' identities shows."""

    def __init__(self, nodes: Iterable[Node]) -> None:
        self.copies = {node: _copy(node) for node in nodes}
        containers = [node.container for node in self.copies]
        dicts = [each for each in containers if isinstance(each, dict)]
        self._views = [*containers, *map(dict.values, dicts)]
        self._items = self._list_items()

    def _list_items(self) -> tuple[list[int], list[Any]]:
        return list(map(len, self._views)), list(itertools.chain.from_iterable(self._views))

    def has_changed(self) -> bool:
        (old_lengths, old), self._items = self._items, self._list_items()
        return old_lengths != self._items[0] or not all(map(is_, old, self._items[1]))


def _copy(node: Node) -> Any:
    container = node.container
    return dict(dict.items(container)) if isinstance(container, dict) else list(container)


def _are_same(first: list[Any], second: list[Any]) -> bool:
    return len(first) == len(second) and all(map(is_, first, second))


class Attributes:
    """The changes to ``objects`` since this was created.

    Args:
        optimized: The optimizer's weights. They and the model's are stored if they have gradients, and any
            other, such as a reference model's, once it has changed.

    Attributes:
        entries: As of the last :meth:`scan`.
    """

    def __init__(self, objects: ScriptObjects, optimized: Iterable[Tensor] = ()) -> None:
        self.entries: Entries = {
            (owner, path, " "): "a sharded tensor" for path, owner in objects.shards.items()
        }
        self._objects = objects
        batches = itertools.batched(objects.nodes.values(), _BLOCK_NODES)
        self._blocks = list(map(_Block, batches))
        self._mutable: dict[Key, tuple[Any, ...]] = {}  # what to pickle again at every scan
        self._new_shared: dict[Key, dict[str, Tensor]] = {}
        # The Booleans that this scan has seen change for the first time.
        self._flags: list[Key] = []
        self._has_model_failed = False  # in this scan
        self._owner_bytes = Counter[str]()
        tensors = {path: tensor for path, (_, tensor) in objects.tensors.items()}
        self._weights = {p: t for p, t in tensors.items() if isinstance(t, nn.Parameter)}
        self._weight_shapes = {weight.shape for weight in self._weights.values()}
        large = {p: t for p, t in tensors.items() if t.nbytes > pickles.SMALL_BYTES}
        self._shared = self._weights | large
        self._small = {path: t for path, t in tensors.items() if path not in self._shared}
        self._reader = TensorReader(is_sample=False)
        reading = self._reader.read(self._small)
        self._joined, self._values = reading.join(), reading.split()
        self._generators = self._read_generators()
        self._trainable = self._list_trainable()
        own = {objects.paths.get(id(weight)) for weight in optimized}
        own |= {path for path, (owner, _) in objects.tensors.items() if owner == MODEL}
        self._trained = {p for p, weight in self._weights.items() if weight.requires_grad} & own
        self._first_samples = sample(self._shared)
        self._first_versions = self._list_versions()
        self._restored_samples: dict[str, bytes] = {}

    # Reading

    def scan(self) -> Entries:
        """Return the present entries, as a new dict."""
        self._flags, self._has_model_failed = [], False
        outdated, self._mutable = self._mutable, {}
        for block in filter(_Block.has_changed, self._blocks):
            for node, old in block.copies.items():
                new = block.copies[node] = _copy(node)
                if isinstance(new, dict):
                    self._compare_dicts(node, old, new, outdated)
                else:
                    self._compare_lists(node, old, new, outdated)
        for key, items in outdated.items():
            self._store(key, items)
        self._scan_tensors()
        self._scan_generators()
        if self._has_model_failed:
            # A flag may say that its owner has made that change, such as a hook, which must happen again.
            reason = "a flag that was set together with a change to the model"
            self.entries |= {(key.owner, key.path, f"{key.part} "): reason for key in self._flags}
        return dict(self.entries)

    def _compare_dicts(
        self, node: Node, old: dict[Any, Any], new: dict[Any, Any], outdated: dict[Key, Any]
    ) -> None:
        changed = [name for name, value in new.items() if old.get(name, _ABSENT) is not value]
        ignored = node.root.ignored if node.root else ()
        for name in (*changed, *(old.keys() - new.keys())):
            if name in ignored or self._objects.is_renewed(name, old, new):
                continue
            label = self._objects.label(name)
            key = Key(node.find_owner(name), node.path, label or "[?]")
            if label is None:
                self.entries[key.plain] = "a key without a name"
                continue
            if type(name) is type(new.get(name)) is str and is_credential(name, new[name]):
                self.entries[key.plain] = "a secret"
                continue
            if type(new.get(name)) is bool and key not in self.entries and node.root is not None:
                self._flags += [key] if not node.root.has_independent_attributes else []
            outdated[key] = (name, new[name]) if name in new else (name,)

    def _compare_lists(
        self, node: Node, old: list[Any], new: list[Any], outdated: dict[Key, Any]
    ) -> None:
        if _are_same(old, new):
            return
        is_first = Key(node.owner, node.path, 0) not in self.entries
        has_grown = not is_first and _are_same(old, new[: len(old)])
        first = len(old) // _PIECE_ITEMS if has_grown else 0
        count = len(new) // _PIECE_ITEMS + 1  # The last piece is short, and may be empty.
        for number in range(first, count):
            start = number * _PIECE_ITEMS
            outdated[Key(node.owner, node.path, number)] = tuple(new[start : start + _PIECE_ITEMS])
        for number in range(count, len(old) // _PIECE_ITEMS + 1):
            key = Key(node.owner, node.path, number)
            for table in (self.entries, self._new_shared, outdated):
                table.pop(key, None)

    def _store(self, key: Key, items: tuple[Any, ...]) -> None:
        self._new_shared.pop(key, None)
        if self._owner_bytes[key.owner] > pickles.MAX_BYTES:  # as a cache of samples
            self.entries[key.owner, key.owner, " "] = "too much data for every step"
            return
        name = f"{key.path}{key.part}"
        try:
            stored = pickles.dump(items, name, self._objects, self._weight_shapes)
        except pickles.Unstorable as error:
            self._has_model_failed |= key.owner == MODEL and not self._is_left(MODEL)
            self.entries[key.plain] = str(error)
            if isinstance(error.value, RemovableHandle):  # Its owner will register the hook again.
                self.entries[MODEL, MODEL, " "] = f"a hook of {key.owner}"
            return
        self._owner_bytes[key.owner] += len(stored.data) - len(self.entries.get(key, ""))
        self.entries[key.plain] = stored.data
        if stored.shared:
            self._new_shared[key] = stored.shared
        # A log's earlier rows do not change, and would make each scan slower than the last.
        is_history = self._is_in_history(key) and not stored.shared
        if stored.is_mutable and not is_history:
            self._mutable[key] = items

    def _is_in_history(self, key: Key) -> bool:
        length = len(self._objects.nodes[key.path].container)
        return isinstance(key.part, int) and (key.part + 2) * _PIECE_ITEMS < length

    def _is_left(self, owner: str) -> bool:
        return owner in list_left(self.entries)

    def _scan_tensors(self) -> None:
        reading = self._reader.read(self._small)
        if (joined := reading.join()) != self._joined:
            values = reading.split()
            for path, data in values.items():
                if data != self._values[path]:
                    self.entries[self._find_tensor_owner(path), path, ""] = data
            self._joined, self._values = joined, values
        if (trainable := self._list_trainable()) != self._trainable:
            self.entries[_TRAINABLE, _TRAINABLE, ""] = self._trainable = trainable

    def _find_tensor_owner(self, path: str) -> str:
        """The model's tensors travel in any case, as they do in the framework's own checkpoint."""
        owner = self._objects.tensors[path][0]
        return path if owner == MODEL else owner

    def _list_trainable(self) -> bytes:
        return bytes([weight.requires_grad for weight in self._weights.values()])

    def _read_generators(self) -> dict[str, str]:
        return {path: read_generator(each) for path, (_, each) in self._objects.generators.items()}

    def _scan_generators(self) -> None:
        old, self._generators = self._generators, self._read_generators()
        for path, text in self._generators.items():
            if text != old[path]:
                self.entries[self._objects.generators[path][0], path, ""] = text.encode()

    # Shared tensors

    def list_shared(self) -> dict[str, Tensor]:
        """Return all, as of the last scan."""
        if not self._new_shared:
            return self._shared
        new = (tensors.items() for tensors in self._new_shared.values())
        return self._shared | dict(itertools.chain.from_iterable(new))

    def _list_versions(self) -> dict[str, int]:
        return {path: t._version for path, t in self._shared.items() if not t.is_inference()}

    def split_shared(
        self, shared: Mapping[str, Tensor]
    ) -> tuple[dict[str, Tensor], dict[str, bytes]]:
        """Return those that a checkpoint must hold, and a sample of each frozen weight of the model."""
        samples, versions = sample(self._shared), self._list_versions()
        unchanged = {
            path: values
            for path, values in samples.items()
            if values == self._first_samples[path]
            and versions.get(path) == self._first_versions.get(path)
            and path not in self._trained
        }
        changed = {
            name: tensor.detach() for name, tensor in shared.items() if name not in unchanged
        }
        frozen = {p: v for p, v in unchanged.items() if p in self._weights and p.startswith(MODEL)}
        return changed, frozen

    def list_other_weights(self, frozen: Mapping[str, bytes]) -> list[str]:
        """Return the frozen weights of a checkpoint that the script has now loaded otherwise."""
        return [path for path, values in frozen.items() if self._first_samples.get(path) != values]

    # Changing

    def restore(self, entries: Entries, shared: Mapping[str, Tensor]) -> dict[str, str]:
        """Make these changes. Return why each owner that is left as it is cannot have them."""
        left = list_left(entries)
        values: dict[Key, Any] = {}
        components: dict[int, Any] = {}
        for key, data in zip(map(Key._make, entries), entries.values(), strict=True):
            if (
                isinstance(data, bytes)
                and key.path in self._objects.nodes
                and key.owner not in left
            ):
                try:
                    values[key] = pickles.load(data, self._objects, shared, components)
                except pickle.UnpicklingError as error:
                    left[key.owner] = f"{_show(key)} cannot be loaded. {error}".removesuffix(".")
        pieces: dict[str, dict[int, Any]] = {}
        for key, data in zip(map(Key._make, entries), entries.values(), strict=True):
            if key.owner in left or isinstance(data, str):
                continue
            if key not in values:
                self._restore_leaf(key, data)
            elif isinstance(key.part, int):
                pieces.setdefault(key.path, {})[key.part] = values[key]
            else:
                _restore_item(self._objects.nodes[key.path], *values[key])
            self.entries[key.plain] = data
        for path, found in pieces.items():
            items = itertools.chain.from_iterable(found[number] for number in sorted(found))
            _restore_items(self._objects.nodes[path], items)
        self._restore_shared({p: t for p, t in shared.items() if p in self._shared}, left)
        self.scan()  # Otherwise a value that returns to its first one would seem not to have changed.
        return left

    def _restore_shared(self, values: dict[str, Tensor], left: Mapping[str, str]) -> None:
        """A second call copies only those that have changed since the first."""
        tensors = {p: self._shared[p] for p in values if self._find_tensor_owner(p) not in left}
        for path, present in sample(tensors).items():
            if present != self._restored_samples.get(path):
                _restore_tensor(tensors[path], values[path])
        _restore_aliases(tensors, values)
        self._restored_samples = sample(tensors)

    def _restore_leaf(self, key: Key, data: bytes) -> None:
        """An edit of the script may have removed it, or given it another size."""
        if key.path in self._small and self._small[key.path].nbytes == len(data):
            pickles.copy_bytes(self._small[key.path], data)
        elif key.path in self._objects.generators:
            write_generator(self._objects.generators[key.path][1], data.decode())
        elif key.path == _TRAINABLE and len(data) == len(self._weights):
            for weight, is_trainable in zip(self._weights.values(), data, strict=True):
                weight.requires_grad = bool(is_trainable)


def list_left(entries: Entries) -> dict[str, str]:
    """Return the owners that have a change which cannot be stored, each with one such change."""
    return {
        key[0]: f"{_show(Key._make(key))} has {value}"
        for key, value in entries.items()
        if isinstance(value, str)
    }


def _show(key: Key) -> str:
    return show_path(key.path + (key.part.strip() if isinstance(key.part, str) else ""))


def show_path(path: str) -> str:
    """Leave out the dicts in which a module keeps its parts."""
    for name in ("._modules", "._parameters", "._buffers"):
        path = path.replace(name, "")
    return path


def _restore_item(node: Node, name: object, value: object = _ABSENT) -> None:
    container: Any = node.container
    if value is _ABSENT:
        container.pop(name, None)
    else:
        container[name] = value


def _restore_items(node: Node, items: Iterable[Any]) -> None:
    container: Any = node.container
    container.clear()
    add = container.update if isinstance(container, set) else container.extend
    add(items)


def _restore_aliases(tensors: Mapping[str, Tensor], values: Mapping[str, Tensor]) -> None:
    """Training may have given two tensors one memory, by assigning to ``data``. A checkpoint keeps that."""
    first: dict[tuple[Any, ...], Tensor] = {}
    for path, tensor in tensors.items():
        value = values[path]
        other = first.setdefault((value.data_ptr(), value.shape, value.stride()), tensor)
        if value.numel() and other.data_ptr() != tensor.data_ptr():
            tensor.data = other.data


def _restore_tensor(tensor: Tensor, value: Tensor) -> None:
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        if (tensor.shape, tensor.dtype) == (value.shape, value.dtype):
            tensor.copy_(value)
        else:
            tensor.data = value.to(tensor.device, copy=True)
