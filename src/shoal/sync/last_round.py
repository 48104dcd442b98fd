"""The round after a run's last update."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from shoal.sync.base import SyncRule
from shoal.sync.bmuf import BMUF
from shoal.sync.diloco import DiLoCo
from shoal.sync.leader_gated import LeaderGated
from shoal.sync.slowmo import SlowMo
from shoal.sync.sparse_loco import SparseLoCo


def without_outer_step(rule: SyncRule[Any]) -> SyncRule[Any]:
    """Return the rule with a round that only averages the workers' updates.

    An outer step moves past the workers' mean, in the expectation that training goes on from there.
    After the last update, it would move the saved model away from what the workers have found.

    Example:
        >>> without_outer_step(DiLoCo()).outer_momentum
        0.0
    """
    if isinstance(rule, DiLoCo | LeaderGated | SparseLoCo):
        return replace(rule, outer_lr=1.0, outer_momentum=0.0)
    if isinstance(rule, SlowMo):
        return replace(rule, slow_lr=1.0, slow_momentum=0.0)
    if isinstance(rule, BMUF):
        return replace(rule, block_lr=1.0, block_momentum=0.0)
    return rule
