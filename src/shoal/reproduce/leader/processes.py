"""E13r and E14r: real worker processes on loopback.

Both claims are ``not run`` if ``shoal run`` rejects the configuration.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from shoal.errors import UsageError
from shoal.reproduce.harness import ExperimentResult
from shoal.reproduce.leader import criteria, process_worker
from shoal.reproduce.leader.equivalence import PlainFleet, relative_difference
from shoal.reproduce.leader.methods import CONTROL, MODELS
from shoal.reproduce.result import ClaimResult, ResultTable, TableCell
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Workload, classification_error
from shoal.sync import Independent
from shoal.sync.base import SyncRule

WORKERS = 3
TIMEOUT_SECONDS = 150.0
FAULT_STEPS, FAULT_STEP, PACE_SECONDS = 60, 22, 0.05
LEADER, FOLLOWERS, JOINER = "w0", ("w1", "w2"), "w3"
"""Followers train on random labels in the runs with faults, so that w0 leads."""
LEADER_KILLED, FOLLOWER_KILLED, LATE_JOIN = "leader killed", "follower killed", "late join"


@dataclass(frozen=True, kw_only=True)
class ProcessScenario:
    """One ``shoal run`` scenario.

    Attributes:
        events: a TOML script of joins and kills.
        misled: workers that train on random labels.
        awaited: a worker that must join before the run ends.
        pace_seconds: minimum duration of a step.
    """

    name: str
    steps: int
    workers: str = str(WORKERS)
    events: str = ""
    misled: tuple[str, ...] = ()
    awaited: str = ""
    pace_seconds: float = 0.0


@dataclass(frozen=True, kw_only=True)
class ProcessRunResult:
    """The result of ``shoal run``.

    Attributes:
        exit_code: None after a timeout.
        rounds: the round events, in order.
        outputs: each worker's saved batches and weights.
        stderr: the last lines of stderr.
    """

    exit_code: int | None
    seconds: float
    rounds: tuple[Mapping[str, Any], ...]
    outputs: Mapping[str, Mapping[str, Any]]
    stderr: str

    @property
    def lost(self) -> int:
        """Number of skipped rounds between completed ones."""
        steps = [int(event["step"]) for event in self.rounds]
        gaps = [after - before for before, after in pairwise(steps)]
        return sum(max(0, round(gap / process_worker.SYNC_EVERY) - 1) for gap in gaps)


def _kill(name: str) -> str:
    return f'[[event]]\nat_step = {FAULT_STEP}\nkill = 1\nname = "{name}"\n'


def fault_scenarios() -> tuple[ProcessScenario, ...]:
    """List the fault scenarios."""
    paced: dict[str, Any] = {
        "steps": FAULT_STEPS,
        "pace_seconds": PACE_SECONDS,
        "misled": FOLLOWERS,
    }
    join = f"[[event]]\nat_step = {FAULT_STEP}\njoin = 1\n"
    return (
        ProcessScenario(name=LEADER_KILLED, events=_kill(LEADER), **paced),
        ProcessScenario(name=FOLLOWER_KILLED, events=_kill(FOLLOWERS[-1]), **paced),
        ProcessScenario(name=LATE_JOIN, events=join, awaited=JOINER, **paced),
    )


def start(
    scenario: ProcessScenario, directory: Path, *, timeout: float = TIMEOUT_SECONDS
) -> ProcessRunResult:
    """Run a scenario in an empty directory, killing it after ``timeout`` seconds."""
    directory.mkdir(parents=True, exist_ok=True)
    command = [sys.executable, "-m", "shoal", "run", "--workers", scenario.workers]
    command += ["--run-dir", str(directory / "run"), "--no-report", "--json"]
    if scenario.events:
        (directory / "events.toml").write_text(scenario.events, encoding="utf-8")
        command += ["--script", str(directory / "events.toml")]
    command += [process_worker.__file__, str(directory), str(scenario.steps)]
    command += ["--pace", str(scenario.pace_seconds)]
    command += ["--misled", *scenario.misled] if scenario.misled else []
    command += ["--await", scenario.awaited] if scenario.awaited else []
    started = time.monotonic()
    try:
        done = subprocess.run(
            command,
            env={**os.environ, "OMP_NUM_THREADS": "1"},
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
        code, stderr = done.returncode, done.stderr
    except subprocess.TimeoutExpired as error:
        code, stderr = None, _text(error.stderr)
    return ProcessRunResult(
        exit_code=code,
        seconds=time.monotonic() - started,
        rounds=_rounds(directory / "run" / "events.jsonl"),
        outputs={
            path.stem: torch.load(path, weights_only=True)
            for path in sorted(directory.glob("*.pt"))
        },
        stderr="\n".join(stderr.strip().splitlines()[-5:]),
    )


def _text(output: bytes | str | None) -> str:
    if output is None:
        return ""
    return output if isinstance(output, str) else output.decode(errors="replace")


def _rounds(path: Path) -> tuple[Mapping[str, Any], ...]:
    if not path.exists():
        return ()
    rows = [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines() if line]
    return tuple(row for row in rows if row.get("kind") == "round")


def replay(outputs: Mapping[str, Mapping[str, Any]], rule: SyncRule[Any], steps: int) -> PlainFleet:
    """Repeat a fault-free run in this process, on the batches that its workers saved."""
    names = sorted(outputs)
    fleet = PlainFleet(
        workload=load_workload(process_worker.WORKLOAD),
        rule=rule,
        batches=lambda worker, step: torch.tensor(outputs[names[worker]]["trained"][step]),
        workers=len(names),
        lr=process_worker.LR,
        momentum=process_worker.MOMENTUM,
        model_seed=process_worker.SEED,
    )
    fleet.advance(steps)
    return fleet


def stack_weights(outcome: ProcessRunResult) -> Tensor:
    """Stack the workers' final weights in name order."""
    return torch.stack([outcome.outputs[name]["weights"] for name in sorted(outcome.outputs)])


def run_processes(tick: Callable[[str], None]) -> ExperimentResult:
    """Run one fault-free fleet for E13r and three fault scenarios for E14r."""
    with tempfile.TemporaryDirectory(prefix="shoal-reproduce-") as place:
        directory = Path(place)
        baseline = start(
            ProcessScenario(name="undisturbed", steps=criteria.ROUNDING_STEPS), directory / "0"
        )
        tick("E13r, undisturbed")
        if baseline.exit_code == UsageError.exit_code:
            why = f"shoal run rejected the configuration: {baseline.stderr.splitlines()[-1]}"
        else:
            return _run_faults_and_judge(baseline, directory, tick)
    reasons = dict.fromkeys((criteria.E13R.id, criteria.E14R.id), why)
    return ExperimentResult(
        claims=(criteria.E13R.not_run(), criteria.E14R.not_run()), reasons=reasons
    )


def _run_faults_and_judge(
    baseline: ProcessRunResult, directory: Path, tick: Callable[[str], None]
) -> ExperimentResult:
    found: dict[str, ProcessRunResult] = {}
    for number, scenario in enumerate(fault_scenarios(), start=1):
        found[scenario.name] = start(scenario, directory / str(number))
        tick(f"E14r, {scenario.name}")
    workload = load_workload(process_worker.WORKLOAD)
    rows = [
        _row(name, outcome, workload)
        for name, outcome in {"undisturbed": baseline, **found}.items()
    ]
    if len(baseline.outputs) == WORKERS:
        alone = replay(baseline.outputs, Independent(), criteria.ROUNDING_STEPS)
        rows.append((CONTROL, *_models(alone.x, None, workload), None, None, None, None))
    table = ResultTable(
        title="E13r, E14r: real processes on loopback (real seconds, start included)",
        columns=("run", *(f"{m}, %" for m in MODELS), "rounds held", "lost", "exit", "seconds"),
        rows=tuple(rows),
        note=(
            f"Test error of the workers' weights at their end. Undisturbed: {criteria.ROUNDING_STEPS} steps; "
            f"with faults: at least {FAULT_STEPS}, w1 and w2 on random labels so that w0 leads. No "
            "communication: the undisturbed fleet's samples in one process."
        ),
    )
    raw = {
        name: {
            "exit": outcome.exit_code,
            "seconds": outcome.seconds,
            "lost": outcome.lost,
            "said": outcome.stderr,
        }
        for name, outcome in {"undisturbed": baseline, **found}.items()
    }
    return ExperimentResult(
        claims=(judge_weights(baseline), judge_survival(found)),
        tables=(table,),
        raw={"processes": raw},
    )


def judge_weights(baseline: ProcessRunResult) -> ClaimResult:
    """Judge E13r by replaying the run in one process."""
    whole = baseline.exit_code == 0 and len(baseline.outputs) == WORKERS
    counts = [len(saved["trained"]) for saved in baseline.outputs.values()]
    if not whole or any(count != criteria.ROUNDING_STEPS for count in counts):
        value = f"the fleet ended with {baseline.exit_code}: {baseline.stderr}"
        return criteria.E13R.judge(holds=False, value=value)
    replayed = replay(baseline.outputs, process_worker.leader(), criteria.ROUNDING_STEPS)
    difference = relative_difference(stack_weights(baseline), replayed.x)
    return criteria.E13R.judge(
        holds=difference <= criteria.ROUNDING,
        value={"largest_difference": difference, "rounds": len(baseline.rounds)},
        seeds=(process_worker.SEED,),
    )


def fault_occurred(name: str, outcome: ProcessRunResult) -> bool:
    """Return whether the scenario's join or failure actually occurred."""
    if name == LATE_JOIN:
        return any(len(event["scores"]) > WORKERS for event in outcome.rounds)
    before = [event for event in outcome.rounds if len(event["scores"]) == WORKERS]
    after = [event for event in outcome.rounds if len(event["scores"]) == WORKERS - 1]
    victim = LEADER if name == LEADER_KILLED else FOLLOWERS[-1]
    led = bool(before) and before[-1]["leader"] == LEADER
    return led and bool(after) and victim not in outcome.outputs


def judge_survival(found: Mapping[str, ProcessRunResult]) -> ClaimResult:
    """Judge E14r."""
    holds = all(
        outcome.exit_code == 0
        and outcome.lost <= criteria.LOST_ROUNDS_AT_MOST
        and fault_occurred(name, outcome)
        for name, outcome in found.items()
    )
    value: dict[str, float] = {
        f"{name}, rounds lost": outcome.lost for name, outcome in found.items()
    }
    value |= {
        f"{name}, took place": float(fault_occurred(name, outcome))
        for name, outcome in found.items()
    }
    value |= {
        f"{name}, exit": -1 if outcome.exit_code is None else outcome.exit_code
        for name, outcome in found.items()
    }
    return criteria.E14R.judge(holds=holds, value=value, seeds=(process_worker.SEED,))


def _row(name: str, outcome: ProcessRunResult, workload: Workload) -> tuple[TableCell, ...]:
    models: tuple[TableCell, ...] = (None,) * len(MODELS)
    if outcome.outputs:
        leader = str(outcome.rounds[-1]["leader"]) if outcome.rounds else None
        names = sorted(outcome.outputs)
        models = _models(
            stack_weights(outcome), names.index(leader) if leader in names else None, workload
        )
    ended: TableCell = "timed out" if outcome.exit_code is None else outcome.exit_code
    return (name, *models, len(outcome.rounds), outcome.lost, ended, round(outcome.seconds, 1))


def _models(x: Tensor, leader: int | None, workload: Workload) -> tuple[TableCell, ...]:
    """Test errors in percent of center, mean, best worker by validation, and leader."""
    validation = [_error(row, workload, "val") for row in x]
    best = validation.index(min(validation))
    chosen = x[best] if leader is None else x[leader]
    tested = (x.double().mean(dim=0).float(), x[best], chosen)
    return (None, *(round(_error(row, workload, "test"), 2) for row in tested))


def _error(row: Tensor, workload: Workload, split: str) -> float:
    model = workload.build(0).eval()
    nn.utils.vector_to_parameters(row.clone(), model.parameters())
    x, y = workload.split(split)
    with torch.no_grad():
        return 100 * float(classification_error(model(x), y).mean())
