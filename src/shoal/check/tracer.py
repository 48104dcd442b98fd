"""Record every step of a worker's fleet, and carry out the scenario's kill and join."""

from __future__ import annotations

import functools
import os
import random
import signal
import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from torch.nn.modules.module import register_module_forward_pre_hook

from shoal._support.classes import is_instance
from shoal._support.patches import Patch
from shoal._support.torch_internals import input_metadata_of
from shoal._support.trees import checksum
from shoal._support.worker_env import worker_env
from shoal.check import digests
from shoal.check.across_sizes import HELD_POLICIES
from shoal.check.resize_worker import ResizeWorker
from shoal.check.trace import Row, TraceWriter, read_trace
from shoal.check.variables.deep_search import DeepSearch
from shoal.fleet import fleet as fleet_module
from shoal.fleet.batch_loop import BatchLoop
from shoal.fleet.batches.source import BatchSource
from shoal.fleet.checks.hold_option import can_split_batch, has_own_data, name_hold_option
from shoal.fleet.default_group.registration import list_early_reads
from shoal.fleet.fleet import Fleet
from shoal.fleet.overrides.run_overrides import StopAtStep
from shoal.fleet.overrides.scheduler_length import find_decay_steps
from shoal.fleet.script.caller import list_frames
from shoal.fleet.session import Lifecycle, WorkerSession
from shoal.fleet.step.attempt import CommittedStep
from shoal.fleet.step.device import walk_graph
from shoal.fleet.training_step import TrainingStep

_WAIT_SECONDS = 600.0
# A joiner connects while the others train, so the survivor pauses before these steps.
_JOIN_PAUSES_SECONDS = (0.25, 0.25, 0.25, 0.25, 1.0, 2.0, 4.0, 8.0)
_TRACING = Patch(
    "shoal's step API and its watch over the script's variables, and on a GPU torch's choice of algorithms",
    active="In the workers of `shoal check`",
    purpose="Records each step, makes it repeatable, and searches all of the script's objects.",
)


class FleetTracer:
    """Traces the first fleet that trains in this process, through the step API that all loops use."""

    def __init__(self, trace: TraceWriter) -> None:
        self._trace = trace
        self._instructions = trace.instructions
        self._replica_size = worker_env.replica_size
        self._survivor = trace.instructions.survivor
        self._joiner = trace.instructions.joiner
        self._fleet: Fleet | None = None
        self._schedulers: list[Any] = []
        self._pauses = iter(_JOIN_PAUSES_SECONDS)
        # What this worker saw of the open step. It is written only if the step is committed.
        self._attempt: Row = {}
        self._has_just_committed = False
        self._statistics_at_epoch_end: Row = {}
        self._generators_at_batch = 0
        self._repeats: set[str] = set()
        self._due_stop: Callable[[], None] | None = None

    def install(self) -> None:
        begin_step = Fleet.begin_step
        waiting_for_quorum = WorkerSession.waiting_for_quorum
        micro_batches: Any = TrainingStep.micro_batches

        def traced_step(fleet: Fleet, source: BatchSource) -> TrainingStep | None:
            if self._fleet is None:
                self._attach(fleet, source)
            if self._trace.is_training_over() or (fleet is self._fleet and self._has_ended_loop):
                if begin_step(fleet, source) is None:
                    return None
                self._trace.end_process("The script's later training loops were not checked.")
            if fleet is not self._fleet:
                return begin_step(fleet, source)
            self._attempt = {}
            self._await_joiner(fleet._session)
            if (step := begin_step(fleet, source)) is not None:
                self._open(fleet)
            return step

        def traced_wait(session: WorkerSession, *arguments: Any, **options: Any) -> Any:
            if session.membership is None:
                self._await_survivor(session)
            return waiting_for_quorum(session, *arguments, **options)

        def traced_batches(step: TrainingStep) -> Iterator[Any]:
            for batch in micro_batches.fget(step):
                if self._attempt and self._fleet and step._session is self._fleet._session:
                    start, stop = step._plan.micro_batches[step._fetched - 1]
                    self._attempt["samples"][f"{start}:{stop}"] = digests.digest_batch(batch)
                    self._attempt.setdefault("draws_from", torch.initial_seed())
                    self._generators_at_batch = _digest_generators(step._session.device)
                yield batch

        _TRACING.set(fleet_module, "ScriptVariables", DeepSearch)
        _TRACING.set(Fleet, "begin_step", traced_step)
        _TRACING.set(WorkerSession, "waiting_for_quorum", traced_wait)
        _TRACING.set(TrainingStep, "micro_batches", property(traced_batches))

    @property
    def _has_ended_loop(self) -> bool:
        """Whether the script trains on although this scenario has stopped it."""
        assert self._fleet is not None
        finish = self._instructions.finish_step
        session = self._fleet._session
        is_stopping = session.length.stop_requested or self._fleet.stopped
        return finish is not None and session.executor.progress.step >= finish and not is_stopping

    def _attach(self, fleet: Fleet, source: BatchSource) -> None:
        self._fleet = fleet
        session = fleet._session
        self._trace.has_started = True
        self._trace.is_training_over = lambda: session.member.lifecycle is Lifecycle.FINISHED
        session.steps.on_commit.append(self._commit)
        if self._instructions.is_resize:
            ResizeWorker(self._trace, session, self._replica_size).install()
        for what, place in list_early_reads(source.reader.settings):
            self._trace.write("early_read", what=what, place=place)
        if session.device.type == "cuda":
            os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
            torch.use_deterministic_algorithms(True, warn_only=True)
            torch.backends.cudnn.benchmark = False
        batching = source.batching
        settings = source.reader.settings
        rule = fleet._rounds.rule if fleet._rounds else None
        if batching.policy.name in HELD_POLICIES and not self._instructions.is_resize:
            session.steps.on_backward.append(self._note_loss)
        if batching.policy.name == "constant" and not self._instructions.is_resize:
            fleet._held_batch.is_enabled = True
            _TRACING.set(fleet._held_batch, "warn", self._record_repeat)
        global_batch = batching.policy.global_batch(batching.local_batch, 2 * self._replica_size)
        self._trace.write(
            "setup",
            micro_batch=batching.micro_batch,
            global_batch=global_batch,
            hold_option=name_hold_option(session, source, global_batch),
            can_split=can_split_batch(session, source),
            local_batch=batching.local_batch,
            batch_policy=batching.policy.name,
            replica_size=self._replica_size,
            accumulates=batching.policy.global_batch(batching.local_batch, self._replica_size)
            > batching.micro_batch * self._replica_size,
            epoch_samples=source.length,
            limit_steps=source.limit_steps,
            max_epochs=session.length.max_epochs,
            max_steps=session.length.max_steps,
            max_samples=session.length.max_samples,
            schedule_samples=getattr(session.length.schedule, "total_samples", None),
            sync_rule=rule and type(rule).__name__,
            sync_every=getattr(rule, "sync_every", None),
            follows_start_size=torch.distributed.is_initialized()
            or _has_prepared_scheduler(session),
            has_fixed_order=settings.replayable
            and settings.worker_data == "same"
            and "shards='fixed'" not in session.worker_state.settings["sync"],
            batch_norm=session.settings["batch_norm"],
            is_stream=settings.is_stream,
            has_own_data=has_own_data(source),
            # Unlike an adapter, fleet.batches and fleet.steps take their position from the run alone.
            has_adapter=not any(
                frame.f_code is BatchLoop.iterate.__code__ for frame in list_frames()
            ),
            given_seed=session.worker_state.given_seed,
            script_seed=torch.initial_seed(),
        )
        if total := self._instructions.total_samples:
            session.length.fix_schedule_length(total)

    def _stop_if_due(self, *_: object) -> None:
        if self._due_stop is not None:
            self._due_stop()

    def _record_repeat(self, action: str, consequence: str) -> None:
        """Keep all that a repeated loop body does. A real run warns only about the first."""
        if action not in self._repeats and self._fleet is not None:
            self._repeats.add(action)
            step = self._fleet._session.progress.step + 1
            self._trace.write("repeat", step=step, action=action, consequence=consequence)

    def _note_loss(self, loss: torch.Tensor) -> None:
        """Note what makes this forward pass depend on how the batch is divided."""
        if self._fleet is None or not self._attempt:
            return
        executor = self._fleet._session.executor
        dtypes = {each.dtype for node in walk_graph(loss) for each in input_metadata_of(node)}
        is_normalizing = any(layer.training for layer in executor.norm.layers)
        found = {
            "has_draws": _digest_generators(self._fleet._session.device)
            != self._generators_at_batch,
            "has_low_precision": bool(dtypes & {torch.float16, torch.bfloat16}),
            "has_local_norm": is_normalizing and not executor.synchronizes_norm,
        }
        self._attempt |= {key: True for key, is_found in found.items() if is_found}

    def _await_survivor(self, session: WorkerSession) -> None:
        """Keep the joiner from joining before the planned step."""
        join = self._instructions.join_step
        if join is not None and self._trace.worker == self._joiner:
            self._await_row(session, self._survivor, {"waiting", "exit"})
            self._trace.write("joining")

    def _await_joiner(self, session: WorkerSession) -> None:
        """Slow down until the new worker has joined, since the check's few steps end sooner."""
        join = self._instructions.join_step
        is_due = join is not None and session.executor.progress.step + 1 >= join
        # The survivor must get past the kill, or the replacement is never started.
        is_due = is_due and session.executor.progress.step >= (self._instructions.kill_step or 0)
        if is_due and self._trace.worker == self._survivor and not self._kills_at_join(session):
            self._trace.write("waiting")
            if not self._await_row(session, self._joiner, {"joining", "exit"}) & {
                "step",
                "exit",
            }:
                with session.recorder.busy():
                    time.sleep(next(self._pauses, 0.0))

    def _kills_at_join(self, session: WorkerSession) -> bool:
        """Workers that need a rank 0 take no step between its kill and the join."""
        has_both = self._instructions.kill_step and self._instructions.join_step
        return bool(has_both) and session.world.needs_rank_zero

    def _await_row(self, session: WorkerSession, worker: str, wanted: set[str]) -> set[str]:
        """Wait until a worker has written a row of a wanted kind, and return all its kinds."""
        deadline = time.monotonic() + _WAIT_SECONDS
        with session.recorder.busy():
            while True:
                kinds = {row["kind"] for row in read_trace(self._trace.directory, worker)}
                if kinds & wanted or time.monotonic() > deadline:
                    return kinds
                time.sleep(0.02)

    def _open(self, fleet: Fleet) -> None:
        session = fleet._session
        self._stop_if_due()
        kill = self._instructions.kill_step
        if self._kills_at_join(session):
            kill = self._instructions.join_step
            if self._trace.worker == self._survivor and session.progress.step + 1 == kill:
                self._trace.write("waiting")
        if kill and self._trace.worker == "w0" and session.executor.progress.step + 1 >= kill:
            os.kill(os.getpid(), signal.SIGKILL)
        with fleet.long_operation():
            self._attempt = {
                "epoch": fleet.epoch,
                "samples": {},
                "is_first_or_retry": not self._has_just_committed,
                "schedulers": self._read_schedulers(session),
            }
            self._has_just_committed = False
            if earlier := self._statistics_at_epoch_end:
                now = digests.sketch_statistics(session.executor.model)
                self._attempt["has_edited_statistics"] = now != earlier
            if fleet._rounds is None and not self._instructions.is_resize:
                names = self._instructions.variables
                self._attempt |= {
                    "state": digests.sketch_state(session),
                    "rank_state": digests.sketch_rank_state(session),
                    "variables": digests.sketch_variables(fleet._variables, names),
                }

    def _read_schedulers(self, session: WorkerSession) -> dict[str, list[int]]:
        """Return the position and length of each scheduler that has an end."""
        if session.steps.last is None:
            session.executor.rates.finder.search()
            self._schedulers = session.executor.rates.finder.list_all()
        return {
            type(scheduler).__name__: [scheduler.last_epoch, length]
            for scheduler in self._schedulers
            if hasattr(scheduler, "last_epoch") and (length := find_decay_steps(scheduler))
        }

    def _commit(self, step: CommittedStep) -> None:
        assert self._fleet is not None
        session = self._fleet._session
        number = session.executor.progress.step
        attempt, self._attempt = self._attempt, {}
        self._has_just_committed = True
        if attempt.get("state"):
            buffers = digests.sketch_buffers(session.executor.model)
            attempt["changed_buffers"] = [
                name for name, now in buffers.items() if attempt["state"].get(name) != now
            ]
        if (collectives := session.executor.collectives) is not None:
            attempt["has_collectives"] = collectives.calls > 0
        ends_epoch = step.plan.ends_epoch or not session.progress.offset
        model = session.executor.model
        self._statistics_at_epoch_end = digests.sketch_statistics(model) if ends_epoch else {}
        rates = [step.lr, *session.executor.rates.unscaled()[1:]]
        attempt |= {
            "workers": self._fleet.workers // self._replica_size,
            # Under no_sync(), one commit covers several steps, and has their mean loss.
            "first_step": number - len(step.deferred),
            "has_ddp_batches": step.plan.has_ddp_batches,
            "ends_epoch": ends_epoch,
            "is_accumulated": step.is_accumulated,
            "rank": self._fleet.rank,
            "shard": self._fleet.rank % self._replica_size,
        }
        self._trace.write("step", step=number, loss=step.loss, lr=rates, **attempt)
        if self._instructions.is_survey and number == 1 and session.epochs.source is not None:
            data = session.epochs.source.reader.settings
            with self._fleet.long_operation():
                if not data.is_stream and digests.has_own_randomness(
                    data.dataset, data.num_workers, data.worker_init_fn
                ):
                    self._trace.write("own_randomness")
        leave = None if self._instructions.is_resize else self._instructions.leave_step
        if leave is not None and number >= leave and self._fleet.rank >= self._replica_size:
            session.world.request_leave()
        if number == self._instructions.evaluation_stop_step:
            self._due_stop = functools.partial(StopAtStep(session, number), step)
            _TRACING.track(register_module_forward_pre_hook(self._stop_if_due).remove)
        finish = self._instructions.finish_step
        if finish is not None and number >= finish:
            self._trace.write("cut_short")
            self._fleet.stop()


def _digest_generators(device: torch.device) -> int:
    states = [torch.get_rng_state(), np.random.get_state(legacy=True), random.getstate()]
    return checksum(
        [*states, torch.cuda.get_rng_state(device)] if device.type == "cuda" else states
    )


def _has_prepared_scheduler(session: WorkerSession) -> bool:
    """Accelerate steps such a scheduler once for each worker that the run started with."""
    script = session.executor.rates.script
    objects = script.reach(script.list_values(), 2)
    return any(
        is_instance(each, "accelerate.scheduler", "AcceleratedScheduler") for each in objects
    )
