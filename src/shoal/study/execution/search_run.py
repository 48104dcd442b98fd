"""Run one search: schedule, train, evaluate and record its trials.

Each evaluation is written to the journal before the scheduler sees it. Between rounds the search
can be checkpointed, and another process can resume it bit for bit.
"""

from __future__ import annotations

import contextlib
import math
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from torch import Tensor

from shoal.study.directory import StudyDirectory
from shoal.study.engines.contract import Engine, SavedTrial
from shoal.study.execution.checkpoint import (
    SearchCheckpoint,
    delete_checkpoints,
    load_checkpoint,
    save_checkpoint,
)
from shoal.study.execution.claims import SearchClaim
from shoal.study.execution.evaluation import PerSampleMetric
from shoal.study.execution.extension import PreviousSearch
from shoal.study.storage.study_writer import StudyWriter
from shoal.study.trials.records import (
    CONFIRM,
    Curve,
    Evaluation,
    Measured,
    Outcome,
    SearchKey,
    Trial,
)


class TrialScheduler(Protocol):
    """Decides how far each trial trains, for a search or a confirmation."""

    @property
    def finished(self) -> bool:
        """Whether no trial needs further training."""
        ...

    def wanted(self) -> Mapping[int, int]:
        """Return the next grid point of each unfinished trial."""
        ...

    def add(self, trial: int, evaluation: Evaluation) -> None:
        """Record a trial's next evaluation."""
        ...

    def forget(self, trial: int) -> None:
        """Restart a trial from step 0."""
        ...

    def outcome(self, trial: int) -> Outcome:
        """Return a trial's final outcome."""
        ...

    def summary(self) -> dict[str, Any]:
        """Return the result as JSON values."""
        ...


class SearchEvaluator(Protocol):
    """Evaluates trials at grid points."""

    def evaluate_portion(
        self, engine: Engine, steps: Mapping[int, int]
    ) -> Mapping[int, Evaluation]:
        """Evaluate trials that ``engine`` has trained to ``steps``, keyed by trial id."""
        ...

    def measure(self, weights: Mapping[str, Tensor], split: str) -> Mapping[str, Measured]:
        """Measure every metric on a complete split."""
        ...

    def outcomes(self, trial: int) -> Sequence[PerSampleMetric]:
        """Return the per-sample outcomes of the last evaluation, if it was near a goal."""
        ...

    def forget(self, trial: int) -> None:
        """Drop a trial's state."""
        ...

    def state_dict(self) -> dict[str, Any]:
        """Return the per-trial state as JSON values."""
        ...

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Replace the per-trial state."""
        ...


class SearchBackend(Protocol):
    """Creates the engine and evaluator of each search."""

    def engine(self, key: SearchKey) -> Engine:
        """Build an engine for a search."""
        ...

    def measuring(self, key: SearchKey) -> SearchEvaluator:
        """Build an evaluator for a search."""
        ...


@dataclass(frozen=True, kw_only=True)
class SearchComponents:
    """The objects that a search runs with.

    Attributes:
        trials: Maps an id to its trial.
        stored: The search's data from before the study was extended.
        void: Maps (trials, curves, horizon or None if short) to the void goal values.
    """

    trials: Callable[[int], Trial]
    scheduler: TrialScheduler
    engine: Engine
    evaluator: SearchEvaluator
    rows: StudyWriter
    directory: StudyDirectory
    stored: PreviousSearch | None = None
    void: Callable[[Sequence[Trial], Sequence[Curve], int | None], Sequence[float]] = lambda *_: ()


CHECKPOINT_SECONDS = 2.0
"""Minimum time between checkpoints."""
CHECKPOINT_TIME_FRACTION = 0.05
"""Maximum fraction of time spent on checkpoints."""


class SearchRun:
    """Run or resume a claimed search. ``stopped`` is polled between rounds."""

    def __init__(
        self,
        key: SearchKey,
        tools: SearchComponents,
        *,
        claim: SearchClaim,
        stopped: Callable[[], bool],
    ) -> None:
        self.key = key
        self._tools = tools
        self._claim = claim
        self._stopped = stopped
        self._attempts: dict[int, str] = {}
        self._trials: dict[int, Trial] = {}
        self._curves: dict[int, list[Evaluation]] = {}
        self._running: set[int] = set()
        self._place = tools.directory.search(key)
        self._began = self._saved_at = time.monotonic()
        self._seconds_before = 0.0
        self._save_seconds = 0.0
        self._steps_trained = 0

    def run(self) -> bool:
        """Return True once the search is finished, or False after stopping with a checkpoint.

        Raises:
            ClaimLost: Another process took over.
            OSError: The disk is full. Earlier rows are kept.
        """
        tools = self._tools
        self._restore()
        while not tools.scheduler.finished:
            for round_ in self._rounds(self._wanted()):
                self._claim.check()
                self._train(round_)
                if self._stopped():
                    self._save_checkpoint()
                    self._write_row(tools.scheduler.summary(), str(Outcome.PREEMPTED))
                    return False
                if self._checkpoint_is_due():
                    self._save_checkpoint()
        self._end()
        return True

    @property
    def _seconds(self) -> float:
        return self._seconds_before + time.monotonic() - self._began

    def _wanted(self) -> Mapping[int, int]:
        """Return the next targets, restarting any reused trial whose weights are gone."""
        scheduler = self._tools.scheduler
        while gone := self._curves.keys() & (scheduler.wanted().keys() - self._running):
            for number in gone:
                scheduler.forget(number)
                del self._trials[number], self._attempts[number], self._curves[number]
        return scheduler.wanted()

    def _rounds(self, wanted: Mapping[int, int]) -> Iterator[dict[int, int]]:
        """Split the targets into groups that the engine trains together."""
        for number in sorted(wanted):
            if number not in self._running:
                self._admit(number)
        portions: Sequence[Sequence[int]] = self._tools.engine.portions(sorted(wanted))
        for portion in portions:
            yield {number: wanted[number] for number in portion}

    def _admit(self, number: int) -> None:
        trial = self._tools.trials(number)
        self._trials[number] = trial
        self._attempts[number] = uuid.uuid4().hex
        self._curves[number] = []
        self._write_trial(number)
        self._tools.engine.admit(trial)
        self._running.add(number)

    def _write_trial(self, number: int) -> None:
        """Record this attempt as the trial's current one."""
        self._tools.rows.trial(
            self._trials[number],
            attempt=self._attempts[number],
            segment=self._claim.number,
            engine=self._tools.engine.name,
        )

    def _train(self, targets: Mapping[int, int]) -> None:
        tools = self._tools
        before = {number: tools.engine.step(number) for number in targets}
        tools.engine.advance(targets)
        evaluations = tools.evaluator.evaluate_portion(tools.engine, targets)
        for number, step in targets.items():
            self._steps_trained += step - before[number]
            evaluation = evaluations[number]
            tools.rows.evaluation(
                self.key,
                number,
                evaluation,
                attempt=self._attempts[number],
                segment=self._claim.number,
            )
            self._write_samples(number, step)
            self._curves[number].append(evaluation)
            tools.scheduler.add(number, evaluation)
            if evaluation.diverged:
                self._release_trial(number)

    def _write_samples(self, number: int, step: int) -> None:
        if self.key.repeat == CONFIRM:
            return  # Validation noise is estimated for searches only.
        for outcomes in self._tools.evaluator.outcomes(number):
            self._tools.rows.samples(
                self.key,
                number,
                step,
                outcomes.metric,
                outcomes.values,
                attempt=self._attempts[number],
                segment=self._claim.number,
            )

    def _release_trial(self, number: int) -> None:
        """Release a diverged trial."""
        self._tools.engine.release(number)
        self._tools.evaluator.forget(number)
        self._running.discard(number)

    def _checkpoint_is_due(self) -> bool:
        since = time.monotonic() - self._saved_at
        return since >= max(CHECKPOINT_SECONDS, self._save_seconds / CHECKPOINT_TIME_FRACTION)

    def _save_checkpoint(self) -> None:
        began = time.monotonic()
        tensors: dict[str, Tensor] = {}
        trials: dict[str, object] = {}
        for number, attempt in self._attempts.items():
            entry: dict[str, object] = {
                "attempt": attempt,
                "address": self._trials[number].address,
                "curve": [_encode_evaluation(evaluation) for evaluation in self._curves[number]],
            }
            if number in self._running:
                saved = self._tools.engine.save(number)
                entry |= {"step": saved.step, "losses": [saved.first_loss, saved.recent_loss]}
                tensors |= {f"{number}/{name}": t for name, t in saved.tensors.items()}
            trials[str(number)] = entry
        facts = {
            "engine": self._tools.engine.name,
            "seconds": self._seconds,
            "trial_steps": self._steps_trained,
            "trials": trials,
            "measuring": self._tools.evaluator.state_dict(),
        }
        save_checkpoint(
            self._place, SearchCheckpoint(segment=self._claim.number, facts=facts, tensors=tensors)
        )
        self._saved_at = time.monotonic()
        self._save_seconds = self._saved_at - began
        self._write_progress(finished=False)

    def _restore(self) -> None:
        paused = load_checkpoint(self._place)
        if paused is None or not self._is_compatible(paused.facts):
            self._load_previous_search()
        else:
            self._load_checkpoint(paused)
        for number, curve in self._curves.items():
            # Supersede any attempts that another owner began but never checkpointed.
            self._write_trial(number)
            for evaluation in curve:
                self._tools.scheduler.add(number, evaluation)

    def _is_compatible(self, facts: Any) -> bool:
        """Return whether a checkpoint has the same engine and trial addresses."""
        if facts["engine"] != self._tools.engine.name:
            return False
        with contextlib.suppress(IndexError):  # The checkpoint has more seeds or winners.
            return all(
                self._tools.trials(int(number)).address == entry["address"]
                for number, entry in facts["trials"].items()
            )
        return False

    def _load_checkpoint(self, paused: SearchCheckpoint) -> None:
        facts: Any = paused.facts
        self._tools.evaluator.load_state_dict(facts["measuring"])
        self._seconds_before, self._steps_trained = facts["seconds"], facts["trial_steps"]
        states: dict[int, dict[str, Tensor]] = {}
        for name, tensor in paused.tensors.items():
            number, _, rest = name.partition("/")
            states.setdefault(int(number), {})[rest] = tensor
        for text, entry in facts["trials"].items():
            number = int(text)
            self._trials[number] = self._tools.trials(number)
            self._attempts[number] = entry["attempt"]
            self._curves[number] = [_evaluation(row) for row in entry["curve"]]
            if "step" in entry:
                first, recent = entry["losses"]
                saved = SavedTrial(
                    step=entry["step"],
                    tensors=states.get(number, {}),
                    first_loss=first,
                    recent_loss=recent,
                )
                self._tools.engine.admit(self._trials[number], saved)
                self._running.add(number)

    def _load_previous_search(self) -> None:
        """Reuse the measurements from before the study was extended."""
        stored = self._tools.stored
        if stored is None:
            return
        self._seconds_before = float(stored.end["seconds"])
        self._steps_trained = int(stored.end["trial_steps"])
        for number, curve in stored.curves.items():
            self._trials[number] = self._tools.trials(number)
            self._attempts[number] = stored.attempts[number]
            self._curves[number] = list(curve.evaluations)

    def _end(self) -> None:
        self._claim.check()
        tools = self._tools
        for number in sorted(self._trials):
            tools.rows.outcome(
                self.key,
                number,
                tools.scheduler.outcome(number),
                max(self._last_step(number), 0),
                attempt=self._attempts[number],
                segment=self._claim.number,
            )
        self._write_progress(finished=True)
        summary = tools.scheduler.summary()
        self._write_row(summary, str(summary["state"]))
        tools.directory.write_end(
            self.key,
            self._claim.number,
            {
                "engine": tools.engine.name,
                "seconds": self._seconds,
                "trial_steps": self._steps_trained,
                "trials": len(self._trials),
                "diverged": sum(c[-1].diverged for c in self._curves.values() if c),
                "closest": self._closest(summary),
                "void": self._invalid_goals(summary),
                **summary,
            },
        )
        delete_checkpoints(self._place)

    def _invalid_goals(self, summary: Mapping[str, Any]) -> list[float]:
        """Return the goal values whose winner should not be confirmed."""
        numbers = sorted(self._trials)
        trials = [self._trials[number] for number in numbers]
        curves = [Curve(evaluations=list(self._curves[number])) for number in numbers]
        end = None if summary["state"] == "short" else summary["end"]
        return list(self._tools.void(trials, curves, end))

    def _closest(self, summary: Mapping[str, Any]) -> dict[str, object] | None:
        """Measure the best final value for a missed goal, since stored values may be only bounds."""
        missed = [goal for goal in summary["goals"] if goal.get("steps") is None]
        if not missed or self.key.repeat == CONFIRM:
            return None
        metric = missed[0]["metric"]
        measure, weights = self._tools.evaluator.measure, self._tools.engine.weights
        found: list[dict[str, Any]] = []
        before = self._tools.stored.end.get("closest") if self._tools.stored is not None else None
        if before and before["trial"] not in self._running:
            found.append(before)
        for number in sorted(self._running):
            value = measure(weights(number), metric.partition("/")[0])[metric].value
            if math.isfinite(value):
                step = self._last_step(number)
                found.append({"metric": metric, "value": value, "trial": number, "step": step})
        # All values are on the same side of the missed goal.
        return min(found, key=lambda e: abs(e["value"] - missed[0]["value"]), default=None)

    def _write_row(self, summary: Mapping[str, Any], state: str) -> None:
        self._tools.rows.search(
            self.key,
            state,
            end=summary["end"],
            draws=len(self._trials),
            goals=summary["goals"],
            segment=self._claim.number,
        )

    def _last_step(self, number: int) -> int:
        curve = self._curves[number]
        return curve[-1].step if curve else -1

    def _write_progress(self, *, finished: bool) -> None:
        curves = [curve for curve in self._curves.values() if curve]
        summary = self._tools.scheduler.summary()
        self._tools.directory.write_progress(
            self.key,
            self._claim.number,
            {
                "finished": finished,
                "trials": len(self._attempts),
                "diverged": sum(curve[-1].diverged for curve in curves),
                "step": max((curve[-1].step for curve in curves), default=0),
                "trial_steps": self._steps_trained,
                "seconds": self._seconds,
                "engine": self._tools.engine.name,
                # S is final as soon as its goal is reached.
                "trials_asked": summary.get("trials_asked"),
                "goals": summary["goals"],
            },
        )


def _encode_evaluation(evaluation: Evaluation) -> list[object]:
    metrics = {name: list(measured) for name, measured in evaluation.metrics.items()}
    return [evaluation.step, metrics, evaluation.diverged]


def _evaluation(row: Sequence[Any]) -> Evaluation:
    step, metrics, diverged = row
    return Evaluation(
        step=step,
        metrics={name: Measured(value, bound) for name, (value, bound) in metrics.items()},
        diverged=diverged,
    )
