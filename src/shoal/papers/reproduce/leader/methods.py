"""The compared synchronization methods and the models reported for each."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from torch import Tensor

from shoal.papers.simulation.config import TriggerName
from shoal.sync import EASGD, AllReduce, Downpour, Independent, Leader, LocalSGD
from shoal.sync.base import Exchange, Outcome, Signals, SyncRule
from shoal.sync.states import Counters

MODELS = ("center", "mean", "best worker", "leader")
"""The model columns of every table."""

LSGD = "LSGD"
SYNC = "synchronous SGD"
LOCAL = "Local SGD"
ELASTIC = "EASGD"
DOWNPOUR = "DOWNPOUR"
CONTROL = "no communication"
"""Independent workers, the control of every table."""
PERIODIC = (LSGD, LOCAL, ELASTIC)
"""Methods with a period tau."""

OUTPUT_MODEL = {
    LSGD: "leader",
    SYNC: "mean",
    LOCAL: "mean",
    ELASTIC: "center",
    DOWNPOUR: "center",
    CONTROL: "leader",
}
"""Each method's output model, which is also used for tuning."""


def make_rule(method: str, tau: int) -> SyncRule[Any]:
    """Create a method's sync rule. The control gets empty rounds unless ``tau`` is 0."""
    if method == LSGD:
        return Leader(sync_every=tau, global_sync_every=tau, pull=0.1)
    if method == LOCAL:
        return LocalSGD(sync_every=tau)
    if method == ELASTIC:
        return EASGD(sync_every=tau, beta=0.43, synchronous=True)
    if method == CONTROL:
        return PeriodicIndependent(sync_every=tau) if tau else Independent()
    return {SYNC: AllReduce(), DOWNPOUR: Downpour(sync_every=1)}[method]


def choose_trigger(rule: SyncRule[Any]) -> TriggerName:
    """Run parameter-server rules asynchronously, as their papers do, and others in lockstep."""
    return "background" if rule.center_at == "server" else "fixed"


@dataclass(frozen=True, kw_only=True)
class PeriodicIndependent(Independent):
    """Independent workers with empty rounds, so that they are evaluated as often as other methods."""

    sync_every: int = 64

    @property
    def period(self) -> int:
        return self.sync_every

    def exchange_round(
        self, state: Counters, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[Counters]:
        return Outcome(x=x, state=replace(state, since=0))


class MethodConfig(NamedTuple):
    """A method, a worker count and a period (0 for none). Its string is part of cache file names."""

    method: str
    workers: int
    tau: int = 0

    def __str__(self) -> str:
        words = "tau" if self.method in PERIODIC else "watched as tau"
        return f"{self.method} p {self.workers}" + (f" {words} {self.tau}" if self.tau else "")


def make_case(method: str, workers: int, tau: int) -> MethodConfig:
    """Return the configuration that is tuned for a method at (p, tau)."""
    return MethodConfig(method, workers, tau if method in PERIODIC else 0)
