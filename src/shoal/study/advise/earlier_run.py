"""Let a finished run take the place of the script's own training in ``shoal advise TRAIN.PY``."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from shoal._support.journal import read
from shoal._support.masking import mask_secrets
from shoal.errors import UsageError
from shoal.launcher.outputs.attempts import describe_trainer
from shoal.launcher.outputs.summary import list_reports
from shoal.report.run import StepColumns, load_run
from shoal.scaling.recorded import RecordedSchedule
from shoal.study.scripts.whole_runs import WholeRun
from shoal.study.studied_script import ScriptCommand


def is_trainer_run(directory: Path) -> bool:
    """Whether a trainer ran its own loop, so that the run has no rows of steps and no fleet's state."""
    path = directory / "events.jsonl"
    return path.exists() and describe_trainer(read(path)) is not None


def read_run(directory: Path, script: ScriptCommand) -> tuple[StepColumns, dict[str, float]]:
    """Return the steps of a finished run of the script, and the metrics of its last step."""
    run = load_run(directory)
    steps = run.steps
    command: Any = run.config.get("command", [])
    logs = [directory / "events.jsonl", *sorted(directory.glob("logged/*.jsonl"))]
    rows: list[Any] = [row for log in logs if log.exists() for row in read(log)]
    path, *arguments = mask_secrets(script.worker_command)
    digest = hashlib.sha256(script.find_file().read_bytes()).hexdigest()
    adapted = {row["overrides"].get("adapt") for row in rows if "overrides" in row}
    faults = {
        "has another script or other arguments": len(command) < 2
        or (Path(command[1]).name, command[2:]) != (Path(path).name, arguments),
        "differs in --adapt": bool(adapted - {script.adapt}),
        "had another version of the script": any(
            row.get("script_sha256") not in (None, digest) for row in rows
        ),
        "has not finished": not any(row.get("kind") == "finish" for row in rows),
        "has no constant global batch": len(set(steps.global_batch)) != 1,
        "was started with --lr-factor, --schedule or --advice": any(
            row.get("overrides", {}).keys() & {"lr_factor", "schedule"} for row in rows
        ),
    }
    if fault := next((text for text, applies in faults.items() if applies), None):
        raise UsageError(f"The run {directory} {fault}. Pass another --run, or omit it.")
    # What follows the loop is often the test set's.
    end = max(i for i, row in enumerate(rows) if row.get("kind") == "finish")
    inside = [row for i, row in enumerate(rows) if i < end or "kind" not in row]
    return steps, {name: value for step, name, value in list_reports(inside) if step == len(steps)}


def convert_run(
    run: StepColumns, values: Mapping[str, float], metric: str, facts: Mapping[str, Any]
) -> WholeRun:
    """A run records the first group's rates, so the others keep their initial ratios to it."""
    base_lrs = facts["base_lrs"]
    if facts["cycles_momentum"] or not base_lrs[0]:
        raise UsageError(
            "A run records only its first parameter group's learning rate, which does not describe "
            "this script's schedule. Omit --run."
        )
    steps = len(run)
    rows = {
        step: [{"lr": float(run.lr[step]) * base / base_lrs[0]} for base in base_lrs]
        for step in range(0, steps, -(-steps // 4096))
    }
    late = run.loss[-(steps // 10) :].tolist()
    return WholeRun(
        global_batch=int(run.global_batch[0]),
        steps=steps,
        lr_factor=1.0,
        samples=steps * int(run.global_batch[0]),
        step_seconds=math.nan,
        value=values.get(metric),
        train_loss=sum(late) / len(late),
        reported=sorted(values),
        schedule=RecordedSchedule.fit(rows, steps).to_dict(),
    )
