"""What ``shoal run`` shows: the progress, a sentence for each event, and whose output comes first.

``events.jsonl`` has all events in full.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from shoal._support.format import format_duration
from shoal.launcher.membership.records import WorkerRecord, get_number, group_sizes
from shoal.launcher.membership.restart_policy import RESUMABLE, SUCCESS
from shoal.launcher.outputs.rounds import describe_rounds

RATE_SECONDS = 10.0
RATE_STEPS = 20
Row = Mapping[str, Any]
_UNEXPECTED_EXITS = ("crash", "killed", "lost", "elsewhere")
_CHANGES = {"join": "joined", "leave": "left", "kill": "failed"}
# The sentences of the events that need no logic. Braces name an event's fields.
_EVENT_SENTENCES = {
    "spare": "{worker} is a spare: it waits with shard {shard} until other workers complete a replica.",
    "respawn": "Starting a replacement for {worker}.",
    "note": "{text}",
    "mode": "{text}",
    "restart": "{text}",
    "script_changed": "{text}",
    "advice": "{reason}",
    "resume": "Resumed from step {step}.",
    "worker_joined": "Worker {worker} is starting on {host}.",
    "takeover": "The takeover is complete. This machine now supervises the run, at {address}.",
    "hand_over": "Handing the run over to another machine.",
    "drain": "Stopping after {signal}. The workers write a checkpoint first.",
    "release": "Releasing {names}, which would not speed up the run.",
    "fleet_lost": "All workers were lost. The run continues from its last checkpoint, or else from step 0.",
    "group_empty": "Group {group} has no workers left.",
    "rebalance": "Moving {worker} from group {group} to group {to_group}.",
    "coordinator_restarted": "Restarted the coordinator at {address}.",
    "hang": "Worker {worker} has made no progress for {seconds:.0f} s (phase: {phase}), and is killed.",
    "device_set_aside": "Device {machine}:{device} is set aside until `shoal release`: {reason}",
    "device_released": "Device {machine}:{device} is in use again.",
    "kill_overdue": "Worker {worker} did not leave within --drain-seconds, and is killed.",
    "checkpoint_failed": "The checkpoint at step {step} was not written: {error}",
    "partition": "Parts of group {group} have trained the same samples apart.",
    "server_lost": "The parameter server was lost at step {step}, and a copy took over.",
    "lock_in": "Worker {worker} has led nearly all rounds. Check that its score is sound.",
    "replaced": "The weights of {worker} were not finite at step {step}, and were replaced.",
}


@dataclass(frozen=True, kw_only=True)
class RunStatus:
    """A snapshot of the run. Values that have not been reported are None."""

    row: Row  # the most advanced report
    workers: int  # members of the last committed step
    starting: int  # active workers that have not trained yet
    spares: int = 0
    step: float
    samples: float
    total_samples: float | None
    rate: float | None  # samples per second
    groups: tuple[int, ...] = ()  # trained workers per group

    @property
    def eta_seconds(self) -> float | None:
        if not self.rate or self.total_samples is None:
            return None
        return max(0.0, self.total_samples - self.samples) / self.rate


class ThroughputMeter:
    """Measures over whole steps: the last ``RATE_STEPS``, or those of ``RATE_SECONDS`` if they are more."""

    def __init__(self) -> None:
        self._history: deque[tuple[float, float]] = deque()  # when the samples changed, and to what
        self._workers = 0

    def update(self, samples: float, workers: int, now: float) -> float | None:
        """Return the samples per second, once two steps of the present workers have ended."""
        history = self._history
        if workers != self._workers or (history and samples < history[-1][1]):
            self._workers = workers
            history.clear()
        if samples > 0 and (not history or samples != history[-1][1]):
            history.append((now, samples))
            while len(history) > RATE_STEPS + 1 and now - history[1][0] > RATE_SECONDS:
                history.popleft()
        if len(history) < 2 or history[0][0] == history[-1][0]:
            return None
        (first, before), (last, after) = history[0], history[-1]
        # The open step counts only for the time by which it is late.
        late_seconds = max(0.0, now - last - (last - first) / (len(history) - 1))
        return (after - before) / (last - first + late_seconds)


def format_throughput(rate: float) -> str:
    return f"{rate:,.0f} samples/s" if rate >= 10 else f"{rate:.2g} samples/s"


class RunStatusTracker:
    """Builds snapshots from worker reports and measures recent throughput."""

    def __init__(self, groups: int | None = None) -> None:
        self._groups = groups or 0
        self._throughput = ThroughputMeter()
        self.latest = self.update([], 0.0)

    def update(self, members: Sequence[WorkerRecord], now: float) -> RunStatus:
        """Return the status at ``now``, based on the most advanced report."""
        row: Row = max((m.row for m in members), key=_measure_progress, default={})
        samples, total_samples = _count_samples(members)
        workers = int(get_number(row, "workers", 0)) if get_number(row, "commits", 0) > 0 else 0
        trained = [m for m in members if m.commits > 0]
        groups = group_sizes(trained, self._groups) if self._groups else []
        workers = sum(groups) if groups else workers
        # Some members of that step may not have reported it yet.
        new = sum(m.commits <= 0 and m.leave_requested_at is None for m in members)
        spares = sum(bool(m.row.get("is_spare")) for m in members)
        # A wait for a replacement says nothing about the speed after it.
        present = min(workers, len(trained))
        self.latest = RunStatus(
            row=row,
            workers=workers,
            groups=tuple(groups),
            starting=max(0, min(new, len(members) - workers) - spares),
            spares=spares,
            step=get_number(row, "step", 0),
            samples=samples,
            total_samples=total_samples,
            rate=self._throughput.update(samples, present, now),
        )
        return self.latest


def _measure_progress(row: Row) -> tuple[float, float]:
    """In restart mode, workers count only steps. Under a sync rule, only steps move between sync points."""
    step = get_number(row, "step", -1)
    return step if "attempt" in row else get_number(row, "samples", -1), step


def _count_samples(members: Sequence[WorkerRecord]) -> tuple[float, float | None]:
    """Return the samples that were trained and those planned. Each group counts those of its own part."""
    samples = 0
    totals: list[float] = []
    for group in {member.group for member in members}:
        rows = [member.row for member in members if member.group == group]
        newest = max(rows, key=_measure_progress)
        cursor = get_number(newest, "samples", 0)
        # Under a sync rule, `samples` moves only at sync points, which can be an epoch apart. Each worker's
        # estimate assumes that the others are as fast, so their mean is right at any speeds.
        estimates = [
            get_number(row, "estimated_samples", cursor) if row.get("samples") == cursor else cursor
            for row in rows
            if "lr" in row or "estimated_samples" in row  # It has trained.
        ]
        samples += max(cursor, round(fmean(estimates or [cursor])))
        if (total := get_number(newest, "total_samples", None)) is not None:
            totals.append(total)
    return samples, sum(totals) if totals else None


def progress_line(status: RunStatus) -> str:
    if "total_steps" in status.row:  # An adapted trainer in restart mode
        total = f" of {status.row['total_steps']}" if status.row["total_steps"] else ""
        return f"step {status.step:.0f}{total} · workers {status.row['size']}"
    if "attempt" in status.row:
        since = (
            f" since restart {status.row['attempt']}"
            if status.row["attempt"]
            else " of this launch"
        )
        return f"step {status.step:.0f}{since} · workers {status.row['size']}"
    parts = [f"step {status.step:.0f}", f"samples {status.samples:,.0f}"]
    if status.total_samples:
        parts[-1] += f" of {status.total_samples:,.0f}"
    if (epoch := get_number(status.row, "epoch", None)) is not None:
        parts.append(f"epoch {epoch:.0f}")
    parts.append(f"workers {status.workers}")
    if status.groups:
        parts[-1] += f" in groups of {', '.join(map(str, status.groups))}"
    if status.starting:
        parts[-1] += f" +{status.starting} starting"
    if status.spares:
        parts[-1] += f" +{status.spares} spare"
    if (batch := get_number(status.row, "global_batch", None)) is not None:
        parts.append(f"global batch {batch:.0f}")
    if (lr := get_number(status.row, "lr", None)) is not None:
        target = get_number(status.row, "lr_target", lr)  # differs during a ramp
        parts.append(f"lr {lr:.4g}" if target == lr else f"lr {lr:.4g} → {target:.4g}")
    if (loss := get_number(status.row, "loss", None)) is not None:
        parts.append(f"loss {loss:.4g}")
    if status.rate is not None:
        parts.append(format_throughput(status.rate))
    if status.eta_seconds:
        parts.append(f"{format_duration(status.eta_seconds)} left")
    return " · ".join(parts)


def label_workers(members: Sequence[WorkerRecord]) -> dict[str, str]:
    """Map names to ranks, starting with the worker that is or will be the primary among ``members``."""

    is_training = any(member.commits > 0 for member in members)

    def rank_order(member: WorkerRecord) -> tuple[float, int]:
        # At the start, ranks follow the indices, but any worker may be the first to read its own.
        if member.start_rank is None or not is_training:
            return math.inf, member.index
        return member.start_rank, member.index

    # A worker that started with the trained ones is no joiner, even if it has not reported yet.
    trained_at = min((m.connected_at or 0.0 for m in members if m.commits > 0), default=math.inf)
    order = sorted(
        members, key=lambda m: (m.commits <= 0 and m.started_at > trained_at, rank_order(m))
    )
    ranks = {m.name: index for index, m in enumerate(sorted(members, key=rank_order))}
    return {
        m.name: f"rank {ranks[m.name] if m.start_rank is None else m.start_rank}" for m in order
    }


def describe_event(row: Row, minimum: int = 1) -> str:
    """Return an event as a sentence, or an empty string if the user need not see it.

    Args:
        minimum: The fewest workers that train.
    """
    kind, names = row.get("kind"), ", ".join(map(str, row.get("names") or ()))
    if kind in _CHANGES:
        # Nothing was trained below the minimum. The join that follows says how training continues.
        return "" if row.get("workers_after", minimum) < minimum else _describe_change(row, names)
    if kind == "notice":
        return f"Received a preemption notice for {names or 'this machine'}."
    if kind == "drain" and row.get("mode") == "restart" and not row.get("restarts_trainer"):
        sent = row.get("forwarded", "SIGTERM")
        return (
            f"Stopping after {row['signal']}. The ranks get {sent}, and SIGKILL after "
            "--drain-seconds or at Ctrl-C."
        )
    if kind == "drain" and row.get("signal") == "SIGINT":
        return "Stopping after SIGINT. The workers write a checkpoint first, unless you press Ctrl-C again."
    if kind == "wanted_workers" and row["reason"] == "resize":
        return (
            f"The fleet stays at {count_workers(row['wanted'])}, and no longer follows the batch."
        )
    if kind == "wanted_workers" and row["reason"] == "batch" and row["wanted"]:
        return f"The global batch at step {row['step']} asks for {count_workers(row['wanted'])}."
    if kind == "resume" and row.get("group") is not None:
        return f"Resumed from step {row['step']} in group {row['group']}."
    if kind == "worker_exited":
        return _describe_exit(row)
    sentence = _EVENT_SENTENCES.get(str(kind), "")
    return sentence.format_map(defaultdict(lambda: "?", row, names=names))


def is_worker_failure(row: Row) -> bool:
    """Return whether an event is the exit of a worker that has crashed, hung or been lost."""
    is_unasked = row.get("reason") in (*_UNEXPECTED_EXITS, "failed", "hang")
    has_failed = row.get("code") not in (None, SUCCESS, RESUMABLE)
    return row.get("kind") == "worker_exited" and is_unasked and has_failed


def _describe_exit(row: Row) -> str:
    if row.get("reason") == "no-replica":
        return f"Worker {row['worker']} has exited, because it has lost the rest of its replica."
    if row.get("reason") == "script":
        return f"Worker {row['worker']} was killed by the event script."
    is_unexpected = row.get("reason") in _UNEXPECTED_EXITS
    if row.get("code") in (None, SUCCESS, RESUMABLE) or not is_unexpected:
        return ""
    who = f"Worker {row['worker']}" + (f" on {row['host']}" if "host" in row else "")
    if row["reason"] == "lost":
        return f"{who} no longer answers."
    if "signal" in row:
        return f"{who} was killed by {row['signal']}."
    return f"{who} exited with code {row['code']}."


def _describe_change(row: Row, names: str) -> str:
    group = "" if row.get("group") is None else f" in group {row['group']}"
    when, after = f"at step {row.get('step')}{group}", count_workers(row.get("workers_after"))
    if names:
        text, size = f"{names} {_CHANGES[row['kind']]} {when}", f", which makes {after}"
    else:
        before = count_workers(row.get("workers_before"))
        text, size = f"The checkpoint {when} had {before}", f", and the run now has {after}"
    if row.get("is_intermediate"):  # The next change says how training continues.
        return f"{text}."
    text += f"{size}. Training continues"
    # A resumed worker did not see the whole pause.
    if names and row.get("seconds_without_progress") is not None:
        text += f" after {row['seconds_without_progress']:.2f} s"
    text += f" with global batch {row.get('global_batch')}"
    if row.get("lr") is not None:
        text += f" and learning rate {row['lr']:.4g}"
    if row.get("ramp_end_step") is not None and row.get("lr_target") is not None:
        text += f", rising to {row['lr_target']:.4g} by step {row['ramp_end_step']}"
    return f"{text}."


def describe_finish(summary: Row) -> str:
    rounds = f" {describe_rounds(summary['rounds'])}" if summary.get("rounds") else ""
    if attempts := summary.get("attempts"):
        restarts = f"{len(attempts) - 1} restart{'' if len(attempts) == 2 else 's'}"
        steps = f" after {summary['steps']:,} steps" if summary.get("steps") else ""
        return f"Finished{steps} in {format_duration(summary['seconds'])}, with {restarts}.{rounds}"
    steps, samples, seconds = (summary[key] for key in ("steps", "samples_used", "seconds"))
    text = f"Finished after {steps:,} steps on {samples:,} samples, in {format_duration(seconds)}."
    text += rounds
    if periods := summary.get("wanted_workers"):
        wanted = " → ".join(str(period["wanted"]) for period in periods)
        actual = " → ".join(f"{period['mean_workers']:.1f}" for period in periods)
        worker_time = format_duration(3600 * summary["worker_hours"])
        text += f" It wanted {wanted} workers and had {actual}, for {worker_time} of worker time."
    return text


def count_workers(count: object) -> str:
    return f"{count} worker{'' if count == 1 else 's'}"
