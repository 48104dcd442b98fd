"""Decide which of the script's objects the run's state holds already."""

from __future__ import annotations

import dataclasses
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

from shoal._support.dtensors import local_part
from shoal._support.generators import GLOBAL_GENERATORS
from shoal.check.variables.search import Change, Record
from shoal.fleet.session import WorkerSession
from shoal.fleet.state.parts import Ownership, Part
from shoal.fleet.variables import objects
from shoal.fleet.variables.objects import MISSING, Kind, is_scalar, layout_of

_DECLARED_DEPTH = 6
_MAX_LEAVES = 2**16
_SCALAR_TENSOR_ELEMENTS = 64
# Their state_dict is there to be overridden, and says nothing about a subclass's attributes.
_GENERAL_BASES = ("Module", "Callback", "LightningDataModule")


class Coverage:
    """The objects that the model, the optimizer, the schedulers, the data position and the parts cover.

    It holds ids, so it is valid only until the script runs again.

    A ``state_dict`` from outside torch and the frameworks may omit something. Its object is not covered as
    a whole. :meth:`remove_saved` compares its changes with what that method returns.

    Args:
        data: the objects whose place in the data shoal keeps.
    """

    def __init__(self, session: WorkerSession, data: Iterable[Any]) -> None:
        self._session = session
        self._data = list(data)
        self._addresses: set[int] = set()
        self._saved_modules: set[int] = set()
        # The objects with such a state_dict, by their own ids and those of their fields' values.
        self._savers: dict[int, Any] = {}
        self._parts: dict[int, Part] = {}
        self._fields: dict[tuple[Record, Any], bool] = {}

    @cached_property
    def _ids(self) -> set[int]:
        executor = self._session.executor
        ids = set(map(id, [*self._data, *GLOBAL_GENERATORS]))
        self._add_module(executor.model, ids)
        if self._session.checkpoints is None:  # A joiner gets them, and only a checkpoint does not.
            ids.update(map(id, executor.model.buffers()))
        level = executor.rates.list_objects()
        for part in self._session.worker_state.parts:
            for value in part.list_objects():
                if issubclass(type(value), DataLoader):  # Its iterator is restored with it.
                    held = objects.read_attributes(value).values()
                    ids.update(id(each) for each in held if is_loader_iterator(each))
                if _has_custom_state_dict(value):
                    members = [value, *objects.read_fields(value).values()]
                    self._savers |= {id(each): value for each in members if not is_scalar(each)}
                    self._parts[id(value)] = part
                else:
                    level.append(value)
        for depth in range(_DECLARED_DEPTH):
            level = [each for value in level for each in self._add(value, ids, not depth)]
        return ids

    def _add_module(self, root: nn.Module, ids: set[int]) -> None:
        """Add what ``state_dict`` holds. The module's other attributes are searched."""
        for module in root.modules():
            self._saved_modules.add(id(module))
            attributes = objects.read_attributes(module)
            unsaved = objects.list_unsaved_buffers(module)
            for table in ("_parameters", "_buffers"):
                for name, tensor in attributes.get(table, {}).items():
                    if tensor is not None and name not in unsaved:
                        ids.add(id(tensor))
                        self._addresses.add(objects.find_address(local_part(tensor)))

    def _add(self, value: Any, ids: set[int], is_declared: bool) -> list[Any]:
        """Add an object that a declared one leads to, and return those that it leads to."""
        if is_scalar(value) or id(value) in ids or id(value) in self._saved_modules:
            return []
        layout = layout_of(value)
        if layout.kind is Kind.MODULE and type(value).state_dict is nn.Module.state_dict:
            self._add_module(value, ids)
            return []
        # A state does not hold a schedule's function, or the trainer that a callback refers to.
        is_own = layout.kind is Kind.INSTANCE and self._session.executor.rates.script.defines(
            layout.owner
        )
        is_separate = is_own and not (
            layout.has_state_dict or dataclasses.is_dataclass(layout.owner)
        )
        if layout.kind in (Kind.FUNCTION, Kind.CLASS) or (is_separate and not is_declared):
            return []
        ids.add(id(value))
        if layout.kind is Kind.TENSOR:
            self._addresses.add(objects.find_address(local_part(value)))
            return []
        links = (item for _, item in objects.list_links(value))
        return [*objects.read_fields(value).values(), *links]

    def holds(self, value: Any) -> bool:
        """Whether the run's state holds an object, or the memory of a tensor."""
        if id(value) in self._ids:
            return True
        if layout_of(value).kind is not Kind.TENSOR:
            return False
        address = objects.find_address(local_part(value))
        return address != 0 and address in self._addresses

    def covers(self, change: Change) -> bool:
        """Whether the run's state has a change although it does not hold the whole object."""
        location = change.record, change.field
        if location not in self._fields:
            self._fields[location] = self._covers(change)
        return self._fields[location]

    def _covers(self, change: Change) -> bool:
        assert self._ids
        record, field = change.record, change.field
        if field is not None and field[0] != "item" and field[1] == "epoch":
            # shoal or the script calls set_epoch() in each epoch, as the samplers' protocol demands.
            bases = objects.list_bases(type(record.get()))
            if any("set_epoch" in objects.read_class(base) for base in bases):
                return True
        if field is None and record.kind is Kind.RANDOM and record.parent is not None:
            fields = record.parent.fields.items()
            field = next((name for name, first in fields if first is record), None)
            record = record.parent
        owner = record.get()
        if field is None:
            return False
        if field[0] != "attribute":
            is_saved = id(owner) in self._saved_modules
            return is_saved and field[1] not in objects.list_unsaved_buffers(owner)
        is_watched = id(owner) in self._saved_modules or self._savers.get(id(owner)) is owner
        return is_watched and self._session.worker_state.attributes.carries(owner, field[1])

    def find_saver(self, record: Record) -> Any:
        """Return the registered object with a custom ``state_dict`` that leads to a record, or None."""
        assert self._ids
        ancestors = (id(each.get()) for each in record.list_ancestors())
        return next((self._savers[each] for each in ancestors if each in self._savers), None)

    def is_in_rank_part(self, record: Record) -> bool:
        """Whether an object that is registered with ``per_rank=True`` leads to a record."""
        parts = (
            part for part in self._session.worker_state.parts if part.ownership is Ownership.RANK
        )
        registered = {id(value) for part in parts for value in part.list_objects()}
        return any(id(each.get()) in registered for each in record.list_ancestors())

    def remove_saved(self, changes: list[Change]) -> list[Change]:
        """Return the changes that no custom ``state_dict`` holds."""
        groups: dict[int, list[Change]] = defaultdict(list)
        for change in changes:
            if (saver := self.find_saver(change.record)) is not None:
                groups[id(saver)].append(change)
        saved: set[int] = set()
        for key, group in groups.items():
            state: dict[str, Any] = {}
            # A callback may not be ready to save yet. Its changes are then reported.
            with suppress(Exception), self._parts[key].isolating():
                state["state"] = self.find_saver(group[0].record).state_dict()
            saved.update(map(id, group))
            saved.difference_update(map(id, SavedLeaves({}).remove_saved(group, state)))
        return [change for change in changes if id(change) not in saved]


def is_loader_iterator(value: Any) -> bool:
    modules = (objects.name_class(base)[0] for base in objects.list_bases(type(value)))
    return DataLoader.__module__ in modules and not issubclass(type(value), DataLoader)


def _has_custom_state_dict(value: Any) -> bool:
    """Whether an object's ``state_dict`` is the script's or a third party's, and extends no known one."""
    if layout_of(value).kind not in (Kind.INSTANCE, Kind.MODULE):
        return False
    bases = objects.list_bases(type(value))
    names = [objects.name_class(b) for b in bases if "state_dict" in objects.read_class(b)]
    is_custom = False
    for module, name in names:
        if not (module.startswith("torch.") or objects.is_stateless_module(module)):
            is_custom = True
        elif name not in _GENERAL_BASES:
            return False
    return is_custom


class SavedLeaves:
    """Tells which changes the scripts' own ``save`` functions hold, from what those return.

    A tensor, a generator or a container is saved if the states have its values. A number is saved if a leaf
    has had the same first and present value. One leaf accounts for one location only.

    Args:
        states: what the functions return when the baseline is taken.
    """

    def __init__(self, states: dict[str, Any]) -> None:
        self._first = {path: leaf for path, leaf in _list_leaves(states) if is_scalar(leaf)}

    def remove_saved(self, changes: list[Change], states: dict[str, Any]) -> list[Change]:
        """Return the changes that ``states`` do not hold."""
        if not states or not changes:
            return changes
        leaves = list(_list_leaves(states))
        present = {_identify(leaf) for _, leaf in leaves}
        unsaved: list[Change] = []
        numbers: dict[object, list[Change]] = defaultdict(list)
        for change in changes:
            if is_scalar(change.value):
                numbers[_identify(change.value)].append(change)
            elif not _has_leaves(change.value, present):
                unsaved.append(change)
        paths: dict[object, list[str]] = defaultdict(list)
        for path, leaf in leaves:
            if is_scalar(leaf):
                paths[_identify(leaf)].append(path)
        for identity, equal in numbers.items():
            unsaved += self._match_numbers(equal, paths[identity])
        kept = set(map(id, unsaved))
        return [change for change in changes if id(change) in kept]

    def _match_numbers(self, changes: list[Change], paths: list[str]) -> list[Change]:
        """Give each of several equal numbers a leaf of its own, and return those that get none."""

        def is_named(change: Change) -> bool:
            # This chooses only which of two indistinguishable counters is reported.
            assert change.field is not None
            return any(str(change.field[1]) in path.split("/") for path in paths)

        unmatched: list[Change] = []
        for change in sorted(changes, key=is_named, reverse=True):
            first = _identify(change.first) if is_scalar(change.first) else None
            fitting = (
                path
                for path in paths
                if first is None or path not in self._first or _identify(self._first[path]) == first
            )
            if (path := next(fitting, None)) is None:
                unmatched.append(change)
            else:
                paths = [other for other in paths if other != path]
        return unmatched


def _has_leaves(value: Any, present: set[object]) -> bool:
    if value is MISSING or _identify(value) in present:
        return True
    leaves = [leaf for _, leaf in _list_leaves(value) if layout_of(leaf).kind is not Kind.MODULE]
    return all(_identify(leaf) in present for leaf in leaves)


def _list_leaves(root: Any) -> Iterator[tuple[str, Any]]:
    """Yield the scalars and tensors in a value, and the objects that cannot be taken apart."""
    pending: list[tuple[str, Any]] = [("", root)]
    seen: dict[int, Any] = {}
    while pending and len(seen) < _MAX_LEAVES:
        path, value = pending.pop()
        value = local_part(value)
        kind = layout_of(value).kind
        if is_scalar(value):
            yield path, value.item() if hasattr(value, "item") else value
            continue
        if id(value) in seen:
            continue
        seen[id(value)] = value
        if kind is Kind.RANDOM:
            pending.append((path, objects.read_random_state(value)))
        elif kind is Kind.DICT:
            pairs = objects.list_pairs(value)[:_MAX_LEAVES]
            pending += [(f"{path}/{k if is_scalar(k) else ''}", v) for k, v in pairs]
        elif kind in (Kind.COLLECTION, Kind.TUPLE):
            items = objects.list_items(value)[:_MAX_LEAVES]
            pending += [(f"{path}/{index}", item) for index, item in enumerate(items)]
        elif kind is Kind.MODULE:
            pending.append((path, [*nn.Module.parameters(value)]))
        elif kind is Kind.ITERATOR and (arguments := objects.read_count(value)):
            yield path, arguments[0]
        elif kind is Kind.ARRAY and value.dtype.kind in "biuf" and value.itemsize <= 8:
            native = value.astype(value.dtype.newbyteorder("="), order="C", subok=False)
            pending.append((path, torch.from_numpy(native)))
        elif objects.find_address(value) and value.numel() <= _SCALAR_TENSOR_ELEMENTS:
            # A function may save it with item() or tolist().
            pending.append((path, local_part(value).tolist()))
        elif kind is Kind.INSTANCE and (fields := objects.read_fields(value)):
            pending += [(f"{path}/{name}", item) for (_, name), item in fields.items()]
        else:
            yield path, value


def _identify(leaf: Any) -> object:
    """Return what a leaf has in common with its copies."""
    if is_scalar(leaf):
        plain = leaf.item() if hasattr(leaf, "item") else leaf
        return zlib.crc32(plain) if type(plain) is bytes else repr(plain)
    if objects.find_address(leaf):
        return objects.digest_elements(leaf)
    return id(leaf), "object"
