"""Describe a workload's code as text, for hashing into its fingerprint.

The user's code is described by its source, shoal's by an explicit version, and installed packages
by name. Upgrading a library or Python therefore does not invalidate a study.

``fingerprint_v1.json`` holds the text that stands for version 1 of each of shoal's components.
Trial addresses depend on it, so never edit it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import dis
import enum
import hashlib
import inspect
import io
import json
import sys
import tokenize
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from importlib import resources
from pathlib import Path
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, cast

import numpy as np
from torch import Tensor

from shoal._support.classes import is_routine
from shoal._support.tensors import byte_view
from shoal._support.torch_internals import LossBase
from shoal.study.workloads import generated_methods
from shoal.study.workloads.generated_methods import ClassWithoutSlots, GeneratedCode
from shoal.study.workloads.metrics import SetMetric, WeightedMean, is_torchmetric

_DOCSTRINGS = {
    (before, tokenize.STRING, tokenize.NEWLINE)
    for before in (tokenize.NEWLINE, tokenize.INDENT, tokenize.DEDENT)
}


@dataclass(frozen=True)
class _Component:
    """A versioned function or class of shoal."""

    name: str
    version: int
    settings: Mapping[str, object] = field(default_factory=dict[str, object])


def versioned[Code](name: str, *, version: int, **settings: object) -> Callable[[Code], Code]:
    """Identify a function or class of shoal in fingerprints by name, version and settings.

    When a change alters its results, raise its version and that of every component that calls it.
    Studies started with the earlier version then refuse to resume.
    """

    def decorate(code: Code) -> Code:
        cast(Any, code)._shoal_component = _Component(name, version, settings)
        return code

    return decorate


def describe_code(code: object, *, by_source: bool = False, as_generated: bool = False) -> str:
    """Describe a callable and the values, functions and classes that it uses.

    The description follows closures, globals in the user's modules, ``functools.partial``
    arguments, instance attributes and config objects. It omits comments, docstrings and blank lines.
    Code without readable source is described by its name.

    With ``by_source``, installed code is described by its source and config objects are skipped.
    With ``as_generated``, the methods that Python adds to a class count as this interpreter has made them.
    """
    walker = _CodeWalker(by_source, as_generated)
    lines = list(walker.describe(code))
    # A queue instead of recursion: call chains in a project can be arbitrarily deep.
    while walker.pending:
        lines += walker.describe(walker.pending.popleft())
    return "\n".join(lines)


class _CodeWalker:
    def __init__(self, by_source: bool, as_generated: bool) -> None:
        self.pending: deque[object] = deque()
        self._by_source = by_source
        self._as_generated = as_generated
        self._seen: set[int | str] = set()
        self._configs: list[object] = []

    def describe(self, code: object) -> Iterator[str]:
        """Describe one callable and its values, and queue the code that it uses."""
        self._seen.add(_identity(code))
        if component := _component_of(code):
            yield from self._describe_component(component)
        elif isinstance(code, GeneratedCode):
            yield code.line
        elif isinstance(code, ClassWithoutSlots):
            yield from self.describe(code.kind)
        elif isinstance(code, partial):
            bound = cast("partial[Any]", code)
            yield from self.describe(bound.func)
            yield from self._describe_values({**_numbered(bound.args), **bound.keywords})
        elif isinstance(code, SetMetric | WeightedMean):
            yield from self._describe_values(vars(code))
        elif (source := _read_source(code)) is None:
            yield from self._describe_without_source(code)
        elif not self._by_source and _is_library_code(code):
            # The package, not the module: libraries move code between private modules.
            yield f"{_package_of(code)}.{getattr(code, '__qualname__', '')}"
            if inspect.isfunction(code) and _package_of(code) != "torch":
                yield from self._describe_values(_closure_of(code))
        else:
            yield from _strip_comments(source)
            if _package_of(code) != "torch":
                yield from self._describe_values(_used_by(code, as_generated=self._as_generated))
            if not self._by_source:
                yield from self._describe_values(_bound_to(code))

    def _describe_component(self, component: _Component) -> Iterator[str]:
        values = dict(component.settings)
        if component.version == 1 and (frozen := _load_v1().get(component.name)):
            yield frozen["text"]
            values |= frozen["constants"] | {name: _Component(name, 1) for name in frozen["uses"]}
        else:
            yield f"shoal.{component.name} version {component.version}"
        yield from self._describe_values(values)

    def _describe_without_source(self, code: object) -> Iterator[str]:
        """Describe a function or class by name, and an instance by class and attributes."""
        named = code if is_routine(code) or inspect.isclass(code) else type(code)
        if named is code or _package_of(named) == "torch":
            yield f"{named.__module__}.{getattr(named, '__qualname__', '')}"
        else:
            yield from self.describe(named)
        if named is not code:
            attributes: dict[str, object] = dict(getattr(code, "__dict__", {}))
            buffers = cast("Mapping[str, object]", attributes.get("_buffers", {}))
            yield from self._describe_values({**attributes, **buffers})

    def _describe_values(self, values: Mapping[str, object]) -> Iterator[str]:
        """Skip arbitrary objects: their repr may contain an address that differs per process."""
        for name in sorted(values):
            value = values[name]
            if isinstance(value, int | float | str | None):
                yield f"{name} = {value!r}"
            elif isinstance(value, Tensor):
                raw = byte_view(value.cpu()).numpy().data
                digest = hashlib.sha256(raw).hexdigest()
                yield f"{name} = {value.dtype} {tuple(value.shape)} {digest}"
            elif _identity(value) in self._seen:
                continue
            elif _is_code(value):
                yield f"{name} ="
                self._seen.add(_identity(value))
                self.pending.append(value)
            elif (entries := _entries(value)) is not None:
                self._seen.add(id(value))
                yield f"{name} holds"
                yield from self._describe_values(entries)
            elif not self._by_source and (entries := _config_entries(value)) is not None:
                self._seen.add(id(value))
                self._configs.append(entries)  # Keep them alive, so that no id is reused.
                yield f"{name} has"
                yield from self._describe_values(entries)


@cache
def _load_v1() -> dict[str, Any]:
    file = resources.files("shoal.study.workloads") / "fingerprint_v1.json"
    return json.loads(file.read_text(encoding="utf-8"))


def _component_of(code: object) -> _Component | None:
    if isinstance(code, _Component):
        return code
    # A user's subclass or functools.wraps wrapper must not inherit the version.
    if (inspect.isfunction(code) or inspect.isclass(code)) and "__wrapped__" not in vars(code):
        return vars(code).get("_shoal_component")
    return None


def _identity(value: object) -> int | str:
    component = _component_of(value)
    return id(value) if component is None else repr(component)


def _read_source(code: Any) -> str | None:
    try:
        # getsource looks through functools.wraps, and would find shoal's current source.
        if (component := _component_of(inspect.unwrap(code))) and component.name in _load_v1():
            return _load_v1()[component.name]["text"]
        if inspect.isclass(code) and _package_of(code) in ("torch", "shoal"):
            return _read_library_class(code)
        return inspect.cleandoc(inspect.getsource(code))
    except (OSError, TypeError):
        return None


@cache
def _read_library_class(code: type) -> str:
    """To find a class, ``getsource`` parses its whole module."""
    return inspect.cleandoc(inspect.getsource(code))


def _package_of(code: object) -> str:
    return str(getattr(code, "__module__", "")).partition(".")[0]


def _is_library_module(name: str) -> bool:
    top, file = name.partition(".")[0], getattr(sys.modules.get(name), "__file__", None)
    return top == "shoal" or bool({"site-packages", "dist-packages"} & set(Path(file or "").parts))


def _is_library_code(code: object) -> bool:
    module = str(getattr(code, "__module__", ""))
    # functools.wraps copies __module__, so also look at where the wrapper was defined.
    modules = {module, getattr(code, "__globals__", {}).get("__name__", module)}
    return all(map(_is_library_module, modules)) and not _defines_workloads(_package_of(code))


def _defines_workloads(package: str) -> bool:
    """Detect the user's own project, installed with pip, by its use of shoal's workload API."""
    api = ["shoal", "shoal.study", "shoal.study.workloads.workload"]
    return package not in ("shoal", "torch") and any(
        vars(value).get("__name__" if type(value) is ModuleType else "__module__") in api
        for name, module in list(sys.modules.items())
        if name.partition(".")[0] == package
        for value in list(getattr(module, "__dict__", {}).values())
        if type(value) is ModuleType or type(value) is type
    )


def _closure_of(function: FunctionType) -> dict[str, object]:
    values: dict[str, object] = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        # The cell of a variable that was never assigned is empty.
        with contextlib.suppress(ValueError):
            values[name] = cell.cell_contents
    return values


def _strip_comments(text: str) -> list[str]:
    """Return the lines of source without comments, docstrings and blank lines."""
    lines = text.splitlines()
    try:
        tokens = list(tokenize.generate_tokens(io.StringIO(text).readline))
    except (tokenize.TokenError, SyntaxError):  # A lambda's line may be an incomplete statement.
        return [line.rstrip() for line in lines]
    prose = [token for token in tokens if token.type == tokenize.COMMENT]
    code = [token for token in tokens if token.type not in (tokenize.COMMENT, tokenize.NL)]
    for before, token, after in zip(code, code[1:], code[2:], strict=False):
        if (before.type, token.type, after.type) in _DOCSTRINGS:
            prose.append(token)
    for token in prose:
        (first, start), (last, end) = token.start, token.end
        rest = lines[last - 1][end:]
        lines[first - 1 : last] = [
            lines[first - 1][:start] + (rest if first == last else ""),
            *[""] * (last - first),
        ]
    return [line.rstrip() for line in lines if line.strip()]


def _used_by(thing: object, *, as_generated: bool) -> dict[str, object]:
    """Collect the closure values, globals and base classes that a function or class uses."""
    module = getattr(thing, "__module__", None) or ""
    found: dict[str, object] = {}
    parts: list[object] = [thing]
    if inspect.isclass(thing):
        parts = (
            list(vars(thing).values()) if as_generated else generated_methods.list_members(thing)
        )
        found = {base.__name__: base for base in thing.__mro__[1:] if _is_user_code(base, module)}
    for part in parts:
        function = getattr(part, "__func__", getattr(part, "fget", part))
        if not inspect.isfunction(function):
            continue
        names = _names(function.__code__)
        around = _imported_by(function.__code__, module) | function.__globals__
        found |= _resolve_names(names, around, module)
        if as_generated or not generated_methods.is_generated(function):
            found |= _closure_of(function)
    if inspect.isclass(thing) and not as_generated:
        found |= generated_methods.describe_closures(thing)
    return found


def _resolve_names(
    names: set[str], namespace: Mapping[str, object], module: str, within: tuple[str, ...] = ()
) -> dict[str, object]:
    """Resolve names in a namespace and, recursively, in the user's modules that it holds."""
    found: dict[str, object] = {}
    for name in names & namespace.keys():
        value = namespace[name]
        if name.startswith("__"):
            continue
        if inspect.ismodule(value):
            other = value.__name__
            if other not in within and _is_user_code(value, module):
                inner = _resolve_names(names, vars(value), other, (*within, other))
                found |= {f"{name}.{key}": entry for key, entry in inner.items()}
        elif not (inspect.isfunction(value) or inspect.isclass(value)) or _is_user_code(
            value, module
        ):
            found[name] = value
    return found


def _imported_by(code: CodeType, module: str) -> dict[str, object]:
    """Find the modules that a function imports in its body."""
    found: dict[str, object] = {}
    for inner in filter(inspect.iscode, code.co_consts):
        found |= _imported_by(inner, module)
    package = module.rpartition(".")[0]
    for instruction in dis.get_instructions(code):
        if instruction.opname == "IMPORT_NAME":
            name = str(instruction.argval)
            for place in (f"{package}.{name}", name):
                if place in sys.modules:
                    found[name] = sys.modules[place]
    return found


def _is_user_code(thing: object, module: str) -> bool:
    """Return whether ``thing`` is defined in ``module`` or in another of the user's files."""
    held = thing.__name__ if inspect.ismodule(thing) else getattr(thing, "__module__", None)
    name = str(held or "")
    if name == module:
        return True
    top, file = name.partition(".")[0], getattr(sys.modules.get(name), "__file__", None)
    return not (file is None or top in sys.stdlib_module_names or _is_library_module(name))


def _names(code: CodeType) -> set[str]:
    """Collect the names that code and its nested functions look up."""
    inner = [constant for constant in code.co_consts if inspect.iscode(constant)]
    return set(code.co_names).union(*map(_names, inner))


def _is_code(value: object) -> bool:
    return (
        inspect.isfunction(value)
        or inspect.isclass(value)
        or isinstance(value, partial | _Component | GeneratedCode | ClassWithoutSlots)
    )


def _entries(value: object) -> Mapping[str, object] | None:
    if isinstance(value, dict):
        named = cast("Mapping[object, object]", value)
        return {str(key): entry for key, entry in named.items()}
    if isinstance(value, list | tuple):
        return _numbered(cast("Sequence[object]", value))
    return None


def _config_entries(value: Any) -> Mapping[str, object] | None:
    """Return the settings of a config object, or None for any other object."""
    kind = type(value)
    if isinstance(value, enum.Enum):
        return {"name": value.name, "value": value.value}
    if isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
        return {"bytes": hashlib.sha256(value.tobytes()).hexdigest()}
    if isinstance(value, Mapping) and _package_of(kind) != "os":
        return {str(key): entry for key, entry in value.items()}
    if is_torchmetric(value):
        names = [*inspect.signature(kind.__init__).parameters, "op"]
        return {"class": kind.__name__} | {name: getattr(value, name, None) for name in names}
    if to_dict := getattr(kind, "to_diff_dict", None):  # A Hugging Face config.
        return {k: v for k, v in to_dict(value).items() if not k.endswith("_version")}
    own = {"class": kind} if _is_user_code(kind, "__main__") else {}
    if dataclasses.is_dataclass(value):
        return own | {f.name: getattr(value, f.name, None) for f in dataclasses.fields(value)}
    # Datasets count by their samples. Their attributes include paths and caches.
    is_plain = own and not hasattr(kind, "__len__")
    if is_plain or isinstance(value, Namespace | SimpleNamespace | LossBase):
        attributes = getattr(value, "__dict__", {})
        public = {k: v for k, v in attributes.items() if not k.startswith("_")}
        return own | public | attributes.get("_buffers", {})
    return None


def _bound_to(code: Any) -> dict[str, object]:
    """Collect a method's object or a function's defaults, which may come from a config."""
    if inspect.ismethod(code):
        return {"self": code.__self__}
    function = vars(code).get("__init__") if inspect.isclass(code) else code
    if not inspect.isfunction(function):
        return {}
    return _numbered(function.__defaults__ or ()) | (function.__kwdefaults__ or {})


def _numbered(values: Sequence[object]) -> dict[str, object]:
    return {str(number): value for number, value in enumerate(values)}
