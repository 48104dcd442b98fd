"""All-reduce inside each group of workers, and a sync rule between the groups.

A group has four inter-group operations: an entry before its first step, a round whenever the trigger asks
for one, a sync before it ends an epoch (:mod:`shoal.fleet.sync.groups.samples`), and a final exchange.

Invariant: the state that a group's members share determines which operation is due, and changes only in a
committed collective. Rank 0 runs the operation in a thread (:mod:`shoal.fleet.sync.groups.representative`).
Meanwhile the group polls it in short collectives, so that nothing times out and membership changes are
handled. The last poll broadcasts and commits the result (:mod:`shoal.fleet.sync.groups.broadcast`).

- If rank 0 dies during a round, the group skips it. Its successor repeats any other operation.
- If rank 0 dies between operations, its successor connects at the next one. Other groups' rounds go on
  without this group until then, but they do not end an epoch.
- If another member dies, the poll is repeated.
- If all members die, the other groups claim at their next sync whatever their own weights do not cover.

Only rank 0 hears of the other groups' steps, of their stop, or of a finished download. It tells the members
in a step's all-reduce, so that they all react after the same step.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, cast

import torch
from torch import nn

from shoal.data.coverage import EMPTY, Coverage
from shoal.data.order import MAX_SAMPLES
from shoal.data.spans import Span
from shoal.distributed.base import Membership, SyncPointWorld
from shoal.errors import ExchangeFailed, UsageError
from shoal.fleet.batches.source import BatchSource
from shoal.fleet.session import Collective, Lifecycle, WorkerSession
from shoal.fleet.state.progress import StopPoint
from shoal.fleet.step.attempt import CommittedStep
from shoal.fleet.step.plan import StepPlan
from shoal.fleet.strategies.all_reduce import AllReduceStrategy
from shoal.fleet.strategies.group_log import GroupSampleLog
from shoal.fleet.strategies.round_plan import RoundPlanner
from shoal.fleet.sync.groups.broadcast import OperationStatus, deserialize_result, poll_operation
from shoal.fleet.sync.groups.driver import GroupSyncDriver
from shoal.fleet.sync.groups.link import GroupLink
from shoal.fleet.sync.groups.messages import ERRORS, GroupReport, InterGroupOp, OperationResult
from shoal.fleet.sync.groups.representative import GroupRepresentative
from shoal.fleet.sync.groups.samples import EpochStatus, GroupSamples
from shoal.fleet.sync.groups.stored import StoredFields, stored
from shoal.fleet.sync.groups.trigger import GroupTrigger
from shoal.fleet.sync.groups.worker_state import GROUP_STATE, GroupWorkerState
from shoal.fleet.sync.rounds.events import RoundLog
from shoal.fleet.sync.rounds.output_model import LocalModelSelector, Which, load_output_model
from shoal.sync.conflicts import Feature, check_features
from shoal.sync.leader import Leader
from shoal.sync.policies import AuxiliaryState

_log = logging.getLogger(__name__)

POLL_SECONDS = 0.5
FINAL_EXCHANGE_TIMEOUT_SECONDS = 30.0
"""How long a group whose members have all left waits for the other groups to end."""


@dataclass(eq=False)
class _GroupState(StoredFields):
    """What a group's members share about its syncs. It determines which operation is due.

    Attributes:
        entered: Whether the group has synced with the others.
        groups: Those at the last sync, of which ``training_groups`` had samples left.
        waits: Whether it waits at the end of its part, in case another group fails.
        has_compared_replicas: Whether its members have done so after the last step.
        syncs, history: See :class:`~shoal.fleet.sync.groups.messages.GroupReport`.
    """

    epoch_size: int | None = stored("samples", None)
    entered: bool = stored("entered", False)
    groups: tuple[int, ...] = stored("present", ())
    training_groups: int = stored("training", 1)
    waits: bool = stored("waits", False)
    has_compared_replicas: bool = stored("compared", False)
    is_round_signaled: bool = stored("signaled", False)
    syncs: int = stored("held", 0)
    history: str = stored("history", "")


@dataclass
class _PollHistory:
    """The lineages at which a poll last found that a peer runs the operation, or that none does."""

    running_at: str = ""
    no_representative_at: str = ""


class HierarchicalStrategy(AllReduceStrategy):
    """Train one member of a group. To the sync rule, each group is one worker."""

    def __init__(
        self,
        session: WorkerSession,
        *,
        rounds: GroupSyncDriver,
        representative: GroupRepresentative,
        link: GroupLink,
        samples: GroupSamples,
        trigger: GroupTrigger,
    ) -> None:
        super().__init__(session)
        assert isinstance(session.worker_state, GroupWorkerState)
        self.worker_state = session.worker_state
        self.rounds = rounds
        self.samples = samples
        self._selector = LocalModelSelector(rounds, session.executor.model)
        self._representative = representative
        self._link = link
        self._trigger = trigger
        self._has_compared_data = False
        self._log = RoundLog(session.recorder, rounds, session.world, unit="group")
        self._step_positions = Coverage()  # of all members, in the step that was planned last
        self._untrained = Coverage()  # before that step
        self._shared = _GroupState()
        self._sample_log = GroupSampleLog(session, samples, lambda: self._shared.epoch_size)
        self._is_run_over = False
        self._polls = _PollHistory()
        self._planner = RoundPlanner(session, rounds)
        self.worker_state.register(GROUP_STATE, self)
        self.worker_state.started = self._reset_entry

    @property
    def is_run_over(self) -> bool:
        return self._is_run_over

    def state_dict(self) -> dict[str, Any]:
        return {
            "rounds": self.rounds.state_dict(),
            "group": self._link.group,
            "groups": self._link.groups,
            "ended": self._is_run_over,
            "accounts": self.samples.state_dict(),
            **self._shared.state_dict(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        groups = int(state_dict["groups"])
        if groups != self._link.groups:
            raise UsageError(
                f"The run has {self._link.groups} groups, but the state was made with {groups}, and each "
                f"group trains its own part of the data. Pass --groups {groups}, or use a new run directory."
            )
        self.rounds.load_state_dict(state_dict["rounds"])
        self._shared.load_state_dict(state_dict)
        self._is_run_over = bool(state_dict["ended"])
        self.samples.load_state_dict(state_dict["accounts"])

    def _reset_entry(self) -> None:
        self._shared.entered = False
        self._is_run_over = False
        # The resumed script may have more epochs, so the loop decides again whether this one is over.
        self.samples.status = EpochStatus.TRAINING
        self._shared.waits = False
        self._shared.has_compared_replicas = False
        # Another group may have trained these again since the checkpoint, without any partition.
        self.samples.trained = EMPTY

    @property
    def is_primary(self) -> bool:
        """Whether this is rank 0 of the first group at the last inter-group sync."""
        return super().is_primary and self._is_first_group

    @property
    def _is_first_group(self) -> bool:
        return self._link.group == min(self._shared.groups, default=self._link.group)

    @property
    def _writes_for_run(self) -> bool:
        """As ``is_primary``, but without joining the fleet or completing a leave."""
        return self.session.member.is_writer and self._is_first_group

    # Steps

    def _set_source(self, source: BatchSource) -> None:
        super()._set_source(source)
        if self.rounds.shards == "fixed":
            source.check_fixed_shards()
            source.use_fixed_shards(self._link.groups)
        source.select_group(self._link.group, self._link.groups)
        self._shared.epoch_size = source.epoch_size

    def begin(self, kind: Collective) -> Membership:
        while True:
            self._run_operations(kind)
            membership = super().begin(kind)
            if self.session.member.has_left or self._due_operation() is None:
                return membership

    def _begin_catch_up(self) -> None:
        while True:
            self._run_operations("open")
            super()._begin_catch_up()
            if self._due_operation() is None or not self.progress.catch_up_due:
                return

    def next_step(self) -> StepPlan | None:
        self._follow_syncs()
        if self.session.member.is_writer and self._trigger.has_heard_stop:
            self.session.length.request_stop()
        while (plan := super().next_step()) is None:
            if self.session.epochs.is_over or self.progress.stopped:
                return None
            self._run_operations("train")
        self._planner.plan(
            replicas=self._link.groups, global_batch=plan.global_batch, accumulation=1
        )
        self.rounds.totals.begin_training()
        self.rounds.before_step()
        if 0 in plan.membership.ranks and self._should_signal_round():
            self.session.executor.header.round_requests = 1.0
        return plan

    def _plan_step(self) -> StepPlan:
        self._untrained = self._list_untrained()
        plan, self._step_positions = self._cut(self._untrained, self.membership)
        start = self.progress.cursor
        size = self._step_positions.size
        checksum = self._source.reader.checksum[1]
        return replace(plan, start=start, stop=start + size, checksum=checksum)

    def _list_untrained(self) -> Coverage:
        batching = self._source.batching
        wanted = batching.global_batch(self.membership.workers)
        return self.samples.list_next(self._source, wanted)

    def _cut(self, untrained: Coverage, membership: Membership) -> tuple[StepPlan, Coverage]:
        """Plan a step over the lowest positions. Also return those of all members."""
        source = self._source
        batching = source.batching
        if source.reader.settings.samples_batches:
            count = batching.count_micro_batches(membership.workers)
            batches = list(islice(source.sampled_batches(untrained.spans), count))
            return batching.plan_batches(0, membership, batches), Coverage.of(batches)
        plan = batching.plan(0, membership, untrained.size)
        if plan.stop and self._short_steps.needs_even_split(plan):
            plan = batching.split_evenly(plan, 0)
        spans = tuple(
            span
            for piece in plan.micro_batches
            for span in untrained.slice(*piece).split_epochs(source.epoch_size)
        )
        plan = replace(plan, micro_batches=spans, shares=(len(spans),))
        return plan, untrained.slice(0, plan.stop)

    def _upcoming(self, plan: StepPlan, index: int) -> Iterator[Span]:
        yield from plan.micro_batches[index + 1 :]
        untrained = self._untrained - self._step_positions
        for _ in range(self._source.steps_left - 1):
            plan, positions = self._cut(untrained, plan.membership)
            if not positions:
                return
            untrained -= positions
            yield from plan.micro_batches

    def _skip_empty_step(self) -> None:
        is_at_limit = not self._source.steps_left
        self.samples.status = EpochStatus.AT_LIMIT if is_at_limit else EpochStatus.EXHAUSTED
        is_last = self.progress.epoch + 1 == self.session.length.max_epochs
        # Data without a length cannot be trained late, so its groups end every epoch together.
        is_final = self._source.epoch_size == MAX_SAMPLES and self.session.length.max_steps is None
        self._shared.waits = not is_at_limit and (is_last or is_final)

    def _record_step(self, step: CommittedStep) -> None:
        self.samples.record_step(self._step_positions, cursor=step.plan.start)
        self.session.steps.record(step, samples=self.progress.cursor)

    def commit_step(self) -> bool:
        session = self.session
        rounds = self.rounds
        is_first = session.steps.last is None
        if not super().commit_step():
            return False
        step = session.steps.last
        assert step is not None
        if is_first and self.is_primary:
            self._log.log_pull(lr=step.lr, step=self.progress.step)
        samples = step.plan.stop - step.plan.start if step.weight else 0
        rounds.observe(lr=step.lr, loss=step.loss, samples=samples)
        self._planner.follow_update(
            replicas=self._link.groups,
            global_batch=step.plan.global_batch,
            accumulation=1,
            is_primary=self._writes_for_run,
        )
        self._is_run_over = False
        self._shared.has_compared_replicas = False
        summed = session.executor.summed_header
        assert summed is not None
        self._shared.is_round_signaled = bool(summed.round_requests)
        if not self._is_round_due:
            rounds.rest()
        with self._reading():
            if not self._list_untrained():
                self._skip_empty_step()
        if self._due_operation() is not None:
            # A worker that joins during the operation misses the rest of the loop body.
            self.progress.catch_up_due = True
            self._run_operations("open")
        return True

    @property
    def _is_round_due(self) -> bool:
        return self._shared.is_round_signaled or (
            self.rounds.is_due and not self._trigger.counts_steps
        )

    def _follow_syncs(self) -> None:
        """Tell the trigger which sync was the last."""
        self._trigger.begin(self._shared.history, self._shared.training_groups)

    def _should_signal_round(self) -> bool:
        """On rank 0, return whether a round must follow the step that begins now."""
        self._follow_syncs()
        return self._trigger.count_step() or self._representative.has_download

    # Ending

    def stop(self, point: StopPoint) -> None:
        # All groups reach a limit on steps by themselves.
        if self.session.length.stop_requested:
            self._follow_syncs()
            self._trigger.announce_stop()
        super().stop(point)

    def finalize(self) -> None:
        """Compare the group's replicas, and then exchange the output models with the other groups."""
        session = self.session
        while not (self._shared.has_compared_replicas or session.world.left):
            self.begin("end")
            if not self._shared.has_compared_replicas:  # healing may have set it
                self._shared.has_compared_replicas = (
                    session.member.is_alone or self._final_barrier()
                )
        self._run_operations("end")
        if session.world.left:
            session.exit()

    def _leave(self, *, mid_step: bool = False) -> None:
        super()._leave(mid_step=mid_step)
        # An exception may have ended the loop, so the other groups must not wait for this one.
        self._representative.close()
        if self.session.member.is_writer and self._shared.entered:
            self.session.member.continue_leave_later(self._fetch_final_models)

    def _fetch_final_models(self) -> None:
        """Fetch the output models for a group whose members have all left."""
        self.session.recorder.phase("quorum")
        representative = self._representative
        deadline = time.monotonic() + FINAL_EXCHANGE_TIMEOUT_SECONDS
        while not self._is_run_over and time.monotonic() < deadline:
            attempt = representative.present or representative.start(
                self._report("end"), self.progress.lineage
            )
            if attempt.wait(POLL_SECONDS):
                assert attempt.blob is not None
                representative.done()
                self._apply(deserialize_result(attempt.blob))
        representative.close()
        if not self._is_run_over:
            _log.warning(
                "Group %d has ended early while other groups continue, so it saves its own model. Call "
                "fleet.stop() to end all groups with one model.",
                self._link.group,
            )

    # Inter-group operations

    def _due_operation(self) -> InterGroupOp | None:
        if not self._shared.entered:
            return "entry"
        if self._is_round_due:
            return "round"
        if self.samples.status != EpochStatus.TRAINING and not self.progress.stopped:
            return "epoch"
        is_ending = (
            self.session.member.lifecycle is Lifecycle.FINISHED
            and self._shared.has_compared_replicas
        )
        return "end" if is_ending and not self._is_run_over else None

    def _run_operations(self, next_kind: Collective) -> None:
        session = self.session
        while (
            not (session.member.has_left or session.world.left)
            and self._due_operation() is not None
        ):
            membership = session.begin(next_kind)
            operation = self._due_operation()  # healing may have changed it
            if operation == "round":
                with self.rounds.totals.timing():
                    self._poll(membership, operation)
            elif operation is not None:
                self._poll(membership, operation)

    def _poll(self, membership: Membership, operation: InterGroupOp) -> None:
        """Start the operation or ask how far it is, in one collective of the group."""
        session = self.session
        lineage = self.progress.lineage
        attempt = self._representative.find_running(operation, lineage)
        was_started = lineage in (self._polls.running_at, self.worker_state.healed_at)
        may_start = not was_started or (
            operation != "round" and lineage == self._polls.no_representative_at
        )
        if membership.ranks[0] == 0 and attempt is None and may_start:
            attempt = self._representative.start(self._report(operation), lineage)
        if attempt is None:
            self._polls.running_at = lineage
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
            session.world.finish_step(None)
            return
        session.world.finish_step(flags)
        self._handle_status(status, operation)
        session.exit_collective()
        if self._shared.entered:  # until then, a resumed group waits for the others' checkpoints
            session.steps.report("compute")

    def _handle_status(self, status: OperationStatus, operation: InterGroupOp) -> None:
        lineage = self.progress.lineage
        self._polls.no_representative_at = ""
        if status.blob is not None:
            self._representative.done()
            self._apply(deserialize_result(status.blob))
        elif status.running:
            return
        elif operation == "round":  # the representative failed, and the result with it
            self.rounds.reset_period()
            self._shared.is_round_signaled = False
            self.samples.drop_claims()
            if self.session.member.is_writer:
                self.session.recorder.event({"kind": "lost_round", "step": self.progress.step})
        else:
            self._polls.no_representative_at = lineage
            return
        self.progress.commit(token=self.membership.token)
        self.worker_state.keep_expected(lineage)

    def _report(self, operation: InterGroupOp) -> GroupReport:
        ended = self.session.member.lifecycle in (Lifecycle.FINISHED, Lifecycle.LEFT)
        # Later on, the script may have changed its data in one group and not yet in another.
        is_first_epoch = self.progress.step and not self.progress.epoch_start_step
        source = (
            self.session.epochs.source if is_first_epoch and not self._has_compared_data else None
        )
        last = self.session.steps.last
        length = self.session.length
        is_last_epoch = self.progress.epoch + 1 == length.max_epochs
        is_out_of_samples = is_last_epoch and self.samples.status != EpochStatus.TRAINING
        return GroupReport(
            group=self._link.group,
            operation=operation,
            entered=self._shared.entered,
            ended=ended,
            is_trained=is_out_of_samples or length.wants_stop,
            waits=self._shared.waits and operation == "epoch",
            trainable=EMPTY if ended else self.samples.trainable,
            trained=self.samples.trained,
            members=(last.plan.membership if last else self.membership).names,
            data_fingerprint=source.check.own if source else "",
            stopped=bool(self.progress.stopped),
            step=self.progress.step,
            epoch=self.progress.epoch,
            syncs=self._shared.syncs,
            history=self._shared.history,
        )

    def _apply(self, result: OperationResult) -> None:
        """Apply an operation's result. Every member gets the same bits."""
        if result.error:
            kind, text = result.error
            raise ERRORS[kind](text)
        if result.unfrozen:
            self.rounds.add_parameters(result.unfrozen)
            return
        operation = self._due_operation()
        is_new = not self._shared.entered and not self.progress.step
        if result.tree is not None:
            self._load_other_group(result.tree, is_new=is_new)
        else:
            self._load_round(result)
        # A sync at which another group ended its epoch has no round, which then remains due.
        self._shared.is_round_signaled &= self._trigger.counts_steps and self.rounds.since > 0
        if reports := [GroupReport.decode(values) for values in result.reports]:
            self._apply_sync(result, reports, ends_epoch=operation == "epoch")
        is_replaced = result.tree is not None and (self.progress.cursor or not is_new)
        if is_replaced and self.session.member.is_writer:
            self._sample_log.log_replacement(is_new=is_new)
        self._log_round(result)
        if result.is_last:
            self._apply_end(result)

    def _apply_sync(
        self, result: OperationResult, reports: Sequence[GroupReport], *, ends_epoch: bool
    ) -> None:
        recorder = self.session.recorder
        progress = self.progress
        samples = self.samples
        self._shared.entered = True
        self._has_compared_data |= any(one.data_fingerprint for one in reports)
        self._shared.syncs = result.syncs
        self._shared.history = result.history
        if any(one.stopped for one in reports) and not progress.stopped:
            progress.stopped = StopPoint.IN_EPOCH
        self._shared.groups = tuple(one.group for one in reports)
        self._log.log_members(len(reports), progress.step, is_primary=self._writes_for_run)
        surviving = Coverage.decode(result.surviving)
        waiting = {one.group for one in reports if one.is_waiting(surviving)}
        training = {one.group for one in reports if not one.ended} - waiting
        self._shared.training_groups = max(1, len(training))
        has_samples = samples.reconcile(reports, surviving, epoch_size=self._shared.epoch_size or 0)
        if result.is_split:
            samples.trained = EMPTY
            if self.session.member.is_writer:
                recorder.event(
                    {"kind": "partition", "group": self._link.group, "step": progress.step}
                )
        if has_samples:
            samples.status = EpochStatus.TRAINING
        elif ends_epoch and (progress.stopped or self._link.group not in waiting):
            samples.end_epoch()
            self.session.length.end_epoch()
            if self._writes_for_run:
                self._sample_log.log_totals(samples.surviving - samples.lost)

    def _apply_end(self, result: OperationResult) -> None:
        recorder = self.session.recorder
        step = self.progress.step
        self._is_run_over = True
        for which, state in result.served.items():
            model = self.session.executor.model
            self._selector.served[which] = load_output_model(cast(Which, which), step, state, model)
        self._log.log_totals(step=step, trigger=self._trigger.name)
        if self._writes_for_run:
            self._sample_log.log_totals(Coverage.decode(result.surviving))
            if lost := self.samples.lost.size:
                _log.warning(
                    "The updates of %d samples were lost with a group, and were not trained again.",
                    lost,
                )
                used = Coverage.decode(result.surviving).size
                recorder.account(step=step, used=used, discarded=lost, lost=lost, is_due=False)

    @torch.no_grad()
    def _load_round(self, result: OperationResult) -> None:
        rounds = self.rounds
        auxiliary = result.auxiliary
        device = rounds.flat.flat.device
        # A rule may score by the last step's loss, and another sync can follow before the next step.
        signals = rounds.score.signals
        rounds.load_state_dict(result.rounds)
        rounds.score.signals = signals
        if result.weights is not None:
            rounds.flat.write(result.weights.to(device).unsqueeze(0))
        if auxiliary is not None:
            slow = {
                name: value if name.endswith("step") else value.to(device)
                for name, value in auxiliary["slow_momentum"].items()
            }
            rounds.auxiliary.take(AuxiliaryState(**{**auxiliary, "slow_momentum": slow}))
        self.session.executor.norm.save_baseline()

    def _load_other_group(self, tree: dict[str, Any], *, is_new: bool) -> None:
        """Take another group's weights and coverage, but not its place in the data."""
        own = self.samples.state_dict()
        waits = self._shared.waits
        has_compared = self._shared.has_compared_replicas
        self.worker_state.adopt(tree, group=self._link.group, is_new=is_new)
        planned = self.samples.planned
        if is_new:
            self.samples.enter_epoch()
        else:
            self.samples.load_state_dict(own)
            self.samples.planned |= planned
        self.samples.trained = EMPTY
        self._shared.waits = waits
        self._shared.has_compared_replicas = has_compared
        self.session.on_state_loaded.call()

    def _log_round(self, result: OperationResult) -> None:
        groups = {"groups": list(self._shared.groups)}
        rows: list[dict[str, Any]] = []
        if self.session.member.is_writer:
            rows = [row | groups if row["kind"] == "round" else row for row in result.events]
        self._log.log_rows(rows, result.payload_by_link, is_primary=self._is_first_group)

    # Output models

    def output_model(self, which: Which | None, *, exchange: bool) -> nn.Module:
        if not exchange:
            is_alone = self.session.member.has_left
            return self._selector.for_save(which, step=self.progress.step, is_alone=is_alone)
        if which is None and isinstance(rule := self.rounds.rule, Leader) and self._selector.served:
            which = rule.output
        if which in (None, "own"):
            return self.session.executor.model
        if which not in self._selector.served:
            check_features(
                {Feature.EARLY_OUTPUT, Feature.GROUPS}, f"which={which!r} is not available. "
            )
        return self._selector.served[which].model

    def close(self) -> None:
        session = self.session
        is_preempted = (
            session.member.has_left and self._link.leave_requested() and not self._is_run_over
        )
        if is_preempted and session.member.is_writer and self._shared.entered:
            # No sync follows, so the launcher merges the coverage of the groups' last checkpoints.
            used = (self.samples.surviving | self.rounds.coverage) - self.samples.lost
            self._sample_log.log_totals(used, coverage=used.encode(), syncs=self._shared.syncs)
        super().close()
        self._representative.close()
