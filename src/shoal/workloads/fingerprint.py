"""The source of a user's functions and classes, as far as it decides what they do."""

from __future__ import annotations

import contextlib
import dis
import hashlib
import inspect
import io
import sys
import tokenize
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import CodeType
from typing import Any, cast

import torch
from torch import Tensor

_DOCSTRINGS = {
    (before, tokenize.STRING, tokenize.NEWLINE)
    for before in (tokenize.NEWLINE, tokenize.INDENT, tokenize.DEDENT)
}


def source_of(thing: object) -> str:
    """Source text of what can be called, and the values, functions and classes that it takes from around it.

    They come from the function around it, from its own module and the user's others, or were given to it
    beforehand (arguments of a ``functools.partial``, attributes of an object). What is installed counts by its
    name alone. Without comments, docstrings and empty lines: those decide nothing. Its name where there is no
    source.
    """
    told = _Told()
    told.about(thing)
    lines: list[str] = []
    while told.waiting:
        lines += _lines(told.waiting.popleft(), told)
    return "\n".join(lines)


class _Told:
    """What was told or will be: code in turn, as a project's functions may use each other deeply."""

    def __init__(self) -> None:
        self.ids: set[int] = set()
        self.waiting: deque[object] = deque()

    def about(self, code: object) -> None:
        """Tell about this too, later."""
        self.ids.add(id(code))
        self.waiting.append(code)


def _lines(thing: object, told: _Told) -> Iterator[str]:
    """About a thing, and about the values that it uses; code that it uses waits for its turn."""
    told.ids.add(id(thing))
    if isinstance(thing, partial):
        bound = cast("partial[Any]", thing)
        yield from _lines(bound.func, told)
        yield from _values({**_numbered(bound.args), **bound.keywords}, told)
        return
    try:
        text = inspect.getsource(thing)  # pyright: ignore[reportArgumentType]
    except (OSError, TypeError):
        yield from _without_source(thing, told)
        return
    yield from _telling(inspect.cleandoc(text))
    if not _is_torchs(thing):
        yield from _values(_used_by(thing), told)


def _without_source(thing: object, told: _Told) -> Iterator[str]:
    """The name of a function or class; an object is its class and attributes."""
    named = thing if inspect.isroutine(thing) or inspect.isclass(thing) else type(thing)
    if named is thing or _is_torchs(named):
        yield f"{named.__module__}.{getattr(named, '__qualname__', '')}"
    else:
        yield from _lines(named, told)
    if named is not thing:
        held: dict[str, object] = dict(getattr(thing, "__dict__", {}))
        buffers = cast("Mapping[str, object]", held.get("_buffers", {}))
        yield from _values({**held, **buffers}, told)


def _is_torchs(thing: object) -> bool:
    return str(getattr(thing, "__module__", "")).partition(".")[0] == "torch"


def _telling(text: str) -> list[str]:
    """The lines of Python source that do something, without what is only said in them."""
    lines = text.splitlines()
    try:
        tokens = list(tokenize.generate_tokens(io.StringIO(text).readline))
    except (tokenize.TokenError, SyntaxError):  # a part of a statement, as a lambda's line may be
        return [line.rstrip() for line in lines]
    said = [token for token in tokens if token.type == tokenize.COMMENT]
    told = [token for token in tokens if token.type not in (tokenize.COMMENT, tokenize.NL)]
    for before, token, after in zip(told, told[1:], told[2:], strict=False):
        # A string that is a statement of its own.
        if (before.type, token.type, after.type) in _DOCSTRINGS:
            said.append(token)
    for token in said:
        (first, start), (last, end) = token.start, token.end
        rest = lines[last - 1][end:]
        lines[first - 1 : last] = [
            lines[first - 1][:start] + (rest if first == last else ""),
            *[""] * (last - first),
        ]
    return [line.rstrip() for line in lines if line.strip()]


def _used_by(thing: object) -> dict[str, object]:
    """What a function, or a class in its methods and bases, takes from around it and the user's files."""
    module = getattr(thing, "__module__", None) or ""
    found: dict[str, object] = {}
    parts: list[object] = [thing]
    if inspect.isclass(thing):
        parts = list(vars(thing).values())
        found = {base.__name__: base for base in thing.__mro__[1:] if _is_near(base, module)}
    for part in parts:
        function = getattr(part, "__func__", getattr(part, "fget", part))
        if not inspect.isfunction(function):
            continue
        names = _names(function.__code__)
        around = _imported_by(function.__code__, module) | function.__globals__
        found |= _looked_up(names, around, module)
        for name, cell in zip(
            function.__code__.co_freevars, function.__closure__ or (), strict=True
        ):
            # Empty where the variable was never set.
            with contextlib.suppress(ValueError):
                found[name] = cell.cell_contents
    return found


def _looked_up(
    names: set[str], namespace: Mapping[str, object], module: str, within: tuple[str, ...] = ()
) -> dict[str, object]:
    """What names stand for in a module; of the user's modules among that, what the names stand for there."""
    found: dict[str, object] = {}
    for name in names & namespace.keys():
        value = namespace[name]
        if name.startswith("__"):
            continue
        if inspect.ismodule(value):
            other = value.__name__
            if other not in within and _is_near(value, module):
                inner = _looked_up(names, vars(value), other, (*within, other))
                found |= {f"{name}.{key}": entry for key, entry in inner.items()}
        elif not (inspect.isfunction(value) or inspect.isclass(value)) or _is_near(value, module):
            found[name] = value
    return found


def _imported_by(code: CodeType, module: str) -> dict[str, object]:
    """Modules that a function imports itself, by the names that it has for them."""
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


def _is_near(thing: object, module: str) -> bool:
    """Whether a function, class or module is of ``module``, or of another file of the user's.

    Those are neither Python's nor shoal's nor installed.
    """
    held = thing.__name__ if inspect.ismodule(thing) else getattr(thing, "__module__", None)
    name = str(held or "")
    if name == module:
        return True
    top, file = name.partition(".")[0], getattr(sys.modules.get(name), "__file__", None)
    if file is None or top == "shoal" or top in sys.stdlib_module_names:
        return False
    return not {"site-packages", "dist-packages"} & set(Path(file).parts)


def _names(code: CodeType) -> set[str]:
    """Names that code looks up, that of functions within it included."""
    inner = [constant for constant in code.co_consts if inspect.iscode(constant)]
    return set(code.co_names).union(*map(_names, inner))


def _values(named: Mapping[str, object], told: _Told) -> Iterator[str]:
    """What says the same in every process: nothing with an address in it."""
    for name in sorted(named):
        value = named[name]
        if isinstance(value, int | float | str | None):
            yield f"{name} = {value!r}"
        elif isinstance(value, Tensor):
            raw = value.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data
            yield f"{name} = {value.dtype} {tuple(value.shape)} {hashlib.sha256(raw).hexdigest()}"
        elif id(value) in told.ids:
            continue
        elif _is_code(value):
            yield f"{name} ="
            told.about(value)
        elif (entries := _entries(value)) is not None:
            told.ids.add(id(value))
            yield f"{name} holds"
            yield from _values(entries, told)


def _is_code(value: object) -> bool:
    return inspect.isfunction(value) or inspect.isclass(value) or isinstance(value, partial)


def _entries(value: object) -> Mapping[str, object] | None:
    """What a list, tuple or dictionary holds; None for anything else."""
    if isinstance(value, dict):
        named = cast("Mapping[object, object]", value)
        return {str(key): entry for key, entry in named.items()}
    if isinstance(value, list | tuple):
        return _numbered(cast("Sequence[object]", value))
    return None


def _numbered(values: Sequence[object]) -> dict[str, object]:
    return {str(number): value for number, value in enumerate(values)}
