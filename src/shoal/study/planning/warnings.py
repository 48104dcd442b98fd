"""Check a study's design before it runs. The thresholds were measured on digits."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping

from shoal.study.analysis.steps_to_result import FEW_STEPS
from shoal.study.planning.probe import InitialError
from shoal.study.spec import StudySpec
from shoal.study.trials.schedule import DecayRange
from shoal.study.trials.space import Discrete, Integer, Log, Scale
from shoal.study.workloads.workload import Workload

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


def list_limitations(spec: StudySpec) -> list[str]:
    """List the questions that the study cannot answer, each with a remedy."""
    found: list[str] = []
    if not spec.budget.full:
        horizon = "the horizon (kappa times the steps to the hardest goal)"
        found += [
            "best error under a step or sample budget: trials stop at " + horizon + "; use --full",
            "whether a trial would have reached the goal after the horizon; use --full",
            "goals harder than the hardest declared one; declare them now or use --full",
            "the fraction of trials that diverge over the whole budget; use --full",
        ]
        if spec.budget.kappa < 3:
            found.append(
                "whether an optimum is at the edge of its range: at kappa = "
                f"{spec.budget.kappa:g}, fewer than 5 trials may reach the goal; set kappa = 3"
            )
    if spec.repeats == 1:
        found.append("intervals: they need several searches per point; set repeats = 5")
    if spec.resolved.test is None:
        found.append("the test error at the crossing: the workload has no test data")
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
    for goal in spec.goals:
        met = sum(error < goal.value for error in initial.mean)
        if met:
            yield (
                f"the goal {goal.metric} < {goal.value:g} is met at step 0 by {met} of "
                f"{len(initial.mean)} untrained models (best {min(initial.mean):.4g}): its steps to result "
                "are 0; choose a harder goal"
            )


def _validation(
    spec: StudySpec, workload: Workload, initial: InitialError, measured: float | None
) -> Iterator[str]:
    count, goal = workload.samples("val"), spec.hardest_goal
    if not callable(workload.metrics[goal.metric.partition("/")[2]]):
        yield (
            f"validation: {goal.metric} has no per-sample values, so every evaluation reads all "
            f"{count} samples and the report cannot estimate validation noise."
        )
        return
    if measured is not None:
        need = math.ceil(count * (measured / _NOISE) ** 2)
        why = f"measured: resampling moves the steps by {100 * measured:.0f} %"
    elif initial.is_zero_one and goal.value < 1:
        need, why = needed_val_samples(goal.value), f"225 (1 - p) / p at p = {goal.value:g}"
    else:
        need = needed_for_loss(goal.value, initial)
        why = (
            "a guess from the losses of untrained models; run the plan on the study's directory "
            "to measure it once a search has reached the goal"
        )
    if count < need:
        yield (
            f"validation: {count} samples, but {goal.metric} < {goal.value:g} needs about {need} "
            f"({why}) to keep the steps within 10 %. Sampling noise will shift all batch sizes "
            "together. Check the report's validation interval, or use an easier goal or more "
            "data."
        )


def _resolution(spec: StudySpec, steps: Mapping[tuple[str, int], int]) -> Iterator[str]:
    for (curve, batch), count in sorted(steps.items()):
        if count < FEW_STEPS:
            yield (
                f"{curve} at batch {batch} reaches the goal in {count} steps. Fewer than "
                f"{FEW_STEPS} are too few to resolve. Choose a harder goal."
            )
    if spec.steps < FEW_STEPS:
        yield (
            f"max_steps = {spec.budget.steps} is too small: results below {FEW_STEPS} steps are "
            "too coarse to resolve. Choose a harder goal and a longer budget."
        )
    if spec.grid.ratio**spec.grid.stride > 1.05 + 1e-9:
        yield (
            f"grid: points lie up to {spec.grid.ratio**spec.grid.stride:.3g} apart, so steps are known to "
            f"{100 * (spec.grid.ratio**spec.grid.stride - 1):.0f} % at best; 1.05 is the usual ratio"
        )
    for low, high in itertools.pairwise(spec.global_batches):
        if high > 2 * low:
            yield (
                f"global_batches: {low} to {high} is more than a factor 2, too far apart to "
                f"locate a change of regime. Add {2 * low}."
            )


def _decays(spec: StudySpec) -> Iterator[str]:
    for name, curve in spec.curves.items():
        if "decay_steps" not in curve.defaults:
            continue
        seen: set[str] = set()
        for batch in spec.global_batches:
            scale = curve.space_at(batch).get("decay_steps")
            decay = (
                _range(scale)
                if scale is not None
                else DecayRange(
                    low=curve.fixed["decay_steps"],
                    high=curve.fixed["decay_steps"],
                    is_log=False,
                    is_fixed=True,
                )
            )
            for line in decay.warnings(spec.steps):
                if line not in seen:
                    seen.add(line)
                    yield f"curves.{name}: {line}"


def _range(scale: Scale) -> DecayRange:
    is_log = isinstance(scale, Log | Discrete) or (isinstance(scale, Integer) and scale.log)
    return DecayRange(low=scale.min, high=scale.max, is_log=is_log)


def _design(spec: StudySpec) -> Iterator[str]:
    if 1 < spec.repeats < 5:
        yield (
            f"With repeats = {spec.repeats}, intervals need the variance pooled over batch sizes. "
            "Use 5 for a separate estimate at each point."
        )
    if spec.budget.feasible < 20:
        yield (
            f"With trials = {spec.budget.feasible}, the best result is noisy and would improve "
            "with more trials. Shallue et al. use 50 to 100."
        )
    if spec.budget.draws < 2 * spec.budget.feasible:
        yield (
            f"draw_limit = {spec.budget.draws} leaves room for "
            f"{spec.budget.draws - spec.budget.feasible} diverged trials. A search with more is "
            "excluded from the fit. The usual limit is 4 x trials."
        )
