"""Time a step of a study's workload or script on this machine, or take the time from a run."""

from __future__ import annotations

import statistics
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch

from shoal._support.console import echo
from shoal._support.journal import read
from shoal._support.limits import available_cpus
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import ShoalError, UsageError
from shoal.papers.advice.recipe import describe_training
from shoal.report.run import find_run, load_run
from shoal.study.advise.earlier_run import is_trainer_run
from shoal.study.advise.step_time import StepTime, parse_link, summarize_steps
from shoal.study.advise.steps import StepsPredictor
from shoal.study.planning.probe import step_seconds
from shoal.study.scripts.originals import undoing_writes
from shoal.study.scripts.process import TrialRequest, TrialServer
from shoal.study.spec import StudySpec
from shoal.study.spec_file import format_toml
from shoal.study.studied_script import StudiedScript

_WARM_UP_STEPS = 3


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


def time_script(script: StudiedScript, local_batch: int) -> float:
    """Return one worker's seconds per step, from about a second of training at a tiny rate.

    The median leaves out the steps after which the script evaluates or saves in its own way.
    """
    overrides = RunOverrides(
        global_batch=local_batch, lr_factor=1e-3, max_steps=script.max_steps, is_trial=True
    )
    request = TrialRequest(command=script.command, start_seed=0, overrides=overrides)
    with (
        undoing_writes(script.directory),
        closing(TrialServer()) as server,
        closing(server.start(request)) as trial,
    ):
        trial.advance(1)
        seconds = trial.advance(1 + _WARM_UP_STEPS).seconds / _WARM_UP_STEPS
        steps = min(max(round(1 / seconds), 5), 1000, script.max_steps - trial.step)
        times = [trial.advance(trial.step + 1).seconds for _ in range(steps)]
        return statistics.median(times or [seconds])


def model_step_time(
    spec: StudySpec | None,
    predictor: StepsPredictor,
    local_batch: int | None,
    seconds: float | None,
    run: Path | None,
    link: str | None,
    parameters: float | None,
    source: str,
) -> tuple[int, StepTime, list[str]]:
    """Return the local batch, the step time and its assumptions. ``source`` is that of ``seconds``."""

    if run is not None:
        if is_trainer_run(find_run(run)):
            raise UsageError(
                f"{run} is a trainer's run, which does not record the times of its steps. Omit --run, "
                "or replace it with --step-seconds and --local-batch."
            )
        steps = load_run(find_run(run)).steps
        usual, measured = summarize_steps(steps.seconds, steps.workers, steps.global_batch)
        if seconds or local_batch not in (None, usual) or (link and len(measured) > 1):
            raise UsageError(
                f"{run} sets the step time, at local batch {usual}. Omit --run, or --step-seconds, "
                "--local-batch and --link."
            )
        local_batch, source = usual, f"from {run}"
    elif seconds and local_batch:
        measured = {1: seconds}
    elif spec is not None and not seconds:
        local_batch = local_batch or min(max(32, predictor.smallest), predictor.largest)
        parse_link(link or "10gbe")  # Fail before the timing run.
        workers = 1 if link or parameters else 2
        measured, source = _measure_steps(spec, predictor, local_batch, workers)
    else:
        raise UsageError("To set the step time, pass --step-seconds with --local-batch, or --run.")
    size = 4 * (parameters or 0)
    tensor_bytes: list[int] = []
    if spec is not None and not size:
        tensor_bytes = [p.nbytes for p in spec.resolved.build(0).parameters() if p.requires_grad]
        size = sum(tensor_bytes)
    link = link or "10gbe"
    communication = StepTime(compute_seconds=0).with_link(link, size, max(tensor_bytes, default=0))
    step_time = communication.calibrate(measured)
    if len(measured) > 1:
        network = f"is extrapolated from {min(measured)} to {max(measured)} workers"
    elif size:
        network = f"assumes {size / 1e6:.3g} MB of gradients over --link {link}"
    else:
        network = f"counts only the latency of --link {link}. Pass --parameters to add the transfer"
    notes = [
        f"A step of {local_batch} samples takes one worker {step_time.compute_seconds:.3g} s, {source}.",
        f"Communication {network}.",
        "Modeled times exclude startup and evaluation, and assume a core or a GPU for each worker.",
    ]
    return local_batch, step_time, notes


def _measure_steps(
    spec: StudySpec, predictor: StepsPredictor, local_batch: int, workers: int
) -> tuple[dict[int, float], str]:

    devices = count_devices()
    if not spec.curves[predictor.curve].workload_parameters:
        echo("Timing a short run. To skip it, pass --run or --step-seconds.", err=True)
        try:
            measured = measure_step_times(spec, predictor, local_batch, min(workers, devices))
            return measured, f"measured on this machine, which has room for {devices}"
        except ShoalError as error:
            echo(f"{error} Timing a plain loop instead.", err=True)
    seconds = step_seconds(spec, predictor.curve, local_batch, seconds=0.2)
    return {1: seconds}, "measured on one CPU thread without coordination (--run is more accurate)"
