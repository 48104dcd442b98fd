"""Ask the supervisor for quorums until this worker can train with one, and refuse the others."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from functools import partial
from time import monotonic, sleep

from shoal._support.warning_log import EVENT
from shoal.distributed.elastic import replicas, vote
from shoal.distributed.elastic.membership import (
    lacks_rank_zero,
    plan_membership,
    rejection_reason,
    select_members,
)
from shoal.distributed.elastic.peers import MemberLost, RendezvousError, list_present
from shoal.distributed.elastic.quorum import QuorumRequest
from shoal.distributed.elastic.rendezvous import Rendezvous
from shoal.distributed.elastic.state_server import SourceGone
from shoal.distributed.elastic.timeouts import WaitDeadline, fleet_scale
from shoal.distributed.transfer.serialization import TransferError
from shoal.errors import PlannedRestart, ResumableStop

_log = logging.getLogger(__name__)
_LACKS_RANK_ZERO = "no worker has run the script's set-up as rank 0"
_REFUSED_PAUSE_SECONDS = 0.1


def _is_evaluating(admitted: Mapping[str, QuorumRequest]) -> bool:
    return any(peer.shrink_only for peer in admitted.values())


def _lacks_rank_zero(
    quorum: Mapping[str, QuorumRequest], admitted: Mapping[str, QuorumRequest]
) -> bool:
    # A sharded run's rank 0 may be a spare, for which waiting would not help.
    return lacks_rank_zero(admitted if _is_evaluating(admitted) else quorum)


def renew(
    rendezvous: Rendezvous,
    *,
    shrink_only: bool,
    intact: bool,
    note: str | None = None,
    is_called: bool = False,
) -> bool:
    """Request quorums until one yields a working membership.

    Args:
        shrink_only: Admit no new workers.
        intact: The active membership is connected, and is kept if the quorum confirms it.
        note: The metadata of a sync point, which waits for every live member. None for any other quorum.
        is_called: The sync point is unscheduled, so the peers must be notified.

    Returns:
        Whether any member needs healing, which prolongs the first exchange.

    Raises:
        ResumableStop: The wait timed out, or this worker was asked to leave.
        UsageError: This worker is new and does not match the fleet, or its NCCL does not work.
    """
    rendezvous.pass_start_barrier()
    search = _QuorumSearch(
        rendezvous, shrink_only=shrink_only, intact=intact, note=note, is_called=is_called
    )
    return search.run()


class _QuorumSearch:
    """One call of :func:`renew`, which explains the arguments."""

    def __init__(
        self,
        rendezvous: Rendezvous,
        *,
        shrink_only: bool,
        intact: bool,
        note: str | None,
        is_called: bool,
    ) -> None:
        timing = rendezvous.timing
        self._rendezvous = rendezvous
        self._shrink_only = shrink_only
        self._intact = intact
        self._is_sync_point = note is not None
        self._note = note or ""
        self._is_called = is_called
        # How long a peer may take to show that it is alive. That is longer at a sync point, where a worker
        # presumed dead loses its local steps.
        self._answer_seconds = timing.answer_seconds if note is None else timing.connect_seconds
        # How long to refuse quorums that omit a live member.
        self._missing_peer_seconds = timing.missing_peer_seconds
        # The members that the supervisor should wait for.
        self._awaited = [name for name in rendezvous.members if name not in rendezvous.departed]
        # The workers that the last quorum has admitted, or None if the last request got none.
        self._admitted: dict[str, QuorumRequest] | None = None
        self._awaits_member = False  # That quorum was refused because it omitted a live member.
        self._missing_since = math.inf  # when that happened first
        self._last_refusal = ""  # A repeated reason is not logged again.
        self._failure = ""  # why the last attempt has failed, by a refusal or in connecting

    def run(self) -> bool:
        rendezvous = self._rendezvous
        timing = rendezvous.timing
        deadline = WaitDeadline(timing.patience_seconds, self._should_keep_waiting)
        while True:
            joins_seen = rendezvous.link.joins()
            request = rendezvous.build_request(
                shrink_only=self._shrink_only, intact=self._intact, note=self._note
            )
            stays = self._is_needed_by_peers()
            quorum = self._request_quorum(request, deadline, stays=stays)
            if quorum is None:
                self._admitted = None
            elif (healing := self._try_quorum(request, quorum, joins_seen)) is not None:
                return healing
            if deadline.expired():
                cause = f": {self._failure}" if self._failure else ""
                raise ResumableStop(
                    f"Rendezvous timed out after {timing.patience_seconds:g} s{cause}. The run can be resumed."
                )
            if self._last_refusal:
                sleep(_REFUSED_PAUSE_SECONDS * fleet_scale(len(self._admitted or ())))
                # A leaver keeps waiting for a live member, so that its local steps are not lost.
                rendezvous.while_waiting(0.0, stays=stays and self._awaits_member)

    def _is_needed_by_peers(self) -> bool:
        """Whether this worker has to reach the quorum even if it is asked to leave meanwhile."""
        if self._intact:
            return True
        # An earlier leave breaks the group, but the sync point still needs this worker's steps.
        follows_leave = self._is_sync_point and bool(self._rendezvous.departed)
        # It waits for a slow member. After another failure, such as too few workers, it may go.
        return follows_leave and (self._awaits_member or not self._failure)

    def _should_keep_waiting(self) -> bool:
        """Whether the wait is sure to end by itself, so that the run's patience does not limit it."""
        rendezvous = self._rendezvous
        if rendezvous.is_waited_for():
            return True
        if not rendezvous.coordinator.reachable:
            return False
        if self._failure == _LACKS_RANK_ZERO:
            return True  # The supervisor ends that wait, and training continues.
        if self._is_sync_point:
            return rendezvous.find_missing_peer(self._admitted or {}, self._answer_seconds) != ""
        # Keep waiting for a member that is busy in user code. The supervisor kills hung ones.
        return self._admitted is None and rendezvous.has_busy_peer()

    def _request_quorum(
        self, request: QuorumRequest, deadline: WaitDeadline, *, stays: bool
    ) -> dict[str, QuorumRequest] | None:
        """Return the requests of all workers in the next quorum, or None if this worker has to ask again."""
        rendezvous = self._rendezvous
        rendezvous.server.set_status({"nonce": request.nonce, "waiting": "yes"})
        # A spare sends no join request. The worker that completes its replica asks for the next quorum.
        was_left_out = self._admitted is not None and request.name not in self._admitted
        is_quiet = rendezvous.is_spare and was_left_out
        is_scheduled = self._is_sync_point and self._intact and not self._is_called
        is_joining = request.last == "" and not is_quiet
        quorum = rendezvous.coordinator.request_quorum(
            request,
            self._awaited,
            deadline,
            partial(rendezvous.while_waiting, stays=stays, is_expected=is_scheduled or is_quiet),
            # A join request also calls the peers to a sync point, at which a leaver hands in its steps.
            announce=is_joining or (self._is_called and rendezvous.wants_to_leave()),
        )
        if rendezvous.coordinator.has_lost_reply and rendezvous.group is not None:
            # Peers that got the reply would wait in the exchange until its timeout.
            self._give_up_membership()
        if quorum is None:
            # A member may have closed its fleet while its process lives on. A new supervisor would
            # wait for it.
            members = list(rendezvous.members.values())
            self._awaited = list_present(members, rendezvous.link.token, self._answer_seconds)
            return None
        if vote.has_doubt(quorum):
            return None  # Those workers ask again once their script has come this far.
        return quorum

    def _try_quorum(
        self,
        request: QuorumRequest,
        quorum: dict[str, QuorumRequest],
        joins_seen: int,
    ) -> bool | None:
        """Enter a quorum's membership. Return whether any member needs healing, or None to ask again."""
        rendezvous = self._rendezvous
        admitted = select_members(request, quorum)
        self._admitted = admitted
        if refusal := self._check_admission(request, quorum, admitted):
            if refusal != self._last_refusal:
                _log.warning("Waiting for a quorum: %s.", refusal, extra=EVENT)
            self._last_refusal = refusal
            self._failure = refusal
            return None
        if rendezvous.replica_size > 1:  # A member that is a spare now has not failed.
            rendezvous.departed |= quorum.keys() - admitted.keys()
        pending = plan_membership(admitted, rendezvous.membership, joins_seen)
        try:
            rendezvous.connectivity.timing = rendezvous.timing
            rendezvous.connectivity.check(admitted)
            healing = rendezvous.enter(pending, rendezvous.form(pending))
        except (RendezvousError, TransferError) as error:
            # In a stop, the peers may leave while this worker fetches their state. That is no fault.
            # A source that has failed reports its own cause, such as a checkpoint that it refuses.
            log = (
                _log.info
                if rendezvous.wants_to_leave() or isinstance(error, SourceGone | MemberLost)
                else _log.warning
            )
            log("Rendezvous failed: %s. Retrying.", error)
            self._failure = str(error)
            rendezvous.connectivity.needs_check = True
            self._give_up_membership()
            return None
        if self._is_sync_point:
            # Every joiner so far is now a member or will repeat its request.
            rendezvous.joins_seen = rendezvous.link.joins()
        rendezvous.is_spare = False
        rendezvous.notes = {name: peer.note for name, peer in admitted.items()}
        # Only an evaluation gets this far without enough workers. The next step then asks again.
        is_too_small = len(admitted) < rendezvous.required_workers
        rendezvous.is_below_minimum = is_too_small or _lacks_rank_zero(quorum, admitted)
        rendezvous.restore_status()
        return healing

    def _check_admission(
        self,
        request: QuorumRequest,
        quorum: Mapping[str, QuorumRequest],
        admitted: Mapping[str, QuorumRequest],
    ) -> str:
        """Return why this worker cannot train with the ``admitted`` workers of a quorum, or "".

        A worker that the quorum makes a spare disconnects and stands by here.

        Raises:
            PlannedRestart: The quorum shows that this worker's shard is of no use any more.
        """
        rendezvous = self._rendezvous
        # An evaluation admits no replacement, so it has to end without one.
        is_evaluating = _is_evaluating(admitted)
        minimum = 1 if is_evaluating else rendezvous.required_workers
        # Other workers may have trained, and even finished, since the request was sent.
        refusal = rejection_reason(
            request.name, admitted, minimum, is_trained=rendezvous.link.trained()
        )
        if not (refusal or is_evaluating) and _lacks_rank_zero(quorum, admitted):
            refusal = _LACKS_RANK_ZERO
        if rendezvous.replica_size > 1:
            self._check_shards(request, quorum)
            if request.name not in admitted:
                self._give_up_membership()
                refusal = "this worker is in no complete replica"
                self._last_refusal = refusal  # That is normal for a spare, and gets no warning.
                if len(admitted) >= minimum and not self._awaits_peer(quorum):
                    self._stand_by(request, is_evaluating=is_evaluating)
        self._awaits_member = False
        if refusal:
            return refusal
        # A member with a late heartbeat gets some time. At a sync point it gets as long as it is alive.
        has_time_left = monotonic() - self._missing_since < self._missing_peer_seconds
        if not (self._is_sync_point or has_time_left):
            return ""
        # Workers that are present but not admitted do not count as missing.
        missing = rendezvous.find_missing_peer(quorum, self._answer_seconds)
        if missing:
            self._awaits_member = True
            self._missing_since = min(self._missing_since, monotonic())
        return missing

    def _give_up_membership(self) -> None:
        self._rendezvous.disconnect()
        self._intact = False

    def _awaits_peer(self, here: Mapping[str, QuorumRequest]) -> bool:
        if self._rendezvous.is_spare:
            return False
        return bool(self._rendezvous.find_missing_peer(here, self._answer_seconds))

    def _check_shards(self, me: QuorumRequest, here: Mapping[str, QuorumRequest]) -> None:
        """Raise ``PlannedRestart`` if a quorum shows that this worker's state is of no use any more."""
        rendezvous = self._rendezvous
        if replicas.has_missed_code(me, here):
            raise PlannedRestart(
                "The others have ended an epoch or an evaluation without this worker, so it starts again."
            )
        is_surplus = replicas.find_surplus(here) == me.name and not rendezvous.wants_to_leave()
        if is_surplus and not self._awaits_peer(here):
            raise PlannedRestart(
                f"Shard {rendezvous.shard} has several spares, so this one starts again to take another shard."
            )
        lost = replicas.find_lost_shard(here) if replicas.is_settled(here) else None
        if (
            lost is None
            or me.position.commits < 0
            or rendezvous.wants_to_leave()
            or rendezvous.is_waited_for()
        ):
            return
        if not self._awaits_peer(here):
            raise PlannedRestart(
                f"No worker holds shard {lost} any more, so the run restarts from its last checkpoint."
            )

    def _stand_by(self, me: QuorumRequest, *, is_evaluating: bool) -> None:
        """Become a spare, because the other workers go on without this one."""
        rendezvous = self._rendezvous
        if me.shrink_only:
            raise PlannedRestart(
                "This worker lost its replica in a collective between two steps, so it starts again."
            )
        is_left_for_later = is_evaluating and not me.last  # An evaluation admits no joiner.
        if rendezvous.is_spare or is_left_for_later:
            return
        rendezvous.is_spare = True
        rendezvous.link.event({"kind": "spare", "shard": rendezvous.shard})
        # Without commits, the supervisor expects no state from it, and dismisses it at the end.
        rendezvous.link.report({"phase": "quorum", "commits": -1, "is_spare": True})
