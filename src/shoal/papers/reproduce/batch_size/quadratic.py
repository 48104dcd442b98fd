"""P1 and P2: steps to the goal on a noisy quadratic, known in closed form up to B = 2**20.

The task is ``sum_i h_i x_i^2 / 2`` with ``h_i = 1 / i``, ``i = 1 .. 10^4``, a gradient of ``B``
samples being ``h_i x_i + n_i`` with ``Var(n_i) = h_i / B``, and ``E x_i(0)^2 = 1``. For any linear
optimizer the expected loss (*risk*) after t steps splits into what is left of the start and what
the noise added,

    risk(t) = start(t) + noise(t) / B,

Neither term depends on B, so each setting is solved once for all batch sizes. The model shows
perfect scaling, diminishing returns and a plateau, and that momentum only extends perfect scaling.
It does not model generalization, changing curvature or evaluation noise.

SGD, per coordinate: ``s_t = s* + (1 - lr h)^(2t) (1 - s*)``, ``s* = lr / (B (2 - lr h))``.
Heavy ball (``v' = m v + g``, ``x' = x - lr v'``) with ``l1, l2`` the roots of
``l^2 - (1 + m - lr h) l + m`` and the impulse response ``p_j = (l1^(j+1) - l2^(j+1)) / (l1 - l2)``:

    E x_t = x_0 (p_t - m p_(t-1))        Var x_t = lr^2 h / B sum_(j < t) p_j^2.

Source: Zhang et al. 2019 (arXiv 1907.04164), the noisy quadratic model with the settings of its
released code; the closed form of heavy ball is elementary and checked against the moment recursion
in the tests.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import NamedTuple

import numpy as np

from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.paper import Measurement, Settings
from shoal.papers.reproduce.statistics import Array

MAX_STEPS = 2**32


@dataclass(frozen=True, kw_only=True)
class QuadraticTask:
    """A quadratic with curvatures ``1 / i`` whose risk must fall strictly below ``goal``."""

    coordinates: int = 10_000
    goal: float = 0.01
    curvatures: Array = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if self.coordinates < 1 or not self.goal > 0:
            raise ValueError(
                f"coordinates and goal must be positive, got {self.coordinates} and {self.goal}."
            )
        object.__setattr__(self, "curvatures", 1.0 / np.arange(1, self.coordinates + 1))


class SgdRisk:
    """The closed-form risk of SGD. It decreases monotonically whenever the goal is reachable."""

    momentum = 0.0

    def __init__(self, task: QuadraticTask, lr: float) -> None:
        h = task.curvatures
        self.lr = lr
        self._h = h
        kept = (1 - lr * h) ** 2
        # log(0) is valid: that coordinate converges in one step.
        with np.errstate(divide="ignore"):
            self._log = np.log(kept)
        self._steady = lr / (2 - lr * h) if lr * h[0] < 2 else np.full_like(h, math.inf)

        self.noise_limit = float(h @ self._steady / 2)

    def risk(self, step: int) -> tuple[float, float]:
        if step == 0:
            return float(self._h.sum() / 2), 0.0
        left = np.exp(step * self._log)
        return float(self._h @ left / 2), float(self._h @ (self._steady * (1 - left)) / 2)


class HeavyBallRisk:
    """The closed-form risk of SGD with momentum in (0, 1), in buffer form."""

    # The closed form divides by the distance between the roots. This minimum distance keeps the
    # affected coordinate accurate to 1e-4.
    _apart = 1e-6

    def __init__(self, task: QuadraticTask, lr: float, momentum: float) -> None:
        h = task.curvatures
        self.lr, self.momentum, self._h = lr, momentum, h
        middle = (1 + momentum - lr * h) / 2
        spread = np.sqrt((middle**2 - momentum).astype(np.complex128))
        spread = np.where(np.abs(spread) < self._apart, self._apart, spread)
        # The larger root by modulus first; the other is momentum / first.
        self._first = np.where(middle >= 0, middle + spread, middle - spread)
        self._second = momentum / self._first
        self._log = np.log(self._first)
        self._log_momentum = math.log(momentum)
        gap = self._first - self._second
        self._over_gap = 1 / gap
        self._over_gap2 = self._over_gap**2
        self._scale = lr**2 * h
        # With sums of l1^2, l1 l2 and l2^2 over the steps.
        self._first_sum = self._first**2 / (1 - self._first**2)
        self._cross_sum = momentum / (1 - momentum)
        self._second_sum = self._second**2 / (1 - self._second**2)

        total = self._over_gap2 * (self._first_sum - 2 * self._cross_sum + self._second_sum)
        is_stable = lr * h[0] < 2 * (1 + momentum)
        self.noise_limit = float(h @ (self._scale * total.real) / 2) if is_stable else math.inf

    def risk(self, step: int) -> tuple[float, float]:
        if step == 0:
            return float(self._h.sum() / 2), 0.0
        first = np.exp(step * self._log)
        both = math.exp(step * self._log_momentum)
        # The second power is at most the first, so it is negligible when the first underflows.
        second = np.divide(both, first, out=np.zeros_like(first), where=np.abs(first) > 1e-150)
        impulse = (first * self._first - second * self._second) * self._over_gap
        before = (first - second) * self._over_gap
        mean = (impulse - self.momentum * before).real
        total = self._over_gap2 * (
            self._first_sum * (1 - first**2)
            - 2 * self._cross_sum * (1 - both)
            + self._second_sum * (1 - second**2)
        )
        start = self._h @ mean**2 / 2
        return float(start), float(self._h @ (self._scale * total.real) / 2)


RiskModel = SgdRisk | HeavyBallRisk
"""One optimizer with its ``lr`` and ``momentum`` on a task.

``risk(t)`` is ``(start(t), noise(t))``. ``noise_limit`` is ``noise(t)`` as t grows, and infinite
where the setting is unstable.
"""


@dataclass(frozen=True, kw_only=True)
class QuadraticOptimum:
    """The setting that reaches the goal in the fewest steps at one global batch."""

    global_batch: int
    steps: int
    lr: float
    momentum: float

    @property
    def effective_lr(self) -> float:
        """``lr / (1 - momentum)``."""
        return self.lr / (1 - self.momentum)


def steps_to_goal(task: QuadraticTask, setting: RiskModel, global_batch: int) -> int | None:
    """Return the steps needed to reach the goal, or None if noise keeps the risk above it.

    The bisection is exact for SGD. Heavy ball can oscillate, so a brief earlier crossing may be
    missed.
    """
    if setting.noise_limit / global_batch >= task.goal:
        return None
    high = 1
    while not _is_met(task, setting, global_batch, high):
        high *= 2
        if high > MAX_STEPS:
            return None
    low = high // 2
    if low == 0 and _is_met(task, setting, global_batch, 0):
        return 0
    return _bisect(task, setting, global_batch, low, high)


def _bisect(task: QuadraticTask, setting: RiskModel, global_batch: int, low: int, high: int) -> int:
    """Find a crossing in (low, high], given that only ``high`` meets the goal."""
    while high - low > 1:
        middle = (low + high) // 2
        if _is_met(task, setting, global_batch, middle):
            high = middle
        else:
            low = middle
    return high


def _is_met(task: QuadraticTask, setting: RiskModel, global_batch: int, step: int) -> bool:
    start, noise = setting.risk(step)
    return start + noise / global_batch < task.goal


def sgd_optima(
    task: QuadraticTask,
    batches: Sequence[int],
    *,
    learning_rates: int = 2_000,
    largest_lr: float = 1.999,
) -> list[QuadraticOptimum]:
    """Find SGD's optimum at each batch size by grid search.

    The grid is log-spaced in ``lr / (2 - lr)`` to resolve both ends. Large batches have their
    optimum near the stability limit of 2, so a lower ``largest_lr`` flattens the plateau.
    """
    odds = np.geomspace(1e-3 / 1.999, largest_lr / (2 - largest_lr), learning_rates)
    rates = 2 * odds / (1 + odds)
    # Try a coarse subgrid first, so that most other settings are pruned.
    order = sorted(range(learning_rates), key=lambda k: (k % 32 != 16, k))
    best = _OptimumTracker(task, batches)
    best.try_all(SgdRisk(task, float(rates[k])) for k in order)
    return best.optima()


def heavy_ball_optima(
    task: QuadraticTask,
    batches: Sequence[int],
    *,
    least_pull: float = 1e-5,
    rates: int = 24,
    momenta: int = 17,
    zooms: int = 4,
) -> list[QuadraticOptimum]:
    """Find heavy ball's optimum at each batch size by grid search and local refinement.

    Args:
        task: the quadratic.
        batches: global batches, each >= 1.
        rates: effective learning rates, log-spaced from 3e-3 to 300.
        least_pull: the smallest ``1 - m``, in (0, 0.9).
        momenta: values of ``1 - m``, log-spaced from there to 0.9; m = 0 is SGD's and tried too.
        zooms: rounds of 25 settings around the best, each of half the spacing of the one before.
    """
    effective = np.geomspace(3e-3, 300.0, rates)
    pull = np.geomspace(least_pull, 0.9, momenta)
    best = _OptimumTracker(task, batches)
    for optimum in sgd_optima(task, batches, learning_rates=10 * rates):
        best.try_all([SgdRisk(task, optimum.lr)], [optimum.global_batch])
    best.try_all(_grid(task, effective, pull))
    ratios = (effective[1] / effective[0], pull[1] / pull[0])
    for zoom in range(zooms):
        for optimum in best.optima():
            if optimum.momentum == 0:
                continue
            centres = (optimum.effective_lr, 1 - optimum.momentum)
            power = np.array([-1.0, -0.5, 0.0, 0.5, 1.0]) / 2**zoom
            around = [c * ratio**power for c, ratio in zip(centres, ratios, strict=True)]
            inside = around[1][around[1] >= least_pull]
            best.try_all(_grid(task, around[0], inside), [optimum.global_batch])
    return [_without_earlier_dip(task, optimum) for optimum in best.optima()]


def _grid(task: QuadraticTask, effective: Array, pull: Array) -> Iterable[HeavyBallRisk]:
    for one_less in pull:
        for rate in effective:
            lr, momentum = float(rate * one_less), float(1 - one_less)
            if 0 < momentum < 1 and lr < 2 * (1 + momentum):
                yield HeavyBallRisk(task, lr, momentum)


class _OptimumTracker:
    """Tracks the best setting per batch size, pruning worse ones with one evaluation."""

    def __init__(self, task: QuadraticTask, batches: Sequence[int]) -> None:
        self._task = task
        self._best: dict[int, QuadraticOptimum | None] = dict.fromkeys(batches)

    def try_all(self, settings: Iterable[RiskModel], batches: Sequence[int] | None = None) -> None:
        """Try each setting at each of ``batches``, all of them by default."""
        for setting in settings:
            limit = setting.noise_limit
            for batch in self._best if batches is None else batches:
                if limit / batch < self._task.goal:
                    self._try(setting, batch)

    def _try(self, setting: RiskModel, batch: int) -> None:
        best = self._best[batch]
        if best is not None and (
            best.steps == 0 or not _is_met(self._task, setting, batch, best.steps - 1)
        ):
            return
        steps = steps_to_goal(self._task, setting, batch)
        if steps is not None and (best is None or steps < best.steps):
            self._best[batch] = QuadraticOptimum(
                global_batch=batch, steps=steps, lr=setting.lr, momentum=setting.momentum
            )

    def optima(self) -> list[QuadraticOptimum]:
        missing = [batch for batch, best in self._best.items() if best is None]
        if missing:
            raise ValueError(
                f"No setting reaches the goal {self._task.goal} at global batches {missing}. "
                "Choose larger batches or an easier goal."
            )
        return [best for best in self._best.values() if best is not None]


def _without_earlier_dip(task: QuadraticTask, optimum: QuadraticOptimum) -> QuadraticOptimum:
    """The optimum with the earliest crossing found at 200 points down to a quarter of its steps."""
    if optimum.momentum == 0:
        return optimum
    setting = HeavyBallRisk(task, optimum.lr, optimum.momentum)
    points = np.unique(np.geomspace(max(optimum.steps / 4, 1), optimum.steps, 200).astype(int))
    batch = optimum.global_batch
    for low, high in itertools.pairwise(int(point) for point in points):
        if _is_met(task, setting, batch, high):
            return replace(optimum, steps=_bisect(task, setting, batch, low, high))
    return optimum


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
