"""Abortable NCCL reductions for CUDA tensors.

NCCL may not notice a dead peer, so the group's Gloo connections provide liveness while the host
polls each reduction. An abort leaves arbitrary data in the tensors, so every reduction of an
aborted communicator counts as failed.

NCCL recommends non-blocking communicators, so that a call that waits for a peer can be aborted. torch made
blocking ones its default again after hangs in that mode (pytorch/pytorch#154055). This module keeps torch's
default and obeys its ``TORCH_NCCL_USE_COMM_NONBLOCKING``. Only connecting waits for peers on the host, so
all of it happens in a thread that can be abandoned. In either mode all ranks must abort
(pytorch/pytorch#118692), and an abort that hangs must end the process (pytorch/pytorch#102599).

The backend is the one that torch itself uses for ``"nccl"``. The one of torch 2.15 and later can be
reconfigured, but that also destroys the communicator and creates another, and leaves finding the members
and dead peers to the caller. So each membership gets a new backend object on every version.

Any call of CUDA's can block while another thread waits for the device (pytorch/pytorch#101463), and a poll
holds the GIL meanwhile. If that wait is for a lost peer's kernel, no thread is left to abort it. So only the
thread that needs a result polls it, and an abort neither polls nor launches anything before it has called NCCL.

Limits: tested on a stand-in for CUDA and NCCL, and on one shared GPU, but not on several.
"""

from __future__ import annotations

import contextlib
import enum
import faulthandler
import logging
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from pathlib import Path
from time import monotonic, sleep
from typing import Any

import torch
import torch.distributed
from torch import Tensor

from shoal._support.processes import kill_after
from shoal._support.torch_internals import c10d as dist
from shoal._support.torch_internals import finalize_aborted_nccl, find_nccl_backend, set_option
from shoal.distributed.elastic import threads
from shoal.distributed.transfer.sockets import interface_of
from shoal.errors import UNUSABLE_DEVICE, ResumableStop, UsageError

_log = logging.getLogger(__name__)
_PAUSE_SECONDS = 20e-6
_LONGEST_PAUSE_SECONDS = 1e-3
_CONNECT_SECONDS = 120.0
# Below the timeout after which torch gives up an abort, and leaves the kernels running.
_ABORT_SECONDS = 100.0
_REPORT_SECONDS = 5.0
_LAUNCH_SECONDS = 1.0
# Most reductions are confirmed within this time, and so need no thread that watches them.
_UNWATCHED_SECONDS = 5.0
_WATCH_SECONDS = 0.5
# A collective without a timeout would get the one for connecting. Only NcclReduction's deadline limits it.
NO_TIMEOUT = timedelta(days=365)
_POLL_SECONDS = 0.01
_SYSTEM_SETTINGS = "/etc/nccl.conf"
_ADVICE = "Run with NCCL_DEBUG=WARN for the cause, and check the driver and NCCL_SOCKET_IFNAME."


def is_wanted(device: torch.device) -> bool:
    """Return whether to use NCCL. Otherwise Gloo reduces through host memory."""
    return device.type == "cuda" and torch.distributed.is_nccl_available()


def configure(host: str) -> None:
    """Set NCCL's variables for a worker that advertises ``host``, unless the user has set them."""
    # By default each algorithm connects at its first use, where a dead peer would block backward.
    defaults = {"NCCL_RUNTIME_CONNECT": "0"}
    # NVIDIA's own library for continuing after an abort requires NVLink SHARP to be off
    # (nvidia-resiliency-ext, the in-process guide's "Known issues").
    defaults["NCCL_NVLS_ENABLE"] = "0"
    if interface := interface_of(host):
        defaults["NCCL_SOCKET_IFNAME"] = f"={interface}"
    # NCCL prefers a variable to its files, so setting one would override them.
    for name in defaults.keys() - _names_in_settings_files():
        os.environ.setdefault(name, defaults[name])


def _names_in_settings_files() -> set[str]:
    names: set[str] = set()
    own = os.environ.get("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf")
    for path in (own, _SYSTEM_SETTINGS):
        with contextlib.suppress(OSError):
            lines = Path(path).read_text(errors="replace").splitlines()
            names.update(line.partition("=")[0] for line in lines if "=" in line)
    return names


def check_alone(name: str, device: torch.device) -> None:
    """Create a communicator of one, or raise ``UsageError``.

    A joiner does this before it asks to join. The fleet then waits neither for a broken installation
    nor for NCCL's first initialization in this process, which is the slowest.
    """
    try:
        connect(dist.HashStore(), [name], 0, device, lambda: False).abort()
    except RuntimeError as error:
        raise UsageError(
            f"{UNUSABLE_DEVICE} "
            f"Worker {name} cannot join, because NCCL does not work on {device}: {error}. {_ADVICE}"
        ) from error


class ConnectionFailures:
    """Decides which worker gives up when NCCL cannot connect a membership.

    Each attempt pauses all members, and NCCL does not say whose fault a failure is. So a worker that
    has never been a member gives up first, and soonest if the failure was its own.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._own = 0
        self._all = 0

    def reset(self) -> None:
        self._own = self._all = 0

    def record(self, error: Exception, seconds: float, *, is_own: bool, is_new: bool) -> None:
        """Count a failed attempt. It ``is_own`` unless a peer had disconnected before it ended.

        Raises:
            UsageError: This worker is new and gives up. It is not replaced.
            ResumableStop: This worker has been a member, and has failed more often than a new one may.
        """
        self._own += is_own
        self._all += 1
        has_hung = seconds > _CONNECT_SECONDS / 2
        if is_new and (self._own >= 2 or self._all >= 4 or has_hung):
            raise UsageError(
                f"{UNUSABLE_DEVICE} Worker {self._name} gives up. {error}. {_ADVICE}"
            ) from error
        if self._own >= 6:
            raise ResumableStop(f"Worker {self._name} gives up. {error}. {_ADVICE}") from error


def connect(
    store: dist.Store,
    names: Sequence[str],
    rank: int,
    device: torch.device,
    is_lost: Callable[[], bool],
) -> NcclCommunicator:
    """Create a communicator. All members must call this with the same, unused store prefix.

    Raises:
        RuntimeError: Initialization failed or timed out, or ``is_lost`` returned True.
        UsageError: A lower rank uses the same GPU.
    """
    _check_gpus(store, names, rank, device)
    _disable_error_handling()
    attempt = _ConnectionAttempt(store, rank, len(names), device)
    # Use a thread, because NCCL keeps waiting for a member that dies.
    connecting = threads.submit(attempt.connect, "shoal-nccl")
    abandon = partial(attempt.abandon, connecting)
    deadline = monotonic() + _CONNECT_SECONDS
    while not futures.wait([connecting], _POLL_SECONDS).done:
        if is_lost() or monotonic() >= deadline:
            threads.start(abandon, "shoal-destroy-group")
            raise RuntimeError("initialization timed out or a member was lost")
    if error := connecting.exception():
        threads.start(abandon, "shoal-destroy-group")
        raise RuntimeError(str(error)) from error
    return connecting.result()


def _disable_error_handling() -> None:
    """Keep torch from ending the process when a peer is lost. A backend reads these when it is created."""
    # This disables the watchdog. It also makes Work.wait() block, so that is called only after completion.
    os.environ["TORCH_NCCL_BLOCKING_WAIT"] = "1"
    # Otherwise the launch that follows an error of NCCL's aborts the process.
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"


class _ConnectionAttempt:
    """Creates a communicator in one thread, while another may abandon it.

    No kernel is launched after the abandonment. It would wait for peers that have moved on, and so block
    every later synchronization of the device.
    """

    def __init__(self, store: dist.Store, rank: int, size: int, device: torch.device) -> None:
        self._store = store
        self._rank = rank
        self._size = size
        self._device = device
        self._lock = threading.Lock()
        self._communicator: NcclCommunicator | None = None
        self._is_abandoned = False

    def connect(self) -> NcclCommunicator:
        communicator = NcclCommunicator(self._create_backend(), self._device, self._store)
        with self._lock:
            self._communicator = communicator
            if self._is_abandoned:
                raise RuntimeError("the connection was abandoned")
        communicator.initialize(self._size)
        return communicator

    def _create_backend(self) -> Any:
        backend_class = find_nccl_backend()
        options = backend_class.Options()
        timeout = timedelta(seconds=_CONNECT_SECONDS)
        set_option(options, "_timeout", timeout)
        # Rank 0 probes the networks before it writes NCCL's id to the store, which can be slow.
        self._store.set_timeout(timeout)
        options.config.blocking = int(_is_blocking())
        arguments = (self._store, self._rank, self._size, options)
        try:
            # From torch 2.15 this connects, and without a device it would choose one by the rank.
            return backend_class(*arguments, self._device)
        except TypeError:  # An earlier backend takes no device, and connects later.
            return backend_class(*arguments)

    def abandon(self, connecting: futures.Future[NcclCommunicator]) -> None:
        """Abort the communicator. This waits for ``connecting``, which may never end."""
        with self._lock:
            self._is_abandoned = True
            communicator = self._communicator
        if communicator is not None:
            communicator.abort()
        # torch can abort a communicator only once its creation has returned.
        connecting.exception()
        if self._communicator is not None:
            with contextlib.suppress(RuntimeError):
                self._communicator.backend.abort()
            self._communicator.abort()


def _is_blocking() -> bool:
    return os.environ.get("TORCH_NCCL_USE_COMM_NONBLOCKING") != "1"


@contextlib.contextmanager
def exit_if_stuck(device: torch.device, step_seconds: float) -> Iterator[None]:
    """End the process if the block takes too long. If all members hang, none is left to report them."""
    seconds = max(_ABORT_SECONDS, step_seconds)  # An abort also waits for the step's own kernels.

    def end() -> None:
        faulthandler.dump_traceback(file=2)
        _log.error("NCCL's kernels on %s did not stop within %g s. Exiting.", device, seconds)
        os._exit(1)

    timer = threading.Timer(seconds, end)
    timer.daemon = True
    with contextlib.suppress(RuntimeError):  # Python cannot start threads during shutdown.
        timer.start()
    try:
        with kill_after(seconds + _REPORT_SECONDS):  # The report needs the GIL.
            yield
    finally:
        timer.cancel()


def _check_gpus(store: dist.Store, names: Sequence[str], rank: int, device: torch.device) -> None:
    """Apply NCCL's rule that members with the same host id need separate GPUs. The lowest rank stays."""
    uuid = torch.cuda.get_device_properties(device).uuid
    store.set(f"gpu/{rank}", f"{uuid}{os.environ.get('NCCL_HOSTID', '')}")
    found = [store.get(f"gpu/{other}") for other in range(len(names))]
    first = found.index(found[rank])
    if first != rank:
        raise UsageError(
            f"{UNUSABLE_DEVICE} "
            f"{names[first]} already uses {device}. Choose the GPU by LOCAL_RANK, so that each worker "
            "gets its own. If this machine has too few, start fewer workers, or pass --share-gpus to "
            "`shoal run`."
        )
    if len(set(found)) < len(found):
        raise RuntimeError("two members share a GPU")


class CallGuard:
    """Keeps NCCL's calls and an abort apart, as "Fault Tolerance" in its user guide requires.

    A launch or a poll returns within microseconds, unless it is blocked behind a kernel that waits for a
    lost peer. Only the abort can end such a call, so it then goes ahead.
    """

    def __init__(self) -> None:
        self._call_lock = threading.Lock()
        self._abort_lock = threading.Lock()
        self.is_closed = False

    @contextlib.contextmanager
    def calling(self, *, may_abort: bool = False) -> Iterator[None]:
        """Enclose a call. One that ``may_abort`` is never overtaken, as two aborts would free memory twice."""
        with self._abort_lock if may_abort else self._call_lock:
            if self.is_closed:  # A launch would try to connect again.
                raise RuntimeError("the communicator was aborted")
            yield

    def close(self) -> None:
        """Refuse further calls, and wait for the current one."""
        self.is_closed = True
        if self._call_lock.acquire(timeout=_LAUNCH_SECONDS):
            self._call_lock.release()
        with self._abort_lock:
            pass


def record_end(stream: torch.cuda.Stream) -> Any:
    """Return an event after all that ``stream`` has queued. A thread that waits for it sleeps."""
    return stream.record_event(torch.cuda.Event(blocking=True))


class NcclCommunicator:
    """Wraps torch's NCCL backend so that it can be polled and aborted.

    An unfinished ``Work`` must not outlive its backend, so its group keeps this object until the abort.
    """

    def __init__(self, engine: Any, device: torch.device, store: dist.Store | None = None):
        self.backend = engine
        self._store = store  # torch does not keep a Python store alive
        self.device = device
        # It only waits for torch's own stream, on which Python cannot record an event.
        self._follower = torch.cuda.Stream(device)
        # These keep their tensors allocated while kernels write to them.
        self._in_flight: list[NcclReduction] = []
        self._abort_lock = threading.Lock()
        self._destroyed = False
        self._limit_seconds = 0.0
        self._guard = CallGuard()

    @property
    def aborted(self) -> bool:
        return self._guard.is_closed

    def initialize(self, size: int) -> None:
        """Connect and run a test reduction, so that problems surface before training."""
        # Python cannot wait for a non-blocking connection, so there the reduction has to make it
        # (meta-pytorch/torchft#320).
        if _is_blocking():
            self.backend.eager_connect_single_device(self.device)
        count = torch.ones(1, device=self.device)
        self._reduce(count, _CONNECT_SECONDS).wait(lambda: False)
        if float(count) != size:
            raise RuntimeError(f"the sum of {size} ones is {float(count)}")

    def all_reduce(self, tensor: Tensor, limit_seconds: float) -> NcclReduction:
        """Start an in-place sum after the work already queued on the current stream."""
        self._limit_seconds = limit_seconds
        return self._reduce(tensor, limit_seconds)

    def _reduce(self, tensor: Tensor, limit_seconds: float) -> NcclReduction:
        options = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.SUM  # pyright: ignore - stubs lack it
        options.timeout = NO_TIMEOUT
        with self._guard.calling():
            work = self.backend.allreduce([tensor], options)
            with torch.cuda.stream(self._follower):
                work.get_future().wait()  # The stream waits, and the host does not.
            end = record_end(self._follower)
            reduction = NcclReduction(work, end, self._guard, monotonic() + limit_seconds, tensor)
            self._in_flight = [*(one for one in self._in_flight if not one.has_ended), reduction]
        return reduction

    def abort(self) -> None:
        """Fail all reductions and wait for their kernels to stop. Thread-safe and idempotent."""
        with self._limit_abort():
            self._guard.close()
            with self._abort_lock:
                if self._destroyed:
                    return
                self._destroyed = True
                try:
                    self.backend.abort()
                    if not all(reduction.has_ended for reduction in self._in_flight):
                        torch.cuda.synchronize(self.device)
                    finalize_aborted_nccl(self.backend)
                except RuntimeError as error:
                    _log.warning("Could not abort the NCCL communicator: %s", error)
                self._in_flight = []

    def _limit_abort(self) -> contextlib.AbstractContextManager[None]:
        # If it has never trained, it is aborted in a thread that nothing waits for.
        if not self._limit_seconds:
            return contextlib.nullcontext()
        return exit_if_stuck(self.device, self._limit_seconds)


@dataclass(slots=True, eq=False)
class NcclReduction:
    """A pollable GPU reduction. Its times are those of ``time.monotonic``.

    Attributes:
        end: A CUDA event after its kernel.
        tensor: That of an in-place sum, which stays allocated while the kernel may use it.
        has_ended: Whether a thread has seen the kernel's end. Reading this does not call CUDA.
    """

    work: dist.Work
    end: Any
    guard: CallGuard
    deadline: float
    tensor: Tensor | None = None
    started_at: float = field(default_factory=lambda: monotonic())
    has_ended: bool = False

    def is_aborted(self) -> bool:
        return self.guard.is_closed

    def wait(self, is_lost: Callable[[], bool]) -> None:
        """Wait for the kernel. Raise RuntimeError on failure, abort, timeout or ``is_lost()``."""
        pause = _PAUSE_SECONDS
        check_at = monotonic() + _POLL_SECONDS
        while not self._poll():
            if (now := monotonic()) >= self.deadline:
                raise RuntimeError("the GPU reduction timed out")
            if now >= check_at:
                if is_lost():
                    raise RuntimeError("a member was lost")
                check_at = now + _POLL_SECONDS
            sleep(pause)
            pause = min(1.5 * pause, _LONGEST_PAUSE_SECONDS)
        # After an error of NCCL's, torch aborts the communicator here and raises.
        with self.guard.calling(may_abort=True):
            self.work.wait()  # It makes the result visible to the current stream.
        self.has_ended = True

    def _poll(self) -> bool:
        with self.guard.calling():
            return self.work.is_completed()


class KernelState(enum.Enum):
    """What a membership's collectives are doing on the GPU."""

    IDLE = enum.auto()
    """None is known to be running."""
    RUNNING = enum.auto()
    """One may be running, within its time."""
    OVERDUE = enum.auto()
    """One is running after its deadline."""


class KernelWatch:
    """Tells the thread that may have to abort about the kernels, without a call of CUDA's in that thread.

    Another thread waits for their events, which releases the GIL.
    """

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None

    def read_state(self, reductions: Sequence[NcclReduction]) -> KernelState:
        """Return within ``_WATCH_SECONDS``. ``reductions`` are those of one stream."""
        running = [one for one in reductions if not (one.has_ended or one.is_aborted())]
        if not running:
            return KernelState.IDLE
        running.sort(key=lambda reduction: reduction.started_at)
        if monotonic() < min(running[0].started_at + _UNWATCHED_SECONDS, running[0].deadline):
            return KernelState.RUNNING
        if self._thread is None or not self._thread.is_alive():
            self._thread = threads.start(partial(_await_ends, running), "shoal-watch-kernels")
        self._thread.join(_WATCH_SECONDS)
        oldest = next((one for one in running if not one.has_ended), None)
        if oldest is None:
            return KernelState.IDLE
        # A thread that has ended may have had an earlier list. The next call starts another.
        is_overdue = self._thread.is_alive() and monotonic() >= oldest.deadline
        return KernelState.OVERDUE if is_overdue else KernelState.RUNNING


def _await_ends(reductions: Sequence[NcclReduction]) -> None:
    for reduction in reductions:
        # A CUDA error ends all kernels, and the training thread gets it too.
        with contextlib.suppress(RuntimeError):
            reduction.end.synchronize()
        reduction.has_ended = True
