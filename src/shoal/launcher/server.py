"""The supervisor's HTTP/JSON endpoint for workers, node agents and ``shoal resize``."""

from __future__ import annotations

import socket
from collections.abc import Callable
from functools import partial

from shoal._support.config import ConfigTable
from shoal.control.client import version_conflict, versions
from shoal.control.coordination_client import WAIT_SECONDS
from shoal.control.http import HttpError, HttpRequest, HttpServer, Route
from shoal.control.supervisor_client import WATCH_SECONDS
from shoal.data.coverage import Coverage
from shoal.errors import UsageError
from shoal.launcher.coordination_store import CoordinationStore
from shoal.launcher.registry import WorkerRegistry
from shoal.launcher.setup_exchange import SetupExchange
from shoal.launcher.worker_main import DIVERGED

Reply = dict[str, object]

MAX_STRING_LENGTH = 256
MAX_CONNECTIONS = 1024
IDLE_SECONDS = 60.0


class CoordinationHandlers:
    """RPC handlers for the coordination store.

    ``is_alive`` must be called without the store's lock. The registry holds its own lock when it
    calls the store, so the opposite order would deadlock.
    """

    def __init__(self, store: CoordinationStore, is_alive: Callable[[str], bool]) -> None:
        self._store, self._is_alive = store, is_alive

    def handlers(self) -> dict[str, Callable[[ConfigTable], Reply]]:
        return {
            "count": self._count,
            "wait_round": self._wait_round,
            "post": self._post,
            "rows": self._rows,
            "reserve": self._reserve,
            "drew": self._drew,
            "pending": lambda body: {"pending": self._store.pending(_period(body)).encode()},
        }

    def _count(self, body: ConfigTable) -> Reply:
        return self._store.count(
            self._live_worker(body),
            _short_string(body, "round"),
            body.require("steps", int),
            target=body.require("target", int),
            members=body.list_of("members", str),
        )

    def _wait_round(self, body: ConfigTable) -> Reply:
        key, seen = _short_string(body, "round"), body.require("seen", int)
        return self._store.wait_round(self._live_worker(body), key, seen, WAIT_SECONDS)

    def _post(self, body: ConfigTable) -> Reply:
        name, row = self._live_worker(body), body.require("row", dict)
        with self._store.lock:  # no worker may see the row before its coverage
            self._store.merge_trained(_period(body), _coverage(body, "trained"))
            self._store.post(name, row, _period(body))
            return self._rows(body)

    def _rows(self, body: ConfigTable) -> Reply:
        with self._store.lock:
            trained = self._store.merge_trained(_period(body), _coverage(body, "trained"))
            return {"rows": self._store.rows(), "trained": trained.encode()}

    def _reserve(self, body: ConfigTable) -> Reply:
        name = self._live_worker(body)
        count, request = body.require("count", int), body.require("request", int)
        return {"first": self._store.reserve(name, _period(body), count, request)}

    def _drew(self, body: ConfigTable) -> Reply:
        name, drawn = self._live_worker(body), body.require("drawn", int)
        pending = _coverage(body, "pending")
        return {"drawn": self._store.record_drawn(name, _period(body), drawn, pending)}

    def _live_worker(self, body: ConfigTable) -> str:
        name = _short_string(body, "name")
        if not self._is_alive(name):
            raise HttpError(409, f"No worker named {name!r} is alive in this run.")
        return name


class ControlHandlers:
    """RPC handlers for the worker registry.

    Args:
        status: Builds the reply to ``status``.
        join_config: Builds the settings that a joining machine inherits.
    """

    def __init__(
        self,
        registry: WorkerRegistry,
        status: Callable[[], Reply],
        join_config: Callable[[], Reply],
    ) -> None:
        self._registry, self._status, self._join_config = registry, status, join_config
        self._setup = SetupExchange(registry)
        self._handlers: dict[str, Callable[[ConfigTable], Reply]] = {
            "setup_position": self._setup_position,
            "setup_gather": self._setup_gather,
            "fleet": self._fleet,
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
            **CoordinationHandlers(registry.store, registry.is_alive).handlers(),
        }

    def routes(self) -> dict[str, Route]:
        return {
            f"POST /{name}": partial(_dispatch, handler) for name, handler in self._handlers.items()
        }

    def _setup_position(self, body: ConfigTable) -> Reply:
        rank, size = self._setup.position(_short_string(body, "name"))
        return {"rank": rank, "size": size}

    def _setup_gather(self, body: ConfigTable) -> Reply:
        key, rank = _short_string(body, "key"), body.require("rank", int)
        payload, names = body.require("payload", str), body.list_of("names", str)
        return {"parts": self._setup.gather(key, rank, payload, names, WATCH_SECONDS)}

    def _fleet(self, body: ConfigTable) -> Reply:
        name, number = _short_string(body, "name"), body.require("number", int)
        if not self._registry.is_alive(name):
            raise HttpError(409, f"No worker named {name!r} is alive in this run.")
        current = self._registry.wait_for_fleet(name, number, WATCH_SECONDS)
        return {"current": current, "stopping": self._registry.stopping}

    def _hello(self, body: ConfigTable) -> Reply:
        self._check_versions(body)
        name = _short_string(body, "name")
        if not self._registry.record_connect(
            name, body.require("pid", int), _short_string(body, "host")
        ):
            raise HttpError(409, f"No worker named {name!r} was started in this run.")
        return self._registry.state_for(name)

    def _ready(self, body: ConfigTable) -> Reply:
        name = _short_string(body, "name")
        is_open = self._registry.wait_ready(name, WATCH_SECONDS)
        stopping = self._registry.stopping or self._registry.is_unneeded(name)
        member = self._registry.get(name)
        return {"open": is_open, "stopping": stopping, "start_rank": member and member.start_rank}

    def _announce(self, body: ConfigTable) -> Reply:
        self._registry.record_join_requests(
            _short_string(body, "name"), body.require("knocks", int)
        )
        return {}

    def _watch(self, body: ConfigTable) -> Reply:
        return self._registry.wait_state(
            _short_string(body, "name"), body.require("seen", int), WATCH_SECONDS
        )

    def _progress(self, body: ConfigTable) -> Reply:
        row, age = body.require("row", dict), body.require("age_seconds", float)
        self._registry.record_progress(_short_string(body, "name"), row, float(age))
        return {}

    def _event(self, body: ConfigTable) -> Reply:
        self._registry.add_events(
            _short_string(body, "name"), body.require("first", int), body.list_of("rows", dict)
        )
        return {}

    def _metrics(self, body: ConfigTable) -> Reply:
        self._registry.add_metrics(
            _short_string(body, "name"), body.require("first", int), body.list_of("rows", dict)
        )
        return {}

    def _bye(self, body: ConfigTable) -> Reply:
        self._registry.record_disconnect(_short_string(body, "name"))
        return {}

    def _resize(self, body: ConfigTable) -> Reply:
        before, after = self._registry.resize(body.require("workers", int))
        return {"workers_before": before, "workers_after": after}

    def _leave(self, body: ConfigTable) -> Reply:
        name = _short_string(body, "name")
        if not self._registry.request_leave(name):
            raise HttpError(400, f"No worker named {name!r} is in the fleet.")
        return {"name": name}

    def _join(self, body: ConfigTable) -> Reply:
        self._check_versions(body)
        count, most = body.require("workers", int), self._registry.maximum
        if count > most:  # unlike a full fleet, this does not pass
            raise HttpError(
                409,
                f"Cannot add {count} workers: the fleet allows at most {most}. Join with fewer, or "
                "restart the fleet with a larger --workers.",
            )
        host = _short_string(body, "host") or "unnamed"
        self._registry.machine_groups.setdefault(host, body.get("group", int, -1))
        members = self._registry.admit(count, host)
        return {
            "names": [member.name for member in members],
            "groups": [member.group for member in members],
            **self._join_config(),
        }

    def _exited(self, body: ConfigTable) -> Reply:
        member = self._registry.get(_short_string(body, "name"))
        if member is None or not member.host:
            raise HttpError(400, "Only exits of remote workers can be reported.")
        code = body.require("code", int)
        if error := body.get("error", str, ""):
            self._registry.events.put(member.name, {"kind": "repeated_error", "error": error})
        self._registry.record_exit(member.name, code)
        rejoin = member.rebalancing or (
            code == DIVERGED and self._registry.another_group_trains(member)
        )
        return {"rejoin": rejoin and not self._registry.stopping, **self._describe_hand_over()}

    def _orders(self, body: ConfigTable) -> Reply:
        kill, end = self._registry.remote_orders(body.list_of("names", str))
        stopping = self._registry.stopping
        return {"kill": kill, "end": end, "stopping": stopping, **self._describe_hand_over()}

    def _describe_hand_over(self) -> Reply:
        """The lease says this too, but an agent cannot read it during a bucket's outage."""
        return {"hand_over": True} if self._registry.is_handing_over else {}

    def _check_versions(self, body: ConfigTable) -> None:
        conflict = version_conflict(versions(), body.get("versions", dict, {}))
        if conflict:
            raise HttpError(409, conflict)


class ControlServer(HttpServer):
    """Serves the handlers on ``bind:port``. Raises ``UsageError`` if it cannot listen there."""

    def __init__(self, bind: str, port: int, token: str, handlers: ControlHandlers) -> None:
        ipv6 = ":" in bind
        try:
            # create_server sets SO_REUSEADDR, so a restarted run can reuse its port immediately.
            listening = socket.create_server(
                (bind, port),
                family=socket.AF_INET6 if ipv6 else socket.AF_INET,
                backlog=socket.SOMAXCONN,
                dualstack_ipv6=ipv6 and socket.has_dualstack_ipv6(),
            )
        except OSError as error:
            raise UsageError(
                f"Cannot listen on --bind {bind} --port {port} ({error.strerror or error}). "
                "Choose another port, or omit --port to use any free one."
            ) from None
        super().__init__(
            listening,
            token,
            handlers.routes(),
            name="shoal-control",
            idle_seconds=IDLE_SECONDS,
            max_connections=MAX_CONNECTIONS,
            denied_status=401,
        )


def _dispatch(handler: Callable[[ConfigTable], Reply], request: HttpRequest) -> Reply:
    try:
        return handler(ConfigTable(request.json()))
    except UsageError as error:
        raise HttpError(400, str(error)) from None


def _period(body: ConfigTable) -> str:
    return _short_string(body, "period") if body.get("period", str, "") else ""


def _coverage(body: ConfigTable, key: str) -> Coverage:
    try:
        return Coverage.decode(body.get(key, str, ""))
    except ValueError as error:
        raise UsageError(f"Invalid {key}: {error}.") from None


def _short_string(body: ConfigTable, key: str) -> str:
    value = body.require(key, str)
    if len(value) > MAX_STRING_LENGTH:
        raise UsageError(f"{key} is longer than {MAX_STRING_LENGTH} characters.")
    return value
