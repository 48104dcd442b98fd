"""Workers that cannot reach each other. Each loopback address acts as a host."""

import re
from contextlib import ExitStack

import pytest

from shoal.distributed.base import Position
from shoal.distributed.control.http import join_address, listen
from shoal.distributed.elastic.peers import RendezvousError
from shoal.distributed.elastic.quorum import QuorumRequest
from shoal.distributed.elastic.rendezvous import ConnectivityCheck
from shoal.distributed.elastic.state_server import StateServer
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.errors import ResumableStop, UsageError
from tests.support.processes import reserve_port

TIMING = ElasticTimeouts(
    heartbeat_seconds=0.001, heartbeat_timeout_seconds=0.002, silent_peer_seconds=1e-6
)


def unused_address(host):
    return join_address(host, reserve_port(host))


@pytest.fixture
def hosts():
    """Yield a function that starts a state server and returns its address."""
    with ExitStack() as servers:

        def worker(host):
            server = StateServer(host, "secret", 5.0)
            servers.callback(server.close)
            return join_address(host, server.port)

        yield worker


def quorum(last="", **states):
    """Build requests for these addresses, with w0 as an existing member."""
    return {
        name: QuorumRequest(
            name=name,
            position=Position(commits=-1, lineage="", offer=0),
            nonce=name,
            state=state,
            active="",
            last="before" if name == "w0" else last,
            shrink_only=False,
            trained=True,
            versions={},
        )
        for name, state in states.items()
    }


def connectivity(name, peers):
    return ConnectivityCheck(name, peers[name].state, "secret", TIMING)


def test_reachable_workers_pass(hosts):
    peers = quorum(w0=hosts("127.0.0.1"), x1=hosts("127.0.0.2"), x2=hosts("127.0.0.3"))
    for name in peers:
        connectivity(name, peers).check(peers)


@pytest.mark.parametrize(
    ("blocked", "text"),
    [("w0", "x1 cannot reach w0 at 127.0.0.1"), ("x1", "x1 cannot be reached by w0 at 127.0.0.2")],
)
def test_unreachable_joiner_exits_without_blocking_members(hosts, blocked, text):
    at = {"w0": "127.0.0.1", "x1": "127.0.0.2"}
    peers = quorum(
        **{n: unused_address(host) if n == blocked else hosts(host) for n, host in at.items()}
    )
    connectivity("w0", peers).check(peers)
    newcomer = connectivity("x1", peers)
    with pytest.raises(RendezvousError, match=text):  # it may have died just now
        newcomer.check(peers)
    with pytest.raises(UsageError, match=f"{re.escape(text)}.*--advertise"):
        newcomer.check(peers)


@pytest.mark.parametrize("busy", ["w0", "x1"])
@pytest.mark.slow
def test_busy_worker_counts_as_reachable(hosts, busy):
    """A busy process still accepts connections, unlike a firewall."""
    at = {"w0": "127.0.0.1", "x1": "127.0.0.2"}
    with listen(at[busy]) as silent:
        silent_address = join_address(at[busy], silent.getsockname()[1])
        peers = quorum(**{n: silent_address if n == busy else hosts(at[n]) for n in at})
        connectivity("x1", peers).check(peers)


def test_member_checks_after_a_failure_and_exits_if_it_persists(hosts):
    fine = quorum("before", w0=hosts("127.0.0.1"), x1=hosts("127.0.0.2"))
    lost = {**fine, "w0": quorum(w0=unused_address("127.0.0.1"))["w0"]}
    member = connectivity("x1", fine)
    member.check(fine)
    member.entered()
    member.check(lost)
    member.needs_check = True
    with pytest.raises(RendezvousError):
        member.check(lost)
    with pytest.raises(ResumableStop, match="others continue without this worker"):
        member.check(lost)
    member.entered()
    member.needs_check = True
    member.check(fine)


def test_same_host_is_not_probed(hosts):
    peers = quorum(w0=unused_address("127.0.0.1"), w1=hosts("127.0.0.1"))
    connectivity("w1", peers).check(peers)
