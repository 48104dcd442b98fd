"""Copy the CPU weights that a library has mapped from a file, as Accelerate does under torchrun."""

from __future__ import annotations

from torch import nn

from shoal._support.progress import note_progress
from shoal._support.tensors import is_dense

_ALIGNMENT_BYTES = 64  # Of torch's own allocations.


def align_mapped_weights(model: nn.Module) -> None:
    """Give each parameter that is misaligned in a mapped file its own memory.

    ``from_pretrained`` maps a safetensors file, whose tensors are aligned to only 8 bytes. Matrix products
    are slower on them. With several processes, Accelerate copies them when it moves the model from ``cpu``
    to ``cpu:0``. It does not under shoal, where it runs as a single process.
    """
    for parameter in model.parameters():
        if type(parameter) is not nn.Parameter or not (is_dense(parameter) and parameter.is_cpu):
            continue
        # A view into a buffer that torch has allocated must stay one.
        is_mapped = not parameter.untyped_storage().resizable()
        if is_mapped and parameter.data_ptr() % _ALIGNMENT_BYTES:
            parameter.data = parameter.data.clone()
            note_progress()
