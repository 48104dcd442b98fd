"""A leader-like rule written with shoal's public names only."""

import math
from dataclasses import dataclass, replace

import torch

from shoal.sync import Event, Outcome, Pull, RuleCapabilities, SyncRule
from shoal.sync.states import Counters


@dataclass(frozen=True, kw_only=True)
class CopyBest(SyncRule[Counters]):
    """Every four steps, copy the weights of the worker with the lowest loss."""

    name = "copy_best"
    alone = "plain SGD"
    state_type = Counters
    period = 4
    capabilities = RuleCapabilities(
        default_output="leader", follows_leader=True, recovers_nonfinite=True, supports_async=True
    )

    def init(self, x, exchange, layout=None):
        return Counters()

    def own_scores(self, state, x, signals):
        losses = torch.full((len(x),), math.nan) if signals.losses is None else signals.losses
        return torch.where(x.isfinite().all(dim=1), losses, math.inf).tolist()

    def exchange_round(self, state, x, exchange, signals):
        scores = exchange.scores(self.own_scores(state, x, signals))
        _, best = min((score, rank) for rank, score in enumerate(scores) if math.isfinite(score))
        sources = (best,) * exchange.workers
        rows = tuple(row for row, rank in enumerate(exchange.ranks) if rank != best)
        event = Event(kind="round", step=state.steps, values={"leader": exchange.members[best]})
        return Outcome(
            x=exchange.from_workers(x, sources).clone(),
            state=replace(state, since=0),
            events=(event,),
            pulls=(Pull(toward="workers", fraction=1.0, rows=rows, sources=sources),),
            is_round=True,
            leader=exchange.members[best],
        )
