"""Start benchmark processes and measure the loopback bandwidth."""

from __future__ import annotations

import json
import os
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from shoal.launcher.worker_group import MALLOC_TUNABLES

ROOT = Path(__file__).resolve().parents[1]
MALLOC_SETTINGS = {"GLIBC_TUNABLES": MALLOC_TUNABLES}
"""What ``shoal run`` gives its workers. Both sides of a comparison get it, since any launcher can."""

_SEND = """
import socket, sys
link = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
block = bytes(1 << 20)
for _ in range(int(sys.argv[2])):
    link.sendall(block)
"""


def environment(variables: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return an environment that uses one thread and can import this package and its shoal."""
    paths = [str(ROOT), str(ROOT / "src"), os.environ.get("PYTHONPATH", "")]
    return {
        **os.environ,
        "OMP_NUM_THREADS": "1",
        "RUST_LOG": "warn",
        "TORCHFT_USE_OTEL": "false",
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
        **(variables or {}),
    }


def shoal_run(
    *arguments: str, directory: Path, workers: int, variables: Mapping[str, str] | None = None
) -> subprocess.Popen[bytes]:
    """Start ``shoal run`` on a benchmark's worker."""
    command = [sys.executable, "-m", "shoal", "run", "--workers", str(workers)]
    command += ["--run-dir", str(directory), *arguments]
    return subprocess.Popen(
        command, env=environment(variables), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )


def have_workers_succeeded(directory: Path) -> bool:
    """Check a run whose workers exit in mid-training. ``shoal run`` itself misses the final model."""
    path = directory / "summary.json"
    return path.exists() and set(json.loads(path.read_text())["workers"].values()) == {0}


def stop_process(process: subprocess.Popen[bytes], timeout_seconds: float = 30) -> None:
    """Send SIGTERM, then SIGKILL if the process does not exit in time."""
    process.terminate()
    try:
        process.wait(timeout_seconds)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


@contextmanager
def running(
    command: Sequence[str],
    log: Path,
    variables: Mapping[str, str] | None = None,
    *,
    directory: Path | None = None,
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command until the block ends, and append its output to ``log``."""
    with log.open("a") as file:
        process = subprocess.Popen(
            command, cwd=directory, env=environment(variables), stdout=file, stderr=file
        )
    try:
        yield process
    finally:
        stop_process(process)


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Yield a temporary directory. It is kept after an error, so that its logs can be read."""
    path = Path(tempfile.mkdtemp(prefix="shoal-bench-"))
    yield path
    shutil.rmtree(path)


def set_pause(signal_dir: Path, paused: bool) -> None:
    """Pause or resume the workers that watch ``signal_dir``."""
    flag = signal_dir / "pause"
    if paused:
        flag.touch()
    else:
        flag.unlink(missing_ok=True)


def loopback_bytes_per_second(mebibytes: int = 64, times: int = 3) -> float:
    """Measure the median bandwidth of one loopback connection between two processes."""
    speeds = []
    for _ in range(times):
        with socket.create_server(("127.0.0.1", 0)) as server:
            port = server.getsockname()[1]
            command = [sys.executable, "-c", _SEND, str(port), str(mebibytes)]
            with subprocess.Popen(command) as sender:
                link, _ = server.accept()
                buffer, received = bytearray(1 << 20), 0
                started = time.perf_counter()
                with link:
                    while count := link.recv_into(buffer):
                        received += count
                speeds.append(received / (time.perf_counter() - started))
                sender.wait(30)
    return statistics.median(speeds)
