"""What the claims of ``shoal reproduce cifar10`` measure, fixed before the runs.

Errors are in percent. A curve is a list of (steps per worker, error) points.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise

import numpy as np

from shoal.reproduce.jobs import JobResult
from shoal.reproduce.paper import Measurement
from shoal.reproduce.runs import Runs, describe_difference, measure_slopes
from shoal.reproduce.statistics import Array, estimate

LEVELS = (45.0, 40.0, 35.0)
JUDGED_LINK = "1 Gbit/s"
COLLAPSED_ERROR = 80.0
"""A tuning run has collapsed if it diverged or its error exceeds this. Guessing gives 90."""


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


def final_errors(runs: Sequence[JobResult], model: str) -> Array:
    """Return each run's last error of an output model."""
    return np.array([run["curves"][model][-1][1] for run in runs], dtype=float)


def list_steps(runs: Runs) -> Array:
    """Return a study's (global batch, steps) rows, with NaN where the goal was missed."""
    return np.array(
        [(run["global_batch"], run["steps"] or None) for run in runs["nesterov"]], float
    )


def measure_elastic(runs: Runs) -> Measurement:
    (run,) = runs["elastic"]
    error = float(final_errors([run], "val")[0])
    kills, joins = (run["events"].count(kind) for kind in ("kill", "join"))
    return {"error": error, "kills": kills, "joins": joins, "repeated": run["samples_repeated"]}


def measure_statistics(runs: Runs) -> Measurement:
    errors = {method: float(final_errors(own, "mean")[0]) for method, own in runs.items()}
    return errors | {"_difference": errors["pooled"] - errors["recomputed"]}


def measure_study(runs: Runs) -> Measurement:
    batches, steps = list_steps(runs).T
    return measure_slopes(batches, np.log(steps))


def measure_speedup(runs: Runs, baseline: str, model: str) -> Measurement:
    """A baseline that misses the level counts with its last step, which can only lower the speed-up."""
    leaders = [run["curves"]["mean"] for run in runs["leader"]]
    levels = [e for e in LEVELS if all(steps_to_error(curve, e) for curve in leaders)]
    if not levels:
        return {"speedup": math.nan, "_by_seed": math.nan, "_estimate": estimate([math.nan])}

    def time_to_level(run: JobResult, model: str) -> float:
        curve = run["curves"][model]
        steps = steps_to_error(curve, levels[-1]) or curve[-1][0]
        return steps * run["step_seconds"][JUDGED_LINK]

    ours = np.log([time_to_level(run, "mean") for run in runs["leader"]])
    log_ratios = ours - np.log([time_to_level(run, model) for run in runs[baseline]])
    found = estimate(log_ratios)
    is_exact = all(steps_to_error(run["curves"][model], levels[-1]) for run in runs[baseline])
    key = "speedup" if is_exact else "speedup_at_least"
    value = {"level": levels[-1], key: math.exp(-found.mean), "log_error": found.error}
    return value | {"_by_seed": list(log_ratios), "_estimate": found}


def measure_tie(runs: Runs) -> Measurement:
    easgd = min((final_errors(runs["easgd"], m) for m in ("mean", "center")), key=np.mean)
    return describe_difference(final_errors(runs["leader"], "mean") - easgd)
