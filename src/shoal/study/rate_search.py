"""Search a geometric grid of learning rates, and extend it while the best one is at its edge."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from math import inf, isfinite

Score = tuple[float, float]
"""(error, loss), compared in that order. Lower is better."""


@dataclass(frozen=True, kw_only=True)
class TuningResult[KeyT: Hashable]:
    """Each method's best rate and scores, and the methods whose best rate is at the grid's edge."""

    best: Mapping[KeyT, float]
    scores: Mapping[KeyT, Mapping[float, Score]]
    at_edge: tuple[KeyT, ...]

    @property
    def trials(self) -> int:
        """Rates tried for each method."""
        return len(next(iter(self.scores.values())))


def _choose_lowest(scores: Mapping[float, Score]) -> float:
    return min(scores, key=scores.__getitem__)


def tune[KeyT: Hashable](
    methods: Sequence[KeyT],
    rates: Sequence[float],
    trials: Callable[[Sequence[tuple[KeyT, float]]], Sequence[Score]],
    *,
    extensions: int,
    choose: Callable[[Mapping[float, Score]], float] = _choose_lowest,
) -> TuningResult[KeyT]:
    """Search a shared grid, extending it for all methods while any optimum is at its edge.

    Args:
        rates: an increasing geometric grid of at least two rates.
        trials: maps (method, rate) pairs to scores. Non-finite scores rank last.
        extensions: how often the grid may be extended.
        choose: picks a method's best rate. By default the first that was tried of the lowest scores.

    Example:
        >>> def trials(pairs):
        ...     return [(abs(rate - 4.0), 0.0) for name, rate in pairs]
        >>> tune(["a"], [1.0, 2.0], trials, extensions=5).best
        {'a': 4.0}
    """
    factor = rates[1] / rates[0]
    tried = list(rates)
    scores: dict[KeyT, dict[float, Score]] = {method: {} for method in methods}
    left = extensions
    while True:
        new = [(m, rate) for m in methods for rate in tried if rate not in scores[m]]
        for (method, rate), (error, loss) in zip(new, trials(new), strict=True):
            scores[method][rate] = (
                error if isfinite(error) else inf,
                loss if isfinite(loss) else inf,
            )
        best = {m: choose(found) for m, found in scores.items()}
        low = any(rate == tried[0] for rate in best.values())
        high = any(rate == tried[-1] for rate in best.values())
        if not (low or high) or left == 0:
            break
        tried = [*([tried[0] / factor] if low else []), *tried]
        tried = [*tried, *([tried[-1] * factor] if high else [])]
        left -= 1
    edges = (tried[0], tried[-1])
    return TuningResult(
        best=best, scores=scores, at_edge=tuple(m for m in methods if best[m] in edges)
    )


def search_rate(score: Callable[[float], float], rate: float, *, most: int) -> dict[float, float]:
    """Try ``rate`` and its double, then double or halve until the lowest score is inside.

    Of equal scores the smaller rate wins, so a search in which all diverge goes down.

    Returns:
        The scores of at most ``most`` rates, the best first. Those that are not finite become inf.

    Example:
        >>> search_rate(lambda rate: abs(rate - 4), 1.0, most=6)
        {4.0: 0.0, 2.0: 2.0, 1.0: 3.0, 8.0: 4.0}
    """

    def trials(pairs: Sequence[tuple[None, float]]) -> list[Score]:
        return [(score(each), each) for _, each in pairs]

    scores = tune([None], [rate, 2 * rate], trials, extensions=most - 2).scores[None]
    return {each: value for value, each in sorted(scores.values())}
