"""The delivered model: one safetensors file that opens without shoal."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import nn

FINAL = {"written_by": "the end of a shoal run"}


def unwrap_compiled(model: nn.Module) -> nn.Module:
    """The module that torch.compile has wrapped, so that names are the same with and without it."""
    inner = getattr(model, "_orig_mod", model)
    return inner if isinstance(inner, nn.Module) else model


def write_weights(
    model: nn.Module, path: Path, *, metadata: Mapping[str, str] | None = None
) -> None:
    """Write parameters and buffers of ``model`` to ``path``, whole or not at all.

    Tensors that share memory (tied weights) are written once for each of their names.

    Raises:
        OSError: it cannot be written.
    """
    tensors = {
        name: value.detach().to("cpu", copy=True).contiguous()
        for name, value in unwrap_compiled(model).state_dict().items()
        if isinstance(value, torch.Tensor)
    }
    path.parent.mkdir(parents=True, exist_ok=True)
    part = path.with_name(f".{path.name}.{os.getpid()}.part")
    try:
        save_file(tensors, part, None if metadata is None else dict(metadata))
        with part.open("rb") as written:
            os.fsync(written.fileno())
        os.replace(part, path)
    except SafetensorError as error:
        raise OSError(f"{path}: {error}") from error
    finally:
        part.unlink(missing_ok=True)


def write_final_weights(model: nn.Module, path: Path) -> None:
    """Write the model of a finished run, unless the script has put a file of its own there.

    Raises:
        OSError: it cannot be written.
    """
    if path.exists():
        try:
            with safe_open(path, "pt") as there:
                is_ours = (there.metadata() or {}).get("written_by") == FINAL["written_by"]
        except SafetensorError:
            is_ours = False
        if not is_ours:
            return
    write_weights(model, path, metadata=FINAL)
