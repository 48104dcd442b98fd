"""The time that ``shoal check`` takes on a small example."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

from benchmarks.launch import environment
from benchmarks.pairing import Row, measured

EXAMPLE = Path(__file__).parents[2] / "examples" / "quadrants.py"


def check_rows(out: Path, *, times: int) -> list[Row]:
    (out / "train.py").write_text(EXAMPLE.read_text())
    command = [sys.executable, "-m", "shoal", "check", "train.py"]
    seconds = []
    for _ in range(times):
        start = time.perf_counter()
        subprocess.run(command, cwd=out, env=environment(), check=True, stdout=subprocess.DEVNULL)
        seconds.append(time.perf_counter() - start)
    return [measured("check", "seconds", seconds)]
