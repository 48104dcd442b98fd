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
    """A read-only copy of the leader's model.

    Attributes:
        worker: The leader's worker number.
        is_own: Whether this worker is the leader.
        row: ``[d]`` weights.
        statistics: Buffers by name, or None if they have not been broadcast.
    """

    worker: int
    is_own: bool
    row: Tensor
    statistics: Mapping[str, Tensor] | None = None

    def carried(self, own: AuxiliaryState) -> AuxiliaryState:
        """Return the auxiliary state for these weights. A follower's momentum is zeroed."""
        statistics = own.statistics if self.statistics is None else self.statistics
        momentum = own.momentum
        if not self.is_own:
            momentum = {name: torch.zeros_like(buffer) for name, buffer in momentum.items()}
        return replace(own, momentum=momentum, statistics=statistics)


@torch.no_grad()
def lead(rounds: Rounds, exchange: FleetExchange, *, step: int) -> Led:
    """Choose the leader and broadcast whatever workers lack of its model. This is a collective call.

    With ``verify``, a leader that most followers reject is skipped.

    Raises:
        DivergedError: No worker has a finite score and finite weights.
        ExchangeFailed: A peer failed.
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
    """Replace this worker's model with the leader's, with zero momentum."""
    rounds.flat.write(led.row.unsqueeze(0))
    rounds.beside.take(led.carried(rounds.beside.carried()))


def note_leader(rounds: Rounds, outcome: Outcome[Any], exchange: FleetExchange) -> None:
    """Keep the leader's weights after a round, if this worker received and accepted them."""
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
    held = rounds.carrier.passed
    return rounds.flat.flat.clone() if held is None else held.to(rounds.flat.flat)


def _is_common(found: Led | None, exchange: FleetExchange) -> bool:
    """Return whether all workers hold a snapshot of the same leader."""
    told = [inf, inf] if found is None else [float(found.worker), -float(found.worker)]
    seen = exchange.largest(torch.tensor([told], dtype=torch.float64))[0].tolist()
    return seen[0] == -seen[1]


def _received(rounds: Rounds, exchange: FleetExchange, *, step: int) -> Led:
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
    assert rounds.score.probe is not None
    refuses = False
    if rank != exchange.ranks[0]:
        judged = rounds.score.probe.judge(torch.stack([row, rounds.flat.x[0]]))
        refuses = not accepts_leader(*judged)
    share = exchange.mean(torch.tensor([[float(refuses)]]))
    return round(float(share) * exchange.workers)


def arrived(rounds: Rounds, exchange: LateExchange) -> Led | None:
    """Return the downloaded leader snapshot, or None if this worker leads."""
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
