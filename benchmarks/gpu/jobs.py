"""Start a row's jobs under torchrun and shoal, follow them through their notes, and end them."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Self

import psutil

from benchmarks.launch import MALLOC_SETTINGS, environment
from shoal._support.fs import read_tail
from shoal._support.journal import read
from shoal._support.processes import STACK_SIGNAL

SCRIPTS = Path(__file__).with_name("scripts")
TORCHRUN = ("-m", "torch.distributed.run")
SHOAL = ("-m", "shoal", "run")
_POLL_SECONDS = 0.02
_EXIT_SECONDS = 10.0
_STACK_SECONDS = 1.0
_VARIABLES = {
    **MALLOC_SETTINGS,
    "HF_HUB_OFFLINE": "1",
    "NCCL_DEBUG": "WARN",
    "NCCL_SOCKET_IFNAME": "lo",
    "GLOO_SOCKET_IFNAME": "lo",
}

type Note = dict[str, Any]


class RowFailure(Exception):
    """A job has failed, has hung or has a wrong result."""


class Bench:
    """One row's directory and time limit. The end of its block ends its jobs.

    Attributes:
        values: What the row has measured so far.
    """

    def __init__(self, directory: Path, gpus: int, seconds: float, *, is_tiny: bool) -> None:
        self.directory = directory
        self.gpus = gpus
        self.is_tiny = is_tiny
        self.deadline = time.monotonic() + seconds
        self.values: dict[str, object] = {}
        self._jobs: list[Job] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for job in self._jobs:
            job.kill()

    def create_job(self, name: str, **plan: object) -> Job:
        """Return a job whose scripts get these fields of ``probe.Plan``."""
        job = Job(self, name, {"is_tiny": self.is_tiny, **plan})
        self._jobs.append(job)
        return job

    def name_gpus(self, first: int, count: int) -> str:
        """Return ``CUDA_VISIBLE_DEVICES`` for these workers, which take the GPUs in turn."""
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        names = visible.split(",") if visible else [str(gpu) for gpu in range(self.gpus)]
        chosen = (names[worker % self.gpus] for worker in range(first, first + count))
        return ",".join(dict.fromkeys(chosen))


class Job:
    """The launchers of one training, which share a working directory."""

    def __init__(self, bench: Bench, name: str, plan: dict[str, object]) -> None:
        self.directory = bench.directory / name
        self._bench = bench
        self._launchers: list[subprocess.Popen[bytes]] = []
        self._frozen: list[subprocess.Popen[bytes]] = []
        self.directory.mkdir()
        (self.directory / "plan.json").write_text(json.dumps(plan))
        (self.directory / ".notes.jsonl").touch()

    def start(self, arguments: Sequence[object], **variables: str) -> None:
        """Run Python with these arguments."""
        with self._find_log(len(self._launchers)).open("w") as log:
            launcher = subprocess.Popen(
                [sys.executable, *map(str, arguments)],
                cwd=self.directory,
                env=environment(_VARIABLES | variables),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._launchers.append(launcher)

    def read_notes(self, key: str) -> list[Note]:
        """Return those of the scripts' notes that have this key."""
        return [note for note in read(self.directory / ".notes.jsonl") if key in note]

    def list_warnings(self) -> list[str]:
        lines = self._find_log(0).read_text(errors="replace").splitlines()
        return [line for line in lines if line.startswith("shoal warning:")]

    def wait_for[T](self, find: Callable[[], T], what: str) -> T:
        """Return the first true result of ``find``, or raise ``RowFailure``."""
        while True:
            codes = self._poll()
            if found := find():
                return found
            for index, code in enumerate(codes):
                if code:
                    lines = read_tail(self._find_log(index)).splitlines()[-8:]
                    output = "\n".join(line[:200] for line in lines)
                    raise RowFailure(f"{self.directory.name} exited with {code}: {output}")
            if self._has_ended(codes):
                raise RowFailure(f"{self.directory.name} ended before {what}.")
            if time.monotonic() > self._bench.deadline:
                self._dump_stacks()
                raise RowFailure(f"{self.directory.name} ran out of time before {what}.")
            time.sleep(_POLL_SECONDS)

    def wait_for_end(self) -> None:
        def has_succeeded() -> bool:
            codes = self._poll()
            return self._has_ended(codes) and not any(codes)

        self.wait_for(has_succeeded, "its end")

    @contextlib.contextmanager
    def vanishing(self, index: int) -> Iterator[None]:
        """Freeze a launcher and its workers during the block, with open connections. Then kill them."""
        launcher = self._launchers[index]
        self._frozen.append(launcher)
        processes = _list_tree(launcher)
        _send(processes, signal.SIGSTOP)
        yield
        _send(
            processes, signal.SIGKILL
        )  # A frozen process's kernel would go on waiting on the GPU.

    def kill(self) -> None:
        """End all processes, and wait until they have freed their memory for the next job."""
        processes = [each for launcher in self._launchers for each in _list_tree(launcher)]
        _send(processes, signal.SIGKILL)
        deadline = time.monotonic() + _EXIT_SECONDS
        while any(map(_is_alive, processes)) and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        for launcher in self._launchers:
            with contextlib.suppress(subprocess.TimeoutExpired):
                launcher.wait(1)

    def _dump_stacks(self) -> None:
        """Have shoal's workers write their stacks to their logs."""
        for launcher in self._launchers:
            _send(_list_tree(launcher)[1:], STACK_SIGNAL)
        time.sleep(_STACK_SECONDS)

    def _poll(self) -> list[int | None]:
        return [0 if one in self._frozen else one.poll() for one in self._launchers]

    @staticmethod
    def _has_ended(codes: Sequence[int | None]) -> bool:
        return None not in codes

    def _find_log(self, index: int) -> Path:
        return self.directory / f"launcher-{index}.log"


def _list_tree(launcher: subprocess.Popen[bytes]) -> list[psutil.Process]:
    """Return a launcher and its descendants, which have process groups of their own."""
    if launcher.poll() is not None:
        return []
    root = psutil.Process(launcher.pid)
    return [root, *root.children(recursive=True)]


def _send(processes: Sequence[psutil.Process], number: int) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def _is_alive(process: psutil.Process) -> bool:
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def find_free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]
