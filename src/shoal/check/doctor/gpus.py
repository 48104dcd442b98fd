"""``shoal doctor --gpus``: train through the launcher on this machine's GPUs, and compare with plain PyTorch.

All that uses a GPU runs in another process under a time limit, so a hang or a crash is a failed check.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal._support.fs import last_line, read_tail
from shoal._support.processes import interrupt_on
from shoal.check.doctor.findings import Check, ok
from shoal.check.doctor.gpu_facts import describe_host
from shoal.launcher.rundir import log_file, read_events
from shoal.launcher.supervisor.exit_handler import read_output

# Of one process. It is longer than shoal's own limit for connecting NCCL, whose error says more.
LIMIT_SECONDS = 180.0
STOP_SECONDS = 15.0
TOLERANCE = 1e-9
_PATIENCE_SECONDS = 45
_SCRIPT = Path(__file__).with_name("gpu_script.py")
_JOIN_EVENT = "[[event]]\nat_step = 2\njoin = 1\n"
# In a job's container, these would make the launcher join the job's other machines or obey its notices.
_JOB_VARIABLES = ("PET_", "SHOAL_NOTICE_FILE")


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """One launch.

    Attributes:
        workers: How many it ends with. They share the GPUs if those are too few.
        joins: It starts with one, and a second joins during training.
        is_required: If it fails, the later ones would fail for the same reason.
    """

    name: str
    workers: int
    killed_rank: int | None = None
    joins: bool = False
    replica_size: int = 1
    is_required: bool = False


def list_scenarios(gpus: int) -> list[Scenario]:
    return [
        Scenario(name="one worker", workers=1, is_required=True),
        Scenario(name="sum", workers=max(2, gpus), is_required=True),
        Scenario(name="kill of rank 0", workers=2, killed_rank=0),
        Scenario(name="kill of rank 1", workers=2, killed_rank=1),
        Scenario(name="join", workers=2, joins=True),
        Scenario(name="sharded replica", workers=2, replica_size=2),
        Scenario(name="two sharded replicas", workers=4, replica_size=2),
    ]


@dataclass(frozen=True)
class GpuMachine:
    """The ``facts`` for a bug report, the number of ``gpus``, and what kept them from being listed."""

    facts: dict[str, str]
    gpus: int
    error: str = ""


class _Hang(Exception):
    """A process has exceeded the time limit, and was ended."""


def inspect_gpus(directory: Path) -> GpuMachine:
    """Ask a new process, whose output goes to ``directory``."""
    log = directory / "machine.log"
    try:
        code = _run(["-m", "shoal.check.doctor.gpu_facts"], log)
        error = f"exit code {code}: {last_line(log)}" if code else ""
    except _Hang as hang:
        error = str(hang)
    found: dict[str, Any] = {}
    for line in read_tail(log).splitlines():
        if line.startswith(('{"libraries"', '{"gpus"')):
            found |= json.loads(line)
    names = Counter(found.get("gpus", ()))
    listed = ", ".join(f"{count} x {name}" for name, count in names.items())
    facts = describe_host() | found.get("libraries", {})
    facts["GPUs"] = listed or ("unknown" if error else "none")
    return GpuMachine(facts, names.total(), error)


def check_gpus(machine: GpuMachine, directory: Path) -> Iterator[Check]:
    """Run each scenario in a folder of ``directory``, and yield its result."""
    obstacle = ""
    if machine.error:
        obstacle = "the GPUs could not be listed"
        yield Check(name="CUDA", level="trap", value=machine.error)
    elif not machine.gpus:
        obstacle = "there is no GPU"
        yield Check(
            name="CUDA",
            level="trap",
            value="torch finds no GPU",
            fix="Check that torch is a CUDA build, the driver and CUDA_VISIBLE_DEVICES",
        )
    for scenario in list_scenarios(machine.gpus):
        if obstacle:
            yield Check(name=scenario.name, level="skip", value=obstacle)
            continue
        try:
            check = run_scenario(
                scenario, directory / scenario.name.replace(" ", "-"), machine.gpus
            )
            if check.level == "trap" and scenario.is_required:
                obstacle = f'"{scenario.name}" failed'
        except _Hang as hang:
            check = _fail(scenario, str(hang))
            obstacle = f'"{scenario.name}" hung, and may have left a GPU busy'
        yield check


def run_scenario(scenario: Scenario, directory: Path, gpus: int) -> Check:
    directory.mkdir()
    size = "1" if scenario.joins else f"{scenario.workers}:{scenario.workers}"
    options = [
        f"--workers={size}",
        f"--replica-size={scenario.replica_size}",
        f"--patience={_PATIENCE_SECONDS}",
        f"--drain-seconds={STOP_SECONDS / 2}",
        "--run-dir=run",
        "--no-report",
    ]
    if scenario.workers > gpus:
        options.append("--share-gpus")
    if scenario.joins:
        (directory / "join.toml").write_text(_JOIN_EVENT)
        options.append("--script=join.toml")
    script = [str(_SCRIPT), str(scenario.workers)]
    if scenario.killed_rank is not None:
        script.append(f"--kill={scenario.killed_rank}")
    if scenario.replica_size > 1:
        script.append("--shard")
    code = _run(["-m", "shoal", "run", *options, *script], directory / "launcher.log")
    return judge(scenario, directory, code, gpus)


def judge(scenario: Scenario, directory: Path, code: int, gpus: int) -> Check:
    """Judge a launch by its exit code and the files that it has left."""
    # A worker that is lost by itself is replaced, so the weights alone would not show it.
    exits = [row for row in read_events(directory / "run") if row["kind"] == "worker_exited"]
    failures = [row for row in exits if row["reason"] not in ("finished", "stopped")]
    is_killed = scenario.killed_rank is not None
    if is_killed and (directory / "killed").exists():
        planned = [row for row in failures if row.get("signal") == "SIGKILL"][:1]
        failures = [row for row in failures if row not in planned]
    if failures:
        return _fail(scenario, _describe_exit(failures[0], directory))
    if code:
        return _fail(scenario, f"exit code {code}: {_find_cause(directory / 'launcher.log')}")
    if is_killed and not (directory / "killed").exists():
        return _fail(scenario, "no worker was killed")
    results = [json.loads(path.read_text()) for path in directory.glob("rank-*.json")]
    if len(results) != scenario.workers:
        return _fail(scenario, f"{len(results)} of {scenario.workers} workers reached the end")
    from shoal.check.doctor.gpu_script import train_undisturbed

    expected = train_undisturbed(results[0]["steps"])
    pairs = (pair for each in results for pair in zip(each["weights"], expected, strict=True))
    for found, wanted in pairs:
        if not abs(found - wanted) <= TOLERANCE:  # A NaN fails too.
            return _fail(scenario, f"a weight is {found:.12g} instead of {wanted:.12g}")
    place = _count(scenario.workers, "GPU")
    if scenario.workers > gpus:
        place = f"{scenario.workers} workers that share {_count(gpus, 'GPU')}"
    return ok(scenario.name, f"plain PyTorch's weights on {place}")


def _describe_exit(event: dict[str, object], directory: Path) -> str:
    name, code = str(event["worker"]), event["code"]
    if event["reason"] == "hang":
        return f"{name} hung"
    if "signal" in event:
        return f"{name} was ended by {event['signal']}"
    output = read_output(log_file(directory / "run", name), int(str(code)), has_hung=False)
    return f"{name} exited with code {code}: {_join_lines(output.summary)}"


def _find_cause(log: Path) -> str:
    """Return the launcher's last message, which only the paths of its results can follow."""
    message = read_tail(log).rpartition("shoal: ")[2]
    return _join_lines(message.partition("\nsummary: ")[0])


def _join_lines(message: str) -> str:
    return " ".join(message.removeprefix("shoal: ").split())


def _run(arguments: Sequence[str], log: Path) -> int:
    """Run Python in the log's directory, and return its exit code."""
    environment = {k: v for k, v in os.environ.items() if not k.startswith(_JOB_VARIABLES)}
    environment.setdefault("NCCL_DEBUG", "WARN")
    if paths := environment.get("PYTHONPATH"):
        environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, paths.split(os.pathsep)))
    with log.open("wb") as output:
        process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=log.parent,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
        )
    try:
        with interrupt_on(signal.SIGTERM):
            return process.wait(LIMIT_SECONDS)
    except subprocess.TimeoutExpired:
        raise _Hang(f"no end after {LIMIT_SECONDS:g} s") from None
    finally:
        # A launcher's workers end with it. A process that is stuck in the driver may outlast even SIGKILL.
        for signum in (signal.SIGTERM, signal.SIGKILL):
            process.send_signal(signum)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(STOP_SECONDS)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"


def _fail(scenario: Scenario, problem: str) -> Check:
    return Check(name=scenario.name, level="trap", value=problem)
