"""A study's searches against Optuna's, and its engines against the plain loop.

A group is one point of either: `digits_b8`, `engine_cnn20k`, ...; each fits a few minutes of a quiet machine.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

import torch

from benchmarks.pairing import Row
from benchmarks.study import engines as study_engines
from benchmarks.study import search as study_optuna
from shoal.engines.denormals import flushed_denormals

ENGINES = {f"engine_{name}": name for name in study_engines.MODELS}
GROUPS = (*study_optuna.CONTESTS, *ENGINES)


def run(groups: Sequence[str], *, quick: bool) -> list[dict[str, object]]:
    """The rows of some groups; each is also printed on the standard error as soon as it is measured.

    The process runs one thread. Numbers next to zero are taken as zero on both sides, as runners do.
    """
    torch.set_num_threads(1)
    rows: list[Row] = []
    with flushed_denormals():
        for group in GROUPS:
            if group not in groups:
                continue
            print(f"study: {group} ...", file=sys.stderr, flush=True)
            if group in ENGINES:
                rows += study_engines.rows(ENGINES[group], quick)
            else:
                rows += study_optuna.rows(group, quick)
    return [row.as_dict() for row in rows]
