"""The training loop of one worker in a group: all-reduce inside it, rounds of a sync rule with the others.

Inside a group everything is as in a fleet without groups. A group has *errands* to the other groups: an
entry before its first step, a round when its rule says so, and the last meeting. Which of them is due
follows from the state that all members share. The member of rank 0 goes; the others, and it while it
waits for slower groups, meet in short exchanges of the group, so that nobody runs into a time limit and
whoever comes, leaves or dies meanwhile is seen to. What the errand brought is given to all members in one
more exchange, which commits it: all of them hold it at the same step, or none.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn

from shoal.data.draws import Draws
from shoal.distributed.base import MeetingWorld, Membership
from shoal.errors import DivergedError, ExchangeFailed, ShoalError, UsageError
from shoal.fleet.groups.link import GroupLink
from shoal.fleet.groups.replica import GROUP_STATE, GroupReplica
from shoal.fleet.groups.representative import Delegate, Errand, Standing
from shoal.fleet.groups.rounds import GroupRounds
from shoal.fleet.groups.segment import Segment, SegmentDraws
from shoal.fleet.groups.spread import Word, tell, unpacked
from shoal.fleet.loop import Loop
from shoal.fleet.rounds.output_model import WHICH, Served, Which, stored
from shoal.fleet.rounds.telling import tell_degenerate, tell_pull, tell_totals
from shoal.fleet.socket_meter import SocketMeter
from shoal.fleet.step.executor import CommittedStep
from shoal.fleet.step.plan import Batching, StepPlan
from shoal.sync.policies import AuxiliaryState

TOUCH_SECONDS = 0.5
"""While one member is with the other groups, its own hears of it so often."""

STOP_SECONDS = 30.0
"""For so long a group whose members have all broken out of their loops waits for other groups to end."""

_COMMON = ("round", "lock_in")
_ERRORS = {"diverged": DivergedError, "usage": UsageError, "other": ShoalError}


class GroupLoop(Loop):
    """Drives one worker of a group.

    Args:
        rounds: the sync rule in this group.
        delegate: goes to the other groups.
        link: this worker's own.
        others: as :class:`~shoal.fleet.loop.Loop`.
    """

    world: MeetingWorld
    replica: GroupReplica

    def __init__(
        self,
        *loop: Any,
        rounds: GroupRounds,
        delegate: Delegate,
        link: GroupLink,
        **others: Any,
    ) -> None:
        super().__init__(*loop, **others)
        self.rounds = rounds
        self.served: dict[str, Served] = {}
        self._delegate, self._link = delegate, link
        self._meter = SocketMeter(self.world, rounds)
        self._samples: int | None = None
        self._entered = self._ended = self._ending = self._has_told = False
        self._owes_end = False
        self._present: list[int] = []
        self._cursors: dict[int, int] = {}
        self._held, self._history = 0, ""
        # Of which state it is known that a member was on its errand, or that none is.
        self._seen_at = self._vacant_at = ""
        self.replica.register(GROUP_STATE, self)
        self.replica.started = self._begin_run

    # -- the state ------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """What all members of the group share beside the replica."""
        return {
            "rounds": self.rounds.state_dict(),
            "group": self._link.group,
            "groups": self._link.groups,
            "samples": self._samples,
            "entered": self._entered,
            "ended": self._ended,
            "present": list(self._present),
            "cursors": dict(self._cursors),
            "held": self._held,
            "history": self._history,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """The inverse of :meth:`state_dict`.

        Raises:
            UsageError: the state is of a run with another number of groups.
        """
        groups = int(state_dict["groups"])
        if groups != self._link.groups:
            raise UsageError(
                f"groups = {self._link.groups}, but the state was made with {groups}; each trains a part of "
                f"its own of the data; start the run with --groups {groups}, or in a new run directory"
            )
        self.rounds.load_state_dict(state_dict["rounds"])
        samples = state_dict["samples"]
        self._samples = None if samples is None else int(samples)
        self._entered, self._ended = bool(state_dict["entered"]), bool(state_dict["ended"])
        self._present = [int(group) for group in state_dict["present"]]
        self._cursors = {int(group): int(at) for group, at in state_dict["cursors"].items()}
        self._held, self._history = int(state_dict["held"]), str(state_dict["history"])

    def _begin_run(self) -> None:
        """The group starts, maybe from a checkpoint: it meets the others before its first step."""
        self._entered = self._ended = False

    @property
    def speaks_for_fleet(self) -> bool:
        """Whether this worker is the primary of the first group that was at the last meeting."""
        if self._owes_end:
            self._end_alone()
        return self.is_primary and self._is_first

    @property
    def _is_first(self) -> bool:
        return self._link.group == min(self._present, default=self._link.group)

    # -- the data -------------------------------------------------------------------------------------

    def own_part(self, draws: Draws) -> Draws:
        """The draws of this group's part of every epoch."""
        self._samples = draws.n
        return SegmentDraws(draws, self._segment(draws.n))

    def _segment(self, samples: int) -> Segment:
        return Segment(group=self._link.group, groups=self._link.groups, samples=samples)

    def _seed(self, position: int) -> None:
        assert self._samples is not None
        super()._seed(self._segment(self._samples).position(position))

    # -- steps ----------------------------------------------------------------------------------------

    def begin(self, kind: str) -> Membership:
        """The membership of the coming exchange of the group, once it has no errand."""
        if not self._is_alone:
            self._mishap.check()
        while True:
            self._run_errands(kind)
            membership = super().begin(kind)
            if self.out or self._errand() is None:
                return membership

    def _run_step(self, draws: Draws, cut: Batching, plan: StepPlan) -> Iterator[Any]:
        self.rounds.before_step()
        yield from super()._run_step(draws, cut, plan)

    def _noted(self, done: CommittedStep) -> None:
        if not self._has_told and self.speaks_for_fleet:
            tell_pull(self._recorder, self.rounds, lr=done.lr, step=self._progress.step)
        self._has_told = True
        samples = done.plan.stop - done.plan.start
        self.rounds.observe(lr=done.lr, loss=done.loss, samples=samples)
        self._ended = False
        if not self.rounds.is_due:
            self.rounds.rest()

    def _conclude(self) -> bool:
        if not super()._conclude():
            return False
        self._run_errands("open")
        return True

    def _end_together(self) -> None:
        """The last meeting of all groups, in which the models are delivered."""
        self._ending = True
        self._run_errands("end")
        if self.world.left and not self.out:
            self._depart()

    def _say_goodbye(self) -> None:
        super()._say_goodbye()
        # An error may have ended the loops: other groups do not wait for what may never be asked for.
        self._delegate.close()
        self._owes_end = self.is_primary and self._entered

    def _end_alone(self) -> None:
        """All members have left their loops early: the first goes to the last meeting, for the models."""
        self._owes_end, self._ending = False, True
        self.phase("quorum")
        deadline = time.monotonic() + STOP_SECONDS
        while not self._ended and time.monotonic() < deadline:
            attempt = self._delegate.present or self._delegate.start(
                "end", self._progress.lineage, self._standing()
            )
            if attempt.wait(TOUCH_SECONDS):
                assert attempt.blob is not None
                self._delegate.done()
                self._apply(unpacked(attempt.blob))
        self._delegate.close()
        if not self._ended:
            print(
                f"shoal: group {self._link.group} has ended early and others go on; what it saves is its own "
                "model; let all groups stop at the same step to have the leader's",
                file=sys.stderr,
                flush=True,
            )

    # -- errands --------------------------------------------------------------------------------------

    def _errand(self) -> Errand | None:
        """What is due with the other groups; equal on all members that hold the same state."""
        if not self._entered:
            return "entry"
        if self.rounds.is_due:
            return "round"
        return "end" if self._ending and not self._ended else None

    def _run_errands(self, kind: str) -> None:
        """Do what is due; whoever is let in meanwhile learns that ``kind`` comes after it."""
        while not (self.out or self.world.left) and self._errand() is not None:
            membership = super().begin(kind)
            # This worker may have been healed, into a state where something else is due.
            errand = self._errand()
            if errand is None:
                return
            self._touch(membership, errand)

    def _touch(self, membership: Membership, errand: Errand) -> None:
        """One exchange of the group about an errand; it is committed in that which brings the result."""
        lineage = self._progress.lineage
        attempt = self._delegate.under_way(errand, lineage)
        known = lineage in (self._seen_at, self.replica.healed_at)
        may_go = not known or (errand != "round" and lineage == self._vacant_at)
        if membership.ranks[0] == 0 and attempt is None and may_go:
            attempt = self._delegate.start(errand, lineage, self._standing())
        if attempt is None:
            self._seen_at = lineage
            self._delegate.close()
        self.phase("exchange")
        self._broken = True
        ready = attempt is not None and attempt.wait(TOUCH_SECONDS)
        try:
            word, flags = tell(
                self.world,
                membership,
                on_errand=attempt is not None,
                was_seen=attempt is None and known,
                blob=attempt.blob if attempt is not None and ready else None,
            )
        except ExchangeFailed:
            self.world.settle(None)
            return
        self.world.settle(flags)
        self._hear(word, errand, membership)
        self._broken = False
        if self._entered:
            # Before that nobody hears of commits: a resumed group still waits for the others' checkpoints.
            self.tell("compute", None)

    def _hear(self, word: Word, errand: Errand, membership: Membership) -> None:
        """What the members have told each other."""
        lineage = self._progress.lineage
        self._vacant_at = ""
        if word.blob is not None:
            self._delegate.done()
            self._apply(unpacked(word.blob))
        elif not word.on_errand and errand == "round":
            # Whoever was with the others is lost, and what it was to bring with it.
            self.rounds.lose_round()
            if self.is_primary:
                self._recorder.event({"kind": "lost_round", "step": self._progress.step})
        else:
            if not word.on_errand:
                self._vacant_at = lineage
            return
        self._progress.commit(token=membership.token)
        self.replica.relearn(lineage)

    def _standing(self) -> Standing:
        return Standing(
            entered=self._entered,
            ended=self._ending,
            step=self._progress.step,
            cursor=self._progress.cursor,
            held=self._held,
            history=self._history,
        )

    # -- their results --------------------------------------------------------------------------------

    def _apply(self, result: dict[str, Any]) -> None:
        """Take over what an errand has brought; the same on all members, bit for bit."""
        if "error" in result:
            raise _ERRORS[str(result["kind"])](str(result["error"]))
        if "tree" in result:
            self._adopt(result["tree"], is_blank=bool(result["is_blank"]))
        else:
            self._move(result)
        self._entered = True
        before, self._present = self._present, [int(group) for group in result["groups"]]
        if len(before) != len(self._present) and self.speaks_for_fleet:
            tell_degenerate(
                self._recorder, self.rounds, len(self._present), self._progress.step, unit="group"
            )
        self._cursors |= {int(group): int(at) for group, at in result["cursors"].items()}
        self._held, self._history = int(result["held"]), str(result["history"])
        if result["is_last"]:
            self._ended = True
            self._deliver(result["served"])
        for row in result["events"]:
            self._write(row, result["payload_by_link"])
        self._meter.look()
        if result["is_last"]:
            step = self._progress.step
            tell_totals(self._recorder, self.rounds, self._meter, step=step, trigger="fixed")

    @torch.no_grad()
    def _move(self, result: dict[str, Any]) -> None:
        rounds = self.rounds
        x, beside = result["x"], result["beside"]
        rounds.load_state_dict(result["rounds"])
        if x is not None:
            rounds.flat.write(x.to(rounds.flat.flat.device).unsqueeze(0))
        if beside is not None:
            device = rounds.flat.flat.device
            slow = {
                k: v if k.endswith("step") else v.to(device)
                for k, v in beside["slow_momentum"].items()
            }
            rounds.beside.take(
                AuxiliaryState(
                    momentum=beside["momentum"],
                    statistics=beside["statistics"],
                    slow_momentum=slow,
                )
            )
        # The next step starts from these, not from those of the commit before.
        self._stepper.norm.mark()

    def _adopt(self, tree: dict[str, Any], *, is_blank: bool) -> None:
        group = self._link.group
        known = int(tree["extra"][GROUP_STATE]["cursors"].get(group, 0))
        cursor = self.replica.adopt(tree, group=group, is_blank=is_blank)
        if not self.is_primary:
            return
        kind = "group_entered" if is_blank else "group_replaced"
        row = {"kind": kind, "group": group, "step": self._progress.step, "samples": cursor}
        if is_blank:
            # While the group was empty nobody trained its part of the data.
            row |= {"epoch": self._progress.epoch, "untrained_samples": max(0, cursor - known)}
        if cursor or not is_blank:
            self._recorder.event(row)

    def _deliver(self, served: dict[str, Any]) -> None:
        for which, state in served.items():
            step, model = self._progress.step, self._stepper.model
            self.served[which] = stored(_which(which), step, state, model)

    def _write(self, row: dict[str, Any], payload: dict[str, int]) -> None:
        """Once for what all groups saw, by each group what befell itself."""
        if not self.is_primary or (row["kind"] in _COMMON and not self._is_first):
            return
        if row["kind"] == "round":
            sent = {"payload_bytes": sum(payload.values()), "payload_by_link": payload}
            row = {**row, "groups": self._present, **sent}
        self._recorder.event(row)

    def serving(self, which: Which | None) -> nn.Module:
        """A model to evaluate: the group's own, or after the last epoch one that was delivered.

        Raises:
            UsageError: that one has not been delivered.
        """
        if which in (None, "own"):
            return self._stepper.model
        if which not in self.served:
            raise UsageError(
                f"which = {which!r} before the end of fleet.epochs; groups do not stop to evaluate together, "
                "and deliver their models at the end; leave which out for this group's own model"
            )
        return self.served[which].model

    def release(self) -> None:
        """Give up the place among the groups."""
        self._delegate.close()


def _which(name: str) -> Which:
    for which in WHICH:
        if name == which:
            return which
    raise AssertionError(name)
