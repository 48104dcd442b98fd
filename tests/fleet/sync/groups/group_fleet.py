"""A scriptable worker for group tests. The model has one weight per sample, so a group's gradients touch
only its own samples. The worker records a hash of its state after every commit."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

import shoal
from shoal.distributed.control.base import SupervisorState
from shoal.distributed.control.quorum import name_group_quorum
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.distributed.elastic.world import ElasticWorld
from shoal.fleet.sync.groups import representative
from shoal.fleet.sync.groups.link import InterGroupLink
from tests.state_hash import state_hash
from tests.support import processes
from tests.support.links import Board, BoardLink

SLOTS = 8


class GroupBoardLink(BoardLink):
    """A fake supervisor link with one board per group."""

    def __init__(self, boards: Sequence[str], *, group: int, slot: int, name: str):
        super().__init__(boards[group], slot=slot, name=name)
        self._boards = [Board(path) for path in boards]
        self.group = group
        self.groups = len(boards)
        self.quorum = name_group_quorum(group)

    @property
    def state(self) -> SupervisorState:
        return SupervisorState(group_sizes=self.group_sizes, trained_groups=self.trained_groups)

    @property
    def group_sizes(self) -> tuple[int, ...]:
        """Live workers that have reached the barrier."""
        return tuple(
            sum(board.get(s, 4) > 0 and not board.get(s, 2) for s in range(board.workers))
            for board in self._boards
        )

    @property
    def trained_groups(self) -> tuple[int, ...]:
        """The groups with a live worker that has reported commits."""
        return tuple(
            group
            for group, board in enumerate(self._boards)
            if any(board.commits(s) > 0 and not board.get(s, 2) for s in range(board.workers))
        )

    def fleet_trained(self) -> bool:
        """Whether another worker of any group has reported commits and is not dead."""
        return any(
            board.commits(s) > 0 and not board.get(s, 2)
            for group, board in enumerate(self._boards)
            for s in range(board.workers)
            if (group, s) != (self.group, self._slot)
        )

    def ready(self) -> None:
        processes.tell("ready")
        super().ready()


class Model(nn.Module):
    """One weight per sample, a BatchNorm layer, and a constant loss offset."""

    def __init__(self, samples: int, start: float, handicap: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.full((samples,), start))
        self.norm = nn.BatchNorm1d(1)
        self.handicap = handicap

    def forward(self, numbers: torch.Tensor) -> torch.Tensor:
        own = self.weight[numbers]
        seen = self.norm(own.unsqueeze(1))
        return 0.5 * own.square().mean() + self.handicap + 0.0 * seen.sum()


def train(
    boards: Sequence[str],
    group: int,
    slot: int,
    *,
    samples: int = 40,
    epochs: int = 4,
    local_batch: int = 2,
    sync: Any = None,
    die: tuple[str, int] | None = None,
    pause_seconds: float = 0.0,
    hold_at: int | None = None,
    hold_seconds: float = 60.0,
    nan_at: int | None = None,
    run_dir: str | None = None,
    resume: bool | None = None,
    save_to: str | None = None,
    die_step: int | None = None,
    best: int = 0,
    stops_at: int | None = None,
    lingers: bool = False,
    regroup_seconds: float | None = None,
) -> dict[str, Any]:
    """Run one worker. ``die`` kills it "before" round n, or "between" receiving and broadcasting the
    result. From step ``hold_at`` it waits for the test, and from ``nan_at`` its loss is NaN. Group ``best``
    has the lowest loss. The loops break after step ``stops_at``. With ``lingers``, the script never ends."""
    if regroup_seconds is not None:
        representative._REGROUP_SECONDS = regroup_seconds
    torch.set_num_threads(1)
    torch.manual_seed(group)
    logging.getLogger("shoal").setLevel(logging.INFO)
    logging.getLogger("shoal").handlers.clear()
    logging.getLogger("shoal").propagate = True
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    link = GroupBoardLink(boards, group=group, slot=slot, name=f"w{slot}")
    world = ElasticWorld(link, timing=ElasticTimeouts(patience_seconds=30.0))
    # Only the first worker starts with the right weights.
    model = Model(samples, 1.0 if (group, slot) == (0, 0) else 77.0, float(group != best))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    rule = sync or shoal.sync.Leader(sync_every=4, pull=0.25)
    fleet = shoal.init(
        model,
        optimizer,
        sync=rule,
        seed=0,
        world=world,
        run_dir=run_dir,
        resume=resume,
        checkpoint_seconds=60.0,
    )
    loop: Any = fleet._strategy
    rounds: list[dict[str, Any]] = []
    _watch(loop, rounds, die)
    numbers = torch.arange(samples)
    InterGroupLink.announce = _report_join_request  # type: ignore[method-assign]
    fleet.probe(numbers[:8], lambda m, x: (m(x) * len(x), len(x)))
    if getattr(rule, "score", "own") != "probe":
        loop.rounds.score.probe = None
    drawn: list[tuple[int, list[int]]] = []
    hashes: list[tuple[int, int, str]] = []
    for epoch in fleet.epochs(epochs):
        processes.tell(("epoch", epoch, fleet.step_count))
        for batch in fleet.batches(numbers, local_batch=local_batch):
            _hold(boards, fleet, hold_at, hold_seconds)
            time.sleep(pause_seconds)
            at = (loop.progress.lineage, fleet.epoch)
            bad = nan_at is not None and fleet.step_count >= nan_at
            fleet.backward(model(batch) * (float("nan") if bad else 1.0))
            if die_step is not None and fleet.step_count >= die_step:
                os.kill(os.getpid(), 9)
            if fleet.step():
                drawn.append((at[1], batch.tolist()))
                hashes.append((loop.progress.commits, fleet.step_count, _hash(fleet)))
                if len(hashes) < 200:
                    processes.tell(("step", fleet.step_count, fleet.workers))
            if fleet.step_count == stops_at:
                break
        if fleet.step_count == stops_at:
            break
    if stops_at is not None and group == best:
        time.sleep(2.0)  # Injected delay: the other group reaches the final sync first.
    result = {
        "drawn": drawn,
        "hashes": hashes,
        "rounds": rounds,
        "final": _hash(fleet),
        "weights": model.weight.tolist(),
        "leader": list(loop._selector.served["leader"].model.weight.tolist())
        if loop._selector.served
        else None,
        "samples_seen": fleet.samples_seen,
        "step": fleet.step_count,
        "primary": fleet.is_primary,
        "name": link.name,
        "group": group,
    }
    if save_to is not None:
        fleet.save(save_to)
    if lingers:
        processes.tell("lingering")
        time.sleep(240.0)
    fleet.close()
    return result


def _report_join_request(link: InterGroupLink) -> None:
    """Report that the group has requested its first inter-group sync."""
    processes.tell("join request")


def _hash(fleet: shoal.Fleet) -> str:
    """Hash the state that all members of a group share."""
    tree: Any = fleet._worker_state.snapshot()
    return state_hash({k: v for k, v in tree.items() if k not in ("coming", "evaluation")})


def _watch(loop: Any, rounds: list[dict[str, Any]], die: tuple[str, int] | None) -> None:
    """Record the weights around each inter-group result, and inject the scripted kill."""
    apply, start = loop._apply, loop._representative.start
    begun = 0

    def watched_start(report: Any, lineage: str) -> Any:
        nonlocal begun
        operation = report.operation
        begun += operation == "round"
        if die == ("before", begun) and operation == "round":
            os.kill(os.getpid(), 9)
        attempt = start(report, lineage)
        if die == ("between", begun) and operation == "round":
            while not attempt.wait(1.0):
                pass
            os.kill(os.getpid(), 9)
        return attempt

    def watched_apply(result: Any) -> None:
        before, is_entry = loop.rounds.flat.flat.clone(), not loop._shared.entered
        is_due = loop.rounds.is_due
        apply(result)
        rounds.append(
            {
                "step": loop.progress.step,
                "before": before[: len(loop.worker_state.executor.model.weight)].tolist(),
                "after": loop.rounds.flat.flat[
                    : len(loop.worker_state.executor.model.weight)
                ].tolist(),
                "kinds": [row["kind"] for row in result.events],
                "leader": [r.get("leader") for r in result.events][:1],
                "groups": [report.get("group", 0) for report in result.reports],
                "tree": result.tree is not None,
                "has_round": is_due,
                "is_entry": is_entry,
                "sync_key": result.key,
                "is_last": result.is_last,
            }
        )

    loop._apply = watched_apply
    loop._representative.start = watched_start
    lose = loop.rounds.reset_period

    def watched_lose() -> None:
        lose()
        weights = loop.worker_state.executor.model.weight.tolist()
        rounds.append({"step": loop.progress.step, "lost": True, "after": weights})

    loop.rounds.reset_period = watched_lose


def _hold(boards: Sequence[str], fleet: shoal.Fleet, hold_at: int | None, seconds: float) -> None:
    if hold_at is None or fleet.step_count < hold_at:
        return
    waited = time.monotonic()
    while not Path(f"{boards[0]}.go").exists() and time.monotonic() - waited < seconds:
        time.sleep(0.01)
