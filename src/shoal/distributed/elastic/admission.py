"""Who of a quorum takes part: a pure function that all members evaluate on the same ballots.

One bad peer must not end the others, so nobody that is in the fleet raises here: those that do not fit
are left out, by everybody alike. Only a newcomer that does not fit says so, and ends.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from shoal.distributed.elastic.quorum import Ballot
from shoal.distributed.ranking import rank_order
from shoal.errors import UsageError


def admitted(me: Ballot, peers: Mapping[str, Ballot]) -> dict[str, Ballot]:
    """The members that count.

    Left out are those of other versions than the fleet's and, during an evaluation, those that do not
    share a last membership with it. The fleet's versions are those of most members that have had a
    membership before, or of most members if there is none of these; among equally frequent ones those
    of the first in rank.

    Args:
        me: this worker's own ballot.
        peers: all ballots that could be read, in rank order.

    Returns:
        The members in rank order; this worker may not be among them.

    Raises:
        UsageError: this worker has had no membership yet, and runs other versions than the fleet; the
            text names a worker of the fleet and both versions.
    """
    standard = _standard(peers)
    if standard is not None and me.last == "" and dict(me.versions) != dict(standard.versions):
        raise UsageError(
            f"worker {me.name!r} runs {_listed(me.versions)}, worker {standard.name!r} runs "
            f"{_listed(standard.versions)}; all workers of a fleet run the same versions; install "
            "the same constraints on both machines"
        )
    fitting = {
        name: peer
        for name, peer in peers.items()
        if standard is not None and dict(peer.versions) == dict(standard.versions)
    }
    evaluating = {peer.last for peer in fitting.values() if peer.shrink_only}
    if not evaluating:
        return fitting
    return {name: peer for name, peer in fitting.items() if peer.last in evaluating}


def refusal(name: str, peers: Mapping[str, Ballot], min_workers: int) -> str:
    """Why a quorum is not good enough, "" if it is; all its members come to the same result.

    Args:
        name: this worker's.
        peers: the members that count.
        min_workers: a smaller quorum is not accepted.
    """
    if name not in peers:
        return "the fleet lets nobody in now (it is in an evaluation, or runs other versions)"
    if len(peers) < min_workers:
        return f"{len(peers)} of at least {min_workers} workers are here"
    blank = all(peer.position.commits < 0 for peer in peers.values())
    if blank and any(peer.trained for peer in peers.values()):
        return "only blank workers are here, but a worker that has trained is alive elsewhere"
    return ""


def _standard(peers: Mapping[str, Ballot]) -> Ballot | None:
    """A member that runs the fleet's versions, the first in rank; None for an empty quorum."""
    voters = [peer for peer in peers.values() if peer.last] or list(peers.values())
    frequency = Counter(_listed(peer.versions) for peer in voters)
    return min(
        voters,
        key=lambda peer: (-frequency[_listed(peer.versions)], rank_order(peer.name)),
        default=None,
    )


def _listed(versions: Mapping[str, str]) -> str:
    return ", ".join(f"{name} {version}" for name, version in sorted(versions.items()))
