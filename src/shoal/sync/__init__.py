"""Sync rules: the algorithms by which replicas exchange gradients or weights.

Names are imported on first use, so an all-reduce run loads no other rule.
"""

from typing import TYPE_CHECKING

from shoal._support.lazy import export_lazily

if TYPE_CHECKING:
    from shoal.sync.allreduce import AllReduce
    from shoal.sync.base import Event, Exchange, Outcome, Pull, RuleCapabilities, Signals, SyncRule
    from shoal.sync.bmuf import BMUF
    from shoal.sync.diloco import DiLoCo
    from shoal.sync.downpour import Downpour
    from shoal.sync.eamsgd import EAMSGD
    from shoal.sync.easgd import EASGD
    from shoal.sync.independent import Independent
    from shoal.sync.leader import Leader
    from shoal.sync.leader_gated import LeaderGated
    from shoal.sync.local_sgd import LocalSGD
    from shoal.sync.lookahead import Lookahead
    from shoal.sync.powersgd import PowerSGD
    from shoal.sync.pulling import pull_scalings
    from shoal.sync.registry import RULES, ShippedRule, by_name
    from shoal.sync.sgp import SGP
    from shoal.sync.slowmo import SlowMo
    from shoal.sync.sparse_loco import SparseLoCo
    from shoal.sync.stacked import Stacked
    from shoal.sync.states import remap_rows, reseat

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
    "shoal.sync.states": ["remap_rows", "reseat"],
}
__getattr__, __dir__, __all__ = export_lazily(__name__, _EXPORTS)  # pyright: ignore[reportUnsupportedDunderAll]
