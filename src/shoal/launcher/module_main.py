"""Find and run the module of ``shoal run -m``: ``python module_main.py package.module [arguments]``."""

from __future__ import annotations

import os
import runpy
import sys
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pathlib import Path


def find_module_file(name: str) -> Path | None:
    """Return the file that ``python -m name`` would run, without importing any package."""
    top, *rest = name.split(".")
    if not top:
        return None
    spec = PathFinder.find_spec(top, [os.getcwd(), *sys.path]) or find_spec(top)
    for part in rest:
        spec = spec and _find_child(spec, part)
    if spec is not None and spec.submodule_search_locations is not None:
        spec = _find_child(spec, "__main__")
    return Path(spec.origin) if spec is not None and spec.origin else None


def _find_child(package: ModuleSpec, name: str) -> ModuleSpec | None:
    locations = package.submodule_search_locations
    # Iterating over a namespace package's locations would search sys.path again.
    return PathFinder.find_spec(name, list(getattr(locations, "_path", locations) or ()))


if __name__ == "__main__":
    sys.path[0] = os.getcwd()
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
