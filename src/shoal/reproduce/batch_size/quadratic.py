"""P1 and P2: exact steps to the goal on a noisy quadratic."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import asdict
from typing import NamedTuple

import numpy as np

from shoal.reproduce.claims import Measurement, Settings
from shoal.reproduce.context import ExperimentContext
from shoal.reproduce.problems.quadratic_study import (
    QuadraticOptimum,
    QuadraticTask,
    heavy_ball_optima,
    sgd_optima,
)

_STYLES = (("sgd", "o", "C0"), ("heavy ball", "^", "C1"))

Steps = Mapping[int, float]
"""The fewest steps to the goal, by global batch."""


class LeastSquaresFit(NamedTuple):
    """A fit of S = S_min (1 + B_crit / B). ``rms`` is the root mean square residual of ln S."""

    s_min: float
    b_crit: float
    rms: float

    @property
    def e_min(self) -> float:
        return self.s_min * self.b_crit


def least_squares(steps: Steps) -> LeastSquaresFit:
    """Fit the trade-off curve to at least three exact points by least squares on ln S.

    Source: McCandlish et al. 2018, section 2.3.
    """
    inverse = 1 / np.array(list(steps), dtype=np.float64)
    logs = np.log(np.array(list(steps.values()), dtype=np.float64))

    def loss(log_crit: float) -> float:
        return float(np.var(logs - np.log1p(math.exp(log_crit) * inverse)))

    # Bracket the minimum on a grid, then refine it.
    grid = np.linspace(math.log(min(steps)) - 10, math.log(max(steps)) + 10, 400)
    start = int(np.argmin([loss(x) for x in grid]))
    best = _minimum(loss, grid[max(start - 1, 0)], grid[min(start + 1, len(grid) - 1)])
    crit = math.exp(best)
    s_min = math.exp(float(np.mean(logs - np.log1p(crit * inverse))))
    return LeastSquaresFit(s_min=s_min, b_crit=crit, rms=math.sqrt(loss(best)))


def _minimum(loss: Callable[[float], float], low: float, high: float) -> float:
    """Minimize a unimodal function by golden-section search."""
    shrink = (math.sqrt(5) - 1) / 2
    for _ in range(80):
        left = high - shrink * (high - low)
        right = low + shrink * (high - low)
        if loss(left) < loss(right):
            high = right
        else:
            low = left
    return (low + high) / 2


def find_optima(settings: Settings) -> dict[str, list[QuadraticOptimum]]:
    """Solve the task at every batch size. This takes about 20 s on one core.

    ``sgd`` searches all stable learning rates, and ``momentum`` momenta up to 1 - 1e-5. The
    cautious searches have narrower ranges.
    """
    task = QuadraticTask(coordinates=settings["coordinates"])
    batches = settings["batches"]
    return {
        "sgd": sgd_optima(task, batches),
        "momentum": heavy_ball_optima(task, batches),
        "cautious_sgd": sgd_optima(task, batches, largest_lr=settings["cautious_lr"]),
        "cautious_momentum": heavy_ball_optima(task, batches, least_pull=settings["cautious_pull"]),
    }


def run_quadratic(context: ExperimentContext) -> None:
    """Judge P1 and P2 on the full search ranges, and P1r and P2r on the restricted ones."""
    optima = find_optima(context.settings)
    steps = {name: {o.global_batch: o.steps for o in own} for name, own in optima.items()}
    fits = {name: least_squares(steps[name]) for name in ("sgd", "momentum")}
    context.judge(steps)
    context.raw["quadratic"] = {name: list(map(asdict, own)) for name, own in optima.items()}
    rows = []
    references = context.settings["reference"]
    for i, (sgd, heavy, slow, damped) in enumerate(zip(*optima.values(), strict=True)):
        row = (sgd.global_batch, sgd.steps, references["sgd"][i], sgd.lr, slow.steps, heavy.steps)
        rows.append(
            (*row, references["momentum"][i], heavy.effective_lr, heavy.momentum, damped.steps)
        )
    context.table("quadratic", rows, **fits)
    values = {id: claim.value for id, claim in context.result.judged.items()}
    for name in ("plateau", "momentum_range", "exact"):
        context.caveat(name, **values)
    (panel,) = context.figure("quadratic")
    for (name, fit), (label, marker, color) in zip(fits.items(), _STYLES, strict=True):
        panel.mark(steps[name].items(), marker, color=color, label=label)
        panel.plot([(b, fit.s_min * (1 + fit.b_crit / b)) for b in steps[name]], color=color, lw=1)
    first, most = next(iter(steps["sgd"].items()))
    last = min(max(steps["sgd"]), first * most / 100)  # The line ends at 100 steps.
    ideal = [(first, most), (last, most * first / last)]
    panel.plot(ideal, ls="--", color="C4", lw=1, label="perfect scaling")


def measure_sgd(steps: Mapping[str, Steps], search: str) -> Measurement:
    own = steps[search]
    ratios = {"S(4)/S(64)": own[4] / own[64], "S(2^20)/S(2^14)": own[2**20] / own[2**14]}
    return ratios | {"B_crit": least_squares(own).b_crit}


def measure_momentum(steps: Mapping[str, Steps], search: str) -> Measurement:
    """Divide the steps and the B_crit of a search with momentum by those of SGD."""
    ratios = {batch: steps[search][batch] / sgd for batch, sgd in steps["sgd"].items()}
    small = [ratio for batch, ratio in ratios.items() if batch <= 64]
    return {
        "least ratio for B <= 64": min(small),
        "largest": max(small),
        "ratio at 2^18": ratios[2**18],
        "B_crit ratio": least_squares(steps[search]).b_crit / least_squares(steps["sgd"]).b_crit,
    }
