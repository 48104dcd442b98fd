"""Compute when a round starts and how many steps each worker has taken by then.

Under ``fixed``, the round starts when every worker has taken ``sync_every`` steps. Under
``total-count``, steps are summed over workers. When the sum reaches its target, each worker
finishes its current step, so no worker waits longer than one step.

Source: Teng et al. 2019, Algorithm 1: p workers sync whenever p times the period divides the total
step count.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
from torch import Tensor

from shoal.errors import UsageError
from shoal.study.simulation.clock import Floats, WorkerClock
from shoal.sync.base import Signals, SyncRule
from shoal.sync.stacked import Stacked
from shoal.sync.states import Counters

TriggerName = Literal["fixed", "total-count", "background"]
TRIGGERS: tuple[TriggerName, ...] = ("fixed", "total-count", "background")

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
