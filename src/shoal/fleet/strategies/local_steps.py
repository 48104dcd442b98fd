"""What the periodic and asynchronous strategies share: local steps between sync points.

A sync point is a quorum that all-gathers metadata. Workers join, leave and stop there, account for
their samples and exchange output models. Between two sync points a worker trains its leased samples
without waiting for any peer.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable
from typing import Any, cast

import torch
from torch import nn

from shoal.control.failover import check_supervisor
from shoal.data.allocator import LostPolicy
from shoal.distributed.base import Membership, SyncPointWorld
from shoal.errors import DivergedError, ExchangeFailed, ResumableStop, ShoalError, UsageError
from shoal.fleet import consistency
from shoal.fleet.progress import GatherMessage, MessageKind, StopPoint
from shoal.fleet.rounds.driver import SyncDriver
from shoal.fleet.rounds.events import log_pull, log_totals
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.leases import PeriodicLeaseClient, WorkerLease, plan_local_step
from shoal.fleet.rounds.output_model import WHICH, LocalModelSelector, OutputModelCache, Which
from shoal.fleet.rounds.sync_point import SyncPointRunner, read_int
from shoal.fleet.rounds.trigger import RoundRunner, RoundTrigger
from shoal.fleet.session import Collective, Lifecycle, WorkerSession
from shoal.fleet.source import BatchSource
from shoal.fleet.step.checksum import DATA_MISMATCH
from shoal.fleet.step.local import LocalStepExecutor
from shoal.fleet.step.plan import StepPlan
from shoal.fleet.strategies.base import SyncStrategy

STATE_KEY = "shoal.sync"
DEFAULT_PERIOD_STEPS = 64
"""How often samples are accounted for under a rule that has no rounds."""


class LocalStepStrategy(SyncStrategy):
    """Train a replica that differs from its peers' between sync points.

    Args:
        lost: what happens to the samples that a failed worker drew since its last sync point.
    """

    def __init__(
        self, session: WorkerSession, *, rounds: SyncDriver, trigger: RoundTrigger, lost: LostPolicy
    ) -> None:
        super().__init__(session)
        assert isinstance(session.executor, LocalStepExecutor)
        self.executor, self.rounds = session.executor, rounds
        self.world = cast(SyncPointWorld, session.world)
        self.sync_points = SyncPointRunner(
            rounds,
            self.world,
            self.progress,
            begin=self.begin,
            expected=lambda: session.replica.expected_kind,
            exchanging=session.enter_collective,
            gathered=self._on_quorum,
            interrupted=lambda: self.accounts.record_leader(committed=False),
        )
        self.outputs = OutputModelCache(rounds, self.sync_points, self.executor, self.progress)
        self._selector = LocalModelSelector(self.outputs.served, rounds, self.executor.model)
        self._overlay = session.replica.overlay
        self.accounts = PeriodicLeaseClient(
            rounds, self.sync_points, self.progress, session.recorder, lost
        )
        self._runner = RoundRunner(rounds, self.sync_points, trigger, session.recorder)
        self._trigger, self._trigger_name = trigger, trigger.name
        self._epoch = 0
        # What this worker asks of the next sync point, beyond its usual metadata.
        self._request: dict[str, object] = {}
        self._is_stale = self._catch_up_due = self._checkpoint_due = False
        session.settings["sync"] = repr(rounds.rule)

    @property
    def rule_driver(self) -> SyncDriver:
        return self.rounds

    def set_source(self, source: BatchSource) -> None:
        if self.rounds.shards == "fixed":
            source.check_fixed_shards()
        if self._trigger_name == "background":
            source.fix_length('trigger="background"')
        super().set_source(source)

    def state_dict(self) -> dict[str, Any]:
        # A worker that missed the exchange of an output model still takes part in evaluating it.
        evaluating = self.session.replica.announced_kind == "evaluate"
        return {
            "rounds": self.rounds.state_dict(),
            "round_workers": self._runner.workers,
            **self.accounts.state_dict(self.session.membership),
            "served": self.outputs.state_dict() if evaluating else None,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        was_background = "mark" in state_dict
        if was_background != (self._trigger_name == "background"):
            raise UsageError(
                f"Cannot continue with trigger={self._trigger_name!r}: the state comes from "
                f"{'background' if was_background else 'synchronous'} rounds, which account for samples "
                "differently. Use the trigger and the command that started the run."
            )
        self.rounds.load_state_dict(state_dict["rounds"])
        self.accounts.load_state_dict(state_dict)
        self._runner.workers = int(state_dict["round_workers"])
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
            self.world.settle(None)
            self.session.replica.forget_expected()

    def _rendezvous(self, kind: Collective) -> Membership:
        # A leaving worker joins whichever kind of sync point comes next.
        is_leaving = self.session.lifecycle is Lifecycle.LEAVING
        metadata = self._metadata() | {
            "kind": "open" if is_leaving else kind,
            "leaving": is_leaving,
        }
        # Every member receives every request, so flags are sent only when set.
        metadata = {key: value for key, value in metadata.items() if value is not False}
        return self.sync_points.meet(metadata, shrink_only=kind == "output")

    def _metadata(self) -> dict[str, object]:
        label, checksum = self.source.reader.checksum if self.session.source else ("", 0)
        return {
            **self.rounds.metadata(),
            **self.accounts.metadata(),
            **self._request,
            "lineage": self.progress.lineage,
            "step": self.progress.step,
            "diverged": self._runner.has_diverged,
            "checkpoint_due": self.session.is_checkpoint_due,
            "in_step": self.session.in_step,
            "stale": self._is_stale,
            **({"read": label, "crc": checksum} if checksum else {}),
            "has_loop_state": self.session.replica.has_loop_state or self.rounds.reduces,
        }

    def _gathered(self, key: str) -> list[object]:
        """One metadata field of every member that arrived with its own state."""
        notes = self.sync_points.present.notes
        return [notes[name].get(key) for name in self.sync_points.known]

    def _on_quorum(self, exchange: FleetExchange) -> None:
        """Called in every sync point, once all members have arrived."""
        labels = self._gathered("read")
        if len(set(zip(labels, self._gathered("crc"), strict=True))) > len(set(labels)):
            raise UsageError(DATA_MISMATCH.format(step=self.progress.step))
        if self.session.lifecycle is Lifecycle.LEAVING and "output" in self._gathered("kind"):
            raise ShoalError("This worker left the loop while the others evaluate. Disconnecting.")

    def _synchronize(self, **request: object) -> bool | None:
        """Run one sync point. Return what :meth:`_exchange` did, or None if the peers are elsewhere."""
        self._request = request
        try:
            done = self.sync_points.run("train", self._exchange, self.session.bind_source)
        except DivergedError:
            self._checkpoint_after_divergence()
            raise
        finally:
            self._request = {}
        if self.sync_points.healed_for in ("train", "output", "evaluate"):
            self.session.epochs.follow_peers()
            self._epoch = self.sync_points.epoch
        if done:
            step = self.progress.step
            self._commit_sync_point()
            if any(self._gathered("evaluates")) or all(self._gathered("leaving")):
                self.outputs.advance(step)
        return done

    @abstractmethod
    def _exchange(self, exchange: FleetExchange) -> bool:
        """Communicate in a sync point. Return False if the peers are in the middle of a step."""

    def _exchange_outputs(self, exchange: FleetExchange) -> None:
        self.outputs.share_leader(exchange)
        wanted: list[Which] = [which for which in WHICH if which in self._gathered("evaluates")]
        if wanted:
            self.outputs.exchange_models(wanted, exchange)

    @abstractmethod
    def _commit_sync_point(self) -> None:
        """Account for the samples, end the sync point and take the next lease."""

    def _apply_requests(self) -> None:
        """Act on the stop requests and stale workers that the sync point has reported."""
        sync_point, joiners = self.sync_points.present, self.sync_points.joiners
        membership = sync_point.membership
        points = [read_int(note, "stop") for note in sync_point.notes.values()]
        self.progress.stopped = StopPoint(max(self.progress.stopped, *points))
        if not any(self._gathered("has_loop_state")):
            return
        stale = {name for name in self.sync_points.known if sync_point.notes[name].get("stale")}
        behind: set[str] = set()
        if self._trigger_name == "fixed":  # a worker that came early skips to its peers' step
            steps = {n: read_int(sync_point.notes[n], "step") for n in self.sync_points.known}
            behind = {name for name, step in steps.items() if step < max(steps.values())}
        if any(self._gathered("in_step")):
            behind |= joiners  # their state was taken before the rest of the loop body ran
        staying = set(membership.names) - sync_point.leaving
        # If every worker has missed something, those with the most steps are the best source.
        stale = stale | behind if staying - stale - behind else behind
        self._catch_up_due = bool(staying & stale and staying - stale)
        self._is_stale = self._catch_up_due and membership.names[membership.ranks[0]] in stale

    def _end_sync_point(self) -> None:
        self.world.adjourn()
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
            self.world.settle(None)
        else:
            self._is_stale &= any(message.payload for message in messages)
            self.world.settle(torch.zeros_like(flags))  # membership changes only at sync points
        session.exit_collective()

    def _commit_samples(self, *, together: bool = False) -> None:
        is_ending = self.session.lifecycle in (Lifecycle.FINISHED, Lifecycle.LEAVING)
        self.accounts.commit(together=together, is_primary=self.is_writer, is_ending=is_ending)

    def _checkpoint_after_divergence(self) -> None:
        """Keep the last leader's model, or this worker's own if it is finite."""
        if self.is_writer and self.progress.step:
            self.rounds.reset_period()  # so that a resume does not repeat the failed round
            self.session.write_checkpoint(wait=True)

    # Steps

    def start_epoch(self) -> None:
        self._epoch = self.progress.epoch
        if self.accounts.lease is None or self.accounts.lease.is_over or self.source.ends_early:
            self._synchronize()
            # A worker that joins at an epoch's last sync point has nothing to train in that epoch.
            self._epoch = self.sync_points.epoch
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
            lease = self.accounts.lease
            if lease is None or self.is_epoch_over or self.progress.stopped:
                return None
            if session.wants_stop:
                self.stop(StopPoint.IN_EPOCH)
            elif lease.is_over:
                self._synchronize()
                self.end_step(checkpoint=True)
            else:
                break
        try:
            check_supervisor()  # the next sync point may be minutes away
        except ResumableStop:
            session.checkpoint_before_stop()
            raise
        self.source.use_fixed_shards(self.accounts.shard_count)
        self.rounds.before_step()
        session.recorder.check_range(self.executor.rule, self.executor.effective_batch)
        return self._open_step(lease)

    def _open_step(self, lease: WorkerLease) -> StepPlan:
        start = self.executor.clock.cursor
        plan = plan_local_step(
            lease, self.membership, start=start, global_batch=self.accounts.global_batch
        )
        self.session.open_step(plan)
        return plan

    def upcoming(self, plan: StepPlan, index: int) -> Iterable[tuple[int, int]]:
        assert self.accounts.lease is not None
        return self.accounts.lease.after(index)

    def commit_step(self) -> bool:
        session = self.session
        step = self.executor.finish()
        if step is None:
            return False
        is_first = session.last_step is None
        session.record_step(step, samples=self.executor.clock.cursor)
        if is_first and self.is_writer:
            log_pull(session.recorder, self.rounds, lr=step.lr, step=self.progress.step)
        drawn = step.plan.stop - step.plan.start
        self._count_step(
            lr=step.lr, loss=step.loss, samples=drawn if step.weight else 0, drawn=drawn
        )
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
        self._count_step(lr=last.lr if last else executor.base_lrs[0], loss=0.0, samples=0)

    def _count_step(self, *, lr: float, loss: float, samples: int, drawn: int = 0) -> None:
        """``samples`` counts those of the ``drawn`` samples that contributed to the loss."""
        lease = self.accounts.lease
        assert lease is not None
        lease.done += 1
        self._runner.stepped(loss=loss, samples=samples)
        self.rounds.observe(lr=lr, loss=loss, samples=samples)
        self._after_update(lease, drawn)
        self.session.report("compute")

    @abstractmethod
    def _after_update(self, lease: WorkerLease, samples: int) -> None:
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
        if self.outputs.sync_model(which):
            self.accounts.record_leader(committed=False)
            self.progress.commit(token=self.membership.token)
            self._end_sync_point()

    def _model_between_steps(self, which: Which) -> nn.Module:
        """Wait at the next sync point for an output model."""
        if self.rounds.reduces:
            return self.executor.model  # replicas are equal
        self._catch_up()
        if not (self.is_epoch_over or self.progress.stopped or self.world.left):
            if self._synchronize(evaluates=which):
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
        changed = self.sync_points.joiners or self.sync_points.present.leaving
        same_step = len(set(self._gathered("step"))) == 1
        return not changed and same_step and all(self._gathered("in_step"))

    def model_for_save(self, which: Which | None) -> nn.Module:
        if which == "own":
            return self._own_model()
        if self._overlay.is_applied and which in (None, self.rounds.default_output):
            return self.executor.model  # the script may have merged an adapter into the shared base
        is_alone = self.session.has_left or self.membership.workers == 1
        return self._selector.for_save(which, step=self.progress.step, is_alone=is_alone)

    # Stopping and leaving

    def stop(self, point: StopPoint) -> None:
        self._synchronize(stop=int(point))
        self._catch_up()

    def _leave_at_sync_point(self) -> None:
        self.session.begin_leave()
        if not self.world.left and self.session.source is not None:
            self._synchronize()
        self.session.mark_left()
        self._show_output()

    def finalize(self) -> None:
        if not self.outputs.sync_final_models():
            return
        self._commit_samples()
        self.accounts.lease = None
        self.progress.commit(token=self.membership.token)
        recorder, step = self.session.recorder, self.progress.step
        recorder.phase("user")
        log_totals(recorder, self.rounds, self._runner.meter, step=step, trigger=self._trigger_name)
        self._end_sync_point()
        self._show_output()

    def close(self) -> None:
        self.disconnect()
        self.rounds.transport.close()
