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
from shoal.distributed.elastic.nccl import (
    CallGuard,
    KernelState,
    KernelWatch,
    NcclCommunicator,
    NcclReduction,
    connect,
    is_wanted,
)
from shoal.distributed.elastic.peers import MemberLost, RendezvousError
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


@pytest.fixture(autouse=True)
def cuda(monkeypatch: pytest.MonkeyPatch) -> mock.MagicMock:
    """Records the calls of ``torch.cuda``."""
    recorder = mock.MagicMock()
    for name in ("Event", "Stream", "stream", "synchronize"):
        monkeypatch.setattr(torch.cuda, name, getattr(recorder, name))
    return recorder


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

    def get_future(self) -> mock.Mock:
        return mock.Mock()


def test_wait_returns_when_the_kernel_completes(clock: Clock) -> None:
    work = Work(5)
    NcclReduction(work, None, CallGuard(), clock.now + 10).wait(lambda: False)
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
    guard = CallGuard()
    guard.is_closed = is_aborted
    with pytest.raises(RuntimeError, match=error):
        NcclReduction(work, None, guard, clock.now + 10).wait(lambda: is_lost)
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


def test_members_with_other_host_ids_share_a_gpu(uuids, monkeypatch) -> None:
    uuids[GPU] = "a"
    monkeypatch.setenv("NCCL_HOSTID", "second")
    store = dist.HashStore()
    store.set("gpu/0", "a")
    assert not connect(store, ["w0", "w1"], 1, GPU, lambda: False).aborted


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
    reduction = engine.all_reduce(torch.ones(3), 10.0)
    if not is_busy:
        reduction.wait(lambda: False)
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


def test_a_failed_connection_tells_a_lost_member_from_its_own_fault(groups):
    own, peer = groups
    own.connect_nccl = mock.Mock(side_effect=RuntimeError("no answer"))
    with pytest.raises(RendezvousError) as failure:
        own.connect_gpus()
    assert not isinstance(failure.value, MemberLost)

    peer.abort()
    with pytest.raises(MemberLost):
        own.connect_gpus()


def test_completed_kernel_fails_if_a_peer_aborted(groups: list[ElasticProcessGroup]) -> None:
    wait, _ = (group.all_reduce(GpuTensor([1.0]), 30.0) for group in groups)
    groups[1].abort()
    for _ in range(2):
        with pytest.raises(RuntimeError):
            wait()


def test_only_unconfirmed_sums_become_zeros(groups: list[ElasticProcessGroup]) -> None:
    confirmed, unconfirmed = GpuTensor([1.0]), GpuTensor([torch.nan])
    waits = [groups[0].all_reduce(confirmed, 30.0), groups[1].all_reduce(GpuTensor([1.0]), 30.0)]
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda wait: wait(), waits))
    groups[0].all_reduce(unconfirmed, 30.0)
    groups[0].close()
    assert (confirmed.item(), unconfirmed.item()) == (2, 0)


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
    monkeypatch.setattr(nccl, "kill_after", kill_after := mock.MagicMock())
    backend = FakeNcclGroup()
    backend.abort = partial(exited.wait, 30)
    communicator = NcclCommunicator(backend, GPU)
    communicator.all_reduce(torch.ones(1), 0.01)
    communicator.abort()
    assert exited.is_set() and "most recent call first" in capfd.readouterr().err
    assert kill_after.mock_calls[:2] == [mock.call(5.01), mock.call().__enter__()]


@pytest.fixture
def kernel_end(cuda: mock.MagicMock, monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Set it to end the kernels. This thread must not wait for them."""
    ended = threading.Event()

    def synchronize() -> None:
        assert threading.current_thread() is not threading.main_thread()
        ended.wait()

    cuda.Stream().record_event().synchronize.side_effect = synchronize
    monkeypatch.setattr(nccl, "_WATCH_SECONDS", 0.01)
    yield ended
    ended.set()


def start_sum(backend: FakeNcclGroup, *, is_broken: bool) -> tuple[ElasticProcessGroup, Any]:
    group = ElasticProcessGroup(mock.Mock(), {}, 0, lambda _: NcclCommunicator(backend, GPU))
    group.broken = lambda: is_broken
    group.connect_gpus()
    return group, group.all_reduce(mock.Mock(is_cuda=True), 10)


@pytest.mark.parametrize(
    ("is_broken", "seconds", "has_ended", "is_running", "is_aborted"),
    [
        (False, 1, False, True, False),
        (False, 9, False, True, False),
        (False, 9, True, False, False),
        (False, 11, True, False, False),
        (False, 11, False, False, True),
        (True, 0, False, False, True),
    ],
)
def test_another_thread_aborts_failed_kernels_without_a_poll(
    clock, kernel_end, monkeypatch, is_broken, seconds, has_ended, is_running, is_aborted
) -> None:
    backend = FakeNcclGroup()
    backend.work = mock.Mock()
    group, _ = start_sum(backend, is_broken=is_broken)
    if has_ended:
        kernel_end.set()
        monkeypatch.setattr(nccl, "_WATCH_SECONDS", 60.0)
    clock.pass_seconds(seconds)
    assert group.watch_kernels() == is_running
    assert backend.message == ["aborted"] * is_aborted
    backend.work.is_completed.assert_not_called()


def test_after_a_broken_connection_the_abort_is_the_first_call(cuda) -> None:
    group, wait = start_sum(cuda.backend, is_broken=True)
    cuda.reset_mock()
    with pytest.raises(RuntimeError, match="a member was lost"):
        wait()
    group.close()
    assert cuda.mock_calls[0] == mock.call.backend.abort()


def test_an_aborted_kernel_does_not_count_as_running(clock: Clock) -> None:
    reduction = NcclReduction(Work(float("inf")), None, CallGuard(), clock.now + 10)
    assert KernelWatch().read_state([reduction]) is KernelState.RUNNING
    reduction.guard.close()
    assert KernelWatch().read_state([reduction]) is KernelState.IDLE


def test_an_abort_never_overtakes_the_one_that_torch_makes_after_an_error(monkeypatch) -> None:
    monkeypatch.setattr(nccl, "_LAUNCH_SECONDS", 0.0)
    backend = mock.Mock()
    communicator = NcclCommunicator(backend, GPU)
    aborting = threading.Thread(target=communicator.abort)

    def abort_and_raise():
        aborting.start()
        aborting.join(0.05)
        backend.abort.assert_not_called()
        raise RuntimeError("NCCL operation failed")

    backend.allreduce().wait.side_effect = abort_and_raise
    with pytest.raises(RuntimeError, match="NCCL operation failed"):
        communicator.all_reduce(torch.ones(1), 10).wait(lambda: False)
    aborting.join()
    backend.abort.assert_called_once()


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
