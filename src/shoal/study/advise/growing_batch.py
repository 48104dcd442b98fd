"""Offer a batch that grows during the run, beside the best constant batch.

It starts a little below that batch and doubles twice. Its steps and rate follow from those of a constant
batch of the same mean size, and one run corrects the steps if the cost limit allows.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from shoal.fleet.step.batch_policy import Growing
from shoal.study.advise import short_runs
from shoal.study.advise.script_options import (
    AdviceSettings,
    OptionTable,
    ScriptOption,
    forecast_steps,
)

_DOUBLES_AT = (0.3, 0.6)
_FIRST_SHARE = 0.75  # of the best constant batch
# Tuned steps and rates over those of the mean batch, in small networks under SGD, momentum and Adam.
_USUAL_STEPS = 0.92
_USUAL_RATE = 1.4
_UNSTABLE_STEPS = 3
_ADVISED_SHARE = 0.8  # A smaller saving is within the noise of one run.


@dataclass(frozen=True, kw_only=True)
class GrowingOption(ScriptOption):
    """A batch that doubles at the shares ``batch_growth``. The workers, batch and rate are the final ones."""

    batch_growth: tuple[float, ...]
    is_measured: bool


def offer(
    table: OptionTable,
    local_batch: int,
    train: Callable[[int, int, float, tuple[float, ...]], float],
    spare_samples: float,
) -> GrowingOption | None:
    """Predict for a growing batch, unless the fleet is too small for one or its run is unstable.

    Args:
        local_batch: The script's own. A run asks for one worker for each.
        train: Maps a final batch, steps, a rate and the shares of the doublings to a final loss.
        spare_samples: Those that a measurement may take.
    """
    estimate, ratio = table.estimate, 2 ** len(_DOUBLES_AT)
    most_workers = min(table.settings.max_workers, table.max_batch // local_batch)
    first_workers = max(1, round(_FIRST_SHARE * table.choose().global_batch / local_batch))
    first_workers = min(first_workers, most_workers // ratio)
    if not first_workers:
        return None
    policy = Growing(ratio * first_workers * local_batch, _DOUBLES_AT)
    mean_batch = round(policy.count_samples(1000) / 1000)
    constant_steps = estimate.predict_steps(mean_batch)
    steps = math.ceil(_USUAL_STEPS * constant_steps)
    # If the best rate grows faster than the batch's root, the first batch would get too high a rate.
    highest = math.sqrt(ratio) * estimate.predict_rate(policy.batches[0], steps)
    usual = _USUAL_RATE * estimate.predict_rate(mean_batch, steps)
    rate = short_runs.round_rate(min(usual, highest))
    is_measured = policy.count_samples(steps) <= spare_samples
    if is_measured:
        loss = train(policy.samples, steps, rate, policy.doubles_at)
        if not math.isfinite(loss):
            return None
        measured = steps / estimate.surface.predict_steps(mean_batch, loss)
        if measured > _UNSTABLE_STEPS:
            return None
        # One run varies about as much as scripts do, so it gets half of the weight.
        steps = math.ceil(math.sqrt(measured * _USUAL_STEPS) * constant_steps)
    seconds = hours = 0.0
    for batch, count in zip(policy.batches, policy.split_steps(steps), strict=True):
        workers = batch // local_batch
        stage_seconds = count * table.predict_step_seconds(batch, workers)
        seconds += stage_seconds
        hours += stage_seconds * workers / 3600
    forecast = forecast_steps(steps)
    return GrowingOption(
        workers=ratio * first_workers,
        global_batch=policy.samples,
        batch_growth=policy.doubles_at,
        steps=forecast,
        samples=policy.count_samples(steps),
        seconds=forecast.scale(seconds / steps),
        worker_hours=hours,
        cost=table.settings.price and hours * table.settings.price,
        max_steps=math.ceil(forecast.high),
        lr_factor=rate,
        is_extrapolated=not is_measured,
        is_measured=is_measured,
    )


def is_advised(growing: GrowingOption, constant: ScriptOption, settings: AdviceSettings) -> bool:
    """Whether a run has shown it to be clearly better in what the settings ask to minimize."""
    is_late = growing.seconds.value > (settings.deadline_seconds or math.inf)
    is_too_costly = (growing.cost or growing.worker_hours) > (settings.budget or math.inf)
    if is_late or is_too_costly or not growing.is_measured:
        return False
    time_share = growing.seconds.value / constant.seconds.value
    cost_share = growing.worker_hours / constant.worker_hours
    if settings.deadline_seconds:
        return cost_share <= _ADVISED_SHARE
    if settings.budget:
        return time_share <= _ADVISED_SHARE
    return time_share * cost_share <= _ADVISED_SHARE


def format_shares(growing: GrowingOption) -> str:
    return ",".join(map(str, growing.batch_growth))


def describe(growing: GrowingOption, constant: ScriptOption) -> str:
    """Explain its row of the table."""
    time_share = growing.seconds.value / constant.seconds.value
    cost_share = growing.worker_hours / constant.worker_hours
    source = "By one run" if growing.is_measured else "By a rule, without a run"
    return (
        f"The last row is a growing batch: --global-batch {growing.global_batch} --batch-growth "
        f"{format_shares(growing)}. {source}, it takes {time_share:.2f} times the time and "
        f"{cost_share:.2f} times the worker-hours of batch {constant.global_batch}, if workers cost "
        "nothing until they join."
    )
