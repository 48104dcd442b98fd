"""Pass an experiment's settings to ``shoal run``, ``simulate`` or ``study``, and keep a summary.

Each function takes the experiment's table, the settings of one run and a directory for its
checkpoints.
"""

from __future__ import annotations

import json
import logging
import math
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from shoal._support.fs import write_json
from shoal._support.history import LIMIT_VARIABLE
from shoal._support.journal import read
from shoal.distributed.virtual import VirtualEvent, VirtualWorld
from shoal.errors import DivergedError, ResumableStop, ShoalError
from shoal.fleet.step.batch_policy import BatchPolicy, Capped, Proportional
from shoal.papers import recipes
from shoal.papers.recipes.config import Recipe
from shoal.papers.recipes.training import open_workload, train
from shoal.papers.reproduce.batch_size.studies import analyze
from shoal.papers.reproduce.context import ProgressMeter
from shoal.papers.reproduce.dynamic.spikes import spikes
from shoal.papers.reproduce.jobs import JobResult
from shoal.papers.reproduce.models.training import take_steps
from shoal.papers.reproduce.models.workloads import pool_before_relu
from shoal.papers.reproduce.paper import Settings
from shoal.papers.reproduce.result import describe_environment
from shoal.papers.simulation.checkpoint import SimulationCheckpoint
from shoal.papers.simulation.config import SimulationConfig, parse_recipe
from shoal.papers.simulation.leases import SharedSampler
from shoal.papers.simulation.record import SimulatedRun
from shoal.papers.simulation.simulate import simulate
from shoal.report.run import load_run
from shoal.study.engines.eager import seed_step
from shoal.study.run import run_study
from shoal.study.spec_file import format_toml, spec_from
from shoal.study.trials.records import CONFIRM, SearchKey
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Workload

type Trainer = Callable[[Settings, Settings, Path], dict[str, Any]]

_ERROR = "classification_error"
_PROGRESS_SECONDS = 60.0
# These runs are meant to share a machine at low priority, where a slow worker has not failed.
_PATIENT_OPTIONS = (
    "--hang-seconds=1800",
    "--gather-seconds=3600",
    "--drain-seconds=600",
    "--lease-seconds=120",
    *(f"--timeout={name}=60" for name in ("heartbeat", "connect", "transfer-idle")),
    *(f"--timeout={name}=1800" for name in ("silent-peer", "exchange", "heal")),
)


def build_bf16_workload(precision: str = "bf16", **parameters: Any) -> Workload:
    """Build a recipe's workload with forward passes in bf16 or float32, also in evaluation."""
    workload = recipes.workload(**parameters)
    forward = {"bf16": _forward_in_bf16, "float32": workload.forward}[precision]
    return replace(workload, model=partial(_build_faster_model, workload.model), forward=forward)


def _build_faster_model(build: Callable[[], torch.nn.Module]) -> torch.nn.Module:
    return pool_before_relu(build())


def _forward_in_bf16(model: Callable[..., torch.Tensor], batch: Any) -> tuple[torch.Tensor, Any]:
    with torch.autocast("cpu", torch.bfloat16):
        return model(batch[0]).float(), batch[1]


def measure_cpu(
    trainer: Trainer, experiment: Settings, settings: Settings, work: Path
) -> JobResult:
    """Run ``trainer`` and add its CPU seconds, with those of child processes and earlier attempts."""
    work.mkdir(parents=True, exist_ok=True)
    ledger = work / "cpu_seconds.json"
    earlier = json.loads(ledger.read_text()) if ledger.exists() else 0.0
    start = sum(os.times()[:4])
    try:
        values = trainer(experiment, settings, work)
    finally:
        seconds = round(earlier + sum(os.times()[:4]) - start, 1)
        write_json(ledger, seconds)
    return values | {"cpu_seconds": seconds, "environment": describe_environment()}


def train_elastic(experiment: Settings, settings: Settings, work: Path) -> dict[str, Any]:
    """Run a recipe on real worker processes, with the experiment's script of events."""
    run = work / "run"
    is_resumed = _resume_or_clear(run)
    log = read(run / "events.jsonl") if is_resumed else []
    workers, remaining = continue_script(experiment, log)
    command = [sys.executable, "-m", "shoal", "run", f"--workers={workers}", f"--run-dir={run}"]
    command += [*_PATIENT_OPTIONS, *["--resume"] * is_resumed]
    if remaining:
        command.append(f"--script={_write_toml(work / 'script.toml', {'event': remaining})}")
    command.append(str(_write_toml(work / "recipe.toml", settings)))
    with subprocess.Popen(command, stdout=sys.__stderr__, start_new_session=True) as launcher:
        try:
            code = launcher.wait()
        except KeyboardInterrupt:  # One signal stops the workers with a checkpoint.
            launcher.terminate()
            launcher.wait()
            raise
    if code:
        error = ResumableStop if code == ResumableStop.exit_code else ShoalError
        raise error(f"shoal run exited with {code}. Its logs are in {run / 'logs'}.")
    summary: Any = load_run(run).summary
    kept = ("samples_used", "samples_repeated", "steps", "restarts_of_survivors")
    events = [event["kind"] for event in summary["events"]]
    return _summarize_scores(run, _ERROR) | {"events": events} | {key: summary[key] for key in kept}


def continue_script(experiment: Settings, log: Sequence[Settings]) -> tuple[int, list[Settings]]:
    """Return the workers to start and the events that remain after those in a run's ``log``.

    A launch plays its whole script, and numbers its workers after those of earlier launches. So
    "w0" becomes the name of the new launch's first worker.
    """
    played = sum(r["kind"] == "script" and bool(r["action"] == "join" or r["names"]) for r in log)
    first = sum(row["kind"] == "worker_started" for row in log)
    past = experiment["events"][:played]
    workers = experiment["workers"] + sum(e.get("join", 0) - e.get("kill", 0) for e in past)
    return workers, [
        event | {"name": f"w{first + int(event['name'][1:])}"} if "name" in event else event
        for event in experiment["events"][played:]
    ]


def _resume_or_clear(run: Path) -> bool:
    """Return whether a run can resume. Remove an attempt that ended before its first checkpoint."""
    if any(run.glob("checkpoints/step-*/manifest.json")):
        return True
    shutil.rmtree(run, ignore_errors=True)
    return False


def _write_toml(path: Path, values: Settings) -> Path:
    path.write_text(format_toml(values), "utf-8")
    return path


def _to_percent(error: float | None) -> float:
    """A diverged model counts as always wrong."""
    return 100.0 if error is None or not math.isfinite(error) else round(100 * error, 3)


def _summarize_scores(run: Path, metric: str) -> dict[str, Any]:
    errors: dict[str, dict[int, float]] = {"val": {}, "test": {}}
    rows: Any = load_run(run).evaluations
    for row in rows:
        errors[row["name"]][row["step"]] = _to_percent(row["scores"][metric])
    curve = sorted(errors["val"].items())
    test_error = errors["test"][max(errors["test"])]
    return {"curves": {"val": curve}, "error": curve[-1][1], "test_error": test_error}


@dataclass(frozen=True)
class _OnePass:
    """A policy's global batch, in one forward pass of the fleet's larger ``local_batch``.

    Virtual workers compute in turn and cannot synchronize BatchNorm. One pass does the same.
    """

    policy: BatchPolicy
    samples_per_worker: int

    @property
    def name(self) -> str:
        return self.policy.name

    def global_batch(self, local_batch: int, workers: int) -> int:
        return self.policy.global_batch(self.samples_per_worker, workers)


def list_resizes(experiment: Settings, local_batch: int, ramp_steps: int) -> list[VirtualEvent]:
    """Return an experiment's joins and leaves. New workers join evenly over ``ramp_steps`` steps."""
    before, after = experiment["workers"]
    sizes = [before + (after - before) * step // ramp_steps for step in range(ramp_steps)]
    events = []
    for samples in np.atleast_1d(experiment["grow_at_samples"]).tolist():
        for old, new in pairwise([before, *sizes, after]):
            if new > old:
                events.append(VirtualEvent(kind="join", workers=new - old, at_samples=samples))
            samples += new * local_batch
    for samples in experiment.get("shrink_at_samples", []):
        events.append(VirtualEvent(kind="leave", workers=after - before, at_samples=samples))
    return events


def train_growing(experiment: Settings, settings: Settings, work: Path) -> dict[str, Any]:
    """Train a recipe on a fleet of virtual workers, which is resized if the settings say ``grows``."""
    before, after = experiment["workers"]
    values = dict(settings)
    grows = values.pop("grows")
    cap = values.pop("max_global_batch", None)
    policy = Proportional() if cap is None else Capped(cap)
    events = list_resizes(experiment, settings["local_batch"], values.pop("batch_ramp_steps", 0))
    recipe = Recipe().with_settings(values | {"local_batch": after * settings["local_batch"]})
    run = work / "run"
    is_resumed = _resume_or_clear(run)
    with open_workload(recipe) as workload, ExitStack() as stack:
        log = logging.getLogger("shoal")  # It warns of the workers that one pass leaves idle.
        stack.callback(log.setLevel, log.level)
        log.setLevel(logging.ERROR)
        # The spike is measured on the loss of single steps.
        stack.enter_context(mock.patch.dict(os.environ, {LIMIT_VARIABLE: "inf"}))
        try:
            train(
                recipe,
                workload,
                workload.build(settings["seed"]),
                world=VirtualWorld(before, events if grows else []),
                batch_policy=_OnePass(policy, settings["local_batch"]),
                device="cpu",
                run_dir=run,
                resume=is_resumed,
            )
        except DivergedError:
            return {"curves": {"val": []}, "error": 100.0, "test_error": 100.0, "spike": None}
    steps = load_run(run).steps
    sizes = np.where(np.array(steps.workers) > before, after, before)  # A ramp is one growth.
    spike = spikes(np.array(steps.loss, float)[:, None], sizes)
    return _summarize_scores(run, experiment["metric"]) | {"spike": float(spike[0])}


def train_simulated(experiment: Settings, settings: Settings, work: Path) -> dict[str, Any]:
    """Simulate a cluster. ``error`` is the last one of the first output model."""
    (setup,) = parse_recipe(settings).setups.values()
    record = _simulate_with_progress(setup, work)
    SimulationCheckpoint(work, setup).remove()
    curves = {
        model: [
            (row.steps / setup.workers, _to_percent(row.scores[model][_ERROR]))
            for row in record.evaluations
        ]
        for model in setup.models
    }
    is_scored = bool(curves) and record.ended == "finished"
    return {
        "curves": curves,
        "error": curves[setup.models[0]][-1][1] if is_scored else None,
        "ended": record.ended,
        "seconds_per_step": record.virtual_seconds * setup.workers / record.steps,
        "idle_share": record.idle_share,
    }


def _simulate_with_progress(setup: SimulationConfig, work: Path) -> SimulatedRun:
    progress: ProgressMeter | None = None

    def show(samples: int) -> None:
        nonlocal progress
        if progress is None:  # The first count includes the samples from before a resume.
            meter = ProgressMeter(setup.samples, stream=sys.stderr, line_seconds=_PROGRESS_SECONDS)
            progress = stack.enter_context(closing(meter))
            progress.skip(samples)
        progress.advance(samples - progress.done, f"of this run's {setup.samples:,} samples")

    with ExitStack() as stack:
        return simulate(setup, work, on_progress=show)


def train_control(experiment: Settings, settings: Settings, work: Path) -> dict[str, Any]:
    """Simulate a cluster, or train one worker with a running average if there is ``average_decay``."""
    if "average_decay" in settings:
        return _train_with_average(settings)
    return train_simulated(experiment, settings, work)


def _train_with_average(settings: Settings) -> dict[str, Any]:
    """Take the steps of one simulated worker, and average its weights after each of them."""
    simulation = {key: value for key, value in settings.items() if key != "average_decay"}
    (setup,) = parse_recipe(simulation).setups.values()
    workload = setup.workload
    model = workload.build(setup.seed).train()
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(settings["average_decay"]))
    optimizer = setup.optimizer.spec.build(model.named_parameters())
    block = setup.lease_steps * setup.local_batch
    sampler = SharedSampler(
        samples=workload.samples("train"), seed=setup.seed, block=block, lost=setup.lost
    )
    outputs = {"last": model, "average": average.module}
    curves: dict[str, list[tuple[int, float]]] = {name: [] for name in outputs}
    for step in range(1, setup.samples // setup.local_batch + 1):
        rows, epochs = sampler.sample_with_epochs(0, setup.local_batch)
        with seed_step(setup.seed, step - 1, torch.device("cpu"), 0):
            workload.backward(
                model, workload.batches("train", rows, seed=setup.seed, epochs=epochs)
            )
        optimizer.step()
        average.update_parameters(model)
        sampler.commit_round([0])
        if step * setup.local_batch % setup.evaluation_samples == 0:
            for name, output in outputs.items():
                curves[name].append((step, _to_percent(workload.evaluate(output)[_ERROR])))
    return {"curves": curves, "error": curves["last"][-1][1], "ended": "finished"}


def train_to_budget(experiment: Settings, settings: Settings, work: Path) -> dict[str, Any]:
    """Take ``steps`` steps with momentum and a cosine decay. ``error`` is the validation error."""
    workload = load_workload(settings["workload"], settings["workload_parameters"])
    seed = settings["seed"]
    model = workload.build(seed)
    batches = [settings["global_batch"]] * settings["steps"]
    with seed_step(seed, 0, torch.device("cpu")):  # for dropout
        losses = take_steps(workload, model, batches, seed=seed, **settings["optimizer"])
        if not all(map(math.isfinite, losses)):
            return {"error": 100.0, "test_error": 100.0}
    val, test = (_to_percent(workload.evaluate(model, split)[_ERROR]) for split in ("val", "test"))
    return {"error": val, "test_error": test}


def train_search(experiment: Settings, settings: Settings, work: Path) -> dict[str, Any]:
    """Run a study of one search. Return its row of the curve table, and its fresh seeds' steps.

    Without ``confirm_seeds``, the first trial is the fresh seed. It was redrawn if it diverged.
    """
    spec = spec_from({key: value for key, value in settings.items() if key != "confirm_seeds"})
    directory = run_study(spec, work / "study", confirm_seeds=settings["confirm_seeds"])
    (row,) = analyze(spec, work / "study").analysis.main.rows
    if not settings["confirm_seeds"]:
        return asdict(row) | {"steps_of_seeds": [row.steps if row.draws == 1 else None]}
    key = SearchKey(curve=row.curve, global_batch=row.global_batch, repeat=CONFIRM)
    end: Any = directory.end_of(key)
    steps = end["goals"][0]["steps_of_seeds"] if row.steps else []
    return asdict(row) | {"steps_of_seeds": steps}
