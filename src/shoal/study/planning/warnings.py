"""Check a study's design before it runs. The thresholds were measured on digits."""

from __future__ import annotations

import itertools
import math
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path

from shoal.study.analysis.steps_to_result import FEW_STEPS
from shoal.study.planning.probe import InitialError
from shoal.study.spec import StudySpec
from shoal.study.trials.curve_spec import CurveSpec
from shoal.study.trials.space import Discrete, Integer, Log
from shoal.study.workloads.workload import Workload

_TEXTS = tomllib.loads(Path(__file__).with_name("warnings.toml").read_text(encoding="utf-8"))

_NOISE = 0.1
"""Acceptable sd of ln S due to the validation set."""
_RELATIVE_VARIANCE = 225
_LOSS_RESPONSE = 1.2
"""Sensitivity of ln S to ln loss, measured on digits at cross entropies of 0.13 to 0.3."""
_ALIKE = 0.4
"""Below this coefficient of variation, the untrained loss counts as uniform over samples."""
_LEFT = 0.75
"""Loss of a misclassified sample over the untrained mean: 0.7 to 1 on digits and Fashion-MNIST."""


def needed_val_samples(error: float) -> int:
    """Return 225 (1 - p) / p, the samples that fix S to about 10 % at error rate p in (0, 1).

    The measured rate then has a relative error of 1/15, and S moves 1.4 times as much.
    """
    # Rounding can put the quotient just above an integer.
    return math.ceil(_RELATIVE_VARIANCE * (1 - error) / error - 1e-9)


def needed_for_loss(goal: float, untrained: InitialError) -> int:
    """Return (1.2 / 0.1)^2 (sd / mean)^2, the samples that fix S to about 10 % for a loss.

    The sd at the goal g is a guess. Cross entropy starts uniform and ends concentrated in a few
    samples of loss c, so (sd / mean)^2 = c/g - 1. Regression losses start spread out, and their
    relative variance is assumed to double.
    """
    if untrained.spread < _ALIKE:
        variance = max(_LEFT * max(untrained.mean) / goal - 1, 0.0)
    else:
        variance = 2 * untrained.spread**2
    return math.ceil((_LOSS_RESPONSE / _NOISE) ** 2 * variance - 1e-9)


def _say(name: str, **values: object) -> str:
    """Fill in a text of ``warnings.toml``."""
    return _TEXTS[name].format(**values)


def list_limitations(spec: StudySpec) -> list[str]:
    """List the questions that the study cannot answer, each with a remedy."""
    found: list[str] = []
    if not spec.budget.full:
        found += _TEXTS["not_full"]
        if spec.budget.kappa < 3:
            found.append(_say("small_kappa", kappa=spec.budget.kappa))
    if spec.repeats == 1:
        found.append(_say("one_repeat"))
    if spec.resolved.test is None:
        found.append(_say("no_test_data"))
    return found


def check_design(
    spec: StudySpec,
    workload: Workload,
    initial: InitialError,
    steps: Mapping[tuple[str, int], int],
    validation_noise: float | None = None,
) -> list[str]:
    """List the weaknesses of a study's design, using any measurements so far."""
    return [
        *_met_at_start(spec, initial),
        *_validation(spec, workload, initial, validation_noise),
        *_resolution(spec, steps),
        *_decays(spec),
        *_design(spec),
    ]


def _met_at_start(spec: StudySpec, initial: InitialError) -> Iterator[str]:
    errors = initial.mean
    for goal in spec.goals:
        if met := sum(error < goal.value for error in errors):
            yield _say("met_at_start", goal=goal, met=met, models=len(errors), best=min(errors))


def _validation(
    spec: StudySpec, workload: Workload, initial: InitialError, measured: float | None
) -> Iterator[str]:
    count, goal = workload.samples("val"), spec.hardest_goal
    if not callable(workload.metrics[goal.metric.partition("/")[2]]):
        yield _say("no_per_sample", goal=goal, count=count)
        return
    if measured is not None:
        need = math.ceil(count * (measured / _NOISE) ** 2)
        why = f"measured: resampling moves the steps by {100 * measured:.0f} %"
    elif initial.is_zero_one and goal.value < 1:
        need, why = needed_val_samples(goal.value), f"225 (1 - p) / p at p = {goal.value:g}"
    else:
        need = needed_for_loss(goal.value, initial)
        why = _say("guessed_need")
    if count < need:
        yield _say("few_samples", goal=goal, count=count, need=need, why=why)


def _resolution(spec: StudySpec, steps: Mapping[tuple[str, int], int]) -> Iterator[str]:
    for (curve, batch), count in sorted(steps.items()):
        if count < FEW_STEPS:
            yield _say("few_steps", curve=curve, batch=batch, count=count, fewest=FEW_STEPS)
    if spec.steps < FEW_STEPS:
        yield _say("short_budget", steps=spec.budget.steps, fewest=FEW_STEPS)
    if (ratio := spec.grid.ratio**spec.grid.stride) > 1.05 + 1e-9:
        yield _say("coarse_grid", ratio=ratio, percent=100 * (ratio - 1))
    for low, high in itertools.pairwise(spec.global_batches):
        if high > 2 * low:
            yield _say("far_batches", low=low, high=high, double=2 * low)


def _decays(spec: StudySpec) -> Iterator[str]:
    for name, curve in spec.curves.items():
        if "decay_steps" in curve.defaults:
            found = (_check_decay(curve, batch, spec.steps) for batch in spec.global_batches)
            for line in dict.fromkeys(itertools.chain(*found)):
                yield f"curves.{name}: {line}"


def _check_decay(curve: CurveSpec, batch: int, budget_steps: int) -> Iterator[str]:
    """Warn if S may come near the shortest decay, where it would only reflect the range."""
    scale = curve.space_at(batch).get("decay_steps")
    if scale is None:
        yield _say("fixed_decay", steps=curve.fixed["decay_steps"])
        return
    if not (isinstance(scale, Log | Discrete) or (isinstance(scale, Integer) and scale.log)):
        yield _say("uniform_decay", scale=scale)
    if scale.min > budget_steps / 20:
        yield _say("long_decay", least=scale.min, budget=budget_steps, void=2 * scale.min)


def _design(spec: StudySpec) -> Iterator[str]:
    budget = spec.budget
    if 1 < spec.repeats < 5:
        yield _say("few_repeats", repeats=spec.repeats)
    if budget.feasible < 20:
        yield _say("few_trials", trials=budget.feasible)
    if budget.draws < 2 * budget.feasible:
        yield _say("few_draws", draws=budget.draws, spare=budget.draws - budget.feasible)
