"""Entry point of a lighthouse process. Run by path, with the options of ``torchft_lighthouse``.

Loading only torchft's compiled extension takes about 10 ms, while importing the package also
imports torch and takes seconds. The normal import is the fallback.
"""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from types import ModuleType

HERE = Path(__file__).parent
# Keep this file's directory from shadowing other modules.
sys.path.pop(0)


def load(name: str, path: Path) -> ModuleType:
    """Import a source or extension module from a file."""
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def find_lighthouse_main() -> Callable[[], object]:
    """Return the lighthouse's main function, which reads the process's arguments."""
    package = importlib.util.find_spec("torchft")
    for directory in (package.submodule_search_locations or []) if package else []:
        for suffix in EXTENSION_SUFFIXES:
            path = Path(directory) / f"_torchft{suffix}"
            if path.exists():
                return load("_torchft", path).lighthouse_main
    return importlib.import_module("torchft._torchft").lighthouse_main


def main() -> None:
    load("worker_main", HERE / "worker_main.py").die_with_parent()
    find_lighthouse_main()()


if __name__ == "__main__":
    main()
