"""Released import path. The code is in :mod:`shoal.sync.base`."""

from shoal.sync.base import (
    CenterPlace,
    Event,
    Exchange,
    MomentumPolicy,
    Outcome,
    Pull,
    Signals,
    StatisticsPolicy,
    SyncRule,
)

__all__ = [
    "CenterPlace",
    "Event",
    "Exchange",
    "MomentumPolicy",
    "Outcome",
    "Pull",
    "Signals",
    "StatisticsPolicy",
    "SyncRule",
]
