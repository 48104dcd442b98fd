"""The baseline for kills: torchrun, which restarts all workers when one fails."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.launch import environment, set_pause, stop_process

HERE = Path(__file__).parent


class TorchrunJob:
    """DDP workers under ``torchrun --standalone --max-restarts``. Creates ``signal_dir`` and logs
    there.
    """

    def __init__(self, signal_dir: Path, workers: int, size: str) -> None:
        signal_dir.mkdir()
        self._signal_dir = signal_dir
        self._workers = workers
        command = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
        command += ["--nproc-per-node", str(workers), "--max-restarts", "1000"]
        command.append(str(HERE / "ddp_worker.py"))
        variables = {"SHOAL_BENCH_SIZE": size, "SHOAL_BENCH_SIGNAL_DIR": str(signal_dir)}
        # In torch 2.13, restarted workers find dead workers' addresses in the shared store,
        # which made half of the restarts hang until the timeout.
        variables["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        with (signal_dir / "log").open("w") as log:
            self._agent = subprocess.Popen(
                command, env=environment(variables), stdout=log, stderr=log
            )
        self._wait_for_first_steps(0.0)

    def pause(self, paused: bool) -> None:
        set_pause(self._signal_dir, paused)

    def kill(self, rank: int) -> float:
        """Kill one worker and return the seconds until every restarted worker has taken a step."""
        pid = int((self._signal_dir / f"pid-{rank}").read_text())
        since = time.time()
        os.kill(pid, signal.SIGKILL)
        return self._wait_for_first_steps(since) - since

    def stop(self) -> None:
        self.pause(False)
        stop_process(self._agent, 60)

    def _wait_for_first_steps(self, since: float, seconds: float = 120.0) -> float:
        """Wait for every worker's first step after ``since`` and return the latest time."""
        deadline = time.time() + seconds
        while time.time() < deadline:
            paths = [self._signal_dir / f"first-{rank}" for rank in range(self._workers)]
            times = [float(path.read_text()) for path in paths if path.exists()]
            if len(times) == self._workers and min(times) > since:
                return max(times)
            if self._agent.poll() is not None:
                raise RuntimeError(f"torchrun exited. See {self._signal_dir}/log")
            time.sleep(0.01)
        raise RuntimeError(f"torchrun took no step in {seconds:.0f} s. See {self._signal_dir}/log")
