"""Sync rules: the algorithms by which replicas exchange gradients or weights.

All rules but :class:`AllReduce` are imported on first use, so an all-reduce run does not load them.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

from shoal.sync.allreduce import AllReduce
from shoal.sync.base import Event, Exchange, Outcome, Pull, RuleCapabilities, Signals, SyncRule
from shoal.sync.pulling import pull_scalings
from shoal.sync.stacked import Stacked
from shoal.sync.states import remap_rows, reseat

if TYPE_CHECKING:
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
    from shoal.sync.registry import RULES, ShippedRule, by_name
    from shoal.sync.sgp import SGP
    from shoal.sync.slowmo import SlowMo
    from shoal.sync.sparse_loco import SparseLoCo

__all__ = [
    "BMUF",
    "EAMSGD",
    "EASGD",
    "RULES",
    "SGP",
    "AllReduce",
    "DiLoCo",
    "Downpour",
    "Event",
    "Exchange",
    "Independent",
    "Leader",
    "LeaderGated",
    "LocalSGD",
    "Lookahead",
    "Outcome",
    "PowerSGD",
    "Pull",
    "RuleCapabilities",
    "ShippedRule",
    "Signals",
    "SlowMo",
    "SparseLoCo",
    "Stacked",
    "SyncRule",
    "by_name",
    "pull_scalings",
    "remap_rows",
    "reseat",
]


def __getattr__(name: str) -> object:
    if name in __all__:
        return getattr(import_module("shoal.sync.registry"), name)
    if name.isidentifier() and find_spec(f"shoal.sync.{name}"):
        return import_module(f"shoal.sync.{name}")
    raise AttributeError(f"module 'shoal.sync' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
