"""Asynchronous leader rounds: publish scores, download the leader's weights, and apply them later.

Workers never wait for each other. Each posts a :class:`LeaderStatus` to the supervisor, and reads its
peers' from a cache. If a leader dies or replaces its snapshot during a download, that round is dropped.
A dead worker's status disappears from the cache, so the next round follows another.

The peers' scores are older than a worker's own. It therefore compares the best one that has a snapshot with
the score that it had itself at that time (:func:`~shoal.sync.scoring.recall_score`). The supervisor gives
the age of each status, so the machines' clocks need not agree. A follower that has since overtaken the
leader's snapshot would be pulled back by it, so it trains on and downloads the leader's next one. If that
has not appeared by its own next round, the earlier round is dropped.

Invariant: the supervisor's replies carry the coverage of every snapshot that they list, so a follower has
merged it before the snapshot's weights arrive.
"""

from __future__ import annotations

import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf, isfinite, nan

import torch
from torch import Tensor

from shoal.data.coverage import EMPTY, Coverage
from shoal.distributed.control.coordination_client import CoordinationClient
from shoal.distributed.election import rank_order
from shoal.distributed.transfer.client import BackgroundFetcher, FetchedSnapshot
from shoal.distributed.transfer.server import WeightServer
from shoal.errors import DivergedError
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.exchange import (
    FleetExchange,
    SnapshotExchange,
    nodes_of,
    worker_number,
)
from shoal.fleet.sync.rounds.leader import find_downloaded_leader
from shoal.fleet.sync.rounds.messages import LeaderStatus, Message
from shoal.fleet.sync.rounds.score import drop_explained_lock_in
from shoal.sync.base import Event
from shoal.sync.policies import apply_policies
from shoal.sync.scoring import RECALLED_SCORES, choose_leader, recall_score
from shoal.sync.traffic import SCORE_BYTES

_log = logging.getLogger(__name__)

# A slow follower can be two rounds behind the leader's latest snapshot.
_KEPT = 3


class AsyncRounds(ABC):
    """The rounds that one worker runs by itself. The defaults suit workers that hold all weights.

    Attributes:
        names: Worker names by the rule's worker number.
    """

    names: dict[int, str]

    @abstractmethod
    def forget(self) -> None:
        """Reset after this worker has loaded a peer's state."""

    @abstractmethod
    def on_quorum(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """Communicate in a sync point. May raise ExchangeFailed."""

    @abstractmethod
    def run_round(self, names: Sequence[str]) -> tuple[Event, ...]:
        """Run a round among the members ``names``. May raise ServerLost."""

    @property
    def is_interrupted(self) -> bool:
        """Whether an interrupted round must finish before the next step. A download is dropped instead."""
        return False

    def report(self) -> Message:
        """Return a report for the next sync point. Scores go through the supervisor instead."""
        return Message()

    def apply_arrived(self) -> tuple[Event, ...]:
        """Apply the weights that were downloaded since the last step."""
        return ()

    def flush(self, names: Sequence[str]) -> tuple[Event, ...]:
        """Push the updates since the last round, before a sync point. May raise ServerLost."""
        return ()

    def hand_over(self) -> bool:
        """Give a peer the state that only this worker holds, and return whether that worked."""
        return True

    def shared_coverage(self, exchange: FleetExchange) -> Coverage:
        """Return the coverage of weights that are no worker's replica. May raise ExchangeFailed."""
        return EMPTY

    def close(self) -> None:  # noqa: B027
        """Release threads, if there are any."""


@dataclass(frozen=True)
class _AwaitedSnapshot:
    """The snapshot of worker ``name`` that follows ``key``. It must score at most ``limit``."""

    name: str
    key: str
    limit: float


class AsyncLeaderFollower(AsyncRounds):
    """Runs one worker's asynchronous rounds under a leader rule.

    When a round is due, the worker posts its score. It publishes its weights if it is the best, and
    otherwise starts downloading the best worker's. The pull is applied between two later steps. With
    ``Leader(groups=)``, each group's best publishes, and a global round downloads up to two snapshots.
    """

    def __init__(
        self,
        rounds: SyncDriver,
        status_store: CoordinationClient,
        server: WeightServer,
        puller: BackgroundFetcher,
        name: str,
        count: Callable[[FetchedSnapshot], None] = lambda _: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.rounds = rounds
        self._status_store = status_store
        self._server = server
        self._puller = puller
        self._name = name
        self._count = count
        self._clock = clock
        self._history: list[tuple[float, float]] = []  # the time and score of the latest rounds
        self._steps: dict[int, int] = {}  # by worker number, as last posted
        self._noise: dict[int, float | None] = {}
        self._published = 0
        self._group_of: dict[str, int] = {}
        # The round that awaits snapshots, and its remaining downloads. The first of them is running,
        # unless it is awaited.
        self._round: SnapshotExchange | None = None
        self._downloads: list[tuple[int, LeaderStatus]] = []
        self._awaited: _AwaitedSnapshot | None = None
        self.names: dict[int, str] = {}
        """Worker names by number."""

    @property
    def has_arrived(self) -> bool:
        """Whether :meth:`apply_arrived` has something to do."""
        if (awaited := self._awaited) is not None:
            return self._find_awaited(awaited) is not None
        return bool(self._downloads) and not self._puller.busy

    def forget(self) -> None:
        """Withdraw this worker's snapshot and drop its round, after it has loaded another state."""
        self._round = None
        self._history = []
        self._stop_waiting()
        self._status_store.post(LeaderStatus().encode())

    def on_quorum(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """Note the members' groups."""
        self._group_of = dict(zip(exchange.reports, exchange.group_of, strict=True))
        return ()

    @torch.no_grad()
    def run_round(self, names: Sequence[str] = ()) -> tuple[Event, ...]:
        """Post this worker's score, then publish its weights or start a download.

        Raises:
            DivergedError: All of ``names`` have posted, and no score is finite.
        """
        rounds = self.rounds
        self._stop_waiting()
        statuses = self._post_score(names)
        known = list(statuses)
        reported = [_score(status) for status in statuses.values()]
        # A worker can lead only if it published the weights that it scored.
        scores = [
            value if statuses[name].key or value > self._best_near(name, statuses) else nan
            for name, value in zip(known, reported, strict=True)
        ]
        rounds.reset_period()
        try:
            leader = choose_leader(scores, step=rounds.steps)
        except DivergedError:
            if any(map(isfinite, reported)) or len(known) < len(names):
                # A healthy worker may still publish in its next round.
                return ()
            raise
        self.names |= {worker_number(name): name for name in known}
        self._steps = {worker_number(name): status.steps for name, status in statuses.items()}
        self._noise = {worker_number(name): status.noise for name, status in statuses.items()}
        groups = [self._group_of.get(name, 0) for name in known]
        exchange = SnapshotExchange(known, self._name, scores, groups)
        has_groups = len(set(groups)) > 1
        if not has_groups and known[leader] == self._name:
            return self._apply_round(exchange)
        if self._downloads:  # The previous snapshot has not been applied yet.
            return ()
        leaders = _list_leaders(rounds, exchange) if has_groups else [leader]
        self._round = exchange
        self._downloads = [(rank, statuses[known[rank]]) for rank in leaders]
        return self._continue_round()

    def _post_score(self, members: Sequence[str]) -> dict[str, LeaderStatus]:
        """Publish the weights if they lead this worker's group. Return what it compares, in rank order."""
        rounds = self.rounds
        score = nan if (own := rounds.report().score) is None else own
        now = self._clock()
        self._history = [*self._history, (now, score)][-RECALLED_SCORES:]
        rows = self._status_store.rows()
        # A worker that missed the last sync point trains samples that the members train too.
        statuses = {
            name: status
            for name, posted in rows.items()
            if name != self._name and (name in members or not members)
            if (status := LeaderStatus.decode(posted.row)).score is not None
        }

        def recall_against(peers: Iterable[str]) -> float:
            published = [name for name in peers if statuses[name].key]
            best = min(published, key=lambda name: _score(statuses[name]), default=None)
            age_seconds = 0.0 if best is None else rows[best].age_seconds
            return recall_score(self._history, now - age_seconds)

        near = self._list_near(self._name, statuses)
        compared = recall_against(near)
        leads = isfinite(score) and compared <= self._best_near(self._name, statuses)
        if leads:
            # It replaces its group's earlier leader, and competes with those of other groups.
            statuses |= {name: replace(statuses[name], key="") for name in near}
            compared = recall_against(statuses)
        key = self._publish() if leads else ""
        status = LeaderStatus(
            score=score,
            key=key,
            address=self._server.address,
            steps=rounds.steps,
            noise=rounds.score.noise,
        )
        self._status_store.post(status.encode())
        statuses[self._name] = replace(status, score=compared)
        nodes = nodes_of({name: status.address for name, status in statuses.items()})
        rounds.traffic.nodes.update({worker_number(name): node for name, node in nodes.items()})
        me = worker_number(self._name)
        for other in (worker_number(name) for name in statuses if name != self._name):
            # Summed over all workers, this equals the payload of an all-gather.
            rounds.traffic.record("send", (me, other), SCORE_BYTES)
        return {name: statuses[name] for name in sorted(statuses, key=rank_order)}

    def _best_near(self, name: str, statuses: Mapping[str, LeaderStatus]) -> float:
        """Return the best published score in the group of worker ``name``."""
        near = (statuses[other] for other in self._list_near(name, statuses))
        return min((_score(one) for one in near if one.key), default=inf)

    def _list_near(self, name: str, workers: Iterable[str]) -> list[str]:
        """List those of ``workers`` that are in the group of worker ``name``."""
        group = self._group_of.get(name, 0)
        return [other for other in workers if self._group_of.get(other, 0) == group]

    def _continue_round(self) -> tuple[Event, ...]:
        """Start the round's next download, or apply the round once it has all snapshots."""
        assert self._round is not None
        if self._downloads:
            rank, status = self._downloads[0]
            if _score(status) > self._history[-1][1]:
                limit = self._round.scores([])[self._round.ranks[0]]
                name = self.names[self._round.members[rank]]
                self._awaited = _AwaitedSnapshot(name, status.key, limit)
            else:
                self._puller.request([status.address], status.key)
            return ()
        exchange = self._round
        self._round = None
        return self._apply_round(exchange)

    def _find_awaited(self, awaited: _AwaitedSnapshot) -> LeaderStatus | None:
        posted = self._status_store.rows().get(awaited.name)
        status = LeaderStatus.decode(posted.row if posted else {})
        is_new = status.key not in ("", awaited.key)
        # A leader without a rival publishes even if it has become faulty.
        return status if is_new and _score(status) <= awaited.limit else None

    def _stop_waiting(self) -> None:
        if self._awaited is not None:
            self._awaited = None
            self._downloads.clear()

    def _apply_round(self, exchange: SnapshotExchange) -> tuple[Event, ...]:
        events = _run_snapshot_round(self.rounds, exchange)
        if exchange.ranks[0] != 0:  # Every worker counts the leads, and one report is enough.
            return tuple(event for event in events if event.kind != "lock_in")
        # The posts of equal workers are a period apart, and their scores differ by the progress since.
        scores = [score for _, score in self._history if isfinite(score)]
        return drop_explained_lock_in(
            events,
            self._steps,
            self._noise,
            shards=self.rounds.shards,
            slack_steps=self.rounds.rule.period or 0,
            slack_loss=max(scores) - scores[-1] if scores else 0.0,
        )

    @torch.no_grad()
    def apply_arrived(self) -> tuple[Event, ...]:
        """Start an awaited download, or apply the pull if its downloads have finished."""
        if not self._downloads:
            return ()
        if self._awaited is not None:
            if (status := self._find_awaited(self._awaited)) is not None:
                self.rounds.coverage |= self._status_store.trained
                self._downloads[0] = self._downloads[0][0], status
                self._puller.request([status.address], status.key)
                self._awaited = None
            return ()
        # Read this before take(), since the download can finish in between.
        is_busy = self._puller.busy
        fetched = self._puller.take()
        if fetched is None and is_busy:
            return ()
        rank, status = self._downloads.pop(0)
        if fetched is None:
            _log.info("Could not download the snapshot %s: %s", status.key, self._puller.last_error)
        if fetched is None or self._round is None:
            self._downloads.clear()
            return ()
        self._count(fetched)
        ends = (self._round.members[rank], worker_number(self._name))
        self.rounds.traffic.record("broadcast", ends, fetched.payload_bytes, source=ends[0])
        parts = fetched.tensors
        if len(set(self._round.group_of)) > 1:
            # The fetcher reuses these buffers for the next download, which may be another leader's.
            parts = {name: part.clone() for name, part in parts.items()}
        if (origin := _find_origin(self.rounds)) is not None:
            parts = {**parts, "x": origin[0] + parts["x"].to(origin)}
        self._round.arrived[rank] = parts
        return self._continue_round()

    def close(self) -> None:
        """Stop the download thread."""
        self._puller.close()

    def _publish(self) -> str:
        rounds = self.rounds
        row, origin = rounds.flat.flat.detach(), _find_origin(rounds)
        parts = {"x": row.to("cpu", copy=True) if origin is None else (row - origin[0]).cpu()}
        auxiliary = rounds.auxiliary.packed(momentum=rounds.sends_momentum)
        parts |= {name: part.to("cpu", copy=True) for name, part in auxiliary.items()}
        self._published += 1
        key = f"{self._name}.{self._published}"
        wire = "bf16" if origin is not None and rounds.wire == "bf16" else "fp32"
        self._server.publish(key, parts, keep=_KEPT, wire=wire, shared=True)
        return key


def _find_origin(rounds: SyncDriver) -> Tensor | None:
    """Return the ``[1, d]`` weights that snapshots are sent relative to. Without them, none is rounded."""
    return getattr(rounds.state, "origin", None)


@torch.no_grad()
def _list_leaders(rounds: SyncDriver, exchange: SnapshotExchange) -> list[int]:
    """Return the ranks that the next round follows, by running it on one weight."""
    signals = replace(rounds.score.round_signals(), judge=None)
    rounds.rule.exchange_round(rounds.state, rounds.flat.x[:, :1].clone(), exchange, signals)
    return list(exchange.missing)


@torch.no_grad()
def _run_snapshot_round(rounds: SyncDriver, exchange: SnapshotExchange) -> tuple[Event, ...]:
    """Run a round against downloaded snapshots, without restarting the period."""
    # The snapshot has fully arrived, so the round can work in place.
    signals = replace(rounds.score.round_signals(), gives_x=rounds.flat.allows_in_place)
    outcome = rounds.rule.exchange_round(rounds.state, rounds.flat.x, exchange, signals)
    aux_state = None
    for pull in outcome.pulls:
        momentum, statistics = rounds.auxiliary.part_names(momentum=rounds.sends_momentum)
        exchange.expect([*momentum, *statistics])
        before = aux_state or rounds.auxiliary.read()
        aux_state = apply_policies(rounds.rule, replace(outcome, pulls=(pull,)), before, exchange)
    is_refused = any(event.kind == "refused" for event in outcome.events)
    rounds.leader.snapshot = None if is_refused else find_downloaded_leader(rounds, exchange)
    rounds.leader.has_led_own_round = not exchange.arrived
    outcome = replace(outcome, state=replace(outcome.state, since=rounds.state.since))
    rounds.apply_outcome(outcome, aux_state)
    return outcome.events


def _score(status: LeaderStatus) -> float:
    return nan if status.score is None else float(status.score)
