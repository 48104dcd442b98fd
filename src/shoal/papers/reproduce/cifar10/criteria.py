"""What the claims of ``shoal reproduce cifar10`` measure.

Errors are in percent. A curve is a list of (steps per worker, error) points. An interval covers 95%,
so one seed has none and shows nothing.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise

import numpy as np

from shoal.papers.reproduce.jobs import JobResult
from shoal.papers.reproduce.paper import Measurement
from shoal.papers.reproduce.runs import Runs, collect
from shoal.papers.reproduce.statistics import Array, estimate_censored_shift, estimate_interval

LEVELS = (45.0, 40.0, 35.0)
JUDGED_LINK = "1 Gbit/s"
LATE_EVALUATIONS = 3
COLLAPSED_ERROR = 80.0
"""A run has collapsed if it diverged or its error exceeds this. Guessing gives 90."""
_COLLAPSED = "a run collapsed"


def choose_rate(errors: Mapping[float, float | None]) -> float | None:
    """Return the rate with the lowest error among those whose double was tried and did not collapse."""
    sound = {lr: e for lr, e in errors.items() if e is not None and e <= COLLAPSED_ERROR}
    return min((lr for lr in sound if 2 * lr in sound), key=sound.__getitem__, default=None)


def steps_to_error(curve: Sequence[Sequence[float]], level: float) -> float | None:
    """Interpolate the first crossing of ``level``. A run starts at 90 %.

    Example:
        >>> steps_to_error([(64, 50.0), (128, 40.0)], 45.0)
        96.0
    """
    for (start, before), (stop, after) in pairwise([(0, 90.0), *curve]):
        if after <= level:
            return start + (stop - start) * (before - level) / (before - after)
    return None


def is_at_edge(rate: float, tried: Sequence[float]) -> bool:
    """Return whether a rate is less than a factor of 2 from the ends of those that were tried."""
    return not 2 * min(tried) <= rate <= max(tried) / 2


def has_finished(run: JobResult) -> bool:
    """Rules without a leader do not stop when they diverge, so the last errors count too."""
    if run.get("ended", "finished") != "finished":
        return False
    return all(curve[-1][1] <= COLLAPSED_ERROR for curve in run["curves"].values())


def final_errors(runs: Sequence[JobResult], model: str) -> Array:
    """Return each run's last error of an output model. One that diverged is always wrong."""
    return np.array([run["curves"][model][-1][1] if has_finished(run) else 100.0 for run in runs])


def list_fresh_steps(search: JobResult) -> Array:
    """Return the steps of a search's fresh seeds, with NaN where the goal was missed."""
    return np.array([steps or None for steps in search["steps_of_seeds"]] or [None], float)


def measure_elastic(runs: Runs) -> Measurement:
    (run,) = runs["elastic"]
    error = float(final_errors([run], "val")[0])
    kills, joins = (run["events"].count(kind) for kind in ("kill", "join"))
    return {"error": error, "kills": kills, "joins": joins, "repeated": run["samples_repeated"]}


def measure_gap(runs: Runs, metric: str, method: str, baseline: str) -> Measurement:
    """Only immediate scaling may collapse, since that is the failure that the ramp should prevent."""
    if any(run["test_error"] > COLLAPSED_ERROR for run in [*runs[method], *runs["static"]]):
        return _COLLAPSED
    return _describe_difference(collect(runs[method], metric) - collect(runs[baseline], metric))


def measure_test_gap(runs: Runs, method: str, baseline: str) -> Measurement:
    ours, theirs = (collect(runs[name], "test_error") for name in (method, baseline))
    if max(*ours, *theirs) > COLLAPSED_ERROR:
        return _COLLAPSED
    return _describe_difference(ours - theirs)


def average_late_errors(runs: Sequence[JobResult], model: str) -> Array:
    """Average each run's last errors, because a single one is noisy at a constant learning rate."""
    errors = np.full(len(runs), 100.0)
    for index, run in enumerate(runs):
        if run["ended"] == "finished":
            errors[index] = np.mean(
                [error for _, error in run["curves"][model][-LATE_EVALUATIONS:]]
            )
    return errors


def measure_control(runs: Runs, model: str, baseline: str, baseline_model: str) -> Measurement:
    """Only the mean of replicas without a pull may collapse, since the pull should prevent that."""
    if not all(map(has_finished, [*runs["leader"], *runs["single"]])):
        return _COLLAPSED
    ours = average_late_errors(runs["leader"], model)
    return _describe_difference(ours - average_late_errors(runs[baseline], baseline_model))


def _describe_difference(paired: Array) -> Measurement:
    return {"difference": float(paired.mean()), "interval": estimate_interval(paired)}


def measure_slope(runs: Runs, pair: Sequence[int]) -> Measurement:
    """Measure the slope of log steps against log B between the searches at two indices.

    If a seed missed the goal, the mean is unknown. Medians and ranks then take its place.
    """
    small, large = (runs["nesterov"][index] for index in pair)
    width = math.log(large["global_batch"] / small["global_batch"])
    start, end = (np.log(list_fresh_steps(search)) / width for search in (small, large))
    if missed := int(np.isnan([*start, *end]).sum()):
        first, last = (np.median(np.where(np.isnan(own), np.inf, own)) for own in (start, end))
        if math.isinf(first) or math.isinf(last):
            return f"no median: {missed} of {len(start) + len(end)} fresh seeds missed the goal"
        interval = estimate_censored_shift(start, end)
        return {"slope": float(last - first), "interval": interval, "censored": missed}
    return {"slope": float(end.mean() - start.mean()), "interval": estimate_interval(end, -start)}


def measure_speedup(runs: Runs, baseline: str, model: str) -> Measurement:
    """Compare the times to the lowest level that all runs reach, unless one diverged.

    If the baseline reaches none, it counts with its last step, which can only lower the speed-up.
    """

    def list_levels(method: str, model: str) -> set[float]:
        curves = [run["curves"][model] for run in runs[method]]
        return {e for e in LEVELS if all(steps_to_error(curve, e) for curve in curves)}

    reached = list_levels("leader", "mean")
    if not all(map(has_finished, [*runs["leader"], *runs[baseline]])):
        return _COLLAPSED
    if not reached:
        return f"Leader SGD did not reach an error of {max(LEVELS):g}"
    common = reached & list_levels(baseline, model)
    level = min(common, default=max(reached))

    def time_to_level(run: JobResult, model: str) -> float:
        curve = run["curves"][model]
        steps = steps_to_error(curve, level) or curve[-1][0]
        return steps * run["step_seconds"][JUDGED_LINK]

    ours = np.log([time_to_level(run, "mean") for run in runs["leader"]])
    log_ratios = np.log([time_to_level(run, model) for run in runs[baseline]]) - ours
    low, high = np.exp(estimate_interval(log_ratios)).tolist()
    return {
        "level": level,
        "speedup" if common else "speedup_at_least": math.exp(log_ratios.mean()),
        "interval": [low, high if common else math.inf],
    }


def measure_tie(runs: Runs) -> Measurement:
    if not all(map(has_finished, [*runs["leader"], *runs["easgd"]])):
        return _COLLAPSED
    easgd = min((final_errors(runs["easgd"], m) for m in ("mean", "center")), key=np.mean)
    return _describe_difference(final_errors(runs["leader"], "mean") - easgd)
