"""The steps that tuned runs of a script need to reach its loss, as :mod:`.criteria` defines them."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from statistics import fmean

from benchmarks.advice import criteria
from shoal.study.rate_search import search_rate
from shoal.study.scripts.originals import undoing_writes
from shoal.study.scripts.pilot import inspect_script
from shoal.study.scripts.process import TrialServer
from shoal.study.scripts.whole_runs import WholeRun, WholeRuns

_MOST_LENGTHS = 6


def _read_loss(run: WholeRun) -> float:
    assert run.value is not None
    return run.value if math.isfinite(run.value) else math.inf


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


def find_length(measure_loss: Callable[[int], float], target: float, steps: int) -> float | None:
    """Return the steps of a run that ends at ``target``, if a search from ``steps`` finds them."""
    losses: dict[int, float] = {}
    for _ in range(_MOST_LENGTHS):
        losses[steps] = measure_loss(steps)
        short = max((n for n in losses if losses[n] > target), default=None)
        long = min((n for n in losses if losses[n] <= target), default=None)
        if short and long:
            weight = (target - losses[long]) / (losses[short] - losses[long])
            return (long**-0.5 + weight * (short**-0.5 - long**-0.5)) ** -2
        steps = round(steps * criteria.LENGTH_RATIO ** (1 if short else -1))
    return None


def compute_cost(batch: float, steps: float | None) -> float:
    """Return steps times samples."""
    return batch * steps**2 if steps else math.inf


def choose_best_batch(steps: Mapping[int, float | None]) -> int:
    return min(steps, key=lambda batch: compute_cost(batch, steps[batch]))


class Reference:
    """Trains a script on the criteria's seeds, and keeps the runs in ``journal``.

    Attributes:
        true_steps, rates: By global batch, for those that have been tuned.
    """

    def __init__(self, server: TrialServer, path: Path, journal: Path) -> None:
        self._server = server
        self._journal = journal
        self._script, facts = inspect_script(server, path, [], None)
        self.batch: int = facts["global_batch"]
        self.steps: int = facts["steps"]

        runs = self._open_runs()
        own = [runs.train_own(self.batch, self.steps, seed=seed) for seed in criteria.FRESH_SEEDS]
        self._own = own[0]
        self.target = fmean(map(_read_loss, own))
        self.true_steps: dict[int, float | None] = {}
        self.rates: dict[int, float] = {}

    def _open_runs(self, *arguments: str) -> WholeRuns:
        script = replace(self._script, arguments=arguments)
        return WholeRuns(self._server, script, self._journal, "val/loss")

    def measure_loss(
        self,
        batch: int,
        steps: int,
        rate: float,
        *,
        seeds: Sequence[int] = criteria.FRESH_SEEDS,
        growth: tuple[float, ...] = (),
    ) -> float:
        """Return the mean final loss. ``batch`` is the last one if it grows."""
        runs = self._open_runs(f"--batch={max(batch >> len(growth), 1)}")
        return fmean(
            _read_loss(runs.train(self._own, batch, steps, rate, seed, batch_growth=growth))
            for seed in seeds
        )

    def tune(self, batch: int) -> None:
        """Find the true steps at ``batch``, starting from those of the nearest tuned batch."""
        if batch in self.true_steps:
            return
        nearest = min(self.rates, key=lambda known: abs(known - batch), default=self.batch)
        start = (self.true_steps.get(nearest) or 0.8 * self.steps) * (nearest / batch) ** 0.75
        self.rates[batch] = self.rates.get(nearest, 1.0)

        def measure_tuned_loss(steps: int) -> float:
            tried = search_rate(
                lambda rate: self.measure_loss(batch, steps, rate, seeds=[criteria.TUNING_SEED]),
                self.rates[batch] / math.sqrt(2),
                most=8,
            )
            self.rates[batch] = float(f"{find_minimum(tried)[0]:.3g}")
            return self.measure_loss(batch, steps, self.rates[batch])

        steps = find_length(measure_tuned_loss, self.target, round(start))
        self.true_steps[batch] = steps
        print(f"{self._script.path}: {steps} steps at batch {batch}", file=sys.stderr)

    def tune_past_best(self) -> None:
        """Tune the required batches, and further ones until the best has two worse neighbors."""
        for factor in criteria.BATCH_FACTORS:
            if factor <= criteria.REQUIRED_FACTOR:
                self.tune(factor * self.batch)
        while True:
            best = choose_best_batch(self.true_steps)
            untried = {max(best // 2, 1), 2 * best} - self.true_steps.keys()
            if not untried:
                return
            self.tune(untried.pop())


@contextmanager
def open_reference(script: Path, directory: Path) -> Iterator[Reference]:
    with undoing_writes(Path.cwd()), closing(TrialServer()) as server:
        yield Reference(server, script, directory / "reference.jsonl")
