"""Study searches against Optuna, and training engines against the plain loop.

Each group (``digits_b8``, ``engine_cnn20k``, ...) takes a few minutes at most on an idle machine.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

import torch

from benchmarks.pairing import Row
from benchmarks.study import engines, plan, search
from shoal.study.execution.device import flushed_denormals

ENGINES = {f"engine_{name}": name for name in engines.MODELS}
PLANS = {f"plan_{name}": name for name in plan.EXAMPLES}
GROUPS = (*search.CASES, *ENGINES, *PLANS)


def run(groups: Sequence[str], *, quick: bool) -> list[dict[str, object]]:
    """Measure with one thread and with denormals flushed on both sides, as study runners do."""
    torch.set_num_threads(1)
    rows: list[Row] = []
    with flushed_denormals():
        for group in GROUPS:
            if group not in groups:
                continue
            print(f"study: {group} ...", file=sys.stderr, flush=True)
            if group in ENGINES:
                rows += engines.rows(ENGINES[group], quick)
            elif group in PLANS:
                rows += plan.rows(PLANS[group])
            else:
                rows += search.rows(group, quick)
    return [row.as_dict() for row in rows]
