"""Load a workload by built-in name, ``package.module:function`` or ``file.py:function``."""

from __future__ import annotations

import hashlib
import importlib
import importlib.util
import inspect
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from types import ModuleType

from shoal._support.config import suggest
from shoal.errors import UsageError
from shoal.workloads.study_registry import REGISTRY, registered_factory
from shoal.workloads.study_workload import (
    Workload,
)
from shoal.workloads.user_errors import wrap_user_errors


def load_workload(
    reference: str,
    parameters: Mapping[str, object] | None = None,
    *,
    base: Path | None = None,
) -> Workload:
    """Create a workload and load its data.

    Args:
        reference: A built-in name, ``package.module:function`` or ``path/file.py:function``. A file
            may import its sibling modules.
        parameters: Keyword arguments for the function.
        base: Directory for a relative path. Defaults to the working directory.

    Raises:
        UsageError: The reference or arguments are invalid, or the result is not a ``Workload``.
    """
    given = dict(parameters or {})
    if ":" in reference:
        factory, preset = _users_factory(reference, base or Path.cwd()), {}
    elif reference in REGISTRY:
        factory, preset = registered_factory(reference)
    else:
        hint = suggest(reference, sorted(REGISTRY))
        raise UsageError(
            f"Unknown workload {reference!r}. {hint} Refer to your own as package.module:function "
            "or file.py:function."
        )
    _check_arguments(reference, factory, {**preset, **given})
    with wrap_user_errors(f"workload {reference!r}"):
        workload = factory(**{**preset, **given})
    if not isinstance(workload, Workload):
        raise UsageError(
            f"The workload function {reference!r} returned {type(workload).__name__}. It must "
            "return a shoal.study.Workload."
        )
    return workload


def _users_factory(reference: str, base: Path) -> Callable[..., object]:
    where, _, name = reference.rpartition(":")
    module = _file_module(base / where) if where.endswith(".py") else _module(reference, where)
    factory = getattr(module, name, None)
    if not callable(factory):
        have = [n for n, v in vars(module).items() if inspect.isfunction(v)]
        hint = suggest(name, have) if have else "It defines no functions."
        raise UsageError(f"{where} has no function {name!r}. {hint}")
    return factory


def _module(reference: str, where: str) -> ModuleType:
    try:
        # ImportError gets its own advice below.
        with wrap_user_errors(f"workload {where!r}", but=ImportError):
            return importlib.import_module(where)
    except ImportError as error:
        raise UsageError(
            f"Cannot load the workload {reference!r}: the module {where!r} cannot be imported "
            f"({error}). Install it, set PYTHONPATH, or use file.py:function."
        ) from error


def _file_module(path: Path) -> ModuleType:
    path = path.resolve()
    if not path.is_file():
        raise UsageError(
            f"Cannot load the workload {path}: no such file. Paths are relative to the study's "
            "TOML file."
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
        with wrap_user_errors(f"workload {path.name!r}"):
            spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module


def _check_arguments(
    reference: str, factory: Callable[..., object], given: Mapping[str, object]
) -> None:
    signature = inspect.signature(factory)
    try:
        signature.bind(**given)
    except TypeError as error:
        takes = ", ".join(signature.parameters) or "nothing"
        raise UsageError(
            f"Invalid workload_parameters {dict(given)}: {reference} takes {takes} ({error})."
        ) from error
