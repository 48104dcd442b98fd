"""A worker's membership: how it comes about, who gives whom the state, and how it ends.

Everything here happens between two exchanges. What decides that it happens is in :mod:`.world`.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Mapping, Set
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from time import monotonic, sleep

from shoal.control.base import SupervisorClient
from shoal.control.client import versions
from shoal.control.http import join_address, split_address
from shoal.distributed.base import Change, Membership, StateHolder
from shoal.distributed.elastic.membership import (
    PendingMembership,
    changes_between,
    check_background_change,
    plan_membership,
    plan_shrink,
    rejection_reason,
    select_members,
)
from shoal.distributed.elastic.peers import PeerInfo, RendezvousError, first_alive, has_new_request
from shoal.distributed.elastic.process_group import (
    ElasticProcessGroup,
    GroupResources,
    form_group,
)
from shoal.distributed.elastic.quorum import QuorumClient, QuorumRequest
from shoal.distributed.elastic.state_server import StateServer, await_settled, fetch_state, reaches
from shoal.distributed.elastic.timeouts import ElasticTimeouts, WaitDeadline
from shoal.distributed.election import rank_order
from shoal.errors import ResumableStop, UsageError
from shoal.transfer.serialization import TransferError

_log = logging.getLogger(__name__)
_REFUSED_PAUSE_SECONDS = 0.1
_ANSWER_SECONDS = 0.3
_REACH_SECONDS = 2.0


class Rendezvous:
    """Enters fleets and leaves them.

    Args:
        link: this worker's side of the supervisor's control endpoint.
        timing: time constants.
        device: where reduced tensors live.
        min_workers: a smaller quorum is not accepted.
        wants_to_leave: whether this worker was asked to leave; then it does not wait for others.

    Attributes:
        membership: the present one; None before the first.
        group: its connections; None when there is nobody else, or when they were torn down.
        peers: the other members.
        knocks: the link's count of joins that the last quorum has taken care of.
        notes: what each member said in the last quorum, as JSON, in rank order.
        departed: members that announced their leave and have not been seen to be gone.
        opening: how exchanges begin.
    """

    def __init__(
        self,
        link: SupervisorClient,
        timing: ElasticTimeouts,
        device: str,
        min_workers: int,
        wants_to_leave: Callable[[], bool],
    ):
        self._link = link
        self._timing = timing
        self._min_workers = min_workers
        self._coordinator = QuorumClient(link, timing)
        self._resources = GroupResources(link.advertise, device, timing)
        self.server = StateServer(link.advertise, link.token, timing.transfer_idle_seconds)
        self._resources.ports.add(self.server.port)
        self._address = join_address(link.advertise, self.server.port)
        self._connectivity = ConnectivityCheck(link.name, self._address, link.token, timing)
        self._members: dict[str, PeerInfo] = {}
        self._changes: list[Change] = []
        self._entered = False
        self._wants_to_leave = wants_to_leave
        self.holder: StateHolder | None = None
        self.membership: Membership | None = None
        self.group: ElasticProcessGroup | None = None
        self._retired: ElasticProcessGroup | None = None
        self.peers: tuple[PeerInfo, ...] = ()
        self.notes: dict[str, str] = {}
        self.joins_seen = 0
        self.departed: frozenset[str] = frozenset()
        self._versions = {name: found or "(none)" for name, found in versions().items()}

    @property
    def coordinator_reachable(self) -> bool:
        """Whether the coordinator answered when it was last looked at."""
        return self._coordinator.reachable

    @property
    def has_join_request(self) -> bool:
        """Whether somebody has come since the last quorum."""
        return self._link.joins() != self.joins_seen

    def renew(
        self, *, shrink_only: bool, intact: bool, note: str = "", is_called: bool = False
    ) -> bool:
        """Ask for quorums until one leads to a membership that works.

        Args:
            shrink_only: nobody new is to be let in.
            intact: the standing membership works; it is kept if the quorum has the same members.
            note: what to tell the members. Then this is a meeting: they come when their own steps are done,
                and are waited for as long as they live.
            is_called: they do not come to this meeting by themselves.

        Raises:
            ResumableStop: too few workers, or no coordinator, for longer than the patience; or this
                worker was asked to leave meanwhile.
            UsageError: this worker is new, and runs other versions than the fleet.

        Returns:
            Whether somebody has to be given the state: the others wait for it in their first exchange.
        """
        timing = self._timing
        if not self._entered:
            self._coordinator.start()
            self._link.ready()
            self._entered = True
        started = monotonic()
        last_reason, is_awaited = "", False
        peers: dict[str, QuorumRequest] | None = None
        # A meeting is worth a longer question: whoever is taken for dead there loses what it has trained.
        answer_seconds = timing.connect_seconds if note else _ANSWER_SECONDS

        def should_extend() -> bool:
            if self._is_waited_for():
                return True
            is_meeting = bool(note) and self._coordinator.reachable
            return is_meeting and self._find_missing_peer(peers or {}, answer_seconds) != ""

        deadline = WaitDeadline(timing.patience_seconds, should_extend)
        while True:
            joins_seen = self._link.joins()
            request = self._build_request(shrink_only=shrink_only, intact=intact, note=note)
            self.server.set_status({"nonce": request.nonce})
            stays = intact
            peers = self._coordinator.request_quorum(
                request,
                deadline,
                lambda waited, stays=stays: self._while_waiting(
                    waited, stays=stays, is_expected=bool(note) and stays and not is_called
                ),
                announce=request.last == "" or (is_called and self._wants_to_leave()),
            )
            if peers is not None:
                # Whoever is there and left out, by all alike, is not waited for.
                here, peers = peers, select_members(request, peers)
                refused = rejection_reason(request.name, peers, self._min_workers)
                is_awaited = False
                if not refused and (note or monotonic() - started < timing.missing_peer_seconds):
                    refused = self._find_missing_peer(here, answer_seconds)
                    is_awaited = refused != ""
                if not refused:
                    pending = plan_membership(peers, self.membership, joins_seen)
                    try:
                        self._connectivity.check(peers)
                        healing = self.enter(pending, self.form(pending))
                    except (RendezvousError, TransferError) as error:
                        _log.warning("membership not formed, asking again: %s", error)
                        self._connectivity.failed()
                        self.disconnect()
                        intact = False
                    else:
                        if note:
                            # At a meeting all who knocked until now are members, or knock again.
                            self.joins_seen = self._link.joins()
                        self.notes = {name: peer.note for name, peer in peers.items()}
                        return healing
                elif refused != last_reason:
                    _log.warning("waiting: %s", refused)
                last_reason = refused or last_reason
            if deadline.expired():
                raise ResumableStop(
                    f"no membership for {timing.patience_seconds:g} s"
                    f"{': ' + last_reason if last_reason else ''}; the run can be resumed"
                )
            if last_reason:
                sleep(_REFUSED_PAUSE_SECONDS)
                # A member that lives comes: whoever is to leave tells it then, and loses nothing.
                self._while_waiting(0.0, stays=intact and is_awaited)

    def _build_request(self, *, shrink_only: bool, intact: bool, note: str) -> QuorumRequest:
        """What this worker says of itself in its next quorum request."""
        assert self.holder is not None, "attach() comes before start_step()"
        last = self.membership.token if self.membership is not None else ""
        return QuorumRequest(
            name=self._link.name,
            position=self.holder.position(),
            nonce=secrets.token_hex(8),
            store=self._resources.store_address,
            state=self._address,
            active=last if intact else "",
            last=last,
            # Who has no membership yet joins a fleet, whatever its loop does first.
            shrink_only=shrink_only and last != "",
            trained=self._link.trained(),
            versions=self._versions,
            note=note,
        )

    def _is_waited_for(self) -> bool:
        """A blank worker beside a fleet that trains: sooner or later that lets it in."""
        assert self.holder is not None
        return self.holder.position().commits < 0 and self._link.trained()

    def _while_waiting(
        self, waited_seconds: float, *, stays: bool, is_expected: bool = False
    ) -> None:
        """Knock on a request that stays unanswered; give up if this worker is to leave.

        Not while its membership stands (``stays``): the others wait for it in the same quorum. Nor does it
        knock where they come to a meeting by themselves (``is_expected``).
        """
        if self._wants_to_leave() and not stays:
            raise ResumableStop("asked to leave while waiting for other workers")
        if waited_seconds > 0 and not is_expected:
            self._link.announce()

    def _find_missing_peer(self, peers: Mapping[str, QuorumRequest], answer_seconds: float) -> str:
        """Why this quorum looks too small, "" if it does not.

        A coordinator that has just come back may not have heard of everybody. Should the members of
        the quorum disagree, those that accept it find the others asking for another one.
        """
        missing = [m for m in self.peers if m.name not in peers and m.name not in self.departed]
        alive = first_alive(missing, self._link.token, answer_seconds)
        return f"{alive} is alive but not in the quorum" if alive else ""

    def is_awaited(self) -> bool:
        """Whether a peer that answers asks for another quorum than the last one."""
        return any(has_new_request(peer, self._link.token, _ANSWER_SECONDS) for peer in self.peers)

    def plan_without(self, leavers: Set[str]) -> PendingMembership:
        """The membership that remains when some have left in order."""
        assert self.membership is not None
        return plan_shrink(self.membership, self._members, leavers, self.joins_seen)

    def shrink(self, leavers: Set[str]) -> bool:
        """Go on without those that left in order.

        Returns:
            False if the others could not connect; then a quorum is needed after all.
        """
        pending = self.plan_without(leavers)
        # The same leave may have been prepared and given up, and have left its addresses under that token.
        pending = replace(pending, token=f"{pending.token}-now")
        try:
            self.enter(pending, self.form(pending))
        except RendezvousError as error:
            _log.warning("going on without %s needs a quorum: %s", ", ".join(leavers), error)
            self.disconnect()
            return False
        return True

    def build_background_request(self) -> QuorumRequest:
        """What this worker says in a quorum that is asked for while its exchanges go on."""
        request = self._build_request(shrink_only=False, intact=True, note="")
        self.server.set_status({"nonce": request.nonce})
        return request

    def request_in_background(self, request: QuorumRequest) -> PendingMembership:
        """Ask for a quorum once, in any thread; whoever is a member goes on meanwhile.

        Raises:
            FormFailed: there is none, or not one that all members can come to without standing still.
            ResumableStop: the coordinator does not answer.
        """
        joins_seen = self._link.joins()
        deadline = WaitDeadline(self._timing.quorum_request_seconds, lambda: False)
        peers = self._coordinator.request_quorum(
            request, deadline, lambda waited: None, announce=False
        )
        if peers is None:
            raise RendezvousError("the coordinator did not answer in time")
        peers = select_members(request, peers)
        refused = rejection_reason(request.name, peers, self._min_workers)
        if refused:
            raise RendezvousError(refused)
        pending = plan_membership(peers, self.membership, joins_seen)
        check_background_change(pending, peers, self._members, request.active)
        return pending

    def form(
        self, pending: PendingMembership, cancelled: Callable[[], bool] = lambda: False
    ) -> ElasticProcessGroup | None:
        """Connect to the members of a membership to be; exchanges of the standing one may go on.

        Raises:
            FormFailed: the members did not all meet.
        """
        if pending.unchanged:
            if self.group is None and len(pending.members) > 1:
                # The quorum has answered a request made before they were cut.
                raise RendezvousError("the standing membership has lost its connections")
            return self.group
        return form_group(
            resources=self._resources,
            members=list(pending.members.values()),
            me=self._link.name,
            owner=pending.members[pending.election.owner],
            token=pending.token,
            secret=self._link.token,
            cancelled=cancelled,
        )

    def enter(self, pending: PendingMembership, group: ElasticProcessGroup | None) -> bool:
        """Become a member, between two exchanges, and hand over or take the state.

        Returns:
            Whether somebody has to be given the state.

        Raises:
            FormFailed: the group cannot be used.
            TransferError: the state could not be fetched.
        """
        # Whoever was given the state last has it by now: it asks in this quorum, or is gone.
        self.server.withdraw()
        if not pending.unchanged:
            self._begin(pending, group)
            assert self.holder is not None, "attach() comes before start_step()"
            transfer_state(
                pending,
                self._link.name,
                self.holder,
                self.server,
                secret=self._link.token,
                idle_seconds=self._timing.transfer_idle_seconds,
                interrupt=lambda: self._while_waiting(0.0, stays=False),
            )
            if group is not None and group.has_gpus:
                group.barrier(self._timing.heal_seconds)
                group.connect_gpus()
        self._connectivity.entered()
        self._members = dict(pending.members)
        self.peers = tuple(m for name, m in self._members.items() if name != self._link.name)
        self.joins_seen = pending.joins_seen
        return bool(pending.election.sources)

    def restore_status(self) -> None:
        """The standing membership goes on; whoever waits for another one is to ask again."""
        if self._link.name in self._members:
            self.server.set_status({"nonce": self._members[self._link.name].nonce})

    def _begin(self, pending: PendingMembership, group: ElasticProcessGroup | None) -> None:
        """Let the old group go and use the new one."""
        if self._retired is not None:
            self._retired.close()
        # Others may still read the last bytes of the last exchange. When the next one is over, they have.
        self._retired, self.group = self.group, group
        old = self.membership.names if self.membership is not None else ()
        names = tuple(pending.members)
        self.membership = Membership(
            names=names, ranks=(names.index(self._link.name),), token=pending.token
        )
        self.server.enter(pending.token)
        self._changes += changes_between(old, names, self.departed)
        self.departed = frozenset()
        _log.info("membership %s: %s", pending.token, ", ".join(names))

    def disconnect(self) -> None:
        """Tear the connections down, so that whoever waits for us sees it at once."""
        for group in (self.group, self._retired):
            if group is not None:
                group.close()
        self.group = self._retired = None

    def settled(self, *, keep: bool = False) -> None:
        """An exchange is over here, and peers may learn that it is.

        Args:
            keep: go on serving the snapshot until the next quorum: nothing has shown that whoever
                needs it has it.
        """
        if not keep:
            self.server.withdraw()
        if self._retired is not None:
            self._retired.close()
            self._retired = None
        self.server.settle()

    def mark_left(self) -> None:
        """Stop the heartbeats: this worker has left."""
        self.server.set_status({"left": "yes"})
        self._coordinator.stop_heartbeats()

    def take_changes(self) -> list[Change]:
        """Changes of membership since the last call."""
        taken, self._changes = self._changes, []
        return taken

    def linger(self) -> None:
        """Wait, for a limited time, until the peers are done with the last exchange too.

        A worker that hangs up before its peers have read the last bytes of an exchange which it has
        committed itself makes it fail for them, and they would repeat it without this worker.
        """
        if self.group is None or self.membership is None:
            return
        deadline = monotonic() + self._timing.linger_seconds
        for peer in self.peers:
            left = deadline - monotonic()
            arguments = (self.membership.token, self.server.settled, self._link.token)
            if left <= 0 or not await_settled(peer.state, *arguments, left):
                _log.info("%s did not end the last exchange in time", peer.name)

    def close(self) -> None:
        """Free sockets, threads and connections. Harmless when called twice."""
        self._coordinator.close()
        self.disconnect()
        self.server.close()


def transfer_state(
    pending: PendingMembership,
    me: str,
    holder: StateHolder,
    server: StateServer,
    *,
    secret: str,
    idle_seconds: float,
    interrupt: Callable[[], None],
) -> None:
    """Start the run, serve the snapshot, or fetch it, as the verdict says.

    Args:
        prospect: the membership that begins.
        me: this worker's name.
        holder: has the state, or is given it.
        server: this worker's.
        secret: the run's token.
        idle_seconds: a transfer may stand still for this long.
        interrupt: called about every second while the source has not come to it yet: it may be in a long
            step. What it raises is raised here.

    Raises:
        TransferError: the state could not be fetched.
    """
    election, token = pending.election, pending.token
    if election.starter == me:
        holder.bootstrap()
    if me in election.sources.values():
        host = _host(pending, me)
        shared = any(
            source == me and _host(pending, name) == host
            for name, source in election.sources.items()
        )
        server.publish(token, holder.snapshot(), shared=shared)
    if me in election.sources:
        source = pending.members[election.sources[me]]
        started = monotonic()
        tree = fetch_state(
            source.state,
            token,
            secret,
            idle_seconds,
            expected_nonce=source.nonce,
            interrupt=interrupt,
        )
        holder.restore(tree)
        _log.info("took the state of %s in %.3f s", source.name, monotonic() - started)


def _host(pending: PendingMembership, name: str) -> str:
    return split_address(pending.members[name].state)[0]


class ConnectivityCheck:
    """This worker's side of it. Workers of one address are not asked: they reach each other.

    Args:
        me: this worker's name.
        address: ``HOST:PORT`` of its state server.
        secret: the run's token.
        timing: a member goes when it was cut off for ``silent_peer_seconds``, a newcomer at once.
    """

    def __init__(self, me: str, address: str, secret: str, timing: ElasticTimeouts):
        self._me, self._address, self._secret, self._timing = me, address, secret, timing
        self._needs_check, self._is_new = True, True
        self._blocked, self._since = "", 0.0

    def failed(self) -> None:
        """A quorum led to no membership: the next one's members are asked."""
        self._needs_check = True

    def entered(self) -> None:
        """All is well."""
        self._needs_check = self._is_new = False
        self._blocked = ""

    def check(self, peers: Mapping[str, QuorumRequest]) -> None:
        """Ask the members of a quorum, if there is reason to.

        Raises:
            FormFailed: one of them is not reached; it may have died just now, so the next quorum tells.
            UsageError: it was not reached in two quorums, and this worker is new.
            ResumableStop: it was not reached for too long.
        """
        blocked = self._find_unreachable(peers) if self._needs_check else ""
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
        raise RendezvousError(blocked)

    def _find_unreachable(self, peers: Mapping[str, QuorumRequest]) -> str:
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
            found = threads.map(self._probe, far)
            return next((text for text in found if text), "")

    def _probe(self, peer: QuorumRequest) -> str:
        answer = reaches(peer.state, self._address, self._secret, _REACH_SECONDS)
        if answer is None:
            return f"worker {self._me} does not reach {peer.name} at {split_address(peer.state)[0]}"
        if not answer:
            here = split_address(self._address)[0]
            return f"worker {self._me} is not reached by {peer.name} at {here}"
        return ""


def _seniority(peer: QuorumRequest) -> tuple[bool, tuple[str, int, str]]:
    return peer.last == "", rank_order(peer.name)
