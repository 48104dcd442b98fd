"""Process groups that can be formed anew in milliseconds and torn down at once.

A worker owns one store (an in-process TCPStore server) for its whole life. A group is a set of connections
between Gloo devices of its members (:mod:`.door`), which meet at the store of one of them. Keys are prefixed
by the group's token, so nothing stale is ever read.

Tearing a group down has to be seen by peers that are blocked on this worker, and has to free this
worker's own threads that are blocked on a peer. Gloo's ``abort()`` does nothing, and dropping the
group waits for its threads. What works is to shut the connections' sockets down (measured: 0.3 ms,
and the peers fail within 1 ms; without it they wait for their whole time limit). They are known from
the process's own table of descriptors (:mod:`.sockets`): their local port is our device's, or their
remote port a peer's.

A process that this one forks (a DataLoader's worker) inherits the sockets, and would keep them open
when this one is killed: the peers would not notice. So it lets go of them as its first act.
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
from typing import Any, Literal, Protocol

import torch
from torch import Tensor
from torch._C import _distributed_c10d as dist

from shoal.control.http import join_address, listen, split_address
from shoal.distributed.elastic import nccl, threads
from shoal.distributed.elastic.peers import PeerInfo, RendezvousError, RendezvousMonitor
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.transfer.sockets import (
    close_sockets,
    connections_of,
    is_closed,
    listening_ports,
    own_sockets,
    shut_down,
)

_log = logging.getLogger(__name__)
_PAUSE_SECONDS = 0.01
_CONNECT_SECONDS = 1.0

# Those alive in this process, for its forked children to let go of.
_live_resources: weakref.WeakSet[GroupResources] = weakref.WeakSet()
_POLL_INTERVAL = timedelta(seconds=0.25)


class PollableWork(Protocol):
    """A reduction under way in a group, as torch has it."""

    def wait(self, timeout: timedelta) -> object:
        """Wait; raise RuntimeError when it failed, and also when ``timeout`` has passed."""
        ...

    def is_completed(self) -> bool:
        """Whether it has ended, well or badly."""
        ...


class GroupResources:
    """What this worker's groups stand on: its store, made once, and its address.

    Args:
        host: the address that other workers reach this one under.
        device: where reduced tensors live.
        timing: time constants.

    Attributes:
        host, tensors, timing: as given.
        ports: this worker's listening ports; others of its servers may be added.
        doors: those of groups that are being formed.
        groups: those that are there.

    Raises:
        UsageError: this machine does not have that address.
    """

    def __init__(self, host: str, device: str, timing: ElasticTimeouts):
        self.timing = timing
        listening = listen(host)
        port = int(listening.getsockname()[1])
        self.store_address = join_address(host, port)
        # The store takes the descriptor over and closes it.
        self.store = dist.TCPStore(
            host,
            port,
            is_master=True,
            wait_for_workers=False,
            timeout=timedelta(seconds=timing.form_seconds),
            master_listen_fd=listening.detach(),
        )
        self.host = host
        self.device = torch.device(device)
        self.ports = {port}
        self.endpoints: weakref.WeakSet[GlooEndpoint] = weakref.WeakSet()
        self.groups: weakref.WeakSet[ElasticProcessGroup] = weakref.WeakSet()
        _live_resources.add(self)

    def connect_store(self, owner: PeerInfo) -> dist.Store:
        """A new connection to the store of ``owner``, this worker's own included.

        A connection serves one request at a time, so that an attempt that was given up while it
        waited for a key would block the next one on the same connection.

        Raises:
            FormFailed: nobody listens there any more.
        """
        host, port = split_address(owner.store)
        limit = self.timing.form_seconds
        try:
            # The store's client tries a refused address until its time limit; we need to know now.
            socket.create_connection((host, port), limit).close()
            # Its owner may die just here, too.
            soon = timedelta(seconds=min(limit, _CONNECT_SECONDS))
            store = dist.TCPStore(host, port, is_master=False, wait_for_workers=False, timeout=soon)
            store.set_timeout(timedelta(seconds=limit))
            return store
        except (OSError, RuntimeError) as error:
            raise RendezvousError(f"the store of {owner.name} is gone: {error}") from error


class ElasticProcessGroup:
    """The connections of one membership.

    Args:
        engine: the process group.
        sockets: its connections, as descriptor → identity.
        port: where this worker listens for it.
        connect_nccl: makes what reduces CUDA tensors in its place; told how to ask whether a member is lost.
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

    @property
    def has_gpus(self) -> bool:
        """Whether its members' GPUs have to be connected, by :meth:`connect_gpus`."""
        return self._connect_nccl is not None

    def connect_gpus(self) -> None:
        """Connect them, once all members are here and in no exchange of another group any more.

        Two communicators at work on one GPU can wait for each other; and NCCL does not notice that
        a member never comes.

        Raises:
            FormFailed: NCCL could not connect the members.
            UsageError: this worker shares its GPU with one before it.
        """
        assert self._connect_nccl is not None, "has_gpus"
        try:
            self._nccl = self._connect_nccl(self.broken)
        except RuntimeError as error:
            raise RendezvousError(f"NCCL could not connect the members: {error}") from error

    def all_reduce(self, tensor: Tensor, limit_seconds: float) -> Callable[[], object]:
        """Start an in-place sum and return a function that waits for it. Both raise RuntimeError."""
        if self._nccl is not None and tensor.is_cuda:
            return partial(
                wait_for_reduction, self._nccl.all_reduce(tensor, limit_seconds), self.broken
            )
        return self._gloo_all_reduce(tensor, limit_seconds)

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
        """Whether a connection has been closed, by a peer or here."""
        if self._engine is None:
            return True
        return any(is_closed(*connection) for connection in self._sockets.items())

    def abort(self) -> None:
        """Cut all connections: peers and our own threads that wait in this group fail at once.

        May be called from any thread.
        """
        _shut_down_all(self._sockets)
        engine = self._nccl
        if engine is not None:
            # The thread that trains may be inside NCCL.
            engine.abort()

    def close(self) -> None:
        """Cut all connections and forget the group. Harmless when called twice."""
        engine, self._engine = self._engine, None
        if engine is not None:
            _shut_down_all(self._sockets)
            gpus, self._nccl = self._nccl, None
            if gpus is not None and (gpus.aborted or gpus.is_busy):
                # Until that is over, kernels write into what the next step is to fill.
                gpus.abort()
            # Its destructor waits for its threads, and one of them may be stuck (see Reduction).
            last = [engine]
            del engine

            def destroy() -> None:
                if gpus is not None:
                    gpus.abort()
                last.clear()

            # From Python 3.12 on no thread starts once the interpreter ends; the process's end frees it all.
            with contextlib.suppress(RuntimeError):
                threads.start(destroy, "shoal-bury")

    @property
    def identities(self) -> Collection[str]:
        """The connections' identities (see :mod:`.sockets`)."""
        return self._sockets.values()


def form_group(
    *,
    resources: GroupResources,
    members: Sequence[PeerInfo],
    me: str,
    owner: PeerInfo,
    token: str,
    secret: str,
    cancelled: Callable[[], bool] = lambda: False,
) -> ElasticProcessGroup | None:
    """Meet the other members and connect to each of them.

    Args:
        ground: this worker's store and address.
        members: all members in rank order.
        me: this worker's name.
        owner: the member at whose store they meet.
        token: the new membership's token, the same on all members and never used before.
        secret: the run's token, for asking a missing member where it is.
        given_up: whether the group is not wanted any more; asked all the time.

    Returns:
        The group, or None for a single member, who needs none.

    Raises:
        FormFailed: a member is gone, or is asking for another quorum, or did not come in time; or it was
            given up.
    """
    if len(members) == 1:
        return None
    started = monotonic()
    limit = resources.timing.form_seconds
    rank = next(i for i, member in enumerate(members) if member.name == me)
    others = [member for i, member in enumerate(members) if i != rank]
    store = dist.PrefixStore(token, resources.connect_store(owner))
    endpoint = GlooEndpoint(resources.host, limit)
    resources.endpoints.add(endpoint)
    monitor = RendezvousMonitor(secret, cancelled)
    try:
        ports = _wait_for_members(store, members, rank, endpoint.port, monitor, started + limit)
    except RuntimeError as error:
        raise RendezvousError(f"the store of {owner.name} is gone: {error}") from error
    try:
        engine = endpoint.connect(store, rank, len(members), lambda: monitor.check(others))
    except RendezvousError:
        # Whoever is connected to us already must not wait for us.
        _shut_down_all(endpoint.connections(ports))
        raise
    connections = endpoint.connections(ports)
    connect_nccl = None
    if nccl.is_wanted(resources.device):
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
    """Wait until all members are at the store; give up when one will not come.

    No member gives up once all are there, so that either all of them go on to connect or none does,
    unless one dies in between.

    Returns:
        The ports at which the others listen.
    """
    store.set(f"here/{rank}", str(port))
    others = {f"here/{i}": member for i, member in enumerate(members) if i != rank}
    pause = 0.0005
    while not store.check(list(others)):
        missing: list[PeerInfo] = []
        is_late = monotonic() >= deadline
        if is_late or monitor.is_due:
            missing = [member for place, member in others.items() if not store.check([place])]
        if is_late and missing:
            names = ", ".join(member.name for member in missing)
            raise RendezvousError(f"{names} did not come to the meeting")
        monitor.check(missing)
        sleep(pause)
        pause = min(2 * pause, _PAUSE_SECONDS)
    return {int(port) for port in store.multi_get(list(others))}


def _shut_down_all(sockets: Mapping[int, str]) -> None:
    for descriptor, identity in sockets.items():
        shut_down(descriptor, identity)


def _close_inherited_sockets() -> None:
    """In a forked child: close the parent's sockets, so that they end when the parent does."""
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
    """This worker's Gloo device for one group.

    Args:
        host: the address to listen at.
        limit_seconds: for connecting.

    Attributes:
        port: where it listens, 0 if that cannot be known.
    """

    def __init__(self, host: str, limit_seconds: float):
        self._options = dist.ProcessGroupGloo._Options()  # pyright: ignore - stubs lack it
        self._options._threads = 2
        self._options._timeout = timedelta(seconds=limit_seconds)
        ports: set[int] = set()
        while len(ports) != 1:  # another thread may have begun to listen in the same moment
            self._before = frozenset(own_sockets().values())
            device = dist.ProcessGroupGloo.create_device(hostname=host, lazy_init=False)
            found = own_sockets().items()
            ports = listening_ports({at for at, name in found if name not in self._before}) or {0}
            self._options._devices = [device]
        self.port = ports.pop()

    def connect(
        self, store: dist.Store, rank: int, size: int, monitor: Callable[[], None]
    ) -> dist.ProcessGroupGloo:
        """Connect to all members, in a thread.

        A thread that is left behind ends by its time limit, and its connections with it.

        Args:
            store: where the members find each other's doors.
            rank: this worker's.
            size: number of members.
            look: called while it lasts; what it raises is raised here.

        Raises:
            FormFailed: the members could not connect.
        """
        outcome: list[dist.ProcessGroupGloo | BaseException] = []
        done = threading.Event()

        def connect() -> None:
            try:
                outcome.append(dist.ProcessGroupGloo(store, rank, size, self._options))
            except BaseException as error:
                outcome.append(error)
            done.set()

        threads.start(connect, "shoal-connect")
        while not done.wait(_PAUSE_SECONDS):
            monitor()
        engine = outcome.pop()
        if isinstance(engine, BaseException):
            raise RendezvousError(f"the members could not connect: {engine}") from engine
        return engine

    def connections(self, peers: set[int]) -> dict[int, str]:
        """Connections with the doors at these ports, as descriptor → identity."""
        found = connections_of(self.port, peers).items()
        # One that was there before goes to another host, where that port is something else.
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
