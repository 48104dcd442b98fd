"""Every thread that can reach a worker's tensors has that worker's GPU."""

import ast
import threading
from pathlib import Path

import pytest
import torch

import shoal
from shoal._support import worker_thread
from shoal._support.parallel import map_in_threads
from shoal._support.worker_thread import set_worker_gpu
from shoal.distributed.elastic import threads

SOURCE = Path(shoal.__file__).parent
WORKER_PACKAGES = ["_support", "data", "distributed", "fleet", "ports", "scaling", "sync"]
PLAIN_THREADS = {
    "Thread",
    "Timer",
    "ThreadPool",
    "ThreadPoolExecutor",
    "ThreadingHTTPServer",
    "start_new_thread",
}
WITHOUT_CUDA = {
    "_support/bucket_requests.py": {"Thread"},  # in the launcher
    "_support/loader_signals.py": {"Thread"},  # in a loader's process
    "_support/processes.py": {"Thread"},  # in the launcher
    "_support/worker_thread.py": {"Thread"},
    # These speak HTTP, whose routes serve host memory only.
    "distributed/control/client.py": {"Thread"},
    "distributed/control/failover.py": {"Thread"},
    "distributed/control/http.py": {"Thread", "ThreadingHTTPServer", "start_new_thread"},
    "distributed/elastic/nccl.py": {"Timer"},  # It must report when CUDA hangs.
}


@pytest.fixture
def current(monkeypatch):
    """Each thread's device, which is missing until the thread has selected one."""
    current = threading.local()
    monkeypatch.setattr(worker_thread, "_gpu", None)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "set_device", lambda index: setattr(current, "index", index))
    return current


def test_threads_select_the_gpu_once_the_worker_has_one(current):
    assert threads.submit(lambda: vars(current), "test").result(30) == {}
    set_worker_gpu(3)
    assert threads.submit(lambda: current.index, "test").result(30) == 3

    current.index = 3
    together = threading.Barrier(2, timeout=30)
    assert map_in_threads(lambda _: (together.wait(), current.index)[1], range(2), 2) == [3, 3]


def test_a_thread_of_a_forked_process_selects_none(current, monkeypatch):
    set_worker_gpu(3)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: False)
    assert threads.submit(lambda: vars(current), "test").result(30) == {}


def test_a_thread_runs_although_the_gpu_has_failed(current, monkeypatch):
    def fail(index):
        raise RuntimeError("CUDA error: uncorrectable ECC error encountered")

    set_worker_gpu(3)
    monkeypatch.setattr(torch.cuda, "set_device", fail)
    assert threads.submit(lambda: "ran", "test").result(30) == "ran"


def list_plain_threads(text):
    """Return the kinds that a module calls or derives from."""
    used = []
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Call):
            used.append(node.func)
        elif isinstance(node, ast.ClassDef):
            used += node.bases
    return PLAIN_THREADS & {getattr(node, "attr", getattr(node, "id", None)) for node in used}


def test_a_worker_has_no_other_threads_that_could_call_cuda():
    found = {}
    for package in WORKER_PACKAGES:
        for path in (SOURCE / package).rglob("*.py"):
            text = path.read_text()
            if any(name in text for name in PLAIN_THREADS) and (kinds := list_plain_threads(text)):
                found[path.relative_to(SOURCE).as_posix()] = kinds
    assert found == WITHOUT_CUDA, "Use WorkerThread."
