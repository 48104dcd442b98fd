"""Whether the workers of a quorum reach each other, and who goes if two of them do not.

The coordinator sees whoever reaches *it*. A worker behind a firewall, or with an address that means something
else on the other machines, would be in every quorum and come to none, and all others would stand still for it.
So a newcomer asks the members before it takes part, and so does a member after a quorum that led to nothing. Of
two that do not reach each other the newer one goes.
"""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from time import monotonic, sleep

from shoal.control.http import split_address
from shoal.distributed.elastic.members import FormFailed
from shoal.distributed.elastic.quorum import Ballot
from shoal.distributed.elastic.state_server import reaches
from shoal.distributed.elastic.timeouts import Timing
from shoal.distributed.ranking import rank_order
from shoal.errors import ResumableStop, UsageError

_ANSWER_SECONDS = 2.0


class Ways:
    """This worker's side of it. Workers of one address are not asked: they reach each other.

    Args:
        me: this worker's name.
        address: ``HOST:PORT`` of its state server.
        secret: the run's token.
        timing: a member goes when it was cut off for ``silent_peer_seconds``, a newcomer at once.
    """

    def __init__(self, me: str, address: str, secret: str, timing: Timing):
        self._me, self._address, self._secret, self._timing = me, address, secret, timing
        self._is_doubtful, self._is_new = True, True
        self._blocked, self._since = "", 0.0

    def failed(self) -> None:
        """A quorum led to no membership: the next one's members are asked."""
        self._is_doubtful = True

    def entered(self) -> None:
        """All is well."""
        self._is_doubtful = self._is_new = False
        self._blocked = ""

    def check(self, peers: Mapping[str, Ballot]) -> None:
        """Ask the members of a quorum, if there is reason to.

        Raises:
            FormFailed: one of them is not reached; it may have died just now, so the next quorum tells.
            UsageError: it was not reached in two quorums, and this worker is new.
            ResumableStop: it was not reached for too long.
        """
        blocked = self._look(peers) if self._is_doubtful else ""
        if not blocked:
            return
        if blocked != self._blocked:
            self._blocked, self._since = blocked, monotonic()
            # Long enough for the heartbeats of a dead one to expire.
            sleep(2 * self._timing.heartbeat_timeout_seconds)
        elif self._is_new:
            raise UsageError(
                f"{blocked}; workers connect to each other on any port: open these machines' firewalls for "
                "each other, or give with --advertise the address under which the others reach this one"
            )
        elif monotonic() - self._since > self._timing.silent_peer_seconds:
            raise ResumableStop(f"{blocked}; the others go on without this worker")
        raise FormFailed(blocked)

    def _look(self, peers: Mapping[str, Ballot]) -> str:
        """The first member senior to this worker that it does not reach, or that does not reach it."""
        host = split_address(self._address)[0]
        mine = _seniority(peers[self._me])
        far = [
            peer
            for peer in peers.values()
            if _seniority(peer) < mine and split_address(peer.state)[0] != host
        ]
        if not far:
            return ""
        with ThreadPoolExecutor(len(far)) as threads:
            found = threads.map(self._ask, far)
            return next((text for text in found if text), "")

    def _ask(self, peer: Ballot) -> str:
        answer = reaches(peer.state, self._address, self._secret, _ANSWER_SECONDS)
        if answer is None:
            return f"worker {self._me} does not reach {peer.name} at {split_address(peer.state)[0]}"
        if not answer:
            here = split_address(self._address)[0]
            return f"worker {self._me} is not reached by {peer.name} at {here}"
        return ""


def _seniority(peer: Ballot) -> tuple[bool, tuple[str, int, str]]:
    return peer.last == "", rank_order(peer.name)
