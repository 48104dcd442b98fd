"""Find and run the module of ``shoal run -m``: ``python module_main.py package.module [arguments]``."""

from __future__ import annotations

import os
import runpy
import sys
from pathlib import Path

from shoal.launcher.forking.imports import find_module


def find_module_file(name: str, directory: Path | None = None) -> Path | None:
    """Return the file that ``python -m name`` would run in a directory, without importing any package."""
    specs = list(find_module(f"{name}.__main__", os.path.abspath(directory or ".")))
    depth = name.count(".") + 1
    if len(specs) < depth or specs[-1].submodule_search_locations is not None:
        return None
    return Path(origin) if (origin := specs[-1].origin) else None


if __name__ == "__main__":
    sys.path[0] = os.getcwd()
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
