"""A trainer's trial, whatever the framework: it trains only as far as it is told."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import Any, ClassVar, NoReturn

import torch
import torch.distributed as dist
from torch.optim import Optimizer

from shoal._support.patches import Patch
from shoal._support.trainer_progress import trainer_link
from shoal.distributed.control.metric_names import name_metric
from shoal.fleet.overrides.run_overrides import extend_one_cycle
from shoal.scaling.recorded import Settings, list_default_lrs, read_settings
from shoal.study.scripts import trial_facts
from shoal.study.scripts.process import Command, TrialReport, TrialRequest
from shoal.trainers.options import TrainerOptions, read_options
from shoal.trainers.progress import Length, SampleProgress
from shoal.trainers.rates import ScaledRates

TRAINER_TRIAL = Patch(
    "Both frameworks' `Trainer` and the methods of its loop that begin and take a step, "
    "`TrainingArguments`, a loader's batch size, and optimizer hooks",
    active="In a trainer's trials, of studies and `shoal advise`",
    purpose="Sets the trainer's arguments, pauses it between steps, and records or sets its learning rates.",
)


@dataclass(frozen=True, kw_only=True)
class Training:
    """What a framework has set up when its loop begins.

    Attributes:
        accumulation: The passes of a full step.
        samples, steps: The size of the data set and the planned steps, or None if unknown.
        evaluate: Has the trainer validate, which reports its metrics. None without validation data.
    """

    framework: str
    model: torch.nn.Module
    optimizers: Sequence[Optimizer]
    micro_batch: int
    accumulation: int
    samples: int | None
    steps: int | None
    evaluate: Callable[[], object] | None

    @property
    def global_batch(self) -> int:
        return self.micro_batch * self.accumulation

    @property
    def groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def count_samples(self, batches: int) -> int:
        """Count the samples of an epoch's first ``batches``. Its last one may be short."""
        samples = batches * self.micro_batch
        is_short = self.samples is not None and 0 < samples - self.samples < self.micro_batch
        return self.samples if self.samples and is_short else samples


@dataclass
class _Plan:
    """A step, as :class:`SampleProgress` takes it."""

    size: int
    batches: int
    local_batch: int


@dataclass
class _Unreported:
    """What a trial has collected for its next report: (loss, samples) by step, and so on."""

    losses: list[tuple[float, int]] = field(default_factory=list)
    values: dict[str, float] = field(default_factory=dict)
    settings: dict[int, Settings] = field(default_factory=dict)
    seconds: float = 0.0


class TrainerTrial:
    """A framework's callback calls these methods. The trial waits for commands before a step.

    Attributes:
        facts: The framework's own, for the first report.
    """

    instance: ClassVar[TrainerTrial | None] = None

    def __init__(
        self, request: TrialRequest, channel: Connection, environment: Mapping[str, str]
    ) -> None:
        self.request = request
        self.facts: dict[str, Any] = {}
        self.step_count = 0
        self.has_trainer = False
        self._channel = channel
        self._environment = environment
        self._training: Training
        self._command: Command
        self._options: TrainerOptions
        self._rates: ScaledRates
        self._progress: SampleProgress
        self._in_update = ExitStack()
        self._unreported = _Unreported()
        self._first_loss: float | None = None
        self._last_loss: float | None = None
        self._samples = 0
        self._epoch_batches = 0
        self._metric_step = -1
        self._next_record = 0
        self._has_reported = False
        self._counted_until = 0.0

    @property
    def is_own_run(self) -> bool:
        """Whether the script trains as it does alone, so that it may stop early."""
        return bool(self.request.record_every)

    @property
    def has_script_options(self) -> bool:
        """Whether the script gives shoal a batch or a scaling rule, which its arguments do not show."""
        return self._options.policy is not None or self._options.scaling is not None

    def refuse(self, reason: str) -> NoReturn:
        """End the trial with an error. A tool might catch an exception."""
        self._channel.send(TrialReport(loss=math.nan, refusal=reason))
        os._exit(0)

    def has_diverged(self) -> bool:
        return trial_facts.has_diverged(self._training.model, self._first_loss, self._last_loss)

    # The set-up

    def take_trainer(self, trainer: object) -> None:
        """Call this before the first training is set up."""
        self.has_trainer = True
        for notify in trainer_link.on_training:
            notify()
        if self.request.branch is not None:
            self.refuse(
                "--probe cannot start a trainer from a run's state. Give `shoal advise` the run's script "
                "instead, with its --adapt and -m."
            )
        self._options = read_options(trainer)
        if self._options.sync is not None:
            self.refuse(
                "Studies and advice measure one all-reduce training. Give the script an option that "
                "omits sync=, and pass it."
            )
        extend_one_cycle()

    def divide_batch(self, micro_batch: int, accumulation: int) -> tuple[int, int]:
        """Return the trial's values for the trainer's own. A growing batch has its final size throughout."""
        options = self._options
        if options.growth is not None:
            self.facts["grows_to"] = options.held_batch
        if options.held_batch is not None:
            micro_batch, _, accumulation = options.divide_batch(micro_batch, 1)
        return micro_batch, accumulation

    def begin(self, training: Training, *, has_set_rates: bool = False) -> None:
        """Wait for the first command. With ``has_set_rates``, the trainer's arguments give the rates."""
        self._training = training
        groups = training.groups
        self.facts["base_lrs"] = [float(g.get("initial_lr", g.get("lr")) or 0.0) for g in groups]
        changes_rates = self._options.changes_rates and not has_set_rates
        if changes_rates:
            plan = _Plan(size=1, batches=training.accumulation, local_batch=training.micro_batch)
            self._progress = SampleProgress(self._options, plan, 1, None)
            self._progress.length = Length(steps=self.request.overrides.max_steps, is_in_steps=True)
            self._rates = ScaledRates(
                self._options, training.optimizers, training.global_batch, None
            )
        for optimizer in training.optimizers:
            if changes_rates:
                TRAINER_TRIAL.track(optimizer.register_step_pre_hook(self._impose_rates).remove)
                TRAINER_TRIAL.track(optimizer.register_step_post_hook(self._restore_rates).remove)
            if self.is_own_run:
                TRAINER_TRIAL.track(optimizer.register_step_pre_hook(self._record_rates).remove)
        self._wait()

    # The rates

    def _record_rates(self, *_: object) -> None:
        if self.step_count >= self._next_record:  # A gradient scaler skips some updates.
            self._next_record = self.step_count + self.request.record_every
            self._unreported.settings[self.step_count] = read_settings(self._training.groups)

    def _impose_rates(self, *_: object) -> None:
        training, place = self._training, (self.step_count, 0, self.step_count)
        self._rates.plan_step(self._progress, place, training.global_batch, training.optimizers[0])
        self._in_update.enter_context(self._rates.showing(training.optimizers))

    def _restore_rates(self, *_: object) -> None:
        self._in_update.close()

    # The loop

    def begin_epoch(self) -> None:
        self._epoch_batches = 0

    def begin_step(self) -> None:
        """Answer commands until one asks for a further step. The script has evaluated the last by now."""
        self._count_time()
        while self.step_count >= self._command.step:
            # The script's early stopping would count a further validation.
            self._answer(evaluate=self._command.evaluate and not self.is_own_run)

    def end_step(self, loss: float | None, batches: int) -> None:
        """Take the mean loss of a step's passes, if they had one."""
        if loss is not None and not math.isfinite(loss):
            self._channel.send(TrialReport(loss=math.nan))
            os._exit(0)
        before = self._training.count_samples(self._epoch_batches)
        self._epoch_batches += batches
        samples = self._training.count_samples(self._epoch_batches) - before
        self._samples += samples
        self.step_count += 1
        if loss is not None:
            self._unreported.losses.append((loss, samples))
            self._last_loss = loss
            if self._first_loss is None:
                self._first_loss = loss
        self._count_time()

    def note_values(self, values: Mapping[str, Any], split: str | None = None) -> None:
        """Take metrics by the trainer's names. Those that are no single numbers are left out.

        Args:
            split: That of the names which have none, unless the request asks for one without it.
        """
        for key, value in values.items():
            if not (isinstance(value, int | float) or getattr(value, "shape", None) == ()):
                continue
            name = name_metric(key)
            if name != self.request.metric:
                name = name_metric(key, split)
            self._unreported.values[name] = float(value)
            if name == self.request.metric:
                self._metric_step = self.step_count

    def end_evaluation(self) -> None:
        """Leave out the time since the last step."""
        self._counted_until = time.perf_counter()

    def end(self, *, has_decayed: bool = False) -> NoReturn:
        """Answer the remaining commands. A trial never reaches the script's saving code.

        Args:
            has_decayed: The schedule has ended at a rate of 0, so further steps would change nothing.
        """
        while self.is_own_run:
            self._answer(evaluate=True, has_ended=True)
        while has_decayed or self.step_count >= self._command.step:
            self._answer(evaluate=self._command.evaluate)
        print(f"Its trainer stopped after {self.step_count:,} steps.", flush=True)
        os._exit(0)

    # The commands

    def _count_time(self) -> None:
        now = time.perf_counter()
        self._unreported.seconds += now - self._counted_until
        self._counted_until = now

    def _wait(self) -> None:
        try:
            self._command = self._channel.recv()
        except (EOFError, ConnectionError):
            os._exit(0)  # An exception would run the script's `finally` blocks, which may save.
        self._counted_until = time.perf_counter()

    def _evaluate(self) -> None:
        """The training goes on with the random numbers that it would have had anyway."""
        training = self._training
        is_reported = self._metric_step == self.step_count and (
            self.request.metric in self._unreported.values
        )
        if training.evaluate is not None and not is_reported:
            gpus = {p.device.index for p in training.model.parameters() if p.is_cuda}
            with torch.random.fork_rng(devices=list(gpus)):
                training.evaluate()

    def _answer(self, *, evaluate: bool, has_ended: bool = False) -> None:
        if evaluate:
            self._evaluate()
        training, unreported = self._training, self._unreported
        weight = sum(samples for _, samples in unreported.losses)
        total = sum(loss * samples for loss, samples in unreported.losses)
        report = TrialReport(
            loss=total / weight if weight else self._last_loss or 0.0,
            seconds=unreported.seconds,
            values=unreported.values,
            can_evaluate=training.evaluate is not None,
            facts={} if self._has_reported else self._describe(),
            step=self.step_count,
            samples=self._samples,
            metric_step=self._metric_step,
            settings=unreported.settings,
            trained_bytes=trial_facts.count_trained_bytes(training.model),
            has_ended=has_ended,
        )
        self._has_reported = True
        self._unreported = _Unreported()
        self._channel.send(report)
        self._wait()

    def _describe(self) -> dict[str, Any]:
        training, directory = self._training, self.request.command.directory
        return {
            "trainer": training.framework,
            "global_batch": training.global_batch,
            "grows_to": None,
            "local_batch": training.global_batch,
            "micro_batch": training.micro_batch,
            "samples": training.samples,
            "steps": training.steps,
            "default_lrs": list_default_lrs(training.optimizers),
            "first_loss": self._first_loss,
            "cycles_momentum": "max_momentum" in training.groups[0],
            **trial_facts.describe_process(training.model, directory, self._environment),
            **self.facts,
        }


def open_trial(
    request: TrialRequest, channel: Connection, environment: Mapping[str, str]
) -> TrainerTrial:
    """Return the process's trial. A script may import several frameworks."""
    if TrainerTrial.instance is None:
        TrainerTrial.instance = TrainerTrial(request, channel, environment)
    return TrainerTrial.instance


def create_group_of_one(device: torch.device) -> None:
    """A script for torchrun may call collectives, although its trainer needs none on one device."""
    if not dist.is_initialized():
        backend = "nccl" if device.type == "cuda" else "gloo"
        store = dist.HashStore()  # pyright: ignore[reportPrivateImportUsage]
        dist.init_process_group(backend, store=store, rank=0, world_size=1)
