"""What the periodic and asynchronous strategies share: local steps between sync points.

A sync point is a quorum that all-gathers each worker's reports (:mod:`shoal.fleet.rounds.messages`).
Workers join, leave and stop there, account for their samples and exchange output models. Between two sync
points a worker trains its leased samples without waiting for any peer.

A sync point has three phases. If a peer dies:

1. *Before the quorum*, it is not a member. The ledger frees the samples that only its weights had.
2. *During the exchange*, the others get ``ExchangeFailed`` and start again with new reports. A round that
   had completed stays in their weights and in their coverage.
3. *During the commit*, nothing fails, because the commit does not communicate. A worker that alone saw
   the exchange fail has not committed, so its lineage differs and the next quorum heals it.

Invariant: workers with the same lineage have the same progress and the same ledger.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from math import isfinite
from typing import Any, TypeVar, cast

import torch
from torch import nn

from shoal.control.failover import check_supervisor
from shoal.data.allocator import LostPolicy
from shoal.data.coverage import EMPTY, Coverage
from shoal.distributed.base import Membership, SyncPointWorld
from shoal.errors import DivergedError, ExchangeFailed, ResumableStop, ShoalError
from shoal.fleet import consistency
from shoal.fleet.progress import GatherMessage, MessageKind, StopPoint
from shoal.fleet.rounds.accounts import SampleAccounts
from shoal.fleet.rounds.driver import SyncDriver
from shoal.fleet.rounds.events import log_pull, log_totals
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.leases import WorkerLease, plan_local_step
from shoal.fleet.rounds.messages import WorkerReport
from shoal.fleet.rounds.output_model import (
    WHICH,
    LocalModelSelector,
    OutputModelCache,
    Which,
    list_outputs,
)
from shoal.fleet.rounds.sync_point import Quorum
from shoal.fleet.session import Collective, Lifecycle, WorkerSession
from shoal.fleet.socket_meter import SocketMeter
from shoal.fleet.step.local import LocalStepExecutor
from shoal.fleet.step.plan import StepPlan
from shoal.fleet.strategies.base import SyncStrategy

T = TypeVar("T")

STATE_KEY = "shoal.sync"
DEFAULT_PERIOD_STEPS = 64
"""How often samples are accounted for under a rule that has no rounds."""


class LocalStepStrategy(SyncStrategy):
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
        self, session: WorkerSession, *, rounds: SyncDriver, trigger_name: str, lost: LostPolicy
    ) -> None:
        super().__init__(session)
        assert isinstance(session.executor, LocalStepExecutor)
        self.executor = session.executor
        self.rounds = rounds
        self.world = cast(SyncPointWorld, session.world)
        self.outputs = OutputModelCache(rounds, self.executor, self.progress)
        self.accounts = SampleAccounts(rounds, self.progress, session.recorder)
        self.lease: WorkerLease | None = None
        self._selector = LocalModelSelector(self.outputs.served, rounds, self.executor.model)
        self._overlay = session.replica.overlay
        self._meter = SocketMeter(self.world, rounds)
        self._trigger_name = trigger_name
        self._discards = lost == "discard"
        self._global_batch = 1
        # The epoch of the user's loop, and the fleet's when the latest sync point began.
        self._epoch = 0
        self._quorum_epoch = 0
        self._request = WorkerReport()  # what this worker asks of the next sync point
        self._finite_losses: set[bool] = set()  # of the steps since the last sync point
        self._is_stale = False
        self._catch_up_due = False
        self._checkpoint_due = False
        self._has_compared_data = False
        session.settings["sync"] = repr(rounds.rule)

    @property
    def rule_driver(self) -> SyncDriver:
        return self.rounds

    def state_dict(self) -> dict[str, Any]:
        # A worker that missed the exchange of an output model still takes part in evaluating it.
        evaluating = self.session.replica.announced_kind == "evaluate"
        return {
            "rounds": self.rounds.state_dict(),
            **self.accounts.state_dict(),
            "served": self.outputs.state_dict() if evaluating else None,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.rounds.load_state_dict(state_dict["rounds"])
        self.accounts.load_state_dict(state_dict)
        self.lease = None
        if state_dict["served"] is not None:
            self.outputs.load_state_dict(state_dict["served"])

    # Sync points

    def begin(self, kind: Collective) -> Membership:
        if kind == "evaluate":
            return self.session.begin(kind)
        while True:
            membership = self.session.begin(kind, lambda: self._rendezvous(kind))
            if self.session.replica.expected_kind != "catch_up":
                return membership
            # Healed by peers that are in a catch-up. They give it up and come to a sync point.
            self.world.finish_step(None)
            self.session.replica.forget_expected()

    def _rendezvous(self, kind: Collective) -> Membership:
        sync_point = self.world.start_sync_point(
            self._encode_reports(kind), shrink_only=kind == "output"
        )
        self.quorum = Quorum(sync_point, self.progress.lineage)
        return sync_point.membership

    def _encode_reports(self, kind: Collective) -> dict[str, object]:
        session = self.session
        label, checksum = self.source.reader.checksum if session.source else ("", 0)
        is_leaving = session.lifecycle is Lifecycle.LEAVING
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
            in_step=session.in_step,
            is_leaving=is_leaving,
            checkpoint_due=session.is_checkpoint_due,
            diverged=self._finite_losses == {False},
            is_stale=self._is_stale,
            has_loop_state=session.replica.has_loop_state or self.rounds.reduces,
            data_label=label if checksum else "",
            data_checksum=checksum,
            data_fingerprint=self.source.check.own if session.source and compares_data else "",
            drawn=drawn,
            returned=returned,
        )
        return self.rounds.report().encode() | report.encode()

    @abstractmethod
    def _list_drawn(self) -> tuple[Coverage, Coverage]:
        """Return :attr:`WorkerReport.drawn` and :attr:`WorkerReport.returned`."""

    def _run_sync_point(
        self, kind: Collective, act: Callable[[FleetExchange], T], *, binds: bool = False
    ) -> T | None:
        """Open a sync point and return ``act(exchange)``, starting again whenever a peer fails.

        The result is None if the peers have moved on and healed this worker into their collective,
        which stays open. ``binds`` checks the data against the state that healing may have loaded.
        """
        session, rounds = self.session, self.rounds
        while True:
            try:
                membership = self.begin(kind)
                self._quorum_epoch = self.progress.epoch
                if session.replica.expected_kind not in ("", "open", kind):
                    return None
                if binds:
                    session.bind_source()
                session.enter_collective()
                quorum, key = self.quorum, f"{membership.token}.{self.progress.commits}"
                quorum.check(step=self.progress.step)
                self._has_compared_data |= quorum.reports[quorum.me].step > 0
                self.exchange = rounds.exchange(quorum.sync_point, quorum.joiners, key)
                rounds.admit(self.exchange, quorum.joiners, is_new=quorum.me in quorum.joiners)
                self._on_quorum(self.exchange)
                return act(self.exchange)
            except ExchangeFailed:
                self.world.finish_step(None)

    @property
    def _reports(self) -> Iterable[WorkerReport]:
        """The reports of the members that came to the latest sync point with the fleet's state."""
        return self.quorum.known.values()

    def _on_quorum(self, exchange: FleetExchange) -> None:
        """Called in every sync point, once all members have arrived."""
        is_leaving = self.session.lifecycle is Lifecycle.LEAVING
        if is_leaving and any(report.kind == "output" for report in self._reports):
            raise ShoalError("This worker left the loop while the others evaluate. Disconnecting.")

    def _synchronize(self, request: WorkerReport | None = None) -> bool | None:
        """Run one sync point. Return what :meth:`_exchange` did, or None if the peers have moved on."""
        self._request = request or WorkerReport()
        try:
            done = self._run_sync_point("train", self._exchange, binds=True)
        except DivergedError:
            self._checkpoint_after_divergence()
            raise
        finally:
            self._request = WorkerReport()
        if self.session.replica.expected_kind in ("train", "output", "evaluate"):
            self.session.epochs.follow_peers()
            self._epoch = self._quorum_epoch
        if done:
            step, reports = self.progress.step, self._reports
            self._commit_sync_point()
            if any(one.evaluates for one in reports) or all(one.is_leaving for one in reports):
                self.outputs.advance(step)
        return done

    @abstractmethod
    def _exchange(self, exchange: FleetExchange) -> bool:
        """Communicate in a sync point. Return False if the peers are in the middle of a step."""

    def _exchange_outputs(self, exchange: FleetExchange) -> None:
        self.outputs.share_leader(self.quorum, exchange)
        asked = {report.evaluates for report in self._reports}
        wanted: list[Which] = [which for which in WHICH if which in asked]
        if wanted:
            self.outputs.exchange_models(wanted, exchange)

    def _commit_sync_point(self) -> None:
        """Account for the samples, take the next lease and end the sync point."""
        progress, batching, quorum = self.progress, self.source.batching, self.quorum
        self._commit_samples()
        progress.step = max([progress.step, *(report.step for report in self._reports)])
        progress.commit(token=quorum.membership.token)
        self._apply_requests()
        self._finite_losses = set()
        workers = max(1, len(quorum.staying))
        self._global_batch = batching.policy.global_batch(batching.local_batch, workers)
        with self._reading():
            self._begin_period(workers, has_steps=self._advance_epoch(workers))
        self._end_sync_point()

    @abstractmethod
    def _commit_samples(self) -> None:
        """Reconcile the ledger with the sync point's reports, and publish it."""

    def _publish_accounts(self) -> None:
        is_ending = self.session.lifecycle in (Lifecycle.FINISHED, Lifecycle.LEAVING)
        self.accounts.publish(is_writer=self.is_writer, is_due=is_ending)

    def _advance_epoch(self, workers: int) -> bool:
        """End the epoch if its data is used up. Return whether samples may be leased now."""
        source, progress, ledger = self.source, self.progress, self.accounts.ledger
        assert ledger is not None
        if source.ends_early and self.session.lifecycle is Lifecycle.LEAVING:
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
            self.session.end_epoch()
        if not source.ends_early:
            return True
        if is_over or progress.stopped:
            return False  # the next epoch's data is not read before the script asks for it
        if source.is_exhausted(1):
            raise source.empty_error()
        self.session.update_total(workers)
        return True

    def _count_steps_left(self, workers: int) -> int:
        """Count the steps per worker that ``limit_steps`` still allows in this epoch."""
        return self.source.steps_left

    @abstractmethod
    def _begin_period(self, workers: int, *, has_steps: bool) -> None:
        """Set ``lease`` for the time until the next sync point. It is empty unless ``has_steps``."""

    def _apply_requests(self) -> None:
        """Act on the stop requests and stale workers that the sync point has reported."""
        quorum, known = self.quorum, self.quorum.known
        points = [report.stop for report in quorum.reports.values()]
        self.progress.stopped = StopPoint(max(self.progress.stopped, *points))
        if not any(report.has_loop_state for report in self._reports):
            return
        stale = {name for name, report in known.items() if report.is_stale}
        behind: set[str] = set()
        if self._trigger_name == "fixed":  # a worker that came early skips to its peers' step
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

    def _catch_up(self) -> None:
        """Give stale workers a peer's registered objects, and its weights if replicas are equal.

        This commits nothing. After a failure the next sync point reports the stale workers again.
        """
        session, replica = self.session, self.session.replica
        is_due, self._catch_up_due = self._catch_up_due, False
        if not is_due or self.world.left:
            return
        session.begin("catch_up")
        kind = MessageKind.STALE if self._is_stale else MessageKind.READY
        own = GatherMessage(kind, payload=b"unfinished" if session.in_step else b"")
        try:
            messages, flags = consistency.gather_messages(session, [own])
            consistency.update_stale_workers(
                session,
                [message.kind == MessageKind.STALE for message in messages],
                lambda: replica.loop_state(with_weights=self.rounds.reduces),
                replica.load_loop_state,
            )
        except ExchangeFailed:
            self.world.finish_step(None)
        else:
            self._is_stale &= any(message.payload for message in messages)
            self.world.finish_step(
                torch.zeros_like(flags)
            )  # membership changes only at sync points
        session.exit_collective()

    def _checkpoint_after_divergence(self) -> None:
        """Keep the last leader's model, or this worker's own if it is finite."""
        if self.is_writer and self.progress.step:
            self.rounds.reset_period()  # so that a resume does not repeat the failed round
            self.session.write_checkpoint(wait=True)

    # Steps

    def start_epoch(self) -> None:
        self._epoch = self.progress.epoch
        if self.lease is None or self.lease.is_over or self.source.ends_early:
            self._synchronize()
            # A worker that joins at an epoch's last sync point has nothing to train in that epoch.
            self._epoch = self._quorum_epoch
            self.end_step(checkpoint=True)
        else:
            self.session.bind_source()

    @property
    def is_epoch_over(self) -> bool:
        return self.progress.epoch != self._epoch

    def next_step(self) -> StepPlan | None:
        session = self.session
        while True:
            if self.world.left:
                session.exit()
            lease = self.lease
            if lease is None or self.is_epoch_over or self.progress.stopped:
                return None
            if session.wants_stop:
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
        self.rounds.before_step()
        session.recorder.check_range(self.executor.rule, self.executor.effective_batch)
        return self._open_step(lease)

    def _end_period_early(self, lease: WorkerLease) -> bool:
        """Go to a sync point if a stop or a leave must not wait for the lease's end. Return whether."""
        return False

    def _open_step(self, lease: WorkerLease) -> StepPlan:
        start = self.executor.clock.cursor
        plan = plan_local_step(lease, self.membership, start=start, global_batch=self._global_batch)
        self.session.open_step(plan)
        return plan

    def upcoming(self, plan: StepPlan, index: int) -> Iterable[tuple[int, int]]:
        assert self.lease is not None
        return self.lease.after(index)

    def commit_step(self) -> bool:
        session = self.session
        step = self.executor.finish()
        if step is None:
            return False
        is_first = session.last_step is None
        session.record_step(step, samples=self.executor.clock.cursor)
        if is_first and self.is_writer:
            log_pull(session.recorder, self.rounds, lr=step.lr, step=self.progress.step)
        drawn = Coverage.of(step.plan.micro_batches)
        self._count_step(lr=step.lr, loss=step.loss, drawn=drawn, has_loss=bool(step.weight))
        return True

    def run_idle_step(self) -> None:
        """Count the step, so that all workers reach the next round together."""
        executor, last = self.executor, self.session.last_step
        self._is_stale = True
        if executor.reduce is not None:
            executor.launch(abort=False)
            self.commit_step()
            return
        executor.abort_locally()
        executor.clock.commit(token="")
        self._count_step(lr=last.lr if last else executor.base_lrs[0], loss=0.0)

    def _count_step(
        self, *, lr: float, loss: float, drawn: Coverage = EMPTY, has_loss: bool = False
    ) -> None:
        lease = self.lease
        assert lease is not None
        lease.done += 1
        samples = drawn.size if has_loss else 0
        if samples:
            self._finite_losses.add(isfinite(loss))
        self.rounds.coverage |= drawn
        self.rounds.observe(lr=lr, loss=loss, samples=samples)
        self._after_update(lease, drawn)
        self.session.report("compute")

    @abstractmethod
    def _after_update(self, lease: WorkerLease, drawn: Coverage) -> None:
        """Run the round or sync point that the step has made due."""

    @property
    def can_abort(self) -> bool:
        return self.executor.reduce is None or not self.executor.launched

    def abort_step(self) -> None:
        self.executor.abort_locally()

    def end_step(self, *, checkpoint: bool) -> None:
        self._catch_up()
        is_due, self._checkpoint_due = self._checkpoint_due, False
        if is_due and checkpoint:
            self.session.write_checkpoint(wait=False)

    # Output models

    @property
    def is_primary(self) -> bool:
        self.complete_leave()
        return self.is_writer

    def evaluates_locally(self, which: Which | None) -> bool:
        # Inside an epoch the peers may not make the same call: their step counts can differ.
        return which == "own" or self.session.in_step

    def model_for_eval(self, which: Which | None) -> nn.Module:
        self.complete_leave()
        session = self.session
        wanted: Which = which or self.rounds.default_output
        if wanted == "own" or self.progress.step == 0:
            return self._own_model()
        if session.in_step:
            return self._model_between_steps(wanted)
        is_past = session.replica.expected_kind in ("train", "evaluate", "end")
        if not (session.is_detached or is_past):
            with self._overlay.suspended():
                self._exchange_output(wanted)
        return self.outputs.current_model(wanted)

    def _own_model(self) -> nn.Module:
        if not self._overlay.is_applied:
            return self.executor.model
        with self._overlay.suspended():
            return self.rounds.flat.copy_model(self.executor.model, self.rounds.flat.x[0])

    def _show_output(self) -> None:
        """Load the output model into the user's module, for code such as ``save_pretrained``."""
        output = self.outputs.current_model(self.rounds.default_output)
        if output is not self.executor.model:
            self._overlay.apply(output)

    def _exchange_output(self, which: Which) -> None:
        if self._run_sync_point("output", partial(self.outputs.exchange_models, (which,))):
            self.progress.commit(token=self.membership.token)
            self._end_sync_point()

    def _model_between_steps(self, which: Which) -> nn.Module:
        """Wait at the next sync point for an output model."""
        if self.rounds.reduces:
            return self.executor.model  # replicas are equal
        self._catch_up()
        if not (self.is_epoch_over or self.progress.stopped or self.world.left):
            if self._synchronize(WorkerReport(evaluates=which)):
                self._catch_up()
                return self.outputs.served[which].model
        elif self._is_in_lockstep:
            self._exchange_output(which)
            return self.outputs.current_model(which)
        # Some peers have left the loop over the batches.
        return self._selector.latest(which)

    @property
    def _is_in_lockstep(self) -> bool:
        """Whether every member came to the last sync point from inside the same step."""
        changed = self.quorum.joiners or self.quorum.sync_point.leaving
        same_step = len({report.step for report in self._reports}) == 1
        return not changed and same_step and all(report.in_step for report in self._reports)

    def model_for_save(self, which: Which | None) -> nn.Module:
        if which == "own":
            return self._own_model()
        if self._overlay.is_applied and which in (None, self.rounds.default_output):
            return self.executor.model  # the script may have merged an adapter into the shared base
        is_alone = self.session.has_left or self.membership.workers == 1
        return self._selector.for_save(which, step=self.progress.step, is_alone=is_alone)

    # Stopping and leaving

    def stop(self, point: StopPoint) -> None:
        self._synchronize(WorkerReport(stop=int(point)))
        self._catch_up()

    def _leave_at_sync_point(self) -> None:
        self.session.begin_leave()
        if not self.world.left and self.session.source is not None:
            self._synchronize()
        self.session.mark_left()
        self._show_output()

    def _exchange_final_models(self, exchange: FleetExchange) -> bool:
        return self.outputs.exchange_models(list_outputs(self.rounds.rule), exchange)

    def finalize(self) -> None:
        if not self._run_sync_point("end", self._exchange_final_models):
            return
        self._commit_samples()
        self.lease = None
        self.progress.commit(token=self.membership.token)
        recorder, step = self.session.recorder, self.progress.step
        recorder.phase("user")
        log_totals(recorder, self.rounds, self._meter, step=step, trigger=self._trigger_name)
        self._end_sync_point()
        self._show_output()

    def close(self) -> None:
        self.disconnect()
        self.rounds.transport.close()
