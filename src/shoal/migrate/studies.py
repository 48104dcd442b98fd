"""Read the studies, advice and recipe runs of earlier releases."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

EARLIER_FINGERPRINTS: tuple[Mapping[str, bool], ...] = (
    # 0.1 hashed the source of installed packages, and skipped config objects and a separate training loss.
    {"by_source": True},
    # Until 0.7, the methods that Python adds to a class counted as the interpreter had made them.
    {"as_generated": True},
)
"""The options of ``Workload.compute_fingerprint`` that give what a release may have recorded.

A fingerprint needs the user's data and code. So a study compares these once, and then stores today's.
"""

# With hidden layers, VGG-16's module 2 is a dropout and has no weight.
_LINEAR_HEAD = re.compile(rb'("|model\.)2\.weight"')


def upgrade_trial_evaluation(state: Mapping[str, Any], goals: int) -> dict[str, Any]:
    """Give each goal its count of kept evaluations. The first releases had one for all, or none."""
    kept = state.get("kept", 0)
    return {**state, "kept": [kept] * goals if isinstance(kept, int) else kept}


def find_table_runs(rows: Iterable[Mapping[str, Any]]) -> set[str]:
    """Return the keys of the runs with which 0.4's advice filled a fixed table of settings."""
    return {row["key"] for row in rows if "late_value" not in row}


def find_stored_task_parameters(parameters: Mapping[str, Any], run_dir: Path) -> dict[str, Any]:
    """Return what a built-in recipe needs beside ``parameters`` to load the checkpoints of a run.

    In 0.2, the head of VGG-16 had one layer.
    """
    if parameters.get("model") != "vgg16" or "hidden_layers" in parameters:
        return {}
    states = run_dir.glob("checkpoints/**/step-*/state.json")
    is_linear = any(_LINEAR_HEAD.search(path.read_bytes()) for path in states)
    return {"hidden_layers": 0} if is_linear else {}
