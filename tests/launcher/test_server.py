"""The control server, worker registry and supervisor client in one process."""

import http.client
import json
import math
import signal
import socket
import threading
from contextlib import closing

import pytest

from shoal._support.journal import Journal
from shoal.distributed.control import compression
from shoal.distributed.control import supervisor_client as client_module
from shoal.distributed.control.client import (
    ControlClient,
    RequestRejected,
    version_conflict,
    versions,
)
from shoal.distributed.control.http import MAX_BODY_BYTES, TOKEN_HEADER
from shoal.distributed.control.overrides import RunOverrides
from shoal.distributed.control.supervisor_client import HttpSupervisorClient, connect
from shoal.distributed.transfer.sockets import socket_bytes_or_zero
from shoal.errors import ResumableStop, UsageError
from shoal.launcher.agent import MetricsForwarder
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.membership.run_start import RunStart
from shoal.launcher.membership.table import REMOTE_SILENCE_SECONDS
from shoal.launcher.supervisor.server import ControlHandlers, ControlServer
from tests.launcher.supervised import until

TOKEN = "a token"


class ServedRegistry:
    """A control server with its registry and clients."""

    def __init__(self, **settings):
        self.registry = WorkerRegistry(**{"start": 2, **settings})
        self.handlers = ControlHandlers(
            self.registry, lambda: {"workers": 2}, lambda: {"resume": False}
        )
        self.server = ControlServer("127.0.0.1", 0, TOKEN, self.handlers)
        self.server.start()
        self.address = f"127.0.0.1:{self.server.port}"
        self.links = []

    def worker(self):
        member = self.registry.add()
        self.links.append(HttpSupervisorClient(self.address, TOKEN, member.name, "10.0.0.7"))
        return self.links[-1]

    def call(self, verb, **body):
        client = ControlClient(self.address, TOKEN)
        try:
            return client.call(verb, body)
        finally:
            client.close()

    def raw(self, method="POST", path="/status", body=b"{}", headers=None):
        connection = http.client.HTTPConnection("127.0.0.1", self.server.port, timeout=10)
        try:
            connection.request(method, path, body, headers or {TOKEN_HEADER: TOKEN})
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()


@pytest.fixture
def serve():
    made = []

    def make(**settings):
        made.append(ServedRegistry(**settings))
        return made[-1]

    yield make
    for served in made:
        for worker in served.links:
            worker.close()
        served.server.close()


def when_at_barrier(registry, name, action):
    def wait_and_act():
        until(lambda: registry.get(name).at_barrier, f"{name} at the barrier")
        action()

    threading.Thread(target=wait_and_act).start()


@pytest.mark.parametrize(
    ("error", "reason"),
    [("the keys have expired", "cannot be renewed: the keys have expired"), ("", "taken over")],
)
def test_a_refused_claim_of_the_results_names_its_cause(serve, error, reason):
    served = serve(patience_seconds=0.0)
    served.handlers.count_valid_seconds = lambda: 0.0
    served.handlers.find_renewal_error = lambda: error
    with pytest.raises(ResumableStop, match=reason):
        served.worker().claim_results(4)


def test_client_properties(serve):
    worker = serve(minimum=2, patience_seconds=7.0).worker()
    assert (worker.name, worker.token, worker.advertise) == ("w0", TOKEN, "10.0.0.7")
    assert worker.quorum == "group-0"
    assert (worker.state.min_workers, worker.state.patience_seconds) == (2, 7.0)
    assert (worker.joins(), worker.trained(), worker.leave_requested()) == (0, False, False)


def test_barrier_opens_when_full_and_stays_open(serve):
    served = serve(start=2)
    first, second = served.worker(), served.worker()
    entered = threading.Event()
    waiting = threading.Thread(target=lambda: (first.ready(), entered.set()))
    waiting.start()
    until(lambda: served.registry.get("w0").at_barrier, "w0 at the barrier")
    assert not entered.is_set()
    second.ready()
    waiting.join(10)
    assert entered.is_set()
    served.worker().ready()  # a late worker passes immediately


def test_barrier_times_out(serve):
    served = serve(start=3, gather_seconds=0.3)
    served.worker().ready()
    assert served.registry.barriers.wait_ready("w0", 0.0)


def test_stop_releases_the_barrier_with_an_error(serve):
    served = serve(start=2)
    worker = served.worker()
    when_at_barrier(served.registry, "w0", served.registry.stop)
    with pytest.raises(ResumableStop, match="asked to leave"):
        worker.ready()
    until(worker.leave_requested, "the news")


def test_dismissed_worker_neither_passes_nor_blocks_the_barrier(serve):
    served = serve(start=3)
    first, second, third = (served.worker() for _ in range(3))
    entered = threading.Event()
    waiting = threading.Thread(target=lambda: (first.ready(), entered.set()))
    waiting.start()
    until(lambda: served.registry.get("w0").at_barrier, "w0 at the barrier")
    when_at_barrier(served.registry, "w1", lambda: served.call("leave", name="w1"))
    with pytest.raises(ResumableStop):
        second.ready()
    assert served.registry.table.is_unneeded("w1")
    assert not entered.is_set()
    assert served.registry.size.resize(1) == (2, 1)  # w2 has not reached the barrier
    waiting.join(10)
    assert entered.is_set()
    with pytest.raises(ResumableStop):
        third.ready()  # though it is open
    served.registry.stop()
    assert not served.registry.table.is_unneeded("w1")  # the run can be resumed with it


def test_trained_worker_is_not_dismissed():
    registry = WorkerRegistry(start=2)
    for name in ("w0", "w1"):
        registry.add()
        registry.routes.on_progress(name, {"commits": 3}, 0.0)
    registry.size.request_leave("w1")
    assert not registry.table.is_unneeded("w1")


def test_fleet_loss_resets_the_barrier():
    registry = WorkerRegistry(start=2)
    for name in ("w0", "w1"):
        registry.add()
        registry.routes.on_progress(name, {"commits": 3}, 0.0)
        is_open = registry.barriers.wait_ready(name, 0.0)
    assert is_open
    registry.record_exit("w0", -9)
    assert not registry.pop_fleet_lost()
    registry.add()
    assert registry.barriers.wait_ready("w2", 0.0)  # a replacement joins the one that is left
    registry.record_exit("w1", -9)
    assert registry.pop_fleet_lost()
    assert not registry.pop_fleet_lost()  # reported only once
    registry.add()
    assert not registry.barriers.wait_ready("w2", 0.0)  # w2 alone does not begin
    assert registry.barriers.wait_ready("w3", 0.0)


def test_own_join_requests_are_not_counted(serve):
    served = serve()
    first, second = served.worker(), served.worker()
    first.announce()
    first.announce()
    until(lambda: second.joins() == 2, "two join requests")
    second.announce()
    until(lambda: first.joins() == 1, "one join request")
    assert second.joins() == 2


def test_trained_requires_a_live_peer_with_commits(serve):
    served = serve()
    first, second = served.worker(), served.worker()
    first.report({"commits": 0, "phase": "quorum"})
    until(lambda: served.registry.get("w0").row, "the report")
    assert not second.trained()
    first.report({"commits": 1, "phase": "compute"})
    until(second.trained, "the first commit")
    assert not first.trained()
    served.registry.record_exit("w0", -9)
    until(lambda: not second.trained(), "its end")


def test_silent_remote_worker_is_presumed_dead():
    now = [0.0]
    registry = WorkerRegistry(start=1, clock=lambda: now[0])
    (far,) = registry.admit(1, "far")
    registry.add()
    assert far.name == "x0"
    registry.routes.on_progress(far.name, {"commits": 1}, 0.0)
    assert registry.routes.state_for("w1")["trained"]
    now[0] = REMOTE_SILENCE_SECONDS + 0.1
    assert not registry.routes.state_for("w1")["trained"]


def test_events_arrive_once_and_in_order_despite_retries(serve, monkeypatch):
    served = serve()
    real, failures = ControlClient.call, [0]

    def flaky(self, verb, body=None, **more):
        reply = real(self, verb, body, **more)
        if verb == "event" and failures[0] < 3:
            failures[0] += 1
            raise ConnectionResetError  # delivered, but the answer was lost
        return reply

    monkeypatch.setattr(ControlClient, "call", flaky)
    worker = served.worker()
    for number in range(200):
        worker.event({"kind": "note", "number": number})
    worker.close()
    assert failures[0] == 3
    got = [row["number"] for _, row in served.registry.events.drain()]
    assert got == list(range(200))


def test_unserializable_event_raises_in_the_caller(serve):
    with pytest.raises(TypeError):
        serve().worker().event({"kind": object()})


def test_latest_report_repeats_as_a_heartbeat(serve):
    served = serve()
    worker = served.worker()
    for step in range(1000):
        worker.report({"step": step, "phase": "compute", "phase_seconds": 2.0})
    member = served.registry.get("w0")
    until(lambda: member.row.get("step") == 999, "the last report")
    # Each heartbeat carries the report's age, so the phase keeps getting longer.
    until(lambda: member.reported_at - member.phase_started_at > 2.4, "a heartbeat")


def test_report_at_a_trigger_is_sent_immediately(serve, monkeypatch):
    monkeypatch.setattr(client_module, "REPORT_SECONDS", 3600.0)
    monkeypatch.setattr(client_module, "HEARTBEAT_SECONDS", 3600.0)
    served = serve()
    worker = served.worker()
    served.registry.routes.set_report_triggers(40, None)
    until(lambda: worker._state.mark_step == 40, "the news of the mark")
    worker.report({"step": 39})
    worker.report({"step": 40})
    until(lambda: served.registry.get("w0").row.get("step") == 40, "the report")


def test_close_flushes_and_disconnects(serve):
    served = serve()
    worker = served.worker()
    worker.event({"kind": "finish"})
    worker.report({"step": 7})
    worker.close()
    worker.close()
    member = served.registry.get("w0")
    assert (member.row["step"], member.closed) == (7, True)
    assert served.registry.events.drain() == [("w0", {"kind": "finish"})]


def test_close_returns_without_a_supervisor(serve):
    served = serve()
    worker = served.worker()
    served.server.close()
    worker.event({"kind": "finish"})
    worker.close()
    assert served.registry.events.drain() == []


def test_leaves_reach_the_worker_and_shrink_the_fleet(serve):
    served = serve(start=2)
    first, second = served.worker(), served.worker()
    served.call("leave", name="w1")
    until(second.leave_requested, "the request")
    assert not first.leave_requested()
    assert served.registry.size.target_local == 1
    with pytest.raises(RequestRejected, match="No worker named"):
        served.call("leave", name="w1")


def test_signals_are_requests_to_leave(serve):
    worker = serve().worker()
    old = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGUSR1)}
    try:
        worker.leave_on_signals()
        assert not worker.leave_requested()
        signal.raise_signal(signal.SIGUSR1)
        assert worker.leave_requested()
    finally:
        for number, handler in old.items():
            signal.signal(number, handler)


@pytest.mark.parametrize(
    ("active", "far", "ask", "left", "wanted"),
    [
        (3, 0, 1, ["w1", "w2"], 1),
        (3, 0, 3, [], 3),
        (1, 0, 4, [], 4),
        (2, 1, 1, ["w1", "x2"], 1),  # x2 is elsewhere
        (1, 2, 2, ["x2"], 1),
        (1, 2, 5, [], 3),
    ],
)
def test_resize_counts_workers_of_all_machines(active, far, ask, left, wanted):
    registry = WorkerRegistry(start=active)
    for _ in range(active):
        registry.add()
    if far:
        registry.admit(far, "far")
    assert registry.size.resize(ask) == (active + far, ask)
    assert [m.name for m in registry.members() if m.leave_requested_at is not None] == left
    assert registry.size.target_local == wanted


def test_resize_cancels_pending_starts_first():
    registry = WorkerRegistry(start=3)
    registry.add()  # two restarts are still in back-off
    assert registry.size.resize(2) == (3, 2)
    assert registry.size.target_local == 2
    assert registry.active()[0].leave_requested_at is None


def test_finished_run_rejects_resize_and_join():
    registry = WorkerRegistry(start=1)
    registry.finish()
    with pytest.raises(UsageError, match="the run is ending"):
        registry.size.resize(2)
    with pytest.raises(UsageError, match="the run is ending"):
        registry.admit(1, "far")


def test_a_machine_may_repeat_or_omit_the_world_size_but_not_change_it(serve):
    served = serve()
    served.handlers.setup.start = RunStart(served.registry, RunOverrides(world_size=8))
    body = {"workers": 1, "host": "far", "versions": versions()}
    with pytest.raises(RequestRejected, match=r"world size of 8\. Omit --world-size 4"):
        served.call("join", world_size=4, **body)
    assert served.call("join", world_size=8, **body)["names"] == ["x0"]
    assert served.call("join", **body)["names"] == ["x1"]


def test_token_is_required(serve):
    served = serve()
    for headers in ({}, {TOKEN_HEADER: "another"}, {TOKEN_HEADER: ""}, {TOKEN_HEADER: "\xe4"}):
        status, body = served.raw(headers={"X-Other": "1", **headers})
        assert status == 401
        assert "workers" not in json.loads(body)
    assert served.raw() == (200, b'{"workers": 2}')
    with pytest.raises(UsageError, match=r"w0 was refused .* token"):
        HttpSupervisorClient(served.address, "another", served.registry.add().name, "127.0.0.1")


@pytest.mark.parametrize(
    ("path", "body", "status", "message"),
    [
        ("/resize", b"{", 400, "not JSON"),
        ("/resize", b"[1]", 400, "not a JSON object"),
        ("/resize", b"{}", 400, "Missing required key 'workers'"),
        ("/resize", b'{"workers": true}', 400, "must be an integer"),
        ("/resize", b'{"workers": 0}', 400, "this run allows 1 to"),
        ("/progress", b'{"name": "w0"}', 400, "'row'"),
        ("/event", b'{"name": "w0", "rows": [1], "first": 0}', 400, "rows"),
        ("/metrics", b'{"name": "w0", "first": 0}', 400, "rows"),
        ("/orders", b"{}", 400, "'names'"),
        ("/watch", b'{"name": 5, "seen": 0}', 400, "name must be a string"),
        ("/leave", b'{"name": "' + b"x" * 300 + b'"}', 400, "longer than 256"),
        ("/nothing", b"{}", 404, "/nothing"),
    ],
)
def test_bad_requests_are_answered_in_one_line(serve, path, body, status, message):
    got, reply = serve().raw(path=path, body=body)
    error = json.loads(reply)["error"]
    assert got == status
    assert message in error
    assert "\n" not in error


def test_requests_are_bounded(serve):
    served = serve()
    with socket.create_connection(("127.0.0.1", served.server.port), 10) as raw:
        head = f"POST /status HTTP/1.1\r\n{TOKEN_HEADER}: {TOKEN}\r\nContent-Length: {{}}\r\n\r\n"
        raw.sendall(head.format(MAX_BODY_BYTES + 1).encode())
        assert b" 413 " in raw.recv(4096).split(b"\r\n")[0]
    with socket.create_connection(("127.0.0.1", served.server.port), 10) as raw:
        raw.sendall(f"POST /status HTTP/1.1\r\n{TOKEN_HEADER}: {TOKEN}\r\n\r\n".encode())
        assert b" 413 " in raw.recv(4096).split(b"\r\n")[0]
    assert served.raw(method="GET")[0] == 404
    assert served.raw()[0] == 200


def test_unknown_worker_is_rejected(serve):
    with pytest.raises(UsageError, match="No worker named 'w7'"):
        HttpSupervisorClient(serve().address, TOKEN, "w7", "127.0.0.1")


def test_mixed_versions_are_rejected(serve, monkeypatch):
    served = serve()
    assert version_conflict(versions(), versions()) is None
    theirs = {**versions(), "torch": "0.1.0"}
    monkeypatch.setattr(client_module, "versions", lambda: theirs)
    with pytest.raises(UsageError, match=r"torch 0\.1\.0 on the worker, .* on the supervisor"):
        served.worker()
    with pytest.raises(RequestRejected, match=r"torch 0\.1\.0") as refused:
        served.call("join", workers=1, host="far", versions=theirs)
    assert refused.value.status == 409
    assert len(served.registry.members()) == 1  # the second request admitted no worker


def test_a_connection_to_another_machine_is_compressed(serve, monkeypatch):
    monkeypatch.setattr(compression, "is_remote", lambda _: True)
    served = serve(start=1)
    names = [f"x{number}" for number in range(5000)]
    with closing(served.worker().connect()) as client:
        assert client.call("orders", {"names": names})["kill"] == sorted(names)
        client.call("orders", {"names": ["x9"]})
        before = socket_bytes_or_zero(client._connection.socket)
        assert client.call("orders", {"names": ["x9"]})["kill"] == ["x9"]
        after = socket_bytes_or_zero(client._connection.socket)
        assert after.sent_bytes - before.sent_bytes < 30
        assert after.received_bytes - before.received_bytes < 30
        with pytest.raises(RequestRejected) as refused:
            client.call("orders", {"names": ["x" * MAX_BODY_BYTES]})
        assert refused.value.status == 413


def test_a_damaged_compressed_stream_is_a_connection_error():
    stream = compression.CompressedStream(lambda: b"\xff" * 8, print)
    with pytest.raises(ConnectionError, match="damaged"):
        stream.read(1)


def test_polls_follow_a_long_heartbeat(serve):
    served = serve(start=1)
    served.registry.timing.options = {"heartbeat": 60.0}
    assert served.call("orders", names=[])["seconds"] == 2.0
    assert served.worker()._state.report_seconds == 2.0


def test_agent_receives_names_and_kill_orders(serve):
    served = serve(start=1)
    served.worker()
    reply = served.call("join", workers=2, host="far", versions=versions())
    assert reply["names"] == ["x1", "x2"]
    assert [m.host for m in served.registry.members()] == ["", "far", "far"]
    assert [(name, row["kind"]) for name, row in served.registry.events.drain()] == [
        ("x1", "worker_joined"),
        ("x2", "worker_joined"),
    ]
    served.registry.get("x2").killed = "hang"
    served.call("leave", name="x1")
    orders = served.call("orders", names=["x1", "x2", "x9"])
    assert (orders["kill"], orders["end"]) == (["x2", "x9"], ["x1"])  # x1 has not connected
    assert served.call("orders", names=["x1"], host="another")["kill"] == ["x1"]
    served.call("hello", name="x1", pid=7, host="far", versions=versions())
    assert served.call("orders", names=["x1", "x2", "x9"])["end"] == []
    served.call("exited", name="x2", code=-9)
    assert not served.registry.get("x2").alive


def test_the_supervisor_stays_until_an_agent_confirms_the_result(serve):
    served = serve(start=0)
    served.call("join", workers=1, host="far", versions=versions())
    assert served.call("exited", name="x0", code=0, agent="a")["has_completed"]
    ending = threading.Thread(target=served.handlers.announce_result, args=(0,))
    ending.start()
    until(lambda: served.call("orders", names=[], agent="a")["exit_code"] == 0, "the result")
    assert served.handlers._uninformed == {"a"}  # That reply could have been lost.
    assert ending.is_alive()
    served.call("confirm_result", agent="a")
    ending.join(5)
    assert not ending.is_alive()


def test_remote_metrics_are_forwarded_once(serve, tmp_path):
    served = serve(start=1)
    served.worker()
    (name,) = served.call("join", workers=1, host="far", versions=versions())["names"]
    client = ControlClient(served.address, TOKEN)
    forwarder = MetricsForwarder(client, tmp_path)
    forwarder.forward(name)  # it has written nothing yet
    with Journal(tmp_path / "metrics" / f"{name}.jsonl") as journal:
        for step in range(1200):
            journal.append({"step": step, "loss": math.nan})
        with journal.path.open("a") as torn:
            torn.write('{"step": 12')
        forwarder.forward(name)
        forwarder.forward(name)
        with journal.path.open("a") as rest:
            rest.write('00, "loss": 1.0}\n')
        forwarder.forward(name)
    client.close()
    # The supervisor also drops rows that it already has.
    served.call("metrics", name=name, first=1199, rows=[{"step": -1}, {"step": -1}])
    got = served.registry.metrics.drain()
    assert {who for who, _ in got} == {name}
    assert [row["step"] for _, row in got] == list(range(1201))
    with pytest.raises(RequestRejected, match="Only remote workers"):
        served.call("metrics", name="w0", first=0, rows=[])


def test_worker_needs_the_environment_of_shoal_run(closed_address, monkeypatch):
    for key in ("SHOAL_CONTROL", "SHOAL_TOKEN", "SHOAL_WORKER"):
        monkeypatch.delenv(key, raising=False)
    with pytest.raises(UsageError, match="SHOAL_CONTROL, SHOAL_TOKEN, SHOAL_WORKER"):
        connect()
    monkeypatch.setenv("SHOAL_CONTROL", closed_address)
    monkeypatch.setenv("SHOAL_TOKEN", "t")
    monkeypatch.setenv("SHOAL_WORKER", "w0")
    with pytest.raises(UsageError, match="Cannot reach a supervisor"):
        connect()
    monkeypatch.setenv("SHOAL_CONTROL", "nonsense")
    with pytest.raises(UsageError, match="must be HOST:PORT"):
        connect()


def test_a_starting_worker_outlasts_an_outage(serve, monkeypatch):
    served = serve(start=1)
    monkeypatch.setenv("SHOAL_CONTROL", served.address)
    monkeypatch.setenv("SHOAL_TOKEN", TOKEN)
    monkeypatch.setenv("SHOAL_WORKER", served.registry.add().name)
    accepts = iter([False] * 3)
    monkeypatch.setattr(served.server, "verify_request", lambda *_: next(accepts, True))
    monkeypatch.setenv("SHOAL_PATIENCE_SECONDS", "0")
    with pytest.raises(ResumableStop, match="lost the supervisor"):
        connect()
    monkeypatch.setenv("SHOAL_PATIENCE_SECONDS", "60")
    connect().close()
    assert served.registry.get("w0").connected_at is not None


def test_port_in_use_is_refused(serve):
    served = serve()
    with pytest.raises(UsageError, match=f"--port {served.server.port} "):
        ControlServer(
            "127.0.0.1", served.server.port, TOKEN, ControlHandlers(served.registry, dict, dict)
        )
