"""Traffic, idle time and round time of the sync rules.

The groups ``virtual`` and ``still`` use the simulator. The others start four worker processes (``lora``: two).
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.pairing import Row
from benchmarks.sync import (
    idle_time,
    lora_memory,
    round_time,
    simulated_idle_time,
    simulator_speed,
    traffic,
)

GROUPS = ("virtual", "still", "bytes", "waiting", "round", "lora")
_SIMULATED = {"virtual": simulator_speed.rows, "still": simulated_idle_time.rows}
_PROCESSES = {
    "bytes": traffic.rows,
    "waiting": idle_time.rows,
    "round": round_time.rows,
    "lora": lora_memory.rows,
}


def run(groups: Sequence[str], *, quick: bool) -> list[dict[str, object]]:
    rows: list[Row] = []
    with tempfile.TemporaryDirectory(prefix="shoal-bench-") as folder:
        for group in GROUPS:
            if group not in groups:
                continue
            print(f"sync: {group} ...", file=sys.stderr, flush=True)
            if group in _SIMULATED:
                rows += _SIMULATED[group](quick)
            else:
                rows += _PROCESSES[group](Path(folder) / group, quick=quick)
    return [row.as_dict() for row in rows]
