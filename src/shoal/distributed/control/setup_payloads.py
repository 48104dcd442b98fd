"""A worker's side of :mod:`shoal.launcher.membership.setup_payloads`."""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Callable, Sequence
from http import HTTPStatus

from shoal._support.worker_env import worker_env
from shoal.distributed.control.client import ControlClient
from shoal.distributed.control.connection import Connection
from shoal.distributed.control.security import SUPERVISOR
from shoal.distributed.control.supervisor_client import START_SECONDS
from shoal.errors import ResumableStop, UsageError

_log = logging.getLogger(__name__)
LARGE_BYTES = 2**18
_REFERENCE = b"\0stored\0"  # Any other payload starts with the name of its call.


def gather_by_reference(
    gather: Callable[[bytes], Sequence[bytes | None]], payload: bytes, *, is_sharded: bool
) -> list[bytes | None]:
    """Return the result of ``gather(payload)``, which gets only a reference to a large tensor.

    Args:
        is_sharded: The tensors are then usually a model that no memory holds, and that a join replaces.
    """
    is_large = len(payload) >= LARGE_BYTES and _holds_floats(payload)
    own = _store(payload, is_sharded) if is_large else payload
    parts = gather(own)
    found = {own: payload}
    for part in parts:
        if part and part not in found and part.startswith(_REFERENCE):
            found[part] = _fetch(part, is_sharded)
    return [None if part is None else found.get(part, part) for part in parts]


def _read_call(payload: bytes) -> str:
    return payload[: payload.index(b"\0")].decode()


def _holds_floats(payload: bytes) -> bool:
    """Only those can be marked as missing after a takeover."""
    return _read_call(payload).partition("(")[2].startswith(("float", "bfloat"))


def _store(payload: bytes, is_sharded: bool) -> bytes:
    digest = hashlib.sha256(payload).hexdigest()
    if not json.loads(_request("GET", f"/has_payload/{digest}")[1]):
        status, _ = _request("PUT", f"/payload/{digest}", payload)
        if status != HTTPStatus.OK:
            if is_sharded:
                raise UsageError(
                    "The supervisor has no room for the tensors that the script sends before training. "
                    "Set TMPDIR for `shoal run` to a disk with room for the model."
                )
            _warn_about_room()
            return payload
    return _REFERENCE + json.dumps([digest, _read_call(payload), len(payload)]).encode()


def _fetch(reference: bytes, is_sharded: bool) -> bytes:
    digest, call, length = json.loads(reference.removeprefix(_REFERENCE))
    status, payload = _request("GET", f"/payload/{digest}")
    if status == HTTPStatus.OK:
        return payload
    if not is_sharded:  # After a crash in the set-up, the supervisor can start all workers again.
        raise RuntimeError(
            f"The result of {call} was lost with the first supervisor, so this worker cannot repeat the "
            "script's set-up. To add workers, stop the run and resume it."
        )
    _warn_about_takeover()
    return f"{call}\0".encode().ljust(length, b"\xff")  # NaN in every floating-point type


def _warn_about_room() -> None:
    _log.warning(
        "The supervisor's disk has no room for the tensors that the script sends before training, so they "
        "go to its memory, which is slow. Set TMPDIR for `shoal run` to a disk with room for the model."
    )


def _warn_about_takeover() -> None:
    _log.warning(
        "The large tensors that the script sent before training were lost with the first supervisor, "
        "before its successor had copied them, so this worker gets NaN for them. The model and registered "
        "objects get their values when it joins."
    )


def _request(method: str, path: str, body: bytes = b"") -> tuple[int, bytes]:
    token = worker_env.token
    address = ControlClient(worker_env.control_address, token).find_address()
    try:
        with Connection(address, token, START_SECONDS, listener=SUPERVISOR) as connection:
            head = connection.request(method, path, body=[body])
            return head.status, connection.body(head, head.length)
    except OSError as error:
        raise ResumableStop(f"This worker lost the supervisor: {error}") from None
