"""The three kinds of advice for four unedited scripts and a recipe: how far they agree, and what they cost.

Each script is trained once as it is. That run gives the noise scale, the checkpoint for the probe, the
unit of cost, and the study's goal: its best validation loss in the first three quarters of its steps.
A second run follows the study's advice, which shows the noise scale at a tuned learning rate.
ResNet-8 is compared with the stored study of ``shoal reproduce cifar10``.

The targets are 0.5 to 2 for each estimate over the study's B_crit, 0.7 to 1.3 for the median steps of
fresh seeds over the predicted ones, and 25 trainings for the cost of the GPT-2 study and its advice.
With ``--out``, an interrupted benchmark resumes.
"""

from __future__ import annotations

import csv
import ctypes
import json
import math
import os
import resource
import shlex
import signal
import statistics
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from benchmarks.advice import overhead, workloads
from benchmarks.pairing import Row, paired, print_row
from shoal._support.journal import read
from shoal.launcher.outputs.summary import list_reports
from shoal.scaling.measured import TrainingAdvice, interpolate_lr
from shoal.study.scripts.engine import ScriptTrial
from shoal.study.scripts.process import TrialServer
from shoal.study.spec_file import open_study
from shoal.study.storage.store import fetch_count, with_rows

GROUPS = ("overhead", *workloads.COMMANDS, "resnet8")
SEEDS = range(1000, 1005)
RESNET8_STEPS = Path(__file__).parents[2] / "results/cifar10/batch-size/steps.csv"
_SET_CHILD_SUBREAPER = 36


class Stages:
    """Runs commands in a directory, and keeps each one's result and CPU seconds in ``stages.json``."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._file = directory / "stages.json"
        self._stages = json.loads(self._file.read_text()) if self._file.exists() else {}

    def count_seconds(self, *names: str) -> float:
        return sum(self._stages[name]["seconds"] for name in names)

    def call(self, name: str, function: Callable[[], Any]) -> Any:
        stage = self._stages.setdefault(name, {"seconds": 0.0})
        if "result" not in stage:
            before = _count_child_seconds()
            try:
                stage["result"] = function()
            finally:
                stage["seconds"] += _count_child_seconds() - before
                self._file.write_text(json.dumps(self._stages, indent=1))
        return stage["result"]

    def shoal(self, name: str, verb: str, *arguments: object) -> Any:
        command = [sys.executable, "-m", "shoal", *verb.split(), "--json", *map(str, arguments)]

        def execute() -> Any:
            with subprocess.Popen(command, cwd=self._directory, stdout=subprocess.PIPE) as process:
                try:
                    output = process.communicate()[0]
                except KeyboardInterrupt:  # Let the command stop its own processes.
                    process.terminate()
                    process.wait()
                    raise
            if process.returncode:
                raise SystemExit(f"{shlex.join(command)} exited with {process.returncode}.")
            return json.loads(output)

        return self.call(name, execute)


def _count_child_seconds() -> float:
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:  # trials that ended with their server
            pass
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def choose_goal(run: Path, steps: int) -> float:
    rows = [row for path in (run / "events.jsonl", *run.glob("logged/*")) for row in read(path)]
    reports = list_reports(rows)
    return min(v for step, name, v in reports if name == "val/loss" and step <= 0.75 * steps + 1)


def count_study_samples(study: Path) -> int:
    """Count what the pilot, the searches and the fresh seeds trained."""
    query = "SELECT sum(global_batch * end_step) FROM trials"
    samples = with_rows(study, lambda connection: fetch_count(connection, query))
    for trial in read(study / "pilot.jsonl"):
        samples += int(str(trial["global_batch"])) * int(str(trial["end"]))
    samples += sum(int(str(run["samples"])) for run in read(study / "own_run.jsonl"))
    return samples


def train_fresh_seeds(study: Path, advice: TrainingAdvice, batch: int) -> list[float]:
    """Return the steps to the goal with the settings of ``shoal run --advice --global-batch``."""
    spec = open_study(study)[1]
    assert spec.script is not None
    factor = interpolate_lr(advice.global_batches, advice.effective_lrs, batch)
    limit = min(spec.script.max_steps, math.ceil(3 * advice.predict_steps(batch)))
    steps: list[float] = []
    with closing(TrialServer()) as server:
        for seed in SEEDS:
            trial = ScriptTrial(
                server, spec.script, spec.goals[0], global_batch=batch, lr_factor=factor, seed=seed
            )
            with closing(trial):
                steps.append(trial.train_to_goal(spec.grid.points(limit)) or math.inf)
    return steps


def compare_resnet8(directory: Path, cifar10: Path | None) -> list[Row]:
    """Train the recipe to the study's goal with the best settings at batch 32, and probe it there."""
    if cifar10 is None:
        raise SystemExit("The row resnet8 needs CIFAR-10. Pass its directory as --data.")
    stages = Stages(directory)
    searches = csv.DictReader(RESNET8_STEPS.read_text().splitlines())
    best = next(search for search in searches if search["global_batch"] == "32")
    settings = [f"optimizer.{key}={best[key]}" for key in ("lr", "momentum")]
    settings += [f"max_steps={best['steps']}", "schedule.name=constant", "cpu_bf16=false"]
    settings += ["local_batch=32", "micro_batch=16"]
    recipe = ["resnet8-cifar10", f"--data={cifar10.resolve()}", *(f"--set={s}" for s in settings)]
    own = stages.shoal("run", "run", "--no-report", "--auto-resume", "--run-dir=run", *recipe)
    probe = stages.shoal("probe", "advise", "run", "--probe")
    stages.shoal("import", "study import", RESNET8_STEPS, "study")
    (goal,) = stages.shoal("curve", "study curve", "study")["goals"]
    critical = goal["fits"]["nesterov"]["b_crit"][:1]
    estimates = {"noise_tuned": own["noise_scale"]["samples"][0], "probe": probe["global_batch"]}
    return [
        paired(f"resnet8_{kind}", "samples", [value or math.inf], critical, peer="study")
        for kind, value in estimates.items()
    ]


def compare(name: str, directory: Path, *, quick: bool) -> list[Row]:
    stages = Stages(directory)
    script, text = workloads.COMMANDS[name]
    arguments = text.split()
    stages.call("files", lambda: workloads.write_files(name, directory))
    options = ["--no-report", "--auto-resume"]
    own = stages.shoal("run", "run", *options, "--run-dir=run", "--seed=0", script, *arguments)
    goal = f"loss<{choose_goal(directory / 'run', own['steps']):.3g}"
    study = [script, f"--goal={goal}", "--out=study", "--processes=1", "--", *arguments]
    stages.shoal("study", "study run", *study)
    advised = stages.shoal("advise", "advise", "study", "--no-report")
    advice = TrainingAdvice.read(directory / "study")
    batch = advised["workers"] * advised["local_batch"]
    # The script's own batch has two micro-batches or more.
    options += [f"--global-batch={own['noise_scale']['global_batch']}", "--advice=study"]
    tuned = stages.shoal("tuned", "run", *options, "--run-dir=tuned", script, *arguments)
    probe = stages.shoal("probe", "advise", "run", "--probe")
    estimates = {
        "noise": own["noise_scale"]["samples"],
        "noise_tuned": tuned.get("noise_scale", {}).get("samples", [math.nan]),
        "probe": [probe["global_batch"]],
    }
    critical = [advice.min_samples / advice.min_steps]
    rows = [
        paired(f"{name}_{kind}", "samples", [value or math.inf], critical, peer="study", note=goal)
        for kind, (value, *_) in estimates.items()
    ]
    for kind, names in (("probe", ["probe"]), ("study", ["study", "advise"])):
        seconds = [stages.count_seconds(*names)], [stages.count_seconds("run")]
        rows.append(paired(f"{name}_{kind}_cost", "CPU seconds", *seconds, peer="one run"))
    trained = {"probe": probe["trained_samples"], "study": count_study_samples(directory / "study")}
    rows += [
        paired(f"{name}_{kind}_samples", "samples", [count], [own["samples_used"]], peer="one run")
        for kind, count in trained.items()
    ]
    for size in () if quick else (max(1, batch // 4), batch, 4 * batch):
        steps = stages.call(
            f"seeds {size}", lambda size=size: train_fresh_seeds(directory / "study", advice, size)
        )
        medians = [statistics.median(steps)], [advice.predict_steps(size)]
        rows.append(
            paired(f"{name}_batch_{size}", "steps", *medians, peer="advice", note=f"{steps}")
        )
    return rows


def run(
    groups: Sequence[str], *, quick: bool, out: Path | None = None, data: Path | None = None
) -> list[dict[str, object]]:
    """``quick`` omits the fresh seeds."""
    torch.set_num_threads(1)
    os.environ["OMP_NUM_THREADS"] = "1"
    ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    rows: list[Row] = []
    with TemporaryDirectory() as scratch:
        for name in groups:
            directory = Path(out or scratch, name).resolve()
            if name == "overhead":
                new = [
                    row
                    for kind in overhead.OPTIMIZERS
                    for parts in (2, 1)
                    for row in overhead.compare(kind, parts)
                ]
            elif name == "resnet8":
                new = compare_resnet8(directory, data)
            else:
                new = compare(name, directory, quick=quick)
            for row in new:
                print_row(row)
            rows += new
    return [row.as_dict() for row in rows]
