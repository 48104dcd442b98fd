"""Read the variables of the script's running functions, and find the objects that they lead to."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import sys
import threading
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import (
    CodeType,
    FrameType,
    FunctionType,
    GetSetDescriptorType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

from torch import Tensor, nn

from shoal._support.torch_internals import MODULE_TABLES

_LIBRARY_DIRECTORIES = tuple(
    f"{directory}{os.sep}" for directory in (Path(os.__file__).parent, Path(__file__).parents[2])
)
# torch may be a build from source, outside site-packages.
_LIBRARY_PACKAGES = sys.stdlib_module_names | {"torch"}
# From Python 3.13 on, `f_locals` reads and writes a function's variables directly.
_COPIES_LOCALS = sys.version_info < (3, 13)
_MAX_ITEMS = 256
_MAX_DEPTH = 64
_HOLDERS = (dict, list, tuple, nn.Module, SimpleNamespace)
MODULE_INTERNALS = frozenset(vars(nn.Module()))
"""The attributes that every module has."""

# The modules that are not the script's, by the package that called shoal. There are thousands.
_library_modules: dict[tuple[str, bool], set[str]] = {}


@dataclass(frozen=True)
class Scope:
    """A module's globals, or the locals of one call of a function.

    It does not refer to the frame, whose variables must be released when the function returns.

    Attributes:
        line: the line that was running when the scope was listed, or 0.
    """

    file: str
    namespace: dict[str, Any] = field(compare=False, repr=False)
    function: CodeType | None = None
    frame_id: int = 0
    line: int = field(default=0, compare=False)


class ScriptStack:
    """The script's part of the training thread's stack. Create it during ``shoal.init``.

    The script is all code outside site-packages, and the package that called ``shoal.init``.

    Attributes:
        thread: the identifier of the thread that trains.
        skips_installed: whether the script also excludes what pip has installed into another directory.
    """

    def __init__(self) -> None:
        self.thread = threading.get_ident()
        names = (_name_module(frame.f_globals) for frame in self._list_frames())
        caller = next((name for name in names if not name.startswith("shoal.fleet")), "")
        self._package = caller.partition(".")[0]
        self.skips_installed = False

    def _list_frames(self) -> Iterator[FrameType]:
        frame = sys._current_frames().get(self.thread)
        while frame is not None:
            yield frame
            frame = frame.f_back

    def owns(self, namespace: Mapping[str, Any]) -> bool:
        """Whether a module with these globals is the script's own."""
        package = _name_module(namespace).partition(".")[0]
        file = str(namespace.get("__file__"))
        if package in _LIBRARY_PACKAGES or file.startswith(_LIBRARY_DIRECTORIES[1]):
            return False
        is_installed = file.startswith(_LIBRARY_DIRECTORIES) or f"-packages{os.sep}" in file
        if self.skips_installed and not is_installed:
            is_installed = _is_installed_elsewhere(package, file)
        return package == self._package or not is_installed

    def defines(self, kind: type) -> bool:
        """Whether a class is the script's own."""
        name = str(type.__dict__["__module__"].__get__(kind))
        return self.owns(getattr(sys.modules.get(name), "__dict__", {"__name__": name}))

    def list_scopes(self) -> list[Scope]:
        """Return the scopes of the running functions, innermost first, and then of their modules."""
        functions: list[Scope] = []
        modules: dict[int, Scope] = {}
        for frame in self._list_frames():
            code, namespace, line = frame.f_code, frame.f_globals, frame.f_lineno or 0
            if not self.owns(namespace):
                continue
            if code.co_name == "<module>":
                modules[id(namespace)] = Scope(code.co_filename, namespace, line=line)
            else:
                functions.append(Scope(code.co_filename, namespace, code, id(frame), line))
                modules.setdefault(id(namespace), Scope(code.co_filename, namespace))
        return [*functions, *modules.values()]

    def _find_frame(self, scope: Scope) -> FrameType | None:
        frames = (frame for frame in self._list_frames() if id(frame) == scope.frame_id)
        return next((frame for frame in frames if frame.f_code is scope.function), None)

    def read(self, scope: Scope) -> dict[str, Any]:
        """Return a scope's variables. A function that has returned has none."""
        if scope.function is None:
            return {name: v for name, v in scope.namespace.copy().items() if name[:2] != "__"}
        if (frame := self._find_frame(scope)) is None:
            return {}
        view = frame.f_locals
        variables = {name: value for name, value in view.items() if value is not view}
        # The copy would keep a step's tensors alive. It is also what `locals()` returns, so it is
        # cleared only if nothing but the frame, this variable and the argument refers to it.
        if _COPIES_LOCALS and sys.getrefcount(view) <= 3:
            view.clear()
        return variables

    def list_values(self) -> list[Any]:
        """Return the values of all the script's variables."""
        return [value for scope in self.list_scopes() for value in self.read(scope).values()]

    def list_modules(self) -> dict[str, dict[str, Any]]:
        """Return the globals of the script's own modules, by name."""
        modules = sys.modules.copy()
        known = _library_modules.setdefault((self._package, self.skips_installed), set())
        found: dict[str, dict[str, Any]] = {}
        for name in modules.keys() - known:
            # The name decides first, because a forked worker copies the pages of what it examines.
            if name.partition(".")[0] in _LIBRARY_PACKAGES:
                known.add(name)
                continue
            namespace = vars(modules[name]) if type(modules[name]) is ModuleType else {}
            if type(namespace.get("__file__")) is not str:
                continue
            if self.owns(namespace):
                found[name] = namespace
            else:
                known.add(name)
        return found

    def reach(
        self,
        roots: Iterable[Any],
        depth: int,
        skipped: Iterable[int] = (),
        *,
        enters_code: bool = True,
        follows_own: bool = False,
    ) -> list[Any]:
        """Return ``roots`` and the objects that are at most ``depth`` items or attributes away.

        Args:
            skipped: the ids of objects that are neither returned nor entered.
            enters_code: whether to follow functions' closures and methods' objects.
            follows_own: whether to go beyond ``depth`` in all but the objects of libraries.
        """
        seen = set(skipped)
        found: list[Any] = []
        level = roots
        for distance in range(_MAX_DEPTH if follows_own else depth + 1):
            new = {id(v): v for v in level if id(v) not in seen and type(v) not in _ATOMS}
            seen.update(new)
            found += new.values()
            entered = (v for v in new.values() if enters_code or type(v) not in _CODE)
            if distance >= depth:
                entered = [v for v in entered if follows_own and self._is_holder(type(v))]
            level = itertools.chain.from_iterable(map(self._list_parts, entered))
        return found

    def _is_holder(self, kind: type) -> bool:
        return issubclass(kind, (*_HOLDERS, *_CODE)) or self.defines(kind)

    def _list_parts(self, value: Any) -> Iterable[Any]:
        # `type`, because proxies and lazy modules run code for `__class__` or a missing attribute.
        kind = type(value)
        if issubclass(kind, dict | list | tuple | set | deque):
            base = next(base for base in (dict, list, tuple, set, deque) if issubclass(kind, base))
            items: Any = dict.values(value) if base is dict else base.__iter__(value)
            return list(itertools.islice(items, _MAX_ITEMS))
        if kind is FunctionType:
            return read_closure(value).values()
        if kind is MethodType:
            return [value.__self__]
        if kind is functools.partial:
            return [value.func, *value.args, *value.keywords.values()]
        attributes = list_attributes(value)
        if issubclass(kind, nn.Module):
            own = (v for name, v in attributes.items() if name not in MODULE_INTERNALS)
            tables = (attributes.get(name, {}) for name in MODULE_TABLES)
            return [*own, *(v for table in tables for v in table.values())]
        is_closed = issubclass(kind, Tensor) or kind.__module__.startswith("shoal.")
        if is_closed or (issubclass(kind, ModuleType) and not self.owns(attributes)):
            return ()
        return [v for name, v in attributes.items() if name[:2] != "__"]


_CODE = (FunctionType, MethodType, functools.partial)
_ATOMS = frozenset({type(None), bool, int, float, str, bytes, type})


def list_attributes(value: object) -> dict[str, Any]:
    """Return an instance's ``__dict__`` without running its code, or an empty dict."""
    descriptor = find_dict_descriptor(type(value))
    attributes = None if descriptor is None else descriptor.__get__(value)
    return attributes if type(attributes) is dict else {}


def find_dict_descriptor(owner: type) -> Any:
    """Return what gives the ``__dict__`` of a class's instances, ignoring a property of that name."""
    for base in type.__dict__["__mro__"].__get__(owner):
        descriptor = type.__dict__["__dict__"].__get__(base).get("__dict__")
        if type(descriptor) in (GetSetDescriptorType, MemberDescriptorType):
            return descriptor
    return None


def read_closure(function: FunctionType) -> dict[str, Any]:
    """Return the variables that a function shares with the one that defined it."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return {name: _read_cell(cell) for name, cell in cells}


def _read_cell(cell: Any) -> object:
    try:
        return cell.cell_contents
    except ValueError:  # The variable is not bound yet.
        return None


def is_project_module(name: str) -> bool:
    """Whether a module is the script, or another of the user's that no installer has put in its place."""
    package = name.partition(".")[0]
    file = getattr(sys.modules.get(name), "__dict__", {}).get("__file__")
    if name == "__main__" or file is None or package in _LIBRARY_PACKAGES:
        return name == "__main__"
    is_installed = file.startswith(_LIBRARY_DIRECTORIES) or f"-packages{os.sep}" in file
    return not (is_installed or _is_installed_elsewhere(package, file))


@functools.cache
def _is_installed_elsewhere(package: str, file: str) -> bool:
    """Whether an installer has put a module's file where it is, as ``pip install --target`` does."""
    path = Path(file)
    for top in (path, *path.parents):
        if top.name in (package, f"{package}.py") and top.name in _list_installed(top.parent):
            return True
    return False


@functools.cache
def _list_installed(directory: Path) -> frozenset[str]:
    """Return the entries of a directory that an installer has recorded. An editable project has none."""
    names: set[str] = set()
    for record in directory.glob("*.dist-info/RECORD"):
        with contextlib.suppress(OSError):
            rows = record.read_text(errors="replace").splitlines()
            names.update(row.partition(",")[0].partition("/")[0] for row in rows)
    return frozenset(names)


def _name_module(namespace: Mapping[str, Any]) -> str:
    """Return a module's name. Under ``python -m`` that is not its ``__name__``."""
    return str(getattr(namespace.get("__spec__"), "name", None) or namespace.get("__name__"))
