"""The pause in training when the supervisor is killed or gets a notice, and another launcher takes over."""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from operator import itemgetter
from pathlib import Path

from benchmarks.elastic.shoal_job import HERE, JournalCache
from benchmarks.launch import running
from benchmarks.pairing import Row, alternate, measured, paired

SIGNALS = {"crash": signal.SIGKILL, "notice": signal.SIGTERM}


def takeover_rows(out: Path, *, pairs: int) -> list[Row]:
    """End the first of three launchers, which have one worker each and share the run directory."""
    results = alternate(
        list(SIGNALS), pairs, lambda how, pair: _take_over(out / f"{how}-{pair}", SIGNALS[how])
    )
    pauses = {how: [one["pause"] for one in runs] for how, runs in results.items()}
    starts = [one["start_up"] for one in results["notice"]]
    unit = "seconds from the last step to one of both survivors"
    return [
        measured("takeover", unit, pauses["crash"]),
        paired("hand_over", unit, pauses["notice"], pauses["crash"], peer="takeover after a crash"),
        measured("hand_over_start_up", "seconds of that after the new launch began", starts),
    ]


def _take_over(out: Path, signum: int) -> dict[str, float]:
    out.mkdir()
    run = out / "run"
    command = [sys.executable, "-m", "shoal", "run", "--auto-resume", "--sigterm-is-notice"]
    command += ["--no-report", "--run-dir", str(run), str(HERE / "shoal_worker.py")]
    variables = {"SHOAL_BENCH_SIGNAL_DIR": str(out)}
    events = JournalCache(run / "events.jsonl", dict)
    old, new = (
        JournalCache(run / f"metrics/{name}.jsonl", itemgetter("time", "workers"))
        for name in ("x1", "w3")
    )
    with ExitStack() as stack:
        first = stack.enter_context(running(command, out / "log", variables))
        _wait_for(events.rows)
        for _ in range(2):
            stack.enter_context(running(command, out / "log", variables))
        _wait_for(lambda: any(workers == 3 for _, workers in old.rows()))
        signalled_at = time.time()
        first.send_signal(signum)
        _wait_for(lambda: any(workers == 2 for _, workers in new.rows()))
    resumed_at = next(at for at, workers in new.rows() if workers == 2)
    launched_at = next(row["time"] for row in events.rows() if row["kind"] == "takeover")
    # Steps after a crash survive too, if the survivors make any.
    stopped_at = max(signalled_at, old.rows()[-1][0])
    return {"pause": resumed_at - stopped_at, "start_up": resumed_at - launched_at}


def _wait_for(condition: Callable[[], object], seconds: float = 90.0) -> None:
    deadline = time.time() + seconds
    while not condition():
        if time.time() > deadline:
            raise RuntimeError(f"The takeover benchmark made no progress for {seconds:g} s.")
        time.sleep(0.05)
