"""Start, replace and stop the single-threaded runner processes of one machine."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from shoal._support.fs import last_line
from shoal.errors import ShoalError, UsageError

logger = logging.getLogger(__name__)

STOPPED = 75
FULL_DISK = 74
EXTENDED = 76
RUNNER_MODULE = "shoal.study.execution.runner"
RUNNER_ENVIRONMENT = {"OMP_NUM_THREADS": "1", "OMP_WAIT_POLICY": "passive"}
_POLL_SECONDS = 0.2
_MAX_FAILURES = 3
_STARTUP_SECONDS = 10.0
STOP_TIMEOUT_SECONDS = 60.0


class RunnersFailed(ShoalError):
    """Runner processes failed repeatedly. Their measurements are kept."""


class DiskFull(ShoalError):
    """The study's disk is full. Earlier measurements are kept."""


class StudyExtended(ShoalError):
    """The study was extended after this runner started."""

    exit_code = EXTENDED


class RunnersStopped(ShoalError):
    """The runners stopped gracefully, and the study can be resumed."""

    exit_code = STOPPED


@dataclass(frozen=True)
class RunnerLaunch:
    name: str
    log: Path
    began: float

    @classmethod
    def create(cls, directory: Path) -> RunnerLaunch:
        name = uuid.uuid4().hex[:12]
        (directory / "logs").mkdir(parents=True, exist_ok=True)
        return cls(name, directory / "logs" / f"{name}.log", time.monotonic())


@dataclass(kw_only=True)
class _RunnerProcess:
    launch: RunnerLaunch
    place: int
    process: subprocess.Popen[bytes]


class RunnerPool:
    """A context manager that owns runner processes. On CUDA each gets its own GPU."""

    def __init__(self, directory: Path, *, processes: int, device: str = "cpu") -> None:
        if processes < 1:
            raise UsageError(f"A study needs at least 1 runner process, got {processes}.")
        self._directory = directory
        self._count, self._device = processes, device
        self._runners: list[_RunnerProcess] = []
        self._policy = RunnerExitPolicy(directory)

    def __enter__(self) -> RunnerPool:
        for place in range(self._count):
            self._start(place)
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def wait(self, look: Callable[[], None]) -> None:
        """Wait for the study to finish, calling ``look`` several times per second.

        Raises:
            RunnersStopped: A runner stopped on request.
            UsageError: A runner reported a usage error.
            DiskFull: A runner ran out of disk space.
            RunnersFailed: Runners failed repeatedly.
        """
        while self._runners:
            look()
            time.sleep(_POLL_SECONDS)
            for runner in list(self._runners):
                status = runner.process.poll()
                if status is not None:
                    self._runners.remove(runner)
                    if self._policy.should_replace(runner.launch, status):
                        self._start(runner.place)

    def stop(self) -> None:
        """Ask the runners to checkpoint and exit, and kill any that take over a minute."""
        for runner in self._runners:
            with contextlib.suppress(ProcessLookupError):
                runner.process.send_signal(signal.SIGTERM)
        limit = time.monotonic() + STOP_TIMEOUT_SECONDS
        for runner in self._runners:
            try:
                runner.process.wait(max(0.0, limit - time.monotonic()))
            except subprocess.TimeoutExpired:
                runner.process.kill()
                runner.process.wait()
        self._runners = []

    def _start(self, place: int) -> None:
        launch = RunnerLaunch.create(self._directory)
        command = [sys.executable, "-m", RUNNER_MODULE, str(self._directory)]
        command += ["--runner", launch.name, "--parent", str(os.getpid())]
        command += ["--device", f"cuda:{place}" if self._device == "cuda" else self._device]
        environment = {**os.environ, **RUNNER_ENVIRONMENT}
        with launch.log.open("wb") as file:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=environment,
                # Only the parent receives Ctrl-C, so it can stop the runners gracefully.
                start_new_session=True,
            )  # fmt: skip
        self._runners.append(_RunnerProcess(launch=launch, place=place, process=process))


class RunnerExitPolicy:
    """Interprets the exit codes of one pool's runners."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._failures = 0

    def should_replace(self, runner: RunnerLaunch, status: int) -> bool:
        """Return whether work may remain, or raise one of the errors of :meth:`RunnerPool.wait`."""
        if status == 0:
            return False
        if status == EXTENDED:
            # The replacement reads the extended spec.
            return True
        last = last_line(runner.log).removeprefix("shoal study: ") or "(no output)"
        if status == 2:
            raise UsageError(last)
        if status == STOPPED:
            raise RunnersStopped("The study was stopped. Run the same command to resume.")
        if status == FULL_DISK:
            # The runner may have been unable to log this itself.
            raise DiskFull(
                f"Cannot write to {self._directory}: no space left, or a size limit was reached. "
                "Everything measured so far is kept. Free some disk space and run the same "
                "command again."
            )
        # Kills are normal on spot machines. Only errors and crashes at startup count as failures.
        soon = time.monotonic() - runner.began < _STARTUP_SECONDS
        if status > 0 or (soon and status != -signal.SIGKILL):
            self._failures += 1
        if status < 0:
            name = signal.Signals(-status).name
            logger.warning("A study runner was ended by %s. Starting a replacement.", name)
        if self._failures >= _MAX_FAILURES:
            raise RunnersFailed(
                f"{self._failures} runner processes failed. Measurements are kept. The last "
                f"error, from {runner.log}, was: {last}"
            )
        return True


def is_full_disk(error: OSError) -> bool:
    """Return whether a write hit a full disk, a quota or a file size limit."""
    # Errors from the journal and from safetensors carry no errno.
    numbers = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
    phrases = ("disk full", "No space left", *map(os.strerror, numbers))
    return error.errno in numbers or any(phrase in str(error) for phrase in phrases)
