"""The pause in training when the supervisor is killed or gets a notice, and another launcher takes over."""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from itertools import pairwise
from operator import itemgetter
from pathlib import Path

from benchmarks.elastic.shoal_job import HERE, WHOLE_JOURNALS, JournalCache
from benchmarks.launch import running
from benchmarks.pairing import Row, alternate, measured, paired

# Which launcher gets which signal. A kill resets the connections of the launcher and of its worker.
FAULTS = {"crash": (0, signal.SIGKILL), "notice": (0, signal.SIGTERM), "agent": (2, signal.SIGKILL)}


def takeover_rows(out: Path, *, pairs: int) -> list[Row]:
    """End one of three launchers, which have one worker each and share the run directory."""
    results = alternate(
        list(FAULTS), pairs, lambda how, pair: _take_over(out / f"{how}-{pair}", *FAULTS[how])
    )
    unit = "seconds of the survivors' longest step"
    return [
        measured("takeover", unit, results["crash"], "the supervisor's connections are reset"),
        measured("machine_reset", unit, results["agent"], "another machine's are reset"),
        paired(
            "hand_over", unit, results["notice"], results["crash"], peer="takeover after a crash"
        ),
    ]


def _take_over(out: Path, victim: int, signum: int) -> float:
    out.mkdir()
    run = out / "run"
    command = [sys.executable, "-m", "shoal", "run", "--auto-resume", "--sigterm-is-notice"]
    command += ["--no-report", "--run-dir", str(run), str(HERE / "shoal_worker.py")]
    variables = {"SHOAL_BENCH_SIGNAL_DIR": str(out), **WHOLE_JOURNALS}
    events = JournalCache(run / "events.jsonl", dict)
    steps = JournalCache(run / "metrics/x1.jsonl", itemgetter("time", "workers"))
    with ExitStack() as stack:
        launchers = []
        for name in ("w0", "x1", "x2"):
            launchers.append(stack.enter_context(running(command, out / "log", variables)))
            _wait_for((run / f"logs/{name}.log").exists)
        _wait_for(lambda: any(workers == 3 for _, workers in steps.rows()))
        signalled_at = time.time()
        launchers[victim].send_signal(signum)
        if victim == 0:
            _wait_for(lambda: any(row["kind"] == "takeover" for row in events.rows()))
        settled_at = time.time() + 3.0
        # The same process makes these steps, together with the other survivor.
        _wait_for(lambda: any(at > settled_at and workers == 2 for at, workers in steps.rows()))
        times = [at for at, _ in steps.rows()]
        for launcher in launchers:
            launcher.kill()  # A stop would wait for the lost worker.
    return max(after - before for before, after in pairwise(times) if after > signalled_at)


def _wait_for(condition: Callable[[], object], seconds: float = 90.0) -> None:
    deadline = time.time() + seconds
    while not condition():
        if time.time() > deadline:
            raise RuntimeError(f"The takeover benchmark made no progress for {seconds:g} s.")
        time.sleep(0.05)
