"""E1-E3: deterministic descent on problems with known solutions.

They are a double well, low-rank matrix factorization and a landscape of rings. In the last, the
minima are rings around the origin, less deep the farther out. Workers far out are caught by shallow
rings unless something carries them over the crests between.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import groupby
from math import pi
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.leader.methods import CONTROL
from shoal.papers.reproduce.paper import Measurement, Settings
from shoal.sync.descent import DescentResult, Objective, descend
from shoal.sync.registry import by_name


@dataclass(frozen=True, kw_only=True)
class DoubleWell:
    """f(x) = (x^2 - 1)^2 / 4, summed over coordinates: minima at -1 and 1, a maximum between them at 0.

    With one worker per well and the center at 0, EASGD with the penalty weight rho rests where
    x^3 - x + rho x = 0, at |x| = sqrt(1 - rho). A follower in the well at 1 whose leader is at -1
    rests where x (x - 1) = -lambda. Neither is a stationary point of f. Above lambda = 0.25 the far
    well holds no follower.

    Source: our example for theorem 1 of Teng et al. 2019.

    Example:
        >>> import torch
        >>> DoubleWell().losses(torch.tensor([[0.0], [1.0]])).tolist()
        [0.25, 0.0]
    """

    def losses(self, points: Tensor) -> Tensor:
        """f at ``[..., d]`` points, of shape ``[...]``."""
        return ((points.square() - 1).square() / 4).sum(dim=-1)

    def gradients(self, points: Tensor) -> Tensor:
        """x^3 - x."""
        return points * (points.square() - 1)


@dataclass(frozen=True, kw_only=True, eq=False)
class MatrixFactorization:
    """F(X) = |X X^T - U U^T|^2 / 4 (Frobenius) for a factor X of ``size`` rows and ``rank`` columns.

    Args:
        factor: U, ``[size, rank]``.

    Source: Teng et al. 2019, reconstructed from figure 3 of the poster: size 1000, U
        and all starts drawn from N(0, 1), lr 5e-4, penalty weight 0.2, 8 workers, 50 iterations.

    Example:
        >>> task = MatrixFactorization(factor=torch.eye(3, 2, dtype=torch.float64))
        >>> exact = -task.factor.reshape(1, -1)        # the sign does not matter
        >>> task.losses(exact).item(), task.gradients(exact).abs().max().item()
        (0.0, 0.0)
    """

    factor: Tensor

    @classmethod
    def random(cls, *, size: int = 1000, rank: int, seed: int = 0) -> MatrixFactorization:
        """An instance with U drawn from N(0, 1)."""
        return cls(factor=_normal((size, rank), seed))

    def starts(self, workers: int, *, seed: int = 0) -> Tensor:
        """Draw ``[workers, size * rank]`` starting points from N(0, 1), independent of the instance."""
        return _normal((workers, self.factor.numel()), seed + 1_000_003)

    def losses(self, x: Tensor) -> Tensor:
        """F of each row of ``[rows, size * rank]``, without the cancellation of the two products.

        With [X U] = Q [R S], Q orthonormal, the norm is that of the small R R^T - S S^T.
        """
        own = x.reshape(-1, *self.factor.shape)
        both = torch.cat([own, self.factor.expand_as(own)], dim=2)
        triangle = torch.linalg.qr(both, mode="r").R
        rank = self.factor.shape[1]
        left, right = triangle[:, :, :rank], triangle[:, :, rank:]
        core = left @ left.mT - right @ right.mT
        return core.square().sum(dim=(1, 2)) / 4

    def gradients(self, x: Tensor) -> Tensor:
        """X (X^T X) - U (U^T X) of each row."""
        own = x.reshape(-1, *self.factor.shape)
        slope = own @ (own.mT @ own) - self.factor @ (self.factor.mT @ own)
        return slope.reshape(x.shape)


def elastic_floor(rank: int, penalty: float = 0.2) -> float:
    """Return EASGD's loss floor, r lambda^2 (1/4 + 1/16), where lambda is ``penalty``.

    It holds while the center stays near the mean of the starting points.

    Example:
        >>> f"{elastic_floor(10):.3f}"
        '0.125'
    """
    return rank * penalty**2 * 5 / 16


def _normal(shape: tuple[int, ...], seed: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(shape, generator=generator, dtype=torch.float64)


GLOBAL_RADIUS, GLOBAL_VALUE = 1.430296653124203, -0.21723362821122166
"""The deepest ring: tan(pi r) = pi r, first positive solution."""

STARTS: tuple[tuple[float, float], ...] = ((-6.0, -4.0), (-15.0, -18.0), (20.0, 11.0), (17.0, 8.0))
"""Where the four workers of the paper's figure begin."""
RING_LR = 0.1
RING_PULL = 0.1


@dataclass(frozen=True, kw_only=True)
class SincLandscape:
    """f(x, y) = sin(pi r) / (pi r), r the distance from the origin; 1 at the origin, its maximum.

    Source: Teng et al. 2019, reconstructed from figures 1 and 2 of the poster.

    Example:
        >>> task = SincLandscape()
        >>> f"{task.losses(torch.tensor([[GLOBAL_RADIUS, 0.0]], dtype=torch.float64)).item():.5f}"
        '-0.21723'
    """

    def losses(self, points: Tensor) -> Tensor:
        """f at ``[..., 2]`` points, of shape ``[...]``."""
        # torch's sinc(r) is sin(pi r) / (pi r), and 1 at 0.
        return torch.sinc(torch.linalg.vector_norm(points, dim=-1))

    def gradients(self, points: Tensor) -> Tensor:
        """The gradient at ``[..., 2]`` points; 0 at the origin.

        df/dr = (cos(pi r) - f) / r, along the point's direction.
        """
        radius = torch.linalg.vector_norm(points, dim=-1, keepdim=True)
        slope = torch.cos(pi * radius) - torch.sinc(radius)
        safe = torch.where(radius > 0, radius, 1.0)
        return torch.where(radius > 0, slope / safe**2, 0.0) * points

    def starts(self) -> Tensor:
        """The figure's four starting points, ``[4, 2]``."""
        return torch.tensor(STARTS, dtype=torch.float64)

    def random_starts(self, *, trials: int, workers: int, seed: int = 0) -> Tensor:
        """Draw ``[trials, workers, 2]`` starting points uniformly from [-20, 20]^2."""
        generator = torch.Generator().manual_seed(seed)
        return torch.rand(trials, workers, 2, generator=generator, dtype=torch.float64) * 40 - 20


def descend_alone(points: Tensor, *, steps: int = 300) -> Tensor:
    """Run independent gradient descent from ``[trials, workers, 2]`` points."""
    task = SincLandscape()
    for _ in range(steps):
        points = points - task.gradients(points) * RING_LR
    return points


def descend_to_leader(points: Tensor, *, steps: int = 300, coupled: bool = False) -> Tensor:
    """Run leader gradient descent from ``[trials, workers, 2]`` points.

    This is :class:`shoal.sync.Leader` with ``sync_every=1``, vectorized over trials for speed. The
    pull follows the step, as in the paper's algorithm. With ``coupled`` it uses the points from
    before the step, as in the paper's figure.
    """
    task = SincLandscape()
    runs = torch.arange(len(points))
    for _ in range(steps):
        stepped = points - task.gradients(points) * RING_LR
        seen = points if coupled else stepped
        leader = seen[runs, task.losses(seen).argmin(dim=1)].unsqueeze(1)
        points = stepped + (leader - seen) * RING_PULL
    return points


def descend_elastically(
    points: Tensor, *, beta: float = 0.43, steps: int = 300
) -> tuple[Tensor, Tensor]:
    """Run elastic averaging from ``[trials, workers, 2]`` points and return (workers, centers).

    This is synchronous :class:`shoal.sync.EASGD` with ``sync_every=1``, vectorized over trials.
    """
    task = SincLandscape()
    center = points.mean(dim=1, keepdim=True)
    alpha = beta / points.shape[1]
    for _ in range(steps):
        mean = points.mean(dim=1, keepdim=True)
        points = points - task.gradients(points) * RING_LR - (points - center) * alpha
        center = center + (mean - center) * beta
    return points, center


def reached(points: Tensor, *, within: float = 0.005) -> Tensor:
    """Return whether each trial's best worker is within ``within`` of the global minimum value.

    The tolerance matters only for elastic averaging, which holds workers on a ring's slopes. With
    16 workers and beta 0.43, 63 % of its runs pass at 0.1 and 12 % at the default.
    """
    return SincLandscape().losses(points).amin(dim=1) < GLOBAL_VALUE + within


class Descent(NamedTuple):
    """A descent, and the final loss of its center, mean, best worker and leader."""

    path: DescentResult
    models: tuple[float | None, ...]


def descend_all(task: Objective, starts: Tensor, settings: Settings) -> dict[str, Descent]:
    """Descend from ``starts`` under each of the experiment's ``rules``."""
    found: dict[str, Descent] = {}
    for name, table in settings["rules"].items():
        rule = by_name(**table)
        path = descend(rule, task, starts, lr=settings["lr"], steps=settings["steps"])
        losses = task.losses(path.x).tolist()
        center = path.center(rule)
        at_center = None if center is None else float(task.losses(center))
        at_mean = float(task.losses(path.x.mean(dim=0, keepdim=True)))
        at_leader = losses[path.leaders[-1]] if path.leaders else min(losses)
        found[name] = Descent(path, (at_center, at_mean, min(losses), at_leader))
    return found


def run_wells(context: ExperimentContext) -> None:
    """Run E1 with one worker in each well."""
    starts = torch.tensor(context.settings["starts"], dtype=torch.float64)
    found = descend_all(DoubleWell(), starts, context.settings)
    ends = {name: one.path.x.flatten().tolist() for name, one in found.items()}
    rows = [(name, *found[name].models, ", ".join(f"{x:.6f}" for x in ends[name])) for name in ends]
    context.table("E1", rows)
    context.raw["E1"] = {"leader": ends["LGD"], "easgd": ends["EAGD"]}
    context.judge(context.raw["E1"])


def measure_wells(ends: Mapping[str, list[float]]) -> Measurement:
    """Measure the final positions. The first worker is the leader."""
    leader, follower = ends["leader"]
    slope = float(DoubleWell().gradients(torch.tensor(leader, dtype=torch.float64)).abs())
    left, right = sorted(ends["easgd"])
    return {"leader_gradient": slope, "easgd_worker": right, "follower": follower, "_left": left}


def run_rings(context: ExperimentContext) -> None:
    """Run E2 from the paper's starting points and from ``trials`` random ones per worker count."""
    settings = context.settings
    task = SincLandscape()
    found = descend_all(task, task.starts(), settings)
    led, elastic, _ = (one.path for one in found.values())
    sequence = tuple(who for who, _ in groupby(led.leaders))
    context.table("E2", [(name, *one.models) for name, one in found.items()], sequence=sequence)
    # This is LGD with the pull computed before the step, as in the paper's figure.
    coupled = descend_to_leader(task.starts()[None], steps=settings["steps"], coupled=True)[0]
    points = {"leader": led.x, "coupled": coupled, "easgd": elastic.x}
    shares = {p: _share_reaching(p, settings) for p in settings["workers"]}
    rows = [(p, name, *models) for p, own in shares.items() for name, models in own.items()]
    context.table("E2-random", rows)
    best = {p: {name: models[2] for name, models in own.items()} for p, own in shares.items()}
    ends = {name: task.losses(x).tolist() for name, x in points.items()}
    context.raw["E2"] = {"ends": ends, "sequence": sequence, "best_worker": best}
    context.judge(context.raw["E2"])
    (panel,) = context.figure("rings")
    places = np.arange(len(best))
    panel.add("set_xticks", places, [f"p = {p}" for p in best])
    names = list(best[settings["workers"][0]])
    for index, name in enumerate(names):
        shift = (index - (len(names) - 1) / 2) * 0.2
        panel.add("bar", places + shift, [own[name] for own in best.values()], 0.18, label=name)


def _share_reaching(workers: int, settings: Settings) -> dict[str, tuple[float | None, ...]]:
    """Return the fraction of random starts that reach the deepest ring, by method and model."""
    starts = SincLandscape().random_starts(trials=settings["trials"], workers=workers)
    steps = settings["random_steps"]

    def measure(points: Tensor, centers: Tensor | None = None) -> tuple[float | None, ...]:
        models = (centers, points.mean(dim=1, keepdim=True), points, points)
        shares = (None if x is None else float(reached(x).double().mean()) for x in models)
        return tuple(share and round(share, 4) for share in shares)

    found = {"LGD": measure(descend_to_leader(starts, steps=steps))}
    for beta in settings["betas"]:
        ends = descend_elastically(starts, beta=beta, steps=steps)
        found[f"EAGD, beta {beta:g}"] = measure(*ends)
    return found | {CONTROL: measure(descend_alone(starts, steps=steps))}


def measure_rings(found: Settings) -> Measurement:
    """Measure the final losses, and by how much LGD reaches the deepest ring more often."""
    ends = found["ends"]
    value = {"LGD_f": ends["leader"][0], "EAGD_f": ends["easgd"][0]}
    for p, shares in found["best_worker"].items():
        rival = max(share for name, share in shares.items() if name != "LGD")
        value[f"margin_at_p_{p}"] = round(shares["LGD"] - rival, 4)
    leaders = ", ".join(map(str, found["sequence"]))
    return value | {"_LGD": ends["leader"], "_EAGD": ends["easgd"], "_leaders": leaders}


def run_matrices(context: ExperimentContext) -> None:
    """Run E3 on several random matrices per rank."""
    settings = context.settings
    instances = settings["quick_instances" if context.options.is_quick else "instances"]
    (panel,) = context.figure("factorisation")
    best = context.raw["E3"] = {}
    rows = []
    for rank, line in zip(settings["ranks"], ("-", "--"), strict=True):
        found = []
        for seed in range(instances):
            task = MatrixFactorization.random(rank=rank, seed=seed)
            found.append(descend_all(task, task.starts(settings["workers"], seed=seed), settings))
        best[rank] = {name: [one[name].path.best[-1] for one in found] for name in found[0]}
        for color, (name, first) in enumerate(found[0].items()):
            rows.append((rank, name, *first.models, min(best[rank][name]), max(best[rank][name])))
            label = f"{name}, r = {rank}"
            panel.plot(enumerate(first.path.best), color=f"C{color}", ls=line, label=label)
    context.table("E3", rows, instances=instances, floor=elastic_floor(1))
    context.judge(best)


def measure_matrices(best: Mapping[int, Mapping[str, list[float]]]) -> Measurement:
    """Measure EAGD's mean loss and the others' largest, from each instance's best worker."""
    value: dict[str, Any] = {}
    for rank, found in best.items():
        value[f"EAGD_r_{rank}"] = sum(found["EAGD"]) / len(found["EAGD"])
        value[f"LGD_r_{rank}"] = max(found["LGD"])
        value[f"independent_r_{rank}"] = max(found[CONTROL])
    return value
