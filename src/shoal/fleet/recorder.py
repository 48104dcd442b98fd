"""Record a worker's settings, metrics, events and status."""

from __future__ import annotations

import functools
import logging
import platform
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from shoal import __version__
from shoal._support.history import BoundedJournal
from shoal._support.warning_log import EVENT
from shoal.distributed.base import Change, World
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.fleet.optim.combined import split
from shoal.fleet.state.progress import TrainingProgress
from shoal.fleet.state.weights import unwrap_compiled
from shoal.fleet.step.attempt import CommittedStep
from shoal.fleet.step.batch_policy import idle_remedy, idle_workers
from shoal.fleet.step.executor import StepExecutor
from shoal.fleet.step.plan import Batching, StepPlan
from shoal.scaling import check_range
from shoal.scaling.base import Rule, optimizer_kind

_log = logging.getLogger(__name__)


class RunRecorder:
    """Write ``metrics/NAME.jsonl``, and send events and status to the launcher.

    Args:
        run_dir: None writes no files.
        owns_events: there is no launcher, so this worker logs events and writes ``events.jsonl``.
    """

    def __init__(self, world: World, *, name: str, run_dir: Path | None, owns_events: bool) -> None:
        self._world, self._name, self.run_dir, self._owns_events = world, name, run_dir, owns_events
        # Opened on first use, so that an early error leaves no files.
        self._journals: dict[str, BoundedJournal] = {}
        self._failed_journals: set[str] = set()
        self._checked_batches: set[int] = set()
        self._checked_workers: set[int] = set()
        self._status: dict[str, float | int | str] = {}
        # Membership changes wait here until the next commit, when their cost is known.
        self.changes: list[Change] = []
        self._last_commit = self._phase_start = time.monotonic()
        self._phase = ""
        self._is_busy = False
        self.seconds_by_phase: dict[str, float] = {}
        # This worker's time per step without waiting for peers, averaged over about ten steps.
        self._compute_seconds = 0.0
        self.last_compute_seconds = 0.0
        self._counted_seconds = 0.0
        # The estimate of the last local step, by the cursor that it is valid for.
        self._estimated_samples: dict[int, int] = {}

    def update_status(
        self,
        progress: TrainingProgress,
        *,
        total_samples: int | None,
        plan: StepPlan | None,
        last: CommittedStep | None,
        wanted_workers: int | None = None,
    ) -> None:
        """Set the values that :meth:`phase` reports."""
        status: dict[str, float | int | str] = {
            "step": progress.step,
            "samples": progress.cursor,
            "commits": progress.commits,
            "epoch": progress.epoch,
            "workers": progress.workers or 1,
        }
        if total_samples is not None:
            status["total_samples"] = total_samples
        if progress.cursor in self._estimated_samples:
            status["estimated_samples"] = self._estimated_samples[progress.cursor]
        if plan is not None:
            status["global_batch"] = plan.global_batch
        if wanted_workers is not None:
            status["wanted_workers"] = wanted_workers
            # The launcher sees only some of the reports.
            is_new = wanted_workers != self._status.get("wanted_workers")
            status["wanted_since"] = progress.step if is_new else self._status["wanted_since"]
        if last is not None:
            status |= {"lr": last.lr, "lr_target": last.lr_target, "loss": last.loss}
            status["compute_seconds"] = self._compute_seconds
            status["micro_batches"] = len(last.plan.micro_batches)
        self._status = status

    def phase(self, phase: str) -> None:
        """Report what this worker is doing. The watchdog uses it to tell hung from waiting workers."""
        if phase != self._phase:
            now = time.monotonic()
            if self._phase:
                spent = self.seconds_by_phase.get(self._phase, 0.0)
                self.seconds_by_phase[self._phase] = spent + now - self._phase_start
            self._phase, self._phase_start = phase, now
        self._world.report({**self._status, "phase": "busy" if self._is_busy else phase})

    def note_waiting(self, is_waiting: bool) -> None:
        """Report that a forward or backward pass waits for peers, or that it computes again."""
        self.phase("exchange" if is_waiting else "compute")

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Report the phase ``busy``, which has no time limit."""
        was_busy, self._is_busy = self._is_busy, True
        self.phase(self._phase)
        try:
            yield
        finally:
            self._is_busy = was_busy
            self.phase(self._phase)

    def check_range(self, rule: Rule[Any], global_batch: int) -> None:
        """Warn once for each global batch that is outside the scaling rule's tested range."""
        if global_batch not in self._checked_batches:
            self._checked_batches.add(global_batch)
            if (text := check_range(rule, global_batch)) is not None:
                _log.warning("%s", text)

    def check_idle(self, plan: StepPlan, batching: Batching, *, has_process_group: bool) -> None:
        """Warn once for each number of workers at which a full step leaves some without samples."""
        workers = plan.membership.workers
        is_full = plan.stop - plan.start == plan.global_batch
        if not plan.has_idle_workers or not is_full or workers in self._checked_workers:
            return
        self._checked_workers.add(workers)
        if 0 not in plan.membership.ranks:
            return
        micro_batch = batching.micro_batch
        if batching.is_split:
            _log.warning(
                "%d of %d workers get no samples, because a pass has only %d. Run no more workers than "
                "that, or split a larger batch.",
                workers - batching.pass_samples,
                workers,
                batching.pass_samples,
            )
        else:
            idle = idle_workers(plan.global_batch, micro_batch, workers)
            remedy = f"{idle_remedy(plan.global_batch, workers)}."
            if not has_process_group:
                remedy += " With loss.backward(), also call shoal.init_process_group() at the top."
            _log.warning(
                "%d of %d workers get no samples with a global batch of %d and micro-batches of %d: %s",
                idle,
                workers,
                plan.global_batch,
                micro_batch,
                remedy,
            )

    def record_step(
        self, step: CommittedStep, progress: TrainingProgress, *, samples: int | None = None
    ) -> bool:
        """Write a step's metrics. Return whether this worker also reported a membership change.

        Args:
            samples: for a local step, an estimate of the samples that all workers have trained.
        """
        plan, membership = step.plan, step.plan.membership
        common = {
            "global_batch": plan.global_batch,
            "lr": step.lr,
            "lr_target": step.lr_target,
            "ramp_end_step": step.ramp_end,
            "time": time.time(),
        }
        # A local step has not moved the cursor yet.
        epoch = (progress.position - (samples is None)) // (progress.samples or 1)
        row = {
            "step": progress.step,
            "commits": progress.commits,
            "row": progress.row,
            "parent_row": step.parent_row,
            "lineage": progress.lineage,
            "epoch": epoch,
            "from": step.start,
            "to": plan.stop if samples is None else samples,
            "workers": membership.workers,
            "rank": membership.ranks[0],
            "samples": progress.cursor if samples is None else samples,
            "multiplier": step.multiplier,
            "loss": step.loss,
            **common,
        }
        plans = (*step.deferred, plan)
        spans = (
            span for p in plans for span in p.micro_batches[: len(p.micro_batches) - p.fillers]
        )
        row["own_samples"] = sum(end - start for start, end in spans)
        if samples is not None:
            row["local"] = True
        self._estimated_samples = {} if samples is None else {progress.cursor: samples}
        total = self.seconds_by_phase.get("compute", 0.0)
        if self._phase == "compute":  # local steps stay in this phase until a round
            total += time.monotonic() - self._phase_start
        weight = 0.1 if self._compute_seconds else 1.0
        self.last_compute_seconds = total - self._counted_seconds
        self._compute_seconds += weight * (self.last_compute_seconds - self._compute_seconds)
        self._counted_seconds = total
        if step.noise is not None:
            row["noise"] = {**step.noise, "compute_seconds": self._compute_seconds}
        self._append(f"metrics/{self._name}.jsonl", row)
        previous = self._last_commit
        self._last_commit = time.monotonic()
        if not self.changes:
            return False
        # The lowest rank that was a member before the changes reports them.
        joined = {name for change in self.changes if change.kind == "join" for name in change.names}
        reporter = next((r for r, name in enumerate(membership.names) if name not in joined), None)
        changes = [c for c in self.changes if not c.names or reporter in membership.ranks]
        last = self.changes[-1]
        self.changes = []
        # A joiner may have failed before this step, and takes no part in a local one.
        trained = [name for name in membership.names if name in joined]
        if trained and samples is None and reporter in membership.ranks:
            self._world.event({"kind": "first_step", "names": trained})  # for the launcher alone
        for change in changes:
            event = {
                "kind": change.kind,
                "step": progress.step - 1 - len(step.deferred),
                "samples": step.start,
                "workers_before": change.workers_before,
                "workers_after": change.workers_after,
                "names": list(change.names),
                "seconds_without_progress": round(self._last_commit - previous, 4),
                **common,
            }
            if change is not last:  # The batch and the rate are those after the last change.
                event["is_intermediate"] = True
            self.notify(event, _format_change(event))
        return bool(changes)

    def record_values(self, values: dict[str, float], progress: TrainingProgress) -> None:
        """Write the values of ``fleet.log``."""
        where = {"step": progress.step, "samples": progress.cursor, "time": time.time()}
        self._append(f"logged/{self._name}.jsonl", {**where, "values": values})

    def account(self, *, step: int, used: int, discarded: int, lost: int, is_due: bool) -> None:
        """Record what became of the samples drawn under local steps.

        Args:
            used: samples whose updates survive.
            discarded: samples whose updates were lost with a worker.
            lost: the part of ``discarded`` since the last call.
            is_due: also write the totals.
        """
        totals = {"drawn": used + discarded, "used": used, "discarded": discarded}
        if lost:
            self.event({"kind": "discarded", "step": step, "samples": lost, **totals})
        if is_due:
            self.event({"kind": "account", "step": step, **totals})

    def event(self, row: Mapping[str, object]) -> None:
        """Add a row to the run's ``events.jsonl``."""
        row = {"time": time.time(), **row}
        if self._owns_events:
            self._append("events.jsonl", row)
        self._world.event(row)

    def notify(self, row: Mapping[str, object], text: str) -> None:
        """Record an event, and log ``text`` if there is no launcher to show it."""
        self.event(row)
        if self._owns_events:
            _log.warning("%s", text, extra=EVENT)

    def _append(self, name: str, row: dict[str, Any]) -> None:
        if self.run_dir is None:
            return
        try:
            if name not in self._journals:
                (self.run_dir / name).parent.mkdir(parents=True, exist_ok=True)
                self._journals[name] = BoundedJournal(self.run_dir / name)
            self._journals[name].append(row)
        except OSError as error:
            if name not in self._failed_journals:
                self._failed_journals.add(name)
                _log.warning("Cannot write %s (%s). Training continues without it.", name, error)

    def close(self) -> None:
        for journal in self._journals.values():
            journal.close()


def resize_on_resume(before: int, after: int) -> list[Change]:
    """Describe a resume with another number of workers. ``before`` is 0 if it was not stored."""
    if before in (0, after):
        return []
    kind = "join" if after > before else "leave"
    return [Change(kind=kind, workers_before=before, workers_after=after, names=())]


def _format_change(row: Mapping[str, object]) -> str:
    end = row["ramp_end_step"]
    ramp = f" -> {row['lr_target']:.6g}, ramp ends at step {end}" if end is not None else ""
    return (
        f"{row['kind']:<5} step {row['step']:>6}  samples {row['samples']:>9,}  "
        f"workers {row['workers_before']} -> {row['workers_after']}  "
        f"global batch {row['global_batch']}  lr {row['lr']:.6g}{ramp}  "
        f"({row['seconds_without_progress']:.2f} s without progress)"
    )


@functools.cache
def installed(package: str) -> str | None:
    """Return a package's version, or None if it is not installed."""
    try:
        return version(package)
    except PackageNotFoundError:
        return None


def describe(
    executor: StepExecutor,
    batching: Batching,
    last: CommittedStep,
    progress: TrainingProgress,
    settings: Mapping[str, Any],
) -> dict[str, Any]:
    """Return a run's configuration and progress as a JSON-serializable dict."""
    group = executor.optimizer.param_groups[0]
    rule = executor.save()["rule"]
    described = {
        "model": {
            "name": _name_model(executor.model),
            "parameters": sum(p.numel() for p in executor.model.parameters()),
            "trained_bytes": sum(
                p.numel() * p.itemsize for p in executor.model.parameters() if p.requires_grad
            ),
            "batch_norm_layers": len(executor.norm.layers),
        },
        "optimizer": {
            "kind": "+".join(map(optimizer_kind, split(executor.optimizer))),
            "lr": list(executor.base_lrs),
            "momentum": group.get("momentum", 0.0),
            "weight_decay": group.get("weight_decay", 0.0),
        },
        "scaling": {
            **rule["settings"],
            "name": rule["name"],
            "reference_batch": executor.rule.reference_batch,
            "state": rule["state"],
        },
        "batch_policy": {
            "name": batching.policy.name,
            "samples": getattr(batching.policy, "samples", None),
        },
        "local_batch": batching.local_batch,
        "micro_batch": batching.micro_batch,
        "global_batch": last.plan.global_batch,
        "workers": last.plan.membership.workers,
        "replica_size": executor.replica_size,
        "samples": batching.samples,
        "first_step": rule["first_step"],
        "seed": progress.seed,
        "step": progress.step,
        "samples_seen": progress.cursor,
        "lr": last.lr,
        "lr_target": last.lr_target,
        "multiplier": last.multiplier,
        "versions": {
            "python": platform.python_version(),
            "shoal": __version__,
            "torch": installed("torch"),
        },
        **settings,
    }
    return copy_to_host(described, "description")


def _name_model(model: nn.Module) -> str:
    """Return the name of the script's own class, inside DDP and ``torch.compile``."""
    model = unwrap_compiled(model)
    if isinstance(model, DistributedDataParallel):
        return _name_model(model.module)
    return type(model).__name__
