"""Name the objects of a script as they are when training begins.

Every start of a script builds the same objects. So a path of attributes, such as ``Notes.events``, means the
same object in each process. A stored value refers to such an object by its path, and a change to one is made
in place, so that all references to it stay true.

Each part has an *owner*, whose changes travel together or not at all: the model, a callback or a variable.
"""

from __future__ import annotations

import argparse
import enum
import itertools
import sys
from collections import UserDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from types import FunctionType, ModuleType, NoneType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from shoal._support.dtensors import is_sharded
from shoal._support.generators import GENERATORS, GLOBAL_GENERATORS
from shoal._support.tensors import is_dense
from shoal.fleet.script.stack import is_project_module

ATOMS = frozenset({NoneType, bool, int, float, complex, str, bytes})
MODEL = "model"
# Longer containers of the set-up hold its data, which training does not change.
_MAX_WATCHED_ITEMS = 4096
_MAX_NAMED_LIST_ITEMS = 64
_COMPONENTS = (
    *(nn.Module, torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler),
    *(SimpleNamespace, argparse.Namespace, UserDict),
)

Container = dict[Any, Any] | list[Any] | set[Any] | deque[Any]
IsRenewed = Callable[[Any, dict[Any, Any], dict[Any, Any]], bool]


@dataclass(frozen=True)
class Root:
    """An object whose attributes travel.

    Attributes:
        ignored: The attributes that stay with their process. Other values may refer to what they hold.
        has_independent_attributes: Each attribute is an owner of its own.
        has_long_logs: Its containers may change however long they are.
    """

    value: object
    ignored: Collection[str] = ()
    has_independent_attributes: bool = False
    has_long_logs: bool = False


@dataclass(eq=False)
class Node:
    """A container, or an object's attributes. ``root`` is set for those of a root."""

    path: str
    owner: str
    container: Container
    root: Root | None = None

    def find_owner(self, key: object) -> str:
        is_independent = self.root is not None and self.root.has_independent_attributes
        return f"{self.owner}.{key}" if is_independent else self.owner


def make_script_root() -> Root:
    """Return the root of the script's global variables."""
    script = sys.modules["__main__"]
    special = [name for name in vars(script) if name.startswith("__")]
    return Root(script, [*special, "__warningregistry__"], has_independent_attributes=True)


def list_packages(objects: Iterable[object], frameworks: Collection[str]) -> set[str]:
    """Return the tool's packages, which define the classes of these objects."""
    classes = (kind for each in objects for kind in type(each).__mro__)
    packages = {kind.__module__.partition(".")[0] for kind in classes}
    return packages - {"shoal", "torch", *frameworks, *sys.stdlib_module_names}


def is_own_module(module: str, packages: Collection[str]) -> bool:
    """Return whether a module is the script's or its tool's."""
    return module.partition(".")[0] in packages or is_project_module(module)


def name_by_class[T](objects: Iterable[T]) -> dict[str, T]:
    """Name each after its class, and number those of one class."""
    named: dict[str, T] = {}
    for value in objects:
        kind = type(value).__name__
        names = itertools.chain([kind], (f"{kind}[{number}]" for number in itertools.count(1)))
        named[next(name for name in names if name not in named)] = value
    return named


class ScriptObjects:
    """All that the roots lead to, through containers and the objects of the script and its tool.

    Args:
        packages: The tool's. An object of another library, such as a logger, is named and not entered.
        entered: Further classes whose objects are entered.
        skipped: Classes whose objects are not.
        is_renewed: Given a key and a dict before and after, whether that change only renews what was there.

    Attributes:
        tensors, generators: By path, each with its owner. An array is a tensor that shares its memory.
        shards: The owner of each sharded tensor that is no weight, such as an average of one.
    """

    def __init__(
        self,
        roots: Mapping[str, Root],
        packages: Collection[str] = (),
        entered: tuple[type, ...] = (),
        skipped: tuple[type, ...] = (),
        is_renewed: IsRenewed = lambda _name, _old, _new: False,
    ) -> None:
        self.is_renewed = is_renewed
        self.by_path: dict[str, Any] = {}
        self.paths: dict[int, str] = {}
        self.nodes: dict[str, Node] = {}
        self.tensors: dict[str, tuple[str, Tensor]] = {}
        self.generators: dict[str, tuple[str, Any]] = {}
        self.shards: dict[str, str] = {}
        self._packages = packages
        self._entered = (*_COMPONENTS, *entered)
        self._skipped = (ModuleType, type, enum.Enum, FunctionType, *skipped)
        self._is_own: dict[str, bool] = {}
        named = {path: root for path, root in roots.items() if self._name(path, root.value)}
        for path, root in named.items():
            for name in root.ignored:
                self._name(f"{path}.{name}", getattr(root.value, "__dict__", {}).get(name))
        # One root after the other, so that the model's layers are the model's.
        for path, root in named.items():
            if hasattr(root.value, "__dict__"):
                self._walk(Node(path, path, vars(root.value), root), type(root.value))

    def is_own(self, module: str) -> bool:
        if module not in self._is_own:
            self._is_own[module] = is_own_module(module, self._packages)
        return self._is_own[module]

    def may_enter(self, kind: type) -> bool:
        is_known = issubclass(kind, self._entered) or self.is_own(str(kind.__module__))
        return is_known and not issubclass(kind, self._skipped)

    def label(self, key: object) -> str | None:
        """Return a name for a dict's key that is equal in each process, if it has one."""
        if type(key) is str:
            return f".{key}"
        if type(key) is tuple and None not in (labels := list(map(self.label, key))):
            return f"[{labels}]"
        if type(key) is int and key in self.paths:
            return f"[id({self.paths[key]})]"
        if type(key) in ATOMS or isinstance(key, enum.Enum | np.generic):
            return f"[{key!r}]"
        return f"[{self.paths[id(key)]}]" if id(key) in self.paths else None

    def _name(self, path: str, value: object) -> bool:
        """Return whether the value is new."""
        if type(value) in ATOMS or id(value) in self.paths or path in self.by_path:
            return False
        self.paths[id(value)] = path
        self.by_path[path] = value
        return True

    def _walk(self, first: Node, kind: type) -> None:
        self.nodes[first.path] = first
        pending = deque([*self._list_items(first), *self._list_shared(first, kind)])
        while pending:
            path, owner, value = pending.popleft()
            if not self._name(path, value):
                continue
            kind = type(value)
            if issubclass(kind, dict | list | set | deque):
                if len(value) <= _MAX_WATCHED_ITEMS or (first.root and first.root.has_long_logs):
                    node = self.nodes[path] = Node(path, owner, value)
                    pending += self._list_items(node)
            elif issubclass(kind, tuple):
                pending += self._list_items(Node(path, owner, list(value)))
            elif issubclass(kind, Tensor | np.ndarray):
                if is_dense(tensor := _view_as_tensor(value)):
                    self.tensors[path] = owner, tensor
                elif is_sharded(value) and not isinstance(value, nn.Parameter):
                    self.shards[path] = owner
            elif issubclass(kind, GENERATORS):
                if not any(value is each for each in GLOBAL_GENERATORS):
                    self.generators[path] = owner, value
            elif self.may_enter(kind) and hasattr(value, "__dict__"):
                node = self.nodes[path] = Node(path, owner, vars(value))
                pending += [*self._list_items(node), *self._list_shared(node, kind)]

    def _list_items(self, node: Node) -> Iterator[tuple[str, str, Any]]:
        container = node.container
        if isinstance(container, dict):
            ignored = node.root.ignored if node.root else ()
            for key, value in list(dict.items(container)):
                if type(value) not in ATOMS and key not in ignored and (label := self.label(key)):
                    yield node.path + label, node.find_owner(key), value
        elif not isinstance(container, set) and len(container) <= _MAX_NAMED_LIST_ITEMS:
            for index, value in enumerate(container):
                yield f"{node.path}[{index}]", node.owner, value

    def _list_shared(self, node: Node, kind: type) -> Iterator[tuple[str, str, Any]]:
        """Yield the containers that the script's own classes hold for all their objects."""
        for base in kind.__mro__:
            if self.is_own(str(base.__module__)):
                for name, value in vars(base).items():
                    if isinstance(value, dict | list | set | deque) and not name.startswith("__"):
                        yield f"type({node.path}).{name}", node.owner, value


def _view_as_tensor(value: Tensor | np.ndarray) -> Tensor | None:
    if isinstance(value, Tensor):
        return value
    is_plain = type(value) is np.ndarray and value.dtype.kind in "biuf" and value.dtype.isnative
    return torch.from_numpy(value) if is_plain and value.flags.carray else None
