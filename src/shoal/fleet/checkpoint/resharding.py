"""Read a checkpoint's state in the layout that this worker needs, whatever layout wrote it.

A tensor is split like the one that the script has in its place. An optimizer has no state before its first
step, so a moment follows its parameter. Any other tensor is split along the dimension that it was stored with.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from shoal._support.dtensors import is_sharded, pack, unpack
from shoal._support.trees import list_children, map_children, walk
from shoal.errors import UsageError
from shoal.fleet.checkpoint.dcp_files import StoredTensor
from shoal.fleet.checkpoint.migration import migrate_checkpoint
from shoal.fleet.state.codec import is_marked, remove_mark

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Layout:
    """What a worker holds. The default is all of every tensor.

    Attributes:
        live: The worker's present ``model`` and ``extra`` entries of a state.
        parameters: The model's, by the names in the optimizer's state.
    """

    shard: int = 0
    shards: int = 1
    live: Mapping[str, Any] = field(default_factory=dict[str, Any])
    parameters: Mapping[str, Tensor] = field(default_factory=dict[str, Tensor])

    @functools.cached_property
    def has_dtensors(self) -> bool:
        """Whether the model uses FSDP, which it can with a single shard too."""
        return self.shards > 1 or any(map(is_sharded, self.parameters.values()))


def read_state(states: Sequence[dict[str, Any]], layout: Layout) -> dict[str, Any]:
    """Read the result of :func:`~.dcp_files.open_checkpoint`, in today's format. DTensors are returned packed.

    Raises:
        UsageError: The optimizer's state cannot be split for another number of shards.
    """
    state = _select_state(states, layout)
    if layout.has_dtensors and "optimizer" in state:
        stored = (leaf for _, leaf in walk(state["model"]) if isinstance(leaf, StoredTensor))
        was_sharded = len(states) > 1 or any(leaf.was_distributed for leaf in stored)
        moments = _read_moments(state["optimizer"], layout, was_sharded=was_sharded)
        state["optimizer"] = {**state["optimizer"], "state": moments}

    def read(value: Any, own: Any) -> Any:
        return _read_tensor(value, own, layout) if isinstance(value, StoredTensor) else value

    return migrate_checkpoint(_map_beside(read, state, layout.live))


def split_like(state: Any, live: Any, layout: Layout) -> Any:
    """Turn a state's plain tensors into DTensors where ``live`` has those."""

    def split(value: Any, own: Any) -> Any:
        if type(value) is not Tensor or not is_sharded(own):
            return value
        stored = StoredTensor(value.dtype, tuple(value.shape), [lambda: value])
        return unpack(_read_tensor(stored, own, layout))

    return _map_beside(split, state, live)


def _select_state(states: Sequence[dict[str, Any]], layout: Layout) -> dict[str, Any]:
    """Take shard 0's state, except where the shards keep plain tensors that differ, as from ``to_local()``."""
    state = dict(states[0])
    own = states[layout.shard] if len(states) == layout.shards else None
    if path := _find_difference([each.get("optimizer") for each in states]):
        if own is None:
            raise UsageError(
                f"The optimizer's {path} differs between the run's {len(states)} shards, but is not a "
                f"DTensor, so it cannot be split again. Resume with --replica-size {len(states)}."
            )
        state["optimizer"] = own["optimizer"]
    for name in state.get("extra", ()):
        parts = [{name: each["extra"][name]} for each in states if name in each["extra"]]
        if name.startswith("shoal.") or not (path := _find_difference(parts)):
            continue
        if own is None:
            _log.warning(
                "The registered %s differs between the run's shards, but is not a DTensor. All workers "
                "get the value of shard 0. To keep each shard's, resume with --replica-size %d.",
                path,
                len(states),
            )
        elif name in own["extra"]:
            state["extra"] = {**state["extra"], name: own["extra"][name]}
    return state


def _find_difference(trees: Sequence[Any]) -> str:
    """Return the path of a plain tensor that is not equal in all trees, or ""."""
    first, *others = (
        {(path, leaf.sha256) for path, leaf in walk(tree) if isinstance(leaf, StoredTensor)}
        for tree in trees
    )
    return min((path for other in others for path, _ in first ^ other), default="")


def _map_beside(convert: Callable[[Any, Any], Any], node: Any, live: Any) -> Any:
    """Convert each leaf, given what ``live`` has at the same path, or None."""
    live = remove_mark(live)  # Only one of the two may have marks.
    if is_marked(node):
        return {**node, "value": _map_beside(convert, node["value"], live)}
    if type(node) not in (dict, list, tuple):
        return convert(node, live)
    present = dict(list_children(live) or ())
    if isinstance(node, dict):
        return {key: _map_beside(convert, item, present.get(key)) for key, item in node.items()}
    return type(node)(_map_beside(convert, item, present.get(i)) for i, item in enumerate(node))


def _read_tensor(stored: StoredTensor, live: Any, layout: Layout) -> Any:
    if isinstance(live, Tensor) and tuple(live.shape) == stored.shape:
        return (
            _read_packed(stored, pack(live)["dim"], layout) if is_sharded(live) else stored.read()
        )
    if stored.was_distributed and layout.has_dtensors:
        return _read_packed(stored, stored.dim, layout)
    return stored.read()


def _read_packed(stored: StoredTensor, dim: int | None, layout: Layout) -> dict[str, Any]:
    local = stored.read(dim, layout.shard, layout.shards)
    return {"shard_of": list(stored.shape), "dim": dim, "local": local}


def _read_moments(optimizer: Mapping[str, Any], layout: Layout, *, was_sharded: bool) -> Any:
    """Read those tensors of the optimizer's ``state`` whose layout follows from their parameter."""

    def read(node: Any, parameter: Any) -> Any:
        if not isinstance(node, StoredTensor):
            return map_children(lambda child: read(child, parameter), node)
        if not node.shape or (was_sharded and not node.was_distributed):
            return node
        if node.shape == tuple(parameter.shape):
            return _read_tensor(node, parameter, layout)
        # Such a tensor, like Adafactor's factors, comes from new_zeros(), which replicates it.
        return _read_packed(node, node.dim, layout)

    numbers = [number for group in optimizer["param_groups"] for number in group["params"]]
    names = [name for group in optimizer.get("parameter_names", ()) for name in group]
    # Without names, the optimizer has the model's order.
    named = dict(zip(numbers, names or layout.parameters, strict=False))
    moments = dict(optimizer["state"])
    for number in moments.keys() & named.keys():
        if is_sharded(parameter := layout.parameters.get(named[number])):
            moments[number] = read(moments[number], parameter)
    return moments
