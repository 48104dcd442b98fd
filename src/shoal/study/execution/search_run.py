"""Run one search: schedule, train, evaluate and record its trials.

Each evaluation is written to the journal before the scheduler sees it. Between rounds the search
can be checkpointed, and another process can resume it bit for bit. Each checkpoint is named after
its owner's claim number, so it has a single writer.
"""

from __future__ import annotations

import contextlib
import json
import math
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from shoal._support.fs import atomic_path
from shoal.study.confirmation import ConfirmationScheduler
from shoal.study.directory import StudyDirectory, list_numbered
from shoal.study.engines.contract import Engine, SavedTrial
from shoal.study.execution.claims import SearchClaim
from shoal.study.execution.evaluation import PerSampleMetric
from shoal.study.execution.extension import PreviousSearch
from shoal.study.execution.search import SearchScheduler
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

FORMAT = 1
_SUFFIX = ".safetensors"


@dataclass(frozen=True, kw_only=True)
class SearchCheckpoint:
    """A search's state. ``segment`` is the writer's claim number and ``facts`` is JSON."""

    segment: int
    facts: Mapping[str, object]
    tensors: Mapping[str, Tensor]


def save_checkpoint(directory: Path, paused: SearchCheckpoint) -> Path:
    """Write a checkpoint atomically, then delete older ones. They survive a failed write."""
    path = directory / f"{paused.segment}{_SUFFIX}"
    metadata = {"format": str(FORMAT), "facts": json.dumps(paused.facts)}
    tensors = {name: tensor.contiguous() for name, tensor in paused.tensors.items()}
    # The file format requires at least one tensor.
    tensors["_"] = torch.zeros(0)
    try:
        with atomic_path(path) as temporary:
            save_file(tensors, temporary, metadata=metadata)
    except SafetensorError as error:
        raise OSError(f"{path}: {error}") from error
    for number, other in list_numbered(directory, "", _SUFFIX):
        if number < paused.segment:
            with contextlib.suppress(OSError):
                other.unlink()
    return path


def load_checkpoint(directory: Path) -> SearchCheckpoint | None:
    """Load the newest readable checkpoint, if any. Corrupt files are skipped."""
    for number, path in list_numbered(directory, "", _SUFFIX):
        try:
            with safe_open(path, framework="pt") as file:
                metadata = file.metadata()
                if metadata.get("format") != str(FORMAT):
                    continue
                facts = json.loads(metadata["facts"])
                tensors = {name: file.get_tensor(name) for name in file.keys() if name != "_"}  # noqa: SIM118
        except (OSError, SafetensorError, ValueError, KeyError):
            continue
        return SearchCheckpoint(segment=number, facts=facts, tensors=tensors)
    return None


def delete_checkpoints(directory: Path) -> None:
    """Delete the checkpoints of a finished search, including partial ones of killed runners."""
    for path in directory.glob(f"*{_SUFFIX}*"):
        with contextlib.suppress(OSError):
            path.unlink()


TrialScheduler = SearchScheduler | ConfirmationScheduler
"""Decides how far each trial trains.

Both have ``finished``, ``wanted``, ``add``, ``forget``, ``outcome`` and ``summary``.
"""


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


CHECKPOINT_SECONDS = 2.0
"""Minimum time between checkpoints."""
CHECKPOINT_TIME_FRACTION = 0.05
"""Maximum fraction of time spent on checkpoints."""


@dataclass
class _TrialRun:
    """One attempt at a trial. ``is_running`` says whether the engine holds its weights."""

    trial: Trial
    attempt: str
    curve: Curve
    is_running: bool = False


class SearchRun:
    """Run or resume a claimed search.

    Attributes:
        trials: Maps an id to its trial.
        stopped: Polled between rounds.
        stored: The search's data from before the study was extended.
        void: Maps (trials, curves, horizon or None if short) to the void goal values.
    """

    def __init__(
        self,
        *,
        key: SearchKey,
        claim: SearchClaim,
        trials: Callable[[int], Trial],
        scheduler: TrialScheduler,
        engine: Engine,
        evaluator: SearchEvaluator,
        rows: StudyWriter,
        directory: StudyDirectory,
        stopped: Callable[[], bool],
        stored: PreviousSearch | None = None,
        void: Callable[[Sequence[Trial], Sequence[Curve], int | None], Sequence[float]]
        | None = None,
    ) -> None:
        self.key = key
        self.claim = claim
        self.trials = trials
        self.scheduler = scheduler
        self.engine = engine
        self.evaluator = evaluator
        self.rows = rows
        self.directory = directory
        self.stopped = stopped
        self.stored = stored
        self.void = void

        self._runs: dict[int, _TrialRun] = {}
        self._place = directory.search(key)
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
        self._restore()
        while not self.scheduler.finished:
            for round_ in self._rounds(self._wanted()):
                self.claim.check()
                self._train(round_)
                if self.stopped():
                    self._save_checkpoint()
                    self._write_row(self.scheduler.summary(), str(Outcome.PREEMPTED))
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
        while gone := [
            n for n in self.scheduler.wanted() if n in self._runs and not self._runs[n].is_running
        ]:
            for number in gone:
                self.scheduler.forget(number)
                del self._runs[number]
        return self.scheduler.wanted()

    def _rounds(self, wanted: Mapping[int, int]) -> Iterator[dict[int, int]]:
        """Split the targets into groups that the engine trains together."""
        for number in sorted(wanted.keys() - self._runs.keys()):
            trial = self.trials(number)
            self._runs[number] = _TrialRun(trial, uuid.uuid4().hex, Curve(), is_running=True)
            self._write_trial(number)
            self.engine.admit(trial)
        for portion in self.engine.portions(sorted(wanted)):
            yield {number: wanted[number] for number in portion}

    def _stamp(self, number: int) -> dict[str, Any]:
        """Return what marks a row as this owner's, and as part of a trial's current attempt."""
        return {"attempt": self._runs[number].attempt, "segment": self.claim.number}

    def _write_trial(self, number: int) -> None:
        """Record this attempt as the trial's current one."""
        trial = self._runs[number].trial
        self.rows.trial(trial, engine=self.engine.name, **self._stamp(number))

    def _train(self, targets: Mapping[int, int]) -> None:
        before = {number: self.engine.step(number) for number in targets}
        self.engine.advance(targets)
        evaluations = self.evaluator.evaluate_portion(self.engine, targets)
        for number, step in targets.items():
            self._steps_trained += step - before[number]
            evaluation = evaluations[number]
            stamp = self._stamp(number)
            self.rows.evaluation(self.key, number, evaluation, **stamp)
            if self.key.repeat != CONFIRM:  # Validation noise is estimated for searches only.
                for kept in self.evaluator.outcomes(number):
                    self.rows.samples(self.key, number, step, kept.metric, kept.values, **stamp)
            self._runs[number].curve.evaluations.append(evaluation)
            self.scheduler.add(number, evaluation)
            if evaluation.diverged:
                self.engine.release(number)
                self.evaluator.forget(number)
                self._runs[number].is_running = False

    def _checkpoint_is_due(self) -> bool:
        since = time.monotonic() - self._saved_at
        return since >= max(CHECKPOINT_SECONDS, self._save_seconds / CHECKPOINT_TIME_FRACTION)

    def _save_checkpoint(self) -> None:
        began = time.monotonic()
        tensors: dict[str, Tensor] = {}
        trials: dict[str, object] = {}
        for number, run in self._runs.items():
            entry: dict[str, object] = {
                "attempt": run.attempt,
                "address": run.trial.address,
                "curve": [[e.step, dict(e.metrics), e.diverged] for e in run.curve.evaluations],
            }
            if run.is_running:
                saved = self.engine.save(number)
                entry |= {"step": saved.step, "losses": [saved.first_loss, saved.recent_loss]}
                tensors |= {f"{number}/{name}": t for name, t in saved.tensors.items()}
            trials[str(number)] = entry
        facts = self._describe_work() | {
            "trials": trials,
            "measuring": self.evaluator.state_dict(),
        }
        save_checkpoint(
            self._place, SearchCheckpoint(segment=self.claim.number, facts=facts, tensors=tensors)
        )
        self._saved_at = time.monotonic()
        self._save_seconds = self._saved_at - began
        self._write_progress(finished=False)

    def _restore(self) -> None:
        paused = load_checkpoint(self._place)
        if paused is not None and self._is_compatible(paused.facts):
            self._load_checkpoint(paused)
        elif (stored := self.stored) is not None:
            # Reuse the measurements from before the study was extended.
            self._seconds_before = float(stored.end["seconds"])
            self._steps_trained = int(stored.end["trial_steps"])
            for number, curve in stored.curves.items():
                own = Curve(evaluations=list(curve.evaluations))
                self._runs[number] = _TrialRun(self.trials(number), stored.attempts[number], own)
        for number, run in self._runs.items():
            # Supersede any attempts that another owner began but never checkpointed.
            self._write_trial(number)
            for evaluation in run.curve.evaluations:
                self.scheduler.add(number, evaluation)

    def _is_compatible(self, facts: Any) -> bool:
        """Return whether a checkpoint has the same engine and trial addresses."""
        if facts["engine"] != self.engine.name:
            return False
        with contextlib.suppress(IndexError):  # The checkpoint has more seeds or winners.
            return all(
                self.trials(int(number)).address == entry["address"]
                for number, entry in facts["trials"].items()
            )
        return False

    def _load_checkpoint(self, paused: SearchCheckpoint) -> None:
        facts: Any = paused.facts
        self.evaluator.load_state_dict(facts["measuring"])
        self._seconds_before, self._steps_trained = facts["seconds"], facts["trial_steps"]
        states: dict[int, dict[str, Tensor]] = {}
        for name, tensor in paused.tensors.items():
            number, _, rest = name.partition("/")
            states.setdefault(int(number), {})[rest] = tensor
        for text, entry in facts["trials"].items():
            number = int(text)
            trial = self.trials(number)
            curve = Curve(evaluations=[_decode_evaluation(*row) for row in entry["curve"]])
            self._runs[number] = _TrialRun(trial, entry["attempt"], curve, "step" in entry)
            if "step" in entry:
                first, recent = entry["losses"]
                own = states.get(number, {})
                saved = SavedTrial(
                    step=entry["step"], tensors=own, first_loss=first, recent_loss=recent
                )
                self.engine.admit(trial, saved)

    def _end(self) -> None:
        self.claim.check()
        runs = dict(sorted(self._runs.items()))
        for number, run in runs.items():
            outcome = self.scheduler.outcome(number)
            self.rows.outcome(
                self.key, number, outcome, max(run.curve.step, 0), **self._stamp(number)
            )
        self._write_progress(finished=True)
        summary = self.scheduler.summary()
        self._write_row(summary, str(summary["state"]))
        end = None if summary["state"] == "short" else summary["end"]
        # The winners of void goals are not confirmed.
        trials = [run.trial for run in runs.values()]
        void = self.void(trials, [run.curve for run in runs.values()], end) if self.void else ()
        result = self._describe_work() | {"closest": self._closest(summary), "void": list(void)}
        self.directory.write_end(
            self.key, self.claim.number, result | self._count_trials() | summary
        )
        delete_checkpoints(self._place)

    def _closest(self, summary: Mapping[str, Any]) -> dict[str, object] | None:
        """Measure the best final value for a missed goal, since stored values may be only bounds."""
        missed = [goal for goal in summary["goals"] if goal.get("steps") is None]
        if not missed or self.key.repeat == CONFIRM:
            return None
        metric = missed[0]["metric"]
        split = metric.partition("/")[0]
        found: list[dict[str, Any]] = []
        before = self.stored.end.get("closest") if self.stored is not None else None
        running = sorted(number for number, run in self._runs.items() if run.is_running)
        if before and before["trial"] not in running:
            found.append(before)
        for number in running:
            value = self.evaluator.measure(self.engine.weights(number), split)[metric].value
            if math.isfinite(value):
                step = self._runs[number].curve.step
                found.append({"metric": metric, "value": value, "trial": number, "step": step})
        # All values are on the same side of the missed goal.
        return min(found, key=lambda e: abs(e["value"] - missed[0]["value"]), default=None)

    def _write_row(self, summary: Mapping[str, Any], state: str) -> None:
        self.rows.search(
            self.key,
            state,
            end=summary["end"],
            draws=len(self._runs),
            goals=summary["goals"],
            segment=self.claim.number,
        )

    def _write_progress(self, *, finished: bool) -> None:
        summary = self.scheduler.summary()
        progress = {
            "finished": finished,
            "step": max([0, *(run.curve.step for run in self._runs.values())]),
            # S is final as soon as its goal is reached.
            "trials_asked": summary.get("trials_asked"),
            "goals": summary["goals"],
        }
        progress |= self._count_trials() | self._describe_work()
        self.directory.write_progress(self.key, self.claim.number, progress)

    def _describe_work(self) -> dict[str, object]:
        """Return the cost so far, which checkpoints, progress files and results all hold."""
        engine = self.engine.name
        return {"engine": engine, "seconds": self._seconds, "trial_steps": self._steps_trained}

    def _count_trials(self) -> dict[str, int]:
        diverged = sum(run.curve.diverged_at is not None for run in self._runs.values())
        return {"trials": len(self._runs), "diverged": diverged}


def _decode_evaluation(step: int, metrics: Mapping[str, Any], diverged: bool) -> Evaluation:
    measured = {name: Measured(*pair) for name, pair in metrics.items()}
    return Evaluation(step=step, metrics=measured, diverged=diverged)
