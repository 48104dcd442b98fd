from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from shoal.errors import UsageError
from shoal.sync.base import Signals, SyncRule
from shoal.sync.stacked import Stacked
from shoal.sync.states import Counters

ACCOUNT_STEPS = 64
"""Steps between sample commits for a rule without rounds."""

_MOST_STEPS = 1_000_000


@dataclass(frozen=True, kw_only=True)
class Outlook:
    """What a rule will do until its next round.

    Attributes:
        steps: Steps until the round.
        silent: How many leading steps the rule only observes.
        reduces: The next step exchanges gradients. ``steps`` is then 1.
        moves_before: ``before_step`` changes the weights.
        keeps_books: ``rest`` changes the state.
    """

    steps: int
    silent: int
    reduces: bool = False
    moves_before: bool = False
    keeps_books: bool = False


def outlook(rule: SyncRule[Any], state: Counters, x: Tensor, exchange: Stacked) -> Outlook:
    """Dry-run the rule until its next round, without side effects."""
    if reduces(rule, state, x, exchange):
        return Outlook(steps=1, silent=0, reduces=True)
    silent, moves_before, keeps_books = 0, False, False
    for step in range(1, _MOST_STEPS + 1):
        begun = rule.before_step(state, x)
        is_silent = begun[0] is x and begun[1] is state
        moves_before = moves_before or begun[0] is not x
        state = rule.observe(state, Signals())
        is_due = rule.is_due(state) if rule.period is not None else step >= ACCOUNT_STEPS
        if not is_due and not keeps_books and not moves_before:
            rested = rule.rest(state, x, exchange)
            is_silent = is_silent and rested.x is x
            keeps_books = rested.state is not state
        if is_silent and not keeps_books and silent == step - 1:
            silent = step
        if is_due:
            return Outlook(
                steps=step, silent=silent, moves_before=moves_before, keeps_books=keeps_books
            )
    raise UsageError(
        f"Sync rule {rule.name} has no round within {_MOST_STEPS} steps. Lower sync_every."
    )


def reduces(rule: SyncRule[Any], state: Counters, x: Tensor, exchange: Stacked) -> bool:
    """Return whether the rule exchanges gradients in the next step."""
    if not rule.reduces_gradients:
        return False
    if rule.period is None:
        return True
    # A periodic rule may reduce gradients during warmup. Afterwards it returns its input.
    aside = Stacked(exchange.workers)
    return rule.reduce_gradients(state, x, aside, Signals())[0] is not x
