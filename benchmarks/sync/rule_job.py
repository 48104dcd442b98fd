"""Start four workers under one sync rule, and take what they measured."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.launch import environment

HERE = Path(__file__).parent
WORKERS = 4
LIMIT_SECONDS = 240


def measured(out: Path, *arguments: str, before: Sequence[str] = ()) -> dict[str, dict[str, Any]]:
    """What each worker of ``rule_worker.py`` found, by name.

    Args:
        out: an empty folder.
        arguments: of the workers.
        before: what to put before the command.

    Raises:
        RuntimeError: they did not all come to the end of their measurement.
    """
    out.mkdir(parents=True)
    command = [*before, sys.executable, "-m", "shoal", "run", "--workers", str(WORKERS)]
    command += ["--no-report", "--run-dir", str(out / "run")]
    command += [str(HERE / "rule_worker.py"), "--out", str(out), *arguments]
    run = subprocess.Popen(
        command,
        env=environment(),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        deadline = time.monotonic() + LIMIT_SECONDS
        while len(files := sorted(out.glob("w*.json"))) < WORKERS:
            if run.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{' '.join(arguments)}: no result; see {out}/run/logs")
            time.sleep(0.1)
        return {path.stem: json.loads(path.read_text()) for path in files}
    finally:
        run.terminate()
        try:
            run.wait(30)
        except subprocess.TimeoutExpired:
            run.kill()
            run.wait()
