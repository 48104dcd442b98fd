"""What a worker writes down while it trains: metrics rows, membership events, progress."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from shoal._support.journal import Journal
from shoal.distributed.base import Change, World
from shoal.fleet.batch_policy import idle_remedy, idle_workers
from shoal.fleet.progress import TrainingProgress
from shoal.fleet.step.executor import CommittedStep
from shoal.fleet.step.plan import StepPlan
from shoal.scaling import Rule, check_range


class RunRecorder:
    """Writes this worker's metrics file and hands events to the supervisor.

    Args:
        world: takes events and progress.
        name: this worker's name; its metrics go to ``metrics/NAME.jsonl``.
        run_dir: the run's directory, or None to write nothing.
        owns_events: no supervisor prints events and writes ``events.jsonl``, so this worker does.
    """

    def __init__(self, world: World, *, name: str, run_dir: Path | None, owns_events: bool) -> None:
        self._world = world
        self._name = name
        self.run_dir = run_dir
        self._owns_events = owns_events
        # Opened by the first row, so that a mistake found before it leaves nothing behind.
        self._metrics: Journal | None = None
        self._events: Journal | None = None
        self._ended: set[str] = set()
        self._known_batches: set[int] = set()
        self._known_idle: set[int] = set()
        self._standing: dict[str, float | int | str] = {}
        self._pending: list[Change] = []
        self._last_commit = time.monotonic()
        self._gap_from: float | None = None
        self.seconds_by_phase: dict[str, float] = {}
        """Seconds that this worker has spent in each phase, those of the present one left out."""
        self._phase, self._phase_from = "", time.monotonic()

    def changes(self, changes: list[Change]) -> None:
        """Keep membership changes until the first commit after them, which ends their gap."""
        if changes and not self._pending:
            self._gap_from = self._last_commit
        self._pending.extend(changes)

    def standing(
        self,
        progress: TrainingProgress,
        *,
        workers: int,
        total_samples: int | None,
        plan: StepPlan | None,
        last: CommittedStep | None,
    ) -> None:
        """Renew what the supervisor is told with every phase."""
        now: dict[str, float | int | str] = {
            "step": progress.step,
            "samples": progress.cursor,
            "commits": progress.commits,
            "epoch": progress.epoch,
            "workers": workers,
        }
        if total_samples is not None:
            now["total_samples"] = total_samples
        if plan is not None:
            now["global_batch"] = plan.nominal
        if last is not None:
            now |= {"lr": last.lr, "lr_target": last.lr_target, "loss": last.loss}
        self._standing = now

    def check_range(self, rule: Rule[Any], global_batch: int) -> None:
        """Warn, once for each global batch, outside of what the scaling rule was tested at."""
        if global_batch in self._known_batches:
            return
        self._known_batches.add(global_batch)
        text = check_range(rule, global_batch)
        if text is not None:
            print(f"shoal: {text}", file=sys.stderr, flush=True)

    def check_idle(self, plan: StepPlan, micro_batch: int) -> None:
        """Say, once for each number of workers, that a full step leaves some of them without samples."""
        workers = plan.membership.workers
        full = plan.stop - plan.start == plan.nominal
        if not plan.someone_idle or not full or workers in self._known_idle:
            return
        self._known_idle.add(workers)
        if 0 not in plan.membership.ranks:
            return
        idle = idle_workers(plan.nominal, micro_batch, workers)
        pieces = workers - idle
        print(
            f"shoal: {idle} of {workers} workers {'has' if idle == 1 else 'have'} no share of a step; a "
            f"global batch of {plan.nominal} samples is {pieces} micro-batch{'es' * (pieces != 1)} of at "
            f"most {micro_batch}; {idle_remedy(plan.nominal, workers)}",
            file=sys.stderr,
            flush=True,
        )

    def phase(self, phase: str) -> None:
        """Tell the supervisor what this worker is doing: the watchdog judges by it who hangs."""
        if phase != self._phase:
            now = time.monotonic()
            if self._phase:
                spent = self.seconds_by_phase.get(self._phase, 0.0)
                self.seconds_by_phase[self._phase] = spent + now - self._phase_from
            self._phase, self._phase_from = phase, now
        self._world.report({**self._standing, "phase": phase})

    def committed(
        self, done: CommittedStep, progress: TrainingProgress, *, samples: int | None = None
    ) -> list[dict[str, object]]:
        """Write one committed step; returns the membership events it brought to an end.

        Args:
            done: the step.
            progress: of the fleet.
            samples: trained by all workers together by the end of the step, where the step alone does
                not tell: it was one worker's own.
        """
        now, moment = time.time(), time.monotonic()
        self._store(done, progress, now, samples)
        pending, self._pending = self._pending, []
        joined = {name for change in pending if change.kind == "join" for name in change.names}
        since = self._gap_from if self._gap_from is not None else moment
        rows = [
            _membership_event(change, done, progress, now, moment - since)
            for change in pending
            if not change.names or _speaks(done, joined)
        ]
        for row in rows:
            self.event(row)
            if self._owns_events:
                print(event_line(row), file=sys.stderr, flush=True)
        self._last_commit, self._gap_from = moment, None
        return rows

    def _store(
        self, done: CommittedStep, progress: TrainingProgress, now: float, samples: int | None
    ) -> None:
        """Write one metrics row; a full disk costs the metrics, not the training."""
        if self.run_dir is None or "metrics" in self._ended:
            return
        row = {
            "step": progress.step,
            "commits": progress.commits,
            "row": progress.row,
            "parent_row": done.parent_row,
            "lineage": progress.lineage,
            "epoch": (progress.cursor - 1) // progress.samples if progress.samples else 0,
            "from": done.plan.start,
            "to": done.plan.stop if samples is None else samples,
            "workers": done.plan.membership.workers,
            "rank": done.plan.membership.ranks[0],
            "global_batch": done.plan.nominal,
            "samples": progress.cursor if samples is None else samples,
            "lr": done.lr,
            "multiplier": done.multiplier,
            "lr_target": done.lr_target,
            "ramp_end_step": done.ramp_end,
            "loss": done.loss,
            "time": now,
        }
        try:
            self._metrics = self._metrics or _open(self.run_dir / "metrics" / f"{self._name}.jsonl")
            self._metrics.append(row)
        except OSError as error:
            self._end("metrics", error)

    def account(self, *, step: int, used: int, discarded: int, lost: int, is_due: bool) -> None:
        """Where replicas differ: what became of all samples drawn; a line where some were lost.

        Args:
            step: of this worker's history.
            used: samples that all workers have trained into weights that are there.
            discarded: samples whose training is lost.
            lost: of them, those since the last time.
            is_due: whether to write the account down even if none were.
        """
        drawn = {"drawn": used + discarded, "used": used, "discarded": discarded}
        if lost:
            self.event({"kind": "discarded", "step": step, "samples": lost, **drawn})
        if is_due:
            self.event({"kind": "account", "step": step, **drawn})

    def _end(self, what: str, error: OSError) -> None:
        """Write no more of these; said once."""
        self._ended.add(what)
        print(
            f"shoal: {what} of {self._name} end here ({error}); training goes on",
            file=sys.stderr,
            flush=True,
        )

    def event(self, row: Mapping[str, object]) -> None:
        """Store an event through whoever owns ``events.jsonl``."""
        row = {"time": time.time(), **row}
        if self._owns_events and self.run_dir is not None and "events" not in self._ended:
            try:
                self._events = self._events or _open(self.run_dir / "events.jsonl")
                self._events.append(dict(row))
            except OSError as error:
                self._end("events", error)
        self._world.event(row)

    def say(self, row: Mapping[str, object], text: str) -> None:
        """Store an event; where no supervisor shows it, print ``text``."""
        self.event(row)
        if self._owns_events:
            print(f"shoal: {text}", file=sys.stderr, flush=True)

    def close(self) -> None:
        """Close the files."""
        for journal in (self._metrics, self._events):
            if journal is not None:
                journal.close()


def _open(path: Path) -> Journal:
    path.parent.mkdir(parents=True, exist_ok=True)
    return Journal(path)


def resized(before: int, after: int) -> list[Change]:
    """What a resume with another number of workers changed; nobody in particular came or went.

    Only the worker that loaded the checkpoint knows of it, and speaks for it.

    Example:
        >>> resized(2, 3)
        [Change(kind='join', workers_before=2, workers_after=3, names=())]
        >>> resized(2, 2), resized(0, 2)   # the same number; a checkpoint that does not hold it
        ([], [])
    """
    if before in (0, after):
        return []
    kind = "join" if after > before else "leave"
    return [Change(kind=kind, workers_before=before, workers_after=after, names=())]


def _speaks(done: CommittedStep, joined: set[str]) -> bool:
    """One worker reports the changes: the first in rank that was there before them."""
    membership = done.plan.membership
    old = [rank for rank, name in enumerate(membership.names) if name not in joined]
    return bool(old) and old[0] in membership.ranks


def _membership_event(
    change: Change, done: CommittedStep, progress: TrainingProgress, now: float, gap: float
) -> dict[str, object]:
    return {
        "kind": change.kind,
        "time": now,
        "step": progress.step - 1,
        "samples": done.plan.start,
        "workers_before": change.workers_before,
        "workers_after": change.workers_after,
        "names": list(change.names),
        "global_batch": done.plan.nominal,
        "lr": done.lr,
        "lr_target": done.lr_target,
        "ramp_end_step": done.ramp_end,
        "seconds_without_progress": round(gap, 4),
    }


def event_line(row: Mapping[str, object]) -> str:
    """One printed line for a membership event: step, samples, workers, batch, learning rate, ramp."""
    ramp = row.get("ramp_end_step")
    tail = f", ramp ends at step {ramp}" if ramp is not None else ""
    return (
        f"{row['kind']:<5} step {row['step']:>6}  samples {row['samples']:>9,}  "
        f"workers {row['workers_before']} -> {row['workers_after']}  "
        f"global batch {row['global_batch']}  lr {row['lr']:.6g} -> {row['lr_target']:.6g}{tail}  "
        f"({row['seconds_without_progress']:.2f} s without progress)"
    )
