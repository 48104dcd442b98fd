"""Synthetic training curves with known steps to a goal, for end-to-end tests of studies.

A trial with effective learning rate ``r = lr / (1 - momentum)`` at global batch B crosses the goal, but
for noise, exactly at

    T = S(B) (1 + (ln(r / r*(B)) / width)^2)        S(B) = S_min + E_min / B

where ``r*(B) = min(rate B, largest_rate)`` is the best one: linear in B, then capped. Its
validation error falls as ``e(t) = e_inf + (goal - e_inf) q^(1 - t / T)``, q such that e(0) is the
error at the start, times log-normal noise of the evaluation. A trial above the stability limit
diverges within a few steps. Tests can thus specify the scaling regimes, optimum, boundary cases,
ties, censoring and divergence, and compare a study's findings with them.

:class:`SyntheticWorkshop` stands in for engines and evaluation in a real study directory. Its state
is a hash chain over the steps done, which the evaluator checks: a step lost, repeated or taken from
another trial is an error, not a slightly different number.

Source: our own model; it is not from Shallue et al. 2019.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor, nn

from shoal.study.engines.contract import Engine, SavedTrial
from shoal.study.execution.evaluation import PerSampleMetric
from shoal.study.execution.search_run import SearchEvaluator
from shoal.study.trials.records import Curve, Evaluation, Measured, SearchKey, Trial
from shoal.study.workloads.workload import Workload, cross_entropy

_MODULUS = 2**61 - 1
_LUCK = -1
"""Pseudo-step that keys a trial's own random number."""
_FACTOR = 437_799_614_237_992_725 % _MODULUS


@dataclass(frozen=True, kw_only=True)
class SyntheticCurves:
    """A model of the measurements of every trial in a synthetic study.

    Args:
        smallest_steps: S_min, the plateau, > 0.
        fewest_samples: E_min, > 0; the critical batch is ``E_min / S_min``.
        goal: validation error at which S is defined, in (``end_error``, ``start_error``).
        start_error: error before training, < 1.
        end_error: error that training tends to.
        rate: best effective learning rate per sample of the batch, while it scales linearly.
        largest_rate: its cap.
        width: the error in log learning rate that doubles the steps; infinite makes all trials of a
            batch tie.
        stable_lr: trials with ``lr > stable_lr (1 + momentum)`` diverge.
        noise: standard deviation of the log of an evaluation.
        luck: standard deviation of the log of a trial's T, by its seed.
        hopeless: global batches at which no trial comes below twice the goal.

    Raises:
        ValueError: a number outside its range.
    """

    smallest_steps: float = 100.0
    fewest_samples: float = 3200.0
    goal: float = 0.1
    start_error: float = 0.9
    end_error: float = 0.02
    rate: float = 0.02
    largest_rate: float = 1.0
    width: float = 0.8
    stable_lr: float = 4.0
    noise: float = 0.0
    luck: float = 0.0
    hopeless: frozenset[int] = field(default_factory=frozenset[int])

    def __post_init__(self) -> None:
        positive = (
            "smallest_steps",
            "fewest_samples",
            "rate",
            "largest_rate",
            "width",
            "stable_lr",
        )
        for name in positive:
            if not getattr(self, name) > 0:
                raise ValueError(f"{name} must be positive, got {getattr(self, name)}.")
        if not 0 <= self.end_error < self.goal < self.start_error < 1:
            raise ValueError(
                f"Expected 0 <= end_error < goal < start_error < 1, got {self.end_error}, "
                f"{self.goal} and {self.start_error}."
            )
        if self.noise < 0 or self.luck < 0:
            raise ValueError(
                f"noise and luck must be at least 0, got {self.noise} and {self.luck}."
            )

    @property
    def critical_batch(self) -> float:
        """``E_min / S_min``."""
        return self.fewest_samples / self.smallest_steps

    def steps(self, global_batch: int) -> float:
        """Return S(B) for the best setting, without noise."""
        return self.smallest_steps + self.fewest_samples / global_batch

    def best_rate(self, global_batch: int) -> float:
        """Return r*(B)."""
        return min(self.rate * global_batch, self.largest_rate)

    def crossing(self, trial: Trial) -> float:
        """Return the step T at which the noise-free curve meets the goal, or infinity."""
        if trial.search.global_batch in self.hopeless or self.diverges_at(trial) is not None:
            return math.inf
        batch = trial.search.global_batch
        off = math.log(_effective(trial) / self.best_rate(batch)) / self.width
        luck = math.exp(self.luck * float(_normals(trial.seed, _LUCK)[0])) if self.luck else 1.0
        return self.steps(batch) * (1 + off**2) * luck

    def diverges_at(self, trial: Trial) -> int | None:
        """Return the step at which the trial diverges, or None if it is stable."""
        limit = self.stable_lr * (1 + trial.parameters.get("momentum", 0.0))
        if trial.parameters["lr"] <= limit:
            return None
        # Larger learning rates diverge sooner.
        return 1 + round(8 / math.log1p(trial.parameters["lr"] / limit))

    def evaluation(self, trial: Trial, step: int) -> Evaluation:
        """Return the deterministic evaluation of ``trial`` at ``step``."""
        bad = self.diverges_at(trial)
        if bad is not None and step >= bad:
            lost = Measured(math.inf if trial.seed % 2 else math.nan)
            names = ("train/cross_entropy_error", *_names("val"), *_names("test"))
            return Evaluation(step=step, metrics=dict.fromkeys(names, lost), diverged=True)
        error = self._error(trial, step)
        noise = _normals(trial.seed, step) if self.noise else np.zeros(3)
        metrics: dict[str, Measured] = {}
        for split, near, draw in (("train", 0.8, 2), ("val", 1.0, 0), ("test", 1.05, 1)):
            value = min(near * error * math.exp(self.noise * float(noise[draw])), 1.0)
            metrics[f"{split}/classification_error"] = Measured(value)
            # Any increasing function works. This one gives about ln 10 for an untrained model.
            metrics[f"{split}/cross_entropy_error"] = Measured(2.5 * value)
        return Evaluation(step=step, metrics=metrics)

    def curve(self, trial: Trial, steps: Sequence[int]) -> Curve:
        """Evaluate a trial at increasing steps, stopping if it diverges."""
        curve = Curve()
        for step in steps:
            curve.evaluations.append(self.evaluation(trial, step))
            if curve.evaluations[-1].diverged:
                break
        return curve

    def workload(self, train_samples: int = 4096) -> Workload:
        """Create a placeholder workload that names the metrics and is never trained."""
        x = torch.zeros(train_samples, 1)
        y = torch.zeros(train_samples, dtype=torch.int64)
        return Workload(
            name=f"synthetic_curves {self}",
            model=lambda: nn.Linear(1, 2),
            loss=cross_entropy,
            train=(x, y),
            val=(x[:8], y[:8]),
            test=(x[:8], y[:8]),
        )

    def _error(self, trial: Trial, step: int) -> float:
        crossing = self.crossing(trial)
        if math.isinf(crossing):
            floor = 2 * self.goal
            return floor + (self.start_error - floor) * 2 ** (-step / 100)
        if step == crossing:
            # Return the goal exactly, to test that a tie does not count as reaching it.
            return self.goal
        ratio = (self.start_error - self.end_error) / (self.goal - self.end_error)
        return self.end_error + (self.goal - self.end_error) * ratio ** (1 - step / crossing)


class SyntheticEngine:
    """A fake :class:`Engine` whose weights are a hash chain over a trial's steps."""

    name = "synthetic"

    def __init__(self) -> None:
        self._held: dict[int, tuple[Trial, int, int]] = {}
        self._admitted: dict[int, Trial] = {}  # for the evaluator, also after a release

    def admit(self, trial: Trial, saved: SavedTrial | None = None) -> None:
        if trial.id in self._held:
            raise ValueError(f"Trial {trial.id} is already admitted. Release it first.")
        self._admitted[trial.id] = trial
        if saved is None:
            self._held[trial.id] = (trial, 0, chained(trial.seed, 0))
        else:
            self._held[trial.id] = (trial, saved.step, int(saved.tensors["p/chain"]))

    def advance(self, targets: Mapping[int, int]) -> None:
        for number, target in targets.items():
            trial, step, chain = self._held[number]
            if target > step:
                chain = _advance_chain(chain, trial.seed, target - step)
                self._held[number] = (trial, target, chain)

    def portions(self, trials: Sequence[int]) -> Sequence[Sequence[int]]:
        """Group trials in pairs, so that a round has several groups."""
        return [list(trials[start : start + 2]) for start in range(0, len(trials), 2)]

    def outputs(self, trials: Sequence[int], inputs: Tensor) -> Tensor | None:
        return None

    def step(self, trial: int) -> int:
        return self._held[trial][1]

    def losses(self, trial: int) -> tuple[float, float]:
        """Return constant losses. The evaluator simulates divergence."""
        return (1.0, 1.0) if self._held[trial][1] else (math.nan, math.nan)

    def weights(self, trial: int) -> Mapping[str, Tensor]:
        """Return the hash chain and the trial's seed."""
        held, _, chain = self._held[trial]
        return {"chain": torch.tensor(chain), "seed": torch.tensor(held.seed)}

    def save(self, trial: int) -> SavedTrial:
        first, recent = self.losses(trial)
        return SavedTrial(
            step=self.step(trial),
            tensors={"p/chain": torch.tensor(self._held[trial][2])},
            first_loss=first,
            recent_loss=recent,
        )

    def release(self, trial: int) -> None:
        del self._held[trial]


class SyntheticMeasuring:
    """Evaluates the trials of a :class:`SyntheticEngine` after checking their chains."""

    def __init__(self, curves: SyntheticCurves, trials: Mapping[int, Trial]) -> None:
        self._curves = curves
        self._trials = trials
        self._seen: dict[int, int] = {}

    def evaluate(
        self, trial: int, step: int, weights: Mapping[str, Tensor], losses: tuple[float, float]
    ) -> Evaluation:
        """Return the synthetic evaluation.

        Raises:
            AssertionError: the weights are not those of ``trial`` after exactly ``step`` steps, or it
                was evaluated out of order.
        """
        held = self._trials[trial]
        assert int(weights["seed"]) == held.seed, (trial, step, "weights of another trial")
        assert int(weights["chain"]) == chained(held.seed, step), (
            trial,
            step,
            "steps lost or done twice",
        )
        assert math.isnan(losses[0]) == (step == 0), (trial, step, losses)
        assert self._seen.get(trial, -1) < step, (trial, step, "evaluated out of order")
        self._seen[trial] = step
        return self._curves.evaluation(held, step)

    def evaluate_portion(self, engine: Engine, steps: Mapping[int, int]) -> dict[int, Evaluation]:
        return {
            trial: self.evaluate(trial, step, engine.weights(trial), engine.losses(trial))
            for trial, step in steps.items()
        }

    def measure(self, weights: Mapping[str, Tensor], split: str) -> dict[str, Measured]:
        """Return a split's metrics at the trial's last evaluation."""
        seed = int(weights["seed"])
        trial = next(trial for trial in self._trials.values() if trial.seed == seed)
        measured = self._curves.evaluation(trial, self._seen[trial.id]).metrics
        return {name: value for name, value in measured.items() if name.startswith(f"{split}/")}

    def outcomes(self, trial: int) -> Sequence[PerSampleMetric]:
        return ()

    def forget(self, trial: int) -> None:
        self._seen.pop(trial, None)

    def state_dict(self) -> dict[str, object]:
        return {str(trial): step for trial, step in self._seen.items()}

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        self._seen = {int(trial): int(str(step)) for trial, step in state.items()}


class SyntheticWorkshop:
    """An engine factory that makes a study runner measure ``curves`` instead of training."""

    def __init__(self, curves: SyntheticCurves) -> None:
        self._curves = curves
        self._engines: dict[SearchKey, SyntheticEngine] = {}

    def engine(self, key: SearchKey) -> Engine:
        self._engines[key] = SyntheticEngine()
        return self._engines[key]

    def measuring(self, key: SearchKey) -> SearchEvaluator:
        """Create an evaluator for the search's most recent engine."""
        return SyntheticMeasuring(self._curves, self._engines[key]._admitted)


def chained(seed: int, steps: int) -> int:
    """Return a trial's hash chain after ``steps`` steps."""
    return _advance_chain(seed % _MODULUS, seed, steps)


def _advance_chain(chain: int, seed: int, steps: int) -> int:
    """``steps`` rounds of ``c <- a c + seed`` at once."""
    power = pow(_FACTOR, steps, _MODULUS)
    total = (power - 1) * pow(_FACTOR - 1, -1, _MODULUS)
    return (chain * power + seed * total) % _MODULUS


def _effective(trial: Trial) -> float:
    return trial.parameters["lr"] / (1 - trial.parameters.get("momentum", 0.0))


def _names(split: str) -> tuple[str, str]:
    return f"{split}/classification_error", f"{split}/cross_entropy_error"


def _normals(seed: int, step: int) -> np.ndarray:
    """Three independent normal numbers, a function of seed and step alone."""
    # Put the step in the second counter word, so that streams of adjacent steps never overlap.
    counter = np.array([0, step + 1, 0, 0], dtype=np.uint64)
    return np.random.Generator(np.random.Philox(key=seed, counter=counter)).standard_normal(3)
