"""Leader SGD: pull workers toward the best one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import Literal

import torch
from torch import Size, Tensor

from shoal.errors import UsageError
from shoal.scaling.checks import (
    boolean,
    check_choice,
    check_multiple,
    choice,
    fraction,
    integer,
    whole_number,
)
from shoal.sync.base import (
    Event,
    Exchange,
    MomentumPolicy,
    Outcome,
    RuleCapabilities,
    ScoreName,
    Signals,
    StatisticsPolicy,
)
from shoal.sync.defaults import AUTO
from shoal.sync.periodic import MOMENTUM_POLICIES, SCORES
from shoal.sync.pulling import follow_accepted, interpolate
from shoal.sync.scoring import (
    LeaderHistory,
    ScoredState,
    ScoringRule,
    choose_leader,
    empty_lead_counts,
    lead_margin,
)
from shoal.sync.states import PER_ROW, PER_ROW_FROM_ZERO
from shoal.sync.wire import find_origin, sending_changes


@dataclass(frozen=True, kw_only=True, eq=False)
class LeaderState(ScoredState):
    """State of Leader SGD.

    Attributes:
        led, leader, switches: See :class:`~shoal.sync.scoring.LeaderHistory`.
        local_anchor, global_anchor: ``[rows, d]`` leaders last received, if ``anchor`` is set.
        leads_group, leads_fleet: ``[rows]`` masks of the latest local and global leaders.
        origin: The ``[1, d]`` initial weights, from which a bfloat16 wire sends differences.
    """

    led: Tensor
    leader: int = -1
    switches: int = 0
    local_anchor: Tensor | None = field(default=None, metadata=PER_ROW)
    global_anchor: Tensor | None = field(default=None, metadata=PER_ROW)
    leads_group: Tensor | None = field(default=None, metadata=PER_ROW_FROM_ZERO)
    leads_fleet: Tensor | None = field(default=None, metadata=PER_ROW_FROM_ZERO)
    origin: Tensor | None = None


@dataclass(frozen=True, kw_only=True)
class Leader(ScoringRule[LeaderState]):
    """Pull every worker toward the one with the lowest loss, every ``sync_every`` optimizer steps.

    Use it when workers may be faulty, or when none may wait for another. Its rounds average nothing, so a
    bad worker does not affect the others. A round sends half the bytes of averaging, but gains less from more
    workers, so with healthy ones, [choose a rule that averages](sync-rules.md#choose-a-rule). The run
    [chooses](sync-rules.md#what-the-run-chooses) the arguments that are ``"auto"``. The paper has
    ``sync_every=64, pull=0.1, global_pull=0.1``, which need a run of several thousand steps.

    After the optimizer step, with group leader z and global leader z_G::

        x <- x + pull (z - x)                every sync_every steps
        x <- x + global_pull (z_G - x)       then, every global_sync_every steps

    A leader is not moved by its own pull. With one group, only the first pull applies.

    Args:
        sync_every: Optimizer steps between rounds (tau), >= 1.
        global_sync_every: Steps between global rounds (tau_G), a multiple of ``sync_every``. Defaults to
            twice ``sync_every``.
        pull: Fraction lambda of the distance to the group leader, in [0, 1], independent of the learning
            rate. The paper's penalty weight is pull / lr; see :func:`~shoal.sync.pulling.pull_scalings`.
            At 0, no weights are sent.
        global_pull: The same fraction for the global leader.
        groups: Number of groups, >= 1, capped at the number of workers. ``"machine"`` makes the workers
            of each machine a group, which is the paper's setting with several leaders.
        score: The loss that ranks workers: their ``"own"`` recent training losses, or the loss on a
            shared ``"probe"`` or ``"held_out"`` set. ``"auto"`` uses a probe set if there is one, and
            requires one with fixed shards.
        window: Maximum number of training losses averaged, >= 1.
        verify: Followers evaluate a leader before accepting its pull, using ``Signals.judge``. If most
            reject it, the next best is tried at the cost of another broadcast, so a misreported loss does
            no harm. Asynchronous rounds have no vote: a follower that rejects the leader skips the pull.
        anchor: In [0, 1]. Each step without a round pulls followers toward the last global leader by
            anchor / global_sync_every, then toward the last group leader by anchor / sync_every.
        momentum_policy: ``"keep"``, ``"reset"`` or ``"interpolate"`` a follower's momentum.
        statistics_policy: ``"own"``, ``"leader"``, ``"mean"`` or ``"recompute"``, for BatchNorm
            statistics. See :mod:`shoal.sync.policies`.
        output: The model that the run evaluates and saves, unless ``which=`` names another. ``"mean"`` is
            the paper's. ``"near"`` is the mean without faulty workers, and usually the best choice. The
            default is ``"near"``, or ``"leader"`` with a pull of your own or with ``--groups``.
            ``"own"`` is each worker's replica. Checkpoints and joiners always get the leader,
            so a resume that trains on may change this argument. With ``--groups``, it applies only after
            training.

    Raises:
        UsageError: An argument is out of range.

    Source: Teng et al. 2019 (arXiv 1905.10395), Algorithm 1. The periods above follow the authors'
        earlier scripts. The pull and the anchor follow their later code.

    Deviates: These points correct defects in the authors' code. A worker with a non-finite score or
        weights never leads. Non-finite weights are replaced, since a pull would keep them. A group with
        no finite score follows the global leader. Ties go to the lowest rank. A partial window is not
        padded with zeros. Leaders are exempt from the anchor.

    Example:
        >>> from shoal.sync.stacked import Stacked
        >>> rule, exchange = Leader(sync_every=1, pull=0.5), Stacked(2)
        >>> x = torch.tensor([[0.0], [8.0]])
        >>> outcome = rule.after_step(
        ...     rule.init(x, exchange), x, exchange, Signals(losses=torch.tensor([0.3, 0.9]))
        ... )
        >>> outcome.x.tolist()
        [[0.0], [4.0]]
    """

    sync_every: int = integer(AUTO)
    global_sync_every: int | None = integer(None)
    pull: float = fraction(AUTO)
    global_pull: float = fraction(AUTO)
    groups: int | Literal["machine"] = 1
    score: ScoreName = choice(*SCORES)
    window: int = integer(10)
    verify: bool = boolean(False)
    anchor: float = fraction(0.0)
    momentum_policy: MomentumPolicy = choice(*MOMENTUM_POLICIES)
    statistics_policy: StatisticsPolicy = choice("own", "leader", "mean", "recompute")
    # Stored simulations are named after the repr, and this field does not change training.
    output: Literal["leader", "mean", "near", "own"] | None = field(default=AUTO, repr=False)

    name = "leader"
    alone = "plain SGD: the only worker leads, and a leader is not pulled"
    state_type = LeaderState

    def __post_init__(self) -> None:
        super().__post_init__()
        if isinstance(self.groups, str) and self.groups != "machine":
            raise UsageError(
                f'Leader expects groups to be a number or "machine", got {self.groups!r}.'
            )
        if self.groups != "machine":
            whole_number("Leader", "groups", self.groups, at_least=1)
        if self.output is not None:
            check_choice("Leader", "output", self.output, choices=("leader", "mean", "near", "own"))
        if (every := self.global_sync_every) is not None:
            check_multiple("Leader", "global_sync_every", every, of=self.sync_every)
        if self.anchor > 0 and self.pull == 0:
            raise UsageError(
                f"anchor={self.anchor:g} needs pull > 0, because no leader is received otherwise. Set "
                "anchor=0.0 or a positive pull."
            )

    @property
    def capabilities(self) -> RuleCapabilities:
        """Follows a leader in every mode, and replaces workers that diverge."""
        return replace(
            super().capabilities,
            default_output="leader",
            follows_leader=True,
            recovers_nonfinite=True,
            supports_async=True,
            anchored=self.anchor > 0,
        )

    def init(
        self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None
    ) -> LeaderState:
        """Start with empty loss windows.

        Raises:
            UsageError: The exchange has a different number of groups.
        """
        found = len(set(exchange.group_of))
        if self.groups != "machine" and found != min(self.groups, exchange.workers):
            raise UsageError(
                f"The rule expects {self.groups} groups, but the workers form {found}. Regroup them or "
                f"use Leader(groups={found})."
            )
        rows = x.shape[0]
        return LeaderState(
            windows=torch.zeros((rows, self.window), dtype=torch.float64),
            filled=torch.zeros(rows, dtype=torch.int64),
            led=empty_lead_counts(),
            origin=find_origin(x, exchange),
        )

    def rest(self, state: LeaderState, x: Tensor, exchange: Exchange) -> Outcome[LeaderState]:
        """Apply the anchor pull, if there is one."""
        if self.anchor == 0 or state.local_anchor is None:
            return Outcome(x=x, state=state)
        if state.global_anchor is not None:
            part = self.anchor / (self._rounds_per_global * self.sync_every)
            x = interpolate(x, state.global_anchor, part, exempt=state.leads_fleet)
        part = self.anchor / self.sync_every
        x = interpolate(x, state.local_anchor, part, exempt=state.leads_group)
        return Outcome(x=x, state=state)

    def exchange_round(
        self, state: LeaderState, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[LeaderState]:
        """Gather scores and pull toward the group leaders, then the global leader if due."""
        state = replace(state, since=0, rounds=state.rounds + 1)
        if exchange.workers == 1:
            return Outcome(x=x, state=state)
        scores = exchange.scores(self.own_scores(state, x, signals))
        judge = signals.judge if self.verify else None
        accepted = partial(
            follow_accepted, exchange=exchange, step=state.steps, origin=state.origin
        )
        is_grouped = len(set(exchange.group_of)) > 1
        # With groups, the global broadcast can still fail after the local pull. A vote can reject it.
        gives_x = signals.gives_x and not is_grouped and judge is None
        signals = replace(signals, judge=judge, gives_x=gives_x)
        is_global = is_grouped and state.rounds % self._rounds_per_global == 0
        with sending_changes(exchange, state.origin):
            tried, left = accepted(x, scores, exchange.group_of, self.pull, signals)
            moves = [tried[-1]]
            if is_global:
                fleet = (0,) * exchange.workers
                more, left = accepted(
                    moves[0].x, left, fleet, self.global_pull, Signals(judge=judge)
                )
                moves, tried = [*moves, more[-1]], [*tried, *more]
        state, events = self._record(state, scores, left, moves[0].sources, exchange)
        for move in tried:
            events += move.events(state.steps, exchange, is_applied=move in moves)
        state = self._clear_losses(state, sorted({row for move in moves for row in move.replaced}))
        if self.anchor > 0:
            state = replace(state, local_anchor=moves[0].received, leads_group=moves[0].is_leader)
        if self.anchor > 0 and is_global:
            state = replace(state, global_anchor=moves[1].received, leads_fleet=moves[1].is_leader)
        return Outcome(
            x=moves[-1].x,
            state=state,
            events=tuple(events),
            pulls=tuple(
                move.as_pull(is_repairing=inf in scores) for move in moves if move.fraction > 0
            ),
            is_round=True,
            leader=state.leader,
            is_leader_refused=any(
                exchange.members[move.sources[exchange.ranks[row]]] == state.leader
                for move in tried
                for row in move.refused
            ),
        )

    def settings(self) -> dict[str, object]:
        """Return the hyperparameters of training, with the default global period resolved."""
        settings = super().settings()
        del settings["output"]
        return settings | {"global_sync_every": self._rounds_per_global * self.sync_every}

    @property
    def _rounds_per_global(self) -> int:
        return 2 if self.global_sync_every is None else self.global_sync_every // self.sync_every

    def _record(
        self,
        state: LeaderState,
        scores: list[float],
        left: list[float],
        local: tuple[int, ...],
        exchange: Exchange,
    ) -> tuple[LeaderState, list[Event]]:
        """Update the history. ``left`` is ``scores`` without the rejected leaders."""
        leader = choose_leader(left, step=state.steps)
        before = LeaderHistory(led=state.led, leader=state.leader, switches=state.switches)
        history = before.after(exchange.members[leader])
        state = replace(state, led=history.led, leader=history.leader, switches=history.switches)
        values: dict[str, object] = {
            "round": state.rounds,
            "scores": scores,
            "leader": history.leader,
            "local_leaders": [exchange.members[rank] for rank in local],
            "margin": lead_margin(left, leader),
            "switches": history.switches,
            "share": history.share,
        }
        events = [Event(kind="round", step=state.steps, values=values)]
        if (
            history.is_locked_in
            and not before.is_locked_in
            and history.dominant in exchange.members
        ):
            alarm = {"worker": history.dominant, "share": history.share, "rounds": history.rounds}
            events.append(Event(kind="lock_in", step=state.steps, values=alarm))
        return state, events

    @staticmethod
    def _clear_losses(state: LeaderState, rows: Sequence[int]) -> LeaderState:
        """Forget the losses of replaced rows, which describe their old weights."""
        if not rows:
            return state
        filled = state.filled.clone()
        filled[list(rows)] = 0
        return replace(state, filled=filled)
