"""The model that leads a fleet, brought to all its workers: for newcomers, checkpoints and whoever asks for it.

The worker that hands its state over, or writes a checkpoint, may be a bad one. So not its own weights go into
it but the leader's, with the statistics that belong to them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf, isfinite, nan
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.late import LateExchange
from shoal.sync.base import Outcome, Pull
from shoal.sync.policies import AuxiliaryState, merge_statistics
from shoal.sync.scoring import accepts_leader, choose_leader

if TYPE_CHECKING:
    from shoal.fleet.rounds.driver import Rounds


@dataclass(frozen=True, kw_only=True, eq=False)
class Led:
    """A worker's model as it was in a meeting.

    Args:
        worker: its number.
        is_own: whether it is this worker's.
        row: ``[d]``, its weights; nobody writes into them.
        statistics: BatchNorm's, by name, each as one row; None where they have not travelled.
    """

    worker: int
    is_own: bool
    row: Tensor
    statistics: Mapping[str, Tensor] | None = None

    def carried(self, own: AuxiliaryState) -> AuxiliaryState:
        """What goes with these weights; of ``own``, beside a worker's other ones, momentum is not used."""
        statistics = own.statistics if self.statistics is None else self.statistics
        momentum = own.momentum
        if not self.is_own:
            momentum = {name: torch.zeros_like(buffer) for name, buffer in momentum.items()}
        return replace(own, momentum=momentum, statistics=statistics)


@torch.no_grad()
def lead(rounds: Rounds, exchange: FleetExchange, *, step: int) -> Led:
    """Find the leader, and bring every worker what it has not got of the leader's model.

    Where followers verify, a leader that most of them refuse is passed over: what it reports may not be its
    loss.

    Args:
        rounds: the sync rule in this process.
        exchange: of the meeting; all its workers call this.
        step: optimizer steps made, for the error.

    Raises:
        DivergedError: no worker has a finite score and finite weights.
        ExchangeFailed: a peer was lost.
    """
    found = rounds.led_in(exchange)
    if not _is_common(found, exchange) or found is None:
        found = _received(rounds, exchange, step=step)
    if found.statistics is None:
        sources = (exchange.members.index(found.worker),) * exchange.workers
        pull = Pull(toward="workers", fraction=1.0, rows=(0,), sources=sources)
        own = rounds.beside.carried().statistics
        found = replace(found, statistics=merge_statistics("leader", own, pull, exchange))
    rounds.note_led(found, exchange)
    return found


@torch.no_grad()
def begin_with(rounds: Rounds, led: Led) -> None:
    """Take a leader's model over whole; its momentum has not travelled, and begins at zero."""
    rounds.flat.write(led.row.unsqueeze(0))
    rounds.beside.take(led.carried(rounds.beside.carried()))


def note_leader(rounds: Rounds, outcome: Outcome[Any], exchange: FleetExchange) -> None:
    """After a round, keep the leader's weights, unless they did not come or this worker has refused them."""
    found = [event for event in outcome.events if event.kind == "round"]
    if exchange.workers == 1:
        rounds.note_led(None, exchange)
    if not found or "leader" not in found[-1].values:
        return
    worker = int(str(found[-1].values["leader"]))
    is_own = worker == exchange.members[exchange.ranks[0]]
    refused = [e.values["leader"] for e in outcome.events if e.kind == "refused"]
    row = exchange.received.get(worker) if worker not in refused else None
    exchange.received.clear()
    if is_own:
        row = _passed_row(rounds)
    led = None if row is None else Led(worker=worker, is_own=is_own, row=row)
    rounds.note_led(led, exchange)


def _passed_row(rounds: Rounds) -> Tensor:
    """``[d]``, this worker's weights as the others got them in this meeting; nobody writes into them."""
    held = rounds.carrier.passed
    return rounds.flat.flat.clone() if held is None else held.to(rounds.flat.flat)


def _is_common(found: Led | None, exchange: FleetExchange) -> bool:
    """Whether all workers have the weights of one leader, from a round held just now."""
    told = [inf, inf] if found is None else [float(found.worker), -float(found.worker)]
    seen = exchange.largest(torch.tensor([told], dtype=torch.float64))[0].tolist()
    return seen[0] == -seen[1]


def _received(rounds: Rounds, exchange: FleetExchange, *, step: int) -> Led:
    """The best by its score; where followers verify, the best that most let pass, or that the fewest refuse."""
    scores = exchange.scores([rounds.own_score()])
    refused: list[tuple[int, Led]] = []
    while not refused or any(map(isfinite, scores)):
        rank = choose_leader(scores, step=step)
        row = exchange.from_workers(rounds.flat.x, (rank,) * exchange.workers)[0]
        is_own = rank == exchange.ranks[0]
        row = _passed_row(rounds) if is_own else row
        found = Led(worker=exchange.members[rank], is_own=is_own, row=row)
        refusals = _refusals(rounds, exchange, row, rank) if rounds.verifies else 0
        if 2 * refusals <= exchange.workers - 1:
            return found
        refused.append((refusals, found))
        scores[rank] = nan
    return min(refused, key=lambda one: one[0])[1]


def _refusals(rounds: Rounds, exchange: FleetExchange, row: Tensor, rank: int) -> int:
    """How many followers find a leader worse than themselves."""
    assert rounds.score.probe is not None
    refuses = False
    if rank != exchange.ranks[0]:
        judged = rounds.score.probe.judge(torch.stack([row, rounds.flat.x[0]]))
        refuses = not accepts_leader(*judged)
    share = exchange.mean(torch.tensor([[float(refuses)]]))
    return round(float(share) * exchange.workers)


def arrived(rounds: Rounds, exchange: LateExchange) -> Led | None:
    """The model of a leader's snapshot; None where this worker leads itself."""
    row = exchange.row
    if row is None:
        return None
    _, statistics = rounds.beside.part_names(momentum=False)
    exchange.expect(statistics)
    sources = (exchange.leader,) * exchange.workers
    pull = Pull(toward="workers", fraction=1.0, rows=(0,), sources=sources)
    return Led(
        worker=exchange.members[exchange.leader],
        is_own=False,
        row=row.to(rounds.flat.flat),
        statistics=merge_statistics("leader", rounds.beside.carried().statistics, pull, exchange),
    )
