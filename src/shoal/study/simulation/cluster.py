"""The state of a simulated cluster that all schedulers share."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from shoal.data import Order
from shoal.data.order import Indices
from shoal.errors import UsageError
from shoal.study.engines.parameter_stack import NotStackable
from shoal.study.simulation.clock import Floats, WorkerClock
from shoal.study.simulation.config import ClusterEvent, SimulationConfig
from shoal.study.simulation.evaluation import OutputModelEvaluator, ReplicaEvaluator
from shoal.study.simulation.faults import FaultInjector
from shoal.study.simulation.leases import ShardedSampler, SharedSampler
from shoal.study.simulation.network import LINKS, NetworkState
from shoal.study.simulation.record import SimulatedEvaluation, SimulatedRun, SimulatedWorkerRecord
from shoal.study.simulation.training import EagerTrainer, ReplicaStack, ReplicaTrainer, WorkerSteps
from shoal.study.simulation.vectorized import VectorizedTrainer
from shoal.sync.base import ScoreName
from shoal.sync.groups import even_groups, rebalance_groups
from shoal.sync.scoring import resolve_score
from shoal.sync.stacked import Stacked

_PROBE_SEED = 20190527
_RECENT_STEPS = 4


@dataclass(kw_only=True)
class SimulatedWorker:
    """An active worker.

    Attributes:
        number: Its id, which is never reused.
        ready: The virtual time up to which it has been simulated.
        done: Completed optimizer steps.
        kill_time: The virtual time at which it will be killed.
        recent: The samples of its last few steps.
    """

    number: int
    clock: WorkerClock
    faults: FaultInjector
    group: int
    ready: float
    record: SimulatedWorkerRecord
    done: int = 0
    kill_time: float = math.inf
    recent: Indices


class SimulatedCluster:
    """Workers, their models, the network and the sampler. Member i owns row i of the stack."""

    def __init__(self, setup: SimulationConfig) -> None:
        self.setup = setup
        workload = setup.workload
        model = workload.build(setup.seed)
        self.stack = ReplicaStack(model, setup.optimizer, setup.capacity)
        self.training = self._training()
        self.judge = ReplicaEvaluator(workload, self.stack)
        self.links = NetworkState(setup.resolved_network)
        samples = workload.samples("train")
        self.leases: SharedSampler | ShardedSampler = (
            ShardedSampler(samples=samples, seed=setup.seed, workers=setup.workers)
            if setup.shards == "fixed"
            else SharedSampler(
                samples=samples,
                seed=setup.seed,
                block=setup.lease_steps * setup.local_batch,
                lost=setup.lost,
            )
        )
        probe = Order(n=samples, seed=_PROBE_SEED, epoch=0)
        self.probe: Indices = probe.take(0, min(setup.probe_samples, samples))
        self.measures = OutputModelEvaluator(setup, self.stack, self.judge, self.probe)
        self.record = SimulatedRun(settings={}, engine=self.training.name, target=setup.target)
        self.members: list[SimulatedWorker] = []
        self._next_id = 0
        self._events = list(setup.events)
        self._next_evaluation = setup.evaluation_samples
        self.factor = None if setup.schedule is None else setup.schedule.resolve(setup.samples)
        groups = even_groups(setup.workers, setup.group_count)
        for rank in range(setup.workers):
            seed = setup.seed + rank if setup.different_starts else setup.seed
            self.stack.load_model(rank, workload.build(seed))
            self._add_worker(groups[rank], 0.0)

    def _training(self) -> ReplicaTrainer:
        setup = self.setup
        plain = EagerTrainer(self.stack, setup.workload, setup.optimizer, setup.seed)
        if setup.mode == "loop":
            return plain
        try:
            result = VectorizedTrainer(
                self.stack,
                setup.workload,
                setup.optimizer,
                local_batch=setup.local_batch,
                together=setup.together,
            )
        except NotStackable as error:
            if setup.mode == "auto":
                return plain
            raise UsageError(
                f"Cannot vectorize {setup.workload.name}: {error}. Use mode = 'loop'."
            ) from error
        return result if setup.mode == "vectorised" or result.is_faster else plain

    @property
    def count(self) -> int:
        return len(self.members)

    @property
    def x(self) -> Tensor:
        """A view of the active workers' parameters, ``[workers, d]``."""
        return self.stack.parameters[: self.count]

    @property
    def ready(self) -> dict[int, float]:
        """The time at which each worker can continue."""
        return {member.number: member.ready for member in self.members}

    @property
    def now(self) -> float:
        """The latest virtual time that any worker has reached."""
        return max((member.ready for member in self.members), default=self.record.virtual_seconds)

    @property
    def is_over(self) -> bool:
        """Whether the sample budget is used or no workers remain."""
        return not self.members or self.leases.used >= self.setup.samples

    def exchange(self) -> Stacked:
        """Create the ``Exchange`` through which a rule sees the active workers."""
        network = self.links.network
        return Stacked(
            self.count,
            group_of=[member.group for member in self.members],
            nodes=[network.node(member.number) for member in self.members],
            members=[member.number for member in self.members],
            wire=self.setup.wire,
        )

    def rank(self, worker: int) -> int | None:
        """Return a worker's row, or None if it is not active."""
        for index, member in enumerate(self.members):
            if member.number == worker:
                return index
        return None

    def _add_worker(
        self, group: int, time: float, event: ClusterEvent | None = None
    ) -> SimulatedWorker:
        setup, number = self.setup, self._next_id
        self._next_id += 1
        slowdown = setup.slowdowns.get(number, 1.0 if event is None else event.slowdown)
        faults = setup.faults.get(number, () if event is None else event.faults)
        clock = WorkerClock(
            setup.pace, worker=number, slowdown=slowdown, stalls=setup.stalls.get(number, ())
        )
        kills = [
            one.at_seconds
            for one in self._events
            if one.kind == "kill" and one.worker == number and one.at_seconds is not None
        ]
        record = SimulatedWorkerRecord(
            worker=number,
            joined=time,
            group=group,
            slowdown=slowdown,
            faults=tuple(fault.kind for fault in faults),
        )
        member = SimulatedWorker(
            number=number,
            clock=clock,
            faults=FaultInjector(worker=number, seed=setup.seed, listed=tuple(faults)),
            group=group,
            ready=time,
            kill_time=min(kills, default=math.inf),
            record=record,
            recent=np.empty(0, dtype=np.int64),
        )
        self.record.workers.append(record)
        self.members.append(member)
        return member

    def due_events(self, now: float) -> list[ClusterEvent]:
        """Remove and return the membership events that are due, earliest first."""
        used = self.leases.used
        due = [
            event
            for event in self._events
            if event.due(now, used) and not self._is_timed_kill(event)
        ]
        self._events = [event for event in self._events if event not in due]
        return sorted(due, key=lambda event: (event.at_seconds or 0.0, event.at_samples or 0))

    def requeue(self, event: ClusterEvent) -> None:
        """Requeue an event that cannot be applied yet."""
        self._events.append(event)

    def _is_timed_kill(self, event: ClusterEvent) -> bool:
        """Timed kills of a named worker are handled through its ``kill_time``."""
        return event.kind == "kill" and event.at_seconds is not None and event.worker is not None

    def find_target(self, event: ClusterEvent) -> int | None:
        """Return the row that a leave or kill applies to, or None if that worker is not active."""
        if event.worker is not None:
            return self.rank(event.worker)
        if not self.members:
            return None
        return max(range(self.count), key=lambda index: self.members[index].number)

    def remove(self, rows: Iterable[int], how: str) -> list[int]:
        """Remove workers as ``"left"`` or ``"killed"``. Return the old rows of the survivors."""
        gone = sorted(set(rows))
        stay = [index for index in range(self.count) if index not in gone]
        before = self.count
        names = [self.members[index].number for index in gone]
        for index in gone:
            member = self.members[index]
            self.leases.drop(member.number)
            if how == "killed" and member.kill_time > member.ready:  # killed while idle
                member.record.waiting += member.kill_time - member.ready
                member.ready = member.kill_time
            member.record.left = member.ready
            member.record.how = how
            self.record.virtual_seconds = max(self.record.virtual_seconds, member.record.left)
        time = max((self.members[index].record.left or 0.0 for index in gone), default=0.0)
        self.stack.reorder(stay)
        self.members = [self.members[index] for index in stay]
        kind = "kill" if how == "killed" else "leave"
        self.record_event(
            kind, time, workers=names, workers_before=before, workers_after=self.count
        )
        self._rebalance(time)
        return stay

    def add(self, event: ClusterEvent, donor: int, time: float) -> list[int]:
        """Add workers as copies of row ``donor`` and return their rows."""
        before = self.count
        new: list[int] = []
        for _ in range(event.workers):
            sizes = dict.fromkeys(range(self.setup.group_count), 0)
            for member in self.members:
                sizes[member.group] += 1
            group = min(sizes, key=lambda g: (sizes[g], g))
            peers = [m.number for m in self.members if m.group == group]
            row = self.count
            self.stack.clone_row(donor, row)
            member = self._add_worker(group, time, event)
            if self.setup.group_count > 1 and peers:
                self._place_on_node(self.links.network.node(peers[0]), member.number)
            new.append(row)
        names = [self.members[row].number for row in new]
        self.record_event(
            "join", time, workers=names, workers_before=before, workers_after=self.count
        )
        return new

    def _place_on_node(self, node: int, worker: int) -> None:
        network = self.links.network
        self.links.network = replace(network, nodes={**network.nodes, worker: node})

    def _rebalance(self, time: float) -> None:
        """Even out the group sizes after a worker is removed."""
        if self.setup.group_count == 1 or not self.members:
            return
        present = [member.group for member in self.members]
        count = self.setup.group_count
        padded = rebalance_groups([*present, *([count - 1] if max(present) < count - 1 else [])])
        groups = padded[: len(present)]
        if list(groups) != present:
            for member, group in zip(self.members, groups, strict=True):
                member.group = member.record.group = group
            self.record_event("rebalanced", time, groups=list(groups))

    def record_event(self, kind: str, time: float, **values: object) -> None:
        self.record.events.append({"kind": kind, "virtual_seconds": time, **values})

    @property
    def lr(self) -> float:
        """The scheduled learning rate at the current sample count."""
        factor = 1.0 if self.factor is None else self.factor(self.leases.used)
        return self.setup.optimizer.lr * factor

    def draw_steps(self, row: int, steps: int) -> WorkerSteps:
        """Draw the samples and learning rates for a worker's next steps."""
        member, batch = self.members[row], self.setup.local_batch
        drawn = self.leases.sample_with_epochs(member.number, steps * batch)
        samples, epochs = (values.reshape(steps, batch) for values in drawn)
        if steps:
            member.recent = samples[-_RECENT_STEPS:].reshape(-1)
        first = member.done
        lr = np.full(steps, self.lr)
        if member.faults.listed:
            lr *= [member.faults.lr_factor(first + step) for step in range(steps)]
        return WorkerSteps(
            row=row, samples=samples, lr=lr, first=first, faults=member.faults, epochs=epochs
        )

    def record_steps(self, row: int, steps: int, stop: float) -> None:
        """Record that a worker computed ``steps`` steps, ending at time ``stop``."""
        member = self.members[row]
        member.record.computing += stop - member.ready
        member.record.steps += steps
        member.done += steps
        member.ready = stop

    def reported(self, row: int, losses: Floats, first: int) -> Floats:
        """Return what the worker reports as its loss."""
        faults = self.members[row].faults
        if not faults.listed:
            return losses
        return np.array([faults.reported(loss, first + k) for k, loss in enumerate(losses)])

    def scores(self, asked: ScoreName, row: int | None = None) -> Tensor | None:
        """Return the reported losses on the probe or validation set, for all rows or one.

        Returns None if the rule scores workers by their training loss.
        """
        score = resolve_score(asked, shards=self.setup.shards)
        if score not in ("probe", "held_out"):
            return None
        samples = self.probe if score == "probe" else None
        reported: list[float] = []
        for index in range(self.count) if row is None else [row]:
            member = self.members[index]
            buffers = self.stack.row_buffers(index)
            loss = self.judge.loss(self.x[index], buffers, samples)
            reported.append(member.faults.reported(loss, member.done))
        return torch.tensor(reported, dtype=torch.float64)

    def evaluate(
        self,
        x: Tensor,
        *,
        leader: int | None,
        center: Tensor | None,
        force: bool = False,
        now: float | None = None,
    ) -> None:
        """Evaluate the weights ``x`` if an evaluation is due or forced. ``leader`` is a row."""
        samples = self.leases.used
        last = self.record.evaluations[-1].samples if self.record.evaluations else -1
        if not self.members or samples == last or (samples < self._next_evaluation and not force):
            return
        every = self.setup.evaluation_samples
        self._next_evaluation = (samples // every + 1) * every
        self.record.add_evaluation(
            SimulatedEvaluation(
                samples=samples,
                virtual_seconds=self.now if now is None else now,
                bytes=sum(self.links.counted_bytes.values()),
                steps=self.record.steps,
                scores=self.measures.scores(x, leader, center),
            )
        )

    def finalize(self) -> SimulatedRun:
        """Add the final totals to the record and return it."""
        record = self.record
        record.virtual_seconds = max(record.virtual_seconds, self.now)
        record.counted_bytes = {name: self.links.counted_bytes[name] for name in LINKS}
        record.messages = {name: self.links.messages[name] for name in LINKS}
        leases = self.leases
        record.drawn, record.used = leases.drawn, leases.used
        record.discarded, record.pending = leases.discarded, leases.pending
        return record
