"""Which sizes an adapted trainer can have in restart mode, and when it may restart for new workers.

Unless the batch follows the workers, a size has to divide the number of a step's batches, which the ranks
report once their trainer exists. The ``trainer`` event stores what they have reported.
"""

from __future__ import annotations

import dataclasses
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from shoal._support.trainer_progress import TrainerProgress
from shoal.launcher.membership.mode import Attempt, ModeService
from shoal.launcher.outputs.display import count_workers

# Joins wait, so that restarts take at most this share of the time.
MAX_RESTART_SHARE = 0.05


@dataclasses.dataclass(frozen=True, kw_only=True)
class TrainerFacts:
    """What is known over all attempts. Unknown numbers are 0.

    Attributes:
        batches: What a size must divide. With several trainings, it divides the batches of each.
        global_batch, total_steps: Those of the latest training.
        most_workers, is_growing: See ``TrainerProgress``.
        size_reason: Why the size cannot change, if it cannot.
    """

    batches: int = 0
    global_batch: int = 0
    total_steps: int = 0
    most_workers: int = 0
    is_growing: bool = False
    size_reason: str = ""


def _is_changing(facts: TrainerFacts | TrainerProgress) -> bool:
    return facts.is_growing or facts.most_workers > 0


class TrainerSizes:
    """The caller holds a lock. Only the main thread calls :meth:`update`.

    Args:
        record: Logs an event.
        events: Those of the run's earlier launches.
    """

    def __init__(
        self,
        modes: ModeService,
        replica_size: int,
        record: Callable[..., None],
        events: Sequence[Mapping[str, Any]],
    ) -> None:
        self._modes = modes
        self._replica_size = replica_size
        self._record = record
        stored = next((event for event in reversed(events) if event.get("kind") == "trainer"), None)
        names = [field.name for field in dataclasses.fields(TrainerFacts)]
        self._facts = TrainerFacts(**{name: stored[name] for name in names} if stored else {})
        self._trained = [e["workers"] for e in events if e.get("kind") == "trained_size"]
        self._refused: set[int] = set()

    def update(self, attempt: Attempt) -> None:
        """Take in the ranks' reports, and say once what another size changes."""
        report = attempt.trainer
        before = self._facts
        # A restart passes through the script's finished trainings, whose batch may be another.
        is_latest = report.total_steps >= before.total_steps
        global_batch = report.batches * report.local_batch if is_latest else 0
        latest = report if report.batches else before
        # Another batch takes the place of the last, and so does the number of steps that it predicts.
        has_changed = report.batches and (_is_changing(report) or _is_changing(before))
        kept = TrainerFacts() if has_changed else before
        self._facts = TrainerFacts(
            batches=0 if latest.most_workers else math.gcd(kept.batches, report.batches),
            global_batch=0 if _is_changing(latest) else global_batch or before.global_batch,
            total_steps=max(kept.total_steps, report.total_steps),
            most_workers=latest.most_workers,
            is_growing=latest.is_growing,
            size_reason=before.size_reason or report.size_reason,
        )
        if has_changed and self._facts.batches != before.batches:
            self._refused.clear()
        if report.wants_other_size and not report.is_doubling:
            self._refused.add(attempt.size)
        if attempt.has_stepped and attempt.size not in self._trained:
            is_first_other = set(self._trained) <= {self._first_size}
            self._trained.append(attempt.size)
            if is_first_other and (text := self.describe_batch(attempt.size)):
                self._record("note", text=text)
        if self._facts != before:
            self._record("trainer", **dataclasses.asdict(self._facts))
        if self._facts.size_reason and not before.size_reason:
            self._record("note", text=self.explain())

    @property
    def _first_size(self) -> int:
        return self._modes.setup.start.first_size or 0

    def list_allowed(self, most: int) -> list[int]:
        """Return the sizes up to ``most`` at which the trainer can run, as far as is known."""
        facts = self._facts
        if facts.size_reason:
            has_had_first = self._first_size in self._trained
            sizes = {self._first_size, *([] if has_had_first else self._trained[-1:])}
        else:
            largest = facts.batches or facts.most_workers or most
            candidates = range(self._replica_size, min(most, largest) + 1)
            sizes = {n for n in candidates if not (facts.batches % n or n % self._replica_size)}
        return sorted(size for size in sizes - self._refused if size <= most)

    def explain(self) -> str:
        """Say which sizes the run can have, and why."""
        facts = self._facts
        sizes = self.list_allowed(max(facts.batches, self._first_size, *self._trained))
        *others, last = map(str, sizes or [self._first_size])
        choices = f"{', '.join(others)} or {last} workers" if others else count_workers(int(last))
        if facts.size_reason:
            return f"The run can only train on {choices}. {facts.size_reason}"
        if facts.batches:
            replicas = " in whole replicas" if self._replica_size > 1 else ""
            return f"The workers share each step's batches evenly{replicas}, which takes {choices}."
        if 0 < facts.most_workers < sys.maxsize:
            return f"The batch's cap has room for {count_workers(facts.most_workers)}."
        if self._replica_size > 1:
            return f"Only whole replicas of {self._replica_size} workers train."
        return ""

    def describe_batch(self, size: int) -> str:
        """Say that the steps at ``size`` are the first size's, if their batch is known."""
        if not self._facts.global_batch or size == self._first_size:
            return ""
        return (
            f"The global batch stays {self._facts.global_batch:,}: on {count_workers(size)}, each step "
            f"has the samples and the learning rate that it would have on {self._first_size}."
        )


class RestartBudget:
    """Measures restarts, each from the end of training to the next step. Times are monotonic."""

    def __init__(self) -> None:
        self._first_step_at: float | None = None
        self._stopped_at: float | None = None
        self._resumed_at = -math.inf
        self._last_seconds = 0.0
        self._total_seconds = 0.0

    def note_stop(self, now: float) -> None:
        if self._stopped_at is None and self._first_step_at is not None:
            self._stopped_at = now

    def note_step(self, now: float) -> None:
        if self._first_step_at is None:
            self._first_step_at = now
        elif self._stopped_at is not None:
            self._last_seconds = now - self._stopped_at
            self._total_seconds += self._last_seconds
            self._resumed_at = now
            self._stopped_at = None

    def skip(self, seconds: float) -> None:
        """Leave out time in which the run has waited for workers."""
        if self._stopped_at is not None:
            self._stopped_at += seconds

    def count_wait_seconds(self, now: float) -> float:
        """Return how long a restart as slow as the last one has to wait. During a restart, it is infinite.

        It has to fit the share of either the whole launch, or the time since the last one.
        """
        if self._first_step_at is None:
            return 0.0
        if self._stopped_at is not None:
            return math.inf
        last = self._last_seconds
        overall_at = self._first_step_at + (self._total_seconds + last) / MAX_RESTART_SHARE - last
        recent_at = self._resumed_at + last / MAX_RESTART_SHARE - last
        return max(0.0, min(overall_at, recent_at) - now)
