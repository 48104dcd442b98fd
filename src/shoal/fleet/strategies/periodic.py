"""The training loop of rounds for which workers meet.

In a meeting they hold the rule's round if it is due, settle what became of samples and are dealt the next ones
(:mod:`.accounts`). A worker goes to it when a round falls due, or its lease is used up.
"""

from __future__ import annotations

import sys
from typing import Any

from shoal.errors import ExchangeFailed, ShoalError
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.pool import Lease
from shoal.fleet.rounds.sync_point import whole
from shoal.fleet.rounds.telling import tell_degenerate
from shoal.fleet.step.plan import Batching, StepPlan
from shoal.fleet.strategies.local_steps import MeetingLoop

ACCOUNT_STEPS = 64
"""Steps from one meeting to the next under a rule without rounds."""


class RoundLoop(MeetingLoop):
    """Drives one worker from round to round; arguments as for :class:`.MeetingLoop`."""

    def __init__(self, *loop: Any, **others: Any) -> None:
        super().__init__(*loop, **others)
        # Of so many it was said what the rule comes to with them.
        self._told_workers = 0
        self.replica.register("shoal.sync", self)

    # -- meetings ----------------------------------------------------------------------------------------

    def _meet(self, cut: Batching) -> bool | None:
        held = super()._meet(cut)
        if held is False:
            self._join_step()
        return held

    def _act(self, exchange: FleetExchange) -> bool:
        """What there is to do in a meeting; False: the others are in the middle of a step."""
        if self._is_mid_step():
            return False
        self._holder.hold(exchange, step=self._progress.step)
        self._delivery.hand_on(exchange)
        return True

    def _conclude_meeting(self, cut: Batching, *, together: bool = False) -> None:
        """Account for the samples, count the meeting, deal the next leases.

        Args:
            cut: how the epoch is cut.
            together: a step was made within the meeting: what was leased has been drawn.
        """
        meeting = self.meetings.present
        membership, progress = meeting.membership, self._progress
        self._accounts.begin(cut.samples)
        self._settle_accounts(together=together)
        steps = [whole(meeting.notes[n], "step") for n in self.meetings.known]
        progress.step = max([progress.step, *steps])
        progress.commit(token=membership.token)
        self._deal(cut)
        if membership.workers != self._told_workers:
            self._told_workers = membership.workers
            if self.is_primary:
                tell_degenerate(self._recorder, self.rounds, membership.workers, progress.step)
        self.world.adjourn()
        self._broken = False
        if self.is_primary and meeting.notes[membership.names[0]].get("keeps"):
            assert self._checkpoints is not None
            self._checkpoints.write(self.replica.snapshot, progress.step, wait=False)

    def _deal(self, cut: Batching) -> None:
        """Take this worker's next lease."""
        accounts, stepper = self._accounts, self._local()
        size = accounts.deal(cut, steps=self._trigger.lease_steps(self.rounds, ACCOUNT_STEPS))
        stepper.clock.met(self.meetings.present.membership.token, accounts.nominal)
        stepper.own_batch = accounts.nominal if self.rounds.reduces else max(1, size)
        self._holder.begin_period()
        self._trigger.begin(self.rounds, self._progress.lineage, self.meetings.present)

    def _stepped(self, *, lr: float, loss: float, samples: int) -> None:
        """Count a step for the rule, and meet if it is time."""
        lease, cut = self._accounts.lease, self._cut
        assert lease is not None and cut is not None
        lease.done += 1
        self._holder.stepped(loss=loss, samples=samples)
        self.rounds.observe(lr=lr, loss=loss, samples=samples)
        self._trigger.stepped(self.rounds, is_over=lease.is_over)
        due = self._trigger.is_reached(self.rounds)
        if self._joint.ends():
            self._end_joint_step(cut, due=due)
            return
        if not due:
            self.rounds.rest()
        if due or lease.is_over:
            self._meet(cut)
        self.tell("compute", None)

    # -- rules that exchange gradients -------------------------------------------------------------------

    def _is_mid_step(self) -> bool:
        """Whether the others have come to exchange gradients, and this worker with none."""
        return self.rounds.reduces and self._accounts.are_open and bool(self.meetings.known)

    def _join_step(self) -> None:
        """Make the step that the others are in the middle of with them."""
        stepper = self._local()
        self._accounts.lease = self._accounts.lease or Lease([], size=1, micro_batch=1, steps=1)
        stepper.reduce = self._joint.reduce
        stepper.open(self._plan_of(Lease([], size=1, micro_batch=1, steps=1)))
        self._without_samples(stepper)

    def _end_joint_step(self, cut: Batching, *, due: bool) -> None:
        """After the update: the round, if one is due, in the meeting that is still open."""
        if due:
            try:
                self._holder.hold(self.meetings.exchange, step=self._progress.step)
            except ExchangeFailed:
                self.world.settle(None)
                self._meet(cut)
                return
        else:
            self.rounds.rest()
        self._conclude_meeting(cut, together=True)

    # -- leaving -----------------------------------------------------------------------------------------

    def _break_off(self, plan: StepPlan) -> None:
        """The loop over the batches was left early: a step that is not done is nobody else's concern.

        An error may have ended it. So the goodbye, which can take until the others' next meeting, waits until
        this process calls the fleet again: one that ends here says none.
        """
        done = self.stage.step_done
        self.stage.drop()
        if self._broken:
            return
        if not done:
            self._local().forget()
            self.phase("user")
            self._goodbye.put_off()
            return
        # Between meetings the cursor is that of the last one.
        has_met = self._accounts.lease is None or self._accounts.lease.done == 0
        if has_met and self._progress.cursor % (self._progress.samples or 1) == 0:
            # The others may evaluate next; the goodbye waits for the next epoch.
            self._quitting = True
            return
        self._leave()

    def _break_outer(self, total: int) -> None:
        if not self._goodbye.is_owed:
            super()._break_outer(total)

    def _part(self) -> None:
        """Say a goodbye that was put off."""
        if self._goodbye.take():
            self._leave()

    def _leave(self) -> None:
        try:
            self._say_goodbye()
        except ShoalError as error:
            self.out = True
            print(f"shoal: {error}", file=sys.stderr, flush=True)
