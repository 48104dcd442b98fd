"""A membership to be, as all its members know it before it begins: pure functions of what they know."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Mapping, Sequence, Set
from dataclasses import dataclass

from shoal.distributed.base import Change, Membership
from shoal.distributed.elastic.peers import PeerInfo, RendezvousError
from shoal.distributed.elastic.quorum import QuorumRequest
from shoal.distributed.election import ElectionResult, elect, rank_order
from shoal.errors import UsageError


@dataclass(frozen=True, kw_only=True)
class PendingMembership:
    """Who will be there, and whose state counts.

    Args:
        members: in rank order.
        verdict: who holds the state, and who needs it.
        token: the membership's; the same on all members and never used before.
        knocks: the link's count of joins that it takes care of.
        stands: it is the standing membership, confirmed; nothing changes.
    """

    members: Mapping[str, PeerInfo]
    election: ElectionResult
    token: str
    joins_seen: int
    unchanged: bool = False


def plan_membership(
    peers: Mapping[str, QuorumRequest], active: Membership | None, joins_seen: int
) -> PendingMembership:
    """The membership that a quorum leads to.

    Args:
        peers: the members' ballots, in rank order.
        standing: this worker's present membership, if it has one.
        knocks: the link's count of joins before the quorum was asked for.
    """
    election = elect({name: peer.position for name, peer in peers.items()})
    unchanged = (
        active is not None
        and not election.sources
        and tuple(peers) == active.names
        and all(peer.active == active.token for peer in peers.values())
    )
    members = {
        name: PeerInfo(
            name=name,
            nonce=peer.nonce,
            store=peer.store,
            state=peer.state,
        )
        for name, peer in peers.items()
    }
    token = peers[election.owner].nonce
    return PendingMembership(
        members=members, election=election, token=token, joins_seen=joins_seen, unchanged=unchanged
    )


def check_background_change(
    pending: PendingMembership,
    peers: Mapping[str, QuorumRequest],
    members: Collection[str],
    active: str,
) -> None:
    """Whether all can come to a membership without standing still: the present members train until then.

    Args:
        prospect: what the quorum leads to.
        peers: its members' ballots.
        members: those of the standing membership.
        standing: its token.

    Raises:
        FormFailed: they cannot.
    """
    for member in members:
        unchanged = member in peers and peers[member].active == active
        if not unchanged or member in pending.election.sources:
            raise RendezvousError(f"{member} is not where it was")
    for name in peers:
        if name not in members and name not in pending.election.sources:
            # It has this state now, and would not be given the one that members train until then.
            raise RendezvousError(f"{name} comes with a state of its own")


def plan_shrink(
    active: Membership, members: Mapping[str, PeerInfo], leavers: Set[str], joins_seen: int
) -> PendingMembership:
    """The membership of those that stay when some leave in order; no quorum is needed.

    Args:
        standing: the present membership.
        members: its members, in rank order.
        leavers: those that leave; not all of them.
        knocks: the link's count of joins that the standing one has taken care of.
    """
    rest = {name: member for name, member in members.items() if name not in leavers}
    word = "|".join((active.token, *sorted(leavers)))
    return PendingMembership(
        members=rest,
        election=ElectionResult(primaries=tuple(sorted(rest, key=rank_order))),
        token=hashlib.blake2b(word.encode(), digest_size=8).hexdigest(),
        joins_seen=joins_seen,
    )


def select_members(
    me: QuorumRequest, peers: Mapping[str, QuorumRequest]
) -> dict[str, QuorumRequest]:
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
    reference = _reference_worker(peers)
    if reference is not None and me.last == "" and dict(me.versions) != dict(reference.versions):
        raise UsageError(
            f"worker {me.name!r} runs {_format_versions(me.versions)}, worker {reference.name!r} runs "
            f"{_format_versions(reference.versions)}; all workers of a fleet run the same versions; install "
            "the same constraints on both machines"
        )
    fitting = {
        name: peer
        for name, peer in peers.items()
        if reference is not None and dict(peer.versions) == dict(reference.versions)
    }
    evaluating = {peer.last for peer in fitting.values() if peer.shrink_only}
    if not evaluating:
        return fitting
    return {name: peer for name, peer in fitting.items() if peer.last in evaluating}


def rejection_reason(name: str, peers: Mapping[str, QuorumRequest], min_workers: int) -> str:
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


def _reference_worker(peers: Mapping[str, QuorumRequest]) -> QuorumRequest | None:
    """A member that runs the fleet's versions, the first in rank; None for an empty quorum."""
    voters = [peer for peer in peers.values() if peer.last] or list(peers.values())
    frequency = Counter(_format_versions(peer.versions) for peer in voters)
    return min(
        voters,
        key=lambda peer: (-frequency[_format_versions(peer.versions)], rank_order(peer.name)),
        default=None,
    )


def _format_versions(versions: Mapping[str, str]) -> str:
    return ", ".join(f"{name} {version}" for name, version in sorted(versions.items()))


def changes_between(
    old: Sequence[str], new: Sequence[str], departed: Set[str] = frozenset()
) -> list[Change]:
    """The changes that lead from one membership to the next, losses first.

    Args:
        old: names before; empty for a worker that was in none, which saw no change.
        new: names after.
        departed: names that had announced their leave.

    Returns:
        At most one change of each kind: ``leave``, ``kill``, ``join``.
    """
    if not old:
        return []
    gone = [name for name in old if name not in new]
    groups = (
        ("leave", tuple(name for name in gone if name in departed), -1),
        ("kill", tuple(name for name in gone if name not in departed), -1),
        ("join", tuple(name for name in new if name not in old), 1),
    )
    changes: list[Change] = []
    workers = len(old)
    for kind, names, sign in groups:
        if names:
            after = workers + sign * len(names)
            changes.append(
                Change(kind=kind, workers_before=workers, workers_after=after, names=names)
            )
            workers = after
    return changes
