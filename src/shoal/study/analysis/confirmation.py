"""S_conf: how long the winning setting takes with fresh seeds, beside the S it won with.

A search's S is the luckiest of many trials. The setting run again with fresh seeds took 1.3 to 1.5 times
as long in the median, so every prediction of time uses S_conf, and the paper's curve keeps S.

Source: section 9.6 of the project's notes on Shallue et al. 2019. The interval of the median is the usual
one from order statistics, free of any distribution.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from shoal.study.analysis.intervals import Interval
from shoal.study.analysis.search_summary import SearchSummary
from shoal.study.analysis.tables import SearchData
from shoal.study.confirmation import FEWEST_SEEDS, median_with_misses
from shoal.trials.records import CONFIRM, Goal, Outcome

LEVEL = 0.95


@dataclass(frozen=True, kw_only=True)
class Confirmed:
    """One setting with fresh seeds.

    Args:
        curve: whose.
        global_batch: at which batch.
        steps_of_seeds: first crossing of each seed; None where it never was better than the goal.
        steps: S_conf, their median where a miss is longer than everything; None if it is a miss.
        interval: of the median, covering at least 95 %; None with fewer than 6 seeds.
        search_steps: S of the search whose winner it is, the least at this curve and batch.
        repeat: that search's.
    """

    curve: str
    global_batch: int
    steps_of_seeds: tuple[int | None, ...]
    steps: float | None
    interval: Interval | None
    search_steps: int
    repeat: int

    @property
    def ratio(self) -> float | None:
        """S_conf over S: what the winner's luck was worth."""
        if self.steps is None or not self.search_steps:
            return None
        return self.steps / self.search_steps

    @property
    def has_enough_seeds(self) -> bool:
        """Whether there were at least ten."""
        return len(self.steps_of_seeds) >= FEWEST_SEEDS


def confirmed(
    confirmations: Iterable[SearchData], goal: Goal, summaries: Iterable[SearchSummary]
) -> list[Confirmed]:
    """S_conf of every curve and batch whose winner for this goal was confirmed.

    Args:
        confirmations: searches with ``CONFIRM`` in place of a repeat; others are passed over. A seed that
            diverged counts as a miss; one under way is left out.
        goal: the goal. Seeds that stopped at an easier one say nothing of it, and then there is no S_conf.
        summaries: of the searches. The winner is that of the least S at a curve and batch; another goal may
            have another one, and what was measured of that says nothing here.
    """
    best: dict[tuple[str, int], SearchSummary] = {}
    for row in sorted(summaries, key=lambda s: (s.steps or 0, s.key.repeat)):
        if row.steps is not None:
            best.setdefault((row.key.curve, row.key.global_batch), row)
    found: list[Confirmed] = []
    for data in sorted(confirmations, key=lambda d: d.key):
        search = best.get((data.key.curve, data.key.global_batch))
        if data.key.repeat != CONFIRM or search is None:
            continue
        assert search.winner is not None and search.steps is not None
        setting = dict(search.winner.trial.parameters)
        # Beyond are seeds of an earlier confirmation, before the study grew.
        drawn = data.draws or len(data.trials)
        seeds = [
            place
            for place, trial in enumerate(data.trials[:drawn])
            if dict(trial.parameters) == setting
            and (data.outcomes[place] is not None or data.curves[place].crossing(goal) is not None)
        ]
        steps = tuple(_steps(data, place, goal) for place in seeds)
        if not steps or any(_stopped_before(data, place, goal) for place in seeds):
            continue
        found.append(
            Confirmed(
                curve=data.key.curve,
                global_batch=data.key.global_batch,
                steps_of_seeds=steps,
                steps=median_with_misses(steps),
                interval=median_interval(steps),
                search_steps=search.steps,
                repeat=search.key.repeat,
            )
        )
    return found


def _stopped_before(data: SearchData, place: int, goal: Goal) -> bool:
    """Whether a seed had met all that it was asked for, and this goal not yet."""
    return data.outcomes[place] is Outcome.REACHED and data.curves[place].crossing(goal) is None


def _steps(data: SearchData, place: int, goal: Goal) -> int | None:
    crossing, diverged = data.curves[place].crossing(goal), data.curves[place].diverged_at
    if crossing is None or (diverged is not None and diverged <= crossing):
        return None
    return crossing


def median_interval(steps: Sequence[int | None], level: float = LEVEL) -> Interval | None:
    """The narrowest symmetric pair of order statistics that covers the median.

    Args:
        steps: of each seed; None counts as infinite.
        level: least coverage, by the binomial distribution.

    Returns:
        None where even the extremes cover less: below 6 values for 95 %.
    """
    ordered = sorted(math.inf if s is None else float(s) for s in steps)
    count = len(ordered)
    best = None
    for rank in range(1, count // 2 + 1):
        tail = sum(math.comb(count, k) for k in range(rank)) / 2**count
        if 1 - 2 * tail >= level:
            best = rank
    if best is None:
        return None
    return Interval(ordered[best - 1], ordered[count - best])
