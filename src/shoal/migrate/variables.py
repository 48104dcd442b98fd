"""Give the script's variables the values that ``carry_variables=True`` stored up to 0.8.

That happens once, when such a run resumes. From then on, the state has only what the script has registered.

From 0.5 on, an entry's key is its *location*: a root, and a path of attributes and items with slashes. A root
is ``MODULE:FUNCTION``, ``MODULE:``, ``model`` or ``class MODULE.NAME``. The variables that the script sets
for one epoch or for a later loop have ``epoch N`` or ``loop N`` before it. A location names an object as the
set-up has left it, so all are looked up before anything is assigned.

Up to 0.4, a key was ``FUNCTION:PATH`` or a global's path, and ``loop`` had the variables of one epoch.
"""

from __future__ import annotations

import ast
import ctypes
import logging
import re
import sys
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from types import FrameType, FunctionType
from typing import Any
from urllib.parse import unquote

import torch

from shoal._support.patches import Patch
from shoal._support.trees import walk
from shoal.migrate.variable_values import MISSING, Decoder, write_field

_log = logging.getLogger(__name__)

VARIABLES = Patch(
    "The script's variables, also those of its running functions, and its objects' attributes",
    active="At the first resume of a run that has stored them under `carry_variables=True`",
    purpose="Gives them the run's values.",
)

_DETAILS = "shoal kept"
_CHANGED = "changed"
_PREFIX = re.compile(r"(?:epoch|loop) \d+ ")
_MAX_DICT_FIELDS = 1024
# What a script that has been edited since the checkpoint can cause.
_MISFITS = (AttributeError, LookupError, RuntimeError, TypeError, ValueError)


@dataclass(frozen=True, kw_only=True)
class Script:
    """What the decoder needs from the worker.

    Attributes:
        owns, defines: Whether a module's globals, or a class, are the script's own.
        cell: The class of what ``fleet.register`` returns for a number. Its ``value`` gets the stored one.
        load_value: Loads the state of a registered value into an object, or returns a new one.
    """

    model: torch.nn.Module
    device: torch.device
    owns: Callable[[Mapping[str, Any]], bool]
    defines: Callable[[type], bool]
    cell: type
    load_value: Callable[[Any, Mapping[str, Any]], Any]


class CarriedVariables:
    """The stored variables of one rank.

    Args:
        shared: The part with the values of the checkpoint's writer.
        own: The entries in which this rank has differed from the others.
    """

    def __init__(self, script: Script, shared: Mapping[str, Any], own: Mapping[str, Any]) -> None:
        self._script = script
        self._entries = _select_entries(shared, own) if "entries" in shared else {}
        self._values: Mapping[str, Any] = shared.get("values", {})
        self._epoch_values = shared[_DETAILS]["v1"] if "entries" in shared else shared.get("loop")
        self._found: dict[str, Any] = {}
        self._decoder = Decoder(script.device, self._find, script.defines)
        self._reported: set[str] = set()

    def assign(self, loop: int) -> None:
        """Assign the variables that were bound when a loop began. Loops count from 0."""
        self._assign_entries(f"loop {loop} " if loop else "")
        if not loop:
            for key, saved in self._values.items():
                function, _, path = key.rpartition(":")
                self._assign_value(function or "<module>", path.split("/"), saved)

    def assign_epoch(self, epoch: int) -> None:
        """Assign those that the script has set for an epoch's batches."""
        self._assign_entries(f"epoch {epoch} ")
        if self._epoch_values and self._epoch_values["epoch"] == epoch:
            for key, saved in self._epoch_values["values"].items():
                self._assign_value(None, key.split("/"), saved)

    def _report(self, name: str, *, is_assigned: bool) -> None:
        if name in self._reported:
            return
        self._reported.add(name)
        if is_assigned:
            _log.warning(
                "Restored %s, which the run has stored with carry_variables=True. Later checkpoints and "
                "joiners get it only if the script passes it to fleet.register.",
                name,
            )
        else:
            _log.warning("The run's state has %s, for which this script has no place.", name)

    # 0.5 to 0.8

    def _assign_entries(self, prefix: str) -> None:
        entries = {key: v for key, v in self._entries.items() if _read_prefix(key) == prefix}
        for key, entry in entries.items():
            references = (leaf for path, leaf in walk(entry) if path.endswith(".key"))
            for location in (key.rpartition("/")[0], *references):
                with suppress(*_MISFITS):
                    self._find(location)
        for key, entry in entries.items():
            _, variable, *rest = map(unquote, key.split("/"))
            try:
                self._assign_entry(key.rpartition("/")[0], entry)
            except _MISFITS:
                name = ".".join(filter(None, [variable, *rest])).replace(".[", "[")
                self._report(name, is_assigned=False)
            else:
                self._report(variable, is_assigned=True)

    def _assign_entry(self, location: str, entry: Mapping[str, Any]) -> None:
        holder = self._find(location)
        if "field" in entry:
            table, name = entry["field"]
            self._write(holder, table, name, self._decoder.decode(entry["value"]))
        else:
            self._decoder.load_content(holder, entry["content"])

    def _find(self, location: str) -> Any:
        if location not in self._found:
            parent, _, segment = location.rpartition("/")
            if not parent:
                return self._find_root(unquote(segment.removeprefix(_read_prefix(segment))))
            self._found[location] = self._read(self._find(parent), unquote(segment))
        return self._found[location]

    def _find_root(self, root: str) -> Any:
        if root == "model":
            return self._script.model
        if root.startswith("class "):
            return _find_class(root.removeprefix("class "))
        module, _, function = root.partition(":")
        frames = [frame for frame in _list_frames() if frame.f_globals.get("__name__") == module]
        if not function:
            return _Globals(frames[0].f_globals if frames else vars(sys.modules[module]))
        # Each outer call of the same function has one more prime.
        calls = [frame for frame in frames if frame.f_code.co_qualname == function.rstrip("'")]
        return calls[function.count("'")]

    def _read(self, holder: Any, segment: str) -> Any:
        value = _read_member(holder, segment)
        return value.value if type(value) is self._script.cell else value

    def _write(self, holder: Any, table: str, name: Any, value: Any) -> None:
        own = MISSING
        if table == "variable":
            own = _read_member(holder, name)  # The script must still have it.
        elif table == "attribute":
            own = vars(holder).get(name)
        if type(own) is self._script.cell:
            own.value = value
        elif table != "variable":
            write_field(holder, table, name, value)
        elif value is not MISSING:
            _write_variable(holder, name, value)

    # Up to 0.4

    def _assign_value(
        self, function: str | None, path: list[str], saved: Mapping[str, Any]
    ) -> None:
        """Assign a global, a variable of the named function, or with None the innermost of that name."""
        frames = [frame for frame in _list_frames() if self._script.owns(frame.f_globals)]
        roots: list[Any] = [frame for frame in frames if function in (None, frame.f_code.co_name)]
        if function in (None, "<module>"):
            roots += [_Globals(frame.f_globals) for frame in frames]
            roots.append(_Globals({"model": self._script.model}))
        for root in roots:
            with suppress(*_MISFITS):
                self._assign_path(root, path, saved)
                self._report(path[0], is_assigned=True)
                return
        self._report(".".join(path), is_assigned=False)

    def _assign_path(self, holder: Any, path: list[str], saved: Mapping[str, Any]) -> None:
        *parents, name = path
        for segment in parents:
            holder = holder[segment] if isinstance(holder, dict) else self._read(holder, segment)
        own = holder[name] if isinstance(holder, dict) else self._read(holder, name)
        if hasattr(type(own), "load_state_dict"):
            own.load_state_dict(saved["value"]["state"])
            vars(own).update(saved["value"]["numbers"])
        elif (value := self._script.load_value(own, saved)) is not own:
            table = _name_table(holder, name) if parents else "variable"
            self._write(holder, table, name, value)


@dataclass(frozen=True)
class _Globals:
    variables: dict[str, Any]


def _select_entries(shared: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    details = shared[_DETAILS]
    stored = shared["entries"] | details["entries"]
    entries = {key: stored[key] for key in details["order"]}
    for key in details["unequal"]:
        if "first" in entries.get(key, ()) and key not in own:
            del entries[
                key
            ]  # A generator that the script seeds for each worker has to stay different.
    if (changed := own.get(_CHANGED)) is not None:
        # It lists the roots that this rank has looked at, and the keys that it has changed there.
        entries = {
            key: entry
            for key, entry in entries.items()
            if repr(key) in changed or repr(key.partition("/")[0]) not in changed
        }
    return entries | {key: entry for key, entry in own.items() if key != _CHANGED}


def _read_prefix(key: str) -> str:
    match = _PREFIX.match(key)
    return match[0] if match else ""


def _list_frames() -> list[FrameType]:
    return [frame for frame, _ in traceback.walk_stack(sys._getframe())]


def _find_class(name: str) -> type:
    """A class that a function defines has no name to look it up by."""
    pending: list[type] = [object]
    seen: set[int] = set()
    while pending:
        owner = pending.pop()
        if f"{owner.__module__}.{owner.__qualname__}" == name:
            return owner
        pending += [each for each in type.__subclasses__(owner) if id(each) not in seen]
        seen.update(map(id, type.__subclasses__(owner)))
    raise LookupError(name)


def _read_member(holder: Any, segment: str) -> Any:
    if isinstance(holder, FrameType):
        return holder.f_locals[segment]
    if isinstance(holder, _Globals):
        return holder.variables[segment]
    if segment.startswith("["):
        return _read_item(holder, segment[1:-1])
    if segment.endswith("]"):  # a module's hook, as in `._forward_hooks[0]`
        table, _, index = segment[1:-1].partition("[")
        return list(getattr(holder, table).values())[int(index)]
    if isinstance(holder, FunctionType) and segment in holder.__code__.co_freevars:
        return (holder.__closure__ or ())[holder.__code__.co_freevars.index(segment)].cell_contents
    return getattr(holder, segment.removeprefix("."))


def _read_item(container: Any, text: str) -> Any:
    """A small dict of strings and integers is indexed by key, and any other container by position."""
    key = ast.literal_eval(text)
    if not isinstance(container, dict):
        return container[key]
    has_keys = len(container) <= _MAX_DICT_FIELDS and set(map(type, container)) <= {str, int}
    return dict(container)[key] if has_keys else list(container.values())[key]


def _name_table(holder: Any, name: str) -> str:
    if isinstance(holder, dict):
        return "item"
    attributes: dict[str, Any] = getattr(holder, "__dict__", {})
    if name in attributes:
        return "attribute"
    tables = (table for table in ("_parameters", "_buffers") if name in attributes.get(table, ()))
    return next(tables, "slot")


def _write_variable(scope: FrameType | _Globals, name: str, value: Any) -> None:
    if isinstance(scope, _Globals):
        scope.variables[name] = value
        return
    scope.f_locals[name] = value
    if sys.version_info < (3, 13):  # There, `f_locals` is a copy.
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(scope), ctypes.c_int(0))
