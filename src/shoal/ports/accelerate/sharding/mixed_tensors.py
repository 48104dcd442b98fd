"""Keep code that was written for a sharded model working once the model is whole.

The script may use DTensor's interface on a weight, which then answers as a replicated one. Its mesh has only
this worker, so that a sum of the "shards" over that mesh is still right, and needs no peer.

The script may also hold sharded copies from training where shoal cannot see them, such as an average or the
best weights, and copy them into the model.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from shoal._support.dtensors import is_sharded, is_sharded_class, wrap_like
from shoal._support.patches import Patch
from shoal._support.torch_internals import create_mesh
from shoal._support.trees import map_tensors, walk
from shoal.fleet.default_group.sum_warnings import whole_reads
from shoal.ports.accelerate.sharding.whole_state import match_layout

MIXED_TENSORS = Patch(
    "`data`, `full_tensor`, `to_local`, `redistribute`, `placements` and `device_mesh` of `torch.Tensor`, and "
    "`DTensor.__torch_function__`",
    active="From when the Accelerate port has made its sharded model whole, until it shards one again",
    purpose="The whole weights work with code for sharded ones, and with sharded copies from training.",
)


class _Default:
    """A tensor's attribute that the script can still assign, unlike a property."""

    def __init__(self, read: Callable[[], Any]) -> None:
        self._read = read

    def __get__(self, tensor: Tensor | None, owner: type) -> Any:
        return self if tensor is None else self._read()


def allow_mixed_tensors(sharded_mesh: Any) -> None:
    """Give every tensor DTensor's interface, given the mesh that the weights had."""
    from torch.distributed.tensor import DTensor, Replicate

    data: Any = Tensor.data
    own_group = dist.new_group([dist.get_rank()])
    mesh = create_mesh(sharded_mesh.device_type, own_group, *sharded_mesh.mesh_dim_names)

    def set_data(tensor: Tensor, value: Tensor) -> None:
        # torch would accept a sharded value, and crash when the tensor is next read.
        data.__set__(tensor, match_layout(value, tensor))

    def read_placements() -> tuple[Any, ...]:
        whole_reads.note_placements()
        return (Replicate(),)

    def redistribute(
        tensor: Tensor, device_mesh: Any = None, placements: Any = None, **options: Any
    ) -> Tensor:
        target = mesh if device_mesh is None else device_mesh
        if placements is not None and all(each.is_replicate() for each in placements):
            return tensor.to(options.get("forward_dtype") or tensor.dtype)
        replicated = DTensor.from_local(tensor, target, [Replicate()] * target.ndim)
        return replicated.redistribute(target, placements, **options)

    MIXED_TENSORS.set(Tensor, "data", property(data.__get__, set_data))
    MIXED_TENSORS.add(Tensor, "full_tensor", lambda tensor, **_: tensor.clone())
    MIXED_TENSORS.add(Tensor, "to_local", _to_local)
    MIXED_TENSORS.add(Tensor, "redistribute", redistribute)
    MIXED_TENSORS.add(Tensor, "placements", _Default(read_placements))
    MIXED_TENSORS.add(Tensor, "device_mesh", _Default(lambda: mesh))
    MIXED_TENSORS.set(DTensor, "__torch_function__", staticmethod(_call_with_one_layout))
    MIXED_TENSORS.track(whole_reads.reset)


def _to_local(tensor: Tensor, *, grad_placements: Any = None) -> Tensor:
    whole_reads.note_to_local()
    return tensor if torch.is_grad_enabled() else tensor.detach()


def _match_layout(tensor: Tensor, like: Any) -> Tensor:
    """The script may have built a replicated ``DTensor`` from a whole weight's mesh and placements."""
    if is_sharded(like) and not is_sharded(tensor) and like.placements[-1].is_replicate():
        return wrap_like(tensor.detach().to(like.device), like)
    return match_layout(tensor, like)


def _call_with_one_layout(func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
    """Give the operands of each shape the layout of the first, which an in-place operation writes to."""
    if not all(kind is Tensor or is_sharded_class(kind) for kind in types):
        return NotImplemented
    kwargs = kwargs or {}
    leaves = (leaf for _, leaf in walk((kwargs.get("out"), args, kwargs)))
    tensors = [leaf for leaf in leaves if isinstance(leaf, Tensor)]

    def call() -> Any:
        if all(map(is_sharded, tensors)):
            return func(*args, **kwargs)
        first = {tensor.shape: tensor for tensor in reversed(tensors) if tensor.dim()}
        operands = map_tensors(lambda t: _match_layout(t, first.get(t.shape, t)), (args, kwargs))
        return func(*operands[0], **operands[1])

    # Parameter's method turns this one off for the call.
    return nn.Parameter.__torch_function__(call, types, (), {})
