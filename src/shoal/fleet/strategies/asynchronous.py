"""The loop of background rounds: workers meet where they must, and wait for nobody in between.

They meet at the start, at the end of an epoch, where somebody wants to join or leave, and to evaluate. In
between each draws leases from the run's board, and has its rounds by itself (:mod:`.snapshots`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Protocol

from shoal.data.allocator import LostPolicy
from shoal.distributed.base import Membership
from shoal.errors import DivergedError, ShoalError
from shoal.fleet.rounds.board_accounts import BoardAccounts, LeaseBoard
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.parameter_server_client import ServerLost
from shoal.fleet.rounds.sync_point import whole
from shoal.fleet.rounds.telling import named
from shoal.fleet.step.plan import Batching, StepPlan
from shoal.fleet.strategies.local_steps import MeetingLoop
from shoal.sync.base import Event

if TYPE_CHECKING:
    from shoal.distributed.elastic.world import ElasticWorld

_DEFAULT_STEPS = 64
# Each finds the server at another worker, or where it was lost to this one alone.
_ROUND_TRIES = 5


class OwnRounds(Protocol):
    """The rounds that a worker has by itself: it follows a leader, or visits a server."""

    names: dict[int, str]
    """Of the workers, by number."""

    @property
    def is_under_way(self) -> bool:
        """Whether a round has broken off that is to go on before this worker's next step."""
        ...

    def forget(self) -> None:
        """This worker was given another one's state."""
        ...

    def note(self) -> dict[str, object]:
        """What others are to know of them in a meeting."""
        ...

    def meet(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """In a meeting, agree on whatever they need. May raise ExchangeFailed."""
        ...

    def opportunity(self, names: Sequence[str]) -> tuple[Event, ...]:
        """A round is due; ``names``: of those in the fleet. May raise ServerLost: all have to meet first."""
        ...

    def apply_arrived(self) -> tuple[Event, ...]:
        """Between two steps, take what has come since the last round."""
        ...

    def before_meeting(self, names: Sequence[str]) -> tuple[Event, ...]:
        """Give what the others are to have of the steps since the last round. May raise ServerLost."""
        ...

    def hand_over(self) -> bool:
        """This worker will be gone, without a meeting: give others what it alone has; whether they have it."""
        ...

    def outlived_by(self, drawn: int) -> int:
        """Of so many samples drawn, those whose steps are not lost with this worker."""
        ...

    def close(self) -> None:
        """Free sockets and threads."""
        ...


class BackgroundLoop(MeetingLoop):
    """Drives one worker of a fleet that has background rounds.

    Args:
        board: of the run.
        own: this worker's rounds.
        others: as :class:`~shoal.fleet.strategies.local_steps.MeetingLoop`.
    """

    world: ElasticWorld  # pyright: ignore[reportIncompatibleVariableOverride] - no other has a board

    def __init__(
        self, *loop: Any, board: LeaseBoard, own: OwnRounds, lost: LostPolicy, **others: Any
    ) -> None:
        super().__init__(*loop, lost=lost, **others)
        self._own = own
        self._board_accounts = BoardAccounts(
            board,
            self.world.name,
            self._accounts,
            self._local(),
            self._progress,
            self._recorder,
            period=self.rounds.rule.period or _DEFAULT_STEPS,
            lost=lost,
            patience_seconds=self.world.timing.patience_seconds,
        )
        self._left: frozenset[str] = frozenset()
        self._lost = 0
        self.replica.register("shoal.sync", self)

    @property
    def is_primary(self) -> bool:
        """As that of any loop; whoever left in the last meeting has not been met again, and speaks no more."""
        names = self.present().names
        if self.out or self._left.issuperset(names):
            return super().is_primary
        return next(name for name in names if name not in self._left) == self.world.name

    # -- the state ------------------------------------------------------------------------------------

    _is_by_board = True

    def state_dict(self) -> dict[str, Any]:
        """The rule's state, and where the leases stand."""
        return {**super().state_dict(), "mark": self._board_accounts.mark()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """The inverse of :meth:`state_dict`; what this worker holds of the leases stays its own."""
        lease = self._accounts.lease
        super().load_state_dict(state_dict)
        self._accounts.lease = None if lease is None or lease.is_over else lease
        self._board_accounts.restore(state_dict["mark"])
        self._own.forget()

    # -- meetings -------------------------------------------------------------------------------------

    def _start(self, kind: str) -> Membership:
        if kind in ("train", "end", "open"):
            self._bring()
            speaks = self.membership is not None and self.is_primary
            self._board_accounts.settle_all(self._own.outlived_by, speaks=speaks)
        return super()._start(kind)

    def _note(self) -> dict[str, object]:
        accounts = self._board_accounts
        told = {"accounted": accounts.accounted, "unshared": accounts.unshared}
        return {**super()._note(), **self._own.note(), **told}

    def _act(self, exchange: FleetExchange) -> bool:
        """No round; but those that begin are given the leader's model."""
        self._holder.check(step=self._progress.step)
        self._delivery.hand_on(exchange)
        exchange.confirm()
        return True

    def _gathered(self, exchange: FleetExchange) -> None:
        self._tell_own(self._own.meet(exchange))

    def _conclude_meeting(self, cut: Batching) -> None:
        meeting = self.meetings.present
        progress = self._progress
        notes = meeting.notes.values()
        told = max(whole(note, "accounted") for note in notes)
        told += sum(whole(note, "unshared") for note in notes)
        progress.cursor = max(progress.cursor, self._board_accounts.marked, told)
        self._settle_accounts(together=False)
        progress.step = max(progress.step, *(whole(note, "step") for note in notes))
        progress.commit(token=meeting.membership.token)
        stay = [n for n in meeting.membership.names if n not in meeting.leaving]
        nominal = cut.policy.global_batch(cut.local_batch, max(1, len(stay)))
        self._board_accounts.met(stay, token=meeting.membership.token, nominal=nominal)
        self._left = meeting.leaving
        self._holder.begin_period()
        self.world.adjourn()
        self._broken = False
        if self.world.name in stay:
            self._board_accounts.take(cut)
        if self._own.is_under_way:
            self._tell_own(self._opportunity(cut))
        self._write_checkpoint()

    def _settle_accounts(self, *, together: bool) -> None:
        self._board_accounts.shared()

    def _write_checkpoint(self) -> None:
        if self._checkpoints is None or self.last is None:
            return
        # On all workers: each writes a checkpoint when it has to stop without the others.
        is_marked = self._board_accounts.renew_mark()
        if not is_marked or not self.is_primary:
            return
        self._checkpoints.maybe_write(self.replica.snapshot, self._progress.step)

    # -- steps ----------------------------------------------------------------------------------------

    def _stepped(self, *, lr: float, loss: float, samples: int) -> None:
        """Count a step; a round of one's own if it is time, and the next lease."""
        lease, cut = self._accounts.lease, self._cut
        assert lease is not None and cut is not None
        lease.done += 1
        self._holder.stepped(loss=loss, samples=samples)
        self.rounds.observe(lr=lr, loss=loss, samples=samples)
        self._board_accounts.drew(samples)
        late = self._own.apply_arrived()
        is_due = self.rounds.is_due
        if is_due:
            try:
                late += self._opportunity(cut)
            except DivergedError:
                self._keep_last_good()
                raise
        else:
            self.rounds.rest()
        self._tell_own(late)
        # A rule without rounds has opportunities to meet and to account all the same.
        is_due = is_due or (
            self.rounds.rule.period is None and self.rounds.steps % _DEFAULT_STEPS == 0
        )
        if is_due:
            self._board_accounts.use(self._own.outlived_by)
        self._board_accounts.look_ahead(cut)
        if self.world.is_meeting_wanted:
            # Somebody wants to come, or this worker to go; not all may have heard of it. Looked at after every
            # step: whoever is there first waits for the others' present steps, not for their opportunities.
            self.world.call_meeting()
            self._meet(cut)
        elif lease.is_over:
            self._board_accounts.take(cut)
        if is_due:
            self._write_checkpoint()
        self.tell("compute", None)

    def _opportunity(self, cut: Batching) -> tuple[Event, ...]:
        """A round of one's own; where the server was lost, all meet to bring its variable to another worker."""
        if self.rounds.rule.center_at == "server":
            self.phase("exchange")  # whoever hangs, it is not this worker that waits for an answer
        try:
            events = self._own.opportunity(self._board_accounts.stay)
        except ServerLost as error:
            self._lost += 1
            if self._lost > _ROUND_TRIES:
                raise ShoalError(
                    f"the server of {self.rounds.rule.name} cannot be visited ({error}), though its worker "
                    f"came to {_ROUND_TRIES} meetings; workers must reach each other on all ports"
                ) from error
            self.world.call_meeting()
            self._meet(cut)  # and then this visit goes on
            return ()
        self._lost = 0
        return events

    def _bring(self) -> bool:
        """Give the others what they are to have of the steps since the last round; whether they have it."""
        try:
            self._tell_own(self._own.before_meeting(self._board_accounts.stay))
        except ServerLost:
            return False
        return True

    def _tell_own(self, events: tuple[Event, ...]) -> None:
        """Rounds are a worker's own: each writes its own down."""
        for event in events:
            values = {
                key: named(key, value, self._own.names) for key, value in event.values.items()
            }
            self._recorder.event({"kind": event.kind, "step": event.step, **values, "own": True})

    def _break_off(self, plan: StepPlan) -> None:
        """The loop was left early: what was drawn is settled, the rest goes back by itself."""
        done = self.stage.step_done
        self.stage.drop()
        if self._broken:
            return
        if not done:
            self._local().forget()
        with contextlib.suppress(ShoalError):
            # Samples of steps that nobody else has are for others to train again.
            if self._bring() and self._own.hand_over():
                self._board_accounts.settle()
        self.out = True
        self.vanish()

    def _say_goodbye(self) -> None:
        self.world.call_meeting()  # the others would come at the end of their epoch
        super()._say_goodbye()

    def vanish(self) -> None:
        """The others go on without this worker from now on, and with what it alone had for them."""
        if not self._ending:
            self._own.hand_over()
        super().vanish()

    @property
    def _trigger_name(self) -> str:
        return "background"

    def release(self) -> None:
        """Free sockets and threads."""
        self._own.close()
        super().release()
