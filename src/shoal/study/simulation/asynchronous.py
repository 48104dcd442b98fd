"""Simulate background rounds, in which workers never wait for each other.

Steps are computed lazily. A worker's steps between two sync points do not depend on other workers,
so when one worker's steps are needed, all pending steps are computed in one batch.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from shoal.errors import DivergedError
from shoal.study.simulation.clock import EventQueue, Floats
from shoal.study.simulation.cluster import SimulatedCluster, SimulatedWorker
from shoal.study.simulation.collectives import cost_messages, cost_transfer, schedule_transfers
from shoal.study.simulation.config import ClusterEvent
from shoal.study.simulation.record import SimulatedRun
from shoal.study.simulation.training import WorkerSteps
from shoal.study.simulation.triggers import forecast_rule
from shoal.sync.asynchronous import AsyncExchange, check_supports_async, sync_with_server
from shoal.sync.base import Outcome, Signals, SyncRule
from shoal.sync.conflicts import check_features, list_features
from shoal.sync.policies import apply_policies, merge_momentum
from shoal.sync.states import remap_rows
from shoal.sync.traffic import SCORE_BYTES, TransferRecord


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


class AsyncScheduler(ABC):
    """Event loop that handles each worker's sync points in order of virtual time."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster, self.rule = cluster, cluster.setup.rule
        self.exchange = cluster.exchange()
        whole = self.rule.init(cluster.x, self.exchange, cluster.stack.shapes)
        self._renew_exchange(count=False)
        self.states: dict[int, Any] = {
            member.number: remap_rows(whole, [row]) for row, member in enumerate(cluster.members)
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

    def _leader(self) -> int | None:
        """Return the leader's row, if there is a leader."""
        return None

    def _center(self) -> Tensor | None:
        return None

    def run(self) -> SimulatedRun:
        """Run until the sample budget is used, no workers remain, or all have diverged."""
        cluster = self.cluster
        for member in cluster.members:
            self._schedule_next(member)
        try:
            while cluster.members and not cluster.is_over:
                self.time, (number, scheduled) = self._queue.take()
                row = cluster.rank(number)
                if row is not None and self.scheduled[number] is scheduled:
                    self._arrive(row, scheduled)
        except DivergedError as error:
            cluster.record.ended = "diverged"
            cluster.record.notes.append(str(error))
        if not cluster.members:
            cluster.record.ended = "nobody left"
        self._evaluate(force=True)
        self.cluster.record.take_payload(self.exchange.traffic)
        return cluster.finalize()

    def _schedule(self, member: SimulatedWorker, steps: int, passive_steps: int) -> None:
        """Draw a worker's samples and queue the end of its steps."""
        row = self.cluster.rank(member.number)
        assert row is not None, "the worker must be a member"
        ends = member.clock.ends(member.ready, first=member.done, steps=steps)
        work = self.cluster.draw_steps(row, steps)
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
        self._compute(member.number)
        cluster.record_steps(row, scheduled.work.steps, float(scheduled.ends[-1]))
        self._sync(row)
        if not self._apply_events(member):
            self._schedule_next(member)
        self._evaluate()

    def _compute(self, number: int) -> None:
        """Compute a worker's steps, batched with the pending steps of the others."""
        cluster = self.cluster
        if not self.scheduled[number].is_computed:
            pending = [
                (row, self.scheduled[m.number])
                for row, m in enumerate(cluster.members)
                if m.number in self.scheduled and not self.scheduled[m.number].is_computed
            ]
            parts = [
                replace(scheduled.work.part(0, scheduled.passive_steps), row=row)
                for row, scheduled in pending
            ]
            losses = cluster.training.advance([part for part in parts if part.steps])
            for part, (_, scheduled) in zip(parts, pending, strict=True):
                scheduled.is_computed = True
                if part.steps:
                    self._observe(part, losses[part.row])
        scheduled, row = self.scheduled[number], cluster.rank(number)
        assert row is not None, "the worker must be a member"
        for step in range(scheduled.passive_steps, scheduled.work.steps):
            one = replace(scheduled.work.part(step, step + 1), row=row)
            self._run_hooked_step(one, is_last=step + 1 == scheduled.work.steps)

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
            outcome = rule.rest(self.states[number], own_row, self.exchange.only(work.row))
            if outcome.x is not own_row:
                own_row.copy_(outcome.x)
            self.states[number] = outcome.state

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
        row = cluster.rank(donor.number)
        assert row is not None
        self._flush_pending(skip=donor.number)
        new = cluster.add(event, row, donor.ready)
        self._renew_exchange()
        for index in new:
            member = cluster.members[index]
            hops = (donor.number, member.number)
            transfer = TransferRecord(kind="send", workers=hops, size=cluster.stack.snapshot_bytes)
            self.exchange.traffic.add(transfer)
            ready = dict.fromkeys(hops, donor.ready)
            timing = schedule_transfers(cluster.links, self.exchange.traffic.take(), ready)
            cluster.record.formula_bytes += timing.formula_bytes
            member.record.exchanging += timing.exchanging[member.number]
            member.ready = timing.ends[member.number]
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
        for member in self.cluster.members:
            scheduled = self.scheduled.get(member.number)
            if member.number != skip and scheduled is not None and not scheduled.is_computed:
                row = self.cluster.rank(member.number)
                assert row is not None
                part = replace(scheduled.work.part(0, scheduled.passive_steps), row=row)
                scheduled.is_computed = True
                if part.steps:
                    self._observe(part, self.cluster.training.advance([part])[row])

    def _renew_exchange(self, *, count: bool = True) -> None:
        old = self.exchange
        if count:
            self.cluster.record.take_payload(self.exchange.traffic)
        self.exchange = self.cluster.exchange()
        self.exchange.adopt(old)

    def _evaluate(self, *, force: bool = False) -> None:
        """Evaluate the weights that workers last published."""
        cluster = self.cluster
        if cluster.members:
            x = torch.stack([self.published[member.number] for member in cluster.members])
            cluster.evaluate(
                x, leader=self._leader(), center=self._center(), force=force, now=self.time
            )

    def _wait_for_transfers(
        self, transfers: Sequence[TransferRecord], member: SimulatedWorker
    ) -> None:
        """Block a worker until its transfers finish."""
        timing = schedule_transfers(
            self.cluster.links,
            transfers,
            {member.number: member.ready},
            broadcast=self.cluster.setup.broadcast,
        )
        member.record.waiting += timing.waiting[member.number]
        member.record.exchanging += timing.exchanging[member.number]
        member.ready = timing.ends[member.number]
        self.cluster.record.formula_bytes += timing.formula_bytes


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
        score: float | None = None,
    ) -> None:
        super().__init__(rank, members, group_of)
        self.snapshots, self.score = snapshots, score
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


@dataclass(frozen=True, kw_only=True)
class SimulatedFetch:
    """Snapshots in transit, with the view and signals of the round that requested them."""

    view: SimulatedSnapshotExchange
    sources: tuple[int, ...]
    arrival: float
    signals: Signals


def check_background(rule: SyncRule[Any]) -> None:
    """Raise ``UsageError`` if the rule cannot be simulated with background rounds."""
    check_supports_async(rule)
    if rule.capabilities.follows_leader:
        check_features(list_features(rule, "background"), f"{type(rule).__name__}: ")


class AsyncLeaderScheduler(AsyncScheduler):
    """Background rounds of a rule that follows a leader.

    Every ``sync_every`` steps, a worker publishes its weights and score and starts fetching the
    best snapshot. It keeps training and applies the pull between two steps once the snapshot
    arrives. If the previous fetch is still running, the round only publishes.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        check_background(cluster.setup.rule)
        super().__init__(cluster)
        self.snapshots: dict[int, SimulatedSnapshot] = {}
        self._fetches: dict[int, SimulatedFetch] = {}
        self._next_round: dict[int, int] = {}

    def _leader(self) -> int | None:
        """Return the row with the best published score, or 0 if there is none."""
        known = {
            n: snapshot.score
            for n, snapshot in self.snapshots.items()
            if snapshot.score == snapshot.score
        }
        if not known:
            return 0
        return self.cluster.rank(min(known, key=lambda number: (known[number], number)))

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
            own_row = self.cluster.x[row : row + 1]
            outcome = self.rule.rest(self.states[member.number], own_row, self.exchange.only(row))
            own_row.copy_(outcome.x)
            self.states[member.number] = outcome.state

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
        for source in dict.fromkeys(view.wanted):
            hop = TransferRecord(kind="send", workers=(source, member.number), size=size)
            self.exchange.traffic.add(hop)
            cost = cost_transfer(cluster.links.network, hop)
            begin = cluster.links.start(cost.ports, arrival, cost.seconds)
            cluster.links.count(cost.hops)
            cluster.record.formula_bytes += cost.formula_bytes
            arrival = begin + cost.seconds
        self.exchange.traffic.take()
        sources = tuple(dict.fromkeys(view.wanted))
        frozen = SimulatedSnapshotExchange(
            row, view.members, view.group_of, view.snapshots, view.score
        )
        self._fetches[member.number] = SimulatedFetch(
            view=frozen, sources=sources, arrival=arrival, signals=signals
        )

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
        others = [m.number for m in cluster.members if m is not member]
        for other in others:
            self.exchange.traffic.add(
                TransferRecord(kind="send", workers=(member.number, other), size=SCORE_BYTES)
            )
        self.exchange.traffic.take()
        cost = cost_messages(
            cluster.links.network, [(member.number, o, SCORE_BYTES) for o in others]
        )
        cluster.links.count(cost.hops)
        cluster.record.formula_bytes += cost.formula_bytes

    def _apply(self, row: int, fetch: SimulatedFetch) -> None:
        """Apply the pull that was chosen when the fetch started."""
        cluster, member = self.cluster, self.cluster.members[row]
        view = fetch.view  # uses the ranks from that round, even if membership has changed
        own_row = cluster.x[row : row + 1]
        signals = replace(fetch.signals, judge=self._make_scorer(row))
        outcome = self.rule.exchange_round(self.states[member.number], own_row, view, signals)
        self._apply_policies(row, outcome, view)
        own_row.copy_(outcome.x)
        self.states[member.number] = outcome.state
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
        here = {member.number for member in members}
        return SimulatedSnapshotExchange(
            row,
            [member.number for member in members],
            [member.group for member in members],
            {number: snapshot for number, snapshot in self.snapshots.items() if number in here},
        )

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

    def _center(self) -> Tensor | None:
        return self.exchange.server

    def _schedule_next(self, member: SimulatedWorker) -> None:
        row = self.cluster.rank(member.number)
        assert row is not None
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
        own_row.copy_(outcome.x)
        self.states[member.number] = outcome.state
        self.published[member.number] = own_row[0].clone()
        self._wait_for_transfers(self.exchange.traffic.take(), member)
        cluster.leases.commit_round([member.number])
        cluster.record.rounds += 1
        for event in outcome.events:
            cluster.record_event(event.kind, member.ready, step=event.step, **event.values)
