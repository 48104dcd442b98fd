"""A trainer's place in the run: its fleet, its data and its state.

Under ``--adapt`` the global batch is *held*, unless the user has chosen a batch or a rule. The framework
then sees the DDP run of the starting workers at any size.
"""

from __future__ import annotations

import copy
import logging
import math
import sys
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import asdict, replace
from typing import Any, Protocol

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from shoal._support.torch_internals import inner_schedulers_of
from shoal._support.worker_env import worker_env
from shoal.data.loaders import parse_loader
from shoal.distributed.control.overrides import RunOverrides, is_under_torchrun, parse_sync
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.errors import UsageError
from shoal.fleet.adapter_interface import AdapterInterface
from shoal.fleet.batches.growth import BatchGrowth
from shoal.fleet.evaluation.trackers import to_scalars
from shoal.fleet.fleet import Fleet
from shoal.fleet.init import init
from shoal.fleet.overrides.scheduler_length import ScheduleLengthCheck
from shoal.fleet.script.advice import advise
from shoal.fleet.sequence import FinishedWorld
from shoal.fleet.state.packing import pack, unpack
from shoal.fleet.state.parts import Origin, Stateful, save_parts
from shoal.fleet.step.batch_policy import (
    Constant,
    Growing,
    Split,
    batch_policy,
    find_imposed_policy,
)
from shoal.fleet.step.local import LocalStepExecutor
from shoal.fleet.training_step import TrainingStep
from shoal.frameworks.attributes import patching
from shoal.frameworks.output_directory import identify_command
from shoal.frameworks.start import count_start_workers, may_join_a_run, read_start_rank
from shoal.integrations.shared.batch_counter import BatchCounter, EpochPosition
from shoal.integrations.shared.batch_modes import BatchMode, choose_mode, is_per_worker
from shoal.integrations.shared.framework_files import FrameworkFiles
from shoal.integrations.shared.loaders import fit_batch_size, read_batch_size
from shoal.integrations.shared.manual_updates import ManualUpdates
from shoal.integrations.shared.models import check_unwrapped
from shoal.integrations.shared.rank_entries import Framework, RankEntries
from shoal.integrations.shared.rank_generators import RankGenerators
from shoal.integrations.shared.rank_samplers import SAMPLERS
from shoal.integrations.shared.refusals import refuse
from shoal.integrations.shared.sample_order import (
    FrameworkOrder,
    SampleOrder,
    can_split,
    undo_batching,
)
from shoal.integrations.shared.script_state.attributes import is_from_framework
from shoal.integrations.shared.script_state.ranks import RankAttributes, Script
from shoal.integrations.shared.workers import Workers
from shoal.sync import AllReduce

_log = logging.getLogger(__name__)

_PART_NAME = "trainer"


class FrameworkState(Stateful, Framework, Protocol):
    """A trainer's state, apart from the model, the optimizers and the schedulers.

    ``state_dict`` runs none of the script's hooks, so it works at any time.
    """

    def save_checkpoint(self) -> Any:
        """Run the script's save hooks, and return what they saved as a state, or None."""
        ...

    def load_checkpoint(self, saved: Any) -> None:
        """Run the script's load hooks as the framework's own resume does."""
        ...

    def as_primary(self) -> AbstractContextManager[object]:
        """Make the framework report rank 0, since hooks often save only there."""
        ...

    def carried_objects(self) -> Iterable[object]:
        """Return the script's objects whose ``state_dict`` this state holds."""
        ...

    def read_hook_results(self, save: Callable[[], Any]) -> Any:
        """Return the values that the script's own hooks store. ``save`` gives :meth:`save_checkpoint`."""
        ...


class TrainerRun:
    """Connect one framework trainer to a fleet: :meth:`open`, :meth:`join`, then :meth:`epochs`.

    Args:
        limit_batches: the most that one worker trains in an epoch. A float is a fraction.
        splits_held_batch: whether to split it if the loader allows that, instead of sharing DDP's batches.

    Attributes:
        counter: the epoch's length, and the position in it.
        interface: what the adapter may use of the fleet besides its public methods, after :meth:`open`.
        order: the run's, or None if shoal shuffles the samples itself.
        framework_trainer: the object that a study asks to validate, if there is one.
        extra_steps: the framework's step count minus the fleet's. A batch may have any number of updates.
        updates: set if the script's optimizers run outside the fleet's step.
        has_started: whether the start hooks have run. No framework calls a save hook before them.
        is_replaying: whether the running hooks are past in the run, so that their effect is undone.
        attributes: carries what training changes in the script's objects, under ``--adapt``.
        keeps_ranks_whole: whether a held step must not divide the batches of one rank between workers,
            because the script updates something after each of them. Set it before :meth:`open`.
        zeroed: the positions of the parameters that have a gradient of zeros between steps.
    """

    differs_by_worker = True  # A trainer's state has timings and local metrics.
    runs_hooks = True

    def __init__(
        self,
        loader: DataLoader[Any],
        accumulation: int,
        options: Mapping[str, Any],
        *,
        limit_batches: float = 1.0,
        framework_order: FrameworkOrder | None = None,
        splits_held_batch: bool = False,
    ) -> None:
        self._policy = batch_policy(
            options.get("batch_policy", "proportional"), options.get("scaling")
        )
        self.overrides = RunOverrides.from_environment()
        self.framework_trainer: Any = None
        self._policy = find_imposed_policy(self.overrides) or self._policy
        is_loader = isinstance(loader, DataLoader)
        script_batch = read_batch_size(loader) * accumulation if is_loader else 1
        self._fit_loader(loader)
        refuse(
            {
                f"training a framework on this {type(loader).__name__}": (
                    not is_loader,
                    "Use a DataLoader.",
                ),
                f"batch_policy={self._policy.name!r} for batches of unknown size": (
                    is_loader and loader.batch_sampler is None and not is_per_worker(self._policy),
                    "Use one DataLoader that has a batch_size, or omit batch_policy.",
                ),
                "schedule= or scheduler= in an adapter": (
                    {"schedule", "scheduler"} & options.keys(),
                    "Use the framework's scheduler.",
                ),
                "adapters under torchrun": (
                    is_under_torchrun() and "world" not in options,
                    "Start the script with `shoal run`.",
                ),
            }
        )
        self._options = options
        self._given_accumulation = accumulation
        self._is_held = holds_batch(options)
        self.order = self._choose_order(framework_order)
        self._rank_generators = RankGenerators()
        if self._is_held and framework_order is not None:
            self._rank_generators = framework_order.generators
            self._rank_generators.start(count_start_workers(), framework_order.loaded_states)
        batch_size = read_batch_size(loader)
        self._arrange(loader, framework_order)
        if self._is_held and not isinstance(self._policy, Split):
            kind = Split if splits_held_batch and can_split(self.loader) else Constant
            self._policy = kind(batch_size * accumulation * count_start_workers())
            self._options = {**options, "batch_policy": self._policy}
        mode = self._create_mode(batch_size)
        mode.check(count_start_workers())
        self.counter = BatchCounter(
            mode,
            self.loader,
            count_start_workers(),
            limit=limit_batches,
            script_batch=script_batch,
            count_workers=lambda: self.fleet.workers,
        )
        self._first_position = EpochPosition()
        self._first_step = 0
        self.extra_steps = 0
        self.updates: ManualUpdates | None = None
        self.has_started = False
        self.keeps_ranks_whole = False
        self.zeroed: set[int] = set()
        self._fleet_batches: int | None = None  # before the open step; see _note_fleet_batches
        self._received: Any = None
        self._saves_as_primary = True
        self._has_evaluated = False
        self._noted: set[str] = set()
        self._has_asked_to_stop = False
        self._evaluating_primary = ""
        self.is_replaying = False

    @property
    def mode(self) -> BatchMode:
        return self.counter.mode

    @property
    def position(self) -> EpochPosition:
        return self.counter.position

    def _create_mode(self, batch_size: int, growth: BatchGrowth | None = None) -> BatchMode:
        kind = choose_mode(self._policy, is_held=self._is_held)
        return kind(self._policy, batch_size, self._given_accumulation, growth)

    def _choose_order(self, framework_order: FrameworkOrder | None) -> SampleOrder | None:
        """Return the order of a new run. One that is stored arrives with the run's state."""
        if framework_order is None or framework_order.seed is None:
            return None
        seed = self._options.get("seed") if self.overrides.seed is None else self.overrides.seed
        if self._is_held:
            return SampleOrder(
                framework_order.seed if seed is None else seed, count_start_workers()
            )
        # A sync rule may cut shoal's permutation into fixed shards, and reads lost samples again.
        keeps_own_order = seed is not None or _has_sync_rule(self._options)
        if keeps_own_order and not self.overrides.adapt:
            return None
        return SampleOrder(framework_order.seed if seed is None else seed)

    def _arrange(self, loader: DataLoader[Any], framework_order: FrameworkOrder | None) -> None:
        """Set :attr:`loader` to one that reads the framework's ``loader`` in the run's order."""
        self._given_loader = loader
        self._framework_order = framework_order
        self._arranged_order = self.order
        self.loader = loader
        if framework_order is not None and self.order is not None:
            self.loader = framework_order.arrange(self.order, self._given_accumulation)

    def _fit_loader(self, loader: DataLoader[Any]) -> None:
        if isinstance(self._policy, Growing):
            fit_batch_size(loader, self._policy.batches[0])
        elif self.overrides.global_batch is not None:
            fit_batch_size(loader, self.overrides.global_batch)

    @property
    def manual_update_conflict(self) -> str:
        """Name the setting that needs the fleet to make the updates, if there is one."""
        options, mode = self._options, self.mode
        conflicts = {
            "a sync rule": _has_sync_rule(options),
            "--replica-size": worker_env.is_sharded_run,
            "a scaling rule": options.get("scaling") is not None,
            "deterministic=True": options.get("deterministic"),
            "a batch_policy that accumulates": not mode.has_worker_per_rank
            and mode.accumulation > 1,
            "a study's learning rate": self.overrides.lr_factor or self.overrides.schedule,
        }
        return next((name for name, is_used in conflicts.items() if is_used), "")

    def open(
        self,
        trainer: FrameworkState,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: Iterable[Any],
        *,
        is_manual: bool = False,
        scaler: Any = None,
        repeats_epoch_end: bool = False,
        paces_schedulers: bool = True,
        moves_batches: bool = True,
        script: Script | None = None,
        **defaults: Any,
    ) -> None:
        """Create the fleet. ``defaults`` are arguments of ``shoal.init`` that the options override.

        Args:
            is_manual: whether the script's optimizers, and its loss ``scaler``, make the updates.
            scaler: the framework's. Unless ``is_manual``, the fleet scales the loss by its state.
            repeats_epoch_end: whether the loop is the script's, so that a resume runs all the code after
                an epoch's batches again.
            paces_schedulers: whether the adapter decides how often the ``schedulers`` step.
            moves_batches: False if the framework or the script moves them to the device.
            script: has the objects whose attributes travel under ``--adapt``.
        """
        check_unwrapped(model)
        self._trainer = trainer
        self._scalers = [] if scaler is None else [scaler]
        self._parameters = list(model.parameters())
        self._schedulers = list(schedulers)
        self._moves_batches = moves_batches
        optimizer = optimizers[0]
        if is_manual:
            conflict = self.manual_update_conflict
            name = f"{conflict} with several optimizers, or with one that needs a closure"
            refuse({name: (conflict, "Remove it, or use one ordinary optimizer.")})
            self.updates = ManualUpdates(model, optimizers, scaler)
            optimizer = self.updates.fleet_optimizer
        if is_manual or (scaler is not None and not scaler.is_enabled()):
            scaler = None
        defaults["precision"] = "fp32" if scaler is None else "fp16"
        self.fleet = init(model, optimizer, scheduler="manual", **{**defaults, **self._options})
        self.interface = AdapterInterface(self.fleet)
        with self._closing_on_error():
            if scaler is not None:
                self.interface.session.executor.keep_loss_scale_in(scaler)
            if not repeats_epoch_end:
                self.interface.session.epochs.leave_body_to_trainer()
                self.interface.session.complete_bodies()
            self.interface.postpone_join()
            if self.overrides.adapt and not (worker_env.is_sharded_run or self.overrides.is_trial):
                self.interface.session.worker_state.base.declare()
            self.interface.session.steps.on_ranks_used.append(self._note_fleet_batches)
            self.workers = Workers(self.fleet, optimizers, self._schedulers)
            may_continue = may_join_a_run() or bool(self._options.get("resume"))
            self.files = FrameworkFiles(
                self.fleet, self.interface.session, may_continue=may_continue
            )
            if self.updates is not None:
                self.updates.attach(self.interface.session)
            self._open_source()
            self._policy = self.source.batching.policy  # A run keeps the advice that it began with.
            growth = self.interface.session.length.growth
            self.counter.mode = self._create_mode(self.mode.batch_size, growth)
            self._adapt_length_check(self._schedulers if paces_schedulers else [])
            self.attributes = RankAttributes(self.interface.session, self.workers, self.counter)
            self.rank_entries = RankEntries(
                self, trainer, self.interface.session, self.workers.isolating
            )
            self.fleet.register(_PART_NAME, self)
            # A study's trial has no launcher, and no other worker ever continues it.
            may_be_continued = worker_env.is_launched or not self.overrides.is_trial
            if script is not None and self.overrides.adapt and may_be_continued:
                self.attributes.attach(script)
                self.interface.checkpoint_after_stopped_epoch()
            self.rank_entries.attach()
            for index, scheduler in enumerate(self._schedulers):
                self.fleet.register(f"trainer.scheduler.{index}", scheduler)

    def _adapt_length_check(self, paced: Sequence[Any]) -> None:
        self.interface.session.executor.rates.pace = None  # The adapter moves its schedulers.
        for check in self.interface.session.steps.on_commit:
            if isinstance(check, ScheduleLengthCheck):
                check.is_measurable = lambda one: one not in paced or self._has_steady_pace
                check.advice = "Plan it for the run's steps, and let the framework step it."

    @property
    def _has_steady_pace(self) -> bool:
        """Whether every step advances the schedulers equally, and in line with the run's progress.

        With 3 of 4 planned workers, only 3 steps in 4 do. A sync rule also repeats a lost worker's samples.
        """
        if not self.mode.has_steady_schedule:
            return False
        # The check measures the pace between two steps. No samples are repeated in the first two.
        is_exact = self.workers.step_together or self.fleet.step_count <= self._first_step + 2
        return is_exact and self.counter.step_batches == self.counter.reference_batches

    def use_loader(
        self, loader: DataLoader[Any], framework_order: FrameworkOrder | None = None
    ) -> None:
        """Train on another loader from now on."""
        self._fit_loader(loader)
        self._arrange(loader, framework_order)
        self._open_source()

    def use_order(self, order: SampleOrder | None) -> None:
        """Continue in the order of a stored run or checkpoint."""
        self.order = order
        if order != self._arranged_order:
            self.use_loader(self._given_loader, self._framework_order)

    def _open_source(self) -> None:
        counter, mode, session = self.counter, self.mode, self.interface.session
        counter.use_loader(self.loader)
        self.source = self.fleet.source(
            undo_batching(self.loader) if mode.is_split else self.loader,
            local_batch=mode.local_batch,
            limit_steps=counter.limit_steps,
            to_device=self._moves_batches,
        )
        has_statistics = bool(session.executor.norm.size)
        if mode.shares_rank_batches and (self.keeps_ranks_whole or has_statistics):
            self.source.batching = replace(self.source.batching, ddp_ranks=counter.planned_workers)
        if (growth := session.length.growth) is not None:
            growth.local_batch = counter.script_batch
            if counter.limit_steps is not None:
                self.source.limit_samples = int(counter.limit_batches) * mode.batch_size

    def start_at(
        self, step: int, epoch: int, batches: int = 0, *, is_validation_pending: bool = False
    ) -> None:
        """Continue from a framework's own counters. The state of a run in progress still wins.

        Args:
            batches: those that all workers have trained in ``epoch``.
        """
        progress, reader = self.interface.progress, self.source.reader
        batches = int(min(batches, self.counter.epoch_batches))
        is_whole = batches == self.counter.epoch_batches
        steps = math.ceil(batches / self.counter.reference_batches)
        if batches:
            self.counter.position = EpochPosition(epoch, steps, batches, is_validation_pending)
        elif epoch:
            whole = 0 if self.counter.epoch_batches == math.inf else int(self.counter.epoch_batches)
            self.counter.position = EpochPosition(epoch - 1, batches=whole)
        self._first_position = copy.copy(self.position)
        self._first_step = step
        self.interface.session.length.start_at(step=step)
        self.files.start_at(step)
        length = self.source.length or 0
        progress.samples = reader.size
        progress.step = step
        progress.epoch_start_step = step if is_whole else step - steps
        progress.completed_epochs = epoch
        progress.cursor = (epoch + is_whole) * length
        progress.skipped = (epoch + is_whole) * (reader.size - length)
        if batches and not is_whole:
            boundaries = reader.boundaries
            progress.cursor += boundaries[batches] if boundaries else batches * self.mode.batch_size
            if self._was_shuffled_by_releases and read_start_rank() == 0:
                _log.warning(
                    "The checkpoint is from the middle of epoch %d. If shoal 0.6 or earlier wrote it, "
                    "the rest of that epoch has another order, so some samples repeat and others are "
                    "missed. To keep that order, give the adapter the run's seed as seed=.",
                    epoch,
                )
            elif reader.settings.shuffle and read_start_rank() == 0:
                _log.warning(
                    "The checkpoint is from the middle of epoch %d. Unless shoal wrote it, the rest of "
                    "that epoch has another random order, so some samples repeat and others are missed.",
                    epoch,
                )

    @property
    def _was_shuffled_by_releases(self) -> bool:
        """Whether this script had shoal's order up to 0.6, and now has the framework's."""
        has_new_order = self.order is not None and not self.overrides.adapt
        return has_new_order and parse_loader(self._given_loader).shuffle

    def join(self, *, resume_option: str | None = None, missing_checkpoint: object = None) -> None:
        """Join the fleet and load its state.

        Args:
            resume_option: names the framework's, if it is set.
            missing_checkpoint: one that the script asked for and this worker could not read.
        """
        with self._closing_on_error():
            is_primary = self.fleet.is_primary  # The first use joins.
            self.use_order(self.order)
            if missing_checkpoint and not self.interface.progress.step:
                raise UsageError(
                    f"There is no complete checkpoint at {missing_checkpoint}, and the run has no state "
                    "of its own to continue from. Pass the path of an existing checkpoint."
                )
            if (
                self.is_at_start
                and self.interface.progress.offset
                and not self.workers.step_together
            ):
                raise UsageError(
                    "Under a sync rule a run cannot start in the middle of an epoch. Pass a checkpoint "
                    "from an epoch's end, or continue the run with `shoal run --resume`."
                )
        if self.mode.is_held:  # Only the join has given a later worker the run's planned size.
            self.interface.session.executor.loss_scale_ranks = self.counter.planned_workers
        if self.mode.shares_rank_batches and is_primary and self.is_at_start:
            self._note_held_batch()
        if resume_option and is_primary and self.fleet.step_count != self._first_step:
            _log.warning(
                "Ignored %s. The run continues from step %d.", resume_option, self.fleet.step_count
            )

    def _note_held_batch(self) -> None:
        samples = self.counter.reference_batches * self.mode.batch_size
        unit = " batches" if self.loader.batch_sampler is None else ""
        text = (
            f"The global batch stays {samples}{unit} at every size, as under "
            f"torchrun with a world size of {self.counter.planned_workers}."
        )
        if self._rank_generators.has_assumed_seeds:
            text += " If the script seeds by rank, the ranks without a worker may get other seeds than there."
        self.interface.session.recorder.event({"kind": "note", "text": text})

    def note_first_evaluation(self, difference: str | None) -> None:
        """Call it after each evaluation. If its figures can differ from torchrun's, say once how."""
        is_first, self._has_evaluated = not self._has_evaluated, True
        has_ranks = self.mode.is_held and self.counter.planned_workers > 1
        if is_first and difference and has_ranks and self.fleet.is_primary:
            text = (
                "An evaluation gives the figures of one process, at every size. They can differ from "
                f"torchrun's, {difference}."
            )
            self.interface.session.recorder.event({"kind": "note", "text": text})

    def replan(self, create_schedulers: Callable[[], Iterable[Any]]) -> None:
        """Give the schedulers the lengths that follow from ``planned_workers``, after it has changed.

        Numbers have arrived with a scheduler's state. Only functions hold this worker's own plan.
        """
        with self.workers.keeping_rates():
            pairs = list(zip(self._schedulers, create_schedulers(), strict=True))
        for own, planned in pairs:
            if hasattr(own, "lr_lambdas"):
                own.lr_lambdas = planned.lr_lambdas
            pairs += zip(*(inner_schedulers_of(s) for s in (own, planned)), strict=True)

    @contextmanager
    def _closing_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.fleet.close()
            raise

    def epochs(self, total: int | None, max_steps: int | None) -> Generator[bool]:
        """Yield whether each epoch was already under way. At the end, take the primary's state."""
        fleet = self.fleet
        if max_steps is not None and fleet.step_count >= max_steps:
            fleet.stop()
        self.files.begin()
        try:
            for epoch in fleet.epochs(total, max_steps=max_steps):
                is_under_way = epoch == self.position.epoch
                # The run may stop after the last hook of an epoch, and then no further one begins.
                is_stopping = self.position.has_ended and self.interface.session.length.wants_stop
                if not (is_under_way or is_stopping):
                    self.counter.position = EpochPosition(epoch)
                elif fleet.epoch == epoch and not is_stopping:
                    self.position.has_ended = False  # A resume with a higher limit trains the rest.
                self._rank_generators.epoch = epoch
                yield is_under_way
        finally:
            if not sys.is_finalizing():
                self.files.end()
                SAMPLERS.undo()
        self._rank_generators.end()
        self.workers.follow()
        self.attributes.end()
        # Only the primary knows which checkpoint files exist. Under a sync rule the hooks' state differs.
        if self.workers.can_gather:
            with patching(self, has_started=self.has_started and not self.workers.step_together):
                state = self.workers.receive_from_primary(self.state_dict)
            if state is not None:
                self.load_state_dict(state)

    def start(self) -> None:
        """Note that the start hooks have run, so that the script's objects now hold the run's state."""
        if not self.has_started:  # A start hook may have added a callback or a hook.
            self.rank_entries.attach()
        self.has_started = True
        self._received = None

    def fill_gradients(self) -> None:
        """Follow ``zero_grad(set_to_none=False)``: a parameter that had a gradient keeps one of zeros."""
        for index, parameter in enumerate(self._parameters):
            if parameter.grad is not None:
                self.zeroed.add(index)
            elif index in self.zeroed and parameter.requires_grad:
                parameter.grad = torch.zeros_like(parameter)

    def limit_steps(self, max_steps: int) -> None:
        """End the run when the framework has counted this many steps."""
        self.interface.session.length.limit_steps(max(1, max_steps - self.extra_steps))

    def skip_on_all_workers(self, step: TrainingStep) -> None:
        """Skip a micro-batch. Unlike ``step.skip()`` it allows a sharded model, as no worker has a pass."""
        zero = torch.zeros((), device=self.interface.session.device, requires_grad=True)
        step.backward(zero, weight=0)

    def skip_rest_of_epoch(self, step: TrainingStep) -> None:
        """Discard ``step`` and end the epoch. Every worker that has a batch must call this."""
        if not self.workers.step_together:
            raise UsageError(
                "Under a sync rule an epoch cannot end early. Limit its batches in advance instead."
            )
        self.workers.gather(None, call="the hook that ends the epoch")
        self.interface.session.rollback.keep_changes()
        step.abort()
        progress = self.interface.progress
        if not progress.offset:  # At its first position an epoch would not end.
            progress.skipped += 1
        self.interface.session.length.end_epoch()

    def log_scores(self, scores: Mapping[str, Any]) -> None:
        """Record the numbers among a trainer's metrics, for a study and for the run's goal."""
        numbers = {}
        for key, value in scores.items():
            with suppress(UsageError):
                numbers |= to_scalars({key: value})
        if numbers and not self.interface.is_closed:
            self.fleet.log(numbers)

    @property
    def is_at_advised_end(self) -> bool:
        """Whether ``--advice`` ends the run here, so that a last validation has to check its goal."""
        return self.fleet.step_count == self.overrides.advised_end

    @property
    def is_at_start(self) -> bool:
        """Whether the run is where this worker's own script would have started it."""
        return self.position == self._first_position and self.fleet.step_count == self._first_step

    @property
    def is_passing_through(self) -> bool:
        """Whether others have finished this training. Its final state is then loaded by :meth:`open`."""
        return isinstance(self.interface.session.world, FinishedWorld)

    @property
    def is_at_epoch_start(self) -> bool:
        """Whether the epoch has at most one step so far."""
        return self.position.steps <= 1

    @property
    def is_epoch_end_due(self) -> bool:
        """Whether its hooks have yet to run. They never do if a stop preceded the epoch's first step."""
        position = self.position
        has_begun = position.steps or position.validated_batches
        return bool(has_begun or self.fleet.epoch > position.epoch) and not position.has_ended

    @property
    def ends_epoch_in_step(self) -> bool:
        """Whether the hooks of the epoch's end belong to the loop body of the step that has just committed.

        No checkpoint, join or leave then comes before them, and an idle worker gets their result.
        """
        is_over = self.fleet.epoch > self.position.epoch
        return (
            is_over and self.mode.shares_rank_batches and self.interface.session.has_equal_replicas
        )

    @contextmanager
    def ending_epoch(self) -> Iterator[None]:
        """Enclose the hooks of an epoch's end. A planned leave or stop waits for them."""
        session = self.interface.session
        with nullcontext() if session.steps.in_step else self._holding_changes():
            yield
            # After a stop inside the epoch, only an adapted run's checkpoint follows these hooks.
            self.position.has_ended = (
                self.fleet.epoch > self.position.epoch or self.attributes.is_attached
            )
            self.confirm_hooks()
            self.attributes.reach_boundary(is_between_epochs=True)

    @contextmanager
    def _holding_changes(self) -> Iterator[None]:
        self.interface.session.hold_changes()
        try:
            yield
        finally:
            self.interface.session.release_changes()

    @contextmanager
    def starting_epoch(self, *, is_under_way: bool) -> Iterator[None]:
        """Enclose the hooks of an epoch's start."""
        is_together = not is_under_way and self.attributes.is_attached
        with self._holding_changes() if is_together else nullcontext():
            with self.running_hooks(replay=is_under_way):
                yield
            self.attributes.reach_boundary(is_between_epochs=True)
        self.start()

    def confirm_hooks(self) -> None:
        """Call it on all workers. If rank 0 has died in the hooks so far, the next one finishes them now."""
        if self._finishes_hooks:
            with self.fleet.long_operation():
                self.workers.meet()

    @property
    def _finishes_hooks(self) -> bool:
        return self.attributes.is_attached and self.interface.session.has_equal_replicas

    def begin_evaluation(self) -> None:
        """Call this before the batches of an evaluation that every worker repeats."""
        self._evaluating_primary = self.interface.strategy.membership.names[0]
        self.attributes.begin_batches()

    def end_evaluation(self) -> bool:
        """Return whether those batches count. If rank 0 was lost, its successor needs them all as rank 0."""
        self.confirm_hooks()
        has_same_primary = self._evaluating_primary == self.interface.strategy.membership.names[0]
        is_kept = has_same_primary or not self._finishes_hooks
        if is_kept:
            self.attributes.keep_batches("evaluation")
        else:
            self.attributes.undo_batches()
        self.workers.follow()
        return is_kept

    @property
    def seeds_evaluations(self) -> bool:
        """Whether an evaluation that the workers may divide has the same random numbers at every size."""
        return self._finishes_hooks and self.counter.planned_workers > 1

    def note_once(self, subject: str, text: str) -> None:
        """Tell the user, unless the run has done so about this subject. Call it on all workers."""
        if subject not in self._noted and self.fleet.is_primary:
            self.interface.session.recorder.event({"kind": "note", "text": text})
        self._noted.add(subject)

    def note_partial_means(self) -> None:
        self.note_once(
            "partial means",
            f"The training means of epoch {self.position.epoch} lack some batches, whose worker was lost. "
            "So will those of any other epoch that loses one. The training itself has them all.",
        )

    def note_partial_gather(self) -> None:
        self.note_once(
            "partial gather",
            "At this size, a gather in the script covers other batches than at the first. A mean that it logs "
            f"from that can differ. To keep the size, pass --workers "
            f"{self.counter.planned_workers}:{self.counter.planned_workers}.",
        )

    def end_step(self, step: TrainingStep) -> None:
        """Call this at the end of a step's loop body."""
        session = self.interface.session
        if not step.is_committed:
            self.attributes.abort_step()
            # The next quorum may wait for a replacement, which could not finish a lost rank 0's hooks.
            if session.executor.summed_header is None and not session.member.is_alone:
                self.confirm_hooks()
            return
        if self.fleet.step_count == session.length.max_steps and not self.position.has_ended:
            self.confirm_hooks()  # The last checkpoint comes next.
        self.workers.follow_if_changed()
        if not self.position.has_ended:
            self.attributes.reach_boundary()

    @contextmanager
    def running_hooks(self, *, replay: bool) -> Iterator[None]:
        """Run start hooks. With ``replay`` the run is past them, so their effect on it is undone."""
        # All workers repeat them if the run starts from a framework's checkpoint inside an epoch.
        is_together = not replay or (bool(self.overrides.adapt) and self.is_at_start)
        with (
            self._undoing_hooks() if replay else nullcontext(),
            self.fleet.long_operation(),
            self.workers.sharing(is_together and self.workers.shares),
        ):
            yield

    def keeping_model(self, hooks: Iterable[Callable[..., Any]]) -> AbstractContextManager[None]:
        """Enclose the ``hooks`` of the training's start. If the run is past them, they change no weight.

        A script's own hook may initialize the weights, or put their average in place. The fleet itself
        undoes what the repeated start of an epoch does to them.
        """
        if self.is_at_start or all(map(is_from_framework, hooks)):
            return nullcontext()
        return self.interface.session.rollback.keeping_model()

    @contextmanager
    def _undoing_hooks(self) -> Iterator[None]:
        worker_state = self.interface.session.worker_state
        with (
            self.attributes.keeping(),
            self.workers.running_hook(),
            patching(self, is_replaying=True),
        ):
            saved = copy.deepcopy(self.state_dict())
            # The others are this state, the schedulers, and a step's gradients.
            shared = worker_state.parts.list_shared(Origin.SCRIPT)
            registered = copy_to_host(save_parts(p for p in shared if p.is_copied_each_step))
            yield
            self.load_state_dict(saved)
            worker_state.load_changed_parts(registered)

    def count_shares(self, step: TrainingStep) -> tuple[int, int]:
        """Return the batches that are averaged in ``step``, and the processes of an equal DDP step.

        A constant global batch equals one process with accumulation, whatever the number of workers.
        """
        if not self.workers.step_together:
            return len(step), 1
        shares = step.plan.counted_shares or step.plan.all_shares
        return sum(shares), self.mode.count_busy_processes(shares, self.fleet.workers)

    def weigh_next_batch(self, step: TrainingStep) -> float:
        """Return the weight of a mean loss. As under DDP, a step's short last pass counts as a full one."""
        fractions = step.plan.pass_fractions
        if step.backward_calls >= len(fractions):
            return self.mode.batch_size
        return fractions[step.backward_calls] * self.source.batching.pass_samples

    def has_extra_passes(self, step: TrainingStep) -> bool:
        """Whether a held batch makes this worker's hooks run more often than the script's accumulation."""
        return self.interface.held_batch.has_extra_passes(step, self._given_accumulation)

    def warn_about_hooks(self, hooks: Iterable[Callable[..., Any]], framework: str) -> None:
        """Name the first of these per-batch hooks that is not from the ``framework`` package."""
        for hook in hooks:
            package = str(getattr(hook, "__module__", framework)).partition(".")[0]
            if package not in (framework, "shoal"):
                self.interface.held_batch.warn_about_hook(hook)
                return

    def _note_fleet_batches(self) -> None:
        """Estimate the epoch's batches so far, where a worker's own steps do not tell them.

        Under a sync rule the workers may differ in speed, and they train a lost worker's samples again.
        """
        session = self.interface.session
        executor = session.executor
        is_countable = self.counter.epoch_batches < math.inf and not (
            self.counter.limit_steps or self.mode.growth
        )
        if not (isinstance(executor, LocalStepExecutor) and session.steps.in_step and is_countable):
            return
        offset = session.progress.offset
        boundaries = self.source.reader.boundaries
        synced = bisect_left(boundaries, offset) if boundaries else offset // self.mode.batch_size
        self._fleet_batches = synced + executor.clock.since // self.mode.batch_size

    def _follow_fleet(self, batches: int) -> int:
        """Return how far a step of nominally that many batches moves the position, which never goes back."""
        if self._fleet_batches is None:
            return batches
        if self.fleet.epoch > self.position.epoch or self.counter.batches_left <= batches:
            return int(self.counter.batches_left)
        return max(0, self._fleet_batches + batches - self.position.batches)

    def advance(self, batches: int) -> int:
        """Count one step over ``batches`` batches, and return the reference steps that it began."""
        return self.counter.advance(self._follow_fleet(batches))

    def preview_advance(self, batches: int) -> int:
        """Return what :meth:`advance` will return."""
        return self.counter.preview_advance(self._follow_fleet(batches))

    def count_limited_steps(self, reference_steps: int) -> int:
        """Return how far the last step advances a scheduler in a run with a step limit."""
        epochs = self.interface.session.length.max_epochs
        return self.counter.count_limited_steps(reference_steps, epochs)

    def state_dict(self) -> dict[str, Any]:
        return {
            "position": asdict(self.position),
            "planned_workers": self.counter.planned_workers,
            "order": None if self.order is None else asdict(self.order),
            "rank_generators": self._rank_generators.state_dict(),
            "extra_steps": self.extra_steps,
            "zeroed": sorted(self.zeroed),
            "has_evaluated": self._has_evaluated,
            "noted": sorted(self._noted),
            "stop": self._describe_stop(),
            "moment": self.files.mark_moment(),
            "event_logs": self.files.measure_event_logs(),
            "trainer": pack(self._trainer.state_dict()),
            "checkpoint": self.run_save_hooks() if self.has_started else self._received,
        }

    def _describe_stop(self) -> dict[str, Any]:
        """Say whether a hook has asked to end the run, and under ``--adapt`` which command that has ended.

        An ended run trains on if it is resumed, unless it only repeats that command's ending.
        """
        is_requested = self.interface.session.length.stop_requested
        has_stopped = bool(self.interface.progress.stopped)
        is_ended = has_stopped and self.attributes.is_attached and self._has_asked_to_stop
        return {
            "is_due": is_requested and not has_stopped,
            "command": is_ended and identify_command(),
        }

    def stop(self) -> None:
        """End the run early, as a hook has asked."""
        self._has_asked_to_stop = True
        self.fleet.stop()

    def _load_stop(self, stop: Mapping[str, Any]) -> None:
        is_same_command = bool(stop.get("command")) and stop["command"] == identify_command()
        is_due = stop.get("is_due") and self.workers.step_together
        if is_due or is_same_command:
            self._has_asked_to_stop = True
            self.interface.session.length.request_stop()

    def run_save_hooks(self) -> Any:
        with self.workers.isolating(), self.fleet.long_operation():
            if self._saves_as_primary:
                try:
                    with self._trainer.as_primary():
                        return self._trainer.save_checkpoint()
                except Exception as error:
                    if self.fleet.is_primary:
                        raise
                    self._saves_as_primary = False
                    _log.warning(
                        "A save hook raised %r when this worker ran it in place of rank 0. What the "
                        "hooks save only on rank 0 is lost with that worker.%s",
                        error,
                        advise("Create it on every worker."),
                    )
            return self._trainer.save_checkpoint()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.counter.position = EpochPosition(**state_dict["position"])
        self.counter.planned_workers = state_dict.get("planned_workers", 1)  # 0.2 planned for one.
        order = state_dict.get("order")  # Up to 0.6, shoal shuffled the samples of every run.
        self.order = None if order is None else SampleOrder(**order)
        self._rank_generators.load_state_dict(state_dict.get("rank_generators"))  # since 0.8
        self._rank_generators.epoch = max(0, self.position.epoch)
        self.extra_steps = state_dict.get("extra_steps", 0)
        self.zeroed = set(state_dict.get("zeroed", ()))
        self._has_evaluated = state_dict.get("has_evaluated", False)
        self._noted.update(state_dict.get("noted", ()))
        self._load_stop(state_dict.get("stop", {}))
        self.files.load_event_logs(state_dict.get("event_logs", []))
        self.files.load_moment(state_dict.get("moment"))
        self._trainer.load_state_dict(unpack(state_dict["trainer"]))
        # Up to 0.3, no hooks were run, and "trainer" held the callbacks' states.
        self._received = state_dict.get("checkpoint", {"released": state_dict["trainer"]})
        self.load_checkpoint()

    def load_checkpoint(self) -> None:
        """Run the load hooks on the state that has arrived. It is kept until :meth:`start`."""
        if self._received is not None:
            self.run_load_hooks(self._received)
        if self.has_started:
            self._received = None
        self.rank_entries.load_again()

    def run_load_hooks(self, saved: Any) -> None:
        with self.workers.isolating(), self.fleet.long_operation():
            self._trainer.load_checkpoint(saved)

    def carried_objects(self) -> Iterable[object]:
        return [*self._trainer.carried_objects(), *self._scalers]

    def read_script_states(self) -> list[Any]:
        """Return the states of the callbacks and the registered objects, without a copy."""
        parts = self.interface.session.worker_state.parts.list_shared(Origin.SCRIPT)
        with self.isolating():
            states = [one.state_dict() for one in self._trainer.list_stateful().values()]
            return [*states, save_parts(part for part in parts if part.name != _PART_NAME)]

    def read_hook_results(self) -> Any:
        # The framework would not have called the hooks yet. A checkpoint reports their error.
        with suppress(Exception), self.isolating():
            return self._trainer.read_hook_results(self.run_save_hooks)
        return None

    def keeping_attributes(self) -> AbstractContextManager[None]:
        return self.attributes.keeping()

    def isolating(self) -> AbstractContextManager[None]:
        return self.workers.isolating()


def holds_batch(options: Mapping[str, Any]) -> bool:
    """Whether the run is under ``--adapt``, and nothing but ``split:N`` decides its batch or its rate."""
    overrides = RunOverrides.from_environment()
    policy = find_imposed_policy(overrides)
    is_imposed = overrides.scaling or not isinstance(policy, Split | None)
    is_given = {"batch_policy", "scaling"} & options.keys() or _has_sync_rule(options)
    return bool(overrides.adapt) and not (is_imposed or is_given)


def _has_sync_rule(options: Mapping[str, Any]) -> bool:
    if (imposed := RunOverrides.from_environment().sync) is not None:
        return parse_sync(imposed)[0] != AllReduce.name
    return not isinstance(options.get("sync") or AllReduce(), AllReduce)


def close_unless_sharded(fleet: Fleet) -> None:
    """Close a fleet after training, unless a sharded model needs it to be saved or tested.

    That one closes at exit, or when the next trainer starts.
    """
    if sys.exception() is not None or not worker_env.is_sharded_run:
        fleet.close()
