"""Process groups that form in milliseconds and can be aborted immediately.

Each worker runs one TCPStore for its lifetime. A group rendezvouses at one member's store, with
keys prefixed by the membership token so that stale keys are never read.

An abort must wake both the peers and this worker's own threads. Gloo's ``abort()`` does nothing and
its destructor joins those threads, so the group shuts down Gloo's sockets instead. That takes about
0.3 ms, and peers fail within 1 ms instead of at their timeout. The sockets are found by port in the
process's descriptor table.

Forked children, such as DataLoader workers, close the inherited sockets. Otherwise they would hide
this worker's death from its peers.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import threading
import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import timedelta
from functools import partial
from time import monotonic, sleep
from typing import Any, Literal, Protocol, TypeVar

import torch
from torch import Tensor

from shoal.compat.torch_internals import c10d as dist
from shoal.compat.torch_internals import create_gloo_options
from shoal.control.http import join_address, listen, split_address
from shoal.distributed.elastic import nccl, threads
from shoal.distributed.elastic.peers import PeerInfo, RendezvousError, RendezvousMonitor
from shoal.distributed.elastic.timeouts import ElasticTimeouts, fleet_scale
from shoal.transfer.sockets import (
    any_closed,
    close_sockets,
    connections_of,
    listening_ports,
    own_sockets,
    shut_down,
)

_log = logging.getLogger(__name__)
_PAUSE_SECONDS = 0.01
# A new store connects to itself after a reverse DNS lookup, in which each lost query takes 5 s.
_OWN_STORE_SECONDS = 60.0
_T = TypeVar("_T")

# Tracked so that forked children can close the inherited sockets.
_live_resources: weakref.WeakSet[GroupResources] = weakref.WeakSet()
_POLL_INTERVAL = timedelta(seconds=0.25)


class PollableWork(Protocol):
    """A Gloo reduction in progress."""

    def wait(self, timeout: timedelta) -> object:
        """Raise RuntimeError if the reduction fails or ``timeout`` expires."""
        ...

    def is_completed(self) -> bool:
        """Return whether the reduction has succeeded or failed."""
        ...


class GroupResources:
    """The store, address and listening ports shared by all of a worker's process groups."""

    def __init__(self, host: str, device: str, timing: ElasticTimeouts):
        listening = listen(host)
        port = int(listening.getsockname()[1])
        self.store_address = join_address(host, port)
        # The store takes the descriptor over and closes it.
        self.store = dist.TCPStore(
            host,
            port,
            is_master=True,
            wait_for_workers=False,
            timeout=timedelta(seconds=max(timing.form_seconds, _OWN_STORE_SECONDS)),
            master_listen_fd=listening.detach(),
        )
        self.host = host
        self.device = torch.device(device)
        self.uses_nccl = nccl.is_wanted(self.device)
        if self.uses_nccl:
            nccl.configure(host)
        self.ports = {port}
        self.endpoints: weakref.WeakSet[GlooEndpoint] = weakref.WeakSet()
        self.groups: weakref.WeakSet[ElasticProcessGroup] = weakref.WeakSet()
        _live_resources.add(self)

    def connect_store(self, owner: PeerInfo, limit: float) -> dist.Store:
        """Open a new connection to the store of ``owner``, or raise ``RendezvousError``.

        Connections are not reused, because an abandoned attempt may still be blocking on a key.
        """
        host, port = split_address(owner.store)
        try:
            # TCPStore retries a refused connection until its timeout, so probe first.
            socket.create_connection((host, port), limit).close()
            # TCPStore makes a reverse DNS lookup first, and a lost query takes 5 s.
            timeout = timedelta(seconds=limit)
            return dist.TCPStore(
                host, port, is_master=False, wait_for_workers=False, timeout=timeout
            )
        except (OSError, RuntimeError) as error:
            raise RendezvousError(f"the store of {owner.name} is gone: {error}") from error


class ElasticProcessGroup:
    """The Gloo group and optional NCCL communicator of one membership.

    Args:
        sockets: Gloo's connections, as a map from descriptor to identity.
        connect_nccl: Creates the communicator, given a function that detects a lost member.
    """

    def __init__(
        self,
        engine: dist.ProcessGroupGloo,
        sockets: Mapping[int, str],
        port: int,
        connect_nccl: Callable[[Callable[[], bool]], nccl.NcclCommunicator] | None = None,
    ):
        self._engine: dist.ProcessGroupGloo | None = engine
        self._nccl: nccl.NcclCommunicator | None = None
        self._connect_nccl = connect_nccl
        self._sockets = dict(sockets)
        self.port = port
        self._options = dist.AllreduceOptions()
        self._limit = 0.0
        self._unconfirmed: list[nccl.NcclReduction] = []

    @property
    def has_gpus(self) -> bool:
        """Whether :meth:`connect_gpus` must be called."""
        return self._connect_nccl is not None

    def connect_gpus(self) -> None:
        """Create the NCCL communicator, once all members have left their previous group.

        Two active communicators on one GPU can deadlock, and NCCL does not detect a missing member.

        Raises:
            RendezvousError: NCCL failed to connect.
            UsageError: A lower rank uses the same GPU.
        """
        assert self._connect_nccl is not None, "has_gpus"
        try:
            self._nccl = self._connect_nccl(self.broken)
        except RuntimeError as error:
            raise RendezvousError(f"NCCL could not connect the members: {error}") from error

    def all_reduce(self, tensor: Tensor, limit_seconds: float) -> Callable[[], object]:
        """Start an in-place sum and return a function that waits for it. Both raise RuntimeError.

        Waiting for a sum on NCCL is itself a collective, so all members must do that at the same
        places in their sequence of reductions.
        """
        if self._nccl is not None and tensor.is_cuda:
            pending = self._nccl.all_reduce(tensor, limit_seconds)
            self._unconfirmed.append(pending)
            return partial(self._confirm, pending, limit_seconds)
        if self._unconfirmed:
            self._confirm(self._unconfirmed[-1], limit_seconds)
        if not tensor.is_cuda:
            return self._gloo_all_reduce(tensor, limit_seconds)
        staged = tensor.cpu()
        wait = self._gloo_all_reduce(staged, limit_seconds)

        def wait_and_upload() -> None:
            wait()
            tensor.copy_(staged)

        return wait_and_upload

    def _confirm(self, pending: nccl.NcclReduction, limit_seconds: float) -> None:
        """Unless ``pending`` is confirmed, wait for all NCCL reductions and then one Gloo barrier.

        A peer's aborted kernel skips its copies but still signals its neighbors, so the local kernel
        can complete with garbage. That peer never enters the barrier.
        """
        if pending in self._unconfirmed:
            for reduction in self._unconfirmed:
                reduction.wait(self.broken)
            self._gloo_all_reduce(torch.zeros(1, device="cpu"), limit_seconds)()
            self._unconfirmed.clear()

    def _gloo_all_reduce(self, tensor: Tensor, limit_seconds: float) -> Callable[[], object]:
        if limit_seconds != self._limit:
            self._limit = limit_seconds
            self._options = dist.AllreduceOptions()
            self._options.reduceOp = dist.ReduceOp.SUM  # pyright: ignore - stubs lack it
            self._options.timeout = timedelta(seconds=limit_seconds)
        return partial(
            wait_for_reduction, self._gloo.allreduce([tensor], self._options), self.broken
        )

    @property
    def _gloo(self) -> Any:
        if self._engine is None:
            raise RuntimeError("The process group is closed.")
        return self._engine

    def barrier(self, limit_seconds: float) -> None:
        """Wait for all members, or raise :class:`RendezvousError`."""
        try:
            self.all_reduce(torch.zeros(1, device="cpu"), limit_seconds)()
        except RuntimeError as error:
            raise RendezvousError(f"Not all members reached the barrier: {error}") from error

    def message(
        self, what: Literal["send", "receive"], tensor: Tensor, rank: int, limit_seconds: float
    ) -> Callable[[], object]:
        """Start to send or receive a CPU tensor, in the manner of :meth:`all_reduce`."""
        assert not tensor.is_cuda, "Gloo only sends from host memory"
        start = self._gloo.send if what == "send" else self._gloo.recv
        # No polling here: Gloo closes all connections when a point-to-point wait times out.
        return partial(start([tensor], rank, 0).wait, timedelta(seconds=limit_seconds))

    def broken(self) -> bool:
        """Return whether either side has closed a connection."""
        if self._engine is None:
            return True
        return any_closed(self._sockets)

    def abort(self) -> None:
        """Fail every pending operation, here and on the peers. Thread-safe."""
        _shut_down_all(self._sockets)
        engine = self._nccl
        if engine is not None:
            # The training thread may be blocked inside NCCL.
            engine.abort()

    def close(self) -> None:
        """Disconnect and release the group. Idempotent."""
        engine, self._engine = self._engine, None
        if engine is not None:
            _shut_down_all(self._sockets)
            gpus, self._nccl = self._nccl, None
            if gpus is not None:
                # Abort synchronously. Old kernels could overwrite the next step's buffers, and
                # freeing a communicator waits for the kernels of the next one.
                gpus.abort()
            # Destroy it in the background, because the destructor joins threads that may be stuck.
            last = [engine]
            del engine
            # Python 3.12 cannot start threads during shutdown. Exiting frees the group anyway.
            with contextlib.suppress(RuntimeError):
                threads.start(last.clear, "shoal-destroy-group")

    @property
    def identities(self) -> Collection[str]:
        """The identities of the group's sockets."""
        return self._sockets.values()


def form_group(
    *,
    resources: GroupResources,
    members: Sequence[PeerInfo],
    me: str,
    owner: PeerInfo,
    token: str,
    secret: str,
    limit_seconds: float,
    cancelled: Callable[[], bool] = lambda: False,
) -> ElasticProcessGroup | None:
    """Connect ``members``, given in rank order, through the store of ``owner``.

    ``token`` identifies the membership, and ``secret`` is the run's token. A single member needs no
    group and gets None.

    Raises:
        RendezvousError: A member died, moved on or timed out, or ``cancelled`` returned True.
    """
    if len(members) == 1:
        return None
    started = monotonic()
    rank = next(i for i, member in enumerate(members) if member.name == me)
    others = [member for i, member in enumerate(members) if i != rank]
    monitor = RendezvousMonitor(others, secret, cancelled)
    connect_store = partial(resources.connect_store, owner, limit_seconds)
    store = dist.PrefixStore(token, _call_monitored(connect_store, monitor.check, len(members)))
    endpoint = GlooEndpoint(resources.host, limit_seconds)
    resources.endpoints.add(endpoint)
    try:
        ports = _wait_for_members(
            store, members, rank, endpoint.port, monitor, started + limit_seconds
        )
    except RuntimeError as error:
        raise RendezvousError(f"the store of {owner.name} is gone: {error}") from error
    try:
        engine = endpoint.connect(store, rank, len(members), monitor.check)
    except RendezvousError:
        # Wake the peers that have already connected.
        _shut_down_all(endpoint.connections(ports))
        raise
    connections = endpoint.connections(ports)
    connect_nccl = None
    if resources.uses_nccl:
        nccl_store = dist.PrefixStore("nccl", store)
        names = [member.name for member in members]
        connect_nccl = partial(nccl.connect, nccl_store, names, rank, resources.device)
    group = ElasticProcessGroup(engine, connections, endpoint.port, connect_nccl)
    resources.groups.add(group)
    _log.debug(
        "membership %s of %d formed in %.1f ms, %d connections",
        token,
        len(members),
        1e3 * (monotonic() - started),
        len(connections),
    )
    return group


def _wait_for_members(
    store: dist.Store,
    members: Sequence[PeerInfo],
    rank: int,
    port: int,
    monitor: RendezvousMonitor,
    deadline: float,
) -> set[int]:
    """Return the peers' ports once all have registered, so that all connect or none does."""
    store.append("ports", f"{rank}:{port} ")  # pyright: ignore - stubs lack it
    arrived, pause = store.add("arrived", 1), 0.0005
    while arrived < len(members) and monotonic() < deadline:
        monitor.check()
        sleep(pause)
        pause = min(2 * pause, _pause_seconds(len(members)))
        arrived = store.add("arrived", 0)
    entries = (entry.split(b":") for entry in store.get("ports").split())
    ports = {int(other): int(number) for other, number in entries}
    missing = [member.name for other, member in enumerate(members) if other not in ports]
    if missing:
        raise RendezvousError(f"timed out waiting for {', '.join(missing)}")
    return {number for other, number in ports.items() if other != rank}


def _call_monitored(connect: Callable[[], _T], monitor: Callable[[], None], workers: int) -> _T:
    """Connect in a thread while polling ``monitor``. If that raises, the thread ends at its timeout."""
    outcome: list[_T | BaseException] = []

    def run() -> None:
        try:
            outcome.append(connect())
        except BaseException as error:
            outcome.append(error)
        done.set()

    done = threading.Event()
    threads.start(run, "shoal-connect")
    while not done.wait(_pause_seconds(workers)):
        monitor()
    result = outcome.pop()
    if isinstance(result, BaseException):
        raise RendezvousError(f"the members could not connect: {result}") from result
    return result


def _pause_seconds(workers: int) -> float:
    return _PAUSE_SECONDS * fleet_scale(workers)


def _shut_down_all(sockets: Mapping[int, str]) -> None:
    for descriptor, identity in sockets.items():
        shut_down(descriptor, identity)


def _close_inherited_sockets() -> None:
    live = list(_live_resources)
    if live:
        groups = [group for resources in live for group in resources.groups]
        ports = {port for resources in live for port in resources.ports}
        ports |= {endpoint.port for resources in live for endpoint in resources.endpoints}
        ports |= {group.port for group in groups}
        close_sockets(ports - {0}, {name for group in groups for name in group.identities})


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited_sockets)


class GlooEndpoint:
    """A Gloo device for one group. ``port`` is 0 where it cannot be determined.

    Each group listens on its own port, so an abandoned attempt cannot interfere with the next one.
    """

    def __init__(self, host: str, limit_seconds: float):
        ports: set[int] = set()
        while len(ports) != 1:  # Retry if another thread opened a port at the same time.
            self._before = frozenset(own_sockets().values())
            device = dist.ProcessGroupGloo.create_device(hostname=host, lazy_init=False)
            found = own_sockets().items()
            ports = listening_ports({at for at, name in found if name not in self._before}) or {0}
            self._options = create_gloo_options(device, timedelta(seconds=limit_seconds))
        self.port = ports.pop()

    def connect(
        self, store: dist.Store, rank: int, size: int, monitor: Callable[[], None]
    ) -> dist.ProcessGroupGloo:
        """Connect to all members, or raise ``RendezvousError``. ``monitor`` may raise to cancel."""
        connect = partial(dist.ProcessGroupGloo, store, rank, size, self._options)
        return _call_monitored(connect, monitor, size)

    def connections(self, peers: set[int]) -> dict[int, str]:
        """Map descriptor to identity for the connections to the given peer ports."""
        found = connections_of(self.port, peers).items()
        # An older socket with a matching port belongs to an unrelated service on another host.
        return {place: identity for place, identity in found if identity not in self._before}


def wait_for_reduction(pending: PollableWork, is_broken: Callable[[], bool]) -> None:
    """Wait for a reduction, raising RuntimeError if it fails or its connections break.

    A Gloo reduction that is about to send when its peer disconnects waits for its whole timeout, so
    this polls the connections. Abandoning such a reduction is safe: it keeps its own reference to the
    tensor and writes nothing without a connection.
    """
    broken = False
    while True:
        # Check first, because the reduction may succeed just after the wait times out.
        completed = pending.is_completed()
        try:
            pending.wait(_POLL_INTERVAL)
            return
        except RuntimeError:
            # One more wait after a break lets Gloo process the bytes that had already arrived.
            if completed or broken:
                raise
            broken = is_broken()
