"""E4-E6: check the paper's theorems on random convex quadratics."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import sqrt

import torch
from torch import Tensor

from shoal.reproduce.harness import ExperimentResult
from shoal.reproduce.leader import criteria
from shoal.reproduce.leader.methods import CONTROL, MODELS, format_number
from shoal.reproduce.problems import convex_quadratics as quadratics
from shoal.reproduce.problems.convex_quadratics import ConvexQuadratic
from shoal.reproduce.result import ClaimResult, ResultTable, TableCell
from shoal.sync import Independent, Leader
from shoal.sync.descent import descend

POINTS = 20
CANDIDATES = 4000
DIMENSIONS = (2, 10, 50)
CONDITIONS = (10.0, 100.0)
PENALTIES = (0.01, 0.1, 1.0, 10.0, 100.0)

WORKERS = 4
SCORE_NOISES = (0.0, 0.5, 2.0)
REST_LR, REST_PENALTY = 0.02, 0.1
REST_STEPS, SETTLING = 4000, 1000


def _draw(seed: int) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def run_decrease() -> ExperimentResult:
    """Check theorem 2 and the frozen-leader bound on random cases."""
    violations, worst = 0, 0.0
    for seed in range(criteria.DECREASE_CASES):
        task, x, leader, fraction = random_case(seed)
        ratio = decrease_ratio(task, x, leader, fraction)
        worst = max(worst, ratio)
        violations += ratio > 1 + 1e-12
    frozen, ratios = 0, list[float]()
    for seed in range(criteria.FROZEN_CASES):
        task, _, leader, fraction = random_case(seed)
        penalty = 10 ** (4 * fraction - 2)
        rest = quadratics.rest_at_frozen_leader(task, leader, penalty=penalty)
        bound = quadratics.frozen_leader_bound(task, leader, penalty=penalty)
        ratios.append(float(task.losses(rest) / bound))
        frozen += ratios[-1] > 1 + 1e-12
    table = ResultTable(
        title="E4: bounds on random quadratics",
        columns=("statement", "cases", "violations", "largest value / bound"),
        rows=(
            (
                "one step, expectation exact",
                criteria.DECREASE_CASES,
                violations,
                format_number(worst),
            ),
            ("frozen leader", criteria.FROZEN_CASES, frozen, format_number(max(ratios))),
        ),
        note="The bounds concern single points, so no fleet is trained.",
    )
    claim = criteria.E4.judge(
        holds=violations == 0 and frozen == 0,
        value={
            "violations_of_200": violations,
            "violations_of_500": frozen,
            "largest_ratio_frozen": max(ratios),
        },
    )
    raw = {"E4": {"largest_ratio_one_step": worst, "frozen_ratios": ratios}}
    return ExperimentResult(claims=(claim,), tables=(table,), raw=raw)


def random_case(seed: int) -> tuple[ConvexQuadratic, Tensor, Tensor, float]:
    """Draw a quadratic, a point, a leader that is no worse, and a number in [0, 1]."""
    generator = _draw(seed)
    spread = torch.rand(4, generator=generator).tolist()
    task = ConvexQuadratic.random(
        dimensions=2 + int(spread[0] * 20),
        condition=1 + 99 * spread[1] ** 2,
        noise=spread[2],
        seed=seed,
    )
    away = torch.randn(len(task.curvatures), generator=generator, dtype=torch.float64)
    x = task.minimum + away
    leader = task.points_below(float(task.losses(x)), 1, generator)[0]
    return task, x, leader, spread[3]


def decrease_ratio(task: ConvexQuadratic, x: Tensor, leader: Tensor, fraction: float) -> float:
    """Return the expected loss after a step divided by theorem 2's bound.

    The step uses ``fraction`` of the largest allowed learning rate, and the largest allowed
    penalty.
    """
    lr = fraction / (2 * task.largest)
    kappa = task.condition
    penalty = min(1 / (2 * kappa * lr), (1 / (kappa * lr)) ** 2 / (2 * task.smallest))
    penalty *= 1 - 1e-12
    assert quadratics.step_conditions_hold(task, lr, penalty)
    after = quadratics.expected_after_step(task, x, leader, lr=lr, penalty=penalty)
    bound = quadratics.leader_bound(task, x, leader, lr=lr, penalty=penalty)
    return float(after / bound)


@dataclass(frozen=True, kw_only=True)
class DirectionResult:
    """The fraction of leaders that improve the step direction, at each point of one quadratic."""

    dimensions: int
    condition: float
    penalty: float
    shares: tuple[float, ...]

    @property
    def mean(self) -> float:
        return sum(self.shares) / len(self.shares)


def run_direction(*, points: int = POINTS, candidates: int = CANDIDATES) -> ExperimentResult:
    """Check theorem 5 with ``candidates`` leaders at each of ``points`` points per quadratic."""
    found: list[DirectionResult] = []
    for dimensions in DIMENSIONS:
        for condition in CONDITIONS:
            task = ConvexQuadratic.random(dimensions=dimensions, condition=condition)
            starts = [
                task.minimum + torch.randn(dimensions, generator=_draw(s), dtype=torch.float64)
                for s in range(points)
            ]
            for penalty in PENALTIES:
                shares = tuple(
                    quadratics.share_improved(
                        task, x, penalty=penalty, candidates=candidates, generator=_draw(1000 + s)
                    )
                    for s, x in enumerate(starts)
                )
                found.append(
                    DirectionResult(
                        dimensions=dimensions, condition=condition, penalty=penalty, shares=shares
                    )
                )
    rows = tuple(
        (t.dimensions, t.condition, t.penalty, format_number(min(t.shares)), format_number(t.mean))
        for t in found
    )
    table = ResultTable(
        title=f"E5: share of leaders that turn the step toward Newton's, {points} points each",
        columns=("d", "kappa", "lambda", "worst point", "mean"),
        rows=rows,
        note=(
            "lambda is the penalty weight. The theorem concerns single points, so no fleet is "
            "trained."
        ),
    )
    raw = {
        "E5": [
            {"d": t.dimensions, "kappa": t.condition, "lambda": t.penalty, "shares": t.shares}
            for t in found
        ]
    }
    return ExperimentResult(claims=(judge_direction(found, candidates),), tables=(table,), raw=raw)


def judge_direction(found: list[DirectionResult], candidates: int) -> ClaimResult:
    """Judge E5."""
    least = criteria.IMPROVED_AT_LEAST - 3 * 0.5 / sqrt(candidates)
    small = [min(t.shares) for t in found if t.penalty <= criteria.SMALL_PENALTY]
    large = [t for t in found if t.penalty == criteria.LARGE_PENALTY]
    return criteria.E5.judge(
        holds=min(small) >= least and all(min(t.shares) < least for t in large),
        value={
            "least_share_small_lambda": min(small),
            "needed": least,
            "largest_worst_share_lambda_100": max(min(t.shares) for t in large),
            "largest_mean_lambda_100": max(t.mean for t in large),
        },
    )


def run_noisy_choice(*, steps: int = REST_STEPS) -> ExperimentResult:
    """Check theorem 4, in which leaders are chosen by noisy losses."""
    task = ConvexQuadratic.random(dimensions=10, condition=10.0, noise=1.0)
    gaps = {
        f"LGD, sigma_f {noise:g}": _steady_state_losses(task, noise, steps)
        for noise in SCORE_NOISES
    }
    gaps[CONTROL] = _steady_state_losses(task, None, steps)
    bounds = {noise: choice_bound(task, noise) for noise in SCORE_NOISES}
    named = {f"LGD, sigma_f {noise:g}": bounds[noise] for noise in SCORE_NOISES}
    table = ResultTable(
        title="E6: mean loss at rest when leaders are chosen by noisy losses",
        columns=("method", *MODELS, "mean of workers", "bound"),
        rows=tuple(
            (
                name,
                *(_cell(values[m]) for m in MODELS),
                _cell(values["workers"]),
                _bound(named, name),
            )
            for name, values in gaps.items()
        ),
        note=(
            "Excess loss, averaged over the last steps. 'mean' is the loss of the averaged "
            "weights. 'mean of workers' is the average loss, which the theorem bounds."
        ),
    )
    losses = {noise: gaps[f"LGD, sigma_f {noise:g}"]["workers"] for noise in SCORE_NOISES}
    assert all(value is not None for value in losses.values())
    claim = judge_noisy_choice({n: float(v or 0.0) for n, v in losses.items()}, bounds)
    return ExperimentResult(claims=(claim,), tables=(table,), raw={"E6": gaps})


def _cell(value: float | None) -> TableCell:
    return None if value is None else format_number(value)


def _bound(named: Mapping[str, float], name: str) -> TableCell:
    return format_number(named[name]) if name in named else None


def choice_bound(task: ConvexQuadratic, score_noise: float) -> float:
    """Theorem 4: lr kappa sigma^2 / 2 + (4 / m) lambda sqrt(p) sigma_f."""
    noise = REST_LR * task.condition * task.noise**2 / 2
    return noise + 4 / task.smallest * REST_PENALTY * sqrt(WORKERS) * score_noise


def _steady_state_losses(
    task: ConvexQuadratic, score_noise: float | None, steps: int
) -> dict[str, float | None]:
    """Return each model's steady-state loss. ``score_noise=None`` runs independent workers."""
    gradient_noise, errors = _draw(0), _draw(1)
    settled: dict[str, list[float]] = {}

    def gradients(_: int, x: Tensor) -> Tensor:
        return task.noisy_gradients(x, gradient_noise)

    def scores(step: int, x: Tensor) -> Tensor:
        losses = task.losses(x)
        error = torch.randn(WORKERS, generator=errors, dtype=torch.float64) * (score_noise or 0.0)
        if step > SETTLING:
            seen = {
                "workers": float(losses.mean()),
                "mean": float(task.losses(x.mean(dim=0))),
                "best worker": float(losses.min()),
                "leader": float(losses[int((losses + error).argmin())]),
            }
            for name, value in seen.items():
                settled.setdefault(name, []).append(value)
        return losses + error

    pull = REST_LR * REST_PENALTY
    rule = (
        Independent()
        if score_noise is None
        else Leader(sync_every=1, global_sync_every=1, pull=pull)
    )
    starts = task.minimum + torch.randn(WORKERS, 10, generator=_draw(2), dtype=torch.float64)
    descend(rule, task, starts, lr=REST_LR, steps=steps, gradients=gradients, scores=scores)
    return {"center": None} | {name: sum(values) / len(values) for name, values in settled.items()}


def judge_noisy_choice(losses: Mapping[float, float], bounds: Mapping[float, float]) -> ClaimResult:
    """Judge E6 from the mean loss and its bound at each noise level."""
    worse = {noise: losses[noise] / losses[0.0] - 1 for noise in losses if noise > 0}
    holds = all(losses[noise] < bounds[noise] for noise in worse) and all(
        share <= criteria.NOISY_WORSE_AT_MOST for share in worse.values()
    )
    value = {f"worse_at_sigma_f_{noise:g}": share for noise, share in worse.items()}
    value |= {"mean_loss_sigma_f_2": losses[2.0], "bound_sigma_f_2": bounds[2.0]}
    return criteria.E6.judge(holds=holds, value=value)
