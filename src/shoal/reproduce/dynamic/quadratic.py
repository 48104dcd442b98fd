"""T1-T6: the exact expected loss of a noisy quadratic under each scaling rule."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from shoal.reproduce.dynamic.criteria import QuadraticPeaks
from shoal.reproduce.dynamic.stepping import RateScheduler
from shoal.reproduce.problems.noisy_quadratic import NoisyQuadratic
from shoal.reproduce.result import ResultTable
from shoal.scaling import Dynamic, Linear, NoiseMatched, schedules
from shoal.scaling.base import Rule

MOMENTUM = 0.9
LR = 0.01
WORKER_SAMPLES = 8
SETTLING_STEPS = 4_000
EXCESS_STEPS = 100
PEAK_STEPS = 400

RULES: dict[str, Callable[[], Rule[Any]]] = {
    "linear, at once": lambda: Linear(reference_batch=WORKER_SAMPLES),
    "T=8": lambda: Dynamic(reference_batch=WORKER_SAMPLES, ramp_steps=8, down="ramp"),
    "T=20": lambda: Dynamic(reference_batch=WORKER_SAMPLES, ramp_steps=20, down="ramp"),
    "T=50": lambda: Dynamic(reference_batch=WORKER_SAMPLES, ramp_steps=50, down="ramp"),
    "T=8r": lambda: Dynamic(reference_batch=WORKER_SAMPLES, ramp_steps="8r", down="ramp"),
    "noise-matched": lambda: NoiseMatched(reference_batch=WORKER_SAMPLES),
    "T=128": lambda: Dynamic(reference_batch=WORKER_SAMPLES, ramp_steps=128, down="ramp"),
}

# (change, rule) -> (relative peak, mean relative excess), from an independent implementation.
REFERENCE: dict[tuple[tuple[int, int], str], tuple[float, float]] = {
    ((1, 2), "linear, at once"): (1.24, 0.043),
    ((1, 2), "T=8"): (1.05, 0.010),
    ((1, 2), "T=20"): (1.00, -0.022),
    ((1, 2), "T=50"): (1.00, -0.092),
    ((1, 2), "T=8r"): (1.00, -0.012),
    ((1, 2), "noise-matched"): (1.08, 0.015),
    ((1, 4), "linear, at once"): (1.95, 0.132),
    ((1, 4), "T=8"): (1.27, 0.042),
    ((1, 4), "T=20"): (1.00, -0.017),
    ((1, 4), "T=50"): (1.00, -0.129),
    ((1, 4), "T=8r"): (1.00, -0.063),
    ((1, 4), "noise-matched"): (1.26, 0.040),
    ((1, 8), "linear, at once"): (3.75, 0.311),
    ((1, 8), "T=8"): (1.80, 0.109),
    ((1, 8), "T=20"): (1.06, 0.010),
    ((1, 8), "T=50"): (1.01, -0.137),
    ((1, 8), "T=8r"): (1.01, -0.198),
    ((1, 8), "noise-matched"): (1.60, 0.080),
    ((1, 16), "linear, at once"): (7.99, 0.675),
    ((1, 16), "T=8"): (2.86, 0.231),
    ((1, 16), "T=20"): (1.40, 0.073),
    ((1, 16), "T=50"): (1.02, -0.119),
    ((1, 16), "T=8r"): (1.02, -0.456),
    ((1, 16), "noise-matched"): (2.15, 0.146),
    ((16, 1), "linear, at once"): (1.00, -0.056),
    ((16, 1), "T=8"): (4.59, 0.703),
    ((16, 1), "T=20"): (7.23, 1.73),
    ((16, 1), "T=8r"): (1.29, 0.010),
    ((16, 1), "T=128"): (12.6, 8.35),
}


@dataclass(frozen=True, kw_only=True)
class LossResponse:
    """The expected loss after a change in the worker count.

    Args:
        before: expected loss before the change.
        losses: expected loss after each step since the change, relative to ``before``.
        update_variance: variance of the first update after the change over that of the last before.
    """

    before: float
    losses: tuple[float, ...]
    update_variance: float

    @property
    def peak(self) -> float:
        """Largest relative loss."""
        return max(self.losses)

    @property
    def excess(self) -> float:
        """Mean of (relative loss - 1) over the first 100 steps; negative is better than before."""
        return sum(self.losses[:EXCESS_STEPS]) / EXCESS_STEPS - 1.0


def compute_response(rule: Rule[Any], workers_before: int, workers_after: int) -> LossResponse:
    """Compute the response to one change from steady state. The rule's reference batch must be 8."""
    batch = workers_before * WORKER_SAMPLES
    scheduler = RateScheduler(
        rule,
        schedules.constant(),
        momentum=MOMENTUM,
        epoch_samples=1,
        global_batch=batch,
    )
    moments = NoisyQuadratic().moments()
    before = update_before = first_update = 0.0
    losses: list[float] = []
    for step in range(SETTLING_STEPS + PEAK_STEPS):
        changed = step >= SETTLING_STEPS
        batch = (workers_after if changed else workers_before) * WORKER_SAMPLES
        rate = scheduler.next(batch)
        lr = rate.lr(LR)
        moments = moments.step(
            lr=lr, momentum=MOMENTUM, global_batch=batch, momentum_factor=rate.momentum_factor
        )
        scheduler.commit(rate, batch)
        if step == SETTLING_STEPS - 1:
            before, update_before = moments.loss, lr**2 * moments.buffer_variance
        elif step == SETTLING_STEPS:
            first_update = lr**2 * moments.buffer_variance
        if changed:
            losses.append(moments.loss / before)
    return LossResponse(
        before=before, losses=tuple(losses), update_variance=first_update / update_before
    )


Responses = dict[tuple[tuple[int, int], str], LossResponse]


def run_quadratic() -> Responses:
    """Compute the response for every entry of the reference table."""
    return {
        (change, name): compute_response(RULES[name](), change[0], change[1])
        for change, name in REFERENCE
    }


def peaks(responses: Responses) -> QuadraticPeaks:
    """Extract the measurements for T1-T6."""
    up, down = (1, 16), (16, 1)
    return QuadraticPeaks(
        linear=responses[up, "linear, at once"].peak,
        ramp_8=responses[up, "T=8"].peak,
        ramp_8r=responses[up, "T=8r"].peak,
        update_variance=responses[up, "linear, at once"].update_variance,
        drop=responses[down, "linear, at once"].peak,
        symmetric=responses[down, "T=128"].peak,
        ratio=16,
        momentum=MOMENTUM,
    )


def build_table(responses: Responses) -> ResultTable:
    """Tabulate the peak and excess next to the reference values."""
    rows = tuple(
        (
            f"{before} -> {after}",
            name,
            round(responses[(before, after), name].peak, 3),
            peak,
            round(responses[(before, after), name].excess, 3),
            excess,
        )
        for ((before, after), name), (peak, excess) in REFERENCE.items()
    )
    return ResultTable(
        title="Noisy quadratic, exact second moments",
        columns=("workers", "rule", "peak", "reference", "mean excess", "reference"),
        rows=rows,
        note=(
            f"30 curvatures log-spaced 0.01..1, gradient noise h/B, mu {MOMENTUM}, lr {LR}, B = "
            f"{WORKER_SAMPLES}. Peak: largest expected loss in {PEAK_STEPS} steps / loss before "
            f"the change. Mean excess: over the first {EXCESS_STEPS} steps; it is negative partly "
            "because the learning rate is lower during a ramp, so judge by the peak. "
            "The reference is an independent implementation."
        ),
    )
