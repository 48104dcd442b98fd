"""Estimate the time, disk use and limitations of a study before it runs.

The thresholds of the warnings were measured on digits.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path

import numpy as np

from shoal._support.format import format_bytes, format_duration
from shoal.errors import UsageError
from shoal.study.analysis.intervals import validation_noise
from shoal.study.analysis.results import settings_of
from shoal.study.analysis.search_summary import summarise
from shoal.study.analysis.steps_to_result import FEW_STEPS
from shoal.study.analysis.tables import read_study
from shoal.study.confirmation import DEFAULT_CONFIRM_SEEDS
from shoal.study.design import ASSUMED_B_CRIT, assumed_end, assumed_steps
from shoal.study.engines.eager import estimate_state_bytes
from shoal.study.execution.evaluation import kept_points
from shoal.study.planning.probe import (
    InitialError,
    PilotSearch,
    evaluation_seconds,
    initial_error,
    step_seconds,
)
from shoal.study.spec import StudySpec
from shoal.study.spec_file import open_study
from shoal.study.status import read_status
from shoal.study.storage.study_writer import packed_bytes
from shoal.study.trials.curve_spec import CurveSpec
from shoal.study.trials.records import CONFIRM
from shoal.study.trials.space import Discrete, Integer, Log
from shoal.study.workloads.workload import Workload

_format_estimate = partial(format_duration, coarse=True)

_CONFIRMED_STEPS_FACTOR = 1.4
"""A typical S_conf / S."""

_ROW_BYTES, _METRIC_BYTES = 230, 45
"""Journal bytes per evaluation and per metric. One metric on digits measured 263 in total."""


@dataclass(frozen=True, kw_only=True)
class StudyMeasurements:
    """Measurements for the hardest goal so far.

    Attributes:
        steps: S by (curve, global batch).
        validation_noise: The sd of ln S over resampled validation sets, if known.
    """

    steps: Mapping[tuple[str, int], int] = field(default_factory=dict[tuple[str, int], int])
    validation_noise: float | None = None


def read_measurements(directory: Path) -> StudyMeasurements:
    """Read the measurements so far, or raise ``UsageError`` if there is no study."""
    there, spec = open_study(directory)
    rows = read_status(there, spec.searches())
    steps = {(row.curve, row.global_batch): round(row.steps) for row in rows if row.steps}
    if not steps:
        return StudyMeasurements()
    tables = read_study(directory)
    settings = settings_of(spec, train_samples=None)
    searches = [data for data in tables if data.key.repeat != CONFIRM and data.trials]
    noises, _ = validation_noise(
        ((data, summarise(data, spec.hardest_goal, settings)) for data in searches),
        {data.key: tables.samples(data.key) for data in searches},
        settings,
    )
    squares = [noise.sd**2 for noise in noises if math.isfinite(noise.sd)]
    noise = math.sqrt(math.fsum(squares) / len(squares)) if squares else None
    return StudyMeasurements(steps=steps, validation_noise=noise)


@dataclass(frozen=True, kw_only=True)
class PlannedPoint:
    """The estimate for one curve and batch size. Times are for a single process.

    Attributes:
        step_seconds: One step of one trial in the plain training loop.
        steps: The measured or assumed S.
        seconds: All repeats, if the goal is reached at ``steps``.
        seconds_at_most: All repeats, if they train to the budget.
        evaluations: Rows per search.
        paused_bytes: Checkpoint size per search.
        row_bytes: Maximum size of a search's evaluations.
        outcome_bytes: Maximum size of its per-sample outcomes.
    """

    curve: str
    global_batch: int
    searches: int
    step_seconds: float
    steps: int
    steps_measured: bool
    seconds: float
    seconds_at_most: float
    evaluations: int
    paused_bytes: int
    row_bytes: int
    outcome_bytes: int


@dataclass(frozen=True, kw_only=True)
class StudyPlan:
    """The estimated cost of a study.

    Attributes:
        feasible: Trials per search.
        draws: Draw limit per search.
        evaluation_seconds: One complete validation pass.
        how: Description of the estimation method.
        unanswered: Questions the study cannot answer, with remedies.
        warnings: Weaknesses of the design.
    """

    name: str
    points: tuple[PlannedPoint, ...]
    feasible: int
    draws: int
    runners: int
    evaluation_seconds: float
    how: tuple[str, ...]
    unanswered: tuple[str, ...]
    warnings: tuple[str, ...]

    @property
    def searches(self) -> int:
        """The total number of searches."""
        return sum(point.searches for point in self.points)

    @property
    def trials(self) -> int:
        """The total number of feasible trials."""
        return self.feasible * self.searches

    @property
    def seconds(self) -> float:
        """The expected duration on ``runners`` processes."""
        return sum(point.seconds for point in self.points) / self.runners

    @property
    def seconds_at_most(self) -> float:
        """The duration if no search reaches its hardest goal."""
        return sum(point.seconds_at_most for point in self.points) / self.runners

    @property
    def paused_bytes(self) -> int:
        """The maximum total size of checkpoints."""
        return self.runners * max(point.paused_bytes for point in self.points)

    @property
    def row_bytes(self) -> int:
        """The maximum size of all rows, including per-sample outcomes."""
        return sum(point.searches * point.row_bytes for point in self.points) + self.outcome_bytes

    @property
    def outcome_bytes(self) -> int:
        """The maximum size of all per-sample outcomes."""
        return sum(point.searches * point.outcome_bytes for point in self.points)

    def to_dict(self) -> dict[str, object]:
        """Convert the fields and the totals to JSON values."""
        totals = [name for name, member in vars(StudyPlan).items() if isinstance(member, property)]
        return asdict(self) | {name: getattr(self, name) for name in totals}


def plan(
    spec: StudySpec,
    *,
    steps: Mapping[tuple[str, int], int] | None = None,
    validation_noise: float | None = None,
    pilots: Sequence[PilotSearch] = (),
    runners: int = 1,
    seconds_per_step: Callable[[StudySpec, str, int], float] = step_seconds,
    seconds_per_evaluation: Callable[[Workload], float] = evaluation_seconds,
    initial: Callable[[Workload, str], InitialError] = initial_error,
) -> StudyPlan:
    """Load and time the workload, then estimate the study's cost.

    A search trains N trials to h = kappa S, or to T with ``full``. That takes N (h s + P(h) e)
    seconds, where s is the step time, e the validation time and P(h) the number of grid points.
    Diverged trials are ignored.

    Args:
        steps: Known S by (curve, global batch).
        validation_noise: Known sd of ln S over resampled validation sets.
        pilots: They supply S, s and e, and add the cost of autotuning and confirmation. Without
            them, s is the plain loop's step and e a complete pass.

    Raises:
        UsageError: The workload does not fit the spec, or a training step fails.
    """
    if runners < 1:
        raise UsageError(f"A study needs at least 1 runner process, got {runners}.")
    workload, known = spec.resolved, dict(steps or {})
    evaluation = seconds_per_evaluation(workload)
    untrained = initial(workload, spec.hardest_goal.metric.partition("/")[2])
    outcomes = _outcome_bytes(spec, workload, is_zero_one=untrained.is_zero_one)
    points: list[PlannedPoint] = []
    plain = {
        point: seconds_per_step(spec, *point)
        for point in itertools.product(spec.curves, spec.global_batches)
    }
    # Steps and step times are interpolated relative to their expected shape.
    by_point = {(pilot.curve, pilot.global_batch): pilot for pilot in pilots}
    found = {point: pilot.steps for point, pilot in by_point.items() if pilot.steps}
    step_counts = {point: count / assumed_steps(spec, point[1]) for point, count in found.items()}
    step_times = {point: pilot.step_seconds / plain[point] for point, pilot in by_point.items()}
    evaluations = {point: pilot.evaluation_seconds for point, pilot in by_point.items()}
    for (curve, batch), each in plain.items():
        assumed = assumed_steps(spec, batch) * _interpolate(step_counts, curve, batch, 1.0)
        guess = known.get((curve, batch), min(spec.steps, max(1, round(assumed))))
        end = assumed_end(spec, guess)
        trial_seconds = partial(
            _trial_seconds,
            spec,
            each * _interpolate(step_times, curve, batch, 1.0),
            _interpolate(evaluations, curve, batch, evaluation),
        )
        trial_bytes = estimate_state_bytes(workload.build(0), spec.curves[curve].optimizer)
        trials, overhead = spec.repeats * spec.budget.feasible, 0.0
        if pilots:
            confirmed = min(spec.steps, round(_CONFIRMED_STEPS_FACTOR * guess))
            overhead = DEFAULT_CONFIRM_SEEDS * len(spec.goals) * trial_seconds(confirmed)
            overhead += min(pilot.autotuning_seconds for pilot in pilots)
        points.append(
            PlannedPoint(
                curve=curve,
                global_batch=batch,
                searches=spec.repeats,
                step_seconds=each,
                steps=guess,
                steps_measured=(curve, batch) in known,
                seconds=trials * trial_seconds(end) + overhead,
                seconds_at_most=trials * trial_seconds(spec.steps) + overhead,
                evaluations=spec.budget.feasible * len(spec.grid.points(end)),
                paused_bytes=spec.budget.feasible * trial_bytes,
                row_bytes=_row_bytes(spec, workload),
                outcome_bytes=outcomes,
            )
        )
    return StudyPlan(
        name=spec.name,
        points=tuple(points),
        feasible=spec.budget.feasible,
        draws=spec.budget.draws,
        runners=runners,
        evaluation_seconds=evaluation,
        how=_describe_assumptions(spec, all(point.steps_measured for point in points), pilots),
        unanswered=tuple(list_limitations(spec)),
        warnings=tuple(check_design(spec, workload, untrained, known, validation_noise)),
    )


def format_plan(plan: StudyPlan) -> list[str]:
    """Format a plan as lines of text."""
    processes = "one process" if plan.runners == 1 else f"{plan.runners} processes"
    lines = [
        f"study {plan.name}: {plan.searches} searches of {plan.feasible} feasible trials "
        f"({plan.trials} trials, at most {plan.draws} draws a search)",
        f"estimated {_format_estimate(plan.seconds)} on {processes}, at most "
        f"{_format_estimate(plan.seconds_at_most)} if no search reaches its hardest goal",
        f"checkpoints: up to {format_bytes(plan.paused_bytes)} on disk and in memory; measurements: up to "
        f"{format_bytes(plan.row_bytes)} on disk, including {format_bytes(plan.outcome_bytes)} of per-sample "
        "outcomes",
        "",
        f"{'curve':<14} {'batch':>7} {'searches':>8} {'ms/step':>9} {'steps':>9} {'estimate':>10} "
        f"{'at most':>10} {'paused':>10}",
    ]
    for point in plan.points:
        about = f"{point.steps}" if point.steps_measured else f"~{point.steps}"
        lines.append(
            f"{point.curve:<14} {point.global_batch:>7} {point.searches:>8} "
            f"{1000 * point.step_seconds:>9.3g} {about:>9} {_format_estimate(point.seconds):>10} "
            f"{_format_estimate(point.seconds_at_most):>10} {format_bytes(point.paused_bytes):>10}"
        )
    lines += ["", *plan.how]
    for title, entries in (
        ("not answered by this study:", plan.unanswered),
        ("warnings:", plan.warnings),
    ):
        if entries:
            lines += ["", title, *(f"  - {entry}" for entry in entries)]
    return lines


def _trial_seconds(spec: StudySpec, step: float, evaluation: float, end: int) -> float:
    return end * step + len(spec.grid.points(end)) * evaluation


def _interpolate(
    values: Mapping[tuple[str, int], float], curve: str, batch: int, default: float
) -> float:
    """Interpolate over the log of the batch size, within the curve if it has any values."""
    points = [point for point in values if point[0] == curve] or list(values)
    if not points:
        return default
    batches, known = zip(*sorted((point[1], values[point]) for point in points), strict=True)
    return float(np.interp(math.log(batch), np.log(batches), known))


def _row_bytes(spec: StudySpec, workload: Workload) -> int:
    splits = 2 + (workload.test is not None)
    metrics = splits * len(workload.metrics) if spec.budget.full else 1
    evaluations = spec.budget.feasible * len(spec.grid.points(spec.steps))
    return evaluations * (_ROW_BYTES + metrics * _METRIC_BYTES)


def _outcome_bytes(spec: StudySpec, workload: Workload, *, is_zero_one: bool) -> int:
    count = workload.samples("val")
    points = spec.budget.feasible * len(spec.goals) * (kept_points(count) + 1)
    others = (len(workload.metrics) - 1) * packed_bytes(count, is_zero_one=True)
    return points * (packed_bytes(count, is_zero_one=is_zero_one) + others)


def _describe_assumptions(
    spec: StudySpec, measured: bool, pilots: Sequence[PilotSearch]
) -> tuple[str, ...]:
    budget = spec.budget
    reach = (
        f"to all {spec.steps} steps" if budget.full else f"to {budget.kappa:g} times those steps"
    )
    if pilots:
        method = (
            f"Method: the autotuned engine and the evaluations were timed in {len(pilots)} "
            "short pilot searches. The ms/step column is for the plain loop. Every search "
            f"trains its {budget.feasible} trials {reach}."
        )
    else:
        method = (
            "Method: training steps and a complete validation pass were timed on one core with the "
            "plain loop. The autotuned engine is never slower, and most evaluations end early. "
            f"Every search trains its {budget.feasible} trials {reach}."
        )
    lines = [method]
    if not measured and any(pilot.steps for pilot in pilots):
        lines.append("Steps marked ~ are estimated from the pilot searches.")
    elif not measured:
        steps = spec.steps / budget.kappa
        smallest = spec.global_batches[0]
        lines.append(
            f"Steps marked ~ are assumed, not measured: {steps:.0f} (max_steps / kappa) at batch "
            f"{smallest}, falling as 1/B + 1/{ASSUMED_B_CRIT}. The time may be wrong by a factor "
            "of 10. Raise --pilot-seconds to measure them."
        )
    return tuple(lines)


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
        found += [
            "best error under a step or sample budget: trials stop at the horizon (kappa times the "
            "steps to the hardest goal); use --full",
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
    errors = initial.mean
    for goal in spec.goals:
        if met := sum(error < goal.value for error in errors):
            yield (
                f"the goal {goal.metric} < {goal.value:g} is met at step 0 by {met} of "
                f"{len(errors)} untrained models (best {min(errors):.4g}): its steps to result are "
                "0; choose a harder goal"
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
            "a guess from the losses of untrained models; run the plan on the study's directory to "
            "measure it once a search has reached the goal"
        )
    if count < need:
        yield (
            f"validation: {count} samples, but {goal.metric} < {goal.value:g} needs about {need} "
            f"({why}) to keep the steps within 10 %. Sampling noise will shift all batch sizes "
            "together. Check the report's validation interval, or use an easier goal or more data."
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
    if (ratio := spec.grid.ratio**spec.grid.stride) > 1.05 + 1e-9:
        yield (
            f"grid: points lie up to {ratio:.3g} apart, so steps are known to "
            f"{100 * (ratio - 1):.0f} % at best; 1.05 is the usual ratio"
        )
    for low, high in itertools.pairwise(spec.global_batches):
        if high > 2 * low:
            yield (
                f"global_batches: {low} to {high} is more than a factor 2, too far apart to locate "
                f"a change of regime. Add {2 * low}."
            )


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
        yield (
            f"decay_steps is fixed at {curve.fixed['decay_steps']:g}, so results near that value "
            "reflect the schedule. Search it log-uniformly."
        )
        return
    if not (isinstance(scale, Log | Discrete) or (isinstance(scale, Integer) and scale.log)):
        yield (
            f"decay_steps is drawn uniformly from {scale.min:g} to {scale.max:g}. Most decays "
            "will be long, which hides the gain from large batches. Draw it log-uniformly "
            "(scale = 'log')."
        )
    if scale.min > budget_steps / 20:
        yield (
            f"decay_steps begins at {scale.min:g}, which is large for a budget of {budget_steps} "
            f"steps. Results below {2 * scale.min:g} steps will be void (a false plateau). Lower "
            "it to under half the fewest steps you expect."
        )


def _design(spec: StudySpec) -> Iterator[str]:
    budget = spec.budget
    if 1 < spec.repeats < 5:
        yield (
            f"With repeats = {spec.repeats}, intervals need the variance pooled over batch sizes. "
            "Use 5 for a separate estimate at each point."
        )
    if budget.feasible < 20:
        yield (
            f"With trials = {budget.feasible}, the best result is noisy and would improve with "
            "more trials. Shallue et al. use 50 to 100."
        )
    if budget.draws < 2 * budget.feasible:
        yield (
            f"draw_limit = {budget.draws} leaves room for {budget.draws - budget.feasible} "
            "diverged trials. A search with more is excluded from the fit. The usual limit "
            "is 4 x trials."
        )
