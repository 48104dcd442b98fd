"""Workers have names in a fleet, and numbers in a sync rule."""

from __future__ import annotations

from collections.abc import Mapping
from zlib import crc32

from shoal.distributed.election import rank_order

_FAMILY = 1_000_000


def worker_number(name: str) -> int:
    """Map a worker's name to the integer that sync rules identify it by.

    Example:
        >>> worker_number("w3"), worker_number("rank3"), worker_number("x12"), worker_number("alone")
        (3, 3, 1000012, 0)
    """
    head, number, _ = rank_order(name)
    families = {"w": 0, "rank": 0, "x": 1}
    if number < 0:
        return 0
    family = families.get(head)
    if family is None:
        # Hash custom prefixes to a range that is stable across processes and below 2**63.
        family = 2 + crc32(head.encode())
    return family * _FAMILY + number


def nodes_of(addresses: Mapping[str, object]) -> dict[str, int]:
    """Number the hosts in ``HOST:PORT`` or ``HOST`` addresses, and return each worker's node.

    Example:
        >>> nodes_of({"w0": "10.0.0.7:4001", "w1": "10.0.0.7:4002", "x0": "10.0.0.5:4001"})
        {'w0': 1, 'w1': 1, 'x0': 0}
    """
    hosts = {
        name: str(address).rpartition(":")[0] or address for name, address in addresses.items()
    }
    known = sorted({str(host) for host in hosts.values()})
    return {name: known.index(str(host)) for name, host in hosts.items()}
