"""Reduce the files that a scenario wrote to numbers that runs can be compared by."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file

from shoal.check.digests import leaves, sketch
from shoal.check.trace import TEXT, Row

_MAX_TEXT_BYTES = 2**24
_WORKER = re.compile(r"(?<![A-Za-z0-9])w(\d+)(?![A-Za-z0-9])")
_NUMBER = re.compile(r"-?\d+\.\d+(?:e[-+]?\d+)?")
_TIME = re.compile("time|second|elapsed|duration|speed|per_sec", re.IGNORECASE)


def sketch_files(paths: Iterable[str]) -> dict[str, Row]:
    """Sketch each file's tensors and fractional numbers, by path and entry.

    A resumed worker has a new name, so a name in a path is replaced, and the newest worker's file counts.
    Integers are left out, because frameworks count their restarts.
    """
    files: dict[str, Row] = {}
    for path in sorted(set(paths), key=lambda path: [*map(int, _WORKER.findall(path))]):
        try:
            content = _read(Path(path))
        except Exception:  # It is gone, or is not what its name says.
            continue
        files[_WORKER.sub("WORKER", path)] = {
            name: sketch(leaf)
            for name, leaf in leaves(content)
            if _is_fractional(leaf) and not _TIME.search(name)
        }
    return files


def _read(path: Path) -> Any:
    if path.suffix == ".safetensors":
        return load_file(path)
    if path.suffix == ".npy":
        return torch.from_numpy(np.load(path))
    with path.open("rb") as file:
        if file.read(2) == b"PK":
            return torch.load(path, map_location="cpu", weights_only=True, mmap=True)
    if path.stat().st_size > _MAX_TEXT_BYTES:
        return {}
    text = path.read_text()
    if path.suffix == ".json":
        return json.loads(text)
    # A resume may write a line again.
    lines = "\n".join(dict.fromkeys(text.splitlines()))
    return {TEXT: torch.tensor([*map(float, _NUMBER.findall(lines))], dtype=torch.float64)}


def _is_fractional(leaf: object) -> bool:
    if isinstance(leaf, torch.Tensor):
        return leaf.is_floating_point() and leaf.numel() > 0
    return isinstance(leaf, Real) and not isinstance(leaf, int)
