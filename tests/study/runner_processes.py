"""Fork runner processes from a server, so that torch is imported only once."""

from __future__ import annotations

import contextlib
import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path


class RunnerProcesses:
    """Starts runners one after another, each forked from a process that has imported everything."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, str(Path(__file__).with_name("runner_server.py"))],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "OMP_NUM_THREADS": "1"},
        )

    def start(
        self,
        directory: Path,
        name: str,
        *,
        most_bytes: int = -1,
        log: str = os.devnull,
        pause_seconds: float = 0.15,
    ) -> int:
        """Start a runner and return its pid.

        ``most_bytes`` limits file sizes (-1 for no limit). ``pause_seconds`` is the minimum
        checkpoint interval.
        """
        assert self._process.stdin is not None
        self._process.stdin.write(f"{directory} {name} {most_bytes} {log} {pause_seconds}\n")
        self._process.stdin.flush()
        return int(self._line())

    def ended(self) -> int:
        """Wait for the most recent runner to exit."""
        return int(self._line())

    def close(self) -> None:
        assert self._process.stdin is not None and self._process.stdout is not None
        # Closing the pipe is not enough, since later tests' forked loader workers inherit it.
        self._process.stdin.write("\n")
        self._process.stdin.close()
        self._process.wait(30)
        self._process.stdout.close()

    def _line(self) -> str:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        assert line, "the server ended"
        return line


@contextlib.contextmanager
def no_file_beyond(size: int) -> Iterator[None]:
    """Limit file sizes for this process and its children."""
    _, most = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, most))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (most, most))
