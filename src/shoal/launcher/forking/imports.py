"""Read which libraries a script imports before it does anything that could influence them."""

from __future__ import annotations

import ast
import contextlib
import os
import sys
import sysconfig
from collections import Counter
from collections.abc import Generator, Iterator
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from pathlib import Path

# Yields statements, and returns whether the code has no others that could influence an import.
Statements = Generator[str, None, bool]
# These are libraries wherever they are, as after a source build or `pip install --target`.
_KNOWN_LIBRARIES = ("shoal", "torch", "numpy")


def find_module(name: str, *first: str) -> Iterator[ModuleSpec]:
    """Yield the packages that importing ``name`` runs, and then the module, as far as they exist.

    The directories ``first`` are searched before ``sys.path``. Nothing is imported.
    """
    top, *rest = name.split(".")
    spec = (PathFinder.find_spec(top, [*first, *sys.path]) or find_spec(top)) if top else None
    while spec is not None:
        yield spec
        locations = spec.submodule_search_locations
        # Iterating over a namespace package's locations would search sys.path again.
        paths = list(getattr(locations, "_path", locations) or ())
        spec = PathFinder.find_spec(rest.pop(0), paths) if rest else None


class LeadingImports:
    """The library imports and constant ``os.environ`` assignments at the top of a script, in order.

    Imports of the project's own modules are followed, but never run. Each statement must be executed
    before the next one is requested, because it can change how modules are found.

    Attributes:
        assignments: How often the rest of these files sets each key, as it would an environment variable.
    """

    def __init__(self) -> None:
        self.assignments: Counter[str] = Counter()
        self._sources: dict[Path, bytes] = {}

    def read_script(self, path: str, package: str = "") -> Statements:
        if (file := Path(path).absolute()) in self._sources:
            return True
        try:
            self._sources[file] = file.read_bytes()
            tree = ast.parse(self._sources[file])
            self.assignments.update(_list_assigned_keys(tree))
            for node in tree.body:
                if not (yield from self._read_statement(node, package)):
                    return False
        except (OSError, SyntaxError, ValueError, ImportError):
            return False  # The worker shows the error.
        return True

    def read_module(self, name: str) -> Statements:
        """Read a module and its packages, even if they are installed."""
        parts = name.split(".")
        for depth, spec in enumerate(find_module(name), 1):
            package = ".".join(parts[: depth - (spec.submodule_search_locations is None)])
            if spec.origin and not (yield from self.read_script(spec.origin, package)):
                return False
        return True

    def is_outdated(self) -> bool:
        """Return whether a file has been edited since it was read."""
        with contextlib.suppress(OSError):
            return any(file.read_bytes() != source for file, source in self._sources.items())
        return True

    def _read_statement(self, node: ast.stmt, package: str) -> Statements:
        match node:
            case ast.Import(names=names):
                imports = {alias.name: f"import {alias.name}" for alias in names}
            case ast.ImportFrom(module=module, names=names, level=level):
                base = resolve_name("." * level + (module or ""), package)
                if not level and _is_library(base):
                    yield ast.unparse(node)
                    return True
                imports = {f"{base}.{alias.name}": "" for alias in names}
            case _ if _sets_constant_variable(node):
                self.assignments.subtract(_list_assigned_keys(node))
                yield ast.unparse(node)
                return True
            case _:
                return _has_no_effect(node)
        for name, statement in imports.items():
            if statement and _is_library(name):
                yield statement
            elif not (yield from self.read_module(name)):
                return False
        return True


def _is_library(name: str) -> bool:
    """Raise ``ImportError`` if the module does not exist."""
    top = name.partition(".")[0]
    if top == "shoal" or (top in sys.modules and top in sys.stdlib_module_names):
        return True
    if (spec := find_spec(top)) is None:
        raise ImportError(name)
    place = spec.origin or next(iter(spec.submodule_search_locations or ()), "")
    return is_library_file(name, place)


def is_library_file(name: str, place: str) -> bool:
    """Return whether a module at this place is installed, and not one of the script's own."""
    if name.partition(".")[0] in _KNOWN_LIBRARIES:
        return True
    is_standard = not os.path.isabs(place) or place.startswith(sysconfig.get_path("stdlib"))
    return is_standard or not {"site-packages", "dist-packages"}.isdisjoint(Path(place).parts)


def _sets_constant_variable(node: ast.stmt) -> bool:
    match node:
        case ast.Assign([ast.Subscript(owner, ast.Constant(str()))], ast.Constant(str())):
            return ast.unparse(owner) == "os.environ"
        case ast.Expr(ast.Call(function, [ast.Constant(str()), ast.Constant(str())], [])):
            return ast.unparse(function) == "os.environ.setdefault"
        case _:
            return False


def _list_assigned_keys(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case (
                ast.Subscript(slice=ast.Constant(str(key)), ctx=ast.Store() | ast.Del())
                | ast.Call(ast.Attribute(attr="setdefault" | "pop"), [ast.Constant(str(key)), *_])
                | ast.keyword(str(key))
            ):
                yield key
            case ast.Dict(keys):
                yield from (str(each.value) for each in keys if isinstance(each, ast.Constant))
            case _:
                pass


def _has_no_effect(node: ast.stmt) -> bool:
    """Recognize docstrings, constants, plain functions and imports for type checkers."""
    match node:
        case ast.If(test, orelse=[]):
            return ast.unparse(test) in ("TYPE_CHECKING", "typing.TYPE_CHECKING")
        case ast.FunctionDef(args=evaluated, decorator_list=[]):
            pass
        case ast.Expr(evaluated) | ast.Assign([ast.Name()], evaluated):
            pass
        case _:
            return False
    return not any(isinstance(part, ast.Call) for part in ast.walk(evaluated))
