"""A membership to be, as all its members know it before it begins: pure functions of what they know."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Set
from dataclasses import dataclass

from shoal.distributed.base import Membership
from shoal.distributed.elastic.members import FormFailed, Member
from shoal.distributed.elastic.quorum import Ballot
from shoal.distributed.election import Verdict, elect
from shoal.distributed.ranking import rank_order


@dataclass(frozen=True, kw_only=True)
class Prospect:
    """Who will be there, and whose state counts.

    Args:
        members: in rank order.
        verdict: who holds the state, and who needs it.
        token: the membership's; the same on all members and never used before.
        knocks: the link's count of joins that it takes care of.
        stands: it is the standing membership, confirmed; nothing changes.
    """

    members: Mapping[str, Member]
    verdict: Verdict
    token: str
    knocks: int
    stands: bool = False


def elected(peers: Mapping[str, Ballot], standing: Membership | None, knocks: int) -> Prospect:
    """The membership that a quorum leads to.

    Args:
        peers: the members' ballots, in rank order.
        standing: this worker's present membership, if it has one.
        knocks: the link's count of joins before the quorum was asked for.
    """
    verdict = elect({name: peer.position for name, peer in peers.items()})
    stands = (
        standing is not None
        and not verdict.sources
        and tuple(peers) == standing.names
        and all(peer.standing == standing.token for peer in peers.values())
    )
    members = {
        name: Member(
            name=name,
            nonce=peer.nonce,
            store=peer.store,
            state=peer.state,
        )
        for name, peer in peers.items()
    }
    token = peers[verdict.owner].nonce
    return Prospect(members=members, verdict=verdict, token=token, knocks=knocks, stands=stands)


def check_beside(
    prospect: Prospect, peers: Mapping[str, Ballot], members: Collection[str], standing: str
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
        stands = member in peers and peers[member].standing == standing
        if not stands or member in prospect.verdict.sources:
            raise FormFailed(f"{member} is not where it was")
    for name in peers:
        if name not in members and name not in prospect.verdict.sources:
            # It has this state now, and would not be given the one that members train until then.
            raise FormFailed(f"{name} comes with a state of its own")


def remaining(
    standing: Membership, members: Mapping[str, Member], leavers: Set[str], knocks: int
) -> Prospect:
    """The membership of those that stay when some leave in order; no quorum is needed.

    Args:
        standing: the present membership.
        members: its members, in rank order.
        leavers: those that leave; not all of them.
        knocks: the link's count of joins that the standing one has taken care of.
    """
    rest = {name: member for name, member in members.items() if name not in leavers}
    word = "|".join((standing.token, *sorted(leavers)))
    return Prospect(
        members=rest,
        verdict=Verdict(primaries=tuple(sorted(rest, key=rank_order))),
        token=hashlib.blake2b(word.encode(), digest_size=8).hexdigest(),
        knocks=knocks,
    )
