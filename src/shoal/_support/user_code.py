"""Import a user's code by reference, and report its exceptions in one line with their location."""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import inspect
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType

from shoal._support.config import suggest
from shoal.errors import ShoalError, UsageError

_SHOAL_ROOT = Path(__file__).resolve().parents[1]


def load_callable(reference: str, base: Path | None, what: str) -> Callable[..., object]:
    """Import ``package.module:name``, or ``file.py:name`` from ``base``. Errors call it ``what``."""
    where, _, name = reference.rpartition(":")
    module = (
        _file_module((base or Path()) / where, what)
        if where.endswith(".py")
        else _module(reference, where, what)
    )
    factory = getattr(module, name, None)
    if not callable(factory):
        have = [n for n, v in vars(module).items() if inspect.isfunction(v) or inspect.isclass(v)]
        hint = suggest(name, have) if have else "It defines no functions."
        raise UsageError(
            f"{where} has no {'class' if name[:1].isupper() else 'function'} {name!r}. {hint}"
        )
    return factory


def relocate_reference(reference: str, base: Path | None, folder: Path | None = None) -> str:
    """Make a reference's file, which is relative to ``base``, relative to ``folder`` or absolute."""
    where, _, name = reference.rpartition(":")
    if not where.endswith(".py"):
        return reference
    path = (base or Path()) / where
    return f"{path.resolve() if folder is None else os.path.relpath(path, folder)}:{name}"


def _module(reference: str, where: str, what: str) -> ModuleType:
    try:
        # ImportError gets its own advice below.
        with wrap_user_errors(f"{what} {where!r}", but=ImportError):
            return importlib.import_module(where)
    except ImportError as error:
        raise UsageError(
            f"Cannot load the {what} {reference!r}: the module {where!r} cannot be imported "
            f"({error}). Install it, set PYTHONPATH, or use file.py:function."
        ) from error


def _file_module(path: Path, what: str) -> ModuleType:
    path = path.resolve()
    if not path.is_file():
        raise UsageError(
            f"Cannot load the {what} {path}: no such file. Paths are relative to the TOML file."
        )
    # Import each file once, under a name that cannot collide with a package.
    name = f"shoal_workload_{path.stem}_{hashlib.sha256(str(path).encode()).hexdigest()[:12]}"
    if name in sys.modules:
        return sys.modules[name]
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    if str(path.parent) not in sys.path:
        # Make sibling modules importable, as when the file runs as a script.
        sys.path.insert(0, str(path.parent))
    try:
        with wrap_user_errors(f"{what} {path.name!r}"):
            spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module


@contextlib.contextmanager
def wrap_user_errors(what: str, *, but: type[Exception] = ShoalError) -> Iterator[None]:
    """Wrap exceptions in a ``UsageError`` that names ``what``.

    shoal's own errors and those of type ``but`` pass through.
    """
    try:
        yield
    except (ShoalError, but):
        raise
    except Exception as error:
        message = " ".join(str(error).split())
        kind = type(error).__name__
        raise UsageError(
            f"{what} raised {kind}{f' ({message})' if message else ''}{_locate(error)}."
        ) from error


def _locate(error: Exception) -> str:
    """Locate the innermost frame in the user's code, if any."""
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        path = Path(frame.filename)
        library = "site-packages" in path.parts or frame.filename.startswith("<")
        if not library and _SHOAL_ROOT not in path.resolve().parents:
            return f" at {path.name}, line {frame.lineno}"
    return ""
