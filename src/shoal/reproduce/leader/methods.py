"""The methods that E7 to E10 and the long runs compare."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from shoal.reproduce.leader.part import CONTROL
from shoal.simulation.triggers import TriggerName
from shoal.sync import EASGD, AllReduce, Downpour, Independent, Leader, LocalSGD
from shoal.sync.contract import Exchange, Outcome, Signals, SyncRule
from shoal.sync.states import Counters

LSGD = "LSGD"
SYNC = "synchronous SGD"
LOCAL = "Local SGD"
ELASTIC = "EASGD"
DOWNPOUR = "DOWNPOUR"
PERIODIC = (LSGD, LOCAL, ELASTIC)
"""Methods with a period tau."""

BETA = 0.43
PULL = 0.1

DELIVERED = {
    LSGD: "leader",
    SYNC: "mean",
    LOCAL: "mean",
    ELASTIC: "center",
    DOWNPOUR: "center",
    CONTROL: "leader",
}
"""The model that each method delivers, and that its learning rate is tuned by."""


def rule_of(method: str, sync_every: int) -> SyncRule[Any]:
    """The sync rule of a method.

    Args:
        method: its name.
        sync_every: tau; of no effect on methods without a period.
    """
    rules: dict[str, SyncRule[Any]] = {
        LSGD: Leader(sync_every=sync_every, global_sync_every=sync_every, pull=PULL),
        SYNC: AllReduce(),
        LOCAL: LocalSGD(sync_every=sync_every),
        ELASTIC: EASGD(sync_every=sync_every, beta=BETA, synchronous=True),
        DOWNPOUR: Downpour(sync_every=1),
        CONTROL: Independent(),
    }
    return rules[method]


def trigger_of(rule: SyncRule[Any]) -> TriggerName:
    """Workers visit a server each by itself, as in the papers; otherwise all meet."""
    return "background" if rule.center_at == "server" else "fixed"


@dataclass(frozen=True, kw_only=True)
class Unheard(Independent):
    """No communication, but an account of it as often as other rules have rounds, to be measured as often.

    Args:
        sync_every: steps from one account to the next, >= 1.
    """

    sync_every: int = 64

    @property
    def period(self) -> int:
        """``sync_every``."""
        return self.sync_every

    def exchange_round(
        self, state: Counters, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[Counters]:
        """Nothing is sent or changed."""
        return Outcome(x=x, state=replace(state, since=0))


@dataclass(frozen=True, kw_only=True, order=True)
class Case:
    """A method in a fleet.

    Args:
        method: its name.
        workers: p.
        sync_every: tau; 1 for methods without a period.
    """

    method: str
    workers: int
    sync_every: int = 1

    @property
    def name(self) -> str:
        """In progress lines, tables of trials and file names."""
        period = f" tau {self.sync_every}" if self.method in PERIODIC else ""
        return f"{self.method} p {self.workers}{period}"


def cases(
    workers: tuple[int, ...], periods: tuple[int, ...], others: tuple[str, ...]
) -> list[Case]:
    """What is tuned: methods with a period in every cell, the others once for each number of workers."""
    found: list[Case] = []
    for p in workers:
        found += [Case(method=m, workers=p, sync_every=tau) for m in PERIODIC for tau in periods]
        found += [Case(method=m, workers=p) for m in others]
    return found
