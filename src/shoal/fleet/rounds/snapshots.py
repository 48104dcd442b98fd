"""Background rounds of one worker: what it publishes, whom it follows, and the pull that comes later."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import inf, isfinite, nan
from typing import Any, Protocol

import torch

from shoal.distributed.election import rank_order
from shoal.errors import DivergedError
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.late import LateExchange
from shoal.fleet.rounds.names import nodes_of, worker_number
from shoal.sync.base import Event
from shoal.sync.scoring import choose_leader
from shoal.sync.traffic import SCORE_BYTES, TransferRecord
from shoal.transfer.client import BackgroundFetcher, FetchedSnapshot
from shoal.transfer.server import WeightServer

_log = logging.getLogger(__name__)

# A follower fetches what its leader published last; a slow one may be two opportunities behind.
_KEPT = 3


class PostedRow(Protocol):
    """A worker's newest row on the board."""

    @property
    def row(self) -> Mapping[str, object]:
        """What it posted."""
        ...

    @property
    def age_seconds(self) -> float:
        """How long ago."""
        ...


class RowBoard(Protocol):
    """Where workers that do not meet tell each other how they stand."""

    def post(self, row: Mapping[str, object]) -> None:
        """Replace this worker's row. Returns at once."""
        ...

    def rows(self) -> Mapping[str, Any]:
        """The newest :class:`PostedRow` of all workers that are alive, by name. From memory."""
        ...


@dataclass(frozen=True, kw_only=True)
class Choice:
    """What was known at an opportunity, for the pull that comes later.

    Args:
        names: all workers known, in rank order.
        scores: of each.
    """

    names: tuple[str, ...]
    scores: tuple[float, ...]


class Follower:
    """One worker's background rounds.

    At its opportunity it posts its score, publishes its weights if nobody is better, and otherwise begins to
    fetch those of the best. Between two later steps it is pulled toward what has arrived.

    Args:
        rounds: the rule in this process.
        board: where scores are posted.
        server: of this worker's snapshots; it stays open.
        puller: fetches the leader's.
        name: this worker's.
        count: is told of what has been fetched.
    """

    def __init__(
        self,
        rounds: Rounds,
        board: RowBoard,
        server: WeightServer,
        puller: BackgroundFetcher,
        name: str,
        count: Callable[[FetchedSnapshot], None] = lambda _: None,
    ) -> None:
        self._rounds, self._board = rounds, board
        self._server, self._puller, self._name = server, puller, name
        self._count = count
        self._published = 0
        self._waiting: tuple[str, Choice] | None = None
        self.names: dict[int, str] = {}
        """Those of the workers in the last round, by number."""
        self.missed = 0
        """Opportunities at which the last snapshot was still to come, or to be taken."""

    is_under_way = False
    """A fetch that breaks off is given up."""

    def forget(self) -> None:
        """Snapshots are of no state in particular."""

    def note(self) -> dict[str, object]:
        """Everything is on the board."""
        return {}

    def meet(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """There is nothing to agree on."""
        return ()

    def before_meeting(self, names: Sequence[str]) -> tuple[Event, ...]:
        """Nobody is to have what this worker has not published."""
        return ()

    @torch.no_grad()
    def opportunity(self, names: Sequence[str] = ()) -> tuple[Event, ...]:
        """This worker's round: tell, publish, choose.

        Args:
            names: of the workers in the fleet; some may not have told anything yet.

        Raises:
            DivergedError: all have, and nobody has a finite score.
        """
        rounds = self._rounds
        own = rounds.note()["score"]
        score = float(own) if isinstance(own, int | float) else nan
        rows = {name: posted.row for name, posted in self._board.rows().items()}
        rows.pop(self._name, None)
        best = min((_score(row) for row in rows.values() if row.get("key")), default=inf)
        key = ""
        if isfinite(score) and score <= best:
            key, best = self._publish(), score
        rows[self._name] = {"score": score, "key": key, "weights": self._server.address}
        self._board.post(rows[self._name])
        known = sorted(rows, key=rank_order)
        told = [_score(rows[name]) for name in known]
        # Only who has published the very weights that its score is of can lead.
        scores = [
            value if rows[name].get("key") or value > best else nan
            for name, value in zip(known, told, strict=True)
        ]
        nodes = nodes_of({name: rows[name].get("weights") for name in known})
        rounds.traffic.nodes.update({worker_number(name): node for name, node in nodes.items()})
        me = worker_number(self._name)
        for other in (worker_number(name) for name in known if name != self._name):
            # To everybody else: over a round of all, the bytes of an all-gather.
            rounds.traffic.add(TransferRecord(kind="send", workers=(me, other), size=SCORE_BYTES))
        rounds.reset_period()
        try:
            leader = known[choose_leader(scores, step=rounds.steps)]
        except DivergedError:
            if any(map(isfinite, told)) or len(known) < len(names):
                return ()  # others are sound, or may be, and publish at their next opportunity
            raise
        call = Choice(names=tuple(known), scores=tuple(scores))
        if leader == self._name:
            return self._hold(call, None)
        if self._waiting is not None:
            self.missed += 1
            return ()
        self._waiting = (leader, call)
        self._puller.request([str(rows[leader]["weights"])], str(rows[leader]["key"]))
        return ()

    @torch.no_grad()
    def apply_arrived(self) -> tuple[Event, ...]:
        """Be pulled by what has arrived since the last step."""
        if self._waiting is None:
            return ()
        is_busy = self._puller.busy  # asked first: it may arrive between the two questions
        fetched = self._puller.take()
        if fetched is None:
            if not is_busy:
                _log.info(
                    "no snapshot of %s: %s", self._waiting[0], self._puller.pulls().last_error
                )
                self._waiting = None
            return ()
        self._count(fetched)
        (leader, call), self._waiting = self._waiting, None
        ends = tuple(worker_number(name) for name in (leader, self._name))
        self._rounds.traffic.add(
            TransferRecord(
                kind="broadcast", workers=ends, size=fetched.payload_bytes, source=ends[0]
            )
        )
        return self._hold(call, fetched)

    def hand_over(self) -> bool:
        """What others follow has been published."""
        return True

    def outlived_by(self, drawn: int) -> int:
        """All of them: whoever trained them may be followed, and nobody needs to."""
        return drawn

    def close(self) -> None:
        """End the thread."""
        self._puller.close()

    def _hold(self, call: Choice, fetched: FetchedSnapshot | None) -> tuple[Event, ...]:
        rounds = self._rounds
        self.names = {worker_number(name): name for name in call.names}
        exchange = LateExchange(
            call.names, self._name, call.scores, None if fetched is None else fetched.tensors
        )
        return rounds.late_round(exchange)

    def _publish(self) -> str:
        """A copy of weights and what goes with them, under a new key; training goes on in the originals."""
        rounds = self._rounds
        parts = {"x": rounds.flat.flat.detach().to("cpu", copy=True)}
        beside = rounds.beside.packed(momentum=rounds.sends_momentum)
        parts |= {name: part.to("cpu", copy=True) for name, part in beside.items()}
        self._published += 1
        key = f"{self._name}.{self._published}"
        self._server.publish(key, parts, keep=_KEPT, wire=rounds.wire_name, shared=True)
        return key


def _score(row: Mapping[str, object]) -> float:
    value = row.get("score")
    return float(value) if isinstance(value, int | float) else nan
