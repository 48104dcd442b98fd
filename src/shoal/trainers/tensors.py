"""Notice changes to many tensors at the cost of one copy per device."""

from __future__ import annotations

import itertools
from collections.abc import Mapping

import torch
from torch import Tensor, nn

from shoal._support.tensors import byte_view

_SAMPLED_VALUES = 16


class TensorReader:
    """Reads whole tensors, or a few values of each."""

    def __init__(self, *, is_sample: bool) -> None:
        self._is_sample = is_sample
        self._places: list[int] | None = None  # the addresses that the views refer to
        self._views: dict[torch.device, dict[str, Tensor]] = {}

    def read(self, tensors: Mapping[str, Tensor]) -> TensorValues:
        """Copy the values. They stay on their device, so the host does not wait for it."""
        places = list(map(Tensor.data_ptr, tensors.values()))
        if places != self._places:
            self._views = {}
            for name, tensor in tensors.items():
                self._views.setdefault(tensor.device, {})[name] = self._view(tensor)
            are_views = self._is_sample or all(map(Tensor.is_contiguous, tensors.values()))
            self._places = places if are_views else None
        return TensorValues(
            [(views, torch.cat(list(views.values()))) for views in self._views.values()]
        )

    def _view(self, tensor: Tensor) -> Tensor:
        tensor = Tensor.as_subclass(tensor.detach(), Tensor)
        if not self._is_sample or not tensor.numel():
            return byte_view(tensor)
        # In the order of its memory, any tensor but an expanded or sliced one is contiguous.
        tensor = tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
        if not tensor.is_contiguous():
            return byte_view(tensor[(0,) * tensor.dim()])
        middle = max(0, (tensor.numel() - _SAMPLED_VALUES) // 2)
        return byte_view(tensor.view(-1)[middle : middle + _SAMPLED_VALUES])


class TensorValues:
    """The values of some tensors at one time."""

    def __init__(self, parts: list[tuple[dict[str, Tensor], Tensor]]) -> None:
        self._parts = parts

    def join(self) -> list[bytes]:
        return [values.cpu().numpy().tobytes() for _, values in self._parts]

    def split(self) -> dict[str, bytes]:
        """Return each tensor's."""
        found: dict[str, bytes] = {}
        for (views, _), data in zip(self._parts, self.join(), strict=True):
            ends = itertools.accumulate((view.numel() for view in views.values()), initial=0)
            for name, (start, end) in zip(views, itertools.pairwise(ends), strict=True):
                found[name] = data[start:end]
        return found


def sample(tensors: Mapping[str, Tensor]) -> dict[str, bytes]:
    return TensorReader(is_sample=True).read(tensors).split()


def list_gradients(model: nn.Module) -> dict[str, Tensor]:
    weights = model.named_parameters()
    return {f"gradient {name}": weight.grad for name, weight in weights if weight.grad is not None}


def write_gradients(model: nn.Module, tensors: dict[str, Tensor]) -> None:
    for name, weight in model.named_parameters():
        if (gradient := tensors.get(f"gradient {name}")) is not None:
            weight.grad = gradient.to(weight.device, copy=True)
