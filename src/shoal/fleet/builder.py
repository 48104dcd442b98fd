"""Build a fleet's strategy and session from its resolved settings, and attach what watches its steps."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer

from shoal._support.foreign_files import holds_run, list_taken, refuse_taken
from shoal._support.patches import Patch
from shoal._support.worker_env import worker_env
from shoal.distributed.base import World
from shoal.errors import UsageError
from shoal.fleet import arguments, default_group
from shoal.fleet.batches.growth import BatchGrowth
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from shoal.fleet.checks.batch_change import BatchChangeCheck
from shoal.fleet.evaluation.trackers import ExperimentTrackers
from shoal.fleet.optim.combined import combine
from shoal.fleet.optim.scaling import FirstStep, RateScaling
from shoal.fleet.overrides import run_overrides
from shoal.fleet.overrides.scheduler_length import GrowthClock, ScheduleLengthCheck, StretchedClock
from shoal.fleet.overrides.scheduler_pace import SchedulerPace
from shoal.fleet.placement import Placement, move_to_device
from shoal.fleet.recorder import RunRecorder
from shoal.fleet.recovery.setup_comparison import StateSettings
from shoal.fleet.sequence import FinishedWorld, sequence
from shoal.fleet.session import WorkerSession
from shoal.fleet.settings import FleetSettings
from shoal.fleet.state.progress import TrainingProgress
from shoal.fleet.step.batch_policy import Growing
from shoal.fleet.step.executor import StepSettings
from shoal.fleet.step.norm import check_batch_norm
from shoal.fleet.strategies.base import SyncStrategy
from shoal.fleet.strategies.factory import StrategyFactory
from shoal.scaling import Unscaled
from shoal.sync import AllReduce
from shoal.sync.conflicts import Feature

_DETERMINISM = Patch(
    "`torch.use_deterministic_algorithms`",
    active="After `shoal.init(deterministic=True)`",
    purpose="Makes each micro-batch's gradient repeatable.",
)


class Shard(NamedTuple):
    """Which of how many parts of an FSDP model this worker holds."""

    number: int
    replica_size: int


class FleetBuilder:
    """Creates the parts of one fleet.

    Args:
        handles: The optimizers, and any wrappers of them that the script holds.
        shard: None unless the model uses FSDP.
    """

    def __init__(
        self,
        settings: FleetSettings,
        world: World,
        *,
        handles: list[Optimizer],
        placement: Placement,
        shard: Shard | None,
    ) -> None:
        self._settings = settings
        self._world = world
        self._handles = handles
        self._placement = placement
        self._shard = shard
        self._model = settings.given.model
        self._optimizer = combine(settings.given.optimizers)
        supervisor = world.supervisor_client
        has_groups = supervisor is not None and supervisor.groups > 1
        self._group = supervisor.group if supervisor is not None and has_groups else None
        self._has_rounds = has_groups or not isinstance(settings.sync, AllReduce)

    def build_strategy(self) -> SyncStrategy:
        """Return the strategy, with its session ready for the first step.

        Raises:
            UsageError: The settings do not fit the world or the run directory.
        """
        self._check_conflicts()
        checkpoints = self._open_checkpoints()
        check_batch_norm(self._settings.given.batch_norm, self._world)
        # FSDP's shards may be on the host on purpose.
        if self._shard is None and self._placement.moves_model:
            move_to_device(self._model, self._optimizer, self._placement.device)
        if self._settings.given.deterministic:
            _use_deterministic_algorithms()
        strategy = self._create_factory(checkpoints).build()
        session = strategy.session
        self._connect_rates(session)
        session.executor.prepare_model()
        self._attach_overrides(session)
        return strategy

    def open_trackers(self, session: WorkerSession) -> ExperimentTrackers:
        is_first_group = self._group in (None, 0)
        return ExperimentTrackers(self._settings.trackers, session, may_purge=is_first_group)

    def attach_checks(
        self,
        session: WorkerSession,
        *,
        list_length_reads: Callable[[], list[str]],
        is_launched: bool,
    ) -> None:
        """Fit the script's schedule to the run or warn about it, and warn about a changing batch."""
        settings = self._settings
        overrides = settings.overrides
        if self._paces_schedulers(session):
            session.executor.rates.pace = SchedulerPace(
                session, list_length_reads, default_group.read_start_workers
            )
            session.executor.scaling.on_default_dropped.append(
                partial(setattr, session.executor.rates, "pace", None)
            )
        length_check = ScheduleLengthCheck(session, list_length_reads)
        session.on_loop_end.append(length_check.end_loop)
        is_stretched = settings.rates.scheduler_steps is not None
        # --max-steps cuts a schedule short on purpose. With a growing batch it is the run's real length.
        is_cut_short = overrides.max_steps is not None and session.length.growth is None
        if not (is_stretched or is_cut_short or overrides.schedule or settings.is_quiet):
            session.steps.on_commit.append(length_check)
        if settings.rates.needs_batch_check and not settings.is_quiet:
            session.steps.on_commit.append(BatchChangeCheck(session, is_launched=is_launched))

    def _paces_schedulers(self, session: WorkerSession) -> bool:
        """Whether an imposed rule follows the workers, and only the script moves its schedule."""
        imposed, rates = self._settings.rates.imposed, session.executor.rates
        if imposed is None or imposed.is_off or self._has_rounds:
            return False
        return rates.clock is None and rates.imposed is None and session.length.growth is None

    def _check_conflicts(self) -> None:
        settings = self._settings
        features = settings.list_features()
        if self._shard is not None:
            features.append(Feature.SHARDED)
        has_groups = self._group is not None
        settings.rounds.check(settings.sync, self._world, has_groups=has_groups, also=features)
        if self._has_rounds:  # They combine only the model, and no other DDP wrapper.
            arguments.check_parameters(self._optimizer, [self._model])

    def _open_checkpoints(self) -> Checkpointer | None:
        settings = self._settings
        if settings.run_dir is None:
            return None
        directory = settings.run_dir / "checkpoints"
        if self._group is not None:
            directory /= f"group-{self._group}"
        if sequence.number:
            directory /= f"fleet-{sequence.number}"
        seconds = settings.checkpoint_seconds
        if self._shard is None:
            checkpoints = Checkpointer(directory, every_seconds=seconds)
        else:
            from shoal.fleet.sharding.checkpointer import ShardedCheckpointer

            checkpoints = ShardedCheckpointer(directory, *self._shard, every_seconds=seconds)
        # The launcher has checked the directory, and its replacements find their own run's checkpoints.
        may_continue = worker_env.is_launched or settings.resumes
        if not may_continue and checkpoints.newest_step() >= 0:
            raise UsageError(
                f"run_dir {settings.run_dir} holds checkpoints of an earlier run. Pass resume=True to continue "
                "it, or choose another directory."
            )
        if not (worker_env.is_launched or checkpoints.newest_step() >= 0):
            taken = list_taken(settings.run_dir, ("events.jsonl", "model.safetensors"))
            if not holds_run(settings.run_dir):
                refuse_taken(settings.run_dir, taken, "run", "run_dir")
        return checkpoints

    def _create_factory(self, checkpoints: Checkpointer | None) -> StrategyFactory:
        settings = self._settings
        given = settings.given
        device = self._placement.device
        recorder = self._create_recorder()
        # A run that has lost all workers before its first checkpoint begins again as it did at first.
        first = self._read_first_step()
        first_step = None
        if first:
            first_step = FirstStep(
                first["workers"], first["global_batch"], planned_batch=first.get("planned_batch")
            )
        supervisor = self._world.supervisor_client
        # A group's batch has only that group's workers.
        planned_workers = (
            supervisor.state.planned_workers if supervisor and self._group is None else 0
        )
        # Only then does a worker see its own gradients and their global mean.
        can_measure_noise = not self._has_rounds and self._shard is None
        common = {
            "batch_norm": given.batch_norm,
            "precision": given.precision,
            "deterministic": given.deterministic,
        }
        compared = {
            **common,
            "batch_policy": repr(settings.rates.policy),
            "sync": f"{settings.sync!r} {settings.rounds!r}",
            "trained_parameters": [n for n, p in self._model.named_parameters() if p.requires_grad],
        }
        return StrategyFactory(
            model=self._model,
            optimizer=self._optimizer,
            rule=settings.sync,
            scaling=RateScaling(settings.rates.rule, first_step, planned_workers),
            options=settings.rounds,
            world=self._world,
            progress=TrainingProgress(
                seed=torch.initial_seed() if settings.seed is None else settings.seed
            ),
            checkpoints=checkpoints,
            step_settings=StepSettings(
                batch_norm=given.batch_norm,
                precision=given.precision,
                deterministic=given.deterministic,
                measures_noise=bool(given.noise_scale and settings.run_dir) and can_measure_noise,
            ),
            state_settings=StateSettings(
                device=device,
                keeps_lr=given.keep_lr,
                given_seed=settings.seed,
                first_seed=first["seed"] if first else None,
                compared=compared,
            ),
            on_wait=recorder.note_waiting,
            make_session=partial(
                WorkerSession,
                world=self._world,
                recorder=recorder,
                checkpoints=checkpoints,
                device=device,
                schedule=settings.rates.schedule,
                settings={**common, "device": str(device), "schedule": repr(given.schedule)},
            ),
        )

    def _read_first_step(self) -> dict[str, Any] | None:
        supervisor = self._world.supervisor_client
        return None if supervisor is None else supervisor.state.first_step

    def _create_recorder(self) -> RunRecorder:
        rank = os.environ.get("RANK", "0")
        # A worker that only passes through a finished fleet must not write to its files again.
        run_dir: Path | None = (
            None if isinstance(self._world, FinishedWorld) else self._settings.run_dir
        )
        return RunRecorder(
            self._world,
            name=worker_env.name or f"w{rank}",
            run_dir=run_dir,
            # Under `shoal run`, the launcher writes them.
            owns_events=not worker_env.is_launched and rank == "0",
        )

    def _connect_rates(self, session: WorkerSession) -> None:
        """Give the scaling rule its optimizers, and the script's schedulers their clock."""
        rates = self._settings.rates
        overrides = self._settings.overrides
        executor = session.executor
        if rates.imposed is not None:
            rates.imposed.attach(session)
            # With schedule=, the script reads the rate of its steps in param_groups.
            executor.rates.hides_multiplier = self._settings.given.schedule is None
        if rates.rule != Unscaled() and not executor.scaling.takes_first_batch:
            reference_batch = rates.rule.reference_batch
        else:  # That of the run's first step, or 0 until it is known.
            reference_batch = executor.scaling.first_batch or 0
        executor.rates.configure(
            self._handles,
            rates.schedulers,
            reference_batch,
            self._model,
            is_user_owned=rates.is_user_owned,
        )
        if isinstance(rates.policy, Growing):
            growth = BatchGrowth(rates.policy, session, overrides.schedule_steps)
            session.length.set_growth(growth, scales_rates=rates.follows_growth)
        if rates.scheduler_steps is not None:
            start_workers = default_group.read_start_workers()
            executor.rates.clock = StretchedClock(
                rates.schedulers, rates.scheduler_steps, session, start_workers
            )
        elif rates.schedulers and isinstance(rates.policy, Growing):
            executor.rates.clock = GrowthClock(rates.schedulers, reference_batch, session)
        if overrides.schedule is not None:
            run_overrides.impose_schedule(
                session, overrides, lambda: default_group.outside_peers().position()[1]
            )

    def _attach_overrides(self, session: WorkerSession) -> None:
        rates = self._settings.rates
        overrides = self._settings.overrides
        on_commit = session.steps.on_commit
        if rates.advised is not None:
            on_commit.append(
                run_overrides.AdviceRecorder(session, rates.advised.advice, rates.policy)
            )
        if overrides.stop_step is not None:
            on_commit.append(run_overrides.StopAtStep(session, overrides.stop_step))
        if overrides.end_step is not None:
            on_commit.append(run_overrides.EndAtStep(session, overrides.end_step))


def _use_deterministic_algorithms() -> None:
    was_on = torch.are_deterministic_algorithms_enabled()
    warned = torch.is_deterministic_algorithms_warn_only_enabled()
    torch.use_deterministic_algorithms(True, warn_only=True)
    _DETERMINISM.track(partial(torch.use_deterministic_algorithms, was_on, warn_only=warned))
