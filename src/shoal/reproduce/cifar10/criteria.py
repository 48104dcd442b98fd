"""The claims of ``shoal reproduce cifar10`` and their criteria, fixed before the runs.

Errors are in percent. A curve is a list of (steps per worker, error) points.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, TypeAlias

import numpy as np

from shoal.reproduce.jobs import JobResult
from shoal.reproduce.paired import Judgement, judge_difference
from shoal.reproduce.result import ClaimSpec
from shoal.reproduce.statistics import Array

Runs: TypeAlias = Mapping[str, Sequence[JobResult]]
"""The runs of each method, one per seed."""
Claims: TypeAlias = Mapping[ClaimSpec, Callable[[Runs], Judgement]]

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


def _judge_elastic(runs: Runs) -> Judgement:
    (run,) = runs["elastic"]
    error = float(final_errors([run], "val")[0])
    kills, joins = (run["events"].count(kind) for kind in ("kill", "join"))
    value = {"error": error, "kills": kills, "joins": joins, "repeated": run["samples_repeated"]}
    return error < 30 and kills >= 2 and joins >= 2 and not run["samples_repeated"], value


def _judge_against(metric: str, baseline: str, at_most: float | None, runs: Runs) -> Judgement:
    ours, theirs = (
        np.array([run[metric] for run in runs[name]], dtype=float) for name in ("dynamic", baseline)
    )
    return judge_difference(ours - theirs, at_most)


def _judge_statistics(runs: Runs) -> Judgement:
    pooled, recomputed = (float(final_errors(runs[m], "mean")[0]) for m in ("pooled", "recomputed"))
    return abs(pooled - recomputed) <= 1, {"pooled": pooled, "recomputed": recomputed}


def _judge_study(runs: Runs) -> Judgement:
    points = np.log(
        np.array([(r["global_batch"], r["steps"] or None) for r in runs["nesterov"]], float)
    )
    first, *_, last = (np.diff(points[:, 1]) / np.diff(points[:, 0])).tolist()
    holds = bool(np.isfinite(points).all()) and first <= -0.75 and last >= -0.5
    return holds, {"first_slope": first, "last_slope": last}


def _judge_speedup(baseline: str, model: str, at_least: float, runs: Runs) -> Judgement:
    """A baseline that misses the level counts with its last step, which can only lower the speed-up."""
    leaders = [run["curves"]["mean"] for run in runs["leader"]]
    levels = [e for e in LEVELS if all(steps_to_error(curve, e) for curve in leaders)]
    if not levels:
        return False, {"speedup": math.nan}

    def time_to_level(run: JobResult, model: str) -> float:
        curve = run["curves"][model]
        steps = steps_to_error(curve, levels[-1]) or curve[-1][0]
        return steps * run["step_seconds"][JUDGED_LINK]

    ours = np.log([time_to_level(run, "mean") for run in runs["leader"]])
    theirs = np.log([time_to_level(run, model) for run in runs[baseline]])
    is_faster, value = judge_difference(ours - theirs)
    speedup = math.exp(-value["difference"])
    holds = is_faster and bool((ours < theirs).all()) and speedup >= at_least
    is_exact = all(steps_to_error(run["curves"][model], levels[-1]) for run in runs[baseline])
    key = "speedup" if is_exact else "speedup_at_least"
    return holds, {"level": levels[-1], key: speedup, "log_error": value["standard_error"]}


def _judge_tie(runs: Runs) -> Judgement:
    easgd = min((final_errors(runs["easgd"], m) for m in ("mean", "center")), key=np.mean)
    _, value = judge_difference(final_errors(runs["leader"], "mean") - easgd)
    return abs(value["difference"]) <= 1, value


_FASTER = (
    f"at {JUDGED_LINK}, less simulated time to the lowest of 45, 40 and 35 % error that all Leader "
    "runs reach: in every seed, and by 2 standard errors"
)
_BELOW = "2 standard errors below that of immediate linear scaling"
_DYNAMIC = (
    (
        "static",
        "Dynamic SGD matches static training.",
        "test error at most 1 point above that of 8 workers",
        partial(_judge_against, "test_error", "static", 1.0),
    ),
    (
        "linear",
        "Dynamic SGD beats immediate scaling.",
        f"test error {_BELOW}",
        partial(_judge_against, "test_error", "linear", None),
    ),
    (
        "spike",
        "Dynamic SGD reduces the loss spike.",
        f"spike {_BELOW}",
        partial(_judge_against, "spike", "linear", None),
    ),
)
_CLAIMS: Mapping[str, Sequence[tuple[str, str, str, Any]]] = {
    "elastic": [
        (
            "goal",
            "A recipe reaches its published goal while workers join and are killed.",
            "last validation error below 30 %, after at least 2 kills and 2 joins; no sample repeated",
            _judge_elastic,
        )
    ],
    **dict.fromkeys(("dynamic-fcn", "dynamic-ssd", "dynamic-resnet8"), _DYNAMIC),
    "statistics": [
        (
            "pooled",
            "Pooled BatchNorm statistics are as good as recomputed ones.",
            "last test errors within 1 point",
            _judge_statistics,
        )
    ],
    "batch-size": [
        (
            "curve",
            "Steps fall in proportion to the batch size, then more slowly.",
            "every search reaches the goal; the slope of log steps against log B is at most -0.75 "
            "between the first two batch sizes, and at least -0.5 between the last two",
            _judge_study,
        )
    ],
    "leader-4": [
        (
            "tie",
            "With 4 workers, Leader SGD and EASGD are equally accurate.",
            "last test error within 1 point of the better of EASGD's mean and center",
            _judge_tie,
        ),
        (
            "downpour",
            "With 4 workers, Leader SGD is faster than DOWNPOUR.",
            _FASTER,
            partial(_judge_speedup, "downpour", "center", 1.0),
        ),
    ],
    "leader-16": [
        (
            "center",
            "With 16 workers, Leader SGD is 1.5 times as fast as EASGD's center.",
            f"{_FASTER}; geometric mean speed-up at least 1.5",
            partial(_judge_speedup, "easgd", "center", 1.5),
        ),
        (
            "mean",
            "With 16 workers, Leader SGD is faster than the mean of EASGD's workers.",
            _FASTER,
            partial(_judge_speedup, "easgd", "mean", 1.0),
        ),
    ],
}


def list_claims(experiment: str) -> Claims:
    """Return an experiment's claims with the functions that judge them."""
    return {
        ClaimSpec(id=f"{experiment}-{id}", claim=claim, criterion=criterion): judge
        for id, claim, criterion, judge in _CLAIMS[experiment]
    }
