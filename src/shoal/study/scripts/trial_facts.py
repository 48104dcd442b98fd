"""What every kind of trial finds out about its script, from inside its process."""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

_DIVERGED_FACTOR = 10


def measure_weights(model: torch.nn.Module) -> list[float]:
    weights = [p.detach() for p in model.parameters() if p.is_floating_point()]
    return [float(torch.linalg.vector_norm(p, dtype=torch.float64)) for p in weights]


def has_diverged(model: torch.nn.Module, first_loss: float | None, last_loss: float | None) -> bool:
    """Whether the weights are not finite, or the last loss is over ten times the first."""
    limit = _DIVERGED_FACTOR * abs(first_loss or math.inf)
    is_finite = all(map(math.isfinite, measure_weights(model)))
    return not is_finite or (last_loss is not None and last_loss > limit)


def count_trained_bytes(model: torch.nn.Module) -> int:
    return sum(p.nbytes for p in model.parameters() if p.requires_grad)


def describe_process(
    model: torch.nn.Module, directory: Path, environment: Mapping[str, str]
) -> dict[str, Any]:
    """Return the facts that do not depend on the loop. ``environment`` is from before the script."""
    libraries, files = _list_modules(directory)
    parameters = [p for p in model.parameters() if p.requires_grad]
    return {
        "gradient_bytes": count_trained_bytes(model),
        "largest_tensor_bytes": max((p.nbytes for p in parameters), default=0),
        "gpus": torch.cuda.device_count() if any(p.is_cuda for p in parameters) else 0,
        "files": files,
        "libraries": libraries,
        "environment": {k: v for k, v in os.environ.items() if environment.get(k) != v},
    }


def _list_modules(directory: Path) -> tuple[list[str], list[str]]:
    """Return the names of the imported libraries, and the files of the user's own modules."""
    libraries: list[str] = []
    files: set[str] = set()
    roots = tuple(
        f"{root}{os.sep}" for root in (Path(os.__file__).parent, Path(__file__).parents[2])
    )
    for name, module in list(sys.modules.items()):
        # Lazy modules import something for any attribute that they lack.
        file = getattr(module, "__dict__", {}).get("__file__")
        if not isinstance(file, str) or name.rpartition(".")[2] == "__main__":
            continue
        if file.startswith(roots) or f"-packages{os.sep}" in file:
            libraries.append(name)
        elif file.startswith(f"{directory}{os.sep}") and file.endswith(".py"):
            files.add(os.path.relpath(file, directory))
    return libraries, sorted(files)
