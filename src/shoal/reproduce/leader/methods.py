"""The compared synchronization methods and the models reported for each."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from shoal.study.simulation.triggers import TriggerName
from shoal.sync import EASGD, AllReduce, Downpour, Independent, Leader, LocalSGD
from shoal.sync.base import Exchange, Outcome, Signals, SyncRule
from shoal.sync.states import Counters

MODELS = ("center", "mean", "best worker", "leader")
"""The model columns of every table."""

CONTROL = "no communication"
"""Independent workers, the control of every table."""

MODELS_NOTE = (
    "'center' is the rule's center variable, if any (for LSGD, the paper's center is the "
    "mean). 'leader' is chosen by the rule, or otherwise by the loss on a probe of training "
    "samples. 'best worker' is chosen by validation error."
)


def format_number(value: float) -> str:
    """Format a number to four significant digits."""
    return f"{value:.4g}"


LSGD = "LSGD"
SYNC = "synchronous SGD"
LOCAL = "Local SGD"
ELASTIC = "EASGD"
DOWNPOUR = "DOWNPOUR"
PERIODIC = (LSGD, LOCAL, ELASTIC)
"""Methods with a period tau."""

BETA = 0.43
PULL = 0.1

OUTPUT_MODEL = {
    LSGD: "leader",
    SYNC: "mean",
    LOCAL: "mean",
    ELASTIC: "center",
    DOWNPOUR: "center",
    CONTROL: "leader",
}
"""Each method's output model, which is also used for tuning."""


def make_rule(method: str, sync_every: int) -> SyncRule[Any]:
    """Create a method's sync rule. Methods without a period ignore ``sync_every``."""
    rules: dict[str, SyncRule[Any]] = {
        LSGD: Leader(sync_every=sync_every, global_sync_every=sync_every, pull=PULL),
        SYNC: AllReduce(),
        LOCAL: LocalSGD(sync_every=sync_every),
        ELASTIC: EASGD(sync_every=sync_every, beta=BETA, synchronous=True),
        DOWNPOUR: Downpour(sync_every=1),
        CONTROL: Independent(),
    }
    return rules[method]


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


@dataclass(frozen=True, kw_only=True, order=True)
class MethodConfig:
    """A method, a worker count and a period (1 for methods without one)."""

    method: str
    workers: int
    sync_every: int = 1

    @property
    def name(self) -> str:
        period = f" tau {self.sync_every}" if self.method in PERIODIC else ""
        return f"{self.method} p {self.workers}{period}"


def cases(
    workers: tuple[int, ...], periods: tuple[int, ...], others: tuple[str, ...]
) -> list[MethodConfig]:
    """List the periodic methods for each (p, tau) and the ``others`` for each p."""
    found: list[MethodConfig] = []
    for p in workers:
        found += [
            MethodConfig(method=m, workers=p, sync_every=tau) for m in PERIODIC for tau in periods
        ]
        found += [MethodConfig(method=m, workers=p) for m in others]
    return found
