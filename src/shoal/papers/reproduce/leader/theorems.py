"""E4-E6: check the paper's theorems on random strongly convex quadratics, mostly without sampling."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from math import log10, sqrt
from typing import Any

import torch
from torch import Tensor

from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.leader.methods import CONTROL, MODELS
from shoal.papers.reproduce.paper import Measurement, Settings
from shoal.sync import Independent, Leader
from shoal.sync.descent import descend


@dataclass(frozen=True, kw_only=True, eq=False)
class ConvexQuadratic:
    """f(x) = (x - x*)^T A (x - x*) / 2 with A = Q diag(curvatures) Q^T.

    Args:
        curvatures: ``[d]``, eigenvalues of A, each > 0; the smallest is m, the largest M.
        axes: Q, ``[d, d]``, orthonormal columns.
        minimum: x*, ``[d]``; f is 0 there.
        noise: sigma: the gradient's noise has expected squared norm sigma^2, equal in all directions.

    Source: the setting of theorems 2 to 5 in Teng et al. 2019.
    """

    curvatures: Tensor
    axes: Tensor
    minimum: Tensor
    noise: float = 0.0

    @classmethod
    def random(
        cls, *, dimensions: int, condition: float, noise: float = 0.0, seed: int = 0
    ) -> ConvexQuadratic:
        """Draw a quadratic with curvatures log-spaced from 1 to ``condition``, in a random basis."""
        generator = torch.Generator().manual_seed(seed)
        matrix = torch.randn(dimensions, dimensions, generator=generator, dtype=torch.float64)
        return cls(
            curvatures=torch.logspace(0, log10(condition), dimensions, dtype=torch.float64),
            axes=torch.linalg.qr(matrix).Q,
            minimum=torch.randn(dimensions, generator=generator, dtype=torch.float64),
            noise=noise,
        )

    @property
    def smallest(self) -> float:
        """m, the strong convexity."""
        return float(self.curvatures.min())

    @property
    def largest(self) -> float:
        """M, the smoothness."""
        return float(self.curvatures.max())

    @property
    def condition(self) -> float:
        """kappa = M / m."""
        return self.largest / self.smallest

    def losses(self, x: Tensor) -> Tensor:
        """f of ``[..., d]`` points, of shape ``[...]``."""
        return (((x - self.minimum) @ self.axes).square() * self.curvatures).sum(dim=-1) / 2

    def gradients(self, x: Tensor) -> Tensor:
        """A (x - x*), without noise."""
        return ((x - self.minimum) @ self.axes * self.curvatures) @ self.axes.mT

    def noisy_gradients(self, x: Tensor, generator: torch.Generator) -> Tensor:
        """The gradient plus normal noise of expected squared norm sigma^2."""
        noise = torch.randn(x.shape, generator=generator, dtype=x.dtype)
        return self.gradients(x) + noise * (self.noise / sqrt(x.shape[-1]))

    def newton(self, x: Tensor) -> Tensor:
        """The direction to the minimum, x* - x."""
        return self.minimum - x

    def points_below(self, level: float, count: int, generator: torch.Generator) -> Tensor:
        """Points uniform in the ellipsoid f <= level, ``[count, d]``."""
        dimensions = len(self.curvatures)
        direction = torch.randn(count, dimensions, generator=generator, dtype=torch.float64)
        direction = direction / torch.linalg.vector_norm(direction, dim=1, keepdim=True)
        radius = torch.rand(count, 1, generator=generator, dtype=torch.float64) ** (1 / dimensions)
        ball = direction * radius
        return self.minimum + (ball * (2 * level / self.curvatures).sqrt()) @ self.axes.mT


def step_conditions_hold(task: ConvexQuadratic, lr: float, penalty: float) -> bool:
    """Check theorem 2's step conditions for constant noise, where lambda is ``penalty``.

    lr <= 1 / (2 M),  lr lambda <= 1 / (2 kappa),  lr sqrt(lambda) <= 1 / (kappa sqrt(2 m)).
    """
    return (
        lr <= 1 / (2 * task.largest)
        and lr * penalty <= 1 / (2 * task.condition)
        and lr * sqrt(penalty) <= 1 / (task.condition * sqrt(2 * task.smallest))
    )


def expected_after_step(
    task: ConvexQuadratic, x: Tensor, leader: Tensor, *, lr: float, penalty: float
) -> Tensor:
    """Return the exact E f(x+) for x+ = x - lr (noisy gradient + penalty (x - leader)).

    The noise adds lr^2 tr(A) sigma^2 / (2 d) to the loss of the mean point.
    """
    mean = x - lr * (task.gradients(x) + penalty * (x - leader))
    dimensions = len(task.curvatures)
    spread = lr**2 * task.curvatures.sum() * task.noise**2 / (2 * dimensions)
    return task.losses(mean) + spread


def leader_bound(
    task: ConvexQuadratic, x: Tensor, leader: Tensor, *, lr: float, penalty: float
) -> Tensor:
    """Return theorem 2's bound on E f(x+). The middle term is the leader's contribution.

    (1 - m lr) f(x) - lr lambda (f(x) - f(z)) + lr^2 M sigma^2 / 2
    """
    own, best = task.losses(x), task.losses(leader)
    return (
        (1 - task.smallest * lr) * own
        - lr * penalty * (own - best)
        + lr**2 * task.largest * task.noise**2 / 2
    )


def rest_at_frozen_leader(task: ConvexQuadratic, leader: Tensor, *, penalty: float) -> Tensor:
    """Return the minimizer of f + (penalty / 2) |x - leader|^2 for a fixed leader."""
    along = (leader - task.minimum) @ task.axes
    return task.minimum + (along * penalty / (task.curvatures + penalty)) @ task.axes.mT


def frozen_leader_bound(task: ConvexQuadratic, leader: Tensor, *, penalty: float) -> Tensor:
    """Theorem 3's bound on f at that minimiser: lambda / (m + lambda) f(leader)."""
    return penalty / (task.smallest + penalty) * task.losses(leader)


def share_improved(
    task: ConvexQuadratic,
    x: Tensor,
    *,
    penalty: float,
    candidates: int,
    generator: torch.Generator,
) -> float:
    """Return the fraction of leaders that turn the step at ``x`` toward the Newton direction.

    Leaders z are uniform in f(z) <= f(x), and the step is -grad f + penalty (z - x). Theorem 5
    predicts at least 0.5 for a small penalty.
    """
    leaders = task.points_below(float(task.losses(x)), candidates, generator)
    plain = -task.gradients(x)
    aim = task.newton(x)
    turned = plain + penalty * (leaders - x)
    better = torch.cosine_similarity(
        turned, aim.expand_as(turned), dim=1
    ) > torch.cosine_similarity(plain, aim, dim=0)
    return float(better.double().mean())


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
    assert step_conditions_hold(task, lr, penalty)
    after = expected_after_step(task, x, leader, lr=lr, penalty=penalty)
    bound = leader_bound(task, x, leader, lr=lr, penalty=penalty)
    return float(after / bound)


def _frozen_ratio(task: ConvexQuadratic, x: Tensor, leader: Tensor, fraction: float) -> float:
    penalty = 10 ** (4 * fraction - 2)
    rest = rest_at_frozen_leader(task, leader, penalty=penalty)
    return float(task.losses(rest) / frozen_leader_bound(task, leader, penalty=penalty))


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
            shares.append(share_improved(task, x, generator=generator, **options))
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
