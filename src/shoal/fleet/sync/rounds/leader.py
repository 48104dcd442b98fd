"""Broadcast the leader's model.

The worker that writes a checkpoint or serves a joiner may be a bad one. Under a leader rule, it therefore
hands out the leader's weights and statistics instead of its own.
"""

from __future__ import annotations

from dataclasses import replace
from math import inf, isfinite, nan

import torch
from torch import Tensor

from shoal.fleet.sync.rounds.driver import (
    LeaderSnapshot,
    SyncDriver,
    keep_leader,
    read_published_row,
)
from shoal.fleet.sync.rounds.exchange import FleetExchange, SnapshotExchange
from shoal.sync.base import Exchange, Pull
from shoal.sync.policies import Tensors, merge_statistics
from shoal.sync.scoring import accepts_leader, choose_leader
from shoal.sync.wire import sending_changes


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
    keep_leader(rounds, found, exchange)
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
        row = read_published_row(rounds) if is_own else row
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
