"""Keep and broadcast the leader's model.

The worker that writes a checkpoint or serves a joiner may be a bad one. Under a leader rule, it therefore
hands out the leader's weights and statistics instead of its own.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf, isfinite, nan
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from shoal.data.coverage import EMPTY, Coverage
from shoal.fleet.sync.rounds.exchange import FleetExchange, SnapshotExchange
from shoal.sync.base import Exchange, Outcome, Pull
from shoal.sync.policies import AuxiliaryState, Tensors, merge_statistics
from shoal.sync.scoring import accepts_leader, choose_leader
from shoal.sync.wire import sending_changes

if TYPE_CHECKING:
    from shoal.fleet.sync.rounds.driver import SyncDriver


@dataclass(frozen=True, kw_only=True, eq=False)
class LeaderSnapshot:
    """A read-only copy of the leader's model.

    Attributes:
        worker: The leader's worker number.
        is_own: Whether this worker is the leader.
        row: ``[d]`` weights.
        statistics: Buffers by name, or None if they have not been broadcast.
        coverage: The positions that the workers had reported when it was taken.
    """

    worker: int
    is_own: bool
    row: Tensor
    statistics: Mapping[str, Tensor] | None = None
    coverage: Coverage = EMPTY

    def auxiliary_state(self, own: AuxiliaryState) -> AuxiliaryState:
        """Return the auxiliary state for these weights. A follower's momentum is zeroed."""
        statistics = own.statistics if self.statistics is None else self.statistics
        momentum = own.momentum
        if not self.is_own:
            momentum = {name: torch.zeros_like(buffer) for name, buffer in momentum.items()}
        return replace(own, momentum=momentum, statistics=statistics)


@dataclass
class LeaderTracker:
    """What a replica knows of the latest leader.

    Attributes:
        snapshot: Its model. If None, checkpoints and joiners get this replica's.
        exchange: The last one that has set ``snapshot``.
        has_led_own_round: Whether this replica led its latest background round.
    """

    snapshot: LeaderSnapshot | None = None
    exchange: FleetExchange | None = None
    has_led_own_round: bool = False


def _keep_leader(rounds: SyncDriver, found: LeaderSnapshot | None, exchange: FleetExchange) -> None:
    """Keep the snapshot, if checkpoints hold the leader and there are several workers."""
    rounds.leader.snapshot = None
    rounds.leader.exchange = exchange
    if found and rounds.keeps_leader and exchange.workers > 1:
        # This replica may have moved toward the leader, even if the sync point fails later.
        rounds.coverage |= exchange.coverage
        rounds.leader.snapshot = replace(found, coverage=rounds.coverage)


@torch.no_grad()
def broadcast_leader(rounds: SyncDriver, exchange: FleetExchange, *, step: int) -> LeaderSnapshot:
    """Choose the leader and broadcast whatever workers lack of its model. This is a collective call.

    With ``verify``, a leader that most followers reject is skipped.

    Raises:
        DivergedError: No worker has a finite score and finite weights.
        ExchangeFailed: A peer failed.
    """
    found = rounds.leader.snapshot if rounds.leader.exchange is exchange else None
    with sending_changes(exchange, None):
        if not _is_common(found, exchange) or found is None:
            found = _elect_and_broadcast(rounds, exchange, step=step)
        if found.statistics is None:
            own = rounds.auxiliary.read().statistics
            rank = exchange.members.index(found.worker)
            found = replace(found, statistics=broadcast_statistics(own, rank, exchange))
    _keep_leader(rounds, found, exchange)
    return rounds.leader.snapshot or found


def broadcast_statistics(own: Tensors, rank: int, exchange: Exchange) -> Tensors:
    """Return the statistics and buffers of ``rank``, given this worker's."""
    pull = Pull(toward="workers", fraction=1.0, rows=(0,), sources=(rank,) * exchange.workers)
    return merge_statistics("leader", own, pull, exchange)


@torch.no_grad()
def load_leader(rounds: SyncDriver, leader_snapshot: LeaderSnapshot) -> None:
    """Replace this worker's model with the leader's, with zero momentum."""
    rounds.flat.write(leader_snapshot.row.unsqueeze(0))
    rounds.coverage = leader_snapshot.coverage
    rounds.auxiliary.take(leader_snapshot.auxiliary_state(rounds.auxiliary.read()))


def record_leader(rounds: SyncDriver, outcome: Outcome[Any], exchange: FleetExchange) -> None:
    """Keep the leader's weights after a round, if this worker received and accepted them."""
    if exchange.workers == 1:
        _keep_leader(rounds, None, exchange)
    if (worker := outcome.leader) is None:
        return
    is_own = worker == exchange.members[exchange.ranks[0]]
    row = None if outcome.is_leader_refused else exchange.received.get(worker)
    exchange.received.clear()
    if (center := rounds.rule.center(outcome.state)) is not None:
        row = center[0]
    elif is_own and row is None:
        row = _published_row(rounds)
    leader_snapshot = None if row is None else LeaderSnapshot(worker=worker, is_own=is_own, row=row)
    _keep_leader(rounds, leader_snapshot, exchange)


def _published_row(rounds: SyncDriver) -> Tensor:
    held = rounds.transport.passed
    own = rounds.flat.flat
    return own.clone() if held is None or held.dtype != own.dtype else held.to(own)


def _is_common(found: LeaderSnapshot | None, exchange: FleetExchange) -> bool:
    """Return whether all workers hold a snapshot of the same leader."""
    reported = [inf, inf] if found is None else [float(found.worker), -float(found.worker)]
    seen = exchange.largest(torch.tensor([reported], dtype=torch.float64))[0].tolist()
    return seen[0] == -seen[1]


def _elect_and_broadcast(
    rounds: SyncDriver, exchange: FleetExchange, *, step: int
) -> LeaderSnapshot:
    scores = exchange.scores([rounds.score.for_output_model(shards=rounds.shards)])
    refused: list[tuple[int, LeaderSnapshot]] = []
    while not refused or any(map(isfinite, scores)):
        rank = choose_leader(scores, step=step)
        row = exchange.from_workers(rounds.flat.x, (rank,) * exchange.workers)[0]
        is_own = rank == exchange.ranks[0]
        row = _published_row(rounds) if is_own else row
        found = LeaderSnapshot(worker=exchange.members[rank], is_own=is_own, row=row)
        refusals = _count_rejections(rounds, exchange, row, rank) if rounds.verifies else 0
        if 2 * refusals <= exchange.workers - 1:
            return found
        refused.append((refusals, found))
        scores[rank] = nan
    return min(refused, key=lambda one: one[0])[1]


def _count_rejections(rounds: SyncDriver, exchange: FleetExchange, row: Tensor, rank: int) -> int:
    assert rounds.score.probe is not None
    refuses = False
    if rank != exchange.ranks[0]:
        judged = rounds.score.probe.judge(torch.stack([row, rounds.flat.x[0]]))
        refuses = not accepts_leader(*judged)
    share = exchange.mean(torch.tensor([[float(refuses)]]))
    return round(float(share) * exchange.workers)


def find_downloaded_leader(rounds: SyncDriver, exchange: SnapshotExchange) -> LeaderSnapshot | None:
    """Return the best downloaded snapshot, or None if this worker leads."""
    if (rank := exchange.leader) is None:
        return None
    _, statistics = rounds.auxiliary.part_names(momentum=False)
    exchange.expect(statistics)
    return LeaderSnapshot(
        worker=exchange.members[rank],
        is_own=False,
        row=exchange.arrived[rank]["x"].to(rounds.flat.flat),
        coverage=rounds.coverage,
        statistics=broadcast_statistics(rounds.auxiliary.read().statistics, rank, exchange),
    )
