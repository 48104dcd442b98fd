"""Sync rules: what they send and how long workers wait, in real processes and on the virtual clock.

    python -m benchmarks sync [--json] [--rows virtual,still,bytes,waiting,round] [--quick]

The groups: :mod:`.sync_virtual` and :mod:`.sync_still` in one process; :mod:`.sync_bytes`, :mod:`.sync_waiting`
and :mod:`.sync_round` in four real ones.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.pairing import Row
from benchmarks.sync import idle_time as sync_waiting
from benchmarks.sync import round_time as sync_round
from benchmarks.sync import simulated_idle_time as sync_still
from benchmarks.sync import simulator_speed as sync_virtual
from benchmarks.sync import traffic as sync_bytes

GROUPS = ("virtual", "still", "bytes", "waiting", "round")
_ALONE = {"virtual": sync_virtual.rows, "still": sync_still.rows}
_PROCESSES = {"bytes": sync_bytes.rows, "waiting": sync_waiting.rows, "round": sync_round.rows}


def run(groups: Sequence[str], *, quick: bool) -> list[dict[str, object]]:
    """The rows of some groups."""
    rows: list[Row] = []
    with tempfile.TemporaryDirectory(prefix="shoal-bench-") as folder:
        for group in GROUPS:
            if group not in groups:
                continue
            print(f"sync: {group} ...", file=sys.stderr, flush=True)
            if group in _ALONE:
                rows += _ALONE[group](quick)
            else:
                rows += _PROCESSES[group](Path(folder) / group, quick=quick)
    return [row.as_dict() for row in rows]
