"""A simulated cluster, the evaluation of its models, and what all schedulers share."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call

from shoal.data import Order
from shoal.data.order import Indices
from shoal.errors import DivergedError, UsageError
from shoal.papers.simulation.clock import Floats, WorkerClock
from shoal.papers.simulation.config import ClusterEvent, SimulationConfig
from shoal.papers.simulation.faults import FaultInjector
from shoal.papers.simulation.leases import ShardedSampler, SharedSampler
from shoal.papers.simulation.model_state import changes_in_forward
from shoal.papers.simulation.record import SimulatedEvaluation, SimulatedRun, SimulatedWorkerRecord
from shoal.papers.simulation.training import (
    EagerTrainer,
    ReplicaStack,
    VectorizedTrainer,
    WorkerSteps,
)
from shoal.study.engines.eager import load_weights
from shoal.study.engines.parameter_stack import NotStackable
from shoal.study.network import LINKS, NetworkState, TransferTiming
from shoal.sync.base import ScoreName, Signals, SyncRule
from shoal.sync.groups import even_groups, rebalance_groups
from shoal.sync.policies import recompute_statistics
from shoal.sync.scoring import resolve_score
from shoal.sync.stacked import Stacked
from shoal.sync.states import Counters
from shoal.sync.traffic import TransferRecord

_PROBE_SEED = 20190527
_RECENT_STEPS = 4


@dataclass(kw_only=True, eq=False)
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
    recent: Indices = field(default_factory=lambda: np.empty(0, dtype=np.int64))

    def wait_until(self, time: float) -> None:
        """Idle until ``time``, unless it has passed."""
        if self.ready < time:
            self.record.waiting += time - self.ready
            self.ready = time

    def block_for(self, timing: TransferTiming) -> None:
        """Idle until the worker's transfers are over."""
        self.record.waiting += timing.waiting
        self.record.exchanging += timing.exchanging
        self.ready = timing.end


class SimulatedCluster:
    """Workers, their models, the network and the sampler. Member i owns row i of the stack."""

    def __init__(self, setup: SimulationConfig) -> None:
        workload = setup.workload
        self.stack = ReplicaStack(workload.build(setup.seed), setup.optimizer, setup.capacity)
        self.attach(setup)
        self.links = NetworkState(setup.resolved_network)
        samples = workload.samples("train")
        if setup.shards == "fixed":
            self.leases = ShardedSampler(samples=samples, seed=setup.seed, workers=setup.workers)
        else:
            block = setup.lease_steps * setup.local_batch
            self.leases = SharedSampler(
                samples=samples, seed=setup.seed, block=block, lost=setup.lost
            )
        probe = Order(n=samples, seed=_PROBE_SEED, epoch=0)
        self.probe: Indices = probe.take(0, min(setup.probe_samples, samples))
        self.record = SimulatedRun(
            settings={},
            engine=self.training.name,
            has_leader=setup.rule.capabilities.default_output == "leader",
            target=setup.target,
        )
        self.members: list[SimulatedWorker] = []
        self._events = list(setup.events)
        groups = even_groups(setup.workers, setup.group_count)
        for rank in range(setup.workers):
            seed = setup.seed + rank if setup.different_starts else setup.seed
            self.stack.load_model(rank, workload.build(seed))
            self._add_worker(groups[rank], 0.0)

    def attach(self, setup: SimulationConfig) -> None:
        """Create the parts that hold the user's code, and are therefore not pickled."""
        self.setup = setup
        self.training = self._training()
        self.judge = ReplicaEvaluator(setup, self.stack)
        self.factor = None if setup.schedule is None else setup.schedule.resolve(setup.samples)

    def __getstate__(self) -> dict[str, Any]:
        attached = ("setup", "training", "judge", "factor")
        return {name: value for name, value in vars(self).items() if name not in attached}

    def _training(self) -> EagerTrainer | VectorizedTrainer:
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
        if not (setup.mode == "vectorised" or result.is_faster):
            return plain
        # Under vmap, all workers share one module's attributes, and a replaced buffer is lost.
        is_shared = result.name == "vmap" and changes_in_forward(setup.workload, setup.local_batch)
        return plain if is_shared else result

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
        return next((row for row, m in enumerate(self.members) if m.number == worker), None)

    def _add_worker(
        self, group: int, time: float, event: ClusterEvent | None = None
    ) -> SimulatedWorker:
        setup = self.setup
        number = len(self.record.workers)
        slowdown = setup.slowdowns.get(number, 1.0 if event is None else event.slowdown)
        faults = setup.faults.get(number, () if event is None else event.faults)
        clock = WorkerClock(
            setup.pace, worker=number, slowdown=slowdown, stalls=setup.stalls.get(number, ())
        )
        kills = [
            cast(float, e.at_seconds)
            for e in self._events
            if e.is_timed_kill and e.worker == number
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
        )
        self.record.workers.append(record)
        self.members.append(member)
        return member

    def due_events(self, now: float) -> list[ClusterEvent]:
        """Remove and return the membership events that are due, earliest first."""
        due = [e for e in self._events if e.due(now, self.leases.used) and not e.is_timed_kill]
        self._events = [event for event in self._events if event not in due]
        return sorted(due, key=lambda event: (event.at_seconds or 0.0, event.at_samples or 0))

    def requeue(self, event: ClusterEvent) -> None:
        """Requeue an event that cannot be applied yet."""
        self._events.append(event)

    def find_target(self, event: ClusterEvent) -> int | None:
        """Return the row that a leave or kill applies to, or None if that worker is not active."""
        if event.worker is not None:
            return self.rank(event.worker)
        return self.count - 1 if self.members else None  # Members are in the order of joining.

    def remove(self, rows: Iterable[int], how: str) -> list[int]:
        """Remove workers as ``"left"`` or ``"killed"``. Return the old rows of the survivors."""
        gone = [self.members[row] for row in sorted(set(rows))]
        stay = [row for row, member in enumerate(self.members) if member not in gone]
        for member in gone:
            self.leases.drop(member.number)
            if how == "killed":  # It may have been idle.
                member.wait_until(member.kill_time)
            member.record.left = member.ready
            member.record.how = how
        time = max((member.ready for member in gone), default=0.0)
        self.record.virtual_seconds = max(self.record.virtual_seconds, time)
        self.stack.reorder(stay)
        self.members = [self.members[row] for row in stay]
        self._record_change(
            "kill" if how == "killed" else "leave", time, gone, len(stay) + len(gone)
        )
        self._rebalance(time)
        return stay

    def add(self, event: ClusterEvent, donor: int, time: float) -> list[int]:
        """Add workers as copies of row ``donor`` and return their rows."""
        before = self.count
        for row in range(before, before + event.workers):
            group = min(range(self.setup.group_count), key=[m.group for m in self.members].count)
            peers = [m.number for m in self.members if m.group == group]
            self.stack.clone_row(donor, row)
            member = self._add_worker(group, time, event)
            if self.setup.group_count > 1 and peers:  # It joins the node of its group.
                network = self.links.network
                nodes = {**network.nodes, member.number: network.node(peers[0])}
                self.links.network = replace(network, nodes=nodes)
        self._record_change("join", time, self.members[before:], before)
        return list(range(before, self.count))

    def _record_change(
        self, kind: str, time: float, who: list[SimulatedWorker], before: int
    ) -> None:
        names = [member.number for member in who]
        self.record_event(
            kind, time, workers=names, workers_before=before, workers_after=self.count
        )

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


class Scheduler(ABC):
    """Runs a rule on a cluster and fills its record. Subclasses decide when workers synchronize.

    Attributes:
        exchange: The rule's view of the active workers. It is replaced when they change.
        state: The rule's state for all workers.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        initial = cluster.exchange()
        self.state: Any = self.rule.init(cluster.x, initial, cluster.stack.shapes)
        # All workers know the initial state, so its traffic is not counted.
        self.exchange = cluster.exchange()
        self.exchange.adopt(initial)
        self._next_evaluation = cluster.setup.evaluation_samples

    @property
    def rule(self) -> SyncRule[Any]:
        return self.cluster.setup.rule

    @abstractmethod
    def _advance(self) -> None:
        """Simulate up to and including the next sync point."""

    @abstractmethod
    def _get_output(self) -> tuple[Tensor, int | None, float]:
        """Return the weights to evaluate, the leader's row and the virtual time."""

    def get_center(self) -> Tensor | None:
        """Return the rule's center variable ``[1, d]``, if the workers share one."""
        return None

    def run(self, after_sync: Callable[[Scheduler], None] = lambda _: None) -> SimulatedRun:
        """Run until the sample budget is used, no workers remain, or all have diverged."""
        cluster = self.cluster
        record = cluster.record
        try:
            while not cluster.is_over:
                self._advance()
                after_sync(self)
        except DivergedError as error:
            record.ended = "diverged"
            record.notes.append(str(error))
        if not cluster.members:
            record.ended = "nobody left"
        self._evaluate(force=True)
        record.take_payload(self.exchange.traffic)
        record.virtual_seconds = max(record.virtual_seconds, cluster.now)
        for name in LINKS:
            record.counted_bytes[name] = cluster.links.counted_bytes[name]
            record.messages[name] = cluster.links.messages[name]
        record.formula_bytes = cluster.links.formula_bytes
        for name in ("drawn", "used", "discarded", "pending"):
            setattr(record, name, getattr(cluster.leases, name))
        return record

    def _evaluate(self, *, force: bool = False) -> None:
        """Evaluate the output models if that is due or forced, but once per count of samples."""
        cluster = self.cluster
        record = cluster.record
        samples = cluster.leases.used
        last = record.evaluations[-1].samples if record.evaluations else -1
        is_due = force or samples >= self._next_evaluation
        if not cluster.members or samples == last or not is_due:
            return
        every = cluster.setup.evaluation_samples
        self._next_evaluation = (samples // every + 1) * every
        x, leader, now = self._get_output()
        evaluation = SimulatedEvaluation(
            samples=samples,
            virtual_seconds=now,
            bytes=sum(cluster.links.counted_bytes.values()),
            steps=record.steps,
            scores=cluster.judge.score_outputs(x, leader, self.get_center(), cluster.probe),
        )
        record.add_evaluation(evaluation)

    def _renew_exchange(self) -> None:
        old = self.exchange
        self.cluster.record.take_payload(old.traffic)
        self.exchange = self.cluster.exchange()
        self.exchange.adopt(old)

    def _send(self, source: int, target: int, size: int) -> list[TransferRecord]:
        """Record a message that the rule does not send itself, and take the pending transfers."""
        self.exchange.traffic.add(TransferRecord(kind="send", workers=(source, target), size=size))
        return self.exchange.traffic.take()


_BATCH = 1024
_STATISTICS_BATCH = 64


class ReplicaEvaluator:
    """Computes losses and metrics for flat parameter vectors."""

    def __init__(self, setup: SimulationConfig, stack: ReplicaStack) -> None:
        self._setup = setup
        self._workload = setup.workload
        self._stack = stack
        self._model = setup.workload.build(0).eval()

    def metrics(
        self, vector: Tensor, buffers: Mapping[str, Tensor], split: str
    ) -> dict[str, float]:
        """Return the mean of each metric over ``split``."""
        if not self._workload.has_tensor_metrics:
            # Many whole-set metrics reject the outputs of a diverged model.
            if not bool(torch.isfinite(vector).all()):
                return dict.fromkeys(self._workload.metrics, math.nan)
            return self._workload.evaluate(self._load(vector, buffers), split)
        return self._average(self._workload.metrics, vector, buffers, *self._workload.split(split))

    def loss(
        self, vector: Tensor, buffers: Mapping[str, Tensor], samples: Indices | None = None
    ) -> float:
        """Return the mean loss on the given training samples, or on the validation set if None."""
        split = "val" if samples is None else "train"
        if not self._workload.is_stackable:
            return self._workload.mean_loss(self._load(vector, buffers), split, samples)
        x, y = self._workload.split(split)
        if samples is not None:
            rows = torch.from_numpy(samples)
            x, y = x.index_select(0, rows), y.index_select(0, rows)
        return self._average({"loss": self._workload.loss}, vector, buffers, x, y)["loss"]

    def recomputed(
        self, vector: Tensor, buffers: Mapping[str, Tensor], samples: Indices
    ) -> dict[str, Tensor]:
        """Return the buffers with BatchNorm statistics recomputed on training samples."""
        model, workload = self._load(vector, buffers), self._workload
        batches = workload.batches("train", samples, size=_STATISTICS_BATCH)
        return {**buffers, **recompute_statistics(model, batches, workload.predict)}

    def _load(self, vector: Tensor, buffers: Mapping[str, Tensor]) -> nn.Module:
        return load_weights(self._model, self._stack.named(vector, buffers))

    def losses(self, vectors: Tensor, samples: Sequence[Indices | None]) -> list[float]:
        """Return the loss of each row of ``vectors``, using that row's samples and buffers."""
        return [
            self.loss(vector, self._stack.row_buffers(row), chosen)
            for row, (vector, chosen) in enumerate(zip(vectors, samples, strict=True))
        ]

    @torch.no_grad()
    def _average(
        self,
        functions: Mapping[str, Any],
        vector: Tensor,
        buffers: Mapping[str, Tensor],
        x: Tensor,
        y: Tensor,
    ) -> dict[str, float]:
        """Return the means of per-sample functions of the model's outputs."""
        weights = dict(self._stack.named(vector, buffers))
        sums = dict.fromkeys(functions, 0.0)
        for part, wanted in zip(x.split(_BATCH), y.split(_BATCH), strict=True):
            output = functional_call(self._model, weights, (part,))
            for name, function in functions.items():
                sums[name] += float(function(output, wanted).double().sum())
        return {name: total / len(x) for name, total in sums.items()}

    def score_outputs(
        self, x: Tensor, leader: int | None, center: Tensor | None, probe: Indices
    ) -> dict[str, dict[str, float]]:
        """Evaluate the configured output models: leader, mean, near_best, best and center.

        Returns:
            ``{model: {metric: value}}`` for weights ``[p, d]``, a leader row and a center ``[1, d]``.
        """
        setup = self._setup

        def score(vector: Tensor, rows: list[int]) -> dict[str, float]:
            # Floating-point buffers are averaged over the rows. Integer ones come from the first.
            buffers = {
                name: stacked[rows].mean(0) if stacked.is_floating_point() else stacked[rows][0]
                for name, stacked in self._stack.buffers.items()
            }
            if buffers and setup.rule.statistics_policy == "recompute":
                buffers = self.recomputed(vector, buffers, probe)
            return self.metrics(vector, buffers, setup.split)

        def score_mean(rows: list[int]) -> dict[str, float]:
            return score(x[rows].double().mean(0).to(x.dtype), rows)

        everyone = list(range(len(x)))
        result: dict[str, dict[str, float]] = {}
        if "leader" in setup.models and leader is not None:
            result["leader"] = score(x[leader], [leader])
        if "mean" in setup.models:
            result["mean"] = score_mean(
                [row for row in everyone if x[row].isfinite().all()] or everyone
            )
        if "near_best" in setup.models:
            losses = self.losses(x, [probe] * len(x))
            limit = min(filter(math.isfinite, losses), default=-math.inf) + setup.margin
            result["near_best"] = score_mean(
                [row for row in everyone if losses[row] <= limit] or everyone
            )
        if "best" in setup.models:
            each = [score(x[row], [row]) for row in everyone]
            key = setup.target[0] if setup.target else next(iter(each[0]))
            sign = -1 if getattr(self._workload.metrics[key], "larger_is_better", False) else 1
            finite = [scores for scores in each if math.isfinite(scores[key])]
            result["best"] = min(finite, key=lambda scores: sign * scores[key], default=each[0])
        if "center" in setup.models and center is not None:
            result["center"] = score(center[0], everyone)
        return result


_COMMIT_STEPS = 64
"""Steps between sample commits for a rule without rounds."""

_MAX_STEPS = 1_000_000


@dataclass(frozen=True, kw_only=True)
class RuleForecast:
    """What a rule will do until its next round.

    Attributes:
        steps: Steps until the round.
        passive_steps: How many leading steps the rule only observes.
        reduces: The next step exchanges gradients. ``steps`` is then 1.
        moves_before: ``before_step`` changes the weights.
        updates_state: ``rest`` changes the state.
    """

    steps: int
    passive_steps: int
    reduces: bool = False
    moves_before: bool = False
    updates_state: bool = False


def forecast_rule(
    rule: SyncRule[Any], state: Counters, x: Tensor, exchange: Stacked
) -> RuleForecast:
    """Dry-run the rule until its next round, without side effects."""
    if _reduces_next_step(rule, state, x, exchange):
        return RuleForecast(steps=1, passive_steps=0, reduces=True)
    passive_steps, moves_before, updates_state = 0, False, False
    for step in range(1, _MAX_STEPS + 1):
        prepared = rule.before_step(state, x)
        is_passive = prepared[0] is x and prepared[1] is state
        moves_before = moves_before or prepared[0] is not x
        state = rule.observe(state, Signals())
        is_due = rule.is_due(state) if rule.period is not None else step >= _COMMIT_STEPS
        if not is_due and not updates_state and not moves_before:
            rested = rule.rest(state, x, exchange)
            is_passive = is_passive and rested.x is x
            updates_state = rested.state is not state
        if is_passive and not updates_state and passive_steps == step - 1:
            passive_steps = step
        if is_due:
            return RuleForecast(
                steps=step,
                passive_steps=passive_steps,
                moves_before=moves_before,
                updates_state=updates_state,
            )
    raise UsageError(
        f"Sync rule {rule.name} has no round within {_MAX_STEPS} steps. Lower sync_every."
    )


def _reduces_next_step(rule: SyncRule[Any], state: Counters, x: Tensor, exchange: Stacked) -> bool:
    """Return whether the rule exchanges gradients in the next step."""
    if not rule.reduces_gradients:
        return False
    if rule.period is None:
        return True
    # A periodic rule may reduce gradients during warmup. Afterwards it returns its input.
    aside = Stacked(exchange.workers)
    return rule.reduce_gradients(state, x, aside, Signals())[0] is not x
