"""Simulate background rounds, in which workers never wait for each other.

Steps are computed lazily. A worker's steps between two sync points do not depend on other workers,
so when one worker's steps are needed, all pending steps are computed in one batch.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from shoal.papers.simulation.clock import EventQueue, Floats
from shoal.papers.simulation.cluster import (
    Scheduler,
    SimulatedCluster,
    SimulatedWorker,
    forecast_rule,
)
from shoal.papers.simulation.config import ClusterEvent
from shoal.papers.simulation.training import WorkerSteps
from shoal.study.network import cost_messages, schedule_transfers
from shoal.sync.asynchronous import AsyncExchange, sync_with_server
from shoal.sync.base import Outcome, Signals
from shoal.sync.policies import apply_policies, merge_momentum
from shoal.sync.states import remap_rows
from shoal.sync.traffic import SCORE_BYTES


@dataclass(kw_only=True)
class ScheduledSteps:
    """A worker's steps until its next sync point.

    Attributes:
        passive_steps: How many leading steps the rule only observes.
        first: The worker's step count at the start.
        ends: The virtual end time of each step.
        is_computed: Whether the leading steps have been computed.
    """

    work: WorkerSteps
    passive_steps: int
    first: int
    start: float
    ends: Floats
    is_computed: bool = False

    def done_by(self, time: float) -> int:
        """Return the worker's total step count at ``time``."""
        return self.first + int((self.ends <= time).sum())


class AsyncScheduler(Scheduler):
    """Event loop that handles each worker's sync points in order of virtual time."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        super().__init__(cluster)
        self.states: dict[int, Any] = {
            member.number: remap_rows(self.state, [row])
            for row, member in enumerate(cluster.members)
        }
        self.signals: dict[int, Signals] = {}
        self.scheduled: dict[int, ScheduledSteps] = {}
        self.published: dict[int, Tensor] = {
            member.number: cluster.x[row].clone() for row, member in enumerate(cluster.members)
        }
        self._queue: EventQueue[tuple[int, ScheduledSteps]] = EventQueue()
        self.time = 0.0

    @abstractmethod
    def _schedule_next(self, member: SimulatedWorker) -> None:
        """Schedule a worker's steps until its next sync point."""

    @abstractmethod
    def _sync(self, row: int) -> None:
        """Run the rule for a worker that has reached its sync point."""

    def _advance(self) -> None:
        if not self.scheduled:  # Nothing has started yet.
            for member in self.cluster.members:
                self._schedule_next(member)
        self.time, (number, scheduled) = self._queue.take()
        row = self.cluster.rank(number)
        if row is not None and self.scheduled[number] is scheduled:
            self._arrive(row, scheduled)

    def _schedule(self, member: SimulatedWorker, steps: int, passive_steps: int) -> None:
        """Draw a worker's samples and queue the end of its steps."""
        ends = member.clock.ends(member.ready, first=member.done, steps=steps)
        work = self.cluster.draw_steps(self.cluster.members.index(member), steps)
        scheduled = ScheduledSteps(
            work=work, passive_steps=passive_steps, first=member.done, start=member.ready, ends=ends
        )
        self.scheduled[member.number] = scheduled
        self._queue.put(min(float(ends[-1]), member.kill_time), (member.number, scheduled))

    def _arrive(self, row: int, scheduled: ScheduledSteps) -> None:
        cluster, member = self.cluster, self.cluster.members[row]
        if member.kill_time < float(scheduled.ends[-1]):
            lived = scheduled.done_by(member.kill_time) - scheduled.first
            cluster.record_steps(row, lived, member.kill_time)
            self._remove(row, "killed")
            return
        self._compute(row, scheduled)
        cluster.record_steps(row, scheduled.work.steps, float(scheduled.ends[-1]))
        self._sync(row)
        if not self._apply_events(member):
            self._schedule_next(member)
        self._evaluate()

    def _compute(self, row: int, scheduled: ScheduledSteps) -> None:
        """Compute a worker's steps, batched with the pending steps of the others."""
        if not scheduled.is_computed:
            self._compute_pending(range(self.cluster.count))
        for step in range(scheduled.passive_steps, scheduled.work.steps):
            one = replace(scheduled.work.part(step, step + 1), row=row)
            self._run_hooked_step(one, is_last=step + 1 == scheduled.work.steps)

    def _compute_pending(self, rows: Iterable[int]) -> None:
        """Compute, in one batch, the leading steps that are still pending for these rows."""
        parts: list[WorkerSteps] = []
        for row in rows:
            scheduled = self.scheduled.get(self.cluster.members[row].number)
            if scheduled is not None and not scheduled.is_computed:
                scheduled.is_computed = True
                if scheduled.passive_steps:
                    parts.append(replace(scheduled.work.part(0, scheduled.passive_steps), row=row))
        losses = self.cluster.training.advance(parts)
        for part in parts:
            self._observe(part, losses[part.row])

    def _observe(self, work: WorkerSteps, losses: Floats) -> None:
        cluster, number = self.cluster, self.cluster.members[work.row].number
        reported = torch.from_numpy(cluster.reported(work.row, losses, work.first))
        state, rates = self.states[number], work.lr.tolist()
        for loss, lr in zip(reported.split(1), rates, strict=True):
            self.signals[number] = Signals(lr=lr, losses=loss)
            state = self.rule.observe(state, self.signals[number])
        self.states[number] = state

    def _run_hooked_step(self, work: WorkerSteps, *, is_last: bool) -> None:
        """Run one step with the rule's before and after hooks."""
        cluster, rule, number = self.cluster, self.rule, self.cluster.members[work.row].number
        own_row = cluster.x[work.row : work.row + 1]
        moved, self.states[number] = rule.before_step(self.states[number], own_row)
        if moved is not own_row:
            own_row.copy_(moved)
        losses = cluster.training.advance([work])
        self._observe(work, losses[work.row])
        if not is_last:
            self._rest(work.row)

    def _rest(self, row: int) -> None:
        """Run the rule's hook for a step that no round follows."""
        number = self.cluster.members[row].number
        own_row = self.cluster.x[row : row + 1]
        self._adopt(row, self.rule.rest(self.states[number], own_row, self.exchange.only(row)))

    def _adopt(self, row: int, outcome: Outcome[Any]) -> None:
        """Give a worker the weights and the state that its rule returned."""
        self.cluster.x[row : row + 1].copy_(outcome.x)
        self.states[self.cluster.members[row].number] = outcome.state

    def _apply_events(self, member: SimulatedWorker) -> bool:
        """Apply due membership events at a worker's sync point. Return whether it was removed."""
        cluster = self.cluster
        for event in cluster.due_events(self.time):
            if event.kind == "join":
                self._join(event, member)
                continue
            row = cluster.find_target(event)
            if row is None:
                continue
            if cluster.members[row] is not member:
                cluster.requeue(event)  # that worker leaves at its own sync point
                continue
            if event.kind == "kill":
                member.kill_time = member.ready
            self._remove(row, "left" if event.kind == "leave" else "killed")
            return True
        return False

    def _join(self, event: ClusterEvent, donor: SimulatedWorker) -> None:
        """Add workers that copy their state from ``donor``."""
        cluster = self.cluster
        self._flush_pending(skip=donor.number)
        new = cluster.add(event, cluster.members.index(donor), donor.ready)
        self._renew_exchange()
        for index in new:
            member = cluster.members[index]
            transfers = self._send(donor.number, member.number, cluster.stack.snapshot_bytes)
            timing = schedule_transfers(cluster.links, transfers, {member.number: donor.ready})
            # Time spent waiting for the link is not counted for a worker that has yet to start.
            member.block_for(replace(timing[member.number], waiting=0.0))
            self.states[member.number] = remap_rows(self.states[donor.number], [0], joined=[0])
            self.published[member.number] = cluster.x[index].clone()
            if donor.number in self.signals:
                self.signals[member.number] = self.signals[donor.number]
        for index in new:
            self._schedule_next(cluster.members[index])

    def _remove(self, row: int, how: str) -> None:
        number = self.cluster.members[row].number
        self._flush_pending(skip=number)
        for kept in (self.scheduled, self.states, self.signals, self.published):
            kept.pop(number, None)
        if self.cluster.remove([row], how):
            self._renew_exchange()

    def _flush_pending(self, *, skip: int) -> None:
        """Compute pending steps before rows are reordered."""
        for row, member in enumerate(self.cluster.members):
            if member.number != skip:
                self._compute_pending([row])

    def _find_leader(self) -> int | None:
        return None

    def _get_output(self) -> tuple[Tensor, int | None, float]:
        """The weights to evaluate are those that the workers last published."""
        published = [self.published[member.number] for member in self.cluster.members]
        return torch.stack(published), self._find_leader(), self.time


@dataclass(frozen=True, kw_only=True, eq=False)
class SimulatedSnapshot:
    """A worker's published weights ``[1, d]``, buffers and reported score, after ``done`` steps.

    ``momentum`` holds its optimizer's slots, if followers interpolate theirs.
    """

    weights: Tensor
    buffers: Mapping[str, Tensor]
    score: float
    time: float
    done: int
    momentum: Mapping[str, Tensor] = field(default_factory=dict[str, Tensor])


class SimulatedSnapshotExchange(AsyncExchange):
    """An ``Exchange`` for one worker, backed by the snapshots that existed at its round."""

    def __init__(
        self,
        rank: int,
        members: Sequence[int],
        group_of: Sequence[int],
        snapshots: Mapping[int, SimulatedSnapshot],
    ) -> None:
        super().__init__(rank, members, group_of)
        self.snapshots = snapshots
        self.score: float | None = None
        self.wanted: list[int] = []
        self.slot = ""
        """The optimizer slot that ``from_workers`` returns instead of the weights, if any."""

    def scores(self, own: Sequence[float]) -> list[float]:
        """Return each worker's latest score, or NaN if it has not published."""
        if self.score is None:
            self.score = own[0]
        known = {number: snapshot.score for number, snapshot in self.snapshots.items()}
        known[self.members[self.ranks[0]]] = self.score
        return [known.get(number, float("nan")) for number in self.members]

    def from_workers(self, x: Tensor, sources: Sequence[int]) -> Tensor:
        """Return the source's snapshot and record that it must be fetched."""
        source = sources[self.ranks[0]]
        if source == self.ranks[0]:
            return x
        number = self.members[source]
        if self.slot:
            return self.snapshots[number].momentum[self.slot].reshape(x.shape)
        self.wanted.append(number)
        return self.snapshots[number].weights


class SimulatedFetch(NamedTuple):
    """Snapshots in transit, with the view and signals of the round that requested them."""

    view: SimulatedSnapshotExchange
    sources: tuple[int, ...]
    arrival: float
    signals: Signals


class AsyncLeaderScheduler(AsyncScheduler):
    """Background rounds of a rule that follows a leader.

    Every ``sync_every`` steps, a worker publishes its weights and score and starts fetching the
    best snapshot. It keeps training and applies the pull between two steps once the snapshot
    arrives. If the previous fetch is still running, the round only publishes.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        super().__init__(cluster)
        self.snapshots: dict[int, SimulatedSnapshot] = {}
        self._fetches: dict[int, SimulatedFetch] = {}
        self._next_round: dict[int, int] = {}

    def _find_leader(self) -> int | None:
        """The leader has the best published score. Without any, it is the first worker."""
        known = [(s.score, n) for n, s in self.snapshots.items() if not math.isnan(s.score)]
        return self.cluster.rank(min(known)[1]) if known else 0

    def _schedule_next(self, member: SimulatedWorker) -> None:
        """Schedule steps until the next round or until a fetch completes."""
        period = self.rule.period or 1
        due = self._next_round.setdefault(member.number, member.done + period)
        steps = due - member.done
        fetch = self._fetches.get(member.number)
        if fetch is not None:
            ends = member.clock.ends(member.ready, first=member.done, steps=steps)
            steps = min(steps, int((ends < fetch.arrival).sum()) + 1)
        self._schedule(member, steps, 0 if self.rule.capabilities.anchored else steps)

    def _sync(self, row: int) -> None:
        member = self.cluster.members[row]
        fetch = self._fetches.get(member.number)
        if fetch is not None and fetch.arrival <= member.ready:
            del self._fetches[member.number]
            self._apply(row, fetch)
        if member.done == self._next_round[member.number]:
            self._next_round[member.number] += self.rule.period or 1
            self._round(row)
        elif self.rule.capabilities.anchored:
            self._rest(row)

    def _round(self, row: int) -> None:
        """Publish a snapshot and start fetching the best one."""
        cluster, member = self.cluster, self.cluster.members[row]
        cluster.leases.commit_round([member.number])
        signals = self._signals(row)
        own_row = cluster.x[row : row + 1]
        weights = own_row.clone()
        view = self._view(row)
        outcome = self.rule.exchange_round(self.states[member.number], own_row, view, signals)
        score = float("nan") if view.score is None else view.score
        self.published[member.number] = weights[0]
        if (origin := getattr(self.states[member.number], "origin", None)) is not None:
            weights = origin + (weights - origin).to(torch.bfloat16).to(weights.dtype)
        self.snapshots[member.number] = SimulatedSnapshot(
            weights=weights,
            buffers={name: rows[row].clone() for name, rows in cluster.stack.buffers.items()},
            score=score,
            time=member.ready,
            done=member.done,
            momentum={name: slot[row : row + 1].clone() for name, slot in self._sent_slots.items()},
        )
        self._send_scores(member)
        cluster.record.rounds += 1
        for event in outcome.events:
            if event.kind in ("round", "lock_in"):
                cluster.record_event(
                    event.kind, member.ready, **{**event.values, "by": member.number}
                )
        if not view.wanted:
            self.states[member.number] = outcome.state
        elif member.number in self._fetches:
            cluster.record.late_pulls += 1
        else:
            self._fetch(row, view, signals)

    def _fetch(self, row: int, view: SimulatedSnapshotExchange, signals: Signals) -> None:
        """Start snapshot transfers without blocking the worker."""
        cluster, member = self.cluster, self.cluster.members[row]
        size = self._snapshot_bytes()
        arrival = member.ready
        sources = tuple(dict.fromkeys(view.wanted))
        for source in sources:
            self._send(source, member.number, size)
            cost = cost_messages(cluster.links.network, [(source, member.number, size)])
            arrival = cluster.links.carry(cost, arrival) + cost.seconds
        signals = replace(signals, judge=None)  # It depends on the row, which may change.
        self._fetches[member.number] = SimulatedFetch(view, sources, arrival, signals)

    @property
    def _sent_slots(self) -> Mapping[str, Tensor]:
        return self.cluster.stack.slots if self.rule.momentum_policy == "interpolate" else {}

    def _snapshot_bytes(self) -> int:
        stack = self.cluster.stack
        item = 2 if self.cluster.setup.wire == "bf16" else stack.parameters.element_size()
        slots = [slot for name, slot in self._sent_slots.items() if not name.endswith("step")]
        size = (stack.layout.numel + sum(slot[0].numel() for slot in slots)) * item
        if self.rule.statistics_policy == "leader":
            size += sum(b[0].numel() * b.element_size() for b in stack.buffers.values())
        return size

    def _send_scores(self, member: SimulatedWorker) -> None:
        """Count a score message to each peer. Over all workers this equals one all-gather."""
        cluster = self.cluster
        sent = [(member.number, m.number, SCORE_BYTES) for m in cluster.members if m is not member]
        for message in sent:
            self._send(*message)
        cluster.links.count(cost_messages(cluster.links.network, sent))

    def _apply(self, row: int, fetch: SimulatedFetch) -> None:
        """Apply the pull that was chosen when the fetch started."""
        cluster, member = self.cluster, self.cluster.members[row]
        view = fetch.view  # uses the ranks from that round, even if membership has changed
        own_row = cluster.x[row : row + 1]
        signals = replace(fetch.signals, judge=self._make_scorer(row))
        outcome = self.rule.exchange_round(self.states[member.number], own_row, view, signals)
        self._apply_policies(row, outcome, view)
        self._adopt(row, outcome)
        for source in fetch.sources:
            snapshot = view.snapshots[source]
            cluster.record.snapshot_ages.append(member.ready - snapshot.time)
            if source in self.scheduled:
                now = self.scheduled[source].done_by(member.ready)
                cluster.record.snapshot_lags.append(max(0, now - snapshot.done))
        for event in outcome.events:
            if event.kind in ("replaced", "refused"):
                cluster.record_event(event.kind, member.ready, step=event.step, **event.values)

    def _apply_policies(
        self, row: int, outcome: Outcome[Any], view: SimulatedSnapshotExchange
    ) -> None:
        """Apply the momentum and statistics policies after a pull."""
        stack = self.cluster.stack
        policy, statistics = self.rule.momentum_policy, self.rule.statistics_policy
        for pull in outcome.pulls:
            for name, slot in stack.slots.items():
                view.slot = name
                own = {name: slot[row : row + 1]}
                slot[row : row + 1] = merge_momentum(policy, own, pull, view)[name]
            if pull.rows and (statistics == "leader" or pull.replaced):
                source = view.members[pull.sources[view.ranks[0]]]
                for name, value in view.snapshots[source].buffers.items():
                    stack.buffers[name][row] = value

    def _view(self, row: int) -> SimulatedSnapshotExchange:
        members = self.cluster.members
        numbers = [member.number for member in members]
        groups = [member.group for member in members]
        return SimulatedSnapshotExchange(row, numbers, groups, dict(self.snapshots))

    def _signals(self, row: int) -> Signals:
        cluster, number = self.cluster, self.cluster.members[row].number
        return replace(
            self.signals[number],
            scores=cluster.scores(self.rule.capabilities.score, row),
            judge=self._make_scorer(row),
        )

    def _make_scorer(self, row: int) -> Any:
        cluster, member = self.cluster, self.cluster.members[row]

        def judge(x: Tensor) -> list[float]:
            buffers = cluster.stack.row_buffers(row)
            return [cluster.judge.loss(vector, buffers, member.recent) for vector in x]

        return judge

    def _remove(self, row: int, how: str) -> None:
        """Also drop the worker's snapshot and any unfinished fetches of it."""
        number, time = self.cluster.members[row].number, self.time
        self.snapshots.pop(number, None)
        self._fetches.pop(number, None)
        self._next_round.pop(number, None)
        for other, fetch in list(self._fetches.items()):
            if number in fetch.sources and fetch.arrival > time:
                del self._fetches[other]
                self.cluster.record_event("lost_pull", time, worker=other, source=number)
        super()._remove(row, how)


class ParameterServerScheduler(AsyncScheduler):
    """Asynchronous EASGD, EAMSGD or Downpour.

    Each worker pulls from and pushes to the server. Workers queue for the server's two ports.
    """

    def get_center(self) -> Tensor | None:
        return self.exchange.server

    def _schedule_next(self, member: SimulatedWorker) -> None:
        row = self.cluster.members.index(member)
        forecast = forecast_rule(
            self.rule, self.states[member.number], self.cluster.x[row : row + 1], self.exchange
        )
        self._schedule(member, forecast.steps, forecast.passive_steps)

    def _sync(self, row: int) -> None:
        cluster, member = self.cluster, self.cluster.members[row]
        own_row, alone = cluster.x[row : row + 1], self.exchange.only(row)
        outcome = sync_with_server(
            self.rule, self.states[member.number], own_row, alone, self.signals[member.number]
        )
        if outcome.pulls:
            auxiliary = cluster.stack.get_auxiliary(1, {}, first=row)
            cluster.stack.set_auxiliary(
                apply_policies(self.rule, outcome, auxiliary, alone), 1, first=row
            )
        self._adopt(row, outcome)
        self.published[member.number] = own_row[0].clone()
        transfers = self.exchange.traffic.take()
        ready = {member.number: member.ready}
        timing = schedule_transfers(
            cluster.links, transfers, ready, broadcast=cluster.setup.broadcast
        )
        member.block_for(timing[member.number])
        cluster.leases.commit_round([member.number])
        cluster.record.rounds += 1
        for event in outcome.events:
            cluster.record_event(event.kind, member.ready, step=event.step, **event.values)
