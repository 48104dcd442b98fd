"""The fleet of a script that runs as a trial: it trains only as far as it is told."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, ClassVar, NamedTuple

import torch

from shoal._support.patches import Patch
from shoal.distributed.control.metric_names import name_metric
from shoal.errors import UsageError
from shoal.fleet.batches.source import BatchSource
from shoal.fleet.checkpoint.base_weights import fill_base_weights
from shoal.fleet.evaluation.trackers import to_scalars
from shoal.fleet.fleet import Fleet
from shoal.fleet.optim.combined import split
from shoal.fleet.overrides.run_overrides import extend_one_cycle
from shoal.fleet.state.unpickler import load_torch_file
from shoal.fleet.state.weights import load_model_state
from shoal.fleet.step.attempt import CommittedStep
from shoal.fleet.step.batch_policy import Constant
from shoal.fleet.step.plan import Batching
from shoal.fleet.training_step import TrainingStep
from shoal.scaling.recorded import Settings, list_default_lrs, read_settings
from shoal.scaling.schedules import linear_decay
from shoal.study.scripts import trial_facts
from shoal.study.scripts.process import (
    BranchStart,
    Command,
    LoopPosition,
    TrialReport,
    TrialRequest,
)

Evaluate = Callable[[], Mapping[str, float]]

_TRIAL = Patch(
    "The class that `shoal.init` creates, and an optimizer hook",
    active="In the trials of studies, probes and `shoal advise`",
    purpose=(
        "Pauses the script between steps, and records or sets its learning rates. To get a validation at "
        "the end of a shortened run, it shows the script a step count and an epoch from its full run."
    ),
)


class _ShownEpoch(Enum):
    """The epoch that a finished trial shows to get a validation. It is cut short once, after one step."""

    NOT_SHOWN = auto()
    BEGUN = auto()
    STEPPED = auto()
    ENDED = auto()


class _Evaluation(NamedTuple):
    """The script's own call of ``fleet.evaluate``, the goal's metric in it, and the weights' norms."""

    repeat: Evaluate
    value: float
    norms: list[float]


@dataclass
class _Unreported:
    """What a trial has collected for its next report: (loss, weight) by step, metrics and settings."""

    losses: list[tuple[float, float]] = field(default_factory=list)
    values: dict[str, float] = field(default_factory=dict)
    settings: dict[int, Settings] = field(default_factory=dict)


@dataclass
class _GoalMetric:
    """What a trial knows about how the script computes the request's metric.

    Attributes:
        step: The step at which it was last reported.
        first: Where it was first reported, apart from the interruption after the first step.
        repeat: Computes it on request, if that is possible.
        unverified: The script's own evaluation since the last step, if any.
    """

    step: int = -1
    first: LoopPosition | None = None
    repeat: Evaluate | None = None
    unverified: _Evaluation | None = None
    has_tried_repeat: bool = False
    is_ambiguous: bool = False


class TrialFleet(Fleet):
    """Pauses between steps for commands, and collects the metrics that the script reports.

    A script evaluates too rarely to locate the goal, so its call of :meth:`evaluate` is repeated on
    request. A repetition counts only if it has once given the script's own value at the same step, and
    as long as the script evaluates the weights that it trains. Otherwise the script prepares its
    evaluations, for example by swapping in averaged weights.

    To see that call early, the fleet interrupts the first loop over :meth:`batches` after one step. As
    after a resume, the epoch's body then runs again with the remaining batches, and what the script did
    in between to the model, its train or eval mode, registered objects and the rates is undone. So a trial
    has the epochs of an advised run.
    """

    _request: ClassVar[TrialRequest]
    _channel: ClassVar[Connection]
    _environment: ClassVar[Mapping[str, str]]
    instance: ClassVar[TrialFleet | None] = None

    @classmethod
    def install(
        cls, init: Any, request: TrialRequest, channel: Connection, environment: Mapping[str, str]
    ) -> None:
        """Make the module ``init`` create this class. ``environment`` is from before the script."""
        cls._request = request
        cls._channel = channel
        cls._environment = environment
        _TRIAL.set(init, "Fleet", cls)

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._command: Command | None = None
        super().__init__(*arguments, **options)
        if self._rounds is not None or TrialFleet.instance is not None:
            raise UsageError(
                "Studies and probes measure one all-reduce training. Give the script an option that "
                "omits sync= and any further shoal.init, and pass it."
            )
        TrialFleet.instance = self
        self._has_reported = False
        self._resumed_at = 0.0
        self._unreported = _Unreported()
        self._goal_metric = _GoalMetric()
        self._first_loss: float | None = None
        self._interrupts = False
        self._interrupted: BatchSource | None = None
        self._repeats_epoch = False
        self._restore_modes: Callable[[], None] | None = None
        self._shown_epoch = _ShownEpoch.NOT_SHOWN
        self._next_record = 0
        self._session.steps.on_commit.append(self._record_loss)
        self._session.steps.on_commit.append(self._count_shown_step)

    @property
    def _trained_steps(self) -> int:
        return super().step_count

    @property
    def step_count(self) -> int:
        """The trained steps, or a step at which the script validates if a command needs that now."""
        command, position = self._command, self._request.validates_at
        if command is None or position is None or not command.evaluate:
            return self._trained_steps
        if self._goal_metric.repeat is not None or self._trained_steps < command.step:
            return self._trained_steps
        return position.step + self._trained_steps - command.step

    def _record_loss(self, step: CommittedStep) -> None:
        self._goal_metric.unverified = None
        if step.weight:
            self._unreported.losses.append((step.loss, step.weight))
            if self._first_loss is None:
                self._first_loss = step.loss

    def _record_settings(self, *_: Any) -> None:
        if self._trained_steps >= self._next_record:  # A script that accumulates skips some steps.
            self._next_record = self._trained_steps + self._request.record_every
            groups = self._session.executor.optimizer.param_groups
            self._unreported.settings[self._trained_steps] = read_settings(groups)

    def _note_values(self, values: Mapping[str, float]) -> None:
        self._unreported.values |= values
        if self._request.metric in values:
            self._goal_metric.step = self._trained_steps
            if self._goal_metric.first is None and self._trained_steps > 1:
                epoch = self._session.epochs.current or 0
                self._goal_metric.first = LoopPosition(self._trained_steps, epoch)

    def has_diverged(self) -> bool:
        last = self._session.steps.last
        return trial_facts.has_diverged(self._model, self._first_loss, last and last.loss)

    def stop(self) -> None:
        """Early stopping ends only the script's own run."""
        if self._request.record_every:
            super().stop()

    def _epochs(self, total: float, *, has_body: bool = True) -> Generator[int]:
        try:
            yield from super()._epochs(total, has_body=has_body)
        except GeneratorExit:  # Without a stop, an exception may be the cause.
            if self._session.length.wants_stop or self.stopped:
                self._report_end()
            raise
        self._report_end()

    def _report_end(self) -> None:
        while self._request.record_every and self._session.epochs.source is not None:
            is_due = self._goal_metric.step < self._trained_steps
            command = Command(self._trained_steps, evaluate=is_due)
            self._channel.send(
                self._build_report(self._session.epochs.source, command, has_ended=True)
            )
            self._wait()

    def epochs(self, *arguments: Any, **options: Any) -> Iterator[int]:
        def repeat_interrupted(epochs: Iterator[int]) -> Iterator[int]:
            for epoch in epochs:
                yield self._show_epoch(epoch)
                while self._repeats_epoch:
                    self._repeats_epoch = False
                    yield self._show_epoch(epoch)
                self._interrupted = None

        return repeat_interrupted(super().epochs(*arguments, **options))

    def _show_epoch(self, epoch: int) -> int:
        """After the end of the training, return an epoch in which the script validates."""
        position = self._request.validates_at
        if position is None or self._command is None or not self._command.patience:
            return epoch
        if self._shown_epoch is _ShownEpoch.NOT_SHOWN:
            self._shown_epoch = _ShownEpoch.BEGUN
        return position.epoch

    def _count_shown_step(self, step: CommittedStep) -> None:
        if self._shown_epoch is _ShownEpoch.BEGUN:
            self._shown_epoch = _ShownEpoch.STEPPED

    def batches(self, dataset: Any, **options: Any) -> Iterator[Any]:  # pyright: ignore[reportIncompatibleMethodOverride]
        is_in_epoch = self._session.epochs.current is not None
        self._interrupts = bool(self._request.metric) and is_in_epoch and not self._trained_steps
        return super().batches(dataset, **options)

    def source(self, dataset: Any, **options: Any) -> BatchSource:
        return self._interrupted or super().source(dataset, **options)

    def log(self, values: Mapping[str, Any]) -> None:
        self._note_values({name_metric(key): value for key, value in to_scalars(values).items()})

    def evaluate(self, *arguments: Any, **options: Any) -> dict[str, Any]:
        call = partial(super().evaluate, *arguments, **options)

        def select_numbers(scores: Mapping[str, Any]) -> dict[str, float]:
            name = options.get("name", "evaluate")
            numbers = {k: v for k, v in scores.items() if isinstance(v, int | float)}
            return {name_metric(key, name): float(value) for key, value in numbers.items()}

        began = time.perf_counter()
        scores = call()
        self._resumed_at += time.perf_counter() - began
        self._note_values(values := select_numbers(scores))
        if (value := values.get(self._request.metric or "")) is not None:
            if self._goal_metric.unverified is not None and math.isfinite(value):
                self._goal_metric.is_ambiguous |= value != self._goal_metric.unverified.value
            norms = trial_facts.measure_weights(self._model)
            self._goal_metric.unverified = _Evaluation(lambda: select_numbers(call()), value, norms)
        return scores

    def begin_step(self, source: BatchSource) -> TrainingStep | None:
        if self._command is None:
            self._begin()
        assert self._command is not None
        if self._goal_metric.unverified is not None:
            self._verify(self._goal_metric.unverified)
            self._goal_metric.unverified = None
        if self._restore_modes is not None:
            self._restore_modes()
            self._restore_modes = None
        if self._shown_epoch is _ShownEpoch.STEPPED:
            self._shown_epoch = _ShownEpoch.ENDED
            self._interrupts = self._awaits_report
        while not self._interrupt(source):
            if self._trained_steps < self._command.step or self._awaits_report:
                if self._command.patience and self._request.waiting_batch:
                    _set_batch(source, self._request.waiting_batch)
                return super().begin_step(source)
            self._channel.send(self._build_report(source, self._command))
            self._wait()
            if self._command.patience:
                rates = self._session.executor.rates
                rates.imposed = partial(list, [{"lr": 0.0} for _ in rates.base])
                self._interrupts = self._loop.has_body and self._awaits_report
        return None

    def _interrupt(self, source: BatchSource) -> bool:
        """End the loop over the batches if that is due. The epoch's body will run again."""
        if not (self._interrupts and self._trained_steps):
            return False
        self._interrupts = False
        if (epoch := self.epoch) != self._session.epochs.current:
            return False
        self._interrupted = source
        self._repeats_epoch = True
        self._restore_modes = self._copy_modes()
        self._loop.undo_rest_of_step()
        self._session.executor.rates.hold(epoch)
        return True

    def _copy_modes(self) -> Callable[[], None]:
        """Return a function that restores the modules' train or eval modes."""
        sources = [self._model, *(part.source for part in self._worker_state.parts)]
        roots = [source for source in sources if isinstance(source, torch.nn.Module)]
        modes = [(module, module.training) for root in roots for module in root.modules()]

        def restore() -> None:
            for module, is_training in modes:
                module.training = is_training

        return restore

    def _verify(self, own: _Evaluation) -> None:
        if own.norms != trial_facts.measure_weights(self._model):
            self._goal_metric.repeat = None
        elif not self._goal_metric.has_tried_repeat:
            value = own.repeat()[self._request.metric or ""]
            if math.isclose(value, own.value, rel_tol=1e-4):
                self._goal_metric.repeat = own.repeat
        self._goal_metric.has_tried_repeat = True

    @property
    def _awaits_report(self) -> bool:
        """Whether the script may still report the metric for the command's step."""
        assert self._command is not None
        step, patience = self._command.step, self._command.patience
        if patience:
            is_missing = self._goal_metric.repeat is None and self._goal_metric.step < step
            return is_missing and self._trained_steps < step + patience
        epoch = self._session.epochs.current
        is_over = epoch is not None and self._progress.epoch > epoch
        is_last = self._session.length.wants_stop  # The script would go on to its saving code.
        is_needed = bool(self._request.metric) and self._goal_metric.repeat is None
        return is_needed and is_over and not is_last

    def _begin(self) -> None:
        if self._request.record_every:
            first = split(self._session.executor.optimizer)[0]
            _TRIAL.track(first.register_step_pre_hook(self._record_settings).remove)
        if self._request.branch is not None:
            self._load_branch(self._request.branch)
        self._wait()

    def _wait(self) -> None:
        try:
            self._command = self._channel.recv()
        except (EOFError, ConnectionError):
            os._exit(0)  # An exception would run the script's `finally` blocks, which may save.
        self._resumed_at = time.perf_counter()

    def _build_report(
        self, source: BatchSource, command: Command, *, has_ended: bool = False
    ) -> TrialReport:
        seconds = time.perf_counter() - self._resumed_at
        if command.evaluate and self._goal_metric.repeat is not None:
            self._note_values(self._goal_metric.repeat())
        if command.save is not None:
            torch.save(self._session.worker_state.snapshot()["model"], command.save)
        losses = self._unreported.losses
        weight = sum(weight for _, weight in losses)
        report = TrialReport(
            loss=sum(loss * share for loss, share in losses) / weight if weight else 0.0,
            seconds=seconds,
            values=self._unreported.values,
            can_evaluate=self._goal_metric.repeat is not None,
            is_ambiguous=self._goal_metric.is_ambiguous,
            facts={} if self._has_reported else self._describe(source),
            step=self._trained_steps,
            samples=self.samples_seen,
            metric_step=self._goal_metric.step,
            validates_at=self._goal_metric.first,
            settings=self._unreported.settings,
            trained_bytes=trial_facts.count_trained_bytes(self._model),
            has_ended=has_ended,
        )
        self._has_reported = True
        self._unreported = _Unreported()
        return report

    def _describe(self, source: BatchSource) -> dict[str, Any]:
        session = self._session
        assert session.steps.last is not None
        batch = session.steps.last.plan.global_batch
        lengths = [
            session.length.max_steps,
            session.length.max_samples and -(-session.length.max_samples // batch),
        ]
        if session.length.max_epochs and (
            steps := source.limit_steps or -(-(source.length or 0) // batch)
        ):
            lengths.append(session.length.max_epochs * steps)
        directory = self._request.command.directory
        return {
            "global_batch": batch,
            "grows_to": session.length.growth.policy.samples if session.length.growth else None,
            "local_batch": source.batching.local_batch,
            "micro_batch": source.batching.micro_batch,
            "samples": source.length,
            "steps": min(filter(None, lengths), default=None),
            "base_lrs": session.executor.rates.base,
            "default_lrs": list_default_lrs(split(session.executor.optimizer)),
            "first_loss": self._first_loss,
            "cycles_momentum": "max_momentum" in session.executor.optimizer.param_groups[0],
            **trial_facts.describe_process(self._model, directory, self._environment),
        }

    def _load_branch(self, branch: BranchStart) -> None:
        state = fill_base_weights(load_torch_file(branch.state), self._model)
        if branch.weights is not None:
            state["model"] = load_torch_file(branch.weights)
        executor = self._session.executor
        try:
            load_model_state(self._model, state["model"], state.get("model_metadata"))
            missing = self._worker_state._find_missing_groups(state)
            executor.managed_optimizer.load_state_dict(state["optimizer"], missing)
        except (RuntimeError, ValueError, KeyError) as error:
            raise UsageError(
                f"The checkpoint does not fit the script ({' '.join(str(error).split())}). Restore "
                "the script that the run trained."
            ) from error
        # Without the decay, a larger batch would gain from its lower noise alone.
        shape = linear_decay(branch.steps, 8 * branch.steps)
        rates = state["base_lrs"]
        saved = state["optimizer"]["param_groups"]

        def set_rates(*_: Any) -> None:
            for group, rate, old in zip(
                executor.optimizer.param_groups, rates, saved, strict=False
            ):
                group["lr"] = (
                    branch.lr
                    * shape(8 * self._trained_steps)
                    * (rate / rates[0] if rates[0] else 1)
                )
                group.update({key: old[key] for key in ("momentum", "betas") if key in old})

        for optimizer in split(executor.optimizer):
            _TRIAL.track(optimizer.register_step_pre_hook(set_rates).remove)
        extend_one_cycle()


def _set_batch(source: BatchSource, global_batch: int) -> None:
    source.batching = Batching(
        policy=Constant(global_batch),
        samples=source.batching.samples,
        local_batch=source.batching.local_batch,
        micro_batch=source.batching.micro_batch,
    )
