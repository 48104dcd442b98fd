"""Load what a converted state has of the script's own objects."""

from __future__ import annotations

import logging
from collections.abc import Mapping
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
from shoal.migrate import trainers as migrate
from shoal.migrate.trainers import ConvertedState, RankEntries, ScriptAttribute

_log = logging.getLogger(__name__)


def load_layer_attributes(state: ConvertedState, model: nn.Module) -> None:
    """Load the numbers and generators that training has changed in the model's layers."""
    attributes = ChangedAttributes()
    attributes.watch_model(model)
    attributes.load_state_dict(state.layer_attributes)


def read_rank_entries(state: ConvertedState, rank: int) -> RankEntries:
    """Return the entries of the framework's state in which a rank has differed from the others."""
    table = RankTable()
    if state.rank_table is not None:
        table.load_state_dict(state.rank_table)
    record = table.records.get(rank)
    return migrate.read_rank_entries({} if record is None else table.read(record))


def list_epoch_totals(state: ConvertedState) -> list[dict[str, Any]]:
    """Return each worker's share of the means of the stored epoch."""
    records: list[Any] = []
    if state.totals_journals is not None:
        journals = bytearray(state.totals_journals.numpy())
        records = [decode_state(record.compared) for record in take_records(journals)]
    return [unpack(share) for share in migrate.list_epoch_totals(state, records)]


def load_rank_entries(
    entries: RankEntries, objects: Mapping[str, Stateful], device: torch.device
) -> None:
    states: dict[str, Any] = {}
    for name, path, value in entries.values:
        if name in objects:
            state = states[name] if name in states else objects[name].state_dict()
            states[name] = _replace(state, path, unpack(value, device=device))
    for name, state in states.items():
        objects[name].load_state_dict(state)


def _replace(state: Any, path: list[Any], value: Any) -> Any:
    if not path:
        return value
    parent = state if isinstance(state, Mapping) else {}
    return {**parent, path[0]: _replace(parent.get(path[0]), path[1:], value)}


def load_script_attributes(
    state: ConvertedState, owners: Mapping[str, Any], device: torch.device
) -> list[str]:
    """Load the attributes that ``--adapt`` has carried. Return those that have no place in this script."""
    codec = ValueCodec(marks_devices=True, device=device, copied=(Tensor, np.ndarray))
    left: list[str] = []
    for stored in state.script_attributes:
        try:
            holder = _find_holder(owners, stored)
            _load_attribute(holder, stored.name, codec.decode(stored.value), stored.kept)
        except (KeyError, UsageError):
            left.append(stored.label)  # The script has been edited, and lacks an object or a class.
    return left


def warn_about_left(keys: list[str]) -> None:
    if keys:
        _log.warning("The script has no place for the run's stored %s.", ", ".join(keys))


def _find_holder(owners: Mapping[str, Any], stored: ScriptAttribute) -> Any:
    """Return the dict of the attribute's object, or for a shared one a dict with its class's container."""
    owner = owners[stored.owner]
    for attribute in stored.path:
        owner = vars(owner)[attribute]
    if stored.is_shared:
        return {stored.name: getattr(type(owner), stored.name, None)}
    return vars(owner)


def _load_attribute(holder: dict[str, Any], name: str, value: Any, kept: list[str]) -> None:
    """Containers that training has edited are filled in place, so that their aliases stay true."""
    if kept == ["module"]:
        holder[name].load_state_dict(value)
        return
    own = {"": holder.get(name)}
    holder[name] = ValueState(own).fill(own, {"": value}, kept)[""]
