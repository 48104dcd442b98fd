"""Load what a released state has of the script's own objects."""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from shoal.distributed.rank_store import take_records
from shoal.errors import UsageError
from shoal.fleet.recovery.rank_state import RankTable, decode_state
from shoal.fleet.state.attributes import ChangedAttributes
from shoal.fleet.state.codec import ValueCodec
from shoal.fleet.state.packing import unpack
from shoal.fleet.state.parts import Stateful
from shoal.fleet.state.plain_values import ValueState
from shoal.migrate.checkpoints import ReleasedTraining

_log = logging.getLogger(__name__)


def name_owners(objects: Iterable[Any]) -> dict[str, Any]:
    """Name each after its class, as a released state does."""
    counts = Counter[str]()
    named: dict[str, Any] = {}
    for each in objects:
        kind = type(each).__name__
        named[f"{kind}[{counts[kind]}]" if counts[kind] else kind] = each
        counts[kind] += 1
    return named


def load_layer_attributes(released: ReleasedTraining, model: nn.Module) -> None:
    """Load the numbers and generators that training has changed in the model's layers."""
    attributes = ChangedAttributes()
    attributes.watch_model(model)
    up_to_0_4 = released.state.get("attributes", {})
    attributes.load_state_dict(released.parts.get("shoal.attributes", up_to_0_4))


def read_rank_entries(released: ReleasedTraining, rank: int) -> dict[str, Any]:
    """Return the entries of the framework's state in which a rank has differed from the others."""
    table = RankTable()
    if (stored := released.parts.get("shoal.ranks")) is not None:
        table.load_state_dict(stored)
    record = table.records.get(rank)
    return {} if record is None else table.read(record).get("trainer.per_rank", {})


def list_epoch_totals(released: ReleasedTraining) -> list[dict[str, Any]]:
    """Return each worker's share of the means of the stored epoch. Most are in the journals."""
    stored = released.parts.get("shoal.script_state", {})
    totals = dict(stored.get("totals", {}))
    if (journals := stored.get("journals")) is not None:
        for record in take_records(bytearray(journals.numpy())):
            totals |= decode_state(record.compared).get("totals", {})
    epoch = released.position.epoch
    return [unpack(each["values"]) for each in totals.values() if each["epoch"] == epoch]


def load_rank_entries(
    entries: Mapping[str, Any], objects: Mapping[str, Stateful], device: torch.device
) -> None:
    """An entry's key is a path in JSON, which starts with the name of one of the ``objects``."""
    states: dict[str, Any] = {}
    for key in (key for key in entries if key.startswith("[")):
        name, *path = json.loads(key)
        if name in objects:
            state = states[name] if name in states else objects[name].state_dict()
            states[name] = _replace(state, path, unpack(entries[key], device=device))
    for name, state in states.items():
        objects[name].load_state_dict(state)


def _replace(state: Any, path: list[Any], value: Any) -> Any:
    if not path:
        return value
    parent = state if isinstance(state, Mapping) else {}
    return {**parent, path[0]: _replace(parent.get(path[0]), path[1:], value)}


def load_script_attributes(
    released: ReleasedTraining, owners: Mapping[str, Any], device: torch.device
) -> list[str]:
    """Load the attributes that ``--adapt`` has carried. Return those that have no place in this script."""
    codec = ValueCodec(marks_devices=True, device=device, copied=(Tensor, np.ndarray))
    left: list[str] = []
    for key, stored in released.parts.get("shoal.script_state", {}).get("values", {}).items():
        path, _, name = key.rpartition(".")
        try:
            holder = _find_holder(owners, path, name)
            _load_attribute(holder, name, codec.decode(stored["value"]), stored["kept"])
        except (
            KeyError,
            UsageError,
        ):  # The script has been edited, and lacks an object or a class.
            left.append(key)
    return left


def warn_about_left(keys: list[str]) -> None:
    if keys:
        _log.warning("The script has no place for the run's stored %s.", ", ".join(keys))


def _find_holder(owners: Mapping[str, Any], path: str, name: str) -> Any:
    """Return the dict of ``Owner.helper``, or for ``type(Owner)`` one with that class's container."""
    is_shared = path.startswith("type(")
    first, *inner = path.removeprefix("type(").removesuffix(")").split(".")
    owner = owners[first]
    for attribute in inner:
        owner = vars(owner)[attribute]
    if is_shared:
        return {name: getattr(type(owner), name, None)}
    return vars(owner)


def _load_attribute(holder: dict[str, Any], name: str, value: Any, kept: list[str]) -> None:
    """Containers that training has edited are filled in place, so that their aliases stay true."""
    if kept == ["module"]:
        holder[name].load_state_dict(value)
        return
    own = {"": holder.get(name)}
    holder[name] = ValueState(own).fill(own, {"": value}, kept)[""]
