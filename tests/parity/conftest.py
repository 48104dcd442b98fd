"""The ``check_parity`` fixture. Its processes serve many cases, because imports dominate the cost."""

import contextlib
import pickle
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

import pytest

from tests.support.processes import WorkerProcesses


class ParityChecker(contextlib.ExitStack):
    def __init__(self, tmp_path_factory):
        super().__init__()
        self.make_directory = lambda: tmp_path_factory.mktemp("parity")
        self.workers = []

    def start(self):
        from tests.parity.worker import WORKERS, serve

        directory = self.make_directory()
        self.threads = self.enter_context(ThreadPoolExecutor(WORKERS))
        herd = self.enter_context(WorkerProcesses(directory, {"GLOO_SOCKET_IFNAME": "lo"}))
        self.workers = [herd.start(serve, rank, directory / "store") for rank in range(WORKERS)]
        self.callback(self.workers.clear)
        command = [sys.executable, "-m", "tests.parity.reload"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        self.reloader = self.enter_context(
            subprocess.Popen(command, cwd=Path(__file__).parents[2], **pipes)
        )
        # Closing its input may not end it, since later tests' forked loader workers inherit the pipe.
        self.callback(self.reloader.kill)

    def check(self, case):
        if not self.workers:
            self.start()
        directory = self.make_directory()
        try:
            for worker in self.workers:
                worker.send((case, directory))
            replies = [self.threads.submit(worker.message, 300) for worker in self.workers]
            results = [reply.result() for reply in as_completed(replies)]
            pickle.dump((case, directory / "model.safetensors"), self.reloader.stdin)
            reloaded_loss = float(self.reloader.stdout.readline())
        except BaseException:
            self.close()  # The other worker may be stuck in a collective.
            raise
        for mismatches, loss in results:
            assert not mismatches, "\n".join(mismatches)
            assert reloaded_loss == pytest.approx(loss, rel=1e-6)
        shutil.rmtree(directory)


@pytest.fixture(scope="session")
def check_parity(tmp_path_factory):
    """Return a function that makes these comparisons for a ``Case``:

    - one worker with the plain loop, and two workers with DDP;
    - a resumed run, and a run in which a worker is replaced, with the uninterrupted run;
    - the saved file, loaded without shoal, with the trained model.
    """
    with ParityChecker(tmp_path_factory) as checker:
        yield checker.check
