"""Store large frozen parameters once per run.

Each one is a file of raw bytes in native order, ``frozen-SHA256``, which checkpoints share through
hard links. Every checkpoint directory is therefore complete, and can be copied or deleted alone.
"""

from __future__ import annotations

import copy
import hashlib
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from shoal._support.dtensors import is_sharded, local_part
from shoal._support.trees import list_tensors, read_bytes, tensor_sha256
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.fleet.state.staging import StagingBuffers, StagingFile

MIN_BYTES = 2**16
"""Smaller parameters are not worth a file each."""
PREFIX = "frozen-"


def list_frozen(model: nn.Module, registered_as: str = "") -> list[str]:
    """Name the parameters to store separately: by state key, or ``NAME..KEY`` in a registered module."""
    return [
        f"{registered_as}..{name}" if registered_as else name
        for name, value in model.state_dict(keep_vars=True).items()
        if _is_plain_parameter(value) and not value.requires_grad
        if value.layout == torch.strided and local_part(value).nbytes >= MIN_BYTES
    ]


def _is_plain_parameter(value: object) -> bool:
    if is_sharded(value):
        return isinstance(value, nn.Parameter) and type(local_part(value)) is Tensor
    return type(value) is nn.Parameter


def read_frozen(tree: Mapping[str, Any]) -> dict[str, Any]:
    """Return a state's frozen parameters, by the names of :func:`list_frozen`."""
    places = {name: name.rpartition("..") for name in tree.get("frozen", ())}
    return {n: (tree["extra"][o] if o else tree["model"])[key] for n, (o, _, key) in places.items()}


def replace_frozen(tree: Mapping[str, Any], values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a state with other ``values`` for frozen parameters. ``tree`` does not change."""
    result = dict(tree)
    for name, value in values.items():
        owner, _, key = name.rpartition("..")
        if owner:
            result["extra"] = {**result["extra"], owner: copy.copy(result["extra"][owner])}
        elif result["model"] is tree["model"]:
            result["model"] = dict(tree["model"])
        (result["extra"][owner] if owner else result["model"])[key] = value
    return result


def copy_snapshot(
    tree: dict[str, Any],
    *,
    share_frozen: bool,
    staging: StagingBuffers | StagingFile | None = None,
    open_file: Callable[[list[Tensor]], StagingFile | None] = lambda tensors: None,
) -> dict[str, Any]:
    """Copy a state to host memory, except for its frozen parameters with ``share_frozen``.

    Without ``staging``, the copy goes to the file that ``open_file`` returns for its tensors, if any.
    """
    shared = read_frozen(tree) if share_frozen else {}
    rest = replace_frozen(tree, dict.fromkeys(shared))
    staging = staging or open_file(list_tensors(rest)) or StagingBuffers()
    return replace_frozen(copy_to_host(rest, copy=staging.copy), shared)


@dataclass(frozen=True, eq=False)
class FrozenTensor:
    """A live parameter and the checksum that it had at the checkpoint's step."""

    tensor: Tensor
    sha256: str

    @classmethod
    def from_tensor(cls, tensor: Tensor) -> FrozenTensor:
        # Version counters would miss writes through `.data`, as in most moving averages.
        return cls(tensor, tensor_sha256(tensor))

    def store(self, directory: Path, earlier: Iterable[Path]) -> dict[str, Any]:
        """Link an intact file of an ``earlier`` checkpoint or write a new one, and describe it."""
        path = directory / f"{PREFIX}{self.sha256}"
        for source in (checkpoint / path.name for checkpoint in earlier):
            with suppress(OSError):  # some file systems have no hard links
                if not path.exists() and file_sha256(source) == self.sha256:
                    os.link(source, path)
        if not path.exists():
            path.write_bytes(read_bytes(self.tensor))
            if file_sha256(path) != self.sha256:
                raise ValueError("a frozen parameter changed while it was written")
        dtype = str(self.tensor.dtype).removeprefix("torch.")
        return {"tensor": path.name, "dtype": dtype, "shape": list(self.tensor.shape)}


def file_sha256(path: Path, pause: Callable[[], None] = lambda: None) -> str:
    digest, block = hashlib.sha256(), memoryview(bytearray(2**20))
    with path.open("rb") as file:
        while size := file.readinto(block):
            digest.update(block[:size])
            pause()
    return digest.hexdigest()
