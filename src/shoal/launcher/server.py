"""Reading what a request to the control endpoint holds: each field checked, each mistake one line."""

from __future__ import annotations

import hmac
import json
import socket
import threading
from collections.abc import Callable, Mapping
from dataclasses import asdict
from http.server import BaseHTTPRequestHandler

from shoal.control.client import TOKEN_HEADER, version_conflict, versions
from shoal.control.coordination_client import WAIT_SECONDS
from shoal.control.http import BoundedServer
from shoal.control.supervisor_client import WATCH_SECONDS
from shoal.errors import UsageError
from shoal.launcher.coordination_store import CoordinationStore
from shoal.launcher.registry import WorkerRegistry
from shoal.launcher.worker_main import DIVERGED

Body = Mapping[str, object]
Reply = dict[str, object]

LONGEST_TEXT = 256


class BadRequest(Exception):
    """A request this endpoint does not take; ``status`` is its HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def text(body: Body, key: str) -> str:
    """A short text.

    Raises:
        BadRequest: the field is missing or something else.
    """
    value = body.get(key)
    if not isinstance(value, str) or len(value) > LONGEST_TEXT:
        raise BadRequest(400, f"{key} is missing or not a short text")
    return value


def texts(body: Body, key: str) -> list[str]:
    """A list of short texts.

    Raises:
        BadRequest: the field is missing or something else.
    """
    values = body.get(key)
    if not isinstance(values, list) or not all(
        isinstance(value, str) and len(value) <= LONGEST_TEXT for value in values
    ):
        raise BadRequest(400, f"{key} is missing or not a list of short texts")
    return values


def rows(body: Body) -> list[dict[str, object]]:
    """The field ``rows``, a list of objects.

    Raises:
        BadRequest: the field is missing or something else.
    """
    found = body.get("rows")
    if not isinstance(found, list) or not all(isinstance(row, dict) for row in found):
        raise BadRequest(400, "rows is missing or not a list of objects")
    return found


def integer(body: Body, key: str) -> int:
    """A whole number.

    Raises:
        BadRequest: the field is missing or something else.
    """
    value = body.get(key)
    if not isinstance(value, int) or isinstance(value, bool):
        raise BadRequest(400, f"{key} is missing or not a whole number")
    return value


"""The board's verbs at the control endpoint."""


class CoordinationHandlers:
    """Pure dispatch on a board, without any network.

    Args:
        board: the state.
        lives: whether a worker of that name was started in this run and has not ended. It is asked without
            the board's lock, for whoever knows it may be telling the board of an end.
    """

    def __init__(self, board: CoordinationStore, lives: Callable[[str], bool]) -> None:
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


"""The control endpoint: a small HTTP/JSON server with a per-run token.

Workers, ``shoal resize`` and ``shoal run --join`` post to it; a roster holds the state.
Every request needs the token (compared in constant time), is bounded in size and in time, and is
answered with JSON; an error is ``{"error": one line}``.
"""


MAX_BODY_BYTES = 1 << 20
IDLE_SECONDS = 60.0
MAX_CONNECTIONS = 1024


class ControlHandlers:
    """What the endpoint does for each verb: pure dispatch on a roster, without any network.

    Args:
        roster: the state, the board's included.
        status: makes the document that ``status`` answers with.
        joined: what a machine that joins is told besides its workers' names.
    """

    def __init__(
        self, roster: WorkerRegistry, status: Callable[[], Reply], joined: Callable[[], Reply]
    ) -> None:
        self._roster, self._status, self._joined = roster, status, joined
        self._verbs: dict[str, Callable[[Body], Reply]] = {
            "hello": self._hello,
            "ready": self._ready,
            "announce": self._announce,
            "watch": self._watch,
            "progress": self._progress,
            "event": self._event,
            "metrics": self._metrics,
            "bye": self._bye,
            "resize": self._resize,
            "leave": self._leave,
            "join": self._join,
            "exited": self._exited,
            "orders": self._orders,
            "status": lambda _body: self._status(),
            **CoordinationHandlers(roster.board, roster.lives).handlers(),
        }

    def __call__(self, verb: str, body: Body) -> Reply:
        """Answer one request.

        Raises:
            BadRequest: what was asked cannot be done; the text says why.
        """
        handler = self._verbs.get(verb)
        if handler is None:
            raise BadRequest(404, f"no verb {verb[:40]!r}; there are {', '.join(self._verbs)}")
        try:
            return handler(body)
        except UsageError as error:
            raise BadRequest(400, str(error)) from None

    def _hello(self, body: Body) -> Reply:
        self._check_versions(body)
        name = text(body, "name")
        if not self._roster.hello(name, integer(body, "pid"), text(body, "host")):
            raise BadRequest(409, f"worker = {name!r}; no such worker was started in this run")
        return self._roster.news(name)

    def _ready(self, body: Body) -> Reply:
        name = text(body, "name")
        is_open = self._roster.wait_ready(name, WATCH_SECONDS)
        stopping = self._roster.stopping or self._roster.turned_back(name)
        return {"open": is_open, "stopping": stopping}

    def _announce(self, body: Body) -> Reply:
        self._roster.knock(text(body, "name"), integer(body, "knocks"))
        return {}

    def _watch(self, body: Body) -> Reply:
        return self._roster.wait_news(text(body, "name"), integer(body, "seen"), WATCH_SECONDS)

    def _progress(self, body: Body) -> Reply:
        row, age = body.get("row"), body.get("age_seconds")
        if not isinstance(row, dict) or not isinstance(age, int | float):
            raise BadRequest(400, "progress takes a row (an object) and age_seconds (a number)")
        self._roster.progress(text(body, "name"), row, float(age))
        return {}

    def _event(self, body: Body) -> Reply:
        self._roster.take(text(body, "name"), integer(body, "first"), rows(body))
        return {}

    def _metrics(self, body: Body) -> Reply:
        self._roster.take_metrics(text(body, "name"), integer(body, "first"), rows(body))
        return {}

    def _bye(self, body: Body) -> Reply:
        self._roster.bye(text(body, "name"))
        return {}

    def _resize(self, body: Body) -> Reply:
        before, after = self._roster.resize(integer(body, "workers"))
        return {"workers_before": before, "workers_after": after}

    def _leave(self, body: Body) -> Reply:
        name = text(body, "name")
        if not self._roster.ask_to_leave(name):
            raise BadRequest(400, f"name = {name!r}; no worker of that name is in the fleet")
        return {"name": name}

    def _join(self, body: Body) -> Reply:
        self._check_versions(body)
        host = text(body, "host") or "unnamed"
        members = self._roster.admit(integer(body, "workers"), host)
        return {
            "names": [member.name for member in members],
            "groups": [member.group for member in members],
            **self._joined(),
        }

    def _exited(self, body: Body) -> Reply:
        member = self._roster.get(text(body, "name"))
        if member is None or not member.host:
            raise BadRequest(400, "only workers of another machine are reported ended")
        code = integer(body, "code")
        self._roster.ended(member.name, code)
        anew = member.moves or (code == DIVERGED and self._roster.another_group_trains(member))
        return {"rejoin": anew and not self._roster.stopping}

    def _orders(self, body: Body) -> Reply:
        kill, end = self._roster.orders(texts(body, "names"))
        return {"kill": kill, "end": end, "stopping": self._roster.stopping}

    def _check_versions(self, body: Body) -> None:
        theirs = body.get("versions")
        conflict = version_conflict(versions(), theirs if isinstance(theirs, dict) else {})
        if conflict:
            raise BadRequest(409, conflict)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server_version = "shoal"
    sys_version = ""
    timeout = IDLE_SECONDS
    disable_nagle_algorithm = True

    @property
    def _owner(self) -> _Server:
        assert isinstance(self.server, _Server)
        return self.server

    def do_POST(self) -> None:
        try:
            self._answer(200, self._owner.verbs(self.path.lstrip("/"), self._body()))
        except BadRequest as error:
            self._answer(error.status, {"error": str(error)})

    def _body(self) -> Body:
        length = self.headers.get("Content-Length", "")
        if not length.isdigit() or int(length) > MAX_BODY_BYTES:
            self.close_connection = True
            raise BadRequest(413, f"a request has a length, of at most {MAX_BODY_BYTES} bytes")
        raw = self.rfile.read(int(length))  # before any refusal: unread bytes would reset the reply
        given = self.headers.get(TOKEN_HEADER, "").encode("latin-1", "replace")
        if not hmac.compare_digest(given, self._owner.token.encode()):
            self.close_connection = True
            raise BadRequest(401, "the token is not this run's (SHOAL_TOKEN or --token-file)")
        try:
            body = json.loads(raw)
        except ValueError:
            raise BadRequest(400, "the body is not JSON") from None
        if not isinstance(body, dict):
            raise BadRequest(400, "the body is not a JSON object")
        return body

    def _answer(self, status: int, reply: Reply) -> None:
        payload = json.dumps(reply).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(payload)))
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(payload)

    def log_message(self, format: str, *args: object) -> None:
        """Say nothing: requests are many and hold nothing a user wants to read."""


class _Server(BoundedServer):
    def __init__(self, address: tuple[str, int], token: str, verbs: ControlHandlers) -> None:
        self.token, self.verbs = token, verbs
        # A restart within a minute must get the port; two supervisors cannot share it all the same.
        is_six = ":" in address[0]
        listening = socket.create_server(
            address,
            family=socket.AF_INET6 if is_six else socket.AF_INET,
            backlog=128,
            dualstack_ipv6=is_six and socket.has_dualstack_ipv6(),
        )
        super().__init__(listening, _Handler, MAX_CONNECTIONS)


class ControlServer:
    """The endpoint on a socket. Whoever comes before :meth:`serve` is answered after it.

    Args:
        bind: address to listen on.
        port: port to listen on, 0 for any.
        token: the run's secret.
        verbs: what answers.

    Raises:
        UsageError: the port is in use, or the address is not this machine's.
    """

    def __init__(self, bind: str, port: int, token: str, verbs: ControlHandlers) -> None:
        try:
            self._server = _Server((bind, port), token, verbs)
        except OSError as error:
            raise UsageError(
                f"--bind {bind} --port {port}: cannot listen there ({error.strerror or error}); "
                "choose another port, or leave --port out to take any free one"
            ) from None
        self._thread = threading.Thread(
            target=self._server.serve_forever,
            kwargs={"poll_interval": 0.1},
            name="shoal-control",
            daemon=True,
        )

    @property
    def port(self) -> int:
        """The port it listens on."""
        return int(self._server.server_address[1])

    def serve(self) -> None:
        """Begin to answer, from background threads, until :meth:`close`."""
        self._thread.start()

    def close(self) -> None:
        """Stop listening."""
        if self._thread.ident is not None:
            self._server.shutdown()
            self._thread.join()
        self._server.server_close()
