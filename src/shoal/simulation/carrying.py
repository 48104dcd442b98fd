from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shoal.simulation.links import Links
from shoal.simulation.pricing import BroadcastName, Price, messages, price_of
from shoal.sync.traffic import TransferRecord


@dataclass(frozen=True, kw_only=True)
class Carried:
    """Per worker: the end time, seconds waiting for peers or links, and seconds transferring."""

    ends: Mapping[int, float]
    waiting: Mapping[int, float]
    exchanging: Mapping[int, float]
    formula_bytes: int


def carry(
    links: Links,
    transfers: Sequence[TransferRecord],
    ready: Mapping[int, float],
    *,
    broadcast: BroadcastName = "chain",
) -> Carried:
    """Start each transfer as soon as its participants and links are free, and update ``links``.

    A transfer blocks only its participants, and consecutive sends run concurrently. ``ready`` gives
    the time at which each worker reached the round. The result covers all workers in it.
    """
    ends = dict(ready)
    waiting, exchanging = dict.fromkeys(ready, 0.0), dict.fromkeys(ready, 0.0)
    formula_bytes = 0
    for workers, price in _priced(links, transfers, broadcast):
        here = [worker for worker in workers if worker in ends]
        earliest = max((ends[worker] for worker in here), default=0.0)
        begin = links.start(price.ports, earliest, price.seconds)
        links.count(price.hops)
        formula_bytes += price.formula_bytes
        for worker in here:
            waiting[worker] += begin - ends[worker]
            exchanging[worker] += price.seconds
            ends[worker] = begin + price.seconds
    return Carried(ends=ends, waiting=waiting, exchanging=exchanging, formula_bytes=formula_bytes)


def _priced(
    links: Links, transfers: Sequence[TransferRecord], broadcast: BroadcastName
) -> list[tuple[tuple[int, ...], Price]]:
    """Return the participants and cost of each transfer, merging consecutive sends."""
    found: list[tuple[tuple[int, ...], Price]] = []
    sends: list[TransferRecord] = []
    for place, transfer in enumerate(transfers):
        if transfer.kind != "send":
            found.append((transfer.workers, price_of(links.network, transfer, broadcast=broadcast)))
            continue
        sends.append(transfer)
        is_last = place + 1 == len(transfers) or transfers[place + 1].kind != "send"
        if is_last or _sends_again(sends, transfers[place + 1]):
            everyone = tuple(sorted({worker for one in sends for worker in one.workers}))
            sent = [(one.workers[0], one.workers[1], one.size) for one in sends]
            found.append((everyone, messages(links.network, sent)))
            sends = []
    return found


def _sends_again(sends: Sequence[TransferRecord], other: TransferRecord) -> bool:
    """Return whether ``other`` repeats a sender, which starts a new exchange."""
    return other.workers[0] in {one.workers[0] for one in sends}
