"""The state of one attempt at a sync point. A failure discards it."""

from __future__ import annotations

from dataclasses import dataclass

from shoal.data.coverage import Coverage
from shoal.fleet.sync.rounds.exchange import FleetExchange
from shoal.fleet.sync.rounds.messages import Quorum


@dataclass
class SyncAttempt:
    """What the members have reported, and what they have exchanged since.

    Attributes:
        merged: The positions that survive any departure: those of a round or a step inside this attempt,
            or of the parameter server.
    """

    quorum: Quorum
    exchange: FleetExchange
    merged: Coverage
    has_run_round: bool = False
