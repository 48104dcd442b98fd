"""Asynchronous leader rounds: publish scores, download the leader's weights, and apply them later."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import inf, isfinite, nan
from typing import Any, Protocol

import torch

from shoal.distributed.election import rank_order
from shoal.errors import DivergedError
from shoal.fleet.rounds.driver import SyncDriver
from shoal.fleet.rounds.exchange import FleetExchange, SnapshotExchange, nodes_of, worker_number
from shoal.sync.base import Event
from shoal.sync.scoring import choose_leader
from shoal.sync.traffic import SCORE_BYTES, TransferRecord
from shoal.transfer.client import BackgroundFetcher, FetchedSnapshot
from shoal.transfer.server import WeightServer

_log = logging.getLogger(__name__)

# A slow follower can be two rounds behind the leader's latest snapshot.
_KEPT = 3


class StatusStore(Protocol):
    """The part of the coordination store where workers publish their status."""

    def post(self, row: Mapping[str, object]) -> None:
        """Replace this worker's row, without blocking."""
        ...

    def rows(self) -> Mapping[str, Any]:
        """Return the cached entries of all live workers, each with a ``row`` attribute."""
        ...


@dataclass(frozen=True, kw_only=True)
class LeaderChoice:
    """The workers and scores, in rank order, at the time a leader was chosen."""

    names: tuple[str, ...]
    scores: tuple[float, ...]


class AsyncLeaderFollower:
    """Runs one worker's asynchronous rounds under a leader rule.

    When a round is due, the worker posts its score. It publishes its weights if it is the best, and
    otherwise starts downloading the best worker's. The pull is applied between two later steps.
    """

    def __init__(
        self,
        rounds: SyncDriver,
        status_store: StatusStore,
        server: WeightServer,
        puller: BackgroundFetcher,
        name: str,
        count: Callable[[FetchedSnapshot], None] = lambda _: None,
    ) -> None:
        self._rounds, self._status_store = rounds, status_store
        self._server, self._puller, self._name = server, puller, name
        self._count = count
        self._published = 0
        self._waiting: tuple[str, LeaderChoice] | None = None
        self.names: dict[int, str] = {}
        """Worker names by number."""
        self.missed = 0
        """Rounds skipped because the previous snapshot had not been applied yet."""

    is_interrupted = False
    """Interrupted downloads are dropped, not resumed."""

    def forget(self) -> None:
        """Do nothing, because snapshots stay valid after loading a state."""

    def metadata(self) -> dict[str, object]:
        """Return no metadata, because scores go through the coordination store."""
        return {}

    def meet(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """Do nothing at a sync point."""
        return ()

    def flush(self, names: Sequence[str]) -> tuple[Event, ...]:
        """Do nothing before a sync point."""
        return ()

    @torch.no_grad()
    def run_round(self, names: Sequence[str] = ()) -> tuple[Event, ...]:
        """Post this worker's score, then publish its weights or start a download.

        Raises:
            DivergedError: All of ``names`` have posted, and no score is finite.
        """
        rounds = self._rounds
        own = rounds.metadata()["score"]
        score = float(own) if isinstance(own, int | float) else nan
        rows = {name: posted.row for name, posted in self._status_store.rows().items()}
        rows.pop(self._name, None)
        best = min((_score(row) for row in rows.values() if row.get("key")), default=inf)
        key = ""
        if isfinite(score) and score <= best:
            key, best = self._publish(), score
        rows[self._name] = {"score": score, "key": key, "weights": self._server.address}
        self._status_store.post(rows[self._name])
        known = sorted(rows, key=rank_order)
        reported = [_score(rows[name]) for name in known]
        # A worker can lead only if it published the weights that it scored.
        scores = [
            value if rows[name].get("key") or value > best else nan
            for name, value in zip(known, reported, strict=True)
        ]
        nodes = nodes_of({name: rows[name].get("weights") for name in known})
        rounds.traffic.nodes.update({worker_number(name): node for name, node in nodes.items()})
        me = worker_number(self._name)
        for other in (worker_number(name) for name in known if name != self._name):
            # Summed over all workers, this equals the payload of an all-gather.
            rounds.traffic.add(TransferRecord(kind="send", workers=(me, other), size=SCORE_BYTES))
        rounds.reset_period()
        try:
            leader = known[choose_leader(scores, step=rounds.steps)]
        except DivergedError:
            if any(map(isfinite, reported)) or len(known) < len(names):
                # A healthy worker may still publish in its next round.
                return ()
            raise
        choice = LeaderChoice(names=tuple(known), scores=tuple(scores))
        if leader == self._name:
            return self._apply_pull(choice, None)
        if self._waiting is not None:
            self.missed += 1
            return ()
        self._waiting = (leader, choice)
        self._puller.request([str(rows[leader]["weights"])], str(rows[leader]["key"]))
        return ()

    @torch.no_grad()
    def apply_arrived(self) -> tuple[Event, ...]:
        """Apply the pull if the download has finished."""
        if self._waiting is None:
            return ()
        # Read this before take(), since the download can finish in between.
        is_busy = self._puller.busy
        fetched = self._puller.take()
        if fetched is None:
            if not is_busy:
                _log.info(
                    "Could not download the snapshot of %s: %s",
                    self._waiting[0],
                    self._puller.pulls().last_error,
                )
                self._waiting = None
            return ()
        self._count(fetched)
        (leader, choice), self._waiting = self._waiting, None
        ends = tuple(worker_number(name) for name in (leader, self._name))
        self._rounds.traffic.add(
            TransferRecord(
                kind="broadcast", workers=ends, size=fetched.payload_bytes, source=ends[0]
            )
        )
        return self._apply_pull(choice, fetched)

    def hand_over(self) -> bool:
        """Return True, because no peer depends on this worker's state."""
        return True

    def count_durable(self, drawn: int) -> int:
        """Count all drawn samples as safe, because no peer depends on their updates."""
        return drawn

    def close(self) -> None:
        """Stop the download thread."""
        self._puller.close()

    def _apply_pull(
        self, choice: LeaderChoice, fetched: FetchedSnapshot | None
    ) -> tuple[Event, ...]:
        rounds = self._rounds
        self.names = {worker_number(name): name for name in choice.names}
        exchange = SnapshotExchange(
            choice.names, self._name, choice.scores, None if fetched is None else fetched.tensors
        )
        return rounds.run_snapshot_round(exchange)

    def _publish(self) -> str:
        rounds = self._rounds
        parts = {"x": rounds.flat.flat.detach().to("cpu", copy=True)}
        auxiliary = rounds.auxiliary.packed(momentum=rounds.sends_momentum)
        parts |= {name: part.to("cpu", copy=True) for name, part in auxiliary.items()}
        self._published += 1
        key = f"{self._name}.{self._published}"
        self._server.publish(key, parts, keep=_KEPT, wire=rounds.wire_name, shared=True)
        return key


def _score(row: Mapping[str, object]) -> float:
    value = row.get("score")
    return float(value) if isinstance(value, int | float) else nan
