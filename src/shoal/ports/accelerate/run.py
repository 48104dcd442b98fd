"""An Accelerator's place in the run: its fleet, its data and its state."""

from __future__ import annotations

import logging
import math
import sys
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import asdict
from typing import Any, Protocol

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from shoal._support.worker_env import worker_env
from shoal.distributed.control.overrides import RunOverrides, is_under_torchrun, parse_sync
from shoal.errors import UsageError
from shoal.fleet.adapter_interface import AdapterInterface
from shoal.fleet.batches.growth import BatchGrowth
from shoal.fleet.evaluation.trackers import to_scalars
from shoal.fleet.fleet import Fleet
from shoal.fleet.init import init
from shoal.fleet.overrides.scheduler_length import ScheduleLengthCheck
from shoal.fleet.state.packing import pack, unpack
from shoal.fleet.state.parts import Origin, Stateful, save_parts
from shoal.fleet.step.batch_policy import (
    Growing,
    batch_policy,
    find_imposed_policy,
)
from shoal.fleet.step.local import LocalStepExecutor
from shoal.fleet.training_step import TrainingStep
from shoal.frameworks.attributes import patching
from shoal.frameworks.start import count_start_workers, may_join_a_run
from shoal.ports.accelerate.batch_counter import BatchCounter, EpochPosition
from shoal.ports.accelerate.batch_modes import BatchMode, choose_mode, is_per_worker
from shoal.ports.accelerate.files import AcceleratorFiles
from shoal.ports.accelerate.loaders import fit_batch_size, read_batch_size
from shoal.ports.accelerate.manual_updates import ManualUpdates
from shoal.ports.accelerate.models import check_unwrapped
from shoal.ports.accelerate.rank_entries import RankEntries, SaveHooks
from shoal.ports.accelerate.refusals import refuse
from shoal.ports.accelerate.workers import Workers
from shoal.sync import AllReduce

_log = logging.getLogger(__name__)

_PART_NAME = "trainer"  # Stored runs have this name.


class AcceleratorState(Stateful, Protocol):
    """An Accelerator's state, apart from the model, the optimizers and the schedulers.

    ``state_dict`` runs none of the script's hooks, so it works at any time.
    """

    def list_stateful(self) -> Mapping[str, Stateful]: ...

    def classify_hooks(self) -> SaveHooks: ...

    def save_checkpoint(self) -> Any:
        """Run the script's save hooks, and return what they saved as a state, or None."""
        ...

    def load_checkpoint(self, saved: Any) -> None:
        """Run the script's load hooks as Accelerate's own resume does."""
        ...

    def as_primary(self) -> AbstractContextManager[object]:
        """Make the Accelerator report rank 0, since hooks often save only there."""
        ...

    def carried_objects(self) -> Iterable[object]:
        """Return the script's objects whose ``state_dict`` this state holds."""
        ...

    def read_hook_results(self, save: Callable[[], Any]) -> Any:
        """Return the values that the script's own hooks store. ``save`` gives :meth:`save_checkpoint`."""
        ...


class AcceleratorRun:
    """Connect one Accelerator to a fleet: :meth:`open`, :meth:`join`, then :meth:`epochs`.

    The run is itself a registered part of the fleet's state.

    Attributes:
        counter: the epoch's length, and the position in it.
        interface: what the port may use of the fleet besides its public methods, after :meth:`open`.
        updates: set if the script's optimizers run outside the fleet's step.
        has_started: whether the script has asked for a training batch. No save hook runs before that.
        zeroed: the positions of the parameters that have a gradient of zeros between steps.
    """

    differs_by_worker = True  # The save hooks' files may have timings and local metrics.
    runs_hooks = True

    def __init__(
        self, loader: DataLoader[Any], accumulation: int, options: Mapping[str, Any]
    ) -> None:
        self._policy = batch_policy(
            options.get("batch_policy", "proportional"), options.get("scaling")
        )
        self.overrides = RunOverrides.from_environment()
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
        self._loader = loader
        mode = self._create_mode(read_batch_size(loader))
        mode.check(count_start_workers())
        self.counter = BatchCounter(
            mode,
            loader,
            count_start_workers(),
            script_batch=script_batch,
            count_workers=lambda: self.fleet.workers,
        )
        self._first_step = 0
        self.updates: ManualUpdates | None = None
        self.has_started = False
        self.zeroed: set[int] = set()
        self._fleet_batches: int | None = None  # before the open step; see _note_fleet_batches
        self._received: Any = None
        self._saves_as_primary = True

    @property
    def mode(self) -> BatchMode:
        return self.counter.mode

    @property
    def position(self) -> EpochPosition:
        return self.counter.position

    def _create_mode(self, batch_size: int, growth: BatchGrowth | None = None) -> BatchMode:
        kind = choose_mode(self._policy)
        return kind(self._policy, batch_size, self._given_accumulation, growth)

    def _fit_loader(self, loader: DataLoader[Any]) -> None:
        if isinstance(self._policy, Growing):
            fit_batch_size(loader, self._policy.batches[0])
        elif self.overrides.global_batch is not None:
            fit_batch_size(loader, self.overrides.global_batch)

    @property
    def _manual_update_conflict(self) -> str:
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
        state: AcceleratorState,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        schedulers: Sequence[Any],
        *,
        device: torch.device,
        is_manual: bool,
        scaler: Any,
        moves_batches: bool,
    ) -> None:
        """Create the fleet.

        Args:
            is_manual: whether the script's optimizers, and its loss ``scaler``, make the updates.
            scaler: Accelerate's, or None. Unless ``is_manual``, the fleet scales the loss by its state.
            moves_batches: False if the script moves them to the device.
        """
        check_unwrapped(model)
        self._state = state
        self._scalers = [] if scaler is None else [scaler]
        self._parameters = list(model.parameters())
        optimizer = optimizers[0]
        if is_manual:
            conflict = self._manual_update_conflict
            name = f"{conflict} with several optimizers, or with one that needs a closure"
            refuse({name: (conflict, "Remove it, or use one ordinary optimizer.")})
            self.updates = ManualUpdates(model, optimizers, scaler)
            optimizer = self.updates.fleet_optimizer
        if is_manual or (scaler is not None and not scaler.is_enabled()):
            scaler = None
        defaults: dict[str, Any] = {
            "device": device,
            "precision": "fp32" if scaler is None else "fp16",
        }
        self.fleet = init(model, optimizer, scheduler="manual", **{**defaults, **self._options})
        self.interface = AdapterInterface(self.fleet)
        with self._closing_on_error():
            if scaler is not None:
                self.interface.session.executor.keep_loss_scale_in(scaler)
            self.interface.postpone_join()
            self.interface.session.steps.on_ranks_used.append(self._note_fleet_batches)
            self.workers = Workers(self.fleet)
            may_continue = may_join_a_run() or bool(self._options.get("resume"))
            self.files = AcceleratorFiles(
                self.fleet, self.interface.session, may_continue=may_continue
            )
            if self.updates is not None:
                self.updates.attach(self.interface.session)
            self.source = self.fleet.source(
                self._loader, local_batch=self.mode.local_batch, to_device=moves_batches
            )
            self._policy = self.source.batching.policy  # A run keeps the advice that it began with.
            if (growth := self.interface.session.length.growth) is not None:
                growth.local_batch = self.counter.script_batch
            self.counter.mode = self._create_mode(self.mode.batch_size, growth)
            self._adapt_length_check(schedulers)
            self.rank_entries = RankEntries(self, self.interface.session)
            self.fleet.register(_PART_NAME, self)
            self.rank_entries.attach()
            for index, scheduler in enumerate(schedulers):
                self.fleet.register(f"trainer.scheduler.{index}", scheduler)

    def _adapt_length_check(self, paced: Sequence[Any]) -> None:
        self.interface.session.executor.rates.pace = None  # The port moves its schedulers.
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

    def start_at(self, step: int, epoch: int) -> None:
        """Begin a new run at a later epoch. The state of a run in progress still wins."""
        progress, reader = self.interface.progress, self.source.reader
        batches = 0 if self.counter.epoch_batches == math.inf else int(self.counter.epoch_batches)
        self.counter.position = EpochPosition(epoch - 1, batches=batches)
        self._first_step = step
        self.interface.session.length.start_at(step=step)
        self.files.start_at(step)
        length = self.source.length or 0
        progress.samples = reader.size
        progress.step = step
        progress.epoch_start_step = step
        progress.completed_epochs = epoch
        progress.cursor = epoch * length
        progress.skipped = epoch * (reader.size - length)

    def join(self, *, missing_checkpoint: object = None) -> None:
        """Join the fleet and load its state.

        Args:
            missing_checkpoint: one that the script asked for and this worker could not read.
        """
        with self._closing_on_error():
            _ = self.fleet.is_primary  # The first use joins.
            if missing_checkpoint and not self.interface.progress.step:
                raise UsageError(
                    f"There is no complete checkpoint at {missing_checkpoint}, and the run has no state "
                    "of its own to continue from. Pass the path of an existing checkpoint."
                )

    @contextmanager
    def _closing_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.fleet.close()
            raise

    def epochs(self, total: int | None, max_steps: int | None) -> Generator[None]:
        """Yield once for each epoch, which :attr:`position` names. At the end, take the primary's state."""
        fleet = self.fleet
        if max_steps is not None and fleet.step_count >= max_steps:
            fleet.stop()
        self.files.begin()
        try:
            for epoch in fleet.epochs(total, max_steps=max_steps):
                if epoch != self.position.epoch:
                    self.counter.position = EpochPosition(epoch)
                yield
        finally:
            if not sys.is_finalizing():
                self.files.end()
        self.workers.follow()
        # Only the primary knows which checkpoint files exist. Under a sync rule the hooks' state differs.
        if self.workers.can_gather:
            with patching(self, has_started=self.has_started and not self.workers.step_together):
                state = self.workers.receive_from_primary(self.state_dict)
            if state is not None:
                self.load_state_dict(state)

    def start(self) -> None:
        """Note that training begins, so that the script's objects now hold the run's state."""
        if not self.has_started:  # The script may have added a hook since the fleet opened.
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

    def skip_on_all_workers(self, step: TrainingStep) -> None:
        """Skip a micro-batch. Unlike ``step.skip()`` it allows a sharded model, as no worker has a pass."""
        zero = torch.zeros((), device=self.interface.session.device, requires_grad=True)
        step.backward(zero, weight=0)

    def log_scores(self, scores: Mapping[str, Any]) -> None:
        """Record the numbers among the script's logged values, for a study and for the run's goal."""
        numbers = {}
        for key, value in scores.items():
            with suppress(UsageError):
                numbers |= to_scalars({key: value})
        if numbers and not self.interface.is_closed:
            self.fleet.log(numbers)

    @property
    def is_at_epoch_start(self) -> bool:
        """Whether the epoch has at most one step so far."""
        return self.position.steps <= 1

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

    def _note_fleet_batches(self) -> None:
        """Estimate the epoch's batches so far, where a worker's own steps do not tell them.

        Under a sync rule the workers may differ in speed, and they train a lost worker's samples again.
        """
        session = self.interface.session
        executor = session.executor
        is_countable = self.counter.epoch_batches < math.inf and not self.mode.growth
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

    def state_dict(self) -> dict[str, Any]:
        is_stop_due = (
            self.interface.session.length.stop_requested and not self.interface.progress.stopped
        )
        return {
            "position": asdict(self.position),
            "planned_workers": self.counter.planned_workers,
            "zeroed": sorted(self.zeroed),
            "stop": {"is_due": is_stop_due},
            "moment": self.files.mark_moment(),
            "trainer": pack(self._state.state_dict()),
            "checkpoint": self.run_save_hooks() if self.has_started else self._received,
        }

    def run_save_hooks(self) -> Any:
        with self.workers.isolating(), self.fleet.long_operation():
            if self._saves_as_primary:
                try:
                    with self._state.as_primary():
                        return self._state.save_checkpoint()
                except Exception as error:
                    if self.fleet.is_primary:
                        raise
                    self._saves_as_primary = False
                    _log.warning(
                        "A save hook raised %r when this worker ran it in place of rank 0. What the "
                        "hooks save only on rank 0 is lost with that worker. Create it on every worker.",
                        error,
                    )
            return self._state.save_checkpoint()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        position = state_dict["position"]
        self.counter.position = EpochPosition(
            position["epoch"], position["steps"], position["batches"]
        )
        self.counter.planned_workers = state_dict["planned_workers"]
        self.zeroed = set(state_dict["zeroed"])
        if state_dict["stop"]["is_due"] and self.workers.step_together:
            self.interface.session.length.request_stop()
        self.files.load_moment(state_dict["moment"])
        self._state.load_state_dict(unpack(state_dict["trainer"]))
        self._received = state_dict["checkpoint"]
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
            self._state.load_checkpoint(saved)

    def list_stateful(self) -> Mapping[str, Stateful]:
        return self._state.list_stateful()

    def classify_hooks(self) -> SaveHooks:
        return self._state.classify_hooks()

    def carried_objects(self) -> Iterable[object]:
        return [*self._state.carried_objects(), *self._scalers]

    def read_script_states(self) -> list[Any]:
        """Return the states of the registered objects, without a copy."""
        parts = self.interface.session.worker_state.parts.list_shared(Origin.SCRIPT)
        with self.isolating():
            states = [one.state_dict() for one in self._state.list_stateful().values()]
            return [*states, save_parts(part for part in parts if part.name != _PART_NAME)]

    def read_hook_results(self) -> Any:
        # Accelerate would not have called the hooks yet. A checkpoint reports their error.
        with suppress(Exception), self.isolating():
            return self._state.read_hook_results(self.run_save_hooks)
        return None

    def isolating(self) -> AbstractContextManager[None]:
        return self.workers.isolating()


def _has_sync_rule(options: Mapping[str, Any]) -> bool:
    if (imposed := RunOverrides.from_environment().sync) is not None:
        return parse_sync(imposed)[0] != AllReduce.name
    return not isinstance(options.get("sync") or AllReduce(), AllReduce)


def close_unless_sharded(fleet: Fleet) -> None:
    """Close a fleet after training, unless a sharded model needs it to be saved or tested.

    That one closes at exit, or when the next Accelerator starts.
    """
    if sys.exception() is not None or not worker_env.is_sharded_run:
        fleet.close()
