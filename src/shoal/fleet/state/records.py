"""The bytes of the states in a rank's record. See :mod:`shoal.fleet.recovery.rank_state`."""

from __future__ import annotations

import json
from typing import Any

from shoal._support import dtensors
from shoal._support.trees import read_bytes
from shoal.distributed.transfer.serialization import (
    allocate_tensors,
    flatten_state,
    unflatten_state,
)

RANKS = "shoal.ranks"
"""The name of the part that holds every rank's last known state."""


def encode_state(state: Any) -> bytes:
    """Serialize without the block checksums of a transfer, which cost more than a small state."""
    skeleton, tensors = flatten_state(state)
    return b"".join([json.dumps(skeleton).encode(), b"\n", *map(read_bytes, tensors.values())])


def decode_state(data: bytes) -> Any:
    return dtensors.unpack(decode_packed_state(data))


def decode_packed_state(data: bytes) -> Any:
    """Leave DTensors packed, since building them needs the workers' mesh."""
    start = data.index(b"\n") + 1
    skeleton = json.loads(data[:start])
    tensors = allocate_tensors(skeleton)
    for tensor in tensors.values():
        read_bytes(tensor)[:] = data[start : start + tensor.nbytes]
        start += tensor.nbytes
    return unflatten_state(skeleton, tensors)
