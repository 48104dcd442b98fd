"""T1-T6: the exact expected loss of a noisy quadratic under each scaling rule."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.dynamic.stepping import RateScheduler
from shoal.papers.reproduce.paper import Measurement, Settings
from shoal.papers.reproduce.problems.noisy_quadratic import NoisyQuadratic
from shoal.scaling import schedules
from shoal.scaling.registry import by_name

_STEPS_BEFORE = 20


class LossResponse(NamedTuple):
    """The expected loss after a change in the worker count.

    Attributes:
        losses: Expected loss after each step since the change, relative to the loss before it.
        update_variance: Variance of the first update after the change over that of the last before.
        rates: The learning rate of each step since the change, relative to the last before.
    """

    losses: list[float]
    update_variance: float
    rates: list[float]


Responses = Mapping[tuple[int, int, str], LossResponse]
"""By the workers before the change, the workers after it, and the rule."""


def compute_response(settings: Settings, before: int, after: int, rule: str) -> LossResponse:
    """Compute the response to one change from steady state."""
    local_batch = settings["local_batch"]
    momentum = settings["momentum"]
    change = settings["settling_steps"]
    scaling = by_name(reference_batch=local_batch, **settings["rules"][rule])
    scheduler = RateScheduler(scaling, schedules.constant(), momentum, 1, before * local_batch)
    moments = NoisyQuadratic().moments()
    losses: list[float] = []
    updates: list[float] = []
    rates: list[float] = []
    for workers in [before] * change + [after] * settings["peak_steps"]:
        batch = workers * local_batch
        rate = scheduler.next(batch)
        lr = rate.lr(settings["lr"])
        moments = moments.step(
            lr=lr, momentum=momentum, global_batch=batch, momentum_factor=rate.momentum_factor
        )
        scheduler.commit(rate, batch)
        if scheduler.step >= change:  # The last step before the change is the baseline.
            losses.append(moments.loss)
            updates.append(lr**2 * moments.buffer_variance)
            rates.append(lr)
    return LossResponse(
        losses=[loss / losses[0] for loss in losses[1:]],
        update_variance=updates[1] / updates[0],
        rates=[rate / rates[0] for rate in rates[1:]],
    )


def run_quadratic(context: ExperimentContext) -> None:
    """Compute the response for every entry of the reference table."""
    settings = context.settings
    steps = settings["excess_steps"]
    responses: dict[tuple[int, int, str], LossResponse] = {}
    rows = []
    for before, after, rule, reference_peak, reference_excess in settings["reference"]:
        found = responses[before, after, rule] = compute_response(settings, before, after, rule)
        excess = sum(found.losses[:steps]) / steps - 1.0  # Negative is better than before.
        peak = max(found.losses)
        rows.append((f"{before} -> {after}", rule, peak, reference_peak, excess, reference_excess))
    context.judge(responses)
    context.table("quadratic", rows)
    for panel, shown in zip(context.figure("quadratic"), settings["plotted"], strict=True):
        for rule in shown["rules"]:
            losses = responses[*shown["change"], rule].losses
            panel.plot(enumerate(losses[: settings["plotted_steps"]]), label=rule)
        panel.add("axhline", 1, color="C4", linewidth=0.8, zorder=0)
    _draw_ramp(context, responses)


def _draw_ramp(context: ExperimentContext, responses: Responses) -> None:
    """Show the rate beside the loss, from a few steps before the change."""
    shown = context.settings["ramp"]
    steps = context.settings["plotted_steps"]
    before = [1.0] * _STEPS_BEFORE
    rates, losses = context.figure("ramp")
    for label, rule in shown["rules"].items():
        response = responses[*shown["change"], rule]
        rates.plot(enumerate(before + response.rates[:steps], -_STEPS_BEFORE), label=label)
        losses.plot(enumerate(before + response.losses[:steps], -_STEPS_BEFORE), label=label)


def measure_peak(responses: Responses, before: int, after: int, rule: str) -> Measurement:
    return {"value": max(responses[before, after, rule].losses)}


def measure_update_variance(responses: Responses, k: int, mu: float, rule: str) -> Measurement:
    """Compare the first update after a change from 1 to k workers with k^2 mu^2 + k (1 - mu^2)."""
    measured = responses[1, k, rule].update_variance
    formula = k**2 * mu**2 + k * (1 - mu**2)
    return {"measured": measured, "formula": formula, "_ratio": measured / formula}
