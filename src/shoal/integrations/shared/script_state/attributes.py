"""Track the attributes that training changes on the script's objects.

The rule is by place and type. It covers each attribute of the given objects that no class of a framework
assigns, from the end of the start hooks on. An attribute is then in one of three states:

- *Tracked*: its value is plain, and its edits are small enough for a journal.
- *Large*: it is plain, or a module of its own, but only a whole state holds it.
- *Local*: it cannot be copied, such as an open file, and stays with its worker.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import Executor
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import chain, count, islice
from operator import is_
from queue import Queue, SimpleQueue
from threading import Thread
from typing import Any

import torch
from torch import Tensor, nn

from shoal._support.private_names import list_assigned_names
from shoal._support.tensors import is_dense
from shoal._support.trees import checksum
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.errors import UsageError
from shoal.fleet.state.codec import ValueCodec
from shoal.fleet.state.plain_values import ValueState
from shoal.integrations.shared.script_state.snapshots import (
    Comparison,
    Depth,
    Edit,
    NotPlain,
    Snapshot,
    TooLarge,
    is_atom,
    is_container,
    is_leaf,
    read_items,
    sample_tensor,
)

_FRAMEWORKS = frozenset(
    {
        *("accelerate", "lightning", "lightning_fabric", "peft", "pytorch_lightning", "shoal"),
        *("torch", "torchmetrics", "transformers", "builtins"),
    }
)
HOSTED = "hosted"
"""The name of a dict with the values of other ranks, which this worker keeps for them."""
_MAX_STEP_BYTES = 2**16
_MAX_BYTES = 2**26
_SAMPLED_VALUES = 2**6
_MAX_NESTING = 2
# A larger value that the set-up has made is most likely data, which is not worth a snapshot.
_MAX_INITIAL_BYTES = 2**22
_MAX_ALIASED_ITEMS = 2**12
_MODULE = ["module"]
"""In place of the kept paths, says that a value is a module's ``state_dict``."""
_ABSENT: Any = object()


class Kind(enum.Enum):
    TRACKED = enum.auto()
    LARGE = enum.auto()
    LOCAL = enum.auto()


def is_from_framework(obj: Any) -> bool:
    """Whether a class or a function is a framework's own, and not the script's or a tool's."""
    return str(getattr(obj, "__module__", "")).partition(".")[0] in _FRAMEWORKS


def is_hosted(key: str) -> bool:
    return key.startswith(f"{HOSTED}.")


def name_objects[T](objects: Iterable[T]) -> dict[str, T]:
    """Name each after its class, and number those of one class."""
    named: dict[str, T] = {}
    for obj in objects:
        kind = type(obj).__name__
        names = chain([kind], (f"{kind}[{number}]" for number in count(1)))
        named[next(name for name in names if name not in named)] = obj
    return named


@dataclass
class Values:
    """Copies of attributes, by key.

    Attributes:
        kept: the paths in each value whose objects training has edited, and not replaced. Those are loaded
            in place, so that their aliases stay true.
        untracked: the large and local attributes that training has changed, with what to call each.
    """

    values: dict[str, Any] = field(default_factory=dict[str, Any])
    kept: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    untracked: dict[str, str] = field(default_factory=dict[str, str])

    def select(self, keys: Collection[str]) -> Values:
        values = {key: value for key, value in self.values.items() if key in keys}
        return Values(values, self.kept, self.untracked)

    def __or__(self, other: Values) -> Values:
        return Values(self.values | other.values, self.kept | other.kept, dict(other.untracked))


@dataclass(eq=False)
class _Attribute:
    """One attribute as it was last read.

    Attributes:
        initial: a copy of the value from before training, if it is tracked.
        summary: that of a large value. It is None once that has changed.
        length: that of a large list.
    """

    key: str
    holder: dict[str, Any]
    name: str
    value: Any = _ABSENT
    kind: Kind = Kind.TRACKED
    snapshot: Snapshot | None = None
    initial: Any = _ABSENT
    originals: ValueState = field(default_factory=ValueState)
    summary: object = None
    length: int = 0
    description: str = ""
    is_changed: bool = False

    @property
    def present(self) -> Any:
        return self.holder.get(self.name, _ABSENT)

    def assign(self, value: Any) -> None:
        if value is _ABSENT:
            self.holder.pop(self.name, None)
        else:
            self.holder[self.name] = value


class _Owner:
    """The attributes of one object. Most steps change none, which one pass over their identities shows."""

    def __init__(self, name: str, holder: dict[str, Any], ignored: Collection[str]) -> None:
        self.name = name
        self.holder = holder
        self.ignored = ignored
        self.attributes: dict[str, _Attribute] = {}
        self.note_state()

    def note_state(self) -> None:
        self._size = len(self.holder)
        self._values = [each.value for each in self.attributes.values()]
        self._absent = [_ABSENT] * len(self._values)
        self.mutable = [each for each in self.attributes.values() if each.snapshot is not None]
        self.large = [each for each in self.attributes.values() if each.kind is Kind.LARGE]

    @property
    def has_same_objects(self) -> bool:
        present = map(self.holder.get, self.attributes, self._absent)
        return len(self.holder) == self._size and all(map(is_, present, self._values))

    def find(self, name: str) -> _Attribute:
        if name not in self.attributes:
            self.attributes[name] = _Attribute(f"{self.name}.{name}", self.holder, name)
        return self.attributes[name]

    def list_all(self) -> list[_Attribute]:
        """Return the attributes, with those that have been added. A function is no data."""
        for name, value in list(self.holder.items()):
            is_data = not callable(value) or isinstance(value, nn.Module)
            if is_data and name not in self.ignored:
                self.find(name)
        return list(self.attributes.values())


class ScriptAttributes:
    """Reads, undoes and loads the changes. An attribute's *key* is ``OWNER.NAME``.

    Args:
        objects: by a name that is equal on all workers. Of a dict, the items count as attributes.
        model: an attribute that shares its memory is local, since the fleet carries the weights.

    Attributes:
        changed_here: the keys that this worker's own training has changed.
    """

    def __init__(
        self, objects: Mapping[str, object], model: nn.Module, device: torch.device
    ) -> None:
        self._model = model
        self._locate_weights()
        self._codec = ValueCodec(marks_devices=True, device=device)
        self._owners: dict[str, _Owner] = {}
        self._objects = {id(each) for each in objects.values()}
        self.changed_here: set[str] = set()
        self.has_changes = False
        for name, obj in objects.items():
            if type(obj) is dict:
                self._add_owner(name, obj)
            else:
                self._add_object(name, obj, 0)

    def _add_object(self, name: str, obj: object, nesting: int) -> None:
        classes = type(obj).__mro__
        bases = filter(is_from_framework, classes)
        ignored = frozenset[str]().union(*map(list_assigned_names, bases))
        owner = self._add_owner(name, vars(obj), ignored)
        shared = {
            key: value
            for kind in reversed(classes)
            if not is_from_framework(kind)
            for key, value in vars(kind).items()
            if isinstance(value, list | dict | set) and not key.startswith("__")
        }
        if shared:
            self._add_owner(f"type({name})", shared)
        for attribute in list(owner.attributes.values()):
            inner = attribute.value
            is_object = is_container(inner) and read_items(inner) is not inner
            is_helper = attribute.kind is Kind.LOCAL and is_object
            is_new = id(inner) not in self._objects and not is_from_framework(type(inner))
            if is_helper and is_new and nesting < _MAX_NESTING:
                self._objects.add(id(inner))  # such as an average that refers to the model
                self._add_object(attribute.key, inner, nesting + 1)

    def _add_owner(
        self, name: str, holder: dict[str, Any], ignored: Collection[str] = ()
    ) -> _Owner:
        owner = self._owners[name] = _Owner(name, holder, ignored)
        for attribute in owner.list_all():
            self._read(attribute, _MAX_INITIAL_BYTES)
            value = attribute.value
            if attribute.kind is Kind.TRACKED:
                attribute.initial = _rebuild(attribute, {})
            is_long = is_container(value) and len(read_items(value)) > _MAX_ALIASED_ITEMS
            if attribute.kind is Kind.TRACKED or (attribute.kind is Kind.LARGE and not is_long):
                attribute.originals = ValueState({"": value})
        owner.note_state()
        return owner

    def _locate_weights(self) -> None:
        tensors = chain(self._model.parameters(), self._model.buffers())
        self._weights = {_locate_memory(tensor) for tensor in tensors} - {0}

    def _is_weight(self, tensor: Tensor) -> bool:
        address = _locate_memory(tensor)
        if address in self._weights:  # That weight may have moved, and freed its memory.
            self._locate_weights()
        return address in self._weights

    def _list_all(self) -> Iterator[_Attribute]:
        return (each for owner in self._owners.values() for each in owner.attributes.values())

    def _find(self, key: str) -> _Attribute | None:
        owner, _, name = key.rpartition(".")
        return self._owners[owner].find(name) if owner in self._owners else None

    # Reading

    def _read(self, attribute: _Attribute, max_bytes: int = _MAX_BYTES) -> None:
        """Take a new snapshot, and find the attribute's kind. A large one stays large."""
        value = attribute.value = attribute.present
        attribute.snapshot = None
        attribute.length = len(value) if type(value) is list else 0
        if attribute.kind is Kind.LARGE or value is _ABSENT:
            return
        try:
            attribute.snapshot = Comparison(self._is_weight, max_bytes).take(value)
            attribute.kind = Kind.TRACKED
        except (NotPlain, TooLarge) as error:
            self._stop_tracking(attribute, error)

    def _stop_tracking(self, attribute: _Attribute, error: Exception) -> None:
        value = attribute.value
        attribute.snapshot = None
        is_own_module = isinstance(value, nn.Module) and not any(
            map(self._is_weight, value.parameters())
        )
        if isinstance(error, TooLarge) or is_own_module:
            attribute.kind = Kind.LARGE
            attribute.description = "is too large to be copied in every step"
            attribute.summary = None if attribute.is_changed else _summarize(value)
        else:
            attribute.kind = Kind.LOCAL
            attribute.description = f"holds an object of the class {error}, which shoal cannot copy"

    def scan(self, *, is_thorough: bool) -> list[Edit]:
        """Return the edits since the last scan. They refer to the script's objects, so encode them at once.

        An attribute's first edit is the whole value, as is one that replaces it. That is a ``set`` with a
        path of one key, and the value ``(value, kept)``. For an attribute that is no longer tracked it is a
        ``delete`` with its description.
        """
        edits: list[Edit] = []
        if is_thorough:
            self._locate_weights()
        for owner in self._owners.values():
            has_same_objects = owner.has_same_objects and not is_thorough
            candidates = owner.mutable if has_same_objects else owner.list_all()
            first = len(edits)
            for attribute in candidates:
                edits += self._compare(attribute, is_thorough=is_thorough)
            is_any_untracked = any(edit.kind == "delete" for edit in edits[first:])
            if is_any_untracked:
                edits[first:] = self._leave_flags_behind(owner, edits[first:])
            if not has_same_objects or len(edits) > first:
                owner.note_state()
            for attribute in owner.large:
                attribute.length = len(attribute.value) if type(attribute.value) is list else 0
        return edits

    def _compare(self, attribute: _Attribute, *, is_thorough: bool) -> list[Edit]:
        # Hosted values are copies of attributes that are within the limit.
        has_step_limit = not (is_thorough or is_hosted(attribute.key))
        max_bytes = _MAX_STEP_BYTES if has_step_limit else _MAX_BYTES
        was_changed, earlier_kind = attribute.is_changed, attribute.kind
        edits: list[Edit] = []
        if attribute.present is not attribute.value:
            if _are_equal_atoms(attribute.present, attribute.value):
                attribute.value = attribute.present
                return []
            attribute.is_changed = True
            self._read(attribute, max_bytes)
            # A reference to the trainer or the model need not travel: each worker's hooks get its own.
            if not was_changed and (attribute.value is self._model or _is_trainer(attribute.value)):
                attribute.is_changed = False
                return []
        elif attribute.snapshot is not None:
            depth = Depth.STEP if was_changed else Depth.UNCHANGED
            comparison = Comparison(
                self._is_weight, max_bytes, Depth.THOROUGH if is_thorough else depth
            )
            try:
                attribute.snapshot.compare((attribute.key,), comparison)
                if not (edits := comparison.edits):
                    return []
            except (NotPlain, TooLarge) as error:
                attribute.is_changed = True
                self._stop_tracking(attribute, error)
        elif (
            attribute.summary is None
            or not is_thorough
            or _summarize(attribute.value) == attribute.summary
        ):
            return []
        attribute.is_changed = self.has_changes = True
        attribute.summary = None
        self.changed_here.add(attribute.key)
        if attribute.kind is not Kind.TRACKED:
            is_known = was_changed and attribute.kind is earlier_kind
            return [] if is_known else [Edit("delete", (attribute.key,), attribute.description)]
        return edits if edits and was_changed else [self._describe_whole(attribute)]

    def _describe_whole(self, attribute: _Attribute) -> Edit:
        if attribute.value is _ABSENT:
            return Edit("delete", (attribute.key,))
        kept = [] if is_atom(attribute.value) else _list_kept(attribute)
        return Edit("set", (attribute.key,), (attribute.value, kept))

    def _leave_flags_behind(self, owner: _Owner, edits: list[Edit]) -> list[Edit]:
        """Ignore from now on a Boolean that has changed together with an attribute that has to be closed.

        After ``self.file = open(...)`` and ``self.is_open = True``, a worker without the file needs False.
        """
        changed = [self._find(edit.path[0]) for edit in edits]
        local = (each.value for each in changed if each and each.kind is Kind.LOCAL)
        if not any(map(_is_resource, local)):
            return edits
        flags = {each.key: each.name for each in changed if each and type(each.value) is bool}
        owner.ignored = {*owner.ignored, *flags.values()}
        for name in flags.values():
            del owner.attributes[name]
        others = [edit for edit in edits if edit.path[0] not in flags]
        return others + [Edit("delete", (key,)) for key in flags]

    def list_unscanned(self) -> list[str]:
        """Return the keys of the tracked attributes that have changed since the last scan."""
        keys = []
        for owner in self._owners.values():
            for attribute in owner.mutable if owner.has_same_objects else owner.list_all():
                depth = Depth.STEP if attribute.is_changed else Depth.UNCHANGED
                comparison = Comparison(self._is_weight, _MAX_BYTES, depth, updates=False)
                if attribute.snapshot is not None:
                    attribute.snapshot.compare((), comparison)
                is_changed = attribute.present is not attribute.value or comparison.edits
                if is_changed and attribute.kind is Kind.TRACKED:
                    keys.append(attribute.key)
        return keys

    def preview(self, keys: Iterable[str]) -> list[Edit]:
        """Return what a scan would find for attributes that have changed before, and leave it for the next."""
        comparison = Comparison(self._is_weight, _MAX_STEP_BYTES, Depth.STEP, updates=False)
        for each in self._find_tracked(keys):
            if each.present is not each.value and is_atom(each.present):
                comparison.edits.append(Edit("set", (each.key,), (each.present, [])))
            elif each.present is each.value and each.snapshot is not None and each.is_changed:
                each.snapshot.compare((each.key,), comparison)
        try:
            comparison.take([edit.value for edit in comparison.edits])
        except (NotPlain, TooLarge):
            return []
        return comparison.edits

    def _list_large(self) -> list[_Attribute]:
        return [each for owner in self._owners.values() for each in owner.large]

    def summarize_large(self, keys: Collection[str]) -> dict[str, int]:
        """Return a checksum of each of these attributes that is large, and no list."""
        large = (each for each in self._list_large() if each.key in keys)
        return {
            each.key: _summarize(each.present) for each in large if type(each.present) is not list
        }

    def _find_tracked(self, keys: Iterable[str]) -> list[_Attribute]:
        return [each for each in map(self._find, keys) if each and each.kind is Kind.TRACKED]

    def copy(self, keys: Iterable[str]) -> dict[str, Any]:
        """Return copies of those of the attributes that are tracked, as of the last scan."""
        found = self._find_tracked(keys)
        memo: dict[int, Any] = {}
        return {each.key: _rebuild(each, memo) for each in found if each.value is not _ABSENT}

    def copy_changed(self) -> Values:
        changed = self.read_changed()
        return Values(self.copy(changed.values), changed.kept)

    def copy_initial(self, keys: Iterable[str]) -> tuple[Values, set[str]]:
        """Return copies of tracked attributes from before training, and the keys that did not exist then."""
        tracked = self._find_tracked(keys)
        absent = {each.key for each in tracked if each.initial is _ABSENT}
        found = [each for each in tracked if each.key not in absent]
        values = {each.key: deepcopy(each.initial) for each in found}
        return Values(values, {each.key: _list_kept(each) for each in found}), absent

    def is_tracked(self, key: str) -> bool:
        return bool(self._find_tracked([key]))

    def has_own_resource(self, key: str) -> bool:
        """Whether this worker has a file, a writer or a thread of its own for the attribute."""
        attribute = self._find(key)
        value = None if attribute is None else attribute.present
        return _is_resource(value) or isinstance(value, Executor | Thread | Queue | SimpleQueue)

    def list_whole(self) -> list[Edit]:
        """Return the edits that give a worker with none of the changes all of them, as of the last scan."""
        return [
            self._describe_whole(each)
            if each.kind is Kind.TRACKED
            else Edit("delete", (each.key,), each.description)
            for each in self._list_all()
            if each.is_changed
        ]

    def read_changed(self) -> Values:
        """Return the changed values, with the large ones. They are the script's objects, not copies."""
        found = Values()
        for each in self._list_all():
            value = each.present
            if each.is_changed and each.kind is not Kind.LOCAL and value is not _ABSENT:
                is_module = isinstance(value, nn.Module)
                found.values[each.key] = dict(value.state_dict()) if is_module else value
                found.kept[each.key] = _MODULE if is_module else _list_kept(each)
        return found

    # Encoding

    def encode(self, value: Any) -> Any:
        """Return a state that shares the value's tensors."""
        return self._codec.encode(value)

    def decode(self, state: Any) -> Any:
        return self._codec.decode(state)

    def save(self, found: Values) -> dict[str, Any]:
        """Encode each value by itself. One that cannot be stored is left out."""
        states = {}
        for key, value in found.values.items():
            with suppress(UsageError):
                states[key] = {"value": self.encode(value), "kept": found.kept[key]}
        return states

    def open(self, states: Mapping[str, Any]) -> Values:
        """Invert :meth:`save`. A value whose class this worker lacks becomes untracked."""
        found = Values()
        for key, state in states.items():
            try:
                found.values[key] = self.decode(state["value"])
                found.kept[key] = state["kept"]
            except UsageError:
                found.untracked[key] = "has a class that this worker cannot import"
        return found

    # Changing

    def undo(self) -> None:
        """Take back the changes to tracked attributes since the last scan, and a large list's new items."""
        for attribute in self._list_large():
            if attribute.present is attribute.value and type(attribute.value) is list:
                del attribute.value[attribute.length :]
        for attribute, _ in self._list_undoable():
            _restore(attribute)

    def prepare_undo(self) -> Callable[[], None]:
        """Return a function like :meth:`undo` that goes back to now, and leaves the last scan as it is."""
        lists = [each.present for each in self._list_large() if type(each.present) is list]
        lengths = list(map(len, lists))
        readings = [reading for _, reading in self._list_undoable()]

        def undo() -> None:
            for items, length in zip(lists, lengths, strict=True):
                del items[length:]
            for attribute, _ in self._list_undoable():
                _restore(attribute)
            for reading in readings:
                _restore(reading)

        return undo

    def _list_undoable(self) -> list[tuple[_Attribute, _Attribute]]:
        """Return each attribute that has changed since the last scan, with a reading of its present value."""
        pairs = []
        for attribute in self._find_tracked(self.list_unscanned()):
            reading = _Attribute(attribute.key, attribute.holder, attribute.name)
            self._read(reading)
            if reading.kind is Kind.TRACKED:  # A file that has been opened stays open.
                pairs.append((attribute, reading))
        return pairs

    def load(self, found: Values) -> Values:
        """Give the script's objects these values, and return those that have no place here.

        The result of the next scan does not include that.
        """
        unclaimed = Values()
        for key, value in found.values.items():
            attribute, kept = self._find(key), found.kept.get(key, [])
            is_module = kept == _MODULE
            if attribute is None or (is_module and not isinstance(attribute.present, nn.Module)):
                unclaimed.values[key] = value
                unclaimed.kept[key] = kept
                continue
            own = attribute.present
            if is_module:
                own.load_state_dict(value)
            else:
                with torch.inference_mode(False):
                    loaded = attribute.originals.fill({"": own}, {"": value}, kept)
                attribute.assign(loaded[""])
            attribute.is_changed = self.has_changes = True
            attribute.summary = None
            self._read(attribute)
        for owner in self._owners.values():
            owner.note_state()
        return unclaimed

    def mark_changed(self, keys: Iterable[str]) -> None:
        """Treat tracked attributes as if training had given them their present values."""
        for attribute in self._find_tracked(keys):
            attribute.is_changed = self.has_changes = True
            self.changed_here.add(attribute.key)

    def remove(self, keys: Iterable[str]) -> None:
        for attribute in self._find_tracked(keys):
            attribute.assign(_ABSENT)

    @contextmanager
    def keeping(self, *, only_large: bool = False) -> Iterator[None]:
        """Undo what the block does to the attributes that have changed. Scan before it."""
        found = self.read_changed()
        if only_large:
            found = found.select([key for key in found.values if not self.is_tracked(key)])
        saved = copy_to_host(self.save(found))
        yield
        self.load(self.open(saved))

    @contextmanager
    def exchanging(self, values: dict[str, Any], keys: Iterable[str] = ()) -> Iterator[None]:
        """Put other values in the attributes' place, and remove those with further ``keys``.

        Afterwards, ``values`` has what became of them all.
        """
        attributes = self._find_tracked({*values, *keys})
        own = [each.present for each in attributes]
        for attribute in attributes:
            attribute.assign(values.get(attribute.key, _ABSENT))
        try:
            yield
        finally:
            for attribute, value in zip(attributes, own, strict=True):
                if attribute.present is not _ABSENT:
                    values[attribute.key] = attribute.present
                attribute.assign(value)


def _restore(attribute: _Attribute) -> None:
    attribute.assign(attribute.value)
    if attribute.snapshot is not None:
        attribute.snapshot.restore()


def _is_trainer(value: object) -> bool:
    bases = filter(is_from_framework, type(value).__mro__)
    return any(base.__name__ == "Trainer" for base in bases)


def _is_resource(value: object) -> bool:
    return any(hasattr(type(value), name) for name in ("close", "finish"))


def _list_kept(attribute: _Attribute) -> list[str]:
    return attribute.originals.list_kept({"": attribute.present})


def _rebuild(attribute: _Attribute, memo: dict[int, Any]) -> Any:
    return attribute.value if attribute.snapshot is None else attribute.snapshot.rebuild(memo)


def _are_equal_atoms(first: Any, second: Any) -> bool:
    return type(first) is type(second) and is_atom(first) and bool(first == second)


def _locate_memory(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr() if is_dense(tensor) else 0


def _summarize(value: Any) -> int:
    """Return a checksum of a large value's length and of some of its numbers."""
    samples: list[Any] = []
    pending = [value]
    while pending and len(samples) < _SAMPLED_VALUES:
        value = pending.pop()
        if isinstance(value, nn.Module):
            pending += [*value.buffers(), *value.parameters()]
        elif isinstance(value, Tensor):
            if is_dense(value):
                samples.append(sample_tensor(value).contiguous())
        elif is_container(value):
            items = read_items(value)
            samples.append(len(items))
            values = items.values() if isinstance(items, dict) else items
            pending += islice(reversed(values), _SAMPLED_VALUES)
        elif is_atom(value) or is_leaf(value):
            samples.append(len(value) if isinstance(value, set) else repr(value))
    return checksum(samples)
