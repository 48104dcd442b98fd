"""Whether the members begin an exchange with the same reduction.

An evaluation is for all workers. A loop that asks for one on the first of them alone, as is usual elsewhere,
would reduce its scores with the others' gradients, and Gloo aborts a process that receives more than it
expects. So whoever comes to evaluate asks the next in rank, once, what that one has come for.

Limits: it is not asked again where one evaluation follows another.
"""

from __future__ import annotations

import http.client
from collections.abc import Sequence
from time import monotonic

from torch import Tensor

from shoal.control.http import split_address
from shoal.distributed.elastic.members import Member
from shoal.distributed.elastic.process_group import Group
from shoal.distributed.elastic.state_server import StateServer
from shoal.errors import UsageError

_ANSWER_SECONDS = 5.0


class Opening:
    """One worker's side of it.

    Args:
        me: this worker's name.
        server: tells the others how it begins.

    Attributes:
        evaluates: whether the present exchange is a round of an evaluation.
        is_due: whether its first reduction is still to come.
    """

    def __init__(self, me: str, server: StateServer):
        self._me, self._server = me, server
        self._evaluated = False
        self.evaluates = False
        self.is_due = True

    def over(self) -> None:
        """The exchange is."""
        self._evaluated, self.is_due = self.evaluates, True

    def begin(
        self,
        tensor: Tensor,
        group: Group,
        token: str,
        peers: Sequence[Member],
        rank: int,
        seconds: float,
    ) -> None:
        """The exchange begins, with the reduction of ``tensor``.

        Args:
            tensor: what is reduced.
            group: where.
            token: the membership's.
            peers: the other members, in rank order.
            rank: this worker's.
            seconds: the longest wait for the next one.

        Raises:
            UsageError: this is an evaluation's first round, and the next in rank has come for something else.
        """
        self.is_due = False
        mine = tensor.dtype, tensor.numel()
        self._server.opens(mine)
        if not self.evaluates or self._evaluated:
            return
        peer, place = peers[rank % len(peers)], f"{token}/{self._server.settled}"
        deadline = monotonic() + seconds
        while monotonic() < deadline and not group.broken():
            theirs = _ask(peer.state, place, self._server.token)
            if theirs is None or theirs == str(mine):
                return
            if theirs:
                raise UsageError(
                    f"evaluate = called by {self._me}, while {peer.name} trains; all workers evaluate "
                    "together; call fleet.evaluate and fleet.predict on every worker, and ask for "
                    "fleet.is_primary afterwards, for what is done with the result"
                )


def _ask(address: str, place: str, secret: str) -> str | None:
    """How a peer begins; "" if it has not yet, None if it is elsewhere or gone."""
    host, port = split_address(address)
    connection = http.client.HTTPConnection(host, port, timeout=_ANSWER_SECONDS)
    try:
        headers = {"Authorization": f"Bearer {secret}"}
        connection.request("GET", f"/opening/{place}", headers=headers)
        reply = connection.getresponse()
        text = reply.read(200).decode(errors="replace").strip()
        return text if reply.status == 200 else None
    except TimeoutError:
        return ""  # busy
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()
