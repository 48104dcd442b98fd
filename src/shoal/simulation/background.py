from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from shoal.errors import UsageError
from shoal.simulation.alone import Alone
from shoal.simulation.crew import Crew, Member
from shoal.simulation.pricing import messages, price_of
from shoal.sync.asynchronous import AsyncExchange, check_supports_async
from shoal.sync.base import Outcome, Signals, SyncRule
from shoal.sync.policies import merge_momentum
from shoal.sync.traffic import SCORE_BYTES, TransferRecord


@dataclass(frozen=True, kw_only=True, eq=False)
class Snapshot:
    """A worker's published weights ``[1, d]``, buffers and reported score, after ``done`` steps."""

    weights: Tensor
    buffers: Mapping[str, Tensor]
    score: float
    time: float
    done: int


class Behind(AsyncExchange):
    """An ``Exchange`` for one worker, backed by the snapshots that existed at its round."""

    def __init__(
        self,
        rank: int,
        members: Sequence[int],
        group_of: Sequence[int],
        board: Mapping[int, Snapshot],
        score: float | None = None,
    ) -> None:
        super().__init__(rank, members, group_of)
        self.board, self.score = board, score
        self.wanted: list[int] = []

    def scores(self, own: Sequence[float]) -> list[float]:
        """Return each worker's latest score, or NaN if it has not published."""
        if self.score is None:
            self.score = own[0]
        known = {number: shot.score for number, shot in self.board.items()}
        known[self.members[self.ranks[0]]] = self.score
        return [known.get(number, float("nan")) for number in self.members]

    def from_workers(self, x: Tensor, sources: Sequence[int]) -> Tensor:
        """Return the source's snapshot and record that it must be fetched."""
        source = sources[self.ranks[0]]
        if source == self.ranks[0]:
            return x
        number = self.members[source]
        self.wanted.append(number)
        return self.board[number].weights


@dataclass(frozen=True, kw_only=True)
class Fetch:
    """Snapshots in transit, with the view and signals of the round that requested them."""

    view: Behind
    sources: tuple[int, ...]
    arrival: float
    signals: Signals


def check_background(rule: SyncRule[Any]) -> None:
    """Raise ``UsageError`` if the rule cannot be simulated with background rounds."""
    check_supports_async(rule)
    if not rule.capabilities.follows_leader:
        return
    if rule.momentum_policy == "interpolate" or rule.statistics_policy == "mean":
        raise UsageError(
            f"trigger = 'background' does not support momentum_policy = {rule.momentum_policy!r} "
            f"with statistics_policy = {rule.statistics_policy!r}, because snapshots hold only "
            "the leader's weights and buffers. Use 'keep' or 'reset' for momentum, and 'own', "
            "'leader' or 'recompute' for statistics."
        )
    if rule.capabilities.anchored:
        raise UsageError(
            f"trigger = 'background' does not support the anchor of {rule!r}, which needs "
            "synchronous rounds. Use anchor = 0 or trigger = 'fixed'."
        )


class BackgroundRun(Alone):
    """Background rounds of a rule that follows a leader.

    Every ``sync_every`` steps, a worker publishes its weights and score and starts fetching the
    best snapshot. It keeps training and applies the pull between two steps once the snapshot
    arrives. If the previous fetch is still running, the round only publishes.
    """

    def __init__(self, crew: Crew) -> None:
        check_background(crew.setup.rule)
        super().__init__(crew)
        self.board: dict[int, Snapshot] = {}
        self._fetches: dict[int, Fetch] = {}
        self._next_round: dict[int, int] = {}

    def _leader(self) -> int | None:
        """Return the row with the best published score, or 0 if there is none."""
        known = {n: shot.score for n, shot in self.board.items() if shot.score == shot.score}
        if not known:
            return 0
        return self.crew.rank(min(known, key=lambda number: (known[number], number)))

    def _begin(self, member: Member) -> None:
        """Schedule steps until the next round or until a fetch completes."""
        period = self.rule.period or 1
        due = self._next_round.setdefault(member.number, member.done + period)
        steps = due - member.done
        fetch = self._fetches.get(member.number)
        if fetch is not None:
            ends = member.clock.ends(member.ready, first=member.done, steps=steps)
            steps = min(steps, int((ends < fetch.arrival).sum()) + 1)
        self._send(member, steps, steps)

    def _stop(self, row: int) -> None:
        member = self.crew.members[row]
        fetch = self._fetches.get(member.number)
        if fetch is not None and fetch.arrival <= member.ready:
            del self._fetches[member.number]
            self._apply(row, fetch)
        if member.done == self._next_round[member.number]:
            self._next_round[member.number] += self.rule.period or 1
            self._round(row)

    def _round(self, row: int) -> None:
        """Publish a snapshot and start fetching the best one."""
        crew, member = self.crew, self.crew.members[row]
        crew.leases.commit_round([member.number])
        signals = self._signals(row)
        mine = crew.x[row : row + 1]
        weights = mine.clone()
        view = self._view(row)
        outcome = self.rule.exchange_round(self.states[member.number], mine, view, signals)
        score = float("nan") if view.score is None else view.score
        self.published[member.number] = weights[0]
        if crew.setup.wire == "bf16":
            weights = weights.to(torch.bfloat16).to(weights.dtype)
        self.board[member.number] = Snapshot(
            weights=weights,
            buffers={name: rows[row].clone() for name, rows in crew.stack.buffers.items()},
            score=score,
            time=member.ready,
            done=member.done,
        )
        self._send_scores(member)
        crew.record.rounds += 1
        for event in outcome.events:
            if event.kind in ("round", "lock_in"):
                crew.happened(event.kind, member.ready, **{**event.values, "by": member.number})
        if not view.wanted:
            self.states[member.number] = outcome.state
        elif member.number in self._fetches:
            crew.record.late_pulls += 1
        else:
            self._fetch(row, view, signals)

    def _fetch(self, row: int, view: Behind, signals: Signals) -> None:
        """Start snapshot transfers without blocking the worker."""
        crew, member = self.crew, self.crew.members[row]
        size = self._snapshot_bytes()
        arrival = member.ready
        for source in dict.fromkeys(view.wanted):
            hop = TransferRecord(kind="send", workers=(source, member.number), size=size)
            self.exchange.traffic.add(hop)
            price = price_of(crew.links.network, hop)
            begin = crew.links.start(price.ports, arrival, price.seconds)
            crew.links.count(price.hops)
            crew.record.formula_bytes += price.formula_bytes
            arrival = begin + price.seconds
        self.exchange.traffic.take()
        sources = tuple(dict.fromkeys(view.wanted))
        frozen = Behind(row, view.members, view.group_of, view.board, view.score)
        self._fetches[member.number] = Fetch(
            view=frozen, sources=sources, arrival=arrival, signals=signals
        )

    def _snapshot_bytes(self) -> int:
        stack = self.crew.stack
        item = 2 if self.crew.setup.wire == "bf16" else stack.parameters.element_size()
        size = stack.layout.numbers * item
        if self.rule.statistics_policy == "leader":
            size += sum(b[0].numel() * b.element_size() for b in stack.buffers.values())
        return size

    def _send_scores(self, member: Member) -> None:
        """Count a score message to each peer. Over all workers this equals one all-gather."""
        crew = self.crew
        others = [m.number for m in crew.members if m is not member]
        for other in others:
            self.exchange.traffic.add(
                TransferRecord(kind="send", workers=(member.number, other), size=SCORE_BYTES)
            )
        self.exchange.traffic.take()
        price = messages(crew.links.network, [(member.number, o, SCORE_BYTES) for o in others])
        crew.links.count(price.hops)
        crew.record.formula_bytes += price.formula_bytes

    def _apply(self, row: int, fetch: Fetch) -> None:
        """Apply the pull that was chosen when the fetch started."""
        crew, member = self.crew, self.crew.members[row]
        view = fetch.view  # uses the ranks from that round, even if membership has changed
        mine = crew.x[row : row + 1]
        signals = replace(fetch.signals, judge=self._judge(row))
        outcome = self.rule.exchange_round(self.states[member.number], mine, view, signals)
        self._follow(row, outcome, view)
        mine.copy_(outcome.x)
        self.states[member.number] = outcome.state
        for source in fetch.sources:
            shot = view.board[source]
            crew.record.snapshot_ages.append(member.ready - shot.time)
            if source in self.ways:
                now = self.ways[source].done_by(member.ready)
                crew.record.snapshot_lags.append(max(0, now - shot.done))
        for event in outcome.events:
            if event.kind in ("replaced", "refused"):
                crew.happened(event.kind, member.ready, step=event.step, **event.values)

    def _follow(self, row: int, outcome: Outcome[Any], view: Behind) -> None:
        """Apply the momentum and statistics policies after a pull."""
        stack = self.crew.stack
        policy, statistics = self.rule.momentum_policy, self.rule.statistics_policy
        for pull in outcome.pulls:
            slots = {name: slot[row : row + 1] for name, slot in stack.slots.items()}
            for name, value in merge_momentum(policy, slots, pull, view).items():
                stack.slots[name][row : row + 1] = value
            if pull.rows and (statistics == "leader" or pull.replaced):
                source = view.members[pull.sources[view.ranks[0]]]
                for name, value in view.board[source].buffers.items():
                    stack.buffers[name][row] = value

    def _view(self, row: int) -> Behind:
        members = self.crew.members
        here = {member.number for member in members}
        return Behind(
            row,
            [member.number for member in members],
            [member.group for member in members],
            {number: shot for number, shot in self.board.items() if number in here},
        )

    def _signals(self, row: int) -> Signals:
        crew, number = self.crew, self.crew.members[row].number
        return replace(
            self.signals[number],
            scores=crew.scores(self.rule.capabilities.score, row),
            judge=self._judge(row),
        )

    def _judge(self, row: int) -> Any:
        crew, member = self.crew, self.crew.members[row]

        def judge(x: Tensor) -> list[float]:
            buffers = crew.stack.row_buffers(row)
            return [crew.judge.loss(vector, buffers, member.recent) for vector in x]

        return judge

    def _remove(self, row: int, how: str) -> None:
        """Also drop the worker's snapshot and any unfinished fetches of it."""
        number, time = self.crew.members[row].number, self.time
        self.board.pop(number, None)
        self._fetches.pop(number, None)
        self._next_round.pop(number, None)
        for other, fetch in list(self._fetches.items()):
            if number in fetch.sources and fetch.arrival > time:
                del self._fetches[other]
                self.crew.happened("lost_pull", time, worker=other, source=number)
        super()._remove(row, how)
