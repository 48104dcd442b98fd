"""Choose the runs that tell how many steps larger batches need to reach a script's final loss.

Each run has the same seed and the whole schedule, compressed to its length. With B the script's batch:

1. Runs of an eighth of the samples search the rate at B.
2. At 4 B, runs of a third of the predicted steps search the rate. Then runs of the predicted length follow,
   because a run that ends near the loss needs little extrapolation.
3. While the largest batch is the best choice, step 2 is repeated at two or four times that batch.

Every prediction comes from a ``LossSurface`` that is fitted to all runs so far. A later call goes through
the stored runs in the same order, so it repeats none. Its result uses all of them, whatever its limits are.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, NoReturn

from shoal.errors import ResumableStop
from shoal.study.advise.loss_surface import LossSurface, Observation
from shoal.study.advise.steps import InconclusiveStudyError

SHORT = 1 / 8
LARGE = 4
FIRST_TABLE = 8  # The first measurement predicts up to this multiple of the script's batch.

# Costs, in units of the samples of the script's own run.
SMALLEST_LIMIT = (
    1.875  # Enough for three rates and _KEPT_TRAININGS, with room to wait for validations
)
FIRST_TRAININGS = 2.45  # The plan for steps 1 and 2, which keeps the usual advice below 3.5 in all
_KEPT_TRAININGS = 1  # Step 1 leaves half for the check for overfitting, and half for step 2.
_BASE_LIMIT = 4
_TRAININGS_PER_DOUBLING = 3
_MOST_DOUBLINGS = 3

_FEWEST_STEPS = 8
_SEARCH_SHARE = 1 / 3  # of the predicted steps
_SEARCH_PARTS = 7  # A run of a search gets at most one such part of the samples that are left.
_FEWEST_RATES = 3
_MOST_RATES = 16
_FIRST_GOAL_RUNS = (4, 8, 2)  # Multiples of the batch, in the order in which they get samples
_LEAST_GOAL_SHARE = 0.4  # A shorter run to the goal tells little more than those of the search.
_REUSED_SHARE = (
    0.8  # A stored run with this share of the steps takes the place of a run to the goal.
)
_STABLE_SHARE = 0.55  # of a rate that diverged. It just admits the search's next lower rate.
_EXPLODED_RATIO = (
    10  # A loss of this multiple of the first one counts as a divergence in a warning.
)
_SAFE_RATE_RATIO = 4  # Nearer to a rate that diverged, another seed may diverge too.


def plan_trainings(batch_ratio: float) -> float:
    """Return the default limit on the cost of advice for up to ``batch_ratio`` times the batch."""
    doublings = max(0, math.ceil(math.log2(batch_ratio / FIRST_TABLE)))
    return _BASE_LIMIT + _TRAININGS_PER_DOUBLING * min(doublings, _MOST_DOUBLINGS)


def find_mean_batch(global_batch: int, epoch_samples: int | None) -> int:
    """Return the samples per step. An epoch's short last step is neglected after four full ones."""
    if epoch_samples is None or LARGE * global_batch <= epoch_samples:
        return global_batch
    return round(epoch_samples / math.ceil(epoch_samples / global_batch))


class RunSettings(NamedTuple):
    """What identifies a shortened run. A growing batch is given by its final size."""

    global_batch: int
    steps: int
    rate: float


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
        limited_searches: Those of them at which the cost limit ended the search.
        diverged_batch: A batch beyond ``largest_batch`` at which every rate diverged, if any.
        epoch_samples: The size of the data, if it is known.
    """

    surface: LossSurface
    runs: tuple[Observation, ...]
    largest_batch: int
    open_searches: tuple[int, ...]
    limited_searches: tuple[int, ...]
    diverged_batch: int | None = None
    epoch_samples: int | None = None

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
        mean_batch = find_mean_batch(global_batch, self.epoch_samples)
        return min(self.surface.predict_steps(mean_batch), self.surface.own.steps)

    def predict_rate(self, global_batch: int, steps: int) -> float:
        """Return the best rate, up to :meth:`find_max_rate`."""
        mean_batch = find_mean_batch(global_batch, self.epoch_samples)
        return min(self.surface.predict_rate(mean_batch, steps), self.find_max_rate(global_batch))

    def find_max_rate(self, global_batch: int) -> float:
        """Return the highest rate that is within those trained, and well below those that diverged."""
        limits = [max(run.rate for run in self.runs if run.loss < math.inf)]
        for run in self.runs:
            if run.loss == math.inf:
                limits.append(_STABLE_SHARE * run.rate * max(1, global_batch / run.global_batch))
        return min(limits)

    def find_near_divergence(
        self, global_batch: int, rate: float, first_loss: float
    ) -> Observation | None:
        """Return a run that diverged near ``rate``, at this batch or a smaller one. Its loss may be finite."""
        limit = _EXPLODED_RATIO * max(abs(first_loss), abs(self.surface.own.loss))
        diverged = [r for r in self.runs if r.global_batch <= global_batch and r.loss > limit]
        near = [run for run in diverged if run.rate < _SAFE_RATE_RATIO * rate]
        return max(near, key=lambda run: (run.global_batch, -run.rate), default=None)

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
    epoch_samples: int | None = None,
    stored: Sequence[RunSettings] = (),
    first_runs: Sequence[RunSettings] = (),
    describe_loss: Callable[[float], str] = "a loss of {:.4g}".format,
) -> ScalingEstimate:
    """Measure at growing batches until a smaller one wins, or ``max_batch`` or the budget is reached.

    Args:
        train: Maps a global batch, steps and a rate to a final loss, and adds its samples to ``budget``.
        largest_wins: Whether an estimate's largest batch is the one to advise.
        epoch_samples: The size of the data, if it is known.
        stored: The runs whose results ``train`` already has, the oldest first.
        first_runs: Stored runs that take the place of steps 1 and 2.
        describe_loss: Shows a loss in a message.

    Raises:
        InconclusiveStudyError: More samples did not lower the loss, or all runs of step 1 or 2 diverged.
        ResumableStop: The budget does not allow steps 1 and 2.
    """
    runs = _Measurements(train, own, budget, epoch_samples, stored)
    if first_runs:
        runs.load_first_table(first_runs)
    else:
        runs.measure_first_table(max_batch, describe_loss)
    largest_batch = FIRST_TABLE * own.global_batch
    searched_batch = LARGE * own.global_batch
    while True:
        batch = runs.find_stored_batch(largest_batch, max_batch)
        if batch is None:
            estimate = runs.estimate_from_all(largest_batch)
            if estimate.largest_batch < max_batch and largest_wins(estimate):
                batch = _choose_next_batch(runs, estimate, searched_batch, max_batch, largest_wins)
            if batch is None:
                return estimate
        if not runs.search_near_goal(batch):
            estimate = runs.estimate_from_all(largest_batch)
            return replace(estimate, diverged_batch=batch if runs.has_diverged(batch) else None)
        runs.train_to_goal(batch)
        largest_batch = searched_batch = batch


def _choose_next_batch(
    runs: _Measurements,
    estimate: ScalingEstimate,
    searched_batch: int,
    max_batch: int,
    largest_wins: Callable[[ScalingEstimate], bool],
) -> int | None:
    """Double the largest batch, or go further if that would win too. None if the budget is too small."""
    doubled = 2 * estimate.largest_batch
    batches = [min(doubled, max_batch)]
    if largest_wins(replace(estimate, largest_batch=doubled)):
        batches.insert(0, min(LARGE * searched_batch, max_batch))
    return next(filter(runs.can_measure, batches), None)


class _Measurements:
    """The runs so far. ``trainings`` limits what they plan to cost in all, and the budget is firm."""

    def __init__(
        self,
        train: Callable[[int, int, float], float],
        own: Observation,
        budget: SampleBudget,
        epoch_samples: int | None,
        stored: Sequence[RunSettings],
    ) -> None:
        self._train = train
        self._own = own
        self._budget = budget
        self._epoch_samples = epoch_samples
        self._stored = stored
        self._runs: list[Observation] = []
        self._open_searches: list[int] = []
        self._limited_searches: list[int] = []
        self._surface: LossSurface | None = None

    def estimate(self, largest_batch: int) -> ScalingEstimate:
        # The model has no batch that fails at every rate, so such runs stay out of the fit.
        runs = [run for run in self._runs if not self.has_diverged(run.global_batch)]
        if self._surface is None:
            fitted = [
                run._replace(global_batch=find_mean_batch(run.global_batch, self._epoch_samples))
                for run in runs
            ]
            self._surface = LossSurface.fit(self._own, fitted)
        return ScalingEstimate(
            surface=self._surface,
            runs=tuple(runs),
            largest_batch=largest_batch,
            open_searches=tuple(self._open_searches),
            limited_searches=tuple(self._limited_searches),
            epoch_samples=self._epoch_samples,
        )

    def estimate_from_all(self, largest_batch: int) -> ScalingEstimate:
        """Also fit the stored runs that this call has not asked for, and predict up to their batch."""
        for batch in sorted({run.global_batch for run in self._stored}):
            for run in self._list_unused(batch):
                self._run(*run)
        estimate = self.estimate(largest_batch)
        return replace(estimate, largest_batch=max(largest_batch, estimate.measured_batch))

    def find_stored_batch(self, above: int, max_batch: int) -> int | None:
        """Return the next larger batch that an earlier call began to measure, if any."""
        batches = (run.global_batch for run in self._stored)
        return min((batch for batch in batches if above < batch <= max_batch), default=None)

    def load_first_table(self, runs: Sequence[RunSettings]) -> None:
        """Take stored runs, which begin with a search at the script's batch."""
        for run in runs:
            self._run(*run)
        batch, steps, _ = runs[0]
        losses = {r.rate: r.loss for r in self._runs if (r.global_batch, r.steps) == (batch, steps)}
        if min(losses, key=losses.__getitem__) in (min(losses), max(losses)):
            self._open_searches.append(batch)

    def measure_first_table(self, max_batch: int, describe_loss: Callable[[float], str]) -> None:
        batch, steps, _, final_loss = self._own
        kept_samples = _KEPT_TRAININGS * self._budget.own_samples
        rate, short_loss = self._search_rate(batch, round(SHORT * steps), 2.0, kept_samples)
        if short_loss == math.inf:
            self._stop_without_result(batch)
        if short_loss <= final_loss:  # Either the script's rate is poor, or samples do not help.
            self._check_loss_falls(rate, short_loss, describe_loss)
        if not self.search_near_goal(LARGE * batch, FIRST_TRAININGS):
            self._stop_without_result(LARGE * batch)
        for times in _FIRST_GOAL_RUNS:
            if times <= LARGE or times * batch <= max_batch:
                self.train_to_goal(times * batch, FIRST_TRAININGS)

    def _check_loss_falls(
        self, short_rate: float, short_loss: float, describe_loss: Callable[[float], str]
    ) -> None:
        batch, steps = self._own.global_batch, self._own.steps // 2
        run = RunSettings(batch, steps, round_rate(short_rate / 2))
        if not self._can_afford(run):
            raise ResumableStop(
                "The run that checks for overfitting would exceed --max-trainings. Raise it, and run "
                "the same command to resume."
            )
        long_loss = self._run(*run)
        if not long_loss < short_loss:
            raise InconclusiveStudyError(
                f"Half of the training ends at {describe_loss(long_loss)} and an eighth at "
                f"{describe_loss(short_loss)}, so that does not tell how far a run has come. The script may "
                "overfit or have converged. Give it fewer steps or more data, or choose another --metric."
            )

    def _stop_without_result(self, batch: int) -> NoReturn:
        if self.has_diverged(batch):
            raise InconclusiveStudyError(
                f"All shortened runs at global batch {batch} diverged. Give the script a warm-up or "
                "gradient clipping."
            )
        raise ResumableStop(
            f"The next run, at global batch {batch}, would exceed --max-trainings. Raise it, and run "
            "the same command to resume."
        )

    def has_diverged(self, batch: int) -> bool:
        """Whether several rates were tried at ``batch``, and all diverged."""
        losses = [run.loss for run in self._runs if run.global_batch == batch]
        return len(losses) >= _FEWEST_RATES and min(losses) == math.inf

    def can_measure(self, batch: int) -> bool:
        """Whether the budget allows a search and a run to the goal."""
        steps = max(2 * self.estimate(batch).predict_steps(batch), 4 * _FEWEST_STEPS)
        return steps * batch <= self._budget.count_left()

    def search_near_goal(self, batch: int, trainings: float = math.inf) -> bool:
        """Search the rate at ``batch``, and return whether any run had a finite loss."""
        # A stored search is continued, although another limit would plan another length.
        stored = self._list_unused(batch)
        first = stored[0] if stored else self._plan_search(batch, trainings)
        _, loss = self._search_rate(*first)
        return loss < math.inf

    def _plan_search(self, batch: int, trainings: float) -> RunSettings:
        surface = self.estimate(batch).surface
        mean_batch = find_mean_batch(batch, self._epoch_samples)
        affordable = self._budget.count_left(trainings) / (_SEARCH_PARTS * batch)
        wanted = _SEARCH_SHARE * surface.predict_steps(mean_batch)
        steps = max(_FEWEST_STEPS, round(min(wanted, affordable)))
        return RunSettings(batch, steps, round_rate(surface.predict_rate(mean_batch, steps)))

    def train_to_goal(self, batch: int, trainings: float = math.inf) -> None:
        """Train the predicted steps, or as many as the budget allows if that is a fair part of them."""
        estimate = self.estimate(batch)
        wanted = estimate.predict_steps(batch)
        stored_steps = 0
        for run in self._list_unused(batch):
            self._run(*run)
            stored_steps = max(stored_steps, run.steps)
        steps = min(round(wanted), int(self._budget.count_left(trainings) / batch))
        if steps >= _LEAST_GOAL_SHARE * wanted and stored_steps < _REUSED_SHARE * steps:
            self._run(batch, steps, round_rate(estimate.predict_rate(batch, steps)))

    def _can_afford(self, run: RunSettings, kept_samples: float = 0) -> bool:
        samples = run.global_batch * run.steps + kept_samples
        return run in self._stored or samples <= self._budget.count_left()

    def _list_unused(self, batch: int) -> list[RunSettings]:
        used = {RunSettings(run.global_batch, run.steps, run.rate) for run in self._runs}
        return [run for run in self._stored if run.global_batch == batch and run not in used]

    def _search_rate(
        self, batch: int, steps: int, rate: float, kept_samples: float = 0
    ) -> tuple[float, float]:
        """Halve or double the rate until the best one is inside. Return it and its loss.

        After its first few rates, the search leaves ``kept_samples`` of the budget.
        """
        losses: dict[float, float] = {}
        best = rate
        while len(losses) < _MOST_RATES:
            kept = kept_samples if len(losses) >= _FEWEST_RATES else 0
            if not self._can_afford(RunSettings(batch, steps, rate), kept):
                self._limited_searches.append(batch)
                break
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
