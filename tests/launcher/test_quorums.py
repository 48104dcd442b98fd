"""The supervisor's quorum routes, called without HTTP and on the test's clock."""

import contextlib
import json
import math
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from shoal.distributed.control.quorum import GROUPS, name_group_quorum
from shoal.launcher.membership.quorums import PeerRequest, QuorumService


class Supervisor:
    """A ``QuorumService`` and what it is told about the run."""

    def __init__(self, stack):
        self.now = 0.0
        self.live = {"a", "b", "c"}
        self.quorum = "group-0"
        self._stack = stack
        self._pool = stack.enter_context(ThreadPoolExecutor())
        self._has_request = threading.Event()
        self.service = QuorumService(self._list_live, threading.Condition(), lambda: self.now)

    def _list_live(self):
        self._has_request.set()
        return self.live

    def attend(self, name):
        connection = self._stack.enter_context(socket.socket())
        request = SimpleNamespace(connection=connection, on_close=contextlib.ExitStack())
        self.service.on_attend(request, self.quorum, name)
        return request

    def ask(self, name, members="", seconds=0.0, **entry):
        """Return the names in the quorum, which by default must form at once."""
        entry["name"] = name
        return list_names(self.service.on_quorum(self.quorum, name, list(members), entry, seconds))

    def start_asking(self, name, members="", **entry):
        """Return a future of :meth:`ask`, once the service has handled the request."""
        has_request = self._has_request = threading.Event()
        future = self._pool.submit(self.ask, name, members, 30.0, **entry)
        future.add_done_callback(lambda _: has_request.set())
        assert has_request.wait(30)
        with self.service.lock:
            return future

    def list_last(self):
        return list_names(self.service.on_last_quorum(self.quorum))


def list_names(reply):
    return "".join(sorted(entry["name"] for entry in json.loads(reply).get("entries", ())))


@pytest.fixture
def supervisor():
    with contextlib.ExitStack() as stack:
        supervisor = Supervisor(stack)
        yield supervisor
        supervisor.service.restart()


def test_all_who_asked_get_the_same_quorum(supervisor):
    supervisor.attend("b")
    first = supervisor.start_asking("a")
    assert supervisor.list_last() == ""
    assert supervisor.ask("b") == "ab" == first.result()
    assert supervisor.ask("a") == ""
    assert supervisor.list_last() == "ab"


def test_a_request_that_timed_out_is_in_no_quorum(supervisor):
    assert supervisor.ask("a", members="ab") == ""
    assert supervisor.ask("b", members="ab") == ""


def test_a_new_request_ends_the_earlier_one(supervisor):
    earlier = supervisor.start_asking("a", members="ab")
    assert supervisor.ask("a") == "a"
    assert earlier.result(20) == ""


def test_a_closed_connection_ends_the_wait_unless_it_was_replaced(supervisor):
    old, new = supervisor.attend("b"), supervisor.attend("b")
    supervisor.start_asking("a", members="ab")
    old.on_close.close()
    assert supervisor.list_last() == ""
    new.on_close.close()
    assert supervisor.list_last() == "a" and not supervisor.service.list_awaited()


def test_a_leave_ends_the_workers_own_request(supervisor):
    request = supervisor.attend("a")
    waiting = supervisor.start_asking("a", members="ab")
    request.on_close.close()
    assert waiting.result(20) == ""


def test_a_request_counts_once_its_worker_has_reconnected(supervisor):
    supervisor.attend("a").on_close.close()
    supervisor.start_asking("a")
    assert supervisor.list_last() == ""
    supervisor.attend("a")
    assert supervisor.list_last() == "a"


def test_attending_again_on_one_connection_registers_no_second_leave(supervisor):
    leaves = []
    with socket.socket() as connection:
        on_close = SimpleNamespace(callback=lambda *leave: leaves.append(leave))
        request = SimpleNamespace(connection=connection, on_close=on_close)
        for _ in range(3):
            supervisor.service.on_attend(request, supervisor.quorum, "a")
    assert len(leaves) == 1


def test_a_silent_connection_stays_open_and_is_probed(supervisor):
    request = supervisor.attend("a")
    assert request.idle_seconds is None
    assert request.connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


def test_a_death_ends_the_wait(supervisor):
    supervisor.start_asking("a", members="ab")
    supervisor.live = None  # not known yet
    supervisor.service.update()
    assert supervisor.list_last() == ""
    supervisor.live = {"a"}
    supervisor.service.update()
    assert supervisor.list_last() == "a"


@pytest.mark.parametrize(("members", "formed"), [("", ""), ("ab", "a")])
def test_only_new_workers_wait_for_one_whose_heartbeat_is_late(supervisor, members, formed):
    supervisor.attend("b")
    supervisor.live = {"a"}
    supervisor.service.recent_workers = lambda: {"b"}
    assert supervisor.ask("a", members) == formed


@pytest.mark.parametrize(("join_seconds", "formed"), [(5.0, "ab"), (5.1, ""), (math.inf, "")])
def test_a_majority_waits_for_the_join_timeout(supervisor, join_seconds, formed):
    supervisor.service.join_seconds = join_seconds
    supervisor.now = 100.0
    supervisor.start_asking("a", members="abc")
    supervisor.now = 105.0
    assert supervisor.ask("b", members="abc") == formed


def test_only_connected_members_wait_for_more_joiners():
    service = QuorumService(lambda: {"a"}, threading.Condition(), expects_joiners=lambda: True)
    for active, formed in ("token", ""), ("", "a"):
        entry = {"name": "a", "active": active}
        assert list_names(service.on_quorum("group-0", "a", [], entry, 0.0)) == formed


def test_each_group_has_its_own_quorum(supervisor):
    for group, name in enumerate("ab"):
        supervisor.quorum = name_group_quorum(group)
        assert supervisor.ask(name, active="token") == name
    assert supervisor.service.admitted == {"a", "b"}


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ({}, PeerRequest("", has_failed=True)),
        ({"last": "m", "active": "m"}, PeerRequest("m", has_failed=False)),
        ({"last": "m", "note": "{}"}, PeerRequest("m", has_failed=False)),
    ],
)
def test_a_member_is_awaited_from_a_peers_first_request_to_its_own(supervisor, entry, expected):
    supervisor.attend("a")
    supervisor.attend("b")
    for supervisor.now in 3.0, 4.0:
        supervisor.ask("a", members="abc", **entry)
    assert supervisor.service.list_awaited() == {"b": {expected: 3.0}}
    supervisor.ask("b")
    assert supervisor.service.list_awaited() == {}


def test_another_group_is_never_late(supervisor):
    supervisor.quorum = GROUPS
    supervisor.attend("b")
    assert supervisor.ask("a", members="ab") == ""
    assert supervisor.service.list_awaited() == {}


def test_a_worker_that_has_exited_is_forgotten(supervisor):
    service = supervisor.service
    supervisor.attend("g1.b.1")
    supervisor.now = 2.0
    supervisor.start_asking("g0.a.1")
    assert service.heard_at == {"b": 0.0, "a": 2.0}
    supervisor.ask("g1.b.1")
    for _ in range(2):
        service.forget("b")
    assert (service.heard_at, service.admitted) == ({"a": 2.0}, {"g0.a.1"})
    assert supervisor.ask("g0.a.1") == "g0.a.1"


def test_a_restart_ends_all_requests_and_forgets_the_members(supervisor):
    assert supervisor.ask("a") == "a"
    waiting = supervisor.start_asking("b")
    supervisor.service.restart()
    assert waiting.result(20) == "" == supervisor.list_last()
    assert supervisor.ask("b") == "b"
