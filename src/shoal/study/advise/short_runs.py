"""Choose the runs that tell how many steps larger batches need to reach a script's final loss.

Each run has the same seed and the whole schedule, compressed to its length. With B the script's batch:

1. Runs of an eighth of the samples search the rate at B.
2. At 4 B, runs of a third of the predicted steps search the rate. Then runs of the predicted length follow,
   because a run that ends near the loss needs little extrapolation.
3. While the largest batch is the best choice, step 2 is repeated at two or four times that batch.

Every prediction comes from a ``LossSurface`` that is fitted to all runs so far.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from shoal.study.advise.loss_surface import LossSurface, Observation
from shoal.study.advise.steps import InconclusiveStudyError

SHORT = 1 / 8
LARGE = 4
FIRST_TABLE = 8  # The first measurement predicts up to this multiple of the script's batch.
MARGIN = 1.45  # A command trains this multiple of the predicted steps.

# Costs, in units of the samples of the script's own run.
FEWEST_TRAININGS = 3 * SHORT
SMALLEST_LIMIT = 1.875
FIRST_TRAININGS = 2.45
_BASE_LIMIT = 4
_TRAININGS_PER_DOUBLING = 3

_FEWEST_STEPS = 8
_SEARCH_SHARE = 1 / 3  # of the predicted steps
_SEARCH_PARTS = 7  # A run of a search gets at most one such part of the samples that are left.
_MOST_RATES = 16
_FIRST_GOAL_RUNS = (4, 8, 2)  # Multiples of the batch, in the order in which they get samples


def plan_trainings(batch_ratio: float) -> float:
    """Return the default limit on the cost of advice for up to ``batch_ratio`` times the batch."""
    doublings = max(0, math.ceil(math.log2(batch_ratio / FIRST_TABLE)))
    return _BASE_LIMIT + _TRAININGS_PER_DOUBLING * doublings


@dataclass
class SampleBudget:
    """The samples of the script's own run, and those that all other runs may take and have taken."""

    own_samples: int
    limit_samples: float
    spent_samples: int = 0

    def count_left(self, trainings: float = math.inf) -> float:
        """Count the samples that remain of the limit, or of ``trainings`` if that is lower."""
        return min(self.limit_samples, trainings * self.own_samples) - self.spent_samples


@dataclass(frozen=True, kw_only=True)
class ScalingEstimate:
    """How the script's run scales. Rates are factors on its own.

    Attributes:
        largest_batch: The largest that may be predicted.
        open_searches: The batches at which the best rate was still at the edge of those tried.
    """

    surface: LossSurface
    runs: tuple[Observation, ...]
    largest_batch: int
    open_searches: tuple[int, ...]

    @property
    def measured_batch(self) -> int:
        """The largest batch at which a run ended with a finite loss."""
        return max(run.global_batch for run in self.runs if run.loss < math.inf)

    @property
    def tuned_share(self) -> float:
        """The share of its steps that the script needs at a tuned rate, at most 1."""
        own = self.surface.own
        return self.predict_steps(own.global_batch) / own.steps

    def predict_steps(self, global_batch: int) -> float:
        """Return the steps to the script's final loss, at a tuned rate."""
        return min(self.surface.predict_steps(global_batch), self.surface.own.steps)

    def predict_rate(self, global_batch: int, steps: int) -> float:
        """Return the best rate, but stay within those trained and well below those that diverged."""
        limits = [max(run.rate for run in self.runs if run.loss < math.inf)]
        for run in self.runs:
            if run.loss == math.inf:
                limits.append(0.55 * run.rate * max(1, global_batch / run.global_batch))
        return min(self.surface.predict_rate(global_batch, steps), *limits)

    def to_dict(self) -> dict[str, Any]:
        """Summarize it. ``critical_batch`` is B_crit through the smallest and the largest batch."""
        batch, steps, _, _ = self.surface.own
        speedup = self.predict_steps(batch) / self.predict_steps(self.largest_batch)
        shortfall = self.largest_batch / batch - speedup
        critical = self.largest_batch * (speedup - 1) / shortfall if shortfall > 0 else math.inf
        return {
            "global_batch": batch,
            "steps": steps,
            "critical_batch": critical,
            "tuned_share": self.tuned_share,
            "short_rate": self.predict_rate(batch, round(SHORT * steps)),
            "large_rate": self.predict_rate(LARGE * batch, round(SHORT * steps)),
            "is_rate_inside": batch not in self.open_searches,
            "measured_batch": self.measured_batch,
        }


def estimate_scaling(
    train: Callable[[int, int, float], float],
    own: Observation,
    budget: SampleBudget,
    *,
    max_batch: int,
    largest_wins: Callable[[ScalingEstimate], bool],
) -> ScalingEstimate:
    """Measure at growing batches until a smaller one wins, or ``max_batch`` or the budget is reached.

    Args:
        train: Maps a global batch, steps and a rate to a final loss, and adds its samples to ``budget``.
        largest_wins: Whether an estimate's largest batch is the one to advise.

    Raises:
        InconclusiveStudyError: More samples did not lower the loss, or no larger batch has a result.
    """
    runs = _Measurements(train, own, budget)
    runs.measure_own_batch()
    if not runs.search_near_goal(LARGE * own.global_batch, FIRST_TRAININGS):
        raise InconclusiveStudyError(
            f"The runs at global batch {LARGE * own.global_batch} diverged or exceeded the cost limit. "
            "Give the script a warm-up or gradient clipping, or raise --max-trainings."
        )
    for times in _FIRST_GOAL_RUNS:
        if times <= LARGE or times * own.global_batch <= max_batch:
            runs.train_to_goal(times * own.global_batch, FIRST_TRAININGS)
    estimate = runs.estimate(FIRST_TABLE * own.global_batch)
    searched = LARGE * own.global_batch
    while estimate.largest_batch < max_batch and largest_wins(estimate):
        batch = 2 * estimate.largest_batch
        if largest_wins(replace(estimate, largest_batch=batch)):
            batch = LARGE * searched
        searched = min(batch, max_batch)
        if not runs.can_measure(searched):
            searched = min(2 * estimate.largest_batch, max_batch)
        if not (runs.can_measure(searched) and runs.search_near_goal(searched)):
            break
        runs.train_to_goal(searched)
        estimate = runs.estimate(searched)
    return estimate


class _Measurements:
    """The runs so far. ``trainings`` limits what they plan to cost in all, and the budget is firm."""

    def __init__(
        self, train: Callable[[int, int, float], float], own: Observation, budget: SampleBudget
    ) -> None:
        self._train = train
        self._own = own
        self._budget = budget
        self._runs: list[Observation] = []
        self._open_searches: list[int] = []
        self._surface: LossSurface | None = None

    def estimate(self, largest_batch: int) -> ScalingEstimate:
        if self._surface is None:
            self._surface = LossSurface.fit(self._own, self._runs)
        return ScalingEstimate(
            surface=self._surface,
            runs=tuple(self._runs),
            largest_batch=largest_batch,
            open_searches=tuple(self._open_searches),
        )

    def measure_own_batch(self) -> None:
        """Search the rate, and check that the loss falls with the samples."""
        batch, steps, _, final_loss = self._own
        rate, short_loss = self._search_rate(batch, round(SHORT * steps), 2.0)
        if short_loss == math.inf:
            raise InconclusiveStudyError(
                f"The shortened runs at global batch {batch} diverged or exceeded the cost limit. Give "
                "the script gradient clipping, or raise --max-trainings."
            )
        if final_loss < short_loss or batch * steps / 2 > self._budget.count_left():
            return
        # Either the script's rate is poor, or more samples do not help.
        long_loss = self._run(batch, steps // 2, round_rate(rate / 2))
        if not long_loss < short_loss:
            raise InconclusiveStudyError(
                f"Half of the training ends at a loss of {long_loss:.4g} and an eighth at "
                f"{short_loss:.4g}, so the loss does not tell how far a run has come. The script may "
                "overfit or have converged. Give it fewer steps or more data, or choose another --metric."
            )

    def can_measure(self, batch: int) -> bool:
        """Whether the budget allows a search and a run to the goal."""
        steps = max(2 * self.estimate(batch).predict_steps(batch), 4 * _FEWEST_STEPS)
        return steps * batch <= self._budget.count_left()

    def search_near_goal(self, batch: int, trainings: float = math.inf) -> bool:
        """Search the rate at ``batch``, and return whether any run had a finite loss."""
        surface = self.estimate(batch).surface
        affordable = self._budget.count_left(trainings) / (_SEARCH_PARTS * batch)
        wanted = _SEARCH_SHARE * surface.predict_steps(batch)
        steps = max(_FEWEST_STEPS, round(min(wanted, affordable)))
        _, loss = self._search_rate(batch, steps, round_rate(surface.predict_rate(batch, steps)))
        return loss < math.inf

    def train_to_goal(self, batch: int, trainings: float = math.inf) -> None:
        """Train the predicted steps, or as many as the budget allows if that is a fair part of them."""
        estimate = self.estimate(batch)
        wanted = estimate.predict_steps(batch)
        steps = min(round(wanted), int(self._budget.count_left(trainings) / batch))
        if steps >= 0.4 * wanted:
            self._run(batch, steps, round_rate(estimate.predict_rate(batch, steps)))

    def _search_rate(self, batch: int, steps: int, rate: float) -> tuple[float, float]:
        """Halve or double the rate until the best one is inside. Return it and its loss."""
        losses: dict[float, float] = {}
        best = rate
        while len(losses) < _MOST_RATES and batch * steps <= self._budget.count_left():
            losses[rate] = self._run(batch, steps, rate)
            # Of equal losses the smaller rate wins, so a search in which all diverge goes down.
            best = min(sorted(losses), key=losses.__getitem__)
            untried = [each for each in (2 * best, best / 2) if each not in losses]
            if not untried:
                return best, losses[best]
            rate = untried[0] if losses[best] < math.inf else untried[-1]
        self._open_searches.append(batch)
        return best, losses.get(best, math.inf)

    def _run(self, batch: int, steps: int, rate: float) -> float:
        loss = self._train(batch, steps, rate)
        loss = loss if math.isfinite(loss) else math.inf
        self._runs.append(Observation(batch, steps, rate, loss))
        self._surface = None
        return loss


def round_rate(rate: float) -> float:
    """Keep two digits, so that a resume asks for the same runs although a fit rounds differently."""
    return float(f"{rate:.2g}")


def find_minimum(losses: dict[float, float]) -> tuple[float, float, bool]:
    """Return the rate and loss at the vertex of a parabola, if the best rate has two neighbors."""
    rate, loss = next(iter(losses.items()))
    if rate / 2 not in losses or 2 * rate not in losses or loss == math.inf:
        return rate, loss, False
    low, high = losses[rate / 2] - loss, losses[2 * rate] - loss
    cap = 4 * max(min(low, high), 0.02 * abs(loss))  # A diverged neighbor must not bend it.
    low, high = min(low, cap), min(high, cap)
    if not 0 < low + high < math.inf:
        return rate, loss, True
    shift = (low - high) / (2 * (low + high))
    return rate * 2**shift, loss - (low - high) * shift / 4, True
