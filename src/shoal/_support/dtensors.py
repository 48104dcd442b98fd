"""Read and rebuild the local part of a ``DTensor``, without any collective.

In a copied or stored state, a sharded tensor is *packed*: ``{"shard_of": SHAPE, "dim": DIM, "local": TENSOR}``.
``DIM`` is None if every worker holds the whole tensor.
"""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch import Tensor

from shoal._support.torch_internals import local_tensor_of, spec_of
from shoal.errors import UsageError

replica_meshes: dict[str, Any] = {}
"""Under ``--replica-size``, the mesh of this process's sharded models, by its device type."""


def is_sharded(value: object) -> bool:
    kind = type(value)
    return kind is not Tensor and is_sharded_class(kind)


def is_sharded_class(kind: type) -> bool:
    """Whether this is ``DTensor`` or a subclass. That does not import its module, which is slow."""
    return issubclass(kind, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


def local_part(value: Any) -> Any:
    """Return this worker's part of a ``DTensor``, and anything else as it is."""
    return local_tensor_of(value) if is_sharded(value) else value


def wrap_like(local: Tensor, like: Any) -> Tensor:
    """Give ``local`` the layout of ``like``, if that is sharded. The result shares its memory."""
    return type(like)(local, spec_of(like), requires_grad=False) if is_sharded(like) else local


def pack(tensor: Any) -> dict[str, Any]:
    """Return the packed form of a ``DTensor``, without a copy."""
    placement = tensor.placements[-1]
    if placement.is_partial() or tensor.device_mesh not in replica_meshes.values():
        raise UsageError(
            "The run's state holds a DTensor that is partial, or not on the mesh of the model's "
            f"parameters: {tensor.placements}. Keep its full_tensor() instead."
        )
    dim = placement.dim if placement.is_shard() else None
    return {"shard_of": list(tensor.shape), "dim": dim, "local": local_part(tensor)}


def is_packed(node: object) -> bool:
    return isinstance(node, dict) and node.keys() == {"shard_of", "dim", "local"}


def unpack(tree: Any) -> Any:
    """Invert :func:`pack` everywhere in a state. The tensors are neither copied nor moved."""
    if not replica_meshes:
        return tree
    if is_packed(tree):
        return _unpack_tensor(tree["local"], tree["shard_of"], tree["dim"])
    if type(tree) is dict:
        return {key: unpack(item) for key, item in tree.items()}
    if type(tree) in (list, tuple):
        return type(tree)(map(unpack, tree))
    return tree


def _unpack_tensor(local: Tensor, shape: list[int], dim: int | None) -> Tensor:
    from torch.distributed.tensor import DTensor, Replicate, Shard

    mesh = next(iter(replica_meshes.values()))
    placement = Replicate() if dim is None else Shard(dim)
    whole = torch.empty(shape, device="meta")
    # from_local would move any other tensor to the mesh's device, which may have no room for it.
    layout = DTensor.from_local(
        local.to("meta"), mesh, [placement], shape=whole.shape, stride=whole.stride()
    )
    return wrap_like(local, layout)


def span_of(length: int, shard: int, replica_size: int) -> range:
    """Return a shard's indices, as ``torch.chunk`` assigns them. The last shards can be empty."""
    size = -(-length // replica_size)
    return range(min(length, shard * size), min(length, (shard + 1) * size))
