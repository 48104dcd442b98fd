"""Save and load the checkpoint of a search.

Each file is named after its owner's claim number, so it has a single writer.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from shoal._support.fs import atomic_path

FORMAT = 1
_SUFFIX = ".safetensors"


@dataclass(frozen=True, kw_only=True)
class SearchCheckpoint:
    """A search's state. ``segment`` is the writer's claim number and ``facts`` is JSON."""

    segment: int
    facts: Mapping[str, object]
    tensors: Mapping[str, Tensor]


def save_checkpoint(directory: Path, paused: SearchCheckpoint) -> Path:
    """Write a checkpoint atomically, then delete older ones. They survive a failed write."""
    path = directory / f"{paused.segment}{_SUFFIX}"
    metadata = {"format": str(FORMAT), "facts": json.dumps(paused.facts)}
    tensors = {name: tensor.contiguous() for name, tensor in paused.tensors.items()}
    # The file format requires at least one tensor.
    tensors["_"] = torch.zeros(0)
    try:
        with atomic_path(path) as temporary:
            save_file(tensors, temporary, metadata=metadata)
    except SafetensorError as error:
        raise OSError(f"{path}: {error}") from error
    for number, other in _files(directory):
        if number < paused.segment:
            with contextlib.suppress(OSError):
                other.unlink()
    return path


def load_checkpoint(directory: Path) -> SearchCheckpoint | None:
    """Load the newest readable checkpoint, if any. Corrupt files are skipped."""
    for number, path in sorted(_files(directory), reverse=True):
        try:
            with safe_open(path, framework="pt") as file:
                metadata = file.metadata()
                if metadata.get("format") != str(FORMAT):
                    continue
                facts = json.loads(metadata["facts"])
                tensors = {name: file.get_tensor(name) for name in file.keys() if name != "_"}  # noqa: SIM118
        except (OSError, SafetensorError, ValueError, KeyError):
            continue
        return SearchCheckpoint(segment=number, facts=facts, tensors=tensors)
    return None


def delete_checkpoints(directory: Path) -> None:
    """Delete the checkpoints of a finished search, including partial ones of killed runners."""
    for path in directory.glob(f"*{_SUFFIX}*"):
        with contextlib.suppress(OSError):
            path.unlink()


def _files(directory: Path) -> list[tuple[int, Path]]:
    found = []
    for path in directory.glob(f"*{_SUFFIX}"):
        if path.stem.isdecimal():
            found.append((int(path.stem), path))
    return found
