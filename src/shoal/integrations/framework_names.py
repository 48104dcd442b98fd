"""Check that a framework has the private names that ``framework_names.toml`` lists for its adapter."""

from __future__ import annotations

import dis
import importlib
import inspect
import tomllib
from functools import cached_property
from importlib.metadata import version
from pathlib import Path

from shoal.errors import UsageError

_FRAMEWORKS = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
TESTED_VERSIONS: dict[str, str] = {name: table["tested"] for name, table in _FRAMEWORKS.items()}


def check_names(framework: str, package: str = "") -> None:
    """Raise ``UsageError`` if the framework, imported as ``package``, lacks a name of the table."""
    package = package or framework
    missing = []
    for place, names in _FRAMEWORKS[framework]["names"].items():
        module, _, kind = place.partition(":")
        try:
            owner = importlib.import_module(f"{package}.{module}")
            owner = getattr(owner, kind) if kind else owner
        except (ImportError, AttributeError):
            missing.append(kind or module)
            continue
        missing += [f"{kind or module}.{name}" for name in names if not _has(owner, name)]
    if missing:
        installed = package.partition(".")[0].replace("_", "-")
        tested = TESTED_VERSIONS[framework]
        raise UsageError(
            f"shoal's adapter needs {', '.join(missing)}, which {installed} {version(installed)} does "
            f"not have. It was tested with {tested}. Run: pip install '{installed}=={tested}.*'"
        )


def _has(owner: object, name: str) -> bool:
    """Whether ``owner`` has the attribute, or a method that assigns it to an instance."""
    if hasattr(owner, name):
        return True
    members = [member for kind in getattr(owner, "__mro__", ()) for member in vars(kind).values()]
    members = [one.func if isinstance(one, cached_property) else one for one in members]
    return any(
        instruction.opname == "STORE_ATTR" and instruction.argval == name
        for method in map(inspect.unwrap, filter(inspect.isfunction, members))
        if name in method.__code__.co_names
        for instruction in dis.get_instructions(method)
    )
