"""P1 and P2: exact steps to the goal on a noisy quadratic."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from shoal.reproduce.batch_size import criteria
from shoal.reproduce.problems.quadratic_study import (
    QuadraticOptimum,
    QuadraticTask,
    heavy_ball_optima,
    sgd_optima,
)
from shoal.reproduce.result import ClaimResult, ClaimSpec, ResultTable

BATCHES = tuple(4**k for k in range(1, 11))
CAUTIOUS_LR = 1.9
CAUTIOUS_PULL = 0.01

# Reference steps from an independent implementation with coarser grids (120 learning rates for SGD;
# 40 rates x 15 momenta for heavy ball).
REFERENCE_SGD = (1513608, 378337, 96518, 25808, 10496, 7884, 7203, 7064, 7031, 7023)
REFERENCE_MOMENTUM = (1504149, 377520, 88912, 20395, 5332, 1380, 362, 202, 192, 188)


@dataclass(frozen=True, kw_only=True)
class LeastSquaresFit:
    """A fit of S = S_min (1 + B_crit / B). ``rms`` is the root mean square residual of ln S."""

    s_min: float
    b_crit: float
    rms: float

    @property
    def e_min(self) -> float:
        return self.s_min * self.b_crit


def least_squares(batches: Sequence[int], steps: Sequence[float]) -> LeastSquaresFit:
    """Fit the trade-off curve to at least three exact points by least squares on ln S.

    Source: McCandlish et al. 2018, section 2.3.
    """
    inverse = 1 / np.asarray(batches, dtype=np.float64)
    logs = np.log(np.asarray(steps, dtype=np.float64))

    def residuals(log_crit: float) -> np.ndarray:
        shape = np.log1p(math.exp(log_crit) * inverse)
        return logs - shape - np.mean(logs - shape)

    def loss(log_crit: float) -> float:
        return float(np.mean(residuals(log_crit) ** 2))

    # Bracket the minimum on a grid, then refine it.
    grid = np.linspace(math.log(min(batches)) - 10, math.log(max(batches)) + 10, 400)
    start = int(np.argmin([loss(x) for x in grid]))
    best = _minimum(
        loss, float(grid[max(start - 1, 0)]), float(grid[min(start + 1, len(grid) - 1)])
    )
    crit = math.exp(best)
    s_min = math.exp(float(np.mean(logs - np.log1p(crit * inverse))))
    return LeastSquaresFit(s_min=s_min, b_crit=crit, rms=math.sqrt(loss(best)))


def _minimum(loss: Callable[[float], float], low: float, high: float) -> float:
    """Minimize a unimodal function by golden-section search."""
    shrink = (math.sqrt(5) - 1) / 2
    for _ in range(80):
        left, right = high - shrink * (high - low), low + shrink * (high - low)
        if loss(left) < loss(right):
            high = right
        else:
            low = left
    return (low + high) / 2


@dataclass(frozen=True, kw_only=True)
class QuadraticStudy:
    """Steps to result of both optimizers on the noisy quadratic.

    Args:
        sgd: Optima over all stable learning rates.
        momentum: Optima over momenta up to 1 - 1e-5.
        cautious_sgd: Optima over learning rates up to 95 % of the stability limit.
        cautious_momentum: Optima over momenta up to 0.99.
    """

    sgd: Sequence[QuadraticOptimum]
    momentum: Sequence[QuadraticOptimum]
    cautious_sgd: Sequence[QuadraticOptimum]
    cautious_momentum: Sequence[QuadraticOptimum]

    def to_dict(self) -> dict[str, object]:
        return {
            name: [
                {
                    "global_batch": o.global_batch,
                    "steps": o.steps,
                    "lr": o.lr,
                    "momentum": o.momentum,
                }
                for o in getattr(self, name)
            ]
            for name in ("sgd", "momentum", "cautious_sgd", "cautious_momentum")
        }


def fit(optima: Sequence[QuadraticOptimum]) -> LeastSquaresFit:
    """Fit the trade-off curve to exact optima."""
    return least_squares([o.global_batch for o in optima], [o.steps for o in optima])


def run_quadratic() -> QuadraticStudy:
    """Solve the task at every batch size. This takes about 20 s on one core."""
    task = QuadraticTask()
    return QuadraticStudy(
        sgd=sgd_optima(task, BATCHES),
        momentum=heavy_ball_optima(task, BATCHES),
        cautious_sgd=sgd_optima(task, BATCHES, largest_lr=CAUTIOUS_LR),
        cautious_momentum=heavy_ball_optima(task, BATCHES, least_pull=CAUTIOUS_PULL),
    )


def judge(study: QuadraticStudy) -> tuple[ClaimResult, ...]:
    """Judge P1 and P2 on the full search ranges, and P1r and P2r on the restricted ones."""
    return (
        _judge_sgd(criteria.P1, study.sgd),
        _judge_momentum(criteria.P2, study.sgd, study.momentum),
        _judge_sgd(criteria.P1R, study.cautious_sgd),
        _judge_momentum(criteria.P2R, study.sgd, study.cautious_momentum),
    )


def _judge_sgd(statement: ClaimSpec, optima: Sequence[QuadraticOptimum]) -> ClaimResult:
    steps, crit = _steps(optima), fit(optima).b_crit
    shrinks, plateau = steps[4] / steps[64], steps[2**20] / steps[2**14]
    return statement.judge(
        holds=_inside(shrinks, criteria.SGD_SHRINKS_BETWEEN)
        and plateau > criteria.SGD_PLATEAU_ABOVE
        and _inside(crit, criteria.SGD_CRITICAL_BETWEEN),
        value={"S(4)/S(64)": shrinks, "S(2^20)/S(2^14)": plateau, "B_crit": crit},
    )


def _judge_momentum(
    statement: ClaimSpec, sgd: Sequence[QuadraticOptimum], momentum: Sequence[QuadraticOptimum]
) -> ClaimResult:
    steps, heavy = _steps(sgd), _steps(momentum)
    ratios = {batch: heavy[batch] / steps[batch] for batch in steps}
    small = [ratio for batch, ratio in ratios.items() if batch <= 64]
    critical = fit(momentum).b_crit / fit(sgd).b_crit
    return statement.judge(
        holds=all(_inside(ratio, criteria.MOMENTUM_SMALL_BETWEEN) for ratio in small)
        and ratios[2**18] < criteria.MOMENTUM_LARGE_BELOW
        and critical > criteria.MOMENTUM_CRITICAL_RATIO_ABOVE,
        value={
            "least ratio for B <= 64": min(small),
            "largest": max(small),
            "ratio at 2^18": ratios[2**18],
            "B_crit ratio": critical,
        },
    )


def caveats(study: QuadraticStudy) -> tuple[str, ...]:
    """Describe how P1 and P2 depend on the search ranges."""
    sgd, cautious = _steps(study.sgd), _steps(study.cautious_sgd)
    heavy, tame = _steps(study.momentum), _steps(study.cautious_momentum)
    small = [batch for batch in BATCHES if batch <= 64]
    return (
        "P1's plateau depends on how near the learning rate may come to the stability limit: "
        f"S(2^20)/S(2^14) is {sgd[2**20] / sgd[2**14]:.3f} with every stable learning rate and "
        f"{cautious[2**20] / cautious[2**14]:.3f} with those to 95 % of the limit, as on the reference's grid.",
        "P2's left part depends on how much momentum is searched: momentum / SGD at B <= 64 is at least "
        f"{min(heavy[b] / sgd[b] for b in small):.3f} with m to 0.99999, where it acts as averaging, and "
        f"{min(tame[b] / sgd[b] for b in small):.3f} with m to 0.99.",
        "The quadratic has no evaluation noise and an exact optimum, so it tests neither "
        "search variance nor generalization.",
    )


def build_table(study: QuadraticStudy) -> ResultTable:
    rows = tuple(
        (
            f"{one.global_batch:,}",
            one.steps,
            REFERENCE_SGD[index],
            one.lr,
            study.cautious_sgd[index].steps,
            two.steps,
            REFERENCE_MOMENTUM[index],
            two.effective_lr,
            two.momentum,
            study.cautious_momentum[index].steps,
        )
        for index, (one, two) in enumerate(zip(study.sgd, study.momentum, strict=True))
    )
    fits = {name: fit(getattr(study, name)) for name in ("sgd", "momentum")}
    text = "; ".join(
        f"{name}: S_min {found.s_min:,.0f}, E_min {found.e_min:.3g}, B_crit {found.b_crit:,.0f}, rms "
        f"{found.rms:.2f}"
        for name, found in fits.items()
    )
    return ResultTable(
        title="Noisy quadratic: fewest steps to risk 0.01, exact",
        columns=(
            "B",
            "SGD",
            "reference",
            "best lr",
            "lr to 1.9",
            "momentum",
            "reference",
            "effective lr",
            "m",
            "m to 0.99",
        ),
        rows=rows,
        note=(
            f"h = 1/i, i = 1..10^4, gradient variance h/B. Fits: {text}. The reference is an "
            "independent implementation with coarser grids."
        ),
    )


def _steps(optima: Sequence[QuadraticOptimum]) -> dict[int, int]:
    return {optimum.global_batch: optimum.steps for optimum in optima}


def _inside(value: float, ends: tuple[float, float]) -> bool:
    return ends[0] <= value <= ends[1]
