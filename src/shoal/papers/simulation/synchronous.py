"""Simulate synchronous rounds under the fixed or total-count trigger.

Under ``fixed``, the round starts when every worker has taken ``sync_every`` steps. Under
``total-count``, steps are summed over workers. When the sum reaches its target, each worker
finishes its current step, so no worker waits longer than one step.

Source: Teng et al. 2019, Algorithm 1: p workers sync whenever p times the period divides the total
step count.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from shoal.errors import UsageError
from shoal.papers.simulation.clock import Floats, WorkerClock
from shoal.papers.simulation.cluster import RuleForecast, Scheduler, SimulatedCluster, forecast_rule
from shoal.papers.simulation.config import ClusterEvent
from shoal.papers.simulation.training import WorkerSteps
from shoal.study.network import TransferTiming, schedule_transfers
from shoal.sync.base import Outcome, Signals
from shoal.sync.conflicts import Feature, check_features
from shoal.sync.policies import AuxiliaryState, apply_policies
from shoal.sync.stacked import Stacked
from shoal.sync.states import remap_rows
from shoal.sync.traffic import TransferRecord


class SynchronousScheduler(Scheduler):
    """Alternates local training with a round among all workers."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        super().__init__(cluster)
        self._messages_arrive_at = 0.0
        self._periods = PeriodPlanner(cluster)
        self._last: Tensor | None = None
        self._slow: Mapping[str, Tensor] = {}
        self._counts: Tensor | None = None
        self.leader = cluster.members[0].number

    def get_center(self) -> Tensor | None:
        return self.exchange.server if self.exchange.has_server else self.rule.center(self.state)

    def _get_output(self) -> tuple[Tensor, int | None, float]:
        return self.cluster.x, self.cluster.rank(self.leader), self.cluster.now

    def _advance(self) -> None:
        self._apply_events()
        if self.cluster.members:
            self._period()

    def _period(self) -> None:
        cluster = self.cluster
        forecast = forecast_rule(self.rule, self.state, cluster.x, self.exchange)
        period_results = self._periods.next(forecast)
        work: list[WorkerSteps] = []
        for row, member in enumerate(cluster.members):
            period_result = period_results[member.number]
            work.append(cluster.draw_steps(row, period_result.steps))
            cluster.record_steps(row, period_result.steps, period_result.stop)
        dead = [row for row, m in enumerate(cluster.members) if period_results[m.number].killed]
        if dead:
            failed_at = max(m.kill_time for m in cluster.members if period_results[m.number].killed)
            work = [one for row, one in enumerate(work) if row not in dead]
            self._remove(dead, "killed")
            if not cluster.members:
                return
            work = [replace(one, row=row) for row, one in enumerate(work)]
            self._wait_until(failed_at + cluster.setup.detection_seconds)
        self._train(work, forecast)
        self._exchange(forecast)
        cluster.leases.commit_round(member.number for member in cluster.members)
        self._evaluate()

    def _wait_until(self, time: float) -> None:
        """Block the survivors until a failure is detected, unless the rule never communicates."""
        if self.rule.period is None and not self.rule.reduces_gradients:
            return
        for member in self.cluster.members:
            member.wait_until(time)

    def _train(self, work: Sequence[WorkerSteps], forecast: RuleForecast) -> None:
        """Run a period's steps: in bulk while the rule only observes, then one at a time."""
        if forecast.reduces:
            self._reduce(work)
            return
        steps = max(one.steps for one in work)
        if self.cluster.setup.trigger == "total-count":
            # Workers end on different steps, so skip the rule's hook before the last step.
            passive_steps = steps if forecast.passive_steps >= forecast.steps - 1 else 0
        else:
            passive_steps = forecast.passive_steps
        if passive_steps:
            self._run_passive_steps([one.part(0, passive_steps) for one in work])
        for step in range(passive_steps, steps):
            self._run_hooked_step(work, step)

    def _run_passive_steps(self, work: Sequence[WorkerSteps]) -> None:
        """Run steps that the rule only observes."""
        reported = self._train_and_report(work, max(one.steps for one in work))
        made = np.arange(reported.shape[1]) < np.array([[one.steps] for one in work])
        counts = torch.from_numpy(made) * self.cluster.setup.local_batch
        for losses, samples in zip(reported.unbind(1), counts.unbind(1), strict=True):
            self._observe(losses, samples)

    def _train_and_report(self, work: Sequence[WorkerSteps], steps: int) -> Tensor:
        """Train, and return the reported losses ``[workers, steps]``, with 0 for steps not taken."""
        cluster = self.cluster
        busy = [one for one in work if one.steps]
        losses = cluster.training.advance(busy)
        reported = np.zeros((len(work), steps))
        for one in busy:
            reported[one.row, : one.steps] = cluster.reported(one.row, losses[one.row], one.first)
        return torch.from_numpy(reported)

    def _observe(self, losses: Tensor, counts: Tensor) -> None:
        self._last = losses
        self._counts = counts
        signals = Signals(lr=self.cluster.lr, losses=losses, counts=counts)
        self.state = self.rule.observe(self.state, signals)

    def _run_hooked_step(self, work: Sequence[WorkerSteps], step: int) -> None:
        """Run one step with the rule's hooks, skipping workers that have finished the period."""
        cluster, rule = self.cluster, self.rule
        parts = [one.part(step, step + 1) for one in work]
        if all(part.steps for part in parts):
            moved, self.state = rule.before_step(self.state, cluster.x)
            self._write(moved)
        counts = [part.steps * cluster.setup.local_batch for part in parts]
        losses = self._train_and_report(parts, 1)[:, 0]
        self._observe(losses, torch.tensor(counts, dtype=torch.float64))
        resting = [one.row for one in work if one.steps > step + 1]
        if len(resting) == cluster.count:
            self._rest()
        elif resting:
            x = cluster.x[resting]
            outcome = rule.rest(remap_rows(self.state, resting), x, self._exchange_of(resting))
            cluster.x[resting] = outcome.x

    def _reduce(self, work: Sequence[WorkerSteps]) -> None:
        """Run one step that exchanges gradients."""
        cluster, rule = self.cluster, self.rule
        x = cluster.x
        moved, self.state = rule.before_step(self.state, x)
        self._write(moved)
        gradients, losses = cluster.training.gradients(work)
        reported = [cluster.reported(one.row, losses[one.row], one.first)[0] for one in work]
        self._last = torch.tensor(reported, dtype=torch.float64)
        self._counts = None  # equal for all workers
        signals = Signals(lr=cluster.lr, losses=self._last, counts=self._counts)
        reduced, self.state = rule.reduce_gradients(self.state, gradients, self.exchange, signals)
        cluster.training.update(work, reduced)
        self.state = rule.observe(self.state, signals)
        if not (rule.period is not None and rule.is_due(self.state)):
            self._rest()

    def _rest(self) -> None:
        cluster = self.cluster
        outcome = self.rule.rest(self.state, cluster.x, self.exchange)
        if outcome.pulls:
            auxiliary = cluster.stack.get_auxiliary(cluster.count, self._slow)
            self._store_auxiliary(apply_policies(self.rule, outcome, auxiliary, self.exchange))
        self._write(outcome.x)
        self.state = outcome.state

    def _write(self, x: Tensor) -> None:
        own = self.cluster.x
        if x.data_ptr() != own.data_ptr() or x.shape != own.shape:
            own.copy_(x)

    def _exchange_of(self, rows: Sequence[int]) -> Stacked:
        """Create an ``Exchange`` over some rows, for hooks that send nothing."""
        members = self.cluster.members
        return Stacked(
            len(rows),
            group_of=[members[row].group for row in rows],
            members=[members[row].number for row in rows],
        )

    def _exchange(self, forecast: RuleForecast) -> None:
        """Run the round, retrying without any worker that is killed during it."""
        cluster = self.cluster
        outcome: Outcome[Any] | None = None
        auxiliary: AuxiliaryState | None = None
        while cluster.members:
            kept = self.exchange.traffic.transfers if forecast.reduces else []
            before = dict(self.exchange.traffic.payload_bytes)
            holds_round = self.rule.period is not None and (
                cluster.setup.trigger == "total-count" or self.rule.is_due(self.state)
            )
            if holds_round:
                outcome = self.rule.exchange_round(
                    self.state, cluster.x, self.exchange, self._signals()
                )
                present = cluster.stack.get_auxiliary(cluster.count, self._slow)
                auxiliary = apply_policies(self.rule, outcome, present, self.exchange)
            transfers = self.exchange.traffic.take()
            links = cluster.links.copy()
            timing = schedule_transfers(
                links, transfers, cluster.ready, broadcast=cluster.setup.broadcast
            )
            dying = [
                row for row, m in enumerate(cluster.members) if m.kill_time < timing[m.number].end
            ]
            if not dying:
                cluster.links = links
                self._commit(outcome, timing, auxiliary)
                return
            dead = {cluster.members[row].number for row in dying}
            blocks = any(_is_broken_by(one, dead) for one in transfers)
            failed_at = max(cluster.members[row].kill_time for row in dying)
            if blocks:
                cluster.links = links
                cluster.record.lost_rounds += 1
                cluster.record_event("lost_round", failed_at)
            else:
                self.exchange.traffic.payload_bytes.update(before)
            self._remove(dying, "killed")
            if blocks:
                self._wait_until(failed_at + cluster.setup.detection_seconds)
            if kept and cluster.members:
                # The gradients are already applied. Only their transfer is charged again.
                again = tuple(m.number for m in cluster.members)
                self.exchange.traffic.transfers = [replace(one, workers=again) for one in kept]

    def _commit(
        self,
        outcome: Outcome[Any] | None,
        timing: Mapping[int, TransferTiming],
        auxiliary: AuxiliaryState | None,
    ) -> None:
        cluster = self.cluster
        overlaps = self.rule.capabilities.overlaps
        ends = {number: one.end for number, one in timing.items()}
        if self._periods.delay:
            self._periods.arrivals = ends
        elif not overlaps:
            for member in cluster.members:
                member.block_for(timing[member.number])
        elif outcome is not None:
            # The round waits for the slowest worker, and for the messages of the round before.
            end = max(self._messages_arrive_at, *cluster.ready.values())
            self._messages_arrive_at = max(ends.values())
            for member in cluster.members:
                member.wait_until(end)
        if outcome is None:
            return
        self._write(outcome.x)
        self.state = outcome.state
        self._store_auxiliary(auxiliary)
        cluster.record.rounds += 1
        for event in outcome.events:
            cluster.record_event(event.kind, cluster.now, step=event.step, **event.values)
            if event.kind == "round" and isinstance(event.values.get("leader"), int):
                self.leader = int(str(event.values["leader"]))

    def _store_auxiliary(self, auxiliary: AuxiliaryState | None) -> None:
        """Store the momentum and statistics that the rule's policies produced."""
        if auxiliary is not None:
            self._slow = auxiliary.slow_momentum
            self.cluster.stack.set_auxiliary(auxiliary, self.cluster.count)

    def _signals(self) -> Signals:
        return Signals(
            lr=self.cluster.lr,
            losses=self._last,
            counts=self._counts,
            scores=self.cluster.scores(self.rule.capabilities.score),
            judge=self._score_on_recent,
        )

    def _score_on_recent(self, x: Tensor) -> list[float]:
        """Evaluate each row of ``x`` on that worker's recent samples."""
        return self.cluster.judge.losses(x, [member.recent for member in self.cluster.members])

    def _apply_events(self) -> None:
        cluster = self.cluster
        for event in cluster.due_events(cluster.now):
            if event.kind == "join":
                self._join(event)
                continue
            row = cluster.find_target(event)
            if row is not None:
                if event.kind == "kill":
                    cluster.members[row].kill_time = cluster.members[row].ready
                self._remove([row], "left" if event.kind == "leave" else "killed")
            if not cluster.members:
                return

    def _join(self, event: ClusterEvent) -> None:
        """Add workers that copy the leader's weights, optimizer state and buffers."""
        cluster = self.cluster
        donor = cluster.rank(self.leader) or 0
        source = cluster.members[donor].number
        old = cluster.count
        self._last = self._counts = None  # stale once the rows change
        rows = cluster.add(event, donor, cluster.now)
        size = cluster.stack.snapshot_bytes
        indices = [*range(old), *([donor] * len(rows))]
        self.state = remap_rows(self.state, indices, joined=rows)
        self._slow = {name: value[indices] for name, value in self._slow.items()}
        self._renew_exchange()
        for row in rows:
            transfers = self._send(source, cluster.members[row].number, size)
            timing = schedule_transfers(cluster.links, transfers, cluster.ready)
            for member in cluster.members:
                member.block_for(timing[member.number])

    def _remove(self, rows: Sequence[int], how: str) -> None:
        stay = self.cluster.remove(rows, how)
        if stay:
            self._slow = {name: value[stay] for name, value in self._slow.items()}
            self.state = remap_rows(self.state, stay)
            if self._last is not None:
                self._last = self._last[stay]
            if self._counts is not None:
                self._counts = self._counts[stay]
            self._renew_exchange()


def _is_broken_by(transfer: TransferRecord, dead: set[int]) -> bool:
    """Return whether a reduction lost a participant or a broadcast lost its source."""
    if transfer.kind in ("mean", "gather"):
        return not dead.isdisjoint(transfer.workers)
    return transfer.kind == "broadcast" and transfer.source in dead


class PeriodPlanner:
    """Decides how many steps each worker takes before the next round.

    Attributes:
        delay: Steps that workers take before they need a round's result.
        arrivals: When the last delayed result reaches each worker.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.delay: int = cluster.setup.rule.capabilities.delay
        self.arrivals: Mapping[int, float] = {}
        self._carried_over = 0

    def next(self, forecast: RuleForecast) -> Mapping[int, PeriodResult]:
        """Return each worker's steps until the next round, keyed by worker id."""
        cluster = self._cluster
        self._check(forecast)
        running = {
            m.number: PeriodStart(clock=m.clock, start=m.ready, done=m.done, kill_time=m.kill_time)
            for m in cluster.members
        }
        if self.arrivals:
            return self._plan_delayed(running, forecast.steps)
        if cluster.setup.trigger != "total-count" or forecast.reduces:
            return plan_fixed(running, forecast.steps)
        period = forecast.steps * cluster.count
        target = max(1, period - self._carried_over)
        result = plan_total_count(running, target)
        self._carried_over += sum(period_result.steps for period_result in result.values()) - period
        return result

    def _plan_delayed(
        self, running: Mapping[int, PeriodStart], steps: int
    ) -> Mapping[int, PeriodResult]:
        """Schedule a period in which workers wait for the previous round after ``delay`` steps."""
        arrivals, self.arrivals = self.arrivals, {}
        result = dict(plan_fixed(running, self.delay))
        for member in self._cluster.members:
            first = result[member.number]
            if first.killed:
                continue
            begin = max(first.stop, arrivals.get(member.number, 0.0))
            member.record.waiting += begin - first.stop
            member.record.computing -= begin - first.stop
            rest = replace(running[member.number], start=begin, done=member.done + self.delay)
            second = plan_fixed({member.number: rest}, steps - self.delay)[member.number]
            result[member.number] = replace(second, steps=self.delay + second.steps)
        return result

    def _check(self, forecast: RuleForecast) -> None:
        """Reject total-count for rules that need equal step counts."""
        setup = self._cluster.setup
        if setup.trigger != "total-count":
            return
        if forecast.reduces or forecast.moves_before or forecast.updates_state:
            check_features({Feature.LOCKSTEP_RULE, Feature.TOTAL_COUNT}, f"{setup.rule.name}: ")


_FIRST_GUESS_STEPS = 8


@dataclass(frozen=True, kw_only=True)
class PeriodStart:
    """A worker at time ``start`` with ``done`` steps completed, to be killed at time ``kill_time``."""

    clock: WorkerClock
    start: float
    done: int
    kill_time: float = math.inf


@dataclass(frozen=True, kw_only=True)
class PeriodResult:
    """The steps a worker completed in a period, and the time at which it stopped or was killed."""

    steps: int
    stop: float
    killed: bool = False


def plan_fixed(workers: Mapping[int, PeriodStart], sync_every: int) -> dict[int, PeriodResult]:
    """Run each worker for ``sync_every`` steps."""
    result: dict[int, PeriodResult] = {}
    for number, worker in workers.items():
        ends = worker.clock.ends(worker.start, first=worker.done, steps=sync_every)
        result[number] = _end_period(worker, ends)
    return result


def plan_total_count(workers: Mapping[int, PeriodStart], target: int) -> dict[int, PeriodResult]:
    """Run workers until their steps sum to ``target``, then let each finish its current step.

    A killed worker's completed steps still count, and the target does not shrink.

    Raises:
        UsageError: every worker is killed before the target is reached.
    """
    ends, due = _until_total(workers, target)
    result: dict[int, PeriodResult] = {}
    for number, worker in workers.items():
        by_then = int(np.searchsorted(ends[number], due, side="right"))
        at_rest = by_then > 0 and ends[number][by_then - 1] == due
        wanted = by_then if at_rest else by_then + 1
        if wanted > len(ends[number]):
            ends[number] = worker.clock.ends(worker.start, first=worker.done, steps=wanted)
        result[number] = _end_period(worker, ends[number][:wanted])
    return result


def _until_total(
    workers: Mapping[int, PeriodStart], target: int
) -> tuple[dict[int, Floats], float]:
    """Return enough step end times to include the ``target``-th overall, and its time."""
    steps = {n: max(_FIRST_GUESS_STEPS, 2 * target // len(workers) // 3) for n in workers}
    while True:
        ends = {
            n: worker.clock.ends(worker.start, first=worker.done, steps=steps[n])
            for n, worker in workers.items()
        }
        # These include every step that ends by ``known``. Killed workers take no more steps.
        growing = {n: float(e[-1]) for n, e in ends.items() if e[-1] <= workers[n].kill_time}
        known = min(growing.values(), default=math.inf)
        counted = np.sort(
            np.concatenate([e[e <= min(known, workers[n].kill_time)] for n, e in ends.items()])
        )
        if len(counted) >= target:
            return ends, float(counted[target - 1])
        if not growing:
            raise UsageError(
                f"All workers were killed after {len(counted)} of the {target} steps needed for "
                "a total-count round. Remove a kill or lower sync_every."
            )
        for n, last in growing.items():
            if last <= known:
                steps[n] *= 2


def _end_period(worker: PeriodStart, ends: Floats) -> PeriodResult:
    stop = float(ends[-1]) if len(ends) else worker.start
    if stop <= worker.kill_time:
        return PeriodResult(steps=len(ends), stop=stop)
    lived = int(np.searchsorted(ends, worker.kill_time, side="right"))
    return PeriodResult(steps=lived, stop=worker.kill_time, killed=True)
