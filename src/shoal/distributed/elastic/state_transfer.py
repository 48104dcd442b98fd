"""How a state comes to those that need it when a membership begins."""

from __future__ import annotations

import logging
from collections.abc import Callable
from time import monotonic

from shoal.control.http import split_address
from shoal.distributed.base import StateHolder
from shoal.distributed.elastic.pending_membership import Prospect
from shoal.distributed.elastic.state_server import StateServer, fetch_state
from shoal.transfer.serialization import TransferError

_log = logging.getLogger(__name__)


def hand_over(
    prospect: Prospect,
    me: str,
    holder: StateHolder,
    server: StateServer,
    *,
    secret: str,
    idle_seconds: float,
    interrupt: Callable[[], None],
) -> None:
    """Start the run, serve the snapshot, or fetch it, as the verdict says.

    Args:
        prospect: the membership that begins.
        me: this worker's name.
        holder: has the state, or is given it.
        server: this worker's.
        secret: the run's token.
        idle_seconds: a transfer may stand still for this long.
        interrupt: called about every second while the source has not come to it yet: it may be in a long
            step. What it raises is raised here.

    Raises:
        TransferError: the state could not be fetched.
    """
    verdict, token = prospect.verdict, prospect.token
    if verdict.starter == me:
        holder.bootstrap()
    if me in verdict.sources.values():
        host = _host(prospect, me)
        shared = any(
            source == me and _host(prospect, name) == host
            for name, source in verdict.sources.items()
        )
        server.publish(token, holder.snapshot(), shared=shared)
    if me in verdict.sources:
        source = prospect.members[verdict.sources[me]]
        started = monotonic()
        tree = fetch_state(
            source.state,
            token,
            secret,
            idle_seconds,
            expected_nonce=source.nonce,
            interrupt=interrupt,
        )
        if not isinstance(tree, dict):
            raise TransferError(f"the state of {source.name} is no dict")
        holder.restore(tree)  # pyright: ignore[reportArgumentType] - keys were checked
        _log.info("took the state of %s in %.3f s", source.name, monotonic() - started)


def _host(prospect: Prospect, name: str) -> str:
    return split_address(prospect.members[name].state)[0]
