"""The parameter server of EASGD, EAMSGD and Downpour. One worker hosts it, and the others cache copies.

Invariant: the value, the version and the coverage of every copy include the same pushes.

Background workers reach it over HTTP (:mod:`.parameter_server_client`). In a synchronous round, each rank
sends rank 0 two requests over the process group: a fetch, answered by the value and its version, and a
push, followed by the change. If a peer dies during the round, no worker commits it. The next attempt first
sends the newest surviving copy to the new rank 0.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from shoal.data.coverage import EMPTY, Coverage
from shoal.distributed.base import SyncPoint, SyncPointWorld
from shoal.distributed.transfer.parameter_server import ParameterServerState, PrimaryChanged, Push
from shoal.sync.scoring import finite_rows

_FETCH = 0
_PUSH = 1


class ParameterServer:
    """The center variable on the primary, or a cached copy on any other worker.

    Asynchronous clients reach it from the weight server's threads, so ``value`` is replaced and never
    modified in place.

    Attributes:
        value: ``[1, d]``, or None until the rule places it.
        version: The number of pushes that ``value`` includes.
        counted: Each asynchronous client's last applied sequence number.
        coverage: The positions that ``value`` accounts for.
        is_primary: Whether this is the asynchronous primary.
        term: The number of sync points seen, which identifies a stale primary or client.
    """

    def __init__(
        self,
        value: Tensor | None = None,
        version: int = 0,
        counted: Mapping[str, int] | None = None,
        coverage: Coverage = EMPTY,
        is_primary: bool = False,
        term: int = 0,
    ) -> None:
        self.value = value
        self.version = version
        self.counted: Mapping[str, int] = {} if counted is None else counted
        self.coverage = coverage
        self.is_primary = is_primary
        self.term = term
        self._lock = threading.Lock()

    def view(self) -> ParameterServerState | None:
        """Return a consistent view of the current state."""
        with self._lock:
            return self._view()

    def take(self, view: ParameterServerState, *, is_primary: bool = False) -> None:
        """Replace the state, as a copy or as the primary."""
        with self._lock:
            self._set(view)
            self.is_primary = is_primary

    def cache_pull(self, view: ParameterServerState) -> None:
        """Cache a pulled state, unless this worker has become the primary meanwhile."""
        with self._lock:
            if not self.is_primary:
                self._set(view)

    def confirm(self, *, is_primary: bool) -> None:
        """Set the role that all workers agreed on."""
        with self._lock:
            self.is_primary = is_primary

    def release(self) -> ParameterServerState | None:
        """Step down as primary and return the state, or None if this is not the primary."""
        with self._lock:
            if not self.is_primary or self.value is None:
                return None
            self.is_primary = False
            return self._view()

    def accept_handover(self, view: ParameterServerState, term: int) -> None:
        """Accept a handover from the previous primary."""
        with self._lock:
            if term != self.term:
                raise PrimaryChanged
            # A handover is repeated if its reply was lost.
            if not self.is_primary:
                # The served value must be on the CPU, although cached copies may be on a GPU.
                self._set(replace(view, value=view.value.cpu()))
                self.is_primary = True

    def add(self, push: Push) -> int:
        """Apply a push at most once, and return the new version. A non-finite one is dropped."""
        with self._lock:
            # A sender that missed a sync point has trained samples that others now train again.
            if not self.is_primary or self.value is None or push.term < self.term:
                raise PrimaryChanged
            if push.number > self.counted.get(push.sender, 0):
                self.counted = {**self.counted, push.sender: push.number}
                if bool(finite_rows(push.change).all()):
                    self.coverage |= push.coverage
                    self.value = self.value + push.change
                    self.version += 1
            return self.version

    def state_dict(self) -> dict[str, Any]:
        """Return the state for checkpoints and joiners."""
        with self._lock:
            return {
                "value": self.value,
                "version": self.version,
                "coverage": self.coverage.encode(),
                "counted": dict(self.counted),
            }

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Load a state as a cached copy."""
        with self._lock:
            self.value = values["value"]
            self.version = int(values["version"])
            self.coverage = Coverage.decode(values["coverage"])
            self.counted = {str(k): int(n) for k, n in values["counted"].items()}
            self.is_primary = False

    def _view(self) -> ParameterServerState | None:
        if self.value is None:
            return None
        return ParameterServerState(
            value=self.value, version=self.version, counted=self.counted, coverage=self.coverage
        )

    def _set(self, view: ParameterServerState) -> None:
        self.value = view.value
        self.version = view.version
        self.counted = view.counted
        self.coverage = view.coverage


class SynchronousServerRound:
    """One synchronous round, in which rank 0 serves each rank's pull and push in turn.

    Changes are staged until :meth:`commit`. ``wired`` rounds a push. Pulls are exact, because a pulled
    copy may replace the server.
    """

    def __init__(
        self,
        world: SyncPointWorld,
        sync_point: SyncPoint,
        server_state: ParameterServer,
        wired: Callable[[Tensor], Tensor],
    ) -> None:
        self._world = world
        self._server_state = server_state
        self._wired = wired
        self._rank = sync_point.membership.ranks[0]
        self._workers = sync_point.membership.workers
        self._value = server_state.value
        self._version = server_state.version
        self._local_calls: set[int] = set()

    @property
    def value(self) -> Tensor:
        """The current value on rank 0, and a cached copy elsewhere."""
        assert self._value is not None, "a rule places its variable in init"
        return self._value

    def align(self, versions: list[int]) -> None:
        """Send the newest copy to rank 0, given each rank's version (-1 for none)."""
        best = max(range(len(versions)), key=lambda rank: (versions[rank], -rank))
        if versions[0] >= versions[best] or self._workers == 1:
            return
        if self._rank == best:
            self._world.send(self.value, 0).wait()
        elif self._rank == 0:
            self._value = torch.empty_like(self.value)
            self._world.receive(self._value, best).wait()
            self._version = versions[best]

    def place(self, value: Tensor) -> None:
        """Set the initial value."""
        if self._value is None:
            self._value = value.detach().clone()

    def fetch(self) -> Tensor:
        """Wait for this rank's turn and pull."""
        if self._rank == 0:
            found = self.value
            self._record_local_call(_FETCH)
            return found
        self._send_request(_FETCH)
        reply = torch.empty_like(self.value)
        self._world.receive(reply, 0).wait()
        seen = torch.zeros(1, dtype=torch.int64)
        self._world.receive(seen, 0).wait()
        self._value = reply.clone()
        self._version = int(seen)
        return reply

    def push(self, change: Tensor) -> None:
        """Wait for this rank's turn and push."""
        change = self._wired(change)
        if self._rank != 0:
            self._send_request(_PUSH)
            self._world.send(change.contiguous(), 0).wait()
        self._value = self.value + change
        self._version += 1
        if self._rank == 0:
            self._record_local_call(_PUSH)

    def commit(self) -> None:
        """Apply the staged changes."""
        self._server_state.value = self._value
        self._server_state.version = self._version

    def _send_request(self, what: int) -> None:
        self._world.send(torch.tensor([what]), 0).wait()

    def _record_local_call(self, what: int) -> None:
        """Serve the other ranks once rank 0 has both pulled and pushed."""
        self._local_calls.add(what)
        if len(self._local_calls) < 2 or self._workers == 1:
            return
        self._local_calls.clear()
        for rank in range(1, self._workers):
            self._serve(rank)

    def _serve(self, rank: int) -> None:
        value = self.value
        for _ in range(2):
            asked = torch.zeros(1, dtype=torch.int64)
            self._world.receive(asked, rank).wait()
            if int(asked) == _FETCH:
                self._world.send(value.contiguous(), rank).wait()
                self._world.send(torch.tensor([self._version]), rank).wait()
            else:
                change = torch.empty_like(value)
                self._world.receive(change, rank).wait()
                value = value + change
                self._version += 1
            self._value = value
