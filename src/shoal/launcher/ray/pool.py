"""Keep a number of actors requested from Ray, and run processes in those that it has placed.

A request stays pending until a node has room, so the pool grows with the cluster.
"""

from __future__ import annotations

import contextlib
import enum
import math
import signal
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import ray
from ray.exceptions import RayError

from shoal.distributed.control.client import version_conflict, versions
from shoal.errors import UsageError
from shoal.launcher.ray.actor import NodeInfo, ProcessActor
from shoal.launcher.ray.cluster import RayCluster

POLL_SECONDS = 0.2
# The pause in requests after an actor failed to start.
RETRY_SECONDS = 5.0
DRAIN_POLL_SECONDS = 1.0


@dataclass
class RayProcess:
    """A process on a Ray node. Losing the node counts as SIGKILL."""

    actor: Any
    code: int | None = None

    def send(self, signum: int) -> None:
        if self.code is None:
            self.actor.send.remote(signum)

    def kill(self) -> None:
        self.send(signal.SIGKILL)


class _State(enum.Enum):
    """Surplus actors are released in this order."""

    PENDING = enum.auto()
    CHECKING = enum.auto()
    IDLE = enum.auto()
    RUNNING = enum.auto()


@dataclass(eq=False)
class _Slot:
    actor: Any
    call: Any  # the one outstanding call, which fails if the actor is lost
    state: _State = _State.PENDING
    node: NodeInfo = field(init=False)
    process: RayProcess = field(init=False)
    marker: Path | None = None  # a new file that the node must see

    def remove_marker(self) -> None:
        if self.marker is not None:
            with contextlib.suppress(OSError):
                self.marker.unlink()
            self.marker = None


class ActorPool:
    """Actors with ``resources`` each. Only :meth:`gather` blocks.

    Args:
        files: The user's code, as returned by :meth:`RayCluster.locate`. Each node must have it.

    Attributes:
        working_dir: Where processes start. A relative one is in Ray's copy on their node.
        draining: The IDs of the nodes that Ray is about to remove. No more processes start on them.
    """

    def __init__(
        self, cluster: RayCluster, resources: Mapping[str, float], files: Sequence[Path] = ()
    ) -> None:
        self._cluster = cluster
        self._resources = {name: amount for name, amount in resources.items() if amount}
        self.working_dir = Path() if cluster.ships_code else Path.cwd()
        self._files = [self.working_dir / path for path in files]
        self._actor_class: Any = ray.remote(ProcessActor)
        self._slots: list[_Slot] = []
        self._refused_nodes: set[str] = set()
        self._updated_at = self._failed_at = -math.inf
        self.draining: set[str] = set()
        self._drains_read_at = -math.inf

    @property
    def capacity(self) -> int:
        """The number of actors that run a process or are ready to."""
        return sum(slot.state in (_State.IDLE, _State.RUNNING) for slot in self._slots)

    @property
    def next_node(self) -> NodeInfo:
        """The node that the next :meth:`start` uses."""
        return self._find_idle().node

    def gather(self, count: int, seconds: float) -> None:
        """Request ``count`` actors, and wait up to ``seconds`` for those that fit now.

        Raises:
            UsageError: No node has the resources, or a node is unusable.
        """

        def refuse(problem: str) -> None:
            raise UsageError(problem)

        expected = min(count, self._cluster.count_free(self._resources))
        deadline = time.monotonic() + seconds
        while self.capacity < expected and time.monotonic() < deadline:
            self.update(count, refuse)
            time.sleep(POLL_SECONDS)

    def update(self, count: int, warn: Callable[[str], None]) -> None:
        """Collect replies, and request or release actors to have ``count``. Running ones stay."""
        now = time.monotonic()
        if now - self._updated_at < POLL_SECONDS:
            return
        self._updated_at = now
        if now - self._drains_read_at >= DRAIN_POLL_SECONDS:
            self._drains_read_at = now
            self.draining = self._cluster.list_draining()
        # An actor keeps a draining node from ending.
        self._release_on(self.draining, _State.IDLE)
        calls = {slot.call: slot for slot in self._slots}
        for call in ray.wait(list(calls), num_returns=len(calls), timeout=0)[0]:
            self._handle_reply(calls[call], warn)
        by_use = sorted(self._slots, key=lambda slot: -slot.state.value)
        for slot in by_use[count:]:
            if slot.state is not _State.RUNNING:
                self._release(slot)
        while len(self._slots) < count and now - self._failed_at > RETRY_SECONDS:
            self._request()

    def start(
        self, program: str, arguments: Sequence[str], environment: Mapping[str, str], log: Path
    ) -> RayProcess:
        """Call ``ProcessManager.start`` in an idle actor. ``environment`` extends the node's."""
        slot = self._find_idle()
        if "GPU" not in self._resources:
            environment = {**environment, "CUDA_VISIBLE_DEVICES": ""}
        slot.call = slot.actor.start.remote(
            program, arguments, environment, log.resolve(), self.working_dir
        )
        slot.state, slot.process = _State.RUNNING, RayProcess(slot.actor)
        return slot.process

    def exclude(self, node_id: str) -> None:
        """Start no more processes on a node."""
        self._refused_nodes.add(node_id)
        self._release_on({node_id}, _State.CHECKING, _State.IDLE)

    def close(self) -> None:
        """Kill the actors and their processes."""
        for slot in list(self._slots):
            self._release(slot)

    def _find_idle(self) -> _Slot:
        return next(slot for slot in self._slots if slot.state is _State.IDLE)

    def _request(self) -> None:
        custom, refused = dict(self._resources), ",".join(self._refused_nodes)
        actor = self._actor_class.options(
            num_cpus=custom.pop("CPU"),
            num_gpus=custom.pop("GPU", 0),
            memory=custom.pop("memory", None),
            resources=custom,
            label_selector={"ray.io/node-id": f"!in({refused})"} if refused else None,
        ).remote()
        self._slots.append(_Slot(actor, actor.describe.remote()))

    def _release_on(self, nodes: set[str], *states: _State) -> None:
        for slot in [s for s in self._slots if s.state in states and s.node.id in nodes]:
            self._release(slot)

    def _release(self, slot: _Slot) -> None:
        self._slots.remove(slot)
        slot.remove_marker()
        ray.kill(slot.actor)
        if slot.state is _State.RUNNING:
            slot.process.code = -int(signal.SIGKILL)

    def _handle_reply(self, slot: _Slot, warn: Callable[[str], None]) -> None:
        try:
            self._advance(slot, ray.get(slot.call))
        except (RayError, OSError) as error:
            self._release(slot)
            reason = str(error).strip().rpartition("\n")[2]
            if slot.state is not _State.RUNNING:
                self._failed_at = time.monotonic()
            if slot.state is _State.PENDING:
                warn(f"Cannot start a Ray actor ({reason}). Each node needs shoal installed.")
            else:
                warn(f"Lost a Ray actor on {slot.node.address}: {reason}")
        except UsageError as error:
            self._release(slot)
            if slot.node.id not in self._refused_nodes:
                self._refused_nodes.add(slot.node.id)
                warn(f"Cannot use the Ray node {slot.node.address}. {error}")

    def _advance(self, slot: _Slot, reply: Any) -> None:
        if slot.state is _State.PENDING:
            slot.node = reply
            self._check_node(slot)
        elif slot.state is _State.RUNNING and reply is None:
            slot.call = slot.actor.poll.remote()
        elif slot.state is _State.CHECKING and reply == slot.marker:
            raise UsageError(
                f"It does not share {self._cluster.directory} with this machine. Use a directory "
                "that all nodes mount at the same path."
            )
        elif slot.state is _State.CHECKING and reply is not None:
            raise UsageError(
                f"It has no {reply}. To ship it, run shoal from a directory that contains it but not "
                f"{self._cluster.directory}, and keep it out of .gitignore and .rayignore."
            )
        else:
            if slot.state is _State.RUNNING:
                slot.process.code = reply
            slot.remove_marker()
            # This call only detects the loss of an idle actor.
            slot.state, slot.call = _State.IDLE, slot.actor.find_missing.remote([])
            if slot.node.id in self._refused_nodes | self.draining:
                self._release(slot)

    def _check_node(self, slot: _Slot) -> None:
        if conflict := version_conflict(versions(), slot.node.versions):
            raise UsageError(conflict)
        slot.state = _State.CHECKING
        directory = self._cluster.directory
        # The directory is created only after the first nodes have passed.
        existing = next(path for path in (directory, *directory.parents) if path.exists())
        slot.marker = existing / f".probe.{uuid.uuid4().hex}"
        slot.marker.touch()
        slot.call = slot.actor.find_missing.remote([slot.marker, *self._files])
