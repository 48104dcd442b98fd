"""Store large frozen weights once per run.

Each one is a file of raw bytes in native order, ``frozen-SHA256``, which checkpoints share through
hard links. Every checkpoint directory is therefore complete, and can be copied or deleted alone.

A parameter is copied and hashed for its first checkpoint. Later ones only compare a fingerprint, which its
device computes. Version counters would miss writes through ``.data``, as in most moving averages.
"""

from __future__ import annotations

import copy
import functools
import hashlib
from collections.abc import Container, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from shoal._support.dtensors import is_packed, is_sharded, local_part, pack
from shoal._support.progress import note_progress
from shoal._support.tensors import byte_view, is_dense
from shoal._support.trees import read_bytes, tensor_sha256
from shoal.distributed.transfer.serialization import copy_tensor_to_host, copy_to_host
from shoal.fleet.state.staging import Staging, stage
from shoal.fleet.state.weights import list_added_entries

MIN_BYTES = 2**16
"""Smaller parameters are not worth a file each."""
PREFIX = "frozen-"
_ROW_WORDS = 4093  # a prime, so that the rows do not line up with the tensor's own
_HOST_ROWS = 16  # of a block
_DEVICE_ROWS = 1024  # of a block, at most


def list_frozen(
    model: nn.Module, registered_as: str = "", *, buffers: Container[Tensor] = ()
) -> list[str]:
    """Name the large frozen tensors: by state key, or ``NAME..KEY`` in a registered module.

    They are the frozen parameters, the given ``buffers``, and what a quantized layer adds to the state
    beside its frozen weight, such as scales.
    """
    state = model.state_dict(keep_vars=True)
    large = {name: value for name, value in state.items() if is_large(local_part(value))}
    parameters = {
        name
        for name, value in large.items()
        if isinstance(value, nn.Parameter) and not value.requires_grad
    }
    owners = parameters | {name.rpartition(".")[0] for name in parameters}
    scales = {
        name for name in list_added_entries(model, state) if name.rpartition(".")[0] in owners
    }
    return [
        f"{registered_as}..{name}" if registered_as else name
        for name, value in large.items()
        if name in parameters or name in scales or value in buffers
    ]


def is_large(value: Any) -> bool:
    return is_dense(value) and value.nbytes >= MIN_BYTES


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
    share_host: bool = False,
    share_gpu: bool = False,
    directory: Path | None = None,
    reserved: Staging | None = None,
) -> dict[str, Any]:
    """Copy a state to the host, except for its frozen parameters with ``share_frozen``.

    The copy goes to the ``reserved`` room, if any. See :func:`~.staging.stage` for the other arguments.
    """
    shared = read_frozen(tree) if share_frozen else {}
    rest = replace_frozen(tree, dict.fromkeys(shared))
    if reserved is None:
        staged = stage(rest, directory, share_host=share_host, share_gpu=share_gpu)
        return replace_frozen(staged, shared)
    return replace_frozen(copy_to_host(rest, copy=reserved.copy), shared)


@dataclass
class FrozenContent:
    """What is known about a parameter's bytes. The writing thread adds the ``sha256``."""

    fingerprint: bytes
    sha256: str = ""


@dataclass(frozen=True, eq=False)
class FrozenTensor:
    """A parameter that had ``content`` at the checkpoint's step. If ``is_live``, it may change since."""

    tensor: Tensor
    content: FrozenContent
    is_live: bool

    @property
    def sha256(self) -> str:
        if not self.content.sha256:
            self.content.sha256 = tensor_sha256(self.tensor)
        return self.content.sha256

    def read(self) -> Tensor:
        """Return the value at the checkpoint's step on the host, or raise ValueError if it is gone."""
        if not self.is_live:
            return self.tensor
        value = copy_tensor_to_host(self.tensor)
        if fingerprint(value) != self.content.fingerprint:
            raise ValueError("a frozen parameter changed while it was written")
        return value


class FrozenTracker:
    """Follows the frozen parameters from one checkpoint to the next."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._contents: dict[str, FrozenContent] = {}

    def mark(self, tree: Mapping[str, Any], *, is_awaited: bool) -> dict[str, Any]:
        """Make a state's frozen parameters ``FrozenTensor``. Those that have changed become plain copies.

        Args:
            is_awaited: whether training waits until the checkpoint is written.
        """
        nodes = {name: pack(v) if is_sharded(v) else v for name, v in read_frozen(tree).items()}
        live: dict[str, Any] = {
            name: node["local"] if is_packed(node) else node for name, node in nodes.items()
        }
        changed = {name for name, tensor in live.items() if self._update(name, tensor)}
        new = {name: tensor for name, tensor in live.items() if not self._contents[name].sha256}
        values = live | stage(new, self._directory, share_host=is_awaited)
        for name, value in values.items():
            if name not in changed:
                value = FrozenTensor(value, self._contents[name], is_live=name not in new)
            nodes[name] = {**nodes[name], "local": value} if is_packed(nodes[name]) else value
        return replace_frozen(tree, nodes)

    def forget(self) -> None:
        """Take all parameters for new ones, after a write has failed."""
        self._contents.clear()

    def _update(self, name: str, tensor: Tensor) -> bool:
        """Return whether a parameter has changed since the last checkpoint."""
        content = FrozenContent(fingerprint(tensor))
        note_progress()
        if self._contents.setdefault(name, content).fingerprint == content.fingerprint:
            return False
        self._contents[name] = content
        return True


def fingerprint(tensor: Tensor) -> bytes:
    """Summarize a tensor's bytes on its device, several times as fast as SHA-256 would on the host.

    The bytes form a matrix of integers. A change goes unnoticed only if it cancels both in the randomly
    weighted sum of every row and in the sum of every column. One plain sum would miss a negation or a shuffle.
    """
    data = byte_view(tensor)
    if data.storage_offset() % 8:
        data = data.clone()
    length = len(data) - len(data) % (8 * _ROW_WORDS)
    matrix = data[:length].view(torch.int64).view(-1, _ROW_WORDS)
    # A block fits a CPU's cache. A GPU needs few kernels, and room for only a small part of the tensor.
    device_rows = min(max(len(matrix) // 8, _HOST_ROWS), _DEVICE_ROWS)
    blocks = matrix.split(_HOST_ROWS if data.is_cpu else device_rows)
    weights = _draw_weights().to(data.device)
    columns = data.new_zeros(2 * _ROW_WORDS, dtype=torch.int32)
    rows = []
    for block in blocks:
        if data.is_cpu:
            rows.append(block @ weights)
        else:  # CUDA has no matrix product of such integers.
            rows.append((block * weights).sum(1))
        columns += block.view(torch.int32).sum(0, dtype=torch.int32)
    summary = torch.cat([byte_view(torch.cat(rows)), byte_view(columns), data[length:]])
    return hashlib.sha256(read_bytes(summary)).digest()


@functools.cache
def _draw_weights() -> Tensor:
    """Return odd numbers, so that no product loses a bit of the other factor."""
    random_bytes = bytearray(hashlib.shake_128().digest(8 * _ROW_WORDS))
    return torch.frombuffer(random_bytes, dtype=torch.int64) | 1
