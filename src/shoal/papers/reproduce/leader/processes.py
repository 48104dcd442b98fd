"""E13r and E14r: real worker processes on loopback.

Both claims are ``not run`` if ``shoal run`` rejects the configuration.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from shoal._support.journal import read
from shoal.errors import UsageError
from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.leader import process_worker as worker
from shoal.papers.reproduce.leader.equivalence import PlainFleet, relative_difference
from shoal.papers.reproduce.leader.methods import CONTROL
from shoal.papers.reproduce.paper import Measurement, Settings
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import classification_error
from shoal.sync import Independent
from shoal.sync.base import SyncRule

WORKERS = 3


class ProcessRunResult(NamedTuple):
    """The result of ``shoal run``.

    Attributes:
        exit_code: None after a timeout.
        rounds: the round events, in order.
        outputs: each worker's saved batches and weights, in the order of their names.
        stderr: the last lines of stderr.
    """

    exit_code: int | None
    seconds: float
    rounds: Sequence[Mapping[str, Any]]
    outputs: Mapping[str, Mapping[str, Any]]
    stderr: str

    @property
    def lost(self) -> int:
        """Number of skipped rounds between completed ones."""
        gaps = [after["step"] - before["step"] for before, after in pairwise(self.rounds)]
        return sum(max(0, round(gap / worker.SYNC_EVERY) - 1) for gap in gaps)

    @property
    def weights(self) -> Tensor:
        return torch.stack([saved["weights"] for saved in self.outputs.values()])


def start(scenario: Settings, directory: Path, timeout: float) -> ProcessRunResult:
    """Run a scenario in an empty directory, killing it after ``timeout`` seconds.

    A scenario has ``steps``, and may have ``arguments`` for the worker and a ``script`` of events.
    """
    directory.mkdir(parents=True, exist_ok=True)
    command = [sys.executable, "-m", "shoal", "run", f"--workers={WORKERS}"]
    command += [f"--run-dir={directory / 'run'}", "--no-report", "--json"]
    if "script" in scenario:
        (directory / "events.toml").write_text(scenario["script"], encoding="utf-8")
        command.append(f"--script={directory / 'events.toml'}")
    command += [worker.__file__, str(directory), str(scenario["steps"])]
    command += scenario.get("arguments", [])
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    started = time.monotonic()
    try:
        done = subprocess.run(command, env=environment, capture_output=True, timeout=timeout)
    except subprocess.TimeoutExpired as error:
        done = error
    seconds = time.monotonic() - started
    log = directory / "run" / "events.jsonl"
    rounds = [row for row in read(log) if row.get("kind") == "round"] if log.exists() else []
    saved = sorted(directory.glob("*.pt"))
    outputs = {path.stem: torch.load(path, weights_only=True) for path in saved}
    said = (done.stderr or b"").decode(errors="replace").strip().splitlines()
    code = done.returncode if isinstance(done, subprocess.CompletedProcess) else None
    return ProcessRunResult(code, seconds, rounds, outputs, "\n".join(said[-5:]))


def replay(outputs: Mapping[str, Mapping[str, Any]], rule: SyncRule[Any]) -> Tensor:
    """Repeat a fault-free run in this process, on the batches that its workers saved."""
    batches = [saved["trained"] for saved in outputs.values()]
    fleet = PlainFleet(
        load_workload(worker.WORKLOAD), rule, len(batches), worker.SEED, **worker.SGD
    )
    steps = min(map(len, batches))
    return fleet.advance(steps, lambda rank, step: torch.tensor(batches[rank][step]))


def run_processes(context: ExperimentContext) -> None:
    """Run one fault-free fleet for E13r, then the fault scenarios for E14r."""
    found: dict[str, ProcessRunResult] = {}
    with tempfile.TemporaryDirectory(prefix="shoal-reproduce-") as place:
        for number, (name, scenario) in enumerate(context.settings["scenarios"].items()):
            run = start(scenario, Path(place, str(number)), context.settings["timeout_seconds"])
            context.tick(f"E13r, E14r, {name}")
            if not found and run.exit_code == UsageError.exit_code:
                why = run.stderr.splitlines()[-1]
                return context.explain_not_run(f"shoal run rejected the configuration: {why}")
            found[name] = run
    rows = []
    raw = context.raw["processes"] = {}
    for name, run in found.items():
        ended = "timed out" if run.exit_code is None else run.exit_code
        rows.append((name, *_test_run(run), len(run.rounds), run.lost, ended, run.seconds))
        raw[name] = {"exit": run.exit_code, "seconds": run.seconds, "lost": run.lost}
        raw[name]["said"] = run.stderr
    baseline = found.pop("undisturbed")
    if len(baseline.outputs) == WORKERS:
        alone = _test_models(replay(baseline.outputs, Independent()), None)
        rows.append((CONTROL, *alone, None, None, None, None))
    context.table("processes", rows)
    context.judge(baseline, "E13r", seeds=[worker.SEED])
    context.judge(found, "E14r", seeds=[worker.SEED])


def measure_weights(run: ProcessRunResult, steps: int) -> Measurement:
    """Compare a run of ``steps`` steps with its replay in one process."""
    counts = [len(saved["trained"]) for saved in run.outputs.values()]
    if run.exit_code != 0 or counts != [steps] * WORKERS:
        return f"the fleet ended with {run.exit_code}: {run.stderr}"
    difference = relative_difference(run.weights, replay(run.outputs, worker.leader()))
    return {"largest_difference": difference, "rounds": len(run.rounds)}


def measure_survival(
    found: Mapping[str, ProcessRunResult], leader: str, victims: Mapping[str, str]
) -> Measurement:
    """Measure the lost rounds, and whether each kill of ``victims`` or else a join took place."""
    value: dict[str, float] = {}
    for name, run in found.items():
        sizes = [len(event["scores"]) for event in run.rounds]
        took_place = max(sizes, default=0) > WORKERS
        if name in victims:
            before = [event["leader"] for event in run.rounds if len(event["scores"]) == WORKERS]
            is_gone = WORKERS - 1 in sizes and victims[name] not in run.outputs
            took_place = before[-1:] == [leader] and is_gone
        value[f"{name}, rounds lost"] = run.lost
        value[f"{name}, took place"] = float(took_place)
        value[f"{name}, exit"] = -1 if run.exit_code is None else run.exit_code
    return value


def _test_run(run: ProcessRunResult) -> Sequence[float | None]:
    if not run.outputs:
        return (None, None, None, None)
    ranks = {name: rank for rank, name in enumerate(run.outputs)}
    return _test_models(run.weights, ranks.get(run.rounds[-1]["leader"]) if run.rounds else None)


def _test_models(x: Tensor, leader: int | None) -> Sequence[float | None]:
    """Return test errors in percent of center, mean, best worker by validation, and leader."""
    workload = load_workload(worker.WORKLOAD)
    model = workload.build(0).eval()

    @torch.no_grad()
    def measure(weights: Tensor, split: str = "test") -> float:
        nn.utils.vector_to_parameters(weights.clone(), model.parameters())
        inputs, targets = workload.split(split)
        return 100 * float(classification_error(model(inputs), targets).mean())

    best = min(x, key=lambda row: measure(row, "val"))
    chosen = best if leader is None else x[leader]
    return (None, measure(x.double().mean(dim=0).float()), measure(best), measure(chosen))
