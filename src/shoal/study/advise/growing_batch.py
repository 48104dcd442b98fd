"""Offer a batch that grows during the run, beside the best constant batch.

It starts a little below that batch and doubles twice. Its steps and rate follow from those of a constant
batch of the same mean size, and one run corrects the steps if the user asks for it. It is never advised,
because it has not been reliably cheaper than the constant batch.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from shoal.fleet.step.batch_policy import Growing
from shoal.study.advise import short_runs
from shoal.study.advise.advice import Forecast
from shoal.study.advise.script_options import (
    RATE_MARGIN,
    STEP_MARGIN,
    OptionTable,
    ScriptOption,
)
from shoal.study.advise.short_runs import RunSettings, ScalingEstimate

# Later than the default of ``Growing``, which starts at an eighth of its final batch.
DOUBLES_AT = (0.3, 0.6)
_FIRST_SHARE = 0.75  # of the best constant batch
# Tuned steps and rates over those of the mean batch, in small networks under SGD, momentum and Adam.
_USUAL_STEP_RATIO = 0.92
_USUAL_RATE_RATIO = 1.4
_UNSTABLE_STEP_RATIO = 3


@dataclass(frozen=True, kw_only=True)
class GrowingOption(ScriptOption):
    """A batch that doubles at the shares ``batch_growth``. The workers, batch and rates are the final ones.

    Attributes:
        lr_factor: The rate of the prediction. A run has trained it, unless ``is_extrapolated``.
        command_lr_factor: The rate for ``max_steps``, with the margin that every command has.
    """

    batch_growth: tuple[float, ...]
    command_lr_factor: float


def offer(
    table: OptionTable,
    local_batch: int,
    train: Callable[[int, int, float, tuple[float, ...]], float],
    spare_samples: float,
    stored: Sequence[RunSettings] = (),
) -> GrowingOption | None:
    """Predict for a growing batch, unless the fleet is too small for one or its run is unstable.

    Args:
        local_batch: The script's own. A run asks for one worker for each, so there is no offer
            if the table's workers have another.
        train: Maps a final batch, steps, a rate and the shares of the doublings to a final loss.
        spare_samples: Those that a measurement may take.
        stored: The runs whose results ``train`` already has.
    """
    if local_batch != table.local_batch:
        return None
    estimate, ratio = table.estimate, 2 ** len(DOUBLES_AT)
    most_workers = min(table.max_workers, table.max_batch // local_batch)
    first_workers = max(1, round(_FIRST_SHARE * table.choose().global_batch / local_batch))
    first_workers = min(first_workers, most_workers // ratio)
    if not first_workers:
        return None
    policy = Growing(ratio * first_workers * local_batch, DOUBLES_AT)
    mean_batch = _average_batch(policy)
    constant_steps = estimate.predict_steps(mean_batch)
    steps = math.ceil(_USUAL_STEP_RATIO * constant_steps)
    rate = short_runs.round_rate(_predict_rate(estimate, policy, steps))
    is_stored = RunSettings(policy.samples, steps, rate) in stored
    is_measured = is_stored or policy.count_samples(steps) <= spare_samples
    if is_measured:
        loss = train(policy.samples, steps, rate, policy.doubles_at)
        if not math.isfinite(loss):
            return None
        fitted_batch = short_runs.find_mean_batch(mean_batch, estimate.epoch_samples)
        step_ratio = steps / estimate.surface.predict_steps(fitted_batch, loss)
        if step_ratio > _UNSTABLE_STEP_RATIO:
            return None
        # One run varies about as much as scripts do, so it gets half of the weight.
        steps = math.ceil(math.sqrt(step_ratio * _USUAL_STEP_RATIO) * constant_steps)
    max_steps = math.ceil(STEP_MARGIN * steps)
    seconds = hours = 0.0
    for batch, count in zip(policy.batches, policy.split_steps(max_steps), strict=True):
        workers = batch // local_batch
        stage_seconds = count * table.predict_step_seconds(batch, workers)
        seconds += stage_seconds
        hours += stage_seconds * workers / 3600
    max_rate = rate if is_measured else estimate.find_max_rate(policy.samples)
    command_rate = RATE_MARGIN * min(_predict_rate(estimate, policy, max_steps), max_rate)
    return GrowingOption(
        workers=ratio * first_workers,
        global_batch=policy.samples,
        batch_growth=policy.doubles_at,
        steps=Forecast.around(steps, STEP_MARGIN),
        samples=policy.count_samples(steps),
        seconds=Forecast.around(seconds),
        worker_hours=hours,
        cost=table.settings.price and hours * table.settings.price,
        max_steps=max_steps,
        lr_factor=rate,
        command_lr_factor=short_runs.round_rate(command_rate),
        is_extrapolated=not is_measured,
    )


def _average_batch(policy: Growing) -> int:
    return round(policy.count_samples(1000) / 1000)


def _predict_rate(estimate: ScalingEstimate, policy: Growing, steps: int) -> float:
    usual = _USUAL_RATE_RATIO * estimate.predict_rate(_average_batch(policy), steps)
    # If the best rate grows faster than the batch's root, the first batch would get too high a rate.
    first = policy.batches[0]
    highest = math.sqrt(policy.samples / first) * estimate.predict_rate(first, steps)
    return min(usual, highest)


def format_shares(growing: GrowingOption) -> str:
    return ",".join(map(str, growing.batch_growth))


def describe(growing: GrowingOption, constant: ScriptOption) -> str:
    """Explain its row of the table."""
    time_share = growing.seconds.value / constant.seconds.value
    cost_share = growing.worker_hours / constant.worker_hours
    source = "By a rule, without a run" if growing.is_extrapolated else "By one run"
    return (
        f"The last row is a growing batch. {source}, it takes {time_share:.2f} times the time and "
        f"{cost_share:.2f} times the worker-hours of batch {constant.global_batch}, if workers cost "
        "nothing until they join. It is never advised, because such savings have not been reliable."
    )
