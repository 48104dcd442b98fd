"""Run a sync rule between workers, under any trigger.

Between two sync points a worker trains its leased samples without waiting for any peer. Its pace
(:mod:`.pace`) says when it goes to the next one (:mod:`.sync_points`). There the workers run the rule's round
if it is due, join, leave and stop, exchange output models, account for their samples and take new leases. Under
a rule that reduces gradients, every step has a sync point between backward and the update.

A plain loop differs in three ways. The rule counts its updates instead of its batches
(:mod:`shoal.fleet.sync.rounds.accumulation`). A round follows the loop body, which may step more optimizers.
And between epochs, where the script validates and saves its module, that module holds the output model.

Invariant: workers with the same lineage have the same progress and the same ledger.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn

from shoal.data.coverage import EMPTY, Coverage
from shoal.distributed.base import Membership
from shoal.distributed.control.failover import check_supervisor
from shoal.errors import DivergedError, ExchangeFailed, ResumableStop
from shoal.fleet.batches.source import BatchSource
from shoal.fleet.recovery.rank_state import Place
from shoal.fleet.session import Collective
from shoal.fleet.state.progress import StopPoint
from shoal.fleet.step.plan import StepPlan
from shoal.fleet.strategies.base import LeavePoint, SyncStrategy
from shoal.fleet.strategies.catch_up import CatchUp
from shoal.fleet.strategies.deferred_leave import DeferredLeave
from shoal.fleet.strategies.output_requests import OutputRequests
from shoal.fleet.strategies.pace import Due, Pace, WorkerParts
from shoal.fleet.strategies.round_plan import RoundPlanner
from shoal.fleet.strategies.sync_points import NO_REQUEST, SyncPoints
from shoal.fleet.sync.rounds.attempt import SyncAttempt
from shoal.fleet.sync.rounds.leases import WorkerLease, plan_local_step
from shoal.fleet.sync.rounds.messages import WorkerReport
from shoal.fleet.sync.rounds.output_model import WHICH, OutputModelCache, Which, list_outputs
from shoal.fleet.sync.rounds.worker_state import STATE_KEY


class PeriodicStrategy(SyncStrategy):
    """Train a replica that differs from its peers' between sync points."""

    def __init__(self, parts: WorkerParts, pace: Pace) -> None:
        session = parts.session
        rounds = parts.rounds
        super().__init__(session)
        self.executor = parts.executor
        self.rounds = rounds
        self.accounts = parts.samples.accounts
        self.outputs = OutputModelCache(
            rounds, self.executor, self.progress, session.worker_state.overlay
        )
        self._samples = parts.samples
        self._updates = parts.updates
        self._log = parts.log
        self._pace = pace
        self._catch_up = CatchUp(session, rounds, pace)
        self._sync_points = SyncPoints(
            session, rounds, pace=pace, updates=parts.updates, catch_up=self._catch_up
        )
        self._requests = OutputRequests(
            parts,
            self.outputs,
            self._sync_points,
            join=lambda: self.membership,
            between_steps=self._model_between_steps,
        )
        self._deferred_leave = DeferredLeave(session, self._leave_at_sync_point)
        self._planner = RoundPlanner(session, rounds)
        self._round_workers = 0  # in the last round
        self._after_body: Callable[[], None] | None = None
        pace.synchronize = self._synchronize_for_pace
        session.settings["trigger"] = pace.trigger.name
        session.worker_state.register(STATE_KEY, self)

    def state_dict(self) -> dict[str, Any]:
        # A worker that missed the exchange of an output model still takes part in evaluating it.
        evaluating = self.session.worker_state.announced_kind == "evaluate"
        return {
            "rounds": self.rounds.state_dict(),
            **self._samples.state_dict(),
            "served": self.outputs.state_dict() if evaluating else None,
            "final": self.outputs.final_state(),
            "round_workers": self._round_workers,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._samples.load_state_dict(state_dict)
        self.rounds.load_state_dict(state_dict["rounds"])
        self._updates.forget()
        if state_dict["served"] is not None:
            self.outputs.load_state_dict(state_dict["served"])
        self.outputs.load_final_state(state_dict["final"])
        self._round_workers = int(state_dict["round_workers"])
        self._pace.forget()

    # Steps

    @property
    def has_equal_step_counts(self) -> bool:
        return self._pace.has_equal_step_counts

    @property
    def next_update_batches(self) -> int:
        return self._updates.next_update_batches

    def start_epoch(self, source: BatchSource) -> bool:
        self.session.worker_state.overlay.remove()
        self._updates.end_open_update()  # The script may have applied it after the last epoch.
        return super().start_epoch(source)

    def _set_source(self, source: BatchSource) -> None:
        super()._set_source(source)
        if self._samples.shards is not None:
            source.check_fixed_shards()
        self._pace.set_source(source)

    def _join_epoch(self) -> None:
        self.session.epochs.draw_from(self.progress.epoch)
        lease = self._pace.lease
        if lease is None or lease.is_over or self._source.ends_early:
            self._synchronize()
            # A worker that joins at an epoch's last sync point has nothing to train in that epoch.
            self.session.epochs.draw_from(self._sync_points.epoch)
            self.end_step(checkpoint=True)
        else:
            self.session.length.bind_source()

    def next_step(self) -> StepPlan | None:
        session = self.session
        while True:
            if session.world.left:
                session.exit()
            lease = self._pace.lease
            if lease is None or session.epochs.is_over or self.progress.stopped:
                return None
            if session.length.wants_stop:
                self.stop(StopPoint.IN_EPOCH)
            elif lease.is_over or self._pace.ends_period_early(lease):
                self._synchronize(WorkerReport(is_early=not lease.is_over))
                self.end_step(checkpoint=True)
            else:
                break
        try:
            check_supervisor()  # the next sync point may be minutes away
        except ResumableStop:
            session.checkpoint_before_stop()
            raise
        self._updates.begin_batch()
        self._requests.begin_step()
        self.executor.scaling.begin_step(self.executor.effective_batch)
        session.recorder.check_range(self.executor.rule, self.executor.effective_batch)
        return self._open_step(lease)

    def _open_step(self, lease: WorkerLease) -> StepPlan:
        shards = self._samples.shards
        self._source.use_fixed_shards(shards.count if shards else 0)
        reduce = None
        if self.rounds.reduces and self._pace.is_synchronous:
            reduce = partial(self._reduce_gradients, Coverage.of(lease.next_step()))
        self.executor.prepare_step(reduce)
        start = self.executor.clock.cursor
        global_batch = self._pace.global_batch
        plan = plan_local_step(lease, self.membership, start=start, global_batch=global_batch)
        self.session.steps.open(plan, lease.after)
        return plan

    def commit_step(self) -> bool:
        session = self.session
        executor = self.executor
        last = session.steps.last
        if session.steps.is_idle:
            self._catch_up.is_stale = True
            if executor.reduce is None:  # count the step, so that all reach the next round together
                executor.abort_locally()
                executor.clock.commit(token="")
                self._count_step(lr=last.lr if last else executor.base_lrs[0], loss=0.0)
                return True
            executor.launch(abort=False)
        if (step := executor.finish()) is None:  # the reduction of the gradients was given up
            quorum = self._sync_points.quorum
            if quorum.is_step_cancelled and quorum.reduces:
                self._commit_sync_point()
            else:
                self._synchronize()
            return False
        session.steps.record(step, samples=executor.clock.cursor)
        if last is None and session.member.is_writer:
            self._log.log_pull(lr=step.lr, step=self.progress.step)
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
        lease = self._pace.lease
        assert lease is not None
        lease.done += 1
        samples = drawn.size if has_loss else 0
        if samples:
            self._sync_points.note_loss(loss)
        self.rounds.coverage |= drawn
        update = self._updates.count_batch(lr=lr, loss=loss, samples=samples, has_update=has_update)
        if update is not None and update.samples:
            self._planner.follow_update(
                replicas=self.membership.workers,
                global_batch=self._pace.global_batch,
                accumulation=self._updates.length,
                is_primary=self.session.member.is_writer,
            )
        self._after_body = partial(self._after_step, lease, drawn, has_update=update is not None)
        if not self._updates.is_own_plain_step:
            self._finish_step()

    def _finish_step(self) -> None:
        """Run what the last step has left to do, if anything."""
        after_body, self._after_body = self._after_body, None
        if after_body is not None:
            after_body()
            self.session.steps.report("compute")

    def _after_step(self, lease: WorkerLease, drawn: Coverage, *, has_update: bool) -> None:
        """Run the round or sync point that the step has made due."""
        due = self._pace.after_step(lease, drawn, has_update=has_update)
        if self.executor.reduce is not None:
            self._end_reduction(has_round=due is Due.ROUND)
        elif due is not Due.NOTHING:
            self._synchronize()

    def abort_step(self) -> None:
        self.executor.abort_locally()

    def end_step(self, *, checkpoint: bool) -> None:
        self._finish_step()
        self._catch_up.run()
        self.session.rank_state.publish(Place.STEP_END)
        is_due = self._pace.is_checkpoint_due
        self._pace.is_checkpoint_due = False
        if is_due and checkpoint:
            self.session.saver.write_checkpoint(wait=False)

    # Sync points

    def begin(self, kind: Collective) -> Membership:
        return self.session.begin(kind) if kind == "evaluate" else self._sync_points.open(kind)

    def _synchronize(self, request: WorkerReport = NO_REQUEST) -> bool | None:
        """Run one sync point. Return what :meth:`_exchange` did, or None if the peers have moved on."""
        sync_points = self._sync_points
        try:
            with self.rounds.totals.timing(only_if_counted=True):
                done = sync_points.run("train", self._exchange, request, binds=True)
        except DivergedError:
            self._pace.checkpoint_after_divergence()
            raise
        if self.session.worker_state.expected_kind in ("train", "output", "evaluate"):
            self.session.epochs.follow_peers()
            self.session.epochs.draw_from(sync_points.epoch)
        if done:
            step = self.progress.step
            reports = sync_points.quorum.known.values()
            self._commit_sync_point()
            if any(one.evaluates for one in reports) or all(one.is_leaving for one in reports):
                self.outputs.advance(step)
        elif done is False:  # the peers are reducing gradients: contribute none
            empty = WorkerLease.empty(steps=1)
            self._pace.lease = self._pace.lease or empty
            self._open_step(empty)
            self.commit_step()
        return done

    def _synchronize_for_pace(self) -> None:
        """Run a sync point inside a step, where the last one's catch-up may still be due."""
        self._catch_up.run()
        self._pace.call_peers()
        self._synchronize()

    def _exchange(self, attempt: SyncAttempt) -> bool:
        """Communicate in a sync point. Return False if the peers are in the middle of a step."""
        quorum = attempt.quorum
        if quorum.reduces:
            return quorum.is_step_cancelled
        self._run_round(attempt)
        self.outputs.share_leader(quorum, attempt.exchange)
        asked = {report.evaluates for report in quorum.known.values()}
        wanted: list[Which] = [which for which in WHICH if which in asked]
        if wanted:
            self.outputs.exchange_models(wanted, attempt.exchange)
        self._pace.end_exchange(attempt.exchange)
        return True

    def _run_round(self, attempt: SyncAttempt) -> None:
        """Run and log the round, if it is due. ExchangeFailed leaves all state unchanged."""
        rounds = self.rounds
        quorum = attempt.quorum
        exchange = attempt.exchange
        quorum.check_losses(step=self.progress.step)
        since = [report.since for report in exchange.known.values()]
        if self.has_equal_step_counts:
            self._updates.count_missed_updates(since)
        # Workers that were cut short have made different numbers of steps. A round aligns them again.
        is_early = any(report.is_early for report in quorum.known.values()) and any(since)
        is_early &= exchange.workers > 1 and rounds.can_run_early
        if not (is_early or self._pace.trigger.is_due(rounds, since, self._round_workers)):
            return
        before = dict(rounds.traffic.payload_bytes)
        events = rounds.round(exchange)
        attempt.merged |= rounds.list_merged(exchange)
        attempt.has_run_round = True
        self._round_workers = exchange.workers
        self._log.log_round(events, exchange, payload=rounds.traffic.count_since(before))

    def _commit_sync_point(self) -> None:
        """Account for the samples, take the next lease and end the sync point."""
        progress = self.progress
        sync_points = self._sync_points
        pace = self._pace
        attempt = sync_points.attempt
        quorum = attempt.quorum
        self._samples.commit(attempt, rereads=self._samples.can_train_late)
        pace.end_period()
        progress.step = max([progress.step, *(one.step for one in quorum.known.values())])
        sync_points.commit()
        sync_points.forget_losses()
        stops = [one.stop for one in quorum.reports.values()]
        progress.stopped = StopPoint(max(progress.stopped, *stops))
        self._catch_up.plan(quorum)
        workers = max(1, len(quorum.staying))
        pace.global_batch = self._source.batching.global_batch(workers)
        self._planner.plan(
            replicas=workers,
            global_batch=pace.global_batch,
            accumulation=self._updates.steps_per_update,
        )
        with self._reading():
            has_steps = self._samples.advance_epoch(
                sync_points.epoch, workers, pace.count_steps_left
            )
            pace.begin_period(attempt, workers, has_steps=has_steps)
        sync_points.end()
        pace.after_sync_point(quorum)

    # Rules that reduce gradients

    def _reduce_gradients(self, positions: Coverage, loss: float, samples: float) -> bool:
        """Replace the gradients by the rule's reduction, or return False to abort the step."""
        flat = self.rounds.flat
        lineage = self.progress.lineage

        def reduce(attempt: SyncAttempt) -> torch.Tensor | None:
            if attempt.quorum.is_step_cancelled or not attempt.quorum.reduces:
                return None
            if self.progress.lineage != lineage:
                return None  # healed: drop this step and take part in the peers' as a joiner does
            gradients = flat.gradients()  # the sync point may have added unfrozen parameters
            if math.isnan(loss):
                gradients.fill_(loss)
            return self.rounds.reduce(attempt.exchange, gradients, samples)

        request = WorkerReport(reduces=True, reducing=positions)
        if (reduced := self._sync_points.run("train", reduce, request)) is None:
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

    def _end_reduction(self, *, has_round: bool) -> None:
        """End the reduction's sync point, which is still open after an update that had all gradients."""
        attempt = self._sync_points.attempt
        reduced = (report.reducing for report in attempt.quorum.known.values())
        attempt.merged = Coverage.union([attempt.exchange.coverage, *reduced])
        self.rounds.coverage |= attempt.merged
        try:
            if has_round:
                with self.rounds.totals.timing():
                    self._run_round(attempt)
        except ExchangeFailed:
            self.session.world.finish_step(None)
            self._synchronize()
        else:
            self._commit_sync_point()

    # Output models

    def output_model(self, which: Which | None, *, exchange: bool) -> nn.Module:
        return self._requests.find_model(which, exchange=exchange)

    def end_batches(self) -> None:
        self._requests.end_batches()

    def _model_between_steps(self, which: Which) -> nn.Module:
        """Wait at the next sync point for an output model."""
        session = self.session
        if self.rounds.reduces:
            return self.executor.model  # replicas are equal
        self._finish_step()
        served = self.outputs.served.get(which)
        if served and served.step == self.progress.step and not self.has_equal_step_counts:
            return served.model  # A faster peer has asked for it in this step's sync point.
        has_steps = not (session.epochs.is_over or self.progress.stopped or session.world.left)
        self._catch_up.run(evaluates=has_steps)
        if has_steps:
            if self._synchronize(WorkerReport(evaluates=which)):
                self._catch_up.run()
                return self.outputs.served[which].model
        elif self._sync_points.quorum.is_in_lockstep and not session.is_detached:
            self._requests.exchange(which)
            return self.outputs.current_model(which)
        # Some peers have left the loop over the batches.
        return self.outputs.selector.latest(which)

    # Stopping and leaving

    def stop(self, point: StopPoint) -> None:
        # All workers reach a limit on steps or samples by themselves.
        if self.session.length.stop_requested and point is StopPoint.IN_EPOCH:
            self._pace.call_peers()
        self._synchronize(WorkerReport(stop=int(point)))
        self._catch_up.run()

    def leave(self, point: LeavePoint) -> None:
        if point is LeavePoint.IN_STEP:
            self.abort_step()
        if not self._pace.is_synchronous:  # The peers come as soon as they are asked.
            self._leave_at_sync_point()
            if self.session.world.survivors:
                self.session.member.disconnect()
        elif point is LeavePoint.IN_STEP:
            self._deferred_leave.start()
        else:
            self._leave_at_sync_point()

    def _leave_at_sync_point(self) -> None:
        session = self.session
        session.member.begin_leave()
        session.worker_state.overlay.remove()
        if not session.world.left and session.epochs.source is not None:
            self._synchronize()
        session.member.end_membership()
        self._requests.show(is_final=True)

    def finalize(self) -> None:
        sync_points = self._sync_points
        wanted = list_outputs(self.rounds.rule)
        if not sync_points.run(
            "end", lambda attempt: self.outputs.exchange_models(wanted, attempt.exchange)
        ):
            return
        if not self.outputs.end_run():
            self._samples.commit(sync_points.attempt, rereads=False)
            self._pace.end_period()
        self._pace.lease = None
        sync_points.commit()
        self.session.recorder.phase("user")
        self._log.log_totals(step=self.progress.step, trigger=self._pace.trigger.name)
        sync_points.end()
        self._requests.show(is_final=True)

    def close(self) -> None:
        self._deferred_leave.cancel()
        super().close()
        self._pace.close()
        self.rounds.transport.close()
