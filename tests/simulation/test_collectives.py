"""The cost model against its formulas and against per-message byte counts."""

import math

import pytest

from shoal.errors import UsageError
from shoal.study.network import (
    ZERO_COST,
    LinkClass,
    NetworkMessage,
    NetworkState,
    NetworkTopology,
    TransferCost,
    cost_all_gather,
    cost_chain,
    cost_messages,
    cost_ring,
    cost_transfer,
    cost_tree,
)
from shoal.sync.traffic import SERVER, TransferRecord, hops

A, B = 1e-4, 117e6
FLAT = NetworkTopology(inter=LinkClass(latency_seconds=A, bytes_per_second=B))
NODES = NetworkTopology(workers_per_node=4)
RESNET50, RESNET20 = 25_557_032 * 4, 269_722 * 4


def counted_bytes(price, network, name=None):
    links = NetworkState(network)
    links.count(price)
    return links.counted_bytes[name] if name else sum(links.counted_bytes.values())


def message(source, target, size, seconds):
    return TransferCost(seconds, [NetworkMessage(source, target, size)], size)


@pytest.mark.parametrize(
    ("name", "price", "resnet50", "resnet20"),
    [
        ("chain", lambda w, n: cost_chain(FLAT, 0, w, n), 0.88, 0.011),
        ("ring", lambda w, n: cost_ring(FLAT, w, n), 1.64, 0.020),
        ("tree", lambda w, n: cost_tree(FLAT, 0, w, n), 3.50, 0.038),
    ],
)
def test_reference_costs_for_16_workers(name, price, resnet50, resnet20):
    assert price(range(16), RESNET50).seconds == pytest.approx(resnet50, rel=0.01)
    assert price(range(16), RESNET20).seconds == pytest.approx(resnet20, rel=0.06)


@pytest.mark.parametrize("p", [1, 2, 3, 5, 8, 16])
@pytest.mark.parametrize("size", [0, 1, 7, 1000, 12345])
def test_uniform_links_match_the_formulas(p, size):
    workers = list(range(p))
    rounds = math.ceil(math.log2(p))
    cases = [
        (cost_chain(FLAT, p - 1, workers, size), (p - 1) * A + (p > 1) * size / B, (p - 1) * size),
        (cost_tree(FLAT, 0, workers, size), rounds * (A + size / B), (p - 1) * size),
        (cost_ring(FLAT, workers, size), 2 * (p - 1) * (A + size / (p * B)), 2 * (p - 1) * size),
        (cost_all_gather(FLAT, workers, size), rounds * A, p * (p - 1) * size),
    ]
    for price, seconds, carried in cases:
        assert price.seconds == pytest.approx(seconds, rel=1e-12, abs=1e-15)
        assert price.formula_bytes == counted_bytes(price, FLAT) == carried


def test_a_broadcast_over_nodes_enters_each_other_node_once():
    price = cost_chain(NODES, 6, range(16), 1000)
    assert counted_bytes(price, NODES, "inter") == 3 * 1000
    assert counted_bytes(price, NODES, "intra") == 12 * 1000
    assert price.hops[0].source == 6
    assert {NODES.node(hop.target) for hop in price.hops[:3]} == {1}
    assert price.seconds == pytest.approx(12e-5 + 3e-4 + 1000 / 117e6)
    reached = [price.hops[0].source, *(hop.target for hop in price.hops)]
    assert sorted(reached) == list(range(16))


def test_tree_senders_already_have_the_data():
    price = cost_tree(NODES, 6, range(11), 1000)
    have = {6}
    for hop in price.hops:
        assert hop.source in have and hop.target not in have
        have.add(hop.target)
    assert have == set(range(11))


def test_ring_within_a_node_is_faster_and_stays_local():
    inside = cost_ring(NODES, range(4), 1000)
    assert counted_bytes(inside, NODES, "inter") == 0
    across = cost_ring(NODES, range(8), 1000)
    assert counted_bytes(across, NODES) == 2 * 7 * 1000
    assert len([h for h in across.hops if NODES.name(h.source, h.target) == "inter"]) == 2
    assert across.seconds > inside.seconds


def test_concurrent_messages_contend_for_ports():
    one = cost_messages(NODES, [(0, 4, 1_000_000)])
    assert one.seconds == pytest.approx(1e-4 + 1e6 / 117e6)
    both = cost_messages(NODES, [(0, 4, 1_000_000), (1, 8, 1_000_000)])
    assert both.seconds == pytest.approx(1e-4 + 2e6 / 117e6)
    apart = cost_messages(NODES, [(0, 4, 1_000_000), (8, 12, 1_000_000)])
    assert apart.seconds == pytest.approx(one.seconds)
    assert cost_messages(NODES, [(3, 3, 10)]) == ZERO_COST


def test_ports_are_reserved_in_request_order():
    links = NetworkState(FLAT)
    assert links.carry(message(0, 1, 10, 2.0), 5.0) == 5.0
    assert links.carry(message(0, 2, 10, 1.0), 6.0) == 7.0
    assert links.carry(message(3, 4, 10, 1.0), 6.0) == 6.0
    assert links.carry(message(0, 1, 10, 1.0), 6.5) == 8.0


def test_traffic_is_counted_by_link_class():
    links = NetworkState(NODES)
    links.count(cost_chain(NODES, 0, range(8), 100))
    links.count(message(0, SERVER, 5, 0.0))
    assert links.counted_bytes == {"intra": 600, "inter": 105}
    assert links.messages == {"intra": 6, "inter": 2}


@pytest.mark.parametrize("kind", ["scores", "mean", "broadcast", "send", "fetch"])
def test_transfer_costs_match_recorded_traffic(kind):
    workers = {"send": (2, 9), "fetch": (SERVER, 9)}.get(kind, tuple(range(3, 14)))
    source = 7 if kind == "broadcast" else None
    transfer = TransferRecord(kind=kind, workers=workers, size=1001, source=source)
    price = cost_transfer(NODES, transfer)
    nodes = {w: NODES.node(w) for w in workers}
    assert sorted(price.hops) == sorted(NetworkMessage(*hop) for hop in hops(transfer, nodes))
    assert price.formula_bytes == counted_bytes(price, NODES)


def test_tree_broadcast_can_be_selected():
    transfer = TransferRecord(kind="broadcast", workers=tuple(range(8)), size=10**6, source=0)
    chained, treed = cost_transfer(FLAT, transfer), cost_transfer(FLAT, transfer, broadcast="tree")
    assert treed.seconds == pytest.approx(3 * (A + 1e6 / B))
    assert chained.seconds < treed.seconds


def test_network_state_copy_is_independent():
    links = NetworkState(FLAT)
    tried = links.copy()
    tried.carry(message(0, 1, 1, 5.0), 0.0)
    assert links.counted_bytes["inter"] == links.formula_bytes == 0
    assert links.carry(message(0, 1, 1, 1.0), 0.0) == 0.0


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: LinkClass(latency_seconds=-1.0, bytes_per_second=1.0), "latency_seconds.*-1"),
        (lambda: LinkClass(latency_seconds=0.0, bytes_per_second=0.0), "bytes_per_second.*0"),
        (lambda: NetworkTopology(workers_per_node=0), "workers_per_node.*0"),
    ],
)
def test_invalid_settings_are_rejected(make, text):
    with pytest.raises(UsageError, match=text):
        make()
