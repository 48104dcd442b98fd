"""Estimate S_conf, the median steps of a winning setting over fresh seeds.

See :mod:`shoal.study.confirmation` for the motivation.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from shoal.study.analysis.search_summary import SearchSummary
from shoal.study.analysis.tables import SearchData
from shoal.study.confirmation import median_with_misses
from shoal.study.trials.records import CONFIRM, Goal, Outcome


@dataclass(frozen=True, kw_only=True)
class ConfirmationResult:
    """The result of rerunning one winning setting.

    Attributes:
        steps_of_seeds: First crossing per seed, or None for a miss.
        steps: S_conf, the median with misses counted as infinite; None if that is infinite.
        search_steps: S of the winning search, the smallest at this curve and batch size.
        repeat: Index of that search.
    """

    curve: str
    global_batch: int
    steps_of_seeds: tuple[int | None, ...]
    steps: float | None
    search_steps: int
    repeat: int

    @property
    def ratio(self) -> float | None:
        """S_conf / S, the size of the winner's curse."""
        if self.steps is None or not self.search_steps:
            return None
        return self.steps / self.search_steps


def summarize_confirmations(
    confirmations: Iterable[SearchData], goal: Goal, summaries: Iterable[SearchSummary]
) -> list[ConfirmationResult]:
    """Compute S_conf wherever the winner for ``goal`` was confirmed.

    The winner is the trial with the smallest S over the repeats. Diverged seeds count as misses,
    and running seeds are ignored. There is no result if the seeds stopped at an easier goal.
    """
    best: dict[tuple[str, int], SearchSummary] = {}
    for row in sorted(summaries, key=lambda s: (s.steps or 0, s.key.repeat)):
        if row.steps is not None:
            best.setdefault((row.key.curve, row.key.global_batch), row)
    found: list[ConfirmationResult] = []
    for data in sorted(confirmations, key=lambda d: d.key):
        search = best.get((data.key.curve, data.key.global_batch))
        if data.key.repeat != CONFIRM or search is None:
            continue
        assert search.winner is not None and search.steps is not None
        setting = dict(search.winner.trial.parameters)
        # Later ids belong to a confirmation from before the study was extended.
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
            ConfirmationResult(
                curve=data.key.curve,
                global_batch=data.key.global_batch,
                steps_of_seeds=steps,
                steps=median_with_misses(steps),
                search_steps=search.steps,
                repeat=search.key.repeat,
            )
        )
    return found


def _stopped_before(data: SearchData, place: int, goal: Goal) -> bool:
    """Return whether a seed stopped at an easier goal before it reached this one."""
    return data.outcomes[place] is Outcome.REACHED and data.curves[place].crossing(goal) is None


def _steps(data: SearchData, place: int, goal: Goal) -> int | None:
    crossing, diverged = data.curves[place].crossing(goal), data.curves[place].diverged_at
    if crossing is None or (diverged is not None and diverged <= crossing):
        return None
    return crossing
