"""The board's verbs at the control endpoint."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict

from shoal.control.coordination_client import WAIT_SECONDS
from shoal.launcher.board import Board
from shoal.launcher.requests import BadRequest, Body, Reply, integer, text, texts


class BoardVerbs:
    """Pure dispatch on a board, without any network.

    Args:
        board: the state.
        lives: whether a worker of that name was started in this run and has not ended. It is asked without
            the board's lock, for whoever knows it may be telling the board of an end.
    """

    def __init__(self, board: Board, lives: Callable[[str], bool]) -> None:
        self._board, self._lives = board, lives

    def handlers(self) -> dict[str, Callable[[Body], Reply]]:
        """What answers each verb."""
        return {
            "count": self._count,
            "wait_round": self._wait_round,
            "post": self._post,
            "rows": lambda _body: {"rows": self._board.rows()},
            "lease": self._lease,
            "drew": self._drew,
            "settle": self._settle,
            "account": lambda _body: self._account(),
            "mark": lambda _body: self._mark(),
            "restore": self._restore,
        }

    def _count(self, body: Body) -> Reply:
        return self._board.count(
            self._name(body),
            text(body, "round"),
            integer(body, "steps"),
            target=integer(body, "target"),
            members=texts(body, "members"),
        )

    def _wait_round(self, body: Body) -> Reply:
        key, seen = text(body, "round"), integer(body, "seen")
        return self._board.wait_round(self._name(body), key, seen, WAIT_SECONDS)

    def _post(self, body: Body) -> Reply:
        row = body.get("row")
        if not isinstance(row, dict):
            raise BadRequest(400, "post takes a row (an object)")
        self._board.post(self._name(body), row)
        return {"rows": self._board.rows()}

    def _lease(self, body: Body) -> Reply:
        name, drawn = self._name(body), integer(body, "drawn")
        with self._board.leases_of(name) as leases:
            leases.drew(name, drawn)
            lease = leases.lease(
                name,
                epoch=integer(body, "epoch"),
                samples=integer(body, "samples"),
                count=integer(body, "count"),
                request=integer(body, "request"),
                again=body.get("again") is True,
            )
        return asdict(lease)

    def _drew(self, body: Body) -> Reply:
        name, drawn = self._name(body), integer(body, "drawn")
        with self._board.leases_of(name) as leases:
            leases.drew(name, drawn)
        return {}

    def _settle(self, body: Body) -> Reply:
        name, drawn = self._name(body), integer(body, "drawn")
        with self._board.leases_of(name) as leases:
            leases.settle(name, drawn)
        return {}

    def _account(self) -> Reply:
        with self._board.lock:
            return asdict(self._board.leases.account())

    def _mark(self) -> Reply:
        with self._board.lock:
            return self._board.leases.mark()

    def _restore(self, body: Body) -> Reply:
        mark = body.get("mark")
        if not isinstance(mark, dict):
            raise BadRequest(400, "restore takes a mark (an object)")
        with self._board.lock:
            return {"restored": self._board.leases.restore(mark)}

    def _name(self, body: Body) -> str:
        name = text(body, "name")
        if not self._lives(name):
            raise BadRequest(409, f"worker = {name!r}; no such worker is alive in this run")
        return name
