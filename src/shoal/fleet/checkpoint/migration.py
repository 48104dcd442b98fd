"""Pass a checkpoint's state to :mod:`shoal.migrate.states`, with the parts that it holds as bytes."""

from __future__ import annotations

import io
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from shoal._support.trees import read_bytes
from shoal.distributed.rank_store import take_records
from shoal.distributed.transfer.serialization import decode, encode
from shoal.fleet.state.codec import bytes_to_tensor
from shoal.fleet.state.records import RANKS, decode_packed_state, encode_state
from shoal.migrate.states import FORMAT, migrate_part, migrate_state

type _MigratePart = Callable[[str, Any], Any]


def migrate_checkpoint(state: dict[str, Any]) -> dict[str, Any]:
    """Return a state in today's format. Raise UsageError if a later version has written it."""
    stored_format = state.get("format", FORMAT)
    state = migrate_state(state)
    if stored_format < FORMAT:
        migrate = partial(migrate_part, stored_format)
        _migrate_evaluation(state["evaluation"], migrate)
        if RANKS in state["extra"]:
            _migrate_rank_records(state["extra"][RANKS], migrate)
    return state


def _migrate_evaluation(evaluation: dict[str, Any], migrate: _MigratePart) -> None:
    top = evaluation["top"]
    for payloads in (top["values"], top["scores"], evaluation["setup_scores"]):
        for name, payload in payloads.items():
            value = decode(io.BytesIO(read_bytes(payload)).readinto, len(payload))
            payloads[name] = bytes_to_tensor(b"".join(encode(migrate(name, value)).chunks()))


def _migrate_rank_records(table: dict[str, Any], migrate: _MigratePart) -> None:
    def migrate_all(data: bytes) -> bytes:
        parts = decode_packed_state(data)
        return encode_state({name: migrate(name, part) for name, part in parts.items()})

    if table["records"] is not None:
        records = [
            replace(each, declared=migrate_all(each.declared), compared=migrate_all(each.compared))
            for each in take_records(bytearray(read_bytes(table["records"])))
        ]
        table["records"] = bytes_to_tensor(b"".join(record.encode() for record in records))
