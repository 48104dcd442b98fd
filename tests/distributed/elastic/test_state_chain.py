"""State transfer along a chain, with loopback addresses as hosts."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from shoal.distributed.elastic.membership import PendingMembership
from shoal.distributed.elastic.peers import PeerInfo
from shoal.distributed.elastic.rendezvous import transfer_state
from shoal.distributed.elastic.state_server import StateServer
from shoal.distributed.election import elect
from shoal.distributed.transfer.serialization import TransferError
from tests.distributed.toy import Toy
from tests.state_hash import state_hash

HOSTS = {f"w{rank}": f"127.0.0.{host}" for rank, host in enumerate([1, 2, 2, 3, 3, 4])}
BALLAST = 2_000_000


@pytest.fixture
def servers():
    servers = {name: StateServer(host, "secret", 30.0) for name, host in HOSTS.items()}
    for name, server in servers.items():
        server.set_status({"nonce": name})
    yield servers
    for server in servers.values():
        server.close()


def transfer(servers, names):
    """Return the hash of each worker's state, or None where the transfer failed."""
    toys = {name: Toy(seed=seed, ballast=BALLAST) for seed, name in enumerate(HOSTS, 1)}
    members = {
        name: PeerInfo(name=name, nonce=name, state=f"{host}:{servers[name].port}")
        for name, host in HOSTS.items()
    }
    election = elect({name: toy.position() for name, toy in toys.items()})
    pending = PendingMembership(members=members, election=election, token="t", joins_seen=0)

    def work(name):
        try:
            transfer_state(pending, name, toys[name], servers[name], lambda: None)
        except TransferError:
            servers[name].set_status({"nonce": "next"})
            return None
        toys[name].ballast += 1  # a local step, which must not reach the next worker
        return state_hash(toys[name].tree())

    with ThreadPoolExecutor(len(names)) as pool:
        return list(pool.map(work, names))


def test_each_worker_sends_the_state_once(servers):
    hashes = transfer(servers, HOSTS)
    assert hashes[0] and set(hashes) == {hashes[0]}
    for server in list(servers.values())[:-1]:
        assert server._weights.drain(30)
        assert server._weights.payload_bytes == pytest.approx(4 * BALLAST, rel=0.02)


def test_a_dead_worker_fails_only_the_rest_of_the_chain(servers):
    servers["w3"].close()
    hashes = transfer(servers, [name for name in HOSTS if name != "w3"])
    assert hashes[0] and hashes == [hashes[0]] * 3 + [None] * 2
