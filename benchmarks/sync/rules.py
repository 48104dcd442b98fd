"""The rules that the benchmarks of model quality compare."""

from __future__ import annotations

import random
from dataclasses import asdict, dataclass
from math import isfinite
from typing import Any

from torch import Tensor

from shoal.fleet.overrides.imposed_sync import impose_sync
from shoal.fleet.strategies.factory import RoundOptions
from shoal.fleet.sync.rounds.choice import RuleChoice
from shoal.sync import Leader, Signals, SyncRule


@dataclass(frozen=True, kw_only=True)
class RandomLeader(Leader):
    """The control for ``Leader``: each round follows a random one of the workers that have not diverged."""

    def own_scores(self, state: Any, x: Tensor, signals: Signals) -> list[float]:
        scores = super().own_scores(state, x, signals)
        draw = random.Random(str(scores))
        return [draw.random() if isfinite(score) else score for score in scores]


def create_rule(option: str, *, updates: int, workers: int) -> SyncRule[Any]:
    """Return the rule of ``--sync option``. ``random_leader`` is the control."""
    if option.startswith("random_"):
        rule = create_rule(option.removeprefix("random_"), updates=updates, workers=workers)
        return RandomLeader(**asdict(rule))
    choice = RuleChoice(impose_sync(option, RoundOptions())[0])
    choice.plan(updates=updates, workers=workers, is_final=True)
    return type(choice.rule)(**asdict(choice.rule))  # It leaves no key for a run to choose again.
