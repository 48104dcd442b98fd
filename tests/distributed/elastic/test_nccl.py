"""NCCL handling, with stand-ins for torch's process group and work handles."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor
from torch._C import _distributed_c10d as dist

from shoal.distributed.elastic import nccl
from shoal.distributed.elastic.nccl import NcclCommunicator, NcclReduction, connect, is_wanted
from shoal.distributed.elastic.process_group import ElasticProcessGroup
from shoal.errors import ResumableStop, UsageError
from tests.distributed.elastic.test_process_group import Attempt

GPU = torch.device("cuda", 0)


class Clock:
    """A clock that advances only on sleep."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        monkeypatch.setattr(nccl, "monotonic", lambda: self.now)
        monkeypatch.setattr(nccl, "sleep", self.pass_seconds)

    def pass_seconds(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


class Work:
    """A reduction that completes after a number of polls."""

    def __init__(self, looks: float = 0, error: str = "") -> None:
        self.looks, self.error = looks, error

    def is_completed(self) -> bool:
        self.looks -= 1
        return self.looks < 0

    def wait(self) -> None:
        assert self.looks < 0, "wait() would block"
        if self.error:
            raise RuntimeError(self.error)


def test_wait_returns_when_the_kernel_completes(clock: Clock) -> None:
    work = Work(5)
    NcclReduction(work, lambda: False, clock.now + 10).wait(lambda: False)
    assert work.looks < 0


@pytest.mark.parametrize(
    ("work", "is_aborted", "is_lost", "error", "seconds"),
    [
        (Work(3, "remote process exited"), False, False, "remote process exited", 0),
        (Work(float("inf")), False, False, "timed out", 10),
        (Work(float("inf")), False, True, "a member was lost", 0.01),
        (Work(), True, False, "aborted", 0),
    ],
)
def test_a_failed_reduction_raises(clock: Clock, work, is_aborted, is_lost, error, seconds) -> None:
    with pytest.raises(RuntimeError, match=error):
        NcclReduction(work, lambda: is_aborted, clock.now + 10).wait(lambda: is_lost)
    assert clock.now - 100 == pytest.approx(seconds, abs=0.002)


@pytest.mark.parametrize(
    ("is_new", "is_own", "seconds", "attempts", "error"),
    [
        (True, True, 1, 2, UsageError),
        (True, False, 1, 4, UsageError),
        (True, False, 119, 1, UsageError),
        (False, True, 119, 6, ResumableStop),
    ],
)
def test_new_workers_give_up_before_members(is_new, is_own, seconds, attempts, error) -> None:
    failures = nccl.ConnectionFailures("w3")
    fail = partial(failures.record, RuntimeError("no route"), seconds, is_own=is_own, is_new=is_new)
    for _ in range(2):
        failures.reset()
        for _ in range(attempts - 1):
            fail()
    with pytest.raises(error, match=r"w3 gives up\. no route"):
        fail()


def test_the_cpu_needs_no_nccl() -> None:
    assert not is_wanted(torch.device("cpu"))


class FakeNcclGroup:
    """Torch's process group: it sums ``size`` equal tensors."""

    size = 2
    on_connect: Callable[[], None] = staticmethod(lambda: None)

    class Options:
        def __init__(self) -> None:
            self.config = SimpleNamespace(blocking=None)
            self._timeout = None

    def __init__(self, *_: Any) -> None:
        self.message: list[str] = []
        self.work = Work(-1)

    def eager_connect_single_device(self, device: torch.device) -> None:
        assert os.environ["TORCH_NCCL_BLOCKING_WAIT"] == "1", "or its watchdog ends the process"
        self.on_connect()

    def allreduce(self, tensors: list[Tensor], options: object) -> Work:
        tensors[0].mul_(self.size)
        return self.work

    def abort(self) -> None:
        self.message.append("aborted")


@pytest.fixture
def uuids(monkeypatch: pytest.MonkeyPatch) -> dict[torch.device, str]:
    """Fake NCCL and return a map from device to UUID for the test to fill."""
    found: dict[torch.device, str] = {}
    ones = torch.ones
    monkeypatch.setenv("TORCH_NCCL_BLOCKING_WAIT", "0")
    monkeypatch.setattr(nccl, "find_nccl_backend", lambda: FakeNcclGroup)
    monkeypatch.setattr(nccl.torch, "ones", lambda *size, device: ones(*size))
    monkeypatch.setattr(
        torch.cuda, "get_device_properties", lambda device: SimpleNamespace(uuid=found[device])
    )
    return found


def test_members_with_a_gpu_each_are_connected(uuids: dict[torch.device, str]) -> None:
    uuids[GPU] = "a"
    store = dist.HashStore()
    store.set("gpu/1", "b")
    engine = connect(store, ["w0", "w1"], 0, GPU, lambda: False)
    assert isinstance(engine, NcclCommunicator) and not engine.aborted


def test_shared_gpu_is_rejected(uuids: dict[torch.device, str]) -> None:
    uuids[GPU] = "a"
    store = dist.HashStore()
    for rank, found in enumerate(["a", "a", "b"]):
        store.set(f"gpu/{rank}", found)
    names = ["w0", "w1", "w2"]
    with pytest.raises(UsageError, match=r"w0 already uses cuda:0.*start fewer workers"):
        connect(store, names, 1, GPU, lambda: False)
    with pytest.raises(RuntimeError, match="share a GPU"):
        connect(store, names, 0, GPU, lambda: False)


def test_connect_fails_when_a_member_dies(
    uuids: dict[torch.device, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    uuids[GPU] = "a"
    store, never = dist.HashStore(), threading.Event()
    store.set("gpu/1", "b")
    monkeypatch.setattr(FakeNcclGroup, "on_connect", staticmethod(lambda: never.wait(60)))
    aborts = threading.Semaphore(0)
    monkeypatch.setattr(FakeNcclGroup, "abort", lambda _: aborts.release())
    with pytest.raises(RuntimeError, match="lost"):
        connect(store, ["w0", "w1"], 0, GPU, lambda: True)
    assert aborts.acquire(timeout=30)
    never.set()
    assert aborts.acquire(timeout=30), "the first abort found no communicator"


@pytest.mark.parametrize(
    ("host", "given", "expected"),
    [("127.0.0.1", None, "=lo"), ("127.0.0.1", "ib0", "ib0"), ("127.0.0.9", None, None)],
)
def test_nccl_uses_the_advertised_interface(monkeypatch, host, given, expected) -> None:
    monkeypatch.setattr(os, "environ", {"NCCL_SOCKET_IFNAME": given} if given else {})
    nccl.configure(host)
    assert os.environ.get("NCCL_SOCKET_IFNAME") == expected
    assert os.environ["NCCL_RUNTIME_CONNECT"] == os.environ["NCCL_NVLS_ENABLE"] == "0"


@pytest.mark.parametrize("place", ["system", "user"])
def test_nccl_settings_files_are_not_overridden(monkeypatch, tmp_path, place: str) -> None:
    (tmp_path / place).write_text("#NCCL_RUNTIME_CONNECT=1\nNCCL_SOCKET_IFNAME=ib0\n")
    monkeypatch.setattr(nccl, "_SYSTEM_SETTINGS", tmp_path / "system")
    monkeypatch.setattr(os, "environ", {"NCCL_CONF_FILE": str(tmp_path / "user")})
    nccl.configure("127.0.0.1")
    assert "NCCL_SOCKET_IFNAME" not in os.environ and os.environ["NCCL_RUNTIME_CONNECT"] == "0"


def test_wrong_test_sum_fails_initialization(
    uuids: dict[torch.device, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    uuids[GPU] = "a"
    monkeypatch.setattr(FakeNcclGroup, "size", 1)
    store = dist.HashStore()
    store.set("gpu/1", "b")
    with pytest.raises(RuntimeError, match="the sum of 2 ones is 1"):
        connect(store, ["w0", "w1"], 0, GPU, lambda: False)


@pytest.mark.parametrize("is_busy", [True, False])
def test_close_stops_running_kernels_before_returning(
    monkeypatch: pytest.MonkeyPatch, is_busy: bool
) -> None:
    """A kernel that waits for a dead peer may write its bucket until the communicator is gone."""
    backend = FakeNcclGroup()
    backend.work = Work(float("inf") if is_busy else 0)
    monkeypatch.setattr(torch.cuda, "synchronize", lambda device: backend.message.append("passed"))
    engine = NcclCommunicator(backend, GPU)
    engine.all_reduce(torch.ones(3), 10.0)
    group = ElasticProcessGroup(SimpleNamespace(), {}, 0, lambda is_lost: engine)  # type: ignore[arg-type]
    group.connect_gpus()
    group.close()
    assert backend.message == (["aborted", "passed"] if is_busy else ["aborted"])
    assert engine.aborted


class GpuTensor(Tensor):
    is_cuda = True


@pytest.fixture
def groups() -> Iterator[list[ElasticProcessGroup]]:
    """Two members with real Gloo connections, whose NCCL kernels always complete."""
    attempt = Attempt(dist.HashStore(), 2, 30.0)
    attempt.join()
    groups = [
        ElasticProcessGroup(
            engine, attempt.connections(), 0, lambda _: NcclCommunicator(FakeNcclGroup(), GPU)
        )
        for engine in attempt.engines
    ]
    for group in groups:
        group.connect_gpus()
    yield groups
    for group in groups:
        group.close()


def test_completed_kernel_fails_if_a_peer_aborted(groups: list[ElasticProcessGroup]) -> None:
    wait, _ = (group.all_reduce(GpuTensor([1.0]), 30.0) for group in groups)
    groups[1].abort()
    for _ in range(2):
        with pytest.raises(RuntimeError):
            wait()


def test_one_barrier_confirms_all_earlier_reductions(groups: list[ElasticProcessGroup]) -> None:
    def exchange(group: ElasticProcessGroup) -> tuple[list[list[float]], int]:
        tensors = [GpuTensor([1.0]), GpuTensor([2.0]), torch.tensor([3.0]), GpuTensor([4.0])]
        with mock.patch.object(group, "_gloo_all_reduce", wraps=group._gloo_all_reduce) as gloo:
            waits = [group.all_reduce(tensor, 30.0) for tensor in tensors]
            for wait in waits if group is groups[0] else reversed(waits):
                wait()
        return [tensor.tolist() for tensor in tensors], gloo.call_count

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(exchange, groups)) == [([[2.0], [4.0], [6.0], [8.0]], 3)] * 2


def test_a_non_blocking_communicator_connects_in_its_first_reduction(uuids, monkeypatch) -> None:
    monkeypatch.setenv("TORCH_NCCL_USE_COMM_NONBLOCKING", "1")
    monkeypatch.delattr(FakeNcclGroup, "eager_connect_single_device")
    monkeypatch.setattr(FakeNcclGroup, "size", 1)
    options = FakeNcclGroup.Options()
    monkeypatch.setattr(FakeNcclGroup, "Options", lambda: options)
    uuids[GPU] = "a"
    nccl.check_alone("w0", GPU)
    assert options.config.blocking == 0


def test_an_abort_that_hangs_ends_the_process(monkeypatch, capfd) -> None:
    exited = threading.Event()
    monkeypatch.setattr(nccl, "_ABORT_SECONDS", 0.01)
    monkeypatch.setattr(os, "_exit", lambda code: exited.set())
    backend = FakeNcclGroup()
    backend.abort = partial(exited.wait, 30)
    communicator = NcclCommunicator(backend, GPU)
    communicator.all_reduce(torch.ones(1), 0.01)
    communicator.abort()
    assert exited.is_set() and "most recent call first" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("is_broken", "seconds", "looks", "is_aborted"),
    [(False, 9, 99, False), (True, 0, 99, True), (False, 11, 99, True), (False, 11, 0, False)],
)
def test_another_thread_aborts_failed_kernels(
    clock, monkeypatch, is_broken, seconds, looks, is_aborted
) -> None:
    monkeypatch.setattr(torch.cuda, "synchronize", lambda device: None)
    backend = FakeNcclGroup()
    backend.work = Work(looks)
    group = ElasticProcessGroup(mock.Mock(), {}, 0, lambda _: NcclCommunicator(backend, GPU))
    group.broken = lambda: is_broken
    group.connect_gpus()
    group.all_reduce(mock.Mock(is_cuda=True), 10)
    clock.pass_seconds(seconds)
    group.abort_failed_kernels()
    assert backend.message == ["aborted"] * is_aborted


def test_a_kernel_counts_as_running_only_until_its_deadline(clock: Clock) -> None:
    stuck = NcclReduction(Work(float("inf")), lambda: False, clock.now + 10)
    assert stuck.is_running()
    assert not NcclReduction(Work(), lambda: False, clock.now + 10).is_running()
    assert not NcclReduction(stuck.work, lambda: True, clock.now + 10).is_running()
    clock.pass_seconds(10)
    assert not stuck.is_running()


def test_an_abort_waits_for_a_launch_and_refuses_the_next(monkeypatch) -> None:
    monkeypatch.setattr(nccl, "_LAUNCH_SECONDS", 60.0)
    backend = mock.Mock()
    communicator = NcclCommunicator(backend, GPU)
    aborting = threading.Thread(target=communicator.abort)

    def launch(*_):
        aborting.start()
        aborting.join(0.05)
        backend.abort.assert_not_called()
        return Work()

    backend.allreduce.side_effect = launch
    communicator.all_reduce(torch.ones(1), 10)
    aborting.join()
    backend.abort.assert_called_once()
    with pytest.raises(RuntimeError, match="aborted"):
        communicator.all_reduce(torch.ones(1), 10)
