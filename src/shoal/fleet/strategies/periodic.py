"""Synchronize all workers every few local steps.

Between two sync points a worker trains its leased samples without waiting for any peer. It goes to a sync
point when a round is due or its lease is used up. There the workers run the rule's round if it is due,
join, leave and stop, exchange output models, account for their samples and take new leases. Under a rule
that reduces gradients, every step has a sync point between backward and the update.

A stop or a leave does not wait for a distant round. Its worker calls the peers through the supervisor,
and all run the round early, so that the checkpoint or the survivors have every worker's updates.

A plain loop differs in three ways. The rule counts its updates instead of its batches
(:mod:`shoal.fleet.sync.rounds.accumulation`). A round follows the loop body, which may step more optimizers.
And between epochs, where the script validates and saves its module, that module holds the output model.

Invariant: workers with the same lineage have the same progress and the same ledger.

A sync point starts with a quorum that all-gathers each worker's ``WorkerReport`` and ``ReplicaReport``
(:mod:`shoal.fleet.sync.rounds.messages`). All later decisions follow from those, so only tensors travel after
them. If a peer dies:

1. *Before the quorum*, it is not a member. The ledger frees the samples that only its weights had.
2. *During the exchange*, the others get ``ExchangeFailed`` and start again with new reports. A round that
   had completed stays in their weights and in their coverage, and in their lineage if it moved a center.
3. *During the commit*, nothing fails, because the commit does not communicate. A worker that alone saw
   the exchange fail has not committed, so its lineage differs and the next quorum heals it.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterable
from dataclasses import asdict, replace
from functools import partial
from typing import Any, cast

import torch
from torch import nn

from shoal.data.coverage import EMPTY, Coverage
from shoal.data.spans import LostPolicy
from shoal.distributed.base import Membership, SyncPointWorld
from shoal.distributed.control.failover import check_supervisor
from shoal.distributed.socket_meter import SocketMeter
from shoal.errors import DivergedError, ExchangeFailed, ResumableStop, ShoalError, UsageError
from shoal.fleet.batches.source import BatchSource
from shoal.fleet.checks import consistency
from shoal.fleet.recovery.rank_state import Place
from shoal.fleet.session import Collective, Lifecycle, WorkerSession
from shoal.fleet.state.progress import GatherMessage, MessageKind, StopPoint
from shoal.fleet.step.local import LocalStepExecutor
from shoal.fleet.step.plan import StepPlan
from shoal.fleet.strategies.base import LeavePoint, SyncStrategy
from shoal.fleet.strategies.deferred_leave import DeferredLeave
from shoal.fleet.strategies.round_plan import RoundPlanner
from shoal.fleet.sync.rounds.accounts import SampleAccounts
from shoal.fleet.sync.rounds.accumulation import Accumulation, Update
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.events import (
    ExclusionWatch,
    log_degenerate,
    log_pull,
    log_round,
    log_totals,
)
from shoal.fleet.sync.rounds.exchange import FleetExchange
from shoal.fleet.sync.rounds.leases import (
    LeaseSplit,
    ShardAssignment,
    WorkerLease,
    plan_local_step,
    split_free,
)
from shoal.fleet.sync.rounds.messages import Quorum, WorkerReport
from shoal.fleet.sync.rounds.output_model import WHICH, OutputModelCache, Which, list_outputs
from shoal.fleet.sync.rounds.trigger import DISTANT_SECONDS, RoundTrigger
from shoal.fleet.sync.rounds.worker_state import STATE_KEY

_log = logging.getLogger(__name__)

DEFAULT_PERIOD_STEPS = 64
"""How often samples are accounted for under a rule that has no rounds."""


class PeriodicStrategy(SyncStrategy):
    """Train a replica that differs from its peers' between sync points.

    Args:
        lost: what happens to the samples that a failed worker drew since its last sync point.

    Attributes:
        lease: this worker's samples, or None if it needs a sync point to get some.
        quorum, exchange: those of the latest sync point.
    """

    quorum: Quorum
    exchange: FleetExchange

    def __init__(
        self, session: WorkerSession, *, rounds: SyncDriver, trigger: RoundTrigger, lost: LostPolicy
    ) -> None:
        super().__init__(session)
        assert isinstance(session.executor, LocalStepExecutor)
        self.executor = session.executor
        self.rounds = rounds
        self.world = cast(SyncPointWorld, session.world)
        self.outputs = OutputModelCache(
            rounds, self.executor, self.progress, session.worker_state.overlay
        )
        self.accounts = SampleAccounts(rounds, self.progress, session.recorder)
        self.lease: WorkerLease | None = None
        self._meter = SocketMeter(self.world, rounds)
        self._trigger = trigger
        self._shards = ShardAssignment() if rounds.shards == "fixed" else None
        self._deferred_leave = DeferredLeave(session, self._leave_at_sync_point)
        self._discards = lost == "discard"
        self._global_batch = 1
        self._leased = EMPTY  # to all workers, in this period
        self._merged = EMPTY  # by a round or a step, in this attempt at a sync point
        self._has_run_round = False  # in that attempt
        self._is_last_period = False  # whether its leases take the rest of the last epoch
        self._period_began_at = time.monotonic()
        self._round_workers = 0  # in the last round
        self._reported_workers = 0
        self._quorum_epoch = 0  # the fleet's, when the latest sync point began
        self._request = WorkerReport()  # what this worker asks of the next sync point
        self._finite_losses: set[bool] = set()  # of the steps since the last sync point
        self._is_stale = False
        self._catch_up_due = False
        self._checkpoint_due = False
        self._has_compared_data = False
        self._has_used_center = False
        self._has_shown_output = False  # since the last step
        self._exclusions = ExclusionWatch()
        self._accumulation = Accumulation()
        self._shared_accumulation = 0  # the largest that the latest sync point has reported
        self._continues_update = False  # whether the rule has already begun the next batch's step
        self._after_body: Callable[[], None] | None = None
        rounds.trains_on = self._trains_on
        self._planner = RoundPlanner(session, rounds)
        session.settings["trigger"] = trigger.name
        session.worker_state.register(STATE_KEY, self)

    def state_dict(self) -> dict[str, Any]:
        # A worker that missed the exchange of an output model still takes part in evaluating it.
        evaluating = self.session.worker_state.announced_kind == "evaluate"
        return {
            "rounds": self.rounds.state_dict(),
            **self.accounts.state_dict(),
            "served": self.outputs.state_dict() if evaluating else None,
            "final": self.outputs.final_state(),
            "round_workers": self._round_workers,
            "parts": self._shards and asdict(self._shards),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        parts = state_dict["parts"]
        if (parts is None) != (self._shards is None):
            there = "shared" if parts is None else "fixed"
            raise UsageError(
                f"The run was started with shards={there!r}, not {self.rounds.shards!r}. Switching would "
                f"repeat some samples and skip others. Pass shards={there!r}."
            )
        self.rounds.load_state_dict(state_dict["rounds"])
        self.accounts.load_state_dict(state_dict)
        self.lease = None
        self._accumulation.close()
        self._continues_update = False
        if state_dict["served"] is not None:
            self.outputs.load_state_dict(state_dict["served"])
        self.outputs.load_final_state(state_dict["final"])
        self._shards = parts and ShardAssignment(parts["count"], dict(parts["held"]))
        self._round_workers = int(state_dict["round_workers"])

    # Steps

    @property
    def has_equal_step_counts(self) -> bool:
        return self._trigger.name == "fixed"

    @property
    def next_update_batches(self) -> int:
        return 0 if self.rounds.reduces or self._continues_update else self._accumulation.length

    @property
    def _is_plain(self) -> bool:
        """Whether the script calls its optimizer itself. A worker that has had no batch asks its peers."""
        return self.executor.style.is_plain or self._shared_accumulation > 0

    def start_epoch(self, source: BatchSource) -> bool:
        self.session.worker_state.overlay.remove()
        if self._accumulation.is_open:  # The script may have applied it after the last epoch.
            self._observe_outside_step(self._accumulation.close())
        return super().start_epoch(source)

    def _set_source(self, source: BatchSource) -> None:
        super()._set_source(source)
        if self._shards is not None:
            source.check_fixed_shards()

    def _join_epoch(self) -> None:
        self.session.epochs.draw_from(self.progress.epoch)
        if self.lease is None or self.lease.is_over or self._source.ends_early:
            self._synchronize()
            # A worker that joins at an epoch's last sync point has nothing to train in that epoch.
            self.session.epochs.draw_from(self._quorum_epoch)
            self.end_step(checkpoint=True)
        else:
            self.session.length.bind_source()

    def next_step(self) -> StepPlan | None:
        session = self.session
        while True:
            if self.world.left:
                session.exit()
            lease = self.lease
            if lease is None or session.epochs.is_over or self.progress.stopped:
                return None
            if session.length.wants_stop:
                self.stop(StopPoint.IN_EPOCH)
            elif lease.is_over:
                self._synchronize()
                self.end_step(checkpoint=True)
            elif not self._end_period_early(lease):
                break
        try:
            check_supervisor()  # the next sync point may be minutes away
        except ResumableStop:
            session.checkpoint_before_stop()
            raise
        self.rounds.totals.begin_training()
        if not self._continues_update:
            self.rounds.before_step()
        if self._has_shown_output:  # The script has not asked for that copy of its weights.
            self._has_shown_output = False
            self.outputs.forget()
        self.executor.scaling.begin_step(self.executor.effective_batch)
        session.recorder.check_range(self.executor.rule, self.executor.effective_batch)
        return self._open_step(lease)

    def _end_period_early(self, lease: WorkerLease) -> bool:
        """Go to a sync point if a stop or a leave must not wait for the lease's end. Return whether."""
        if not lease.done or time.monotonic() - self._period_began_at < DISTANT_SECONDS:
            return False
        # Without an early round, workers cannot continue together after different numbers of steps.
        can_continue = self._can_run_early or self.rounds.rule.period is None
        must_end_period = self.world.wants_to_leave if can_continue else self.world.is_run_stopping
        if must_end_period:
            self._call_peers(lease)
        elif not self._trigger.is_called(lease.done):
            return False
        self._synchronize(WorkerReport(is_early=True))
        self.end_step(checkpoint=True)
        return True

    def _open_step(self, lease: WorkerLease) -> StepPlan:
        self._source.use_fixed_shards(self._shards.count if self._shards else 0)
        self.executor.prepare_step(self._plan_reduction(lease))
        start = self.executor.clock.cursor
        plan = plan_local_step(lease, self.membership, start=start, global_batch=self._global_batch)
        self.session.steps.open(plan, lease.after)
        return plan

    def commit_step(self) -> bool:
        session = self.session
        executor = self.executor
        last = session.steps.last
        if session.steps.is_idle:
            self._is_stale = True
            if executor.reduce is None:  # count the step, so that all reach the next round together
                executor.abort_locally()
                executor.clock.commit(token="")
                self._count_step(lr=last.lr if last else executor.base_lrs[0], loss=0.0)
                return True
            executor.launch(abort=False)
        if (step := executor.finish()) is None:  # the reduction of the gradients was given up
            if self._is_step_cancelled and any(report.reduces for report in self._reports):
                self._commit_sync_point()
            else:
                self._synchronize()
            return False
        session.steps.record(step, samples=executor.clock.cursor)
        if last is None and session.member.is_writer:
            log_pull(session.recorder, self.rounds, lr=step.lr, step=self.progress.step)
        drawn = Coverage.of(step.plan.micro_batches)
        self._count_step(
            lr=step.lr,
            loss=step.loss,
            drawn=drawn,
            has_loss=bool(step.weight),
            has_update=not step.awaits_update,
        )
        return True

    def _count_step(
        self,
        *,
        lr: float,
        loss: float,
        drawn: Coverage = EMPTY,
        has_loss: bool = False,
        has_update: bool = False,
    ) -> None:
        lease = self.lease
        assert lease is not None
        lease.done += 1
        samples = drawn.size if has_loss else 0
        if samples:
            self._finite_losses.add(math.isfinite(loss))
        self.rounds.coverage |= drawn
        # A rule that reduces gradients counts every batch, since an idle worker sees no update.
        is_own_plain_step = self._is_plain and self.executor.reduce is None
        update = Update(loss, samples)
        if is_own_plain_step:
            update = self._accumulation.add(loss=loss, samples=samples, has_update=has_update)
        self._continues_update = update is None
        if update is not None:
            self.rounds.observe(lr=lr, loss=update.loss, samples=update.samples)
        if update is not None and update.samples:
            self._planner.follow_update(
                replicas=self.membership.workers,
                global_batch=self._global_batch,
                accumulation=self._accumulation.length,
                is_primary=self.session.member.is_writer,
            )
        self._after_body = partial(self._after_step, lease, drawn, has_update=update is not None)
        if not is_own_plain_step:
            self._finish_step()

    def _finish_step(self) -> None:
        """Run what the last step has left to do, if anything."""
        after_body, self._after_body = self._after_body, None
        if after_body is not None:
            after_body()
            self.session.steps.report("compute")

    def _observe_outside_step(self, update: Update) -> None:
        """Let the rule count a step that the fleet has not made."""
        rounds = self.rounds
        if not self._continues_update:
            rounds.before_step()
        self._continues_update = False
        rounds.observe(lr=rounds.score.signals.lr, loss=update.loss, samples=update.samples)
        if not rounds.is_due:
            rounds.rest()

    def _after_step(self, lease: WorkerLease, drawn: Coverage, *, has_update: bool) -> None:
        """Run the round or sync point that the step has made due."""
        self._trigger.stepped(self.rounds, is_over=lease.is_over)
        is_due = has_update and self._trigger.is_reached(self.rounds)
        if has_update and not is_due:
            self.rounds.rest()
        if self.executor.reduce is None:
            if is_due or lease.is_over:
                self._synchronize()
            return
        # The sync point of the gradient reduction is still open, and the update had all gradients.
        self._merged = Coverage.union(
            [self.exchange.coverage, *(r.reducing for r in self._reports)]
        )
        self.rounds.coverage |= self._merged
        try:
            if is_due:
                with self.rounds.totals.timing():
                    self._run_round(self.exchange)
        except ExchangeFailed:
            self.world.finish_step(None)
            self._synchronize()
        else:
            self._commit_sync_point()

    def abort_step(self) -> None:
        self.executor.abort_locally()

    def end_step(self, *, checkpoint: bool) -> None:
        self._finish_step()
        self._catch_up()
        self.session.rank_state.publish(Place.STEP_END)
        is_due = self._checkpoint_due
        self._checkpoint_due = False
        if is_due and checkpoint:
            self.session.saver.write_checkpoint(wait=False)

    # Sync points

    def _synchronize(self, request: WorkerReport | None = None) -> bool | None:
        """Run one sync point. Return what :meth:`_exchange` did, or None if the peers have moved on."""
        self._request = request or WorkerReport()
        try:
            with self.rounds.totals.timing(only_if_counted=True):
                done = self._run_sync_point("train", self._exchange, binds=True)
        except DivergedError:
            self._checkpoint_after_divergence()
            raise
        finally:
            self._request = WorkerReport()
        if self.session.worker_state.expected_kind in ("train", "output", "evaluate"):
            self.session.epochs.follow_peers()
            self.session.epochs.draw_from(self._quorum_epoch)
        if done:
            step = self.progress.step
            reports = self._reports
            self._commit_sync_point()
            if any(one.evaluates for one in reports) or all(one.is_leaving for one in reports):
                self.outputs.advance(step)
        elif done is False:  # the peers are reducing gradients: contribute none
            empty = WorkerLease.empty(steps=1)
            self.lease = self.lease or empty
            self._open_step(empty)
            self.commit_step()
        return done

    def _run_sync_point[T](
        self, kind: Collective, act: Callable[[FleetExchange], T], *, binds: bool = False
    ) -> T | None:
        """Open a sync point and return ``act(exchange)``, starting again whenever a peer fails.

        The result is None if the peers have moved on and healed this worker into their collective,
        which stays open. ``binds`` checks the data against the state that healing may have loaded.
        """
        session = self.session
        rounds = self.rounds
        session.worker_state.overlay.remove()  # A sync point works on the replicas.
        while True:
            self._has_run_round = False
            try:
                membership = self.begin(kind)
                self._quorum_epoch = self.progress.epoch
                if session.worker_state.expected_kind not in ("", "open", kind):
                    return None
                if binds:
                    session.length.bind_source()
                session.enter_collective()
                quorum = self.quorum
                key = f"{membership.token}.{self.progress.commits}"
                quorum.check(step=self.progress.step)
                self._has_compared_data |= quorum.reports[quorum.me].step > 0
                self.exchange = rounds.exchange(quorum.sync_point, quorum.joiners, key)
                rounds.admit(self.exchange, quorum.joiners, is_new=quorum.me in quorum.joiners)
                self._on_quorum(self.exchange)
                return act(self.exchange)
            except ExchangeFailed:
                if self._has_run_round and rounds.has_shared_state:
                    # A peer may have failed before the round. This makes the next quorum heal it.
                    self.progress.commit(token=self.membership.token)
                self.world.finish_step(None)

    def begin(self, kind: Collective) -> Membership:
        if kind == "evaluate":
            return self.session.begin(kind)
        is_evaluating = kind == "output" or bool(self._request.evaluates)
        while True:
            with self.session.waiting_for_quorum(kind, is_boundary=not is_evaluating):
                if self.rounds.center_join is not None and self.progress.commits < 0:
                    self.rounds.center_join.prefetch()
                sync_point = self.world.start_sync_point(
                    self._report(kind), shrink_only=is_evaluating
                )
            self.quorum = Quorum(sync_point, self.progress.lineage)
            self.session.set_membership(sync_point.membership)
            if self.session.worker_state.expected_kind != "catch_up":
                return sync_point.membership
            # Healed by peers that are in a catch-up. They give it up and come to a sync point.
            self.world.finish_step(None)
            self.session.worker_state.forget_expected()

    def _report(self, kind: Collective) -> dict[str, object]:
        """Return this worker's encoded reports for a sync point."""
        session = self.session
        label, checksum = self._source.reader.checksum if session.epochs.source else ("", 0)
        is_leaving = session.member.lifecycle is Lifecycle.LEAVING
        # The leases that are open at the end of a run belong to an epoch that never starts.
        drawn, returned = (
            self._list_drawn() if self._discards and kind == "train" else (EMPTY, EMPTY)
        )
        # The run's first sync point can open before the script has passed its data, so the next
        # one compares it too. A worker that comes later compares its data with the state it loads.
        compares_data = not (self._has_compared_data or self.progress.completed_epochs)
        report = replace(
            self._request,
            kind="open" if is_leaving else kind,  # a leaving worker joins any kind of sync point
            lineage=self.progress.lineage,
            step=self.progress.step,
            in_step=session.steps.in_step,
            is_leaving=is_leaving,
            checkpoint_due=session.saver.is_checkpoint_due,
            diverged=self._finite_losses == {False},
            is_stale=self._is_stale,
            has_loop_state=session.worker_state.has_loop_state or self.rounds.reduces,
            accumulation=self._accumulation.length if self._is_plain else 0,
            data_label=label if checksum else "",
            data_checksum=checksum,
            data_fingerprint=self._source.check.own
            if session.epochs.source and compares_data
            else "",
            drawn=drawn | self.rounds.dropped,
            returned=returned,
        )
        ends_run = bool(report.stop) or session.length.wants_stop
        replica = self.rounds.report(has_ended=self._has_trained_last_samples, ends_run=ends_run)
        return replica.encode() | report.encode()

    @property
    def _has_trained_last_samples(self) -> bool:
        """Whether this worker's lease is over, and the run has no samples besides this period's."""
        return self._is_last_period and self.lease is not None and self.lease.is_over

    @property
    def _reports(self) -> Iterable[WorkerReport]:
        """The reports of the members that came to the latest sync point with the fleet's state."""
        return self.quorum.known.values()

    def _on_quorum(self, exchange: FleetExchange) -> None:
        """Called in every sync point, once all members have arrived."""
        self._merged = EMPTY
        self._shared_accumulation = max((one.accumulation for one in self._reports), default=0)
        self._accumulation.length = max(self._accumulation.length, self._shared_accumulation)
        is_leaving = self.session.member.lifecycle is Lifecycle.LEAVING
        if is_leaving and any(report.kind == "output" for report in self._reports):
            raise ShoalError("This worker left the loop while the others evaluate. Disconnecting.")

    def _exchange(self, exchange: FleetExchange) -> bool:
        """Communicate in a sync point. Return False if the peers are in the middle of a step."""
        if any(report.reduces for report in self._reports):
            return self._is_step_cancelled
        self._run_round(exchange)
        self.outputs.share_leader(self.quorum, exchange)
        asked = {report.evaluates for report in self._reports}
        wanted: list[Which] = [which for which in WHICH if which in asked]
        if wanted:
            self.outputs.exchange_models(wanted, exchange)
        return True

    def _run_round(self, exchange: FleetExchange) -> None:
        """Run and log the round, if it is due. ExchangeFailed leaves all state unchanged."""
        rounds = self.rounds
        membership = self.quorum.membership
        self.quorum.check_losses(step=self.progress.step)
        since = [report.since for report in exchange.known.values()]
        if self._shared_accumulation > 1 and self.has_equal_step_counts:
            # A worker without a batch has missed its peers' update. All must find the same steps left.
            for _ in range(max(since) - rounds.since):
                self._observe_outside_step(Update())
        # Workers that were cut short have made different numbers of steps. A round aligns them again.
        is_early = any(report.is_early for report in self._reports) and any(since)
        is_early &= exchange.workers > 1 and self._can_run_early
        if not (is_early or self._trigger.is_due(rounds, since, self._round_workers)):
            return
        before = dict(rounds.traffic.payload_bytes)
        events = rounds.round(exchange)
        self._merged |= rounds.list_merged(exchange)
        self._has_run_round = True
        self._round_workers = exchange.workers
        self._meter.look()
        names = dict(zip(exchange.members, membership.names, strict=True))
        if membership.ranks[0] == 0:
            self._exclusions.observe(events, names)
        log_round(
            self.session.recorder,
            events,
            names,
            payload={link: n - before[link] for link, n in rounds.traffic.payload_bytes.items()},
            is_primary=membership.ranks[0] == 0,
        )

    def _commit_sync_point(self) -> None:
        """Account for the samples, take the next lease and end the sync point."""
        progress = self.progress
        batching = self._source.batching
        quorum = self.quorum
        # Samples that are lost after their epoch's end may be trained in a later epoch.
        is_ruled_out = self._source.ends_early or self._discards or self._shards
        self._commit_samples(rereads=self._source.reader.rereads and not is_ruled_out)
        progress.step = max([progress.step, *(report.step for report in self._reports)])
        progress.commit(token=quorum.membership.token)
        self._apply_requests()
        self._finite_losses = set()
        workers = max(1, len(quorum.staying))
        self._global_batch = batching.global_batch(workers)
        self._planner.plan(
            replicas=workers, global_batch=self._global_batch, accumulation=self._steps_per_update
        )
        with self._reading():
            self._begin_period(workers, has_steps=self._advance_epoch(workers))
        self._end_sync_point()

    def _apply_requests(self) -> None:
        """Act on the stop requests and stale workers that the sync point has reported."""
        quorum = self.quorum
        known = self.quorum.known
        points = [report.stop for report in quorum.reports.values()]
        self.progress.stopped = StopPoint(max(self.progress.stopped, *points))
        if not any(report.has_loop_state for report in self._reports):
            return
        stale = {name for name, report in known.items() if report.is_stale}
        behind: set[str] = set()
        if self.has_equal_step_counts:  # a worker that came early skips to its peers' step
            # Not progress.step, which is one ahead of the reports under a rule that reduces gradients.
            newest = max(report.step for report in self._reports)
            behind = {name for name, report in known.items() if report.step < newest}
        if any(report.in_step for report in self._reports):
            behind |= quorum.joiners  # their state was taken before the rest of the loop body ran
        staying = set(quorum.staying)
        # If every worker has missed something, those with the most steps are the best source.
        stale = stale | behind if staying - stale - behind else behind
        self._catch_up_due = bool(staying & stale and staying - stale)
        self._is_stale = self._catch_up_due and quorum.me in stale

    def _end_sync_point(self) -> None:
        self.world.finish_sync_point()
        self.session.exit_collective()

    def _catch_up(self, *, evaluates: bool = False) -> None:
        """Give stale workers a peer's registered objects, and its weights if replicas are equal.

        This commits nothing. After a failure the next sync point reports the stale workers again.

        Args:
            evaluates: This worker's script has asked for an output model, so a sync point comes next.
        """
        session = self.session
        worker_state = session.worker_state
        is_due = self._catch_up_due
        self._catch_up_due = False
        if not is_due or self.world.left:
            return
        session.begin("catch_up")
        kind = MessageKind.STALE if self._is_stale else MessageKind.READY
        place = b"evaluates" if evaluates else b"unfinished" if session.steps.in_step else b""
        own = GatherMessage(kind, payload=place)
        try:
            messages, flags = consistency.gather_messages(session, [own])
            consistency.update_stale_workers(
                session,
                [message.kind == MessageKind.STALE for message in messages],
                lambda: worker_state.loop_state(with_weights=self.rounds.reduces),
                worker_state.load_loop_state,
            )
        except ExchangeFailed:
            self.world.finish_step(None)
        else:
            self._is_stale &= any(message.payload for message in messages)
            is_awaited = any(message.payload == b"evaluates" for message in messages)
            if (
                is_awaited
                and not session.steps.in_step
                and self.lease
                and self.has_equal_step_counts
            ):
                # This worker did not run that step's code. If it trained on, its peers would skip steps.
                self.lease.steps = self.lease.done
            # Membership changes only at sync points.
            self.world.finish_step(torch.zeros_like(flags))
        session.exit_collective()

    def _checkpoint_after_divergence(self) -> None:
        """Keep the last leader's model, or this worker's own if it is finite."""
        if self.session.member.is_writer and self.progress.step:
            self.rounds.reset_period()  # so that a resume does not repeat the failed round
            self.session.saver.write_checkpoint(wait=True)

    # Samples

    def _list_drawn(self) -> tuple[Coverage, Coverage]:
        """Return :attr:`WorkerReport.drawn` and :attr:`WorkerReport.returned`."""
        return (EMPTY, EMPTY) if self.lease is None else (self._leased, self.lease.undrawn)

    def _commit_samples(self, *, rereads: bool) -> None:
        """Reconcile the ledger with the sync point's reports, and publish it."""
        ledger = self.accounts.reconcile(
            self.quorum, self.exchange, shared=self._merged, rereads=rereads
        )
        if ledger is None:
            return
        self.rounds.dropped = EMPTY
        if self._shards is not None and self.quorum.staying:
            self._shards.assign(self.quorum.staying)
            self._shards.end_epoch_if_finished(ledger, self._multiple)
        self._publish_accounts()

    def _publish_accounts(self) -> None:
        is_ending = self.session.member.lifecycle in (Lifecycle.FINISHED, Lifecycle.LEAVING)
        self.accounts.publish(is_writer=self.session.member.is_writer, is_due=is_ending)

    @property
    def _multiple(self) -> int:
        return self._source.multiple if self.session.epochs.source else 1

    def _advance_epoch(self, workers: int) -> bool:
        """End the epoch if its data is used up. Return whether samples may be leased now."""
        source = self._source
        progress = self.progress
        ledger = self.accounts.ledger
        assert ledger is not None
        if source.ends_early and self.session.member.lifecycle is Lifecycle.LEAVING:
            return False  # the data may be why this worker leaves
        if source.ends_early and progress.offset:
            is_done = not self._count_steps_left(workers) or source.is_exhausted(workers)
            source.reader.release(ledger.accounted.prefix % ledger.samples)
            if source.reader.settings.is_stream:
                ledger.closed = ledger.accounted.prefix
            if is_done:
                ledger.skip_rest()
                self._publish_accounts()
        is_over = progress.epoch != self._quorum_epoch
        if is_over:
            self.session.length.end_epoch()
        if not source.ends_early:
            return True
        if is_over or progress.stopped:
            return False  # the next epoch's data is not read before the script asks for it
        if source.is_exhausted(1):
            raise source.empty_error()
        self.session.length.update_total(workers)
        return True

    def _count_steps_left(self, workers: int) -> int:
        """Count the steps per worker that ``limit_steps`` still allows in this epoch."""
        return self._source.steps_left

    def _begin_period(self, workers: int, *, has_steps: bool) -> None:
        """Set ``lease`` for the time until the next sync point. It is empty unless ``has_steps``."""
        quorum = self.quorum
        rounds = self.rounds
        split = self._split_samples() if has_steps and quorum.staying else LeaseSplit()
        has_lease = split.spans and quorum.me in quorum.staying
        rank = quorum.staying.index(quorum.me) if has_lease else None
        self.lease = WorkerLease.empty(split.steps) if rank is None else split.lease(rank)
        self._leased = split.positions
        self._is_last_period = bool(self._leased) and self._ends_last_epoch(split, workers)
        leased = self._leased.size if self._source.ends_early else 0
        self.executor.clock.restart(quorum.membership.token, self._global_batch, leased)
        local_batch = 1 if rank is None else split.sizes[rank]
        if split.spans and split.micro_batch is None:  # the sizes count sampled batches
            local_batch *= self._source.batching.micro_batch
        self.executor.begin_period(self._global_batch if rounds.reduces else max(1, local_batch))

        reports = self.exchange.reports
        has_run = self._has_run_round or bool(self._merged)
        since = {name: 0 if has_run else reports[name].since for name in quorum.staying}
        self._trigger.begin(rounds, self.progress.lineage, since)
        self._period_began_at = time.monotonic()
        if quorum.membership.workers != self._reported_workers and self.session.member.is_writer:
            recorder = self.session.recorder
            log_degenerate(recorder, rounds, quorum.membership.workers, self.progress.step)
        self._reported_workers = quorum.membership.workers
        self._checkpoint_due = quorum.is_checkpoint_due and self.session.member.is_writer

    def _ends_last_epoch(self, split: LeaseSplit, workers: int) -> bool:
        """Whether the run has no step left after these leases."""
        source, ledger = self._source, self.accounts.ledger
        assert ledger is not None
        if self.progress.epoch + 1 != self.session.length.max_epochs:
            return False
        if source.ends_early:
            is_at_limit = split.steps >= source.steps_left
            return is_at_limit or source.is_exhausted(workers, after=self._leased.size)
        return ((ledger.late | ledger.free) - self._leased).size < source.multiple

    @property
    def _steps_per_update(self) -> int:
        """The same on all workers, which divide the samples by it."""
        return 1 if self.rounds.reduces else max(1, self._shared_accumulation)

    def _split_samples(self) -> LeaseSplit:
        source = self._source
        ledger = self.accounts.ledger
        staying = self.quorum.staying
        assert ledger is not None
        updates = self._trigger.lease_steps(self.rounds, DEFAULT_PERIOD_STEPS)
        steps = min(updates * self._steps_per_update, source.steps_left)
        if self._shards is None:
            return split_free(source, ledger.late | ledger.free, steps=steps, workers=len(staying))
        batching = source.batching
        multiple = self._multiple
        return self._shards.split(staying, ledger, batching, steps=steps, multiple=multiple)

    # Rules that reduce gradients

    def _plan_reduction(self, lease: WorkerLease) -> Callable[[float, float], bool] | None:
        """Return what exchanges the gradients of the lease's next step, if the rule does."""
        if not self.rounds.reduces:
            return None
        return partial(self._reduce_gradients, Coverage.of(lease.next_step()))

    @property
    def _is_step_cancelled(self) -> bool:
        """Whether a worker with a lease came to stop or to leave instead of bringing gradients."""
        return any(report.stop or report.is_leaving for report in self._reports)

    def _reduce_gradients(self, positions: Coverage, loss: float, samples: float) -> bool:
        """Replace the gradients by the rule's reduction, or return False to abort the step."""
        flat = self.rounds.flat
        lineage = self.progress.lineage

        def reduce(exchange: FleetExchange) -> torch.Tensor | None:
            if self._is_step_cancelled or not any(report.reduces for report in self._reports):
                return None
            if self.progress.lineage != lineage:
                return None  # healed: drop this step and take part in the peers' as a joiner does
            gradients = flat.gradients()  # the sync point may have added unfrozen parameters
            if math.isnan(loss):
                gradients.fill_(loss)
            return self.rounds.reduce(exchange, gradients, samples)

        self._request = WorkerReport(reduces=True, reducing=positions)
        reduced = self._run_sync_point("train", reduce)
        self._request = WorkerReport()
        if reduced is None:
            return False
        is_finite = bool(torch.isfinite(reduced).all())
        if self.executor.loss_scale is not None:
            self.executor.note_reduced_gradients(are_finite=is_finite)
        elif not (is_finite or self.executor.has_script_scaler):
            raise DivergedError(
                f"A worker's gradients are not finite at step {self.progress.step}. All workers stopped "
                "before the update. Resume from the last checkpoint with a smaller lr and keep_lr=False."
            )
        flat.write_gradients(reduced)
        self.session.exit_collective()
        return True

    # Output models

    def output_model(self, which: Which | None, *, exchange: bool) -> nn.Module:
        session = self.session
        if which is None and self.rounds.default_output == "center" and not self._has_used_center:
            self._has_used_center = True
            _log.warning(
                "During training, evaluations and saves use the center, which lags behind the workers. "
                "The final model is their mean, which fleet.evaluate(which='mean') sends at any time. "
                "Give early stopping more patience.",
            )
        if not exchange:
            is_alone = session.member.has_left or self.membership.workers == 1
            return self.outputs.for_save(which, is_alone=is_alone)
        session.member.complete_leave()
        wanted: Which = which or self.rounds.default_output
        if wanted == "own" or self.progress.step == 0:
            return self.outputs.own_model()
        if session.steps.in_step:
            return self._model_between_steps(wanted)
        is_past = session.worker_state.expected_kind in ("train", "evaluate", "end")
        if not (session.is_detached or is_past):
            with session.worker_state.overlay.suspended():
                self._exchange_output(wanted)
            if self._has_shown_output:
                self.rounds.flat.release()
        return self.outputs.current_model(wanted)

    def end_batches(self) -> None:
        """Show a plain loop the output model, until its next batch or sync point."""
        session = self.session
        if not self._is_plain or session.member.has_left:
            return
        are_replicas_equal = self.rounds.reduces and not self.rounds.auxiliary.has_norm
        if not (are_replicas_equal or session.member.is_alone):
            self.output_model(self.rounds.default_output, exchange=True)
        self._show_output(is_final=False)
        self._has_shown_output = True

    def _show_output(self, *, is_final: bool = True) -> None:
        self.outputs.show(is_final=is_final)
        if self._is_plain:  # Its own saves may refuse parameters that share one storage.
            self.rounds.flat.release()

    def _trains_on(self) -> bool:
        session, progress = self.session, self.progress
        if (
            session.member.lifecycle is not Lifecycle.ACTIVE
            or progress.stopped
            or session.length.wants_stop
        ):
            return False
        if session.length.max_epochs is not None:
            return progress.epoch < session.length.max_epochs
        return (
            bool(session.length.max_steps or session.length.max_samples)
            or not session.epochs.is_over
        )

    def _exchange_output(self, which: Which) -> None:
        def exchange_all(exchange: FleetExchange) -> bool:
            # The default model differs on a worker that alone has asked to stop.
            asked = {report.evaluates for report in self.quorum.reports.values()}
            return self.outputs.exchange_models([one for one in WHICH if one in asked], exchange)

        self._request = WorkerReport(evaluates=which)
        try:
            is_done = self._run_sync_point("output", exchange_all)
        finally:
            self._request = WorkerReport()
        if is_done:
            self.progress.commit(token=self.membership.token)
            self._end_sync_point()

    def _model_between_steps(self, which: Which) -> nn.Module:
        """Wait at the next sync point for an output model."""
        if self.rounds.reduces:
            return self.executor.model  # replicas are equal
        self._finish_step()
        served = self.outputs.served.get(which)
        if served and served.step == self.progress.step and not self.has_equal_step_counts:
            return served.model  # A faster peer has asked for it in this step's sync point.
        has_steps = not (self.session.epochs.is_over or self.progress.stopped or self.world.left)
        self._catch_up(evaluates=has_steps)
        if has_steps:
            if self._synchronize(WorkerReport(evaluates=which)):
                self._catch_up()
                return self.outputs.served[which].model
        elif self._is_in_lockstep and not self.session.is_detached:
            self._exchange_output(which)
            return self.outputs.current_model(which)
        # Some peers have left the loop over the batches.
        return self.outputs.selector.latest(which)

    @property
    def _is_in_lockstep(self) -> bool:
        """Whether every member came to the last sync point from inside the same step."""
        changed = self.quorum.joiners or self.quorum.sync_point.leaving
        same_step = len({report.step for report in self._reports}) == 1
        return not changed and same_step and all(report.in_step for report in self._reports)

    # Stopping and leaving

    @property
    def _can_run_early(self) -> bool:
        """Whether the rule has rounds that do not depend on all workers being at the same step."""
        return self.rounds.rule.period is not None and not self.rounds.rule.needs_lockstep

    def stop(self, point: StopPoint) -> None:
        # All workers reach a limit on steps or samples by themselves.
        if (
            self.session.length.stop_requested
            and self.lease is not None
            and point is StopPoint.IN_EPOCH
        ):
            self._call_peers(self.lease)
        self._synchronize(WorkerReport(stop=int(point)))
        self._catch_up()

    def _call_peers(self, lease: WorkerLease) -> None:
        if self._can_run_early or self.rounds.rule.period is None:
            self._trigger.call_peers(lease.done)

    def leave(self, point: LeavePoint) -> None:
        if point is LeavePoint.IN_STEP:
            self.abort_step()
            self._deferred_leave.start()
        else:
            self._leave_at_sync_point()

    def _leave_at_sync_point(self) -> None:
        self.session.member.begin_leave()
        self.session.worker_state.overlay.remove()
        if not self.world.left and self.session.epochs.source is not None:
            self._synchronize()
        self.session.member.end_membership()
        self._show_output()

    def finalize(self) -> None:
        exchange_all = partial(self.outputs.exchange_models, list_outputs(self.rounds.rule))
        if not self._run_sync_point("end", exchange_all):
            return
        if not self.outputs.end_run():
            self._commit_samples(rereads=False)
        self.lease = None
        self.progress.commit(token=self.membership.token)
        recorder = self.session.recorder
        step = self.progress.step
        recorder.phase("user")
        log_totals(recorder, self.rounds, self._meter, step=step, trigger=self._trigger.name)
        self._end_sync_point()
        self._show_output()

    def close(self) -> None:
        self._deferred_leave.cancel()
        super().close()
        self.rounds.transport.close()
