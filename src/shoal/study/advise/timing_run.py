"""Time a study's workload in a short ``shoal run`` on this machine."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch

from shoal._support.cpu import available_cpus
from shoal._support.journal import read
from shoal.errors import ShoalError
from shoal.study.advise.recipe import describe_training, format_toml
from shoal.study.advise.step_time import summarize_steps
from shoal.study.advise.steps import StepsPredictor
from shoal.study.planning.probe import step_seconds
from shoal.study.spec import StudySpec


def count_devices() -> int:
    """Count this machine's GPUs, or else its cores."""
    return torch.cuda.device_count() or available_cpus()


def launch_run(run_dir: Path, workers: int, *arguments: str | Path) -> None:
    """Call ``shoal run`` silently, and raise ``ShoalError`` with its last line if it fails."""
    command = [sys.executable, "-m", "shoal", "run", "--no-report", "--max-restarts=0"]
    command += [f"--run-dir={run_dir}", f"--workers={workers}", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        reason = (done.stderr or done.stdout).strip().rpartition("\n")[2]
        raise ShoalError(f"The timing run exited with {done.returncode} ({reason}).")


def measure_step_times(
    spec: StudySpec, predictor: StepsPredictor, local_batch: int, workers: int
) -> dict[int, float]:
    """Return the seconds per step by worker count, in a run that shrinks from ``workers`` to one."""
    plain_seconds = step_seconds(spec, predictor.curve, local_batch, seconds=0.05)
    steps = int(np.clip(1 / plain_seconds, 8, 1000))
    settings = predictor.predict_settings(local_batch)
    settings["lr"] /= 4  # The best rate is close to divergence, and may rely on a warm-up.
    recipe = describe_training(spec, predictor.curve, settings, local_batch)
    with TemporaryDirectory(prefix="shoal-timing-") as name:
        run, script, path = (Path(name, file) for file in ("run", "events.toml", "recipe.toml"))
        # The leave takes a moment, and the exiting worker disturbs the steps that follow it.
        total = 3 * steps if workers > 1 else steps
        path.write_text(format_toml(recipe | {"max_steps": total}), encoding="utf-8")
        script.write_text(format_toml({"event": [{"at_step": steps, "leave": workers - 1}]}))
        launch_run(run, workers, *([f"--script={script}"] if workers > 1 else []), path)
        rows = read(run / "metrics" / "w0.jsonl")
    columns = (np.array([row[key] for row in rows]) for key in ("time", "workers", "global_batch"))
    return summarize_steps(*columns)[1]
