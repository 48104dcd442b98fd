"""Give a thread the rank and the size that the launcher would have given its set-up."""

import threading
from contextlib import contextmanager
from types import SimpleNamespace

from shoal.fleet.default_group.peers import SetupPeers
from shoal.fleet.default_group.registration import _registration


@contextmanager
def assuming_position(rank, size):
    peers = SetupPeers(rank, size)
    peers.session = SimpleNamespace(
        membership=object()
    )  # It stands in for a fleet that has joined.
    peers.enable = peers.warn_about_scope = lambda: None
    _registration.fleets[threading.get_ident()] = peers
    try:
        yield
    finally:
        del _registration.fleets[threading.get_ident()]
