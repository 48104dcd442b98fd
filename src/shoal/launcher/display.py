"""Format a run's progress and events, and echo the first worker's output."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from shoal._support.format import format_duration
from shoal.launcher.registry import WorkerRecord, get_number, group_sizes

if TYPE_CHECKING:
    from rich.table import Table

RATE_SECONDS = 10.0
Row = Mapping[str, object]

TRACEBACK = "Traceback (most recent call last):"
SHOAL_PREFIX = "shoal: "
# Upper bound on the time from a worker's fatal error to its exit. Warnings can be delayed this
# long.
HELD_SECONDS = 15.0


@dataclass(frozen=True, kw_only=True)
class RunStatus:
    """A snapshot of the run. Values that have not been reported are None."""

    members: tuple[WorkerRecord, ...]  # live workers
    workers: int  # members of the last committed step
    starting: int  # active workers that have not trained yet
    step: float
    samples: float
    total_samples: float | None
    epoch: float | None
    global_batch: float | None
    lr: float | None
    lr_target: float | None
    loss: float | None
    rate: float | None  # samples per second
    groups: tuple[int, ...] = ()  # trained workers per group

    @property
    def eta_seconds(self) -> float | None:
        if not self.rate or self.total_samples is None:
            return None
        return max(0.0, self.total_samples - self.samples) / self.rate


class RunStatusTracker:
    """Builds snapshots from worker reports and measures recent throughput."""

    def __init__(self, groups: int | None = None) -> None:
        self._groups = groups or 0
        self._history: deque[tuple[float, float]] = deque()

    def update(self, members: Sequence[WorkerRecord], now: float) -> RunStatus:
        """Return the status at ``now``, based on the most advanced report."""
        row: Row = max(
            (m.row for m in members), key=lambda r: get_number(r, "samples", -1), default={}
        )
        samples = get_number(row, "samples", 0)
        # Under a sync rule, `samples` moves only at sync points, which can be an epoch apart.
        estimates = (get_number(m.row, "estimated_samples", 0) for m in members)
        samples = max([samples, *estimates])
        if samples > 0 and (not self._history or samples != self._history[-1][1]):
            self._history.append((now, samples))
        while len(self._history) > 2 and now - self._history[1][0] > RATE_SECONDS:
            self._history.popleft()
        rate = None
        if len(self._history) > 1:
            (first, before), (_, after) = self._history[0], self._history[-1]
            rate = (after - before) / (now - first) if after > before and now > first else None
        workers = int(get_number(row, "workers", 0)) if get_number(row, "commits", 0) > 0 else 0
        trained = [m for m in members if m.commits > 0]
        groups = group_sizes(trained, self._groups) if self._groups else []
        workers = sum(groups) if groups else workers
        # Some members of that step may not have reported it yet.
        new = sum(m.commits <= 0 and m.leave_requested_at is None for m in members)
        return RunStatus(
            members=tuple(members),
            workers=workers,
            groups=tuple(groups),
            starting=min(new, max(0, len(members) - workers)),
            step=get_number(row, "step", 0),
            samples=samples,
            total_samples=_optional_number(row, "total_samples"),
            epoch=_optional_number(row, "epoch"),
            global_batch=_optional_number(row, "global_batch"),
            lr=_optional_number(row, "lr"),
            lr_target=_optional_number(row, "lr_target"),
            loss=_optional_number(row, "loss"),
            rate=rate,
        )


def live_table(status: RunStatus, title: str) -> Table:
    """Build the table of workers, with the progress line as its caption."""
    from rich.table import Table

    table = Table(title=title, caption=progress_line(status), caption_justify="left", expand=False)
    columns = ["worker", "host", "pid", "phase", "step"]
    if status.groups:
        columns.insert(1, "group")
    for column in columns:
        table.add_column(column, justify="right" if column in ("pid", "step") else "left")
    for member in status.members:
        step = get_number(member.row, "step", -1)
        table.add_row(
            member.name,
            *([str(member.group)] if status.groups else []),
            member.host or "local",
            str(member.pid or ""),
            phase_text(member),
            f"{step:.0f}" if step >= 0 else "",
        )
    return table


def phase_text(member: WorkerRecord) -> str:
    if member.leave_requested_at is not None:
        return "leaving"
    if member.row:
        return str(member.row.get("phase", ""))
    if member.at_barrier:
        return "ready"
    return "starting" if member.connected_at is None else "setting up"


def progress_line(status: RunStatus) -> str:
    parts = [f"step {status.step:.0f}", f"samples {status.samples:,.0f}"]
    if status.total_samples:
        parts[-1] += f" of {status.total_samples:,.0f}"
    if status.epoch is not None:
        parts.append(f"epoch {status.epoch:.0f}")
    parts.append(f"workers {status.workers}")
    if status.groups:
        parts[-1] += f" in groups of {', '.join(map(str, status.groups))}"
    if status.starting:
        parts[-1] += f" +{status.starting} starting"
    if status.global_batch is not None:
        parts.append(f"global batch {status.global_batch:.0f}")
    if status.lr is not None:
        parts.append(lr_text(status.lr, status.lr_target))
    if status.loss is not None:
        parts.append(f"loss {status.loss:.4g}")
    if status.rate is not None:
        parts.append(f"{status.rate:,.0f} samples/s")
    if status.eta_seconds is not None:
        parts.append(f"{format_duration(status.eta_seconds)} left")
    return " · ".join(parts)


def lr_text(lr: float, target: float | None) -> str:
    """Format the learning rate and, during a ramp, its target."""
    return f"lr {lr:.4g}" if target is None or target == lr else f"lr {lr:.4g} → {target:.4g}"


def event_line(row: Row) -> str:
    kind = str(row.get("kind"))
    if kind in ("join", "leave", "kill"):
        return _membership_line(kind, row)
    if kind == "advice":
        return f"[{kind}] step {row.get('step')} · {row.get('reason')}"
    if kind == "release":
        return f"[{kind}] {_format_value(row.get('names'))}"
    if kind == "script_changed":
        hashes = (str(row.get(key) or "none") for key in ("sha256_at_start", "sha256"))
        return f"[{kind}] {row.get('text')} (sha256 {' → '.join(hashes)})"
    hidden = ("kind", "time", "config", "survivor", "script_sha256", "hash_seed")
    shown = {k: v for k, v in row.items() if k not in hidden and v not in (None, [], {})}
    return " ".join(
        [f"[{kind}]", " · ".join(f"{k} {_format_value(v)}" for k, v in shown.items())]
    ).strip()


def _membership_line(kind: str, row: Row) -> str:
    names = row.get("names")
    who = ", ".join(map(str, names)) if isinstance(names, list) else ""
    group = row.get("group")
    parts = [
        f"[{kind}]"
        + ("" if group is None else f" group {group} ·")
        + f" step {_format_value(row.get('step'))}",
        f"samples {_format_value(row.get('samples'))}",
        f"workers {_format_value(row.get('workers_before'))} → {_format_value(row.get('workers_after'))}"
        + (f" ({who})" if who else ""),
        f"global batch {_format_value(row.get('global_batch'))}",
    ]
    lr = _optional_number(row, "lr")
    if lr is not None:
        parts.append(lr_text(lr, _optional_number(row, "lr_target")))
    if row.get("ramp_end_step") is not None:
        parts.append(f"ramp ends at step {_format_value(row['ramp_end_step'])}")
    lost = _optional_number(row, "seconds_without_progress")
    if lost is not None and row.get("names") != []:  # a resumed worker did not see the whole pause
        parts.append(f"{lost:.2f} s without progress")
    return " · ".join(parts)


def _format_value(value: object) -> str:
    if isinstance(value, float):
        return f"{value:.4g}"
    if isinstance(value, list):
        return ", ".join(_format_value(item) for item in value)
    return str(value)


def _optional_number(row: Row, key: str) -> float | None:
    value = row.get(key)
    return value if isinstance(value, int | float) and not isinstance(value, bool) else None


class LogFollower:
    """Echoes new lines from one worker's log at a time.

    A failed run prints its error once, at the end. So tracebacks are skipped, and a ``shoal:`` line
    is held back until it is known not to be the worker's fatal error.
    """

    def __init__(self, line: Callable[[str], None]) -> None:
        self._print = line
        self._log: Path | None = None
        self._offset = 0
        self._muted = False
        self._held, self._held_since = "", 0.0

    def follow(self, log: Path) -> None:
        """Echo new lines. After switching to another log, start at its current end."""
        if log != self._log:
            self._release()
            first = self._log is None
            self._log, self._muted = log, False
            self._offset = 0 if first else _size(log)
        for text in self._new_lines(log):
            self._release()
            self._muted = self._muted or text.startswith(TRACEBACK)
            if text.startswith(SHOAL_PREFIX) and not self._muted:
                self._held, self._held_since = text, time.monotonic()
            elif not self._muted:
                self._print(text)
        if time.monotonic() - self._held_since > HELD_SECONDS:
            self._release()

    def finish(self, log: Path, *, last_is_shown: bool = False) -> None:
        """Echo the rest of an exited worker's log, except a last line that is shown elsewhere."""
        if log == self._log:
            self.follow(log)
            if last_is_shown:
                self._held = ""
            self._release()

    def _release(self) -> None:
        held, self._held = self._held, ""
        if held:
            self._print(held)

    def _new_lines(self, log: Path) -> list[str]:
        if _size(log) <= self._offset:
            return []
        try:
            with log.open("rb") as file:
                file.seek(self._offset)
                new = file.read()
        except OSError:
            return []
        complete = new[: new.rfind(b"\n") + 1]
        self._offset += len(complete)
        return complete.decode(errors="replace").splitlines()


def _size(log: Path) -> int:
    try:
        return log.stat().st_size
    except OSError:
        return 0
