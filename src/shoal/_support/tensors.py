"""Raw access to tensors."""

from typing import TypeGuard

import torch
from torch import Tensor


def is_dense(value: object) -> TypeGuard[Tensor]:
    """Whether ``value`` is a tensor whose elements :func:`byte_view` can read."""
    return (
        isinstance(value, Tensor)
        and value.layout == torch.strided
        and not (value.is_quantized or value.is_meta or value.is_nested)
        and not hasattr(value, "__tensor_flatten__")
        and not torch.nn.parameter.is_lazy(value)
    )


def byte_view(tensor: Tensor) -> Tensor:
    """Return a tensor's bytes as a flat uint8 tensor. It shares memory if the tensor is contiguous."""
    flat = tensor.detach().resolve_conj().contiguous().view(-1)
    # A single element counts as contiguous with any stride, but a byte view needs stride 1.
    return flat.as_strided(flat.shape, (1,)).view(torch.uint8)
