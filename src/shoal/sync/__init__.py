"""Sync rules: the algorithms by which replicas exchange gradients or weights.

Names are imported on first use, so an all-reduce run loads no other rule.
"""

from typing import TYPE_CHECKING

from shoal._support.lazy import export_lazily

if TYPE_CHECKING:
    from shoal.sync.allreduce import AllReduce as AllReduce
    from shoal.sync.base import (
        Event as Event,
        Exchange as Exchange,
        Outcome as Outcome,
        Pull as Pull,
        RuleCapabilities as RuleCapabilities,
        Signals as Signals,
        SyncRule as SyncRule,
    )
    from shoal.sync.bmuf import BMUF as BMUF
    from shoal.sync.diloco import DiLoCo as DiLoCo
    from shoal.sync.downpour import Downpour as Downpour
    from shoal.sync.eamsgd import EAMSGD as EAMSGD
    from shoal.sync.easgd import EASGD as EASGD
    from shoal.sync.independent import Independent as Independent
    from shoal.sync.leader import Leader as Leader
    from shoal.sync.leader_gated import LeaderGated as LeaderGated
    from shoal.sync.local_sgd import LocalSGD as LocalSGD
    from shoal.sync.lookahead import Lookahead as Lookahead
    from shoal.sync.powersgd import PowerSGD as PowerSGD
    from shoal.sync.pulling import pull_scalings as pull_scalings
    from shoal.sync.registry import RULES as RULES, ShippedRule as ShippedRule, by_name as by_name
    from shoal.sync.sgp import SGP as SGP
    from shoal.sync.slowmo import SlowMo as SlowMo
    from shoal.sync.sparse_loco import SparseLoCo as SparseLoCo
    from shoal.sync.stacked import Stacked as Stacked
    from shoal.sync.states import remap_rows as remap_rows

_EXPORTS = {
    "shoal.sync.allreduce": ["AllReduce"],
    "shoal.sync.base": [
        "Event",
        "Exchange",
        "Outcome",
        "Pull",
        "RuleCapabilities",
        "Signals",
        "SyncRule",
    ],
    "shoal.sync.bmuf": ["BMUF"],
    "shoal.sync.diloco": ["DiLoCo"],
    "shoal.sync.downpour": ["Downpour"],
    "shoal.sync.eamsgd": ["EAMSGD"],
    "shoal.sync.easgd": ["EASGD"],
    "shoal.sync.independent": ["Independent"],
    "shoal.sync.leader": ["Leader"],
    "shoal.sync.leader_gated": ["LeaderGated"],
    "shoal.sync.local_sgd": ["LocalSGD"],
    "shoal.sync.lookahead": ["Lookahead"],
    "shoal.sync.powersgd": ["PowerSGD"],
    "shoal.sync.pulling": ["pull_scalings"],
    "shoal.sync.registry": ["RULES", "ShippedRule", "by_name"],
    "shoal.sync.sgp": ["SGP"],
    "shoal.sync.slowmo": ["SlowMo"],
    "shoal.sync.sparse_loco": ["SparseLoCo"],
    "shoal.sync.stacked": ["Stacked"],
    "shoal.sync.states": ["remap_rows"],
}
__getattr__, __dir__, __all__ = export_lazily(__name__, _EXPORTS)  # pyright: ignore[reportUnsupportedDunderAll]
