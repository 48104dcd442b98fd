"""The operations of an elastic world's exchanges, with their time limit and their failure.

Invariant: once an operation has failed, so does the rest of its exchange. The worker then closes its
connections, so that its peers fail too.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from time import monotonic
from typing import Literal

import torch
from torch import Tensor

from shoal._support.progress import note_progress
from shoal.distributed.base import DONE, CompletedWork, Membership, PendingWork, Work
from shoal.distributed.control.http import split_address
from shoal.distributed.elastic.peers import PeerInfo, PeerMonitor
from shoal.distributed.elastic.process_group import ElasticProcessGroup, Wait
from shoal.distributed.elastic.rendezvous import Rendezvous
from shoal.distributed.elastic.repeated_failures import RepeatedFailures
from shoal.distributed.elastic.state_server import StateServer, fetch_first_reduction
from shoal.distributed.elastic.timeouts import AdaptiveTimeout
from shoal.distributed.transfer.mesh import SocketMesh
from shoal.errors import ExchangeFailed, ShoalError, UsageError

_log = logging.getLogger(__name__)
_NO_REDUCTION = torch.empty(0, dtype=torch.uint8, device="cpu")

Operation = Callable[[ElasticProcessGroup, float], Wait]
"""Starts a collective, given the group of all members and the time limit."""


class ExchangeOperations:
    """Starts them on the active membership's connections.

    Attributes:
        failure: Why the current exchange has failed, if it has.
        timeout: Follows the length of the steps.
    """

    def __init__(self, rendezvous: Rendezvous) -> None:
        link = rendezvous.link
        timing = rendezvous.base_timing
        self._rendezvous = rendezvous
        self.failure: BaseException | None = None
        self.timeout = AdaptiveTimeout(timing)
        self.guard = EvaluationGuard(link.name, rendezvous.server)
        self._failures = RepeatedFailures(
            link.name, lambda text: link.event({"kind": "note", "text": text})
        )
        self._monitor = PeerMonitor(link.token, timing, self._on_silent_peer, self._check_gpus)
        self._mesh: SocketMesh | None = None
        self._heal_seconds = timing.heal_seconds
        self._limit_seconds = timing.first_exchange_seconds
        self._started_at = 0.0

    @property
    def _membership(self) -> Membership:
        assert self._rendezvous.membership is not None
        return self._rendezvous.membership

    def begin_exchange(self, limit_seconds: float, *, is_healing: bool) -> None:
        """Raise ``ResumableStop`` if the same members keep failing."""
        self._limit_seconds = limit_seconds
        if is_healing:
            self.extend_limit(self._heal_seconds)
        self._failures.check(self._membership.names)
        self.failure = None
        self._carry_failed_vote()
        self._started_at = monotonic()
        if self._rendezvous.peers:
            self._monitor.exchange_begins(self._rendezvous.peers)

    def extend_limit(self, seconds: float) -> None:
        self._limit_seconds = max(self._limit_seconds, seconds)

    def end_exchange(self) -> None:
        self.guard.is_due = True
        self._monitor.exchange_ends()

    def note_commit(self) -> None:
        self.timeout.committed()
        self._failures.reset()

    def stop_watching_peers(self) -> None:
        self._monitor.close()

    def start(self, operation: Operation, tensor: Tensor) -> Work:
        """Start an operation on ``tensor`` as part of this exchange, unless that has failed."""
        group = self._rendezvous.group
        if group is not None and self.guard.is_due:
            self._begin_guard(tensor, group)
        if self.failure is not None:
            return CompletedWork(self.fail(self.failure))
        if group is None:
            return DONE
        try:
            return PendingWork(operation(group, self._limit_seconds), self.fail)
        except RuntimeError as error:
            return CompletedWork(self.fail(error))

    def _begin_guard(self, tensor: Tensor, group: ElasticProcessGroup) -> None:
        token, peer = self._membership.token, self._rendezvous.peers[0]
        try:
            self.guard.begin(tensor, group, token, peer, self._limit_seconds)
        except ExchangeFailed as error:
            self.fail(error)

    def connect_rows(self, all_reduce: Callable[[Tensor], Work]) -> None:
        """See :class:`shoal.distributed.base.RowExchange`."""
        self.close_rows()
        if (group := self._rendezvous.group) is None:
            return
        hosts = {peer.name: split_address(peer.state)[0] for peer in self._rendezvous.peers}
        membership = self._membership
        self._mesh = SocketMesh(membership.ranks[0], group.broken)
        try:
            self._mesh.connect(
                [hosts.get(name, self._rendezvous.link.advertise) for name in membership.names],
                lambda table: all_reduce(table).wait(),
                self._limit_seconds,
            )
        except (OSError, ExchangeFailed) as error:
            self.fail(error)

    def exchange_rows(self, row: bytes, *, wait: bool) -> list[bytes]:
        """See :class:`shoal.distributed.base.RowExchange`."""
        if self.failure is not None:
            raise self.fail(self.failure)
        group = self._rendezvous.group
        assert self._mesh is not None and group is not None, "connect_rows() comes first"
        if self.guard.is_due:
            self._begin_guard(_NO_REDUCTION, group)
        try:
            if wait:
                return self._mesh.all_gather(row, self._limit_seconds)
            self._mesh.send(row, self._limit_seconds)
            return []
        except OSError as error:
            raise self.fail(error) from error

    def close_rows(self) -> None:
        if self._mesh is not None:
            self._mesh.close()
        self._mesh = None

    def start_message(self, what: Literal["send", "receive"], tensor: Tensor, rank: int) -> Work:
        group = self._rendezvous.group
        if self.failure is not None:
            return CompletedWork(self.fail(self.failure))
        if group is None:
            raise ShoalError(f"Cannot {what} with rank {rank} in a single-worker world.")
        try:
            return PendingWork(group.message(what, tensor, rank, self._limit_seconds), self.fail)
        except RuntimeError as error:
            return CompletedWork(self.fail(error))

    def fail(self, error: BaseException) -> ExchangeFailed:
        """Fail the rest of this exchange and return the error to raise."""
        if self.failure is None:
            self.failure = error
            _log.info("exchange failed: %s", error)
            group = self._rendezvous.group
            is_own = group is not None and not group.broken()
            self._rendezvous.disconnect()
            # The first member to time out ends the others' attempts early.
            if monotonic() - self._started_at < self._limit_seconds / 2:
                self._failures.record(error, is_own=is_own)
            elif self._limit_seconds == self.timeout.limit_seconds:
                self.timeout.timed_out()
            else:  # This exchange had the longer limit that allows for a transfer of state.
                self._heal_seconds *= 2
        return ExchangeFailed(f"The exchange failed because a peer was lost: {error}")

    def _check_gpus(self) -> None:
        group = self._rendezvous.group
        if group is not None and group.watch_kernels():
            # The host only queues a collective, and then blocks anywhere in the script. That wait is
            # no hang, and the collective's timeout limits it. A worker that stays stuck after the abort is.
            note_progress()

    def _on_silent_peer(self, name: str) -> None:
        """Abort the exchange, from the monitor's thread."""
        group = self._rendezvous.group
        if self._rendezvous.depends_on(name):
            outcome = (
                "The script needs its rank 0, so training waits until it answers or is replaced."
            )
        else:
            outcome = "Continuing without it."
        _log.warning("Worker %s is not responding. %s", name, outcome)
        if group is not None:
            group.abort()

    def _carry_failed_vote(self) -> None:
        """After a shard's commit in doubt, fail whatever comes next, instead of asking for a quorum.

        So do the survivors whose vote has succeeded, and all must run the same code of the script.
        """
        if self._rendezvous.replica_size > 1 and self._rendezvous.group is None:
            self.failure = RuntimeError("a worker was lost in the last vote")


class EvaluationGuard:
    """Detects an evaluation that only some workers have called.

    Its scores would be reduced with the others' gradients, and Gloo aborts a process that receives
    more data than it expects. An evaluating worker therefore compares its first reduction with the
    next rank's. A peer whose script has left its loop, as after an exception, is not at fault in that
    way: it counts as lost.

    Attributes:
        evaluates: Whether the current exchange is part of an evaluation.
        is_leaving: Whether this worker's script has left its loop.
        is_due: Whether the exchange's first reduction has yet to start.
    """

    def __init__(self, me: str, server: StateServer):
        self._me, self._server = me, server
        self.evaluates = False
        self.is_leaving = False
        self.is_due = True

    def begin(
        self, tensor: Tensor, group: ElasticProcessGroup, token: str, peer: PeerInfo, seconds: float
    ) -> None:
        """Publish the first reduction, and check it before any data is sent.

        Raises:
            UsageError: This worker evaluates and its peer trains.
            ExchangeFailed: One of the two evaluates and the other leaves with an aborted step.
        """
        self.is_due = False
        kind = "evaluate" if self.evaluates else "leave" if self.is_leaving else "train"
        mine = f"{tensor.dtype} {tensor.numel()}"
        self._server.set_first_reduction(f"{kind}: {mine}")
        if kind == "train":
            return
        deadline = monotonic() + seconds
        while monotonic() < deadline and not group.broken():
            theirs = fetch_first_reduction(
                peer.state, token, self._server.exchanges_ended, self._server.token
            )
            their_kind, _, their_reduction = (theirs or "").partition(": ")
            if {kind, their_kind} == {"evaluate", "leave"}:
                raise ExchangeFailed(
                    "a worker has left its loop while the others make another call"
                )
            if theirs is None or their_reduction == mine or (theirs and kind == "leave"):
                break
            if theirs:
                raise UsageError(
                    f"Worker {self._me} is evaluating while {peer.name} is training. A gather or another "
                    "collective counts as evaluating. Call fleet.evaluate(), fleet.predict() and "
                    "collectives on every worker, and check the rank only when using the result. To "
                    "call them every N steps, use "
                    "fleet.step_count: the script's own counter falls behind on an idle or new worker."
                )
        if group.broken():  # A reduction that starts now could delay this process's exit.
            raise ExchangeFailed("a connection is closed")
