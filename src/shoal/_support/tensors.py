"""Raw access to tensors."""

import torch
from torch import Tensor


def byte_view(tensor: Tensor) -> Tensor:
    """Return a tensor's bytes as a flat uint8 tensor. It shares memory if the tensor is contiguous."""
    flat = tensor.detach().resolve_conj().contiguous().view(-1)
    # A single element counts as contiguous with any stride, but a byte view needs stride 1.
    return flat.as_strided(flat.shape, (1,)).view(torch.uint8)
