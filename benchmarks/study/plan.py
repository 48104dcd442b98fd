"""The time that ``shoal study plan`` predicts for a shipped example, against the CPU time taken."""

from __future__ import annotations

import tempfile
import time
from dataclasses import replace
from pathlib import Path

from benchmarks.pairing import Row, paired
from shoal.cli.study import PILOT_SECONDS
from shoal.study import load_spec, run_study
from shoal.study.planning.plan import plan
from shoal.study.planning.probe import run_pilots

EXAMPLES = {"quick": None, "digits": (2, 32, 256), "fashion": (16,)}
"""The batch sizes to run, in one repeat. None runs the whole study."""


def rows(example: str) -> list[Row]:
    spec = load_spec(Path(__file__).parents[2] / f"examples/study_{example}.toml")
    spec = replace(spec, workload=spec.resolved, repeats=1 if EXAMPLES[example] else spec.repeats)
    batches = EXAMPLES[example] or spec.global_batches
    start = time.process_time()
    points = plan(spec, pilots=run_pilots(spec, PILOT_SECONDS)).points
    planned = time.process_time()
    with tempfile.TemporaryDirectory() as out:
        run_study(replace(spec, global_batches=batches), out)
    taken = time.process_time() - planned
    predicted = sum(point.seconds for point in points if point.global_batch in batches)
    note = f"target 0.5 to 2; batch sizes {batches}; planning took {planned - start:.0f} s"
    return [paired(f"plan_{example}", "CPU s", [predicted], [taken], peer="time taken", note=note)]
