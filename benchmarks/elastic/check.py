"""The time that ``shoal check`` takes on the README's example."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

from benchmarks.launch import environment
from benchmarks.pairing import Row, measured

README = Path(__file__).parents[2] / "README.md"


def check_rows(out: Path, *, times: int) -> list[Row]:
    (out / "train.py").write_text(README.read_text().split("```python\n")[1].split("```")[0])
    command = [sys.executable, "-m", "shoal", "check", "train.py"]
    seconds = []
    for _ in range(times):
        start = time.perf_counter()
        subprocess.run(command, cwd=out, env=environment(), check=True, stdout=subprocess.DEVNULL)
        seconds.append(time.perf_counter() - start)
    return [measured("check", "seconds", seconds)]
