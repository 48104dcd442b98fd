"""Import a package's public names on first use."""

import ast
import sys
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path


def export_lazily(
    package: str,
) -> tuple[Callable[[str], object], Callable[[], list[str]], list[str]]:
    """Return ``__getattr__``, ``__dir__`` and ``__all__`` for a package.

    Its public names are those that its ``__init__.py`` imports under ``if TYPE_CHECKING:``. Type checkers
    and the running program thus read the same list.
    """
    namespace = vars(sys.modules[package])
    body = ast.parse(Path(namespace["__file__"]).read_bytes()).body
    block = next(node for node in body if isinstance(node, ast.If))
    imports = [node for node in block.body if isinstance(node, ast.ImportFrom)]
    sources = {alias.name: str(node.module) for node in imports for alias in node.names}

    def get(name: str) -> object:
        source = sources.get(name, package)
        if source != package:
            namespace[name] = getattr(import_module(source), name)
            return namespace[name]
        if name.isidentifier() and not name.startswith("_") and find_spec(f"{package}.{name}"):
            return import_module(f"{package}.{name}")
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return get, lambda: sorted({*namespace, *sources}), sorted(sources)
