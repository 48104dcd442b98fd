"""Choose a worker count from predicted steps and step times."""

from __future__ import annotations

import math
import re
import shutil
import textwrap
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from shoal._support.warning_log import WARNING_PREFIX
from shoal.errors import UsageError
from shoal.report.tables import Column, Table
from shoal.study.advise.step_time import StepTime
from shoal.study.advise.steps import StepsPredictor

SECONDS_PER_UNIT = {"d": 86400, "h": 3600, "m": 60, "s": 1}
_EVERY_COUNT = 4096
_WIDTH = 80
_NO_BREAK = "\N{NO-BREAK SPACE}"
_WIDE_MARGIN = 2.0
_NEGLIGIBLE_GAIN = 0.05


class Forecast(NamedTuple):
    """A predicted value and its 95 % interval."""

    value: float
    low: float
    high: float

    @classmethod
    def around(cls, value: float, factor: float = 1.0) -> Forecast:
        return cls(value, value / factor, value * factor)

    def scale(self, factor: float) -> Forecast:
        return Forecast(*(factor * value for value in self))

    def describe(self, format_value: Callable[[float], str]) -> str:
        return "{} ({} to {})".format(*map(format_value, self))


@dataclass(frozen=True, kw_only=True)
class WorkerOption:
    """The predictions for one worker count. Costs need a price.

    The forecasts end at the goal. The command trains ``max_steps``, which include a margin.
    """

    workers: int
    global_batch: int
    settings: dict[str, float]
    steps: Forecast
    samples: Forecast
    seconds: Forecast
    worker_hours: Forecast
    cost: Forecast | None
    is_extrapolated: bool
    max_steps: int
    command_seconds: float
    command_cost: float | None


@dataclass(frozen=True, kw_only=True)
class Advice:
    """The advised number of ``workers`` and its alternatives.

    The advised batch policy keeps at most ``max_workers``, for ``max_workers_reason``.
    ``warnings`` are reasons to doubt the advice, and ``notes`` its assumptions.
    """

    headline: str
    curve: str
    local_batch: int
    workers: int
    fastest_workers: int
    max_workers: int
    max_workers_reason: str
    options: list[WorkerOption]
    notes: list[str]
    warnings: list[str] = field(default_factory=list[str])

    @property
    def chosen(self) -> WorkerOption:
        return next(option for option in self.options if option.workers == self.workers)


def advise_workers(
    predictor: StepsPredictor,
    step_time: StepTime,
    local_batch: int,
    *,
    deadline_seconds: float | None = None,
    budget: float | None = None,
    price: float | None = None,
    count_steps: Callable[[int], int] | None = None,
    workers: int | None = None,
) -> Advice:
    """Choose the cheapest count within the deadline, or else the fastest within the budget.

    Without either, minimize time times worker-hours, which is at B_crit if communication is free.
    ``budget`` is in worker-hours, or in money given a ``price`` per worker-hour. Counts whose global
    batch is below the measured ones are left out, because the curve often underestimates their steps.

    Args:
        count_steps: Maps a global batch to the steps that its command trains, by default the predicted
            ones. The deadline and the budget apply to these.
        workers: An earlier choice to keep.
    """
    largest = predictor.max_batch
    if (most := int(largest // local_batch)) < 1:
        raise UsageError(
            f"The study covers a --local-batch of at most {largest}, got {local_batch}."
        )
    least = min(-(-predictor.smallest // local_batch), most)
    seconds = {
        w: predictor.predict_steps(w * local_batch) * step_time.seconds(w)
        for w in _list_counts(least, most)
    }
    fastest = min(seconds, key=seconds.__getitem__)

    def count_command_steps(count: int) -> int:
        batch = count * local_batch
        return count_steps(batch) if count_steps else max(1, round(predictor.predict_steps(batch)))

    compared = seconds
    if deadline_seconds or budget:
        compared = {w: count_command_steps(w) * step_time.seconds(w) for w in seconds}
    workers = workers or choose_workers(compared, deadline_seconds, budget, price or 1.0)
    if deadline_seconds:
        max_workers, reason = workers, "that meets the deadline at the lowest cost"
    elif budget:
        max_workers, reason = workers, "that is the fastest within the budget"
    else:
        enough = min(w for w in seconds if seconds[w] <= (1 + _NEGLIGIBLE_GAIN) * seconds[fastest])
        max_workers = max(workers, enough)
        reason = f"no larger one that the study covers saves {_NEGLIGIBLE_GAIN:.0%} of the time"
    # A run keeps one momentum through resizes. Its largest batch is the most sensitive to it.
    momentum = predictor.predict_settings(max_workers * local_batch).get("momentum")

    def predict(count: int) -> WorkerOption:
        batch = count * local_batch
        margin = predictor.predict_margin(batch)
        unit = Forecast.around(1, margin)
        max_steps = count_command_steps(count)
        command_seconds = max_steps * step_time.seconds(count)
        hours = unit.scale(seconds[count] * count / 3600)
        return WorkerOption(
            workers=count,
            global_batch=batch,
            settings=predictor.predict_settings(batch, momentum),
            steps=unit.scale(predictor.predict_steps(batch)),
            samples=unit.scale(predictor.predict_steps(batch) * batch),
            seconds=unit.scale(seconds[count]),
            worker_hours=hours,
            cost=hours.scale(price) if price else None,
            is_extrapolated=not predictor.smallest <= batch <= predictor.largest,
            max_steps=max_steps,
            command_seconds=command_seconds,
            command_cost=price and price * command_seconds * count / 3600,
        )

    notes = list(predictor.notes)
    powers = (2**i for i in range(least.bit_length(), min(most, 2 * fastest).bit_length()))
    shown = sorted({least, workers, fastest, *powers})
    if least > 1:
        notes.append(
            f"Fewer than {least} workers are not predicted, because the smallest measured batch is "
            f"{predictor.smallest:,}. To include one worker, pass --local-batch {predictor.smallest}."
        )
    for count in shown:
        if step_time.communication_seconds(count) > step_time.compute_seconds:
            notes.append(
                f"Communication dominates the step at {count} workers. Try a larger --local-batch, "
                "or a sync rule such as DiLoCo, for which these steps do not hold."
            )
            break
    if deadline_seconds and predict(workers).seconds.high > deadline_seconds:
        notes.append("The interval of the time to the goal extends past the deadline.")
    speedup = seconds[least] / seconds[workers]
    if workers > least:
        samples = predict(workers).samples.value / predict(least).samples.value
        gain = (
            f"{workers} workers reach the goal {speedup:.1f}x sooner than {least}, for "
            f"{workers / least / speedup:.1f}x the worker-hours and {samples:.1f}x the samples"
        )
    else:
        subject = "1 worker reaches" if workers == 1 else f"{workers} workers reach"
        gain = f"{subject} the goal in {format_duration(seconds[workers])}"
    warnings = list(predictor.warnings)

    def is_affordable(count: int) -> bool:
        if not budget:
            return True
        hours = count * count_command_steps(count) * step_time.seconds(count) / 3600
        return (price or 1.0) * hours <= budget

    if workers == most and is_affordable(most + 1):
        warnings.append(
            f"The advised count, {workers}, is the largest that the study covers, so more workers may "
            "pay. Measure and tune larger batch sizes to find out."
        )
    if (margin := predictor.predict_margin(workers * local_batch)) > _WIDE_MARGIN:
        warnings.append(
            f"The interval is too wide to plan with: the steps may be off by a factor of "
            f"{format_number(margin)}. {predictor.remedy}"
        )
        gain = f"Uncertain: {gain}"
    return Advice(
        headline=f"{gain}. The times are modeled from "
        f"one-worker steps of {format_number(step_time.compute_seconds)} s.",
        curve=predictor.curve,
        local_batch=local_batch,
        workers=workers,
        fastest_workers=fastest,
        max_workers=max_workers,
        max_workers_reason=reason,
        options=[predict(count) for count in shown],
        notes=notes,
        warnings=warnings,
    )


def _list_counts(least: int, most: int) -> list[int]:
    """List the worker counts to compare. Large ones are 0.1 % apart, which bounds the memory."""
    powers = (2**i for i in range(most.bit_length()))
    counts = {*range(1, min(most, _EVERY_COUNT) + 1), *powers, least, most}
    count = _EVERY_COUNT
    while (count := count + count // 1000) < most:
        counts.add(count)
    return sorted(count for count in counts if count >= least)


def choose_workers(
    seconds: dict[int, float], deadline: float | None, budget: float | None, price: float
) -> int:
    cost = {w: w * time / 3600 * price for w, time in seconds.items()}
    affordable = [w for w in seconds if budget is None or cost[w] <= budget]
    if not affordable:
        least = _round_up(min(cost.values()))
        raise UsageError(
            f"The budget is too small. The nearest possible is --budget {format_number(least)}."
        )
    fastest = min(affordable, key=seconds.__getitem__)
    if deadline is None:
        return fastest if budget else min(seconds, key=lambda w: seconds[w] * cost[w])
    if seconds[fastest] > deadline:
        raise UsageError(
            f"No worker count meets the deadline{' within the budget' if budget else ''}. The "
            f"nearest possible is --deadline {format_duration(seconds[fastest])} (workers: {fastest})."
        )
    return min((w for w in affordable if seconds[w] <= deadline), key=cost.__getitem__)


def _round_up(value: float) -> float:
    unit = 10 ** (math.floor(math.log10(value)) - 2)
    return math.ceil(value / unit) * unit


def format_number(value: float) -> str:
    """Format three significant digits without an exponent."""
    return np.format_float_positional(value, precision=3, fractional=False, trim="-")


def parse_duration(text: str, option: str) -> float:
    """Parse the time of a command-line ``option`` into seconds."""
    try:
        seconds = float(text[:-1]) * SECONDS_PER_UNIT[text[-1]]
    except (ValueError, LookupError):
        seconds = math.nan
    if not 0 < seconds < math.inf:
        raise UsageError(f"{option} expects a time such as 90s, 30m, 2h or 1d, got {text!r}.")
    return seconds


def format_duration(seconds: float) -> str:
    """Format a time as ``--deadline`` takes it, rounded up to three digits."""
    unit = next((unit for unit, size in SECONDS_PER_UNIT.items() if seconds >= 2 * size), "s")
    return f"{format_number(_round_up(seconds / SECONDS_PER_UNIT[unit]))}{unit}"


def format_verdict(
    headline: str, warnings: Sequence[str], table: Table[Any], notes: Sequence[str]
) -> list[str]:
    """Lay out a piece of advice for this terminal."""
    rows = table.lines(shutil.get_terminal_size().columns)
    return [headline, *(WARNING_PREFIX + warning for warning in warnings), "", *rows, "", *notes]


def format_cost(cost: float) -> str:
    return f"{cost:,.0f}" if cost >= 100 else format_number(cost)


def format_quote(workers: int, seconds: float, cost: float | None) -> str:
    """Say how long a training takes and what it costs. Without a price, the cost is a time."""
    paid = f"{format_duration(workers * seconds)} of worker time"
    if cost:
        paid = f"a cost of {format_cost(cost)}"
    return f"{format_duration(seconds)} on {workers} worker{'s' * (workers > 1)}, for {paid}"


def format_answer(
    answer: Sequence[str],
    command: str,
    warnings: Sequence[str],
    table: Table[Any],
    notes: Sequence[str],
) -> list[str]:
    """Lay out the answer and its command, and then the details, within 80 columns."""
    details = [*(WARNING_PREFIX + warning for warning in warnings), *notes]
    return [*_wrap(answer), command, "", *table.lines(_WIDTH), "", *_wrap(details)]


def _wrap(paragraphs: Sequence[str]) -> list[str]:
    """Keep paths and quoted commands whole, so that they can be pasted."""
    wrapper = textwrap.TextWrapper(_WIDTH, break_long_words=False, break_on_hyphens=False)
    lines: list[str] = []
    for text in paragraphs:
        joined = re.sub("`.*?`", lambda match: match[0].replace(" ", _NO_BREAK), text)
        lines += [line.replace(_NO_BREAK, " ") for line in wrapper.wrap(joined)]
    return lines


def format_legend(has_extrapolated: bool) -> str:
    return "> advised, * extrapolated" if has_extrapolated else "> advised"


def format_options(advice: Advice, command: str, lr_name: str = "lr") -> list[str]:
    """Format the quotes for the fewest workers and for the command, and then the alternatives."""
    chosen, fewest = advice.chosen, advice.options[0]
    baseline, advised = (
        format_quote(option.workers, option.command_seconds, option.command_cost)
        for option in (fewest, chosen)
    )
    answer = [] if chosen == fewest else [f"Baseline:     {baseline}."]
    answer.append(f"This command: {advised}.")
    columns: list[Column[WorkerOption]] = [
        Column("workers", lambda option: f"{'> ' * (option == chosen)}{option.workers}", "{:>7}"),
        Column("global batch", lambda o: f"{'*' * o.is_extrapolated}{o.global_batch}"),
        Column("steps to goal", "steps.value", "{:,.0f}"),
        Column("steps", "max_steps", "{:,}"),
        Column("time", "command_seconds", format_duration),
        Column("worker time", lambda o: o.workers * o.command_seconds, format_duration),
    ]
    if "lr" in chosen.settings:
        columns.insert(2, Column(lr_name, lambda option: option.settings["lr"], "{:.3g}"))
    if chosen.cost:
        columns.append(Column("cost", "command_cost", format_cost))
    rows = [o for o in advice.options if o in (fewest, chosen) or o.workers.bit_count() == 1]
    notes = [
        f"The advised row needs {chosen.steps.describe('{:,.0f}'.format)} steps to the goal. That 95% "
        "interval covers only the fit."
    ]
    if others := [f"{k}={format_number(v)}" for k, v in chosen.settings.items() if k != "lr"]:
        notes.append(f"It also has {', '.join(others)}.")
    table = Table(rows, columns, note=format_legend(any(o.is_extrapolated for o in rows)))
    return format_answer(answer, command, advice.warnings, table, [*notes, *advice.notes])
