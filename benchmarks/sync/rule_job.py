"""Run four workers under one sync rule and collect their measurements."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.launch import environment, stop_process

HERE = Path(__file__).parent
WORKERS = 4
TIMEOUT_SECONDS = 240


def run_workers(
    out: Path, *arguments: str, prefix: Sequence[str] = ()
) -> dict[str, dict[str, Any]]:
    """Run ``rule_worker.py`` with ``arguments`` and return the results by worker name.

    ``out`` must not exist. ``prefix`` is prepended to the command.
    """
    out.mkdir(parents=True)
    command = [*prefix, sys.executable, "-m", "shoal", "run", "--workers", str(WORKERS)]
    command += ["--no-report", "--run-dir", str(out / "run")]
    command += [str(HERE / "rule_worker.py"), "--out", str(out), *arguments]
    run = subprocess.Popen(
        command,
        env=environment(),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while len(files := sorted(out.glob("w*.json"))) < WORKERS:
            if run.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"No result for {' '.join(arguments)}. See {out}/run/logs")
            time.sleep(0.1)
        return {path.stem: json.loads(path.read_text()) for path in files}
    finally:
        stop_process(run)
