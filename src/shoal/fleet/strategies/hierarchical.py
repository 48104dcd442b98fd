"""All-reduce inside each group of workers, and a sync rule between the groups.

A group has three inter-group operations: an entry before its first step, a round whenever the rule
asks for one, and a final exchange. The state that its members share determines which one is due. Rank 0
runs it in a thread. Meanwhile the group polls it in short collectives, so that nothing times out and
membership changes are handled. One more collective broadcasts and commits the result.
"""

from __future__ import annotations

import logging
import time
from typing import Any, cast

import torch
from torch import nn

from shoal.data.segment import GroupSegment
from shoal.distributed.base import Membership, SyncPointWorld
from shoal.errors import DivergedError, ExchangeFailed, ShoalError, UsageError
from shoal.fleet.groups.broadcast import OperationStatus, deserialize_result, poll_operation
from shoal.fleet.groups.driver import GroupSyncDriver
from shoal.fleet.groups.link import GroupLink
from shoal.fleet.groups.replica import GROUP_STATE, GroupReplica
from shoal.fleet.groups.representative import GroupProgress, GroupRepresentative, InterGroupOp
from shoal.fleet.progress import StopPoint
from shoal.fleet.rounds.events import log_degenerate, log_pull, log_totals
from shoal.fleet.rounds.output_model import (
    LocalModelSelector,
    OutputModel,
    Which,
    load_output_model,
)
from shoal.fleet.session import Collective, Lifecycle, WorkerSession
from shoal.fleet.socket_meter import SocketMeter
from shoal.fleet.source import BatchSource
from shoal.fleet.step.plan import StepPlan
from shoal.fleet.strategies.all_reduce import AllReduceStrategy
from shoal.sync.policies import AuxiliaryState

_log = logging.getLogger(__name__)

POLL_SECONDS = 0.5
FINAL_EXCHANGE_TIMEOUT_SECONDS = 30.0
"""How long a group whose members have all left waits for the other groups to end."""

_FLEET_WIDE_EVENTS = ("round", "lock_in")
_ERRORS = {"diverged": DivergedError, "usage": UsageError, "other": ShoalError}


class HierarchicalStrategy(AllReduceStrategy):
    """Train one member of a group. To the sync rule, each group is one worker."""

    def __init__(
        self,
        session: WorkerSession,
        *,
        rounds: GroupSyncDriver,
        representative: GroupRepresentative,
        link: GroupLink,
    ) -> None:
        super().__init__(session)
        assert isinstance(session.replica, GroupReplica)
        self.replica, self.rounds = session.replica, rounds
        self.served: dict[str, OutputModel] = {}
        self._selector = LocalModelSelector(self.served, rounds, session.executor.model)
        self._representative, self._link = representative, link
        self._meter = SocketMeter(session.world, rounds)
        self._segment: GroupSegment | None = None
        # Shared by the group's members.
        self._samples: int | None = None
        self._entered = self._ended = False
        self._groups: list[int] = []
        self._cursors: dict[int, int] = {}
        self._commits, self._lineage = 0, ""
        # The lineages at which a poll last found that a peer runs the operation, or that none does.
        self._running_at = self._no_representative_at = ""
        self._final_exchange_pending = False
        self.replica.register(GROUP_STATE, self)
        self.replica.started = self._reset_entry

    @property
    def rule_driver(self) -> GroupSyncDriver:
        return self.rounds

    def state_dict(self) -> dict[str, Any]:
        return {
            "rounds": self.rounds.state_dict(),
            "group": self._link.group,
            "groups": self._link.groups,
            "samples": self._samples,
            "entered": self._entered,
            "ended": self._ended,
            "present": list(self._groups),
            "cursors": dict(self._cursors),
            "held": self._commits,
            "history": self._lineage,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        groups = int(state_dict["groups"])
        if groups != self._link.groups:
            raise UsageError(
                f"The run has {self._link.groups} groups, but the state was made with {groups}, and each "
                f"group trains its own part of the data. Pass --groups {groups}, or use a new run directory."
            )
        self.rounds.load_state_dict(state_dict["rounds"])
        samples = state_dict["samples"]
        self._samples = None if samples is None else int(samples)
        self._entered, self._ended = bool(state_dict["entered"]), bool(state_dict["ended"])
        self._groups = [int(group) for group in state_dict["present"]]
        self._cursors = {int(group): int(at) for group, at in state_dict["cursors"].items()}
        self._commits, self._lineage = int(state_dict["held"]), str(state_dict["history"])

    def _reset_entry(self) -> None:
        self._entered = self._ended = False

    @property
    def is_primary(self) -> bool:
        """Whether this is rank 0 of the first group at the last inter-group sync."""
        self.complete_leave()
        return self.is_writer and self._is_first_group

    @property
    def is_run_over(self) -> bool:
        return self._ended

    @property
    def _is_first_group(self) -> bool:
        return self._link.group == min(self._groups, default=self._link.group)

    # Steps

    def set_source(self, source: BatchSource) -> None:
        super().set_source(source)
        self._segment = source.select_group(self._link.group, self._link.groups)
        self._samples = self._segment.samples

    def global_position(self, position: int) -> int:
        assert self._segment is not None
        return self._segment.position(position)

    def begin(self, kind: Collective) -> Membership:
        while True:
            self._run_operations(kind)
            membership = super().begin(kind)
            if self.session.has_left or self._due_operation() is None:
                return membership

    def _begin_catch_up(self) -> None:
        while True:
            self._run_operations("open")
            super()._begin_catch_up()
            if self._due_operation() is None or not self.progress.catch_up_due:
                return

    def next_step(self) -> StepPlan | None:
        plan = super().next_step()
        if plan is not None:
            self.rounds.before_step()
        return plan

    def commit_step(self) -> bool:
        session, rounds = self.session, self.rounds
        is_first = session.last_step is None
        if not super().commit_step():
            return False
        step = session.last_step
        assert step is not None
        if is_first and self.is_primary:
            log_pull(session.recorder, rounds, lr=step.lr, step=self.progress.step)
        samples = step.plan.stop - step.plan.start if step.weight else 0
        rounds.observe(lr=step.lr, loss=step.loss, samples=samples)
        self._ended = False
        if rounds.is_due:
            # A worker that joins during the round misses the rest of the loop body.
            self.progress.catch_up_due = True
            self._run_operations("open")
        else:
            rounds.rest()
        return True

    # Ending

    def finalize(self) -> None:
        self._run_operations("end")
        if self.session.world.left:
            self.session.exit()

    def leave(self, *, mid_step: bool = False) -> None:
        super().leave(mid_step=mid_step)
        # An exception may have ended the loop, so the other groups must not wait for this one.
        self._representative.close()
        self._final_exchange_pending = self.is_writer and self._entered

    def complete_leave(self) -> None:
        """Fetch the output models for a group whose members have all left."""
        if not self._final_exchange_pending:
            return
        self._final_exchange_pending = False
        self.session.recorder.phase("quorum")
        representative = self._representative
        deadline = time.monotonic() + FINAL_EXCHANGE_TIMEOUT_SECONDS
        while not self._ended and time.monotonic() < deadline:
            attempt = representative.present or representative.start(
                "end", self.progress.lineage, self._group_progress()
            )
            if attempt.wait(POLL_SECONDS):
                assert attempt.blob is not None
                representative.done()
                self._apply(deserialize_result(attempt.blob))
        representative.close()
        if not self._ended:
            _log.warning(
                "Group %d has ended early while other groups continue, so it saves its own model. Call "
                "fleet.stop() to end all groups with one model.",
                self._link.group,
            )

    # Inter-group operations

    def _due_operation(self) -> InterGroupOp | None:
        if not self._entered:
            return "entry"
        if self.rounds.is_due:
            return "round"
        is_ending = self.session.lifecycle is Lifecycle.FINISHED
        return "end" if is_ending and not self._ended else None

    def _run_operations(self, next_kind: Collective) -> None:
        session = self.session
        while not (session.has_left or session.world.left) and self._due_operation() is not None:
            membership = session.begin(next_kind)
            operation = self._due_operation()  # healing may have changed it
            if operation is not None:
                self._poll(membership, operation)

    def _poll(self, membership: Membership, operation: InterGroupOp) -> None:
        """Start the operation or ask how far it is, in one collective of the group."""
        session, lineage = self.session, self.progress.lineage
        attempt = self._representative.find_running(operation, lineage)
        was_started = lineage in (self._running_at, self.replica.healed_at)
        may_start = not was_started or (
            operation != "round" and lineage == self._no_representative_at
        )
        if membership.ranks[0] == 0 and attempt is None and may_start:
            attempt = self._representative.start(operation, lineage, self._group_progress())
        if attempt is None:
            self._running_at = lineage
            self._representative.close()
        session.enter_collective()
        try:
            status, flags = poll_operation(
                cast(SyncPointWorld, session.world),
                membership,
                running=attempt is not None,
                blob=attempt.blob if attempt is not None and attempt.wait(POLL_SECONDS) else None,
            )
        except ExchangeFailed:
            session.world.settle(None)
            return
        session.world.settle(flags)
        self._handle_status(status, operation)
        session.exit_collective()
        if self._entered:  # until then, a resumed group waits for the others' checkpoints
            session.report("compute")

    def _handle_status(self, status: OperationStatus, operation: InterGroupOp) -> None:
        lineage, self._no_representative_at = self.progress.lineage, ""
        if status.blob is not None:
            self._representative.done()
            self._apply(deserialize_result(status.blob))
        elif status.running:
            return
        elif operation == "round":  # the representative failed, and the result with it
            self.rounds.skip_round()
            if self.is_writer:
                self.session.recorder.event({"kind": "lost_round", "step": self.progress.step})
        else:
            self._no_representative_at = lineage
            return
        self.progress.commit(token=self.membership.token)
        self.replica.keep_expected(lineage)

    def _group_progress(self) -> GroupProgress:
        return GroupProgress(
            entered=self._entered,
            ended=self.session.lifecycle in (Lifecycle.FINISHED, Lifecycle.LEFT),
            stopped=bool(self.progress.stopped),
            step=self.progress.step,
            cursor=self.progress.cursor,
            held=self._commits,
            history=self._lineage,
        )

    def _apply(self, result: dict[str, Any]) -> None:
        """Apply an operation's result. Every member gets the same bits."""
        if "error" in result:
            raise _ERRORS[str(result["kind"])](str(result["error"]))
        if "tree" in result:
            self._load_other_group(result["tree"], is_new=bool(result["is_blank"]))
        else:
            self._load_round(result)
        recorder, step = self.session.recorder, self.progress.step
        self._entered = True
        if result["stopped"] and not self.progress.stopped:
            self.progress.stopped = StopPoint.IN_EPOCH
        before, self._groups = self._groups, [int(group) for group in result["groups"]]
        if len(before) != len(self._groups) and self.is_primary:
            log_degenerate(recorder, self.rounds, len(self._groups), step, unit="group")
        for group, at in result["cursors"].items():
            # A group that restarted reports less than the weights already contain.
            self._cursors[int(group)] = max(int(at), self._cursors.get(int(group), 0))
        self._commits, self._lineage = int(result["held"]), str(result["history"])
        for row in result["events"]:
            self._record(row, result["payload_by_link"])
        self._meter.look()
        if result["is_last"]:
            self._ended = True
            for which, state in result["served"].items():
                self.served[which] = load_output_model(
                    which, step, state, self.session.executor.model
                )
            log_totals(recorder, self.rounds, self._meter, step=step, trigger="fixed")

    @torch.no_grad()
    def _load_round(self, result: dict[str, Any]) -> None:
        rounds, weights, auxiliary = self.rounds, result["x"], result["beside"]
        device = rounds.flat.flat.device
        rounds.load_state_dict(result["rounds"])
        if weights is not None:
            rounds.flat.write(weights.to(device).unsqueeze(0))
        if auxiliary is not None:
            slow = {
                name: value if name.endswith("step") else value.to(device)
                for name, value in auxiliary["slow_momentum"].items()
            }
            rounds.auxiliary.take(AuxiliaryState(**{**auxiliary, "slow_momentum": slow}))
        self.session.executor.norm.save_baseline()

    def _load_other_group(self, tree: dict[str, Any], *, is_new: bool) -> None:
        group = self._link.group
        trained = int(tree["extra"][GROUP_STATE]["cursors"].get(group, 0))
        cursor = self.replica.adopt(tree, group=group, is_new=is_new)
        self._cursors[int(tree["extra"][GROUP_STATE]["group"])] = int(tree["progress"]["cursor"])
        self.session.notify_state_loaded()
        if not self.is_writer or (is_new and not cursor):
            return
        kind = "group_entered" if is_new else "group_replaced"
        row = {"kind": kind, "group": group, "step": self.progress.step, "samples": cursor}
        # These weights lack the group's segment since its last sync with their group.
        row |= {"epoch": self.progress.epoch, "untrained_samples": max(0, cursor - trained)}
        self.session.recorder.event(row)

    def _record(self, row: dict[str, Any], payload: dict[str, int]) -> None:
        if not self.is_writer or (row["kind"] in _FLEET_WIDE_EVENTS and not self._is_first_group):
            return
        if row["kind"] == "round":
            sent = {"payload_bytes": sum(payload.values()), "payload_by_link": payload}
            row = {**row, "groups": self._groups, **sent}
        self.session.recorder.event(row)

    # Output models

    def model_for_eval(self, which: Which | None) -> nn.Module:
        if which in (None, "own"):
            return self.session.executor.model
        if which not in self.served:
            raise UsageError(
                f"which={which!r} is not available before the end of fleet.epochs(), because groups "
                "exchange output models only then. Omit `which` to evaluate this group's model."
            )
        return self.served[which].model

    def model_for_save(self, which: Which | None) -> nn.Module:
        step, has_left = self.progress.step, self.session.has_left
        return self._selector.for_save(which, step=step, is_alone=has_left)

    def close(self) -> None:
        super().close()
        self._representative.close()
