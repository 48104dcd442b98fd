"""What must not grow with a run's length: the cost of its commands, and a survivor's memory. Linux only."""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any

from benchmarks.elastic.shoal_job import HERE, WHOLE_JOURNALS, JournalCache
from benchmarks.launch import running
from benchmarks.pairing import Row, measured
from shoal._support.history import DEFAULT_LIMIT_BYTES
from shoal._support.journal import encode

STEPS = 10_000_000
WORKERS = 8
BATCH = 256
STEP_SECONDS = 0.06
GRAIN = 1 << 14  # what thinning leaves of this many steps
WARM_UP_KILLS = 20  # A worker keeps the addresses of its last 16 memberships.
SHOAL = [sys.executable, "-m", "shoal"]
WORKER = str(HERE / "survivor_worker.py")


def history_rows(out: Path, *, times: int) -> list[Row]:
    """Time the commands on a synthesized week, in which every metrics file is about to be thinned again."""
    results: dict[str, list[tuple[float, float]]] = {"status": [], "report": [], "stop": []}
    for number in range(times):
        run = out / f"week-{number}"
        _write_week(run)
        for name in ("status", "report"):
            with running([*SHOAL, name, str(run)], out / "log") as process:
                results[name].append(_measure_exit(process, 0))
        command = [*SHOAL, "run", "--resume", "--no-report", "--run-dir", str(run), WORKER]
        with running(command, out / "log") as process:
            while process.poll() is None and not (run / "metrics/w0.jsonl").exists():
                time.sleep(0.05)
            process.terminate()
            results["stop"].append(_measure_exit(process, 75))
    rows = []
    for name, pairs in results.items():
        seconds, megabytes = zip(*pairs, strict=True)
        note = f"peak {max(megabytes):.0f} MB; {STEPS:,} steps on {WORKERS} workers"
        rows.append(measured(f"week_{name}", "seconds", seconds, note))
    return rows


def _write_week(run: Path) -> None:
    """The week begins now, so that its steps remain the newest ones after the resume."""
    began = time.time()
    recent = int(0.88 * DEFAULT_LIMIT_BYTES) // len(
        encode(_make_row(STEPS - 1, STEPS - 1, 0, began))
    )
    old = STEPS - recent
    intervals = [(first, min(first + GRAIN - 1, old)) for first in range(1, old + 1, GRAIN)]
    intervals += [(step, step) for step in range(old + 1, STEPS + 1)]
    (run / "metrics").mkdir(parents=True)
    for rank in range(WORKERS):
        rows = (_make_row(*interval, rank, began) for interval in intervals)
        (run / f"metrics/x{rank}.jsonl").write_text("".join(f"{encode(row)}\n" for row in rows))
    events = chain([{"kind": "start", "time": began}], _make_events(began))
    (run / "events.jsonl").write_text("".join(f"{encode(row)}\n" for row in events))


def _make_row(first: int, step: int, rank: int, began: float) -> dict[str, Any]:
    count = step - first + 1
    row = {"step": step, "commits": step, "row": f"{step:016x}", "lineage": f"{step:016x}"}
    row |= {"parent_row": f"{first - 1:016x}" if first > 1 else "", "epoch": step // 100_000}
    row |= {"from": (first - 1) * BATCH, "to": step * BATCH, "samples": step * BATCH}
    row |= {"workers": WORKERS, "rank": rank, "own_samples": count * BATCH // WORKERS}
    row |= {"global_batch": BATCH, "lr": 0.1, "lr_target": 0.1, "multiplier": 1.0}
    row |= {"ramp_end_step": None, "loss": step**-0.1, "time": began + step * STEP_SECONDS}
    if count > 1:
        row |= {"merged": count, "first_step": first, "first_time": began + first * STEP_SECONDS}
        row |= {"repeated": 0, "skipped": 0, "longest_pause": [STEP_SECONDS, first]}
    if step % 64 == 0:
        norms = {"squares": 0.5, "pieces": 1, "share": 1 / WORKERS, "mean_square": 1.0}
        row["noise"] = {**norms, "compute_seconds": 0.05}
    return row


def _make_events(began: float) -> Iterator[dict[str, Any]]:
    """A checkpoint every five minutes, an evaluation every ten, and 100 replaced workers."""
    for step in range(5000, STEPS + 1, 5000):
        where = {"step": step, "samples": step * BATCH, "time": began + step * STEP_SECONDS}
        yield {"kind": "checkpoint", **where}
        if step % 10_000 == 0:
            yield {"kind": "evaluate", "name": "val", "scores": {"loss": step**-0.1}, **where}
        if step % 100_000 == 0:
            for kind in ("kill", "join"):
                yield {"kind": kind, "seconds_without_progress": 0.1, **where}


def _measure_exit(process: subprocess.Popen[bytes], code: int) -> tuple[float, float]:
    """Return the seconds until a process exits, and its peak megabytes."""
    started = time.perf_counter()
    peak = 0.0
    while process.poll() is None:
        peak = max(peak, _read_megabytes(process.pid, "VmHWM"))
        time.sleep(0.01)
    if process.returncode != code:
        raise RuntimeError(f"{process.args} exited with code {process.returncode}.")
    return time.perf_counter() - started, peak


def _read_megabytes(pid: int, field: str) -> float:
    with contextlib.suppress(OSError):
        if match := re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text()):
            return int(match[1]) * 1024 / 1e6
    return 0.0


def survivor_rows(out: Path, *, kills: int) -> list[Row]:
    """Measure how much one worker and the launcher grow while the other worker is killed again and again."""
    run = out / "survivor"
    command = [*SHOAL, "run", "--workers=2", "--no-report", "--run-dir", str(run), WORKER]
    events = JournalCache(run / "events.jsonl", dict)
    with running(command, out / "log", WHOLE_JOURNALS) as launcher:

        def measure_after(count: int) -> list[float]:
            while sum(row["kind"] == "kill" for row in events.rows()) < count:
                if launcher.poll() is not None:
                    raise RuntimeError(f"The run exited. See {out / 'log'}.")
                time.sleep(0.1)
            pids = {e["worker"]: e["pid"] for e in events.rows() if e["kind"] == "worker_started"}
            sizes = [_read_megabytes(pid, "VmRSS") for pid in (pids["w0"], launcher.pid)]
            if not all(sizes):
                raise RuntimeError(f"The survivor exited. See {run}/logs.")
            return sizes

        before = measure_after(WARM_UP_KILLS)
        after = measure_after(WARM_UP_KILLS + kills)
    unit = f"more resident megabytes after {kills:,} kills"
    return [
        Row(name=f"{name}_growth", unit=unit, ours=last - first, note=f"from {first:.1f} MB")
        for name, first, last in zip(("survivor", "launcher"), before, after, strict=True)
    ]
