"""The training loop where replicas differ: own steps between meetings.

A meeting is where workers come and go, say how far they have come, and bring the model to deliver. A worker
trains from one to the next without asking anybody. When they meet, and what for, is a matter of :mod:`.loop`
(for every round) and :mod:`.background` (where they must).
"""

from __future__ import annotations

import functools
from abc import abstractmethod
from collections.abc import Iterator
from typing import Any

from torch import nn

from shoal.data.allocator import LostPolicy
from shoal.data.draws import Draws
from shoal.distributed.base import MeetingWorld, Membership
from shoal.errors import DivergedError, UsageError
from shoal.fleet.loop import Loop
from shoal.fleet.rounds.accounts import Accounts
from shoal.fleet.rounds.dealing import step_of
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.goodbye import Goodbye
from shoal.fleet.rounds.holding import RoundHolder
from shoal.fleet.rounds.joint import JointSteps
from shoal.fleet.rounds.output_model import Delivery, Which
from shoal.fleet.rounds.pool import Lease
from shoal.fleet.rounds.sync_point import Meetings
from shoal.fleet.rounds.telling import tell_pull, tell_totals
from shoal.fleet.rounds.trigger import Trigger
from shoal.fleet.step.device import to_device
from shoal.fleet.step.local import LocalStepExecutor
from shoal.fleet.step.plan import Batching, StepPlan

_MEETS = ("open", "train", "deliver", "end")
# What a worker is healed for while the others are in the body of an epoch, and once a model is delivered.
_IN_EPOCHS = ("train", "deliver", "evaluate")
_PAST_DELIVERY = ("train", "evaluate", "end")


class MeetingLoop(Loop):
    """Drives one worker through its own steps and the fleet's meetings; children register it with the replica.

    Args:
        rounds: the sync rule in this process.
        trigger: when a round falls due.
        lost: what becomes of samples that a lost worker drew since its last meeting.
        others: as :class:`~shoal.fleet.loop.Loop`.
    """

    world: MeetingWorld

    def __init__(
        self, *loop: Any, rounds: Rounds, trigger: Trigger, lost: LostPolicy, **others: Any
    ) -> None:
        super().__init__(*loop, **others)
        self.rounds = rounds
        self.meetings = Meetings(
            rounds,
            self.world,
            self._progress,
            begin=self.begin,
            expected=lambda: self.replica.expected,
            opening=self.exchanging,
            exchanging=self._exchange_begins,
            gathered=self._gathered,
        )
        self._joint = JointSteps(rounds, self.meetings, self._progress)
        self._holder = RoundHolder(rounds, self.meetings, trigger, self._recorder)
        self._delivery = Delivery(rounds, self.meetings, self._local(), self._progress)
        self.served = self._delivery.served
        self._trigger = trigger
        self._accounts = Accounts(rounds, self.meetings, self._progress, self._recorder, lost)
        # The epoch whose samples the body under way draws.
        self._drawing = 0
        self._ending = False
        self._goodbye = Goodbye(self.world, self._forsake)

    # -- the state ---------------------------------------------------------------------------------------

    _is_by_board = False
    """Whether the run's board keeps account of the samples, and not each worker's pool."""

    def state_dict(self) -> dict[str, Any]:
        """The rule's state, and which samples are whose."""
        return {
            "rounds": self.rounds.state_dict(),
            "round_workers": self._holder.workers,
            **self._accounts.state_dict(self.membership),
            # Whoever has missed how a model was delivered takes part in evaluating it.
            "served": self._delivery.state_dict() if self.replica.coming == "evaluate" else None,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """The inverse of :meth:`state_dict`; a lease is nobody else's.

        Raises:
            UsageError: it is of rounds in the background and these are not, or the other way round.
        """
        if ("mark" in state_dict) != self._is_by_board:
            there = "in which workers meet" if self._is_by_board else "in the background"
            raise UsageError(
                f"trigger = {self._trigger_name!r}, but the state to go on from is of rounds {there}, which "
                "keep account of samples in another way; go on with the trigger, and the command, that began it"
            )
        self.rounds.load_state_dict(state_dict["rounds"])
        self._accounts.load_state_dict(state_dict)
        self._holder.workers = int(state_dict["round_workers"])
        if state_dict["served"] is not None:
            self._delivery.load_state_dict(state_dict["served"])

    # -- meetings ----------------------------------------------------------------------------------------

    def _start(self, kind: str) -> Membership:
        if kind not in _MEETS:
            return super()._start(kind)
        # Whoever says goodbye does so wherever the others are.
        note = self._note() | {"kind": "open" if self._goodbye.is_being_said else kind}
        return self.meetings.meet(note, shrink_only=kind == "deliver")

    def _exchange_begins(self) -> None:
        self._broken = True
        self.phase("exchange")

    def _gathered(self, exchange: FleetExchange) -> None:
        """All are there, in a meeting of whatever kind."""

    def _note(self) -> dict[str, object]:
        """What this worker tells the others at a meeting."""
        return {
            **self.rounds.note(),
            **self._accounts.note(),
            "lineage": self._progress.lineage,
            "step": self._progress.step,
            "ill": self._holder.is_ill,
            "keeps": self.last is not None
            and self._checkpoints is not None
            and self._checkpoints.is_due,
            "stops": self._goodbye.is_being_said,
        }

    def _meet(self, cut: Batching) -> bool | None:
        """One meeting, until it succeeds; what :meth:`_act` did, None if the others are elsewhere."""
        try:
            held = self.meetings.hold("train", self._act, lambda: self._prepare(cut))
        except DivergedError:
            self._keep_last_good()
            raise
        if self.meetings.healed_for in _IN_EPOCHS:
            self.bodies.adopt()
            self._drawing = self.meetings.epoch
        if held:
            self._conclude_meeting(cut)
        return held

    @abstractmethod
    def _act(self, exchange: FleetExchange) -> bool:
        """What there is to do in a meeting; False: the others are in the middle of a step."""

    @abstractmethod
    def _conclude_meeting(self, cut: Batching) -> None:
        """Count the meeting, and go on with samples to train."""

    def _settle_accounts(self, *, together: bool) -> None:
        self._accounts.settle(together=together, is_primary=self.is_primary, is_ending=self._ending)

    def _keep_last_good(self) -> None:
        """Nobody is fit to go on: keep the model that led last, or this worker's own if it is sound."""
        if self.is_primary and self._checkpoints is not None and self._progress.step:
            # The round that nobody could lead is not held again by those that go on from here.
            self.rounds.reset_period()
            self._checkpoints.write(self.replica.snapshot, self._progress.step, wait=True)

    @property
    def _trigger_name(self) -> str:
        return self._trigger.name

    # -- epochs ------------------------------------------------------------------------------------------

    def run_epoch(self, draws: Draws, cut: Batching) -> Iterator[Any]:
        """Yield this worker's micro-batches of the present epoch."""
        if self._gone(None):
            return
        self._cut = cut
        if not self.bodies.draw():
            self._prepare(cut)
            self.phase("user")
            return
        if self.last is not None:
            self._usually_evaluated = self._evaluated
        self._drawing = self._progress.epoch
        if self._accounts.lease is None or self._accounts.lease.is_over:
            self._meet(cut)
            # Whoever comes to the meeting that settles the rest of an epoch has nothing to train of it.
            self._drawing = self.meetings.epoch
            if self.world.left:
                self._depart()
        else:
            self._prepare(cut)
        while True:
            self.bodies.drawn()
            is_over = self._progress.epoch != self._drawing or self._accounts.lease is None
            if is_over or self.out:
                self.phase("user")
                return
            self._check_length(draws)
            draws.divide(self._accounts.part_count)
            yield from self._own_step(draws, cut)
            if self.world.left and not self.out:
                self._depart()

    def _own_step(self, draws: Draws, cut: Batching) -> Iterator[Any]:
        """One optimizer step of this worker, and the meeting after it if there is one."""
        lease = self._accounts.lease
        assert lease is not None
        if lease.is_over:  # nothing was left to deal
            self._meet(cut)
            return
        plan = self._plan_of(lease)
        self.rounds.before_step()
        stepper = self._local()
        stepper.reduce = self._joint.reduce if self.rounds.reduces else None
        stepper.open(plan)
        self._recorder.check_range(stepper.rule, stepper.own_batch)
        self.tell("compute", plan)
        for index, (start, stop) in enumerate(plan.pieces):
            upcoming = functools.partial(lease.after, index)
            batch = to_device(draws.fetch(start, stop, upcoming), self.device)
            self._seed(start)
            self.stage.hand_out(start, stop, index == len(plan.pieces) - 1)
            try:
                yield batch
            except GeneratorExit:
                self._break_off(plan)
                raise
            self.stage.take_back()
        if not plan.pieces:
            self._without_samples(stepper)

    def _plan_of(self, lease: Lease) -> StepPlan:
        start = self._local().clock.cursor
        return step_of(lease, self.present(), start=start, nominal=self._accounts.nominal)

    def _without_samples(self, stepper: LocalStepExecutor) -> None:
        """A step that the others make and this worker has no samples for: it is counted all the same."""
        if stepper.reduce is not None:
            stepper.launch(void=False)
            self._conclude()
            return
        stepper.forget()
        stepper.clock.commit(token="")
        self._stepped(lr=self.last.lr if self.last else stepper.base_lrs[0], loss=0.0, samples=0)

    def _conclude(self) -> bool:
        """What ``fleet.step()`` does with the last micro-batch of a step."""
        stepper = self._local()
        plan = stepper.present_plan
        done = stepper.finish()
        if done is None:
            assert self._cut is not None
            self._meet(self._cut)
            return False
        first, self.last = self.last is None, done
        self.replica.evaluation.finished = []
        self._evaluated = 0
        self._recorder.committed(done, self._progress, samples=stepper.clock.cursor)
        if first and self.is_primary and self._cut is not None:
            config = self._describe(self._cut, done) | {"sync": repr(self.rounds.rule)}
            self._recorder.event({"kind": "describe", "config": config})
            tell_pull(self._recorder, self.rounds, lr=done.lr, step=self._progress.step)
        samples = plan.stop - plan.start if plan is not None else 0
        self._stepped(lr=done.lr, loss=done.loss, samples=samples)
        return True

    @abstractmethod
    def _stepped(self, *, lr: float, loss: float, samples: int) -> None:
        """Count a step for the rule, and meet if it is time."""

    # -- which model -------------------------------------------------------------------------------------

    @property
    def speaks_for_fleet(self) -> bool:
        """As that of any loop; whoever has left its own is first out of the fleet."""
        self._part()
        return super().speaks_for_fleet

    @property
    def is_last(self) -> bool:
        """Whether this worker has left, or is the only one."""
        return self.out or self.present().workers == 1

    def is_private(self, which: Which | None) -> bool:
        """Whether a model is this worker's alone, and nobody else can evaluate it."""
        return which == "own"

    def serving(self, which: Which | None) -> nn.Module:
        """A model to evaluate: another module than the one that trains, or that one for ``"own"``."""
        self._part()
        wanted: Which = which or self.rounds.delivers
        is_early = self._progress.step == 0 or self.stage.held
        if wanted == "own" or is_early:
            return self._local().model
        is_elsewhere = self.replica.expected in _PAST_DELIVERY
        if not self.out and not is_elsewhere and self._delivery.deliver(wanted):
            self._accounts.mark_led(settled=False)
            self._progress.commit(token=self.present().token)
            self.world.adjourn()
            self._broken = False
        # Whoever has missed a delivery was given the model, unless nobody evaluates any more.
        return self._delivery.at_present(wanted)

    # -- leaving -----------------------------------------------------------------------------------------

    def _part(self) -> None:
        """Before this process asks anything of the fleet: say a goodbye that was put off."""

    def _gone(self, total: int | None) -> bool:
        self._part()
        return super()._gone(total)

    def _forsake(self) -> None:
        """Others wait for a goodbye that does not come: they are to go on as if this worker were lost."""
        self.out = True
        self.world.close()

    def _say_goodbye(self) -> None:
        """Say in the next meeting that this worker leaves."""
        cut = self._cut
        self._goodbye.say(lambda: None if cut is None else self._meet(cut))
        self.out = True

    def _end_together(self) -> None:
        """The last meeting: every worker has trained its part, and the models are delivered."""
        if self.out:
            return
        self._ending = True
        if not self._delivery.deliver_all():
            return
        self._settle_accounts(together=False)
        self._accounts.lease = None
        self._progress.commit(token=self.present().token)
        self.phase("user")
        tell_totals(
            self._recorder,
            self.rounds,
            self._holder.meter,
            step=self._progress.step,
            trigger=self._trigger_name,
        )
        self.world.adjourn()
        self._broken = False

    def release(self) -> None:
        """Free sockets and threads."""
        self._goodbye.take()  # nobody waits for a fleet that is closed
        self.rounds.carrier.close()

    # -- parts -------------------------------------------------------------------------------------------

    def _local(self) -> LocalStepExecutor:
        stepper = self._stepper
        assert isinstance(stepper, LocalStepExecutor)
        return stepper
