"""Start trials of a script, and advance them step by step from another process.

A server imports the libraries once and forks a process for each trial. The trial waits between two
steps until it receives a :class:`Command`, trains to that step, and answers with a
:class:`TrialReport`. Nothing outlives its owner, and a trial never reaches
the code after its training loop.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import IO, Any, NamedTuple

from shoal._support.worker_env import (
    ADAPT_VARIABLE,
    COMMAND_VARIABLE,
    CONTROL_VARIABLE,
    RESUME_VARIABLE,
    RUN_DIR_VARIABLE,
)
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.frameworks.command import RunCommand, build_variables
from shoal.launcher.forking.client import ChildProcess, ForkServer
from shoal.scaling.recorded import Settings
from shoal.study.studied_script import ScriptCommand
from shoal.study.trainer_arguments import RateArguments

# A trial is a run of its own, also if the command was started from a worker or a tracked run.
_RUN_VARIABLES = (
    CONTROL_VARIABLE,
    RUN_DIR_VARIABLE,
    RESUME_VARIABLE,
    ADAPT_VARIABLE,
    COMMAND_VARIABLE,
    "RANK",
    "WORLD_SIZE",
)
_LOG_LINES = 12


@dataclass(frozen=True, kw_only=True)
class BranchStart:
    """Start from a run's state, with learning rates that replace the script's.

    Attributes:
        state: A file with the state of a checkpoint.
        weights: A file whose weights replace those of ``state``.
        lr: The first group's peak rate. It rises for an eighth of ``steps`` and then falls to 0.
    """

    state: Path
    steps: int
    weights: Path | None = None
    lr: float = 0.0


class LoopPosition(NamedTuple):
    """What a script sees as ``fleet.step_count``, and as the number from ``fleet.epochs``."""

    step: int
    epoch: int


@dataclass(frozen=True, kw_only=True)
class TrialRequest:
    """One run of a script.

    Attributes:
        metric: The one that a :class:`Command` can ask for.
        record_every: If set, the script trains as it does alone: it may stop early, and the end of its
            loop is reported. Reports have the optimizer's settings at this interval of steps.
        validates_at: Where the script's own run reported the metric. A trial that cannot evaluate on
            request shows the script this position, so that it need not train on until it gets there.
        waiting_batch: The global batch of the steps that a command's ``patience`` allows.
        rate_arguments: A Hugging Face trainer's. They are scaled to the overrides' length and factor, and
            take the place of their schedule.
    """

    command: ScriptCommand
    start_seed: int
    overrides: RunOverrides
    metric: str | None = None
    branch: BranchStart | None = None
    record_every: int = 0
    validates_at: LoopPosition | None = None
    waiting_batch: int | None = None
    rate_arguments: RateArguments | None = None


class Command(NamedTuple):
    """Train to ``step``, then evaluate the metric or save the weights if asked.

    With ``patience`` the training ends there. If the trial cannot evaluate on request, it runs the rest
    of the epoch's body, and then up to that many steps at a rate of 0, until the script reports the metric.
    """

    step: int
    evaluate: bool = False
    save: Path | None = None
    patience: int = 0


@dataclass(frozen=True, kw_only=True)
class TrialReport:
    """What happened since the last report.

    Attributes:
        loss: The mean training loss, which is not finite after a divergence.
        seconds: The time of those steps, without evaluations.
        values: The last value of each metric that was reported, by ``split/name``.
        can_evaluate: Whether the trial can compute its metric on request.
        is_ambiguous: Whether the script has evaluated its metric twice at one step, with other results.
        facts: In the first report, what the script's first step shows about it.
        step, samples: Those committed so far.
        metric_step: The step at which the request's metric was last reported.
        validates_at: Where it was first reported after the first step.
        settings: The optimizer's in the recorded steps, which count from 0.
        trained_bytes: The size of the parameters that are not frozen.
        has_ended: Whether the script's loop is over.
        refusal: Why a trainer's script cannot run as a trial, if it cannot.
    """

    loss: float
    seconds: float = 0.0
    values: Mapping[str, float] = field(default_factory=dict[str, float])
    can_evaluate: bool = False
    is_ambiguous: bool = False
    facts: Mapping[str, Any] = field(default_factory=dict[str, Any])
    step: int = 0
    samples: int = 0
    metric_step: int = -1
    validates_at: LoopPosition | None = None
    settings: Mapping[int, Settings] = field(default_factory=dict[int, Settings])
    trained_bytes: int = 0
    has_ended: bool = False
    refusal: str = ""


def _without_run(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if name not in _RUN_VARIABLES}


class TrialServer:
    """Starts trials through a fork server. ``environment`` is added to this process's."""

    def __init__(self, environment: Mapping[str, str] | None = None) -> None:
        self._server = ForkServer()
        self._environment = {"PYTHONHASHSEED": "0", **_without_run(os.environ)}
        self._environment |= {"LOCAL_RANK": "0", "WANDB_MODE": "disabled", **(environment or {})}
        # The server reads two lines of JSON: the first trial's script, and then what that trial has used.
        self._imports = tempfile.NamedTemporaryFile("w", prefix="shoal-")  # noqa: SIM115
        self._has_listed_libraries = False
        self._command = [sys.executable, "-m", "shoal.study.scripts.trial_main", self._imports.name]
        self._processes: set[ChildProcess] = set()

    def start(self, request: TrialRequest) -> TrialProcess:
        """Fork a trial, whose standard input is its connection."""
        command = request.command.with_secrets()
        request = replace(request, command=command)
        if not self._imports.tell():
            self._tell_server([os.path.abspath(command.directory), command.path, command.is_module])
        program = replace(command, adapt=None).words
        environment = self._environment | build_variables(
            command.adapt, RunCommand(program=program)
        )
        connection, theirs = Pipe()
        log = tempfile.TemporaryFile()  # noqa: SIM115  (the trial closes it)
        with theirs:
            process = ChildProcess(self._command, environment, theirs.fileno(), log.fileno())
            self._server.start(process)
        self._processes.add(process)
        process.try_start(wait=True)
        connection.send(request)
        return TrialProcess(self, request, process, connection, log)

    def preload(self, facts: Mapping[str, Any]) -> None:
        """Have later trials start with the libraries that a trial has used."""
        if not self._has_listed_libraries:
            self._has_listed_libraries = True
            self._tell_server([_without_run(facts["environment"]), facts["libraries"]])

    def _tell_server(self, value: object) -> None:
        self._imports.write(f"{json.dumps(value)}\n")
        self._imports.flush()

    def end(self, process: ChildProcess) -> None:
        """Kill a trial and its children."""
        process.kill()
        process.wait()
        self._processes.discard(process)

    def close(self) -> None:
        """End the server and its trials."""
        for process in list(self._processes):
            self.end(process)
        self._server.close()
        self._imports.close()


@dataclass(eq=False)
class TrialProcess:
    """A script that waits between two steps.

    Attributes:
        step: Its committed steps.
        facts: Those of its first report.
    """

    server: TrialServer
    request: TrialRequest
    process: ChildProcess
    connection: Connection
    log: IO[bytes]
    step: int = 0
    facts: Mapping[str, Any] = field(default_factory=dict[str, Any])

    def advance(
        self, step: int, *, evaluate: bool = False, save: Path | None = None, patience: int = 0
    ) -> TrialReport:
        """Train to ``step``, which is at least 1.

        Raises:
            UsageError: The script failed or ended earlier. The message has the end of its output.
        """
        try:
            self.connection.send(Command(step, evaluate, save, patience))
            report: TrialReport = self.connection.recv()
        except (EOFError, ConnectionError):
            raise UsageError(self._explain_end(step)) from None
        if report.refusal:
            raise UsageError(report.refusal)
        self.step = step
        if report.facts:
            self.facts = report.facts
            self.server.preload(report.facts)
        return report

    def _explain_end(self, step: int) -> str:
        """The last line stands alone, because it is all that a runner passes on."""
        self.log.seek(max(self.log.seek(0, os.SEEK_END) - 4000, 0))
        output = self.log.read().decode(errors="replace").strip() or "no output"
        *earlier, last = output.splitlines()[-_LOG_LINES:]
        request = self.request
        batch = request.overrides.global_batch
        loop = "its trainer" if request.command.adapt else "fleet.epochs, fleet.steps or an adapter"
        advice = f"It must train in {loop} until shoal ends its loop."
        if request.metric and request.overrides.max_steps and not request.record_every:
            advice += (
                f" That can take {request.overrides.max_steps:,} steps. If a limit or a schedule of the "
                "script ends earlier, extend it, or give a study a smaller --max-steps."
            )
        summary = (
            f"{request.command.path} ended before step {step:,} of a trial"
            f"{f' at global batch {batch}' if batch else ''}: {last.rstrip('.')}. {advice}"
        )
        return "\n".join(["A trial's last output:", *earlier, summary] if earlier else [summary])

    def close(self) -> None:
        """End the script where it waits."""
        self.server.end(self.process)
        self.connection.close()
        self.log.close()
