"""E4-E6: check the paper's theorems on random convex quadratics."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from math import sqrt
from typing import Any

import torch
from torch import Tensor

from shoal.reproduce.claims import Measurement, Settings
from shoal.reproduce.context import ExperimentContext
from shoal.reproduce.leader.methods import CONTROL, MODELS
from shoal.reproduce.problems import convex_quadratics as quadratics
from shoal.reproduce.problems.convex_quadratics import ConvexQuadratic
from shoal.sync import Independent, Leader
from shoal.sync.descent import descend


def _draw(seed: int) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def run_decrease(context: ExperimentContext) -> None:
    """Check theorem 2 and the frozen-leader bound on random cases."""
    settings = context.settings
    steps = [decrease_ratio(*random_case(seed)) for seed in range(settings["step_cases"])]
    frozen = [_frozen_ratio(*random_case(seed)) for seed in range(settings["frozen_cases"])]
    rows = []
    value: dict[str, float] = {}
    for name, ratios in (("one step, expectation exact", steps), ("frozen leader", frozen)):
        violations = value[f"violations_of_{len(ratios)}"] = sum(r > 1 + 1e-12 for r in ratios)
        rows.append((name, len(ratios), violations, max(ratios)))
    context.table("E4", rows)
    context.raw["E4"] = {"largest_ratio_one_step": max(steps), "frozen_ratios": frozen}
    context.judge(value | {"largest_ratio_frozen": max(frozen)})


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


def _frozen_ratio(task: ConvexQuadratic, x: Tensor, leader: Tensor, fraction: float) -> float:
    penalty = 10 ** (4 * fraction - 2)
    rest = quadratics.rest_at_frozen_leader(task, leader, penalty=penalty)
    return float(task.losses(rest) / quadratics.frozen_leader_bound(task, leader, penalty=penalty))


def run_direction(context: ExperimentContext) -> None:
    """Check theorem 5 with ``candidates`` leaders at each of ``points`` points per quadratic."""
    settings = context.settings
    found = context.raw["E5"] = []
    rows = []
    for d, kappa, penalty in product(settings["d"], settings["kappa"], settings["lambda"]):
        task = ConvexQuadratic.random(dimensions=d, condition=kappa)
        options = {"penalty": penalty, "candidates": settings["candidates"]}
        shares = []
        for point in range(settings["points"]):
            x = task.minimum + torch.randn(d, generator=_draw(point), dtype=torch.float64)
            generator = _draw(1000 + point)
            shares.append(quadratics.share_improved(task, x, generator=generator, **options))
        found.append({"d": d, "kappa": kappa, "lambda": penalty, "shares": shares})
        rows.append((d, kappa, penalty, min(shares), sum(shares) / len(shares)))
    context.table("E5", rows)
    context.judge((found, settings["candidates"]))


def measure_direction(
    data: tuple[Sequence[Settings], int], share: float, errors: float, small: float, large: float
) -> Measurement:
    """Compare the shares at ``small`` and ``large`` penalties with ``share`` less some standard errors."""
    found, candidates = data
    needed = share - errors * 0.5 / sqrt(candidates)
    least = min(min(one["shares"]) for one in found if one["lambda"] <= small)
    pulled = [one["shares"] for one in found if one["lambda"] == large]
    worst = max(map(min, pulled))
    return {
        "least_share_small_lambda": least,
        "needed": needed,
        "largest_worst_share_lambda_100": worst,
        "largest_mean_lambda_100": max(sum(shares) / len(shares) for shares in pulled),
        "_margin_small": least - needed,
        "_margin_large": worst - needed,
    }


def run_noisy_choice(context: ExperimentContext) -> None:
    """Check theorem 4, in which leaders are chosen by noisy losses.

    Its bound is lr kappa sigma^2 / 2 + (4 / m) lambda sqrt(p) sigma_f.
    """
    settings = context.settings
    task = ConvexQuadratic.random(dimensions=10, condition=10.0, noise=1.0)
    floor = settings["lr"] * task.condition * task.noise**2 / 2
    slope = 4 / task.smallest * settings["lambda"] * sqrt(settings["workers"])
    raw = context.raw["E6"] = {}
    rows = []
    found: dict[float, tuple[float, float]] = {}
    for noise in (*settings["score_noises"], None):
        name = CONTROL if noise is None else f"LGD, sigma_f {noise:g}"
        losses = raw[name] = _measure_steady_state(task, noise, settings)
        bound = None
        if noise is not None:
            bound = floor + slope * noise
            found[noise] = (losses["workers"], bound)
        rows.append((name, *(losses[model] for model in MODELS), losses["workers"], bound))
    context.table("E6", rows)
    context.judge(found)


def _measure_steady_state(
    task: ConvexQuadratic, noise: float | None, settings: Settings
) -> Settings:
    """Return each model's steady-state loss. A score ``noise`` of None runs independent workers."""
    workers = settings["workers"]
    gradient_noise = _draw(0)
    score_noise = _draw(1)
    settled: dict[str, list[float]] = {name: [] for name in ("workers", *MODELS[1:])}

    def gradients(_: int, x: Tensor) -> Tensor:
        return task.noisy_gradients(x, gradient_noise)

    def scores(step: int, x: Tensor) -> Tensor:
        losses = task.losses(x)
        error = torch.randn(workers, generator=score_noise, dtype=torch.float64) * (noise or 0.0)
        if step > settings["settling_steps"]:
            settled["workers"].append(float(losses.mean()))
            settled["mean"].append(float(task.losses(x.mean(dim=0))))
            settled["best worker"].append(float(losses.min()))
            settled["leader"].append(float(losses[int((losses + error).argmin())]))
        return losses + error

    lr = settings["lr"]
    leader = Leader(sync_every=1, global_sync_every=1, pull=lr * settings["lambda"])
    rule = Independent() if noise is None else leader
    starts = task.minimum + torch.randn(workers, 10, generator=_draw(2), dtype=torch.float64)
    descend(rule, task, starts, lr=lr, steps=settings["steps"], gradients=gradients, scores=scores)
    return {"center": None} | {name: sum(values) / len(values) for name, values in settled.items()}


def measure_noisy_choice(found: dict[float, tuple[float, float]]) -> Measurement:
    """Compare the (mean loss, bound) of each noise level with the loss without noise."""
    noisy = {noise: pair for noise, pair in found.items() if noise > 0}
    value: dict[str, Any] = {"_above_bound": [loss - bound for loss, bound in noisy.values()]}
    for noise, (loss, _) in noisy.items():
        value[f"worse_at_sigma_f_{noise:g}"] = loss / found[0.0][0] - 1
    return value | {"mean_loss_sigma_f_2": found[2.0][0], "bound_sigma_f_2": found[2.0][1]}
