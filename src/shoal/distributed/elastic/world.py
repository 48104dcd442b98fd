"""The elastic world: workers come, go and are killed while the others train on.

In the order of a step:

* ``start_step`` returns the standing membership without asking anybody, unless the last exchange
  failed or there was none yet. A member that saw a failure alone tears its connections down, which makes
  the others fail and ask as well.
* A quorum (:mod:`.enrolment`, :mod:`.quorum`) names the members and where each stands;
  :mod:`.election` says whose state counts; the members meet and connect (:mod:`.groups`); whoever
  lags fetches the state from a peer (:mod:`.state_server`).
* Planned changes cost no standstill: flags in the sum of an exchange say that somebody comes or wants
  to leave (:mod:`.agreement`), the members ask and connect beside the next exchanges (:mod:`.ahead`), and
  when the flags say that all are ready, all change over before the next one.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from time import monotonic
from typing import Literal

import torch
from torch import Tensor

from shoal.control.base import SupervisorClient
from shoal.control.coordination_client import CoordinationClient
from shoal.distributed.base import (
    Change,
    Meeting,
    Membership,
    Note,
    StateHolder,
    Work,
    receive_on_host,
    send_from_host,
)
from shoal.distributed.elastic.peers import PeerInfo, PeerMonitor, RendezvousError
from shoal.distributed.elastic.process_group import ElasticProcessGroup
from shoal.distributed.elastic.reconfiguration import ReconfigurationProtocol
from shoal.distributed.elastic.rendezvous import Rendezvous
from shoal.distributed.elastic.state_server import StateServer, fetch_first_reduction
from shoal.distributed.elastic.timeouts import AdaptiveTimeout, ElasticTimeouts
from shoal.distributed.single import DONE
from shoal.errors import ExchangeFailed, ShoalError, UsageError

_log = logging.getLogger(__name__)


class ElasticWorld:
    """A worker's place in a fleet whose members change; implements the contract's ``World``.

    Args:
        link: this worker's side of the supervisor's control endpoint.
        timing: time constants; the defaults if None.
        device: where reduced tensors live: ``"cpu"`` (Gloo) or ``"cuda"``, ``"cuda:1"`` (NCCL).
        min_workers: below this the world waits for more, up to ``timing.patience_seconds``.
    """

    def __init__(
        self,
        link: SupervisorClient,
        *,
        timing: ElasticTimeouts | None = None,
        device: str = "cpu",
        min_workers: int = 1,
    ):
        self._link = link
        self._timing = timing = timing or ElasticTimeouts()
        self._timeout = AdaptiveTimeout(timing)
        self._rendezvous = Rendezvous(link, timing, device, min_workers, self._wants_to_leave)
        self._guard = EvaluationGuard(link.name, self._rendezvous.server)
        self._monitor = PeerMonitor(link.token, timing, self._on_silent_peer)
        self._protocol = ReconfigurationProtocol(link.name, self._rendezvous, timing)
        # Equal on all members, or a failure has torn connections.
        self._needs_quorum = True
        self._leave = self._sync_requested = False
        # The exchange under way.
        self._open = False
        self._metadata: dict[str, dict[str, object]] = {}
        self._failure: BaseException | None = None
        self._limit_seconds = timing.first_exchange_seconds
        self._started_at = 0.0
        self._closed = False

    def attach(self, holder: StateHolder) -> None:
        """Introduce the fleet; called once, before the first ``start_step``."""
        self._rendezvous.holder = holder

    @property
    def name(self) -> str:
        """This worker's name."""
        return self._link.name

    @property
    def link(self) -> SupervisorClient:
        """This worker's side of the supervisor's control endpoint."""
        return self._link

    @property
    def advertise(self) -> str:
        """The address that other workers reach this one under."""
        return self._link.advertise

    @property
    def secret(self) -> str:
        """The run's token, which peers show to each other."""
        return self._link.token

    @property
    def board(self) -> CoordinationClient:
        """Where workers that do not meet count together; the supervisor's.

        Raises:
            ShoalError: there is no supervisor.
        """
        board = getattr(self._link, "board", None)
        if board is None:
            raise ShoalError(
                "this fleet has no supervisor, and so no board; start it with `shoal run`"
            )
        return board

    @property
    def timing(self) -> ElasticTimeouts:
        """The time constants."""
        return self._timing

    # --- one exchange

    @property
    def flag_slots(self) -> int:
        """Some slots and one per worker."""
        return self._protocol.slots(self._membership.workers)

    @property
    def connections(self) -> frozenset[str]:
        """Identities of the sockets over which this worker's present group talks (:mod:`.sockets`)."""
        group = self._rendezvous.group
        return frozenset() if group is None else frozenset(group.identities)

    def start_step(self, *, shrink_only: bool = False) -> Membership:
        """Make sure of the membership for the next exchange; see the contract's ``World``.

        Raises:
            ResumableStop: too few workers, or no coordinator, for longer than the patience; or this
                worker was asked to leave while it waited for others.
            UsageError: this worker is new, and runs other versions than the fleet.
        """
        self._guard.evaluates = shrink_only
        return self._begin(shrink_only, "")

    def meet(self, note: Note, *, shrink_only: bool = False) -> Meeting:
        """Come together with a note; one quorum, whoever has changed. See the contract.

        Raises:
            ResumableStop, UsageError: as :meth:`start_step`.
        """
        message = json.dumps({"note": dict(note), "leaving": self._wants_to_leave()})
        self._guard.evaluates = False
        was_open = self._open
        membership = self._begin(shrink_only, message)
        if not was_open:
            # Whoever asked for a quorum without a note is in something else, and says nothing here.
            silent = {"note": {}, "leaving": False}
            self._metadata = {
                name: json.loads(text) if text else silent
                for name, text in self._rendezvous.notes.items()
            }
        notes: dict[str, Note] = {}
        for name in membership.names:
            metadata = self._metadata[name]["note"]
            assert isinstance(metadata, dict)
            notes[name] = metadata
        leaving = frozenset(name for name in membership.names if self._metadata[name]["leaving"])
        return Meeting(membership, notes, leaving)

    @property
    def is_meeting_wanted(self) -> bool:
        """Whether somebody knocks, or this worker was asked to leave; from memory."""
        rendezvous = self._rendezvous
        has_join_request = rendezvous.coordinator_reachable and rendezvous.has_join_request
        return has_join_request or self._wants_to_leave()

    def call_meeting(self) -> None:
        """The others do not come to the next meeting by themselves: knock until they have."""
        self._sync_requested = True

    def adjourn(self) -> None:
        """End the meeting; who said in it that it leaves has left."""
        leaving = frozenset(
            name for name in self._membership.names if self._metadata[name]["leaving"]
        )
        self.settle(torch.tensor(self._protocol.leave_flags(self._membership, leaving)))

    def is_awaited(self) -> bool:
        """Whether another member has come to the next meeting and waits for this one; in any thread."""
        return self._rendezvous.is_awaited()

    def _begin(self, shrink_only: bool, message: str) -> Membership:
        if self.left or self._closed:
            raise ShoalError("this worker has left the fleet; no step can start")
        if self._open:
            return self._membership
        self._limit_seconds = self._timeout.limit_seconds
        if self._find_membership(shrink_only, message):
            self._limit_seconds = max(self._limit_seconds, self._timing.heal_seconds)
        if not message:
            self._metadata = {}
        self._open = True
        self._failure = None
        self._started_at = monotonic()
        if self._rendezvous.peers:
            self._monitor.exchange_begins(self._rendezvous.peers)
        return self._membership

    def _find_membership(self, shrink_only: bool, message: str) -> bool:
        """Change the membership as agreed, or ask for one; whether somebody has to be given the state."""
        protocol, healing = self._protocol, None
        if message:
            # A quorum comes anyhow, and those that have left are gone by then.
            protocol.drop()
            self._needs_quorum |= bool(protocol.leavers)
            protocol.leavers = frozenset()
        try:
            healing = protocol.apply_prepared(shrink_only)
        except RendezvousError as error:
            _log.warning("the prepared membership cannot be used: %s", error)
            self._rendezvous.disconnect()
            self._needs_quorum = True
        if protocol.leavers:
            self._needs_quorum |= not self._rendezvous.shrink(protocol.leavers)
            protocol.leavers = frozenset()
        wanted = not (message or self._needs_quorum or shrink_only)
        if (
            message
            or self._needs_quorum
            or (wanted and protocol.needs_blocking_quorum(self._membership.workers))
        ):
            protocol.drop()
            healing = self._rendezvous.renew(
                shrink_only=shrink_only,
                intact=not self._needs_quorum,
                note=message,
                is_called=self._sync_requested,
            )
            self._sync_requested = False
            protocol.renewed()
            self._needs_quorum = False
        if healing is not None:
            self._timeout.interrupted()
        return bool(healing)

    def all_reduce(self, tensor: Tensor) -> Work:
        """Sum ``tensor`` over the members, in place, in the background.

        Raises:
            UsageError: this worker begins an evaluation, and the next one in rank does not.
        """
        if self._failure is not None:
            return _FailedWork(self._fail(self._failure))
        group, guard = self._rendezvous.group, self._guard
        if group is None:
            return DONE
        if guard.is_due:
            at, peers = self._membership, self._rendezvous.peers
            guard.begin(tensor, group, at.token, peers, at.ranks[0], self._limit_seconds)
        try:
            return _ElasticWork(group.all_reduce(tensor, self._limit_seconds), self._fail)
        except RuntimeError as error:
            return _FailedWork(self._fail(error))

    def send(self, tensor: Tensor, rank: int) -> Work:
        """Send ``tensor`` to another member, in the background."""
        return send_from_host(lambda held: self._message("send", held, rank), tensor)

    def receive(self, tensor: Tensor, rank: int) -> Work:
        """Fill ``tensor`` with what another member sends, in the background."""
        return receive_on_host(lambda held: self._message("receive", held, rank), tensor)

    def _message(self, what: Literal["send", "receive"], tensor: Tensor, rank: int) -> Work:
        group = self._rendezvous.group
        if self._failure is not None:
            return _FailedWork(self._fail(self._failure))
        if group is None:
            raise ShoalError(f"{what} with rank {rank}; a world of one has no other member")
        try:
            return _ElasticWork(group.message(what, tensor, rank, self._limit_seconds), self._fail)
        except RuntimeError as error:
            return _FailedWork(self._fail(error))

    def write_flags(self, slots: Tensor) -> None:
        """Write what this worker wants the others to know."""
        self._protocol.write(
            slots,
            self._membership.ranks[0],
            leaving=self._wants_to_leave(),
            # Whoever leaves by itself takes part in this exchange only to say so.
            step_seconds=0.0 if self._leave else self._timeout.step_seconds,
        )

    def settle(self, flags: Tensor | None) -> None:
        """End the exchange: the summed flags on the CPU, or None if this worker saw it fail."""
        self._open = False
        self._guard.end_exchange()
        self._monitor.exchange_ends()
        self._rendezvous.settled(keep=bool(self._metadata))
        if flags is None:
            self._protocol.drop()
            self._rendezvous.disconnect()
            self._needs_quorum = True
            self._timeout.interrupted()
            return
        assert self._failure is None, "an exchange that failed is settled with None"
        self._timeout.committed()
        self._protocol.settle(flags.tolist(), self._membership)

    def request_leave(self) -> None:
        """Announce in the next exchange that this worker leaves after it."""
        self._leave = True

    @property
    def left(self) -> bool:
        """Whether an exchange that carried this worker's leave has been settled."""
        return self._protocol.left

    @property
    def survivors(self) -> int:
        """How many workers go on once this one has left; 0 when it is alone, or all have left together."""
        return self._membership.workers - max(1, len(self._protocol.leavers))

    # --- what surrounds it

    def take_changes(self) -> list[Change]:
        """Changes of membership since the last call, oldest first."""
        return self._rendezvous.take_changes()

    def report(self, progress: Mapping[str, float | int | str]) -> None:
        """Tell the supervisor where this worker is."""
        self._link.report(progress)

    def event(self, row: Mapping[str, object]) -> None:
        """Hand an event to the supervisor."""
        self._link.event(row)

    def close(self) -> None:
        """Free sockets, threads and process groups. Harmless when called twice.

        Between two exchanges it waits, for a limited time, until the peers are done with the last one;
        within an exchange it cuts the connections at once, so that they see it.
        """
        if self._closed:
            return
        self._closed = True
        self._monitor.close()
        self._protocol.drop()
        if not self._open:
            self._rendezvous.linger()
        self._rendezvous.close()
        self._link.close()

    # --- parts

    @property
    def _membership(self) -> Membership:
        membership = self._rendezvous.membership
        assert membership is not None, "there is no membership before the first start_step"
        return membership

    def _wants_to_leave(self) -> bool:
        return self._leave or self._link.leave_requested()

    def _fail(self, error: BaseException) -> ExchangeFailed:
        """This worker saw the exchange fail: no reduction of it can succeed here any more."""
        if self._failure is None:
            self._failure = error
            _log.info("exchange failed: %s", error)
            self._rendezvous.disconnect()
            ran_out = monotonic() - self._started_at >= self._limit_seconds
            if ran_out and self._limit_seconds == self._timeout.limit_seconds:
                self._timeout.timed_out()
        return ExchangeFailed(f"a peer was lost during an exchange: {error}")

    def _on_silent_peer(self, name: str) -> None:
        """A peer stays silent (called in the watching thread): end the exchange that waits for it."""
        group = self._rendezvous.group
        _log.warning("worker %s does not answer; going on without it", name)
        if group is not None:
            group.abort()


class EvaluationGuard:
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

    def end_exchange(self) -> None:
        """The exchange is."""
        self._evaluated, self.is_due = self.evaluates, True

    def begin(
        self,
        tensor: Tensor,
        group: ElasticProcessGroup,
        token: str,
        peers: Sequence[PeerInfo],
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
        self._server.set_first_reduction(mine)
        if not self.evaluates or self._evaluated:
            return
        peer = peers[rank % len(peers)]
        deadline = monotonic() + seconds
        while monotonic() < deadline and not group.broken():
            theirs = fetch_first_reduction(
                peer.state, token, self._server.settled, self._server.token
            )
            if theirs is None or theirs == str(mine):
                return
            if theirs:
                raise UsageError(
                    f"evaluate = called by {self._me}, while {peer.name} trains; all workers evaluate "
                    "together; call fleet.evaluate and fleet.predict on every worker, and ask for "
                    "fleet.is_primary afterwards, for what is done with the result"
                )


@dataclass(slots=True)
class _ElasticWork:
    block: Callable[[], object]
    fail: Callable[[BaseException], ExchangeFailed]

    def wait(self) -> None:
        try:
            self.block()
        except RuntimeError as error:
            raise self.fail(error) from error


@dataclass(slots=True)
class _FailedWork:
    error: ExchangeFailed

    def wait(self) -> None:
        raise self.error
