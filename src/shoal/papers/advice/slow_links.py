"""Compare one worker, all-reduce and the sync rules that scale, over a given link.

A rule's steps depend on its period H, but not on the link. With steps of t seconds and rounds of c
seconds, it takes steps(H) (t + c / H). Without runs of the rule, all-reduce's steps give a lower
bound. Runs at two periods fit steps(H) = S + a H, whose best period is sqrt(S c / (a t)).
"""

from __future__ import annotations

import math
import re
import shlex
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from shoal.check.doctor.run_config import get_section
from shoal.errors import UsageError
from shoal.launcher.outputs.noise_scale import TOO_SHORT, predict_step_ratio
from shoal.launcher.rundir import read_events
from shoal.launcher.worker import module_main
from shoal.papers.recipes.config import WORKER_SCRIPT
from shoal.report.run import RunData, as_list, find_run, load_run, to_float
from shoal.report.tables import Column, Table
from shoal.study.advise.advice import format_duration, format_number, format_verdict
from shoal.study.advise.step_time import StepTime, parse_link
from shoal.study.advise.steps import InconclusiveStudyError, StepsPredictor
from shoal.study.network import LinkClass
from shoal.study.studied_script import ScriptCommand
from shoal.sync.base import Signals
from shoal.sync.defaults import FEWEST_ROUNDS, choose_settings
from shoal.sync.registry import RULES, by_name
from shoal.sync.stacked import Stacked
from shoal.sync.traffic import hops

SCALING_RULES = ("sparse_loco", "diloco", "local_sgd")
"""The rules to compare. Each takes ``sync_every``."""
ROUND_SHARE = 0.1
"""The time of the rounds, relative to that of the steps, above which a longer period is proposed."""
DEFAULT_WORKERS = 4
MAX_WORKERS = 1024
_FEWEST_COMPARED_ROUNDS = 4
_PROBE_ELEMENTS = 4096
_ANY_SCRIPT = ("train.py",)
# From ``python -m benchmarks.sync.gain --updates 200 1000``.
_PERIOD_COST = (
    "In shoal's benchmark of 200 and 1,000 updates, diloco keeps 90% of all-reduce's improvement over one "
    "worker at a period of 16, and 57% at 64."
)
_NEXT_STEP = (
    "To measure a rule, run the script with it on this many workers at two periods, on any link. "
    "Then pass an all-reduce or one-worker run of the same length to `shoal advise`, with --link and "
    "each of the two as --compare."
)


@dataclass(frozen=True, kw_only=True)
class RuleOption:
    """One way to train. ``round_bytes`` are those that the busiest worker sends in one exchange.

    If ``is_lower_bound``, ``steps`` and ``seconds`` assume that the rule needs no more steps than
    all-reduce.
    """

    rule: str
    workers: int
    period: int | None = None
    round_bytes: float = 0.0
    round_seconds: float = 0.0
    steps: float
    seconds: float
    is_lower_bound: bool = False


@dataclass(frozen=True, kw_only=True)
class LinkAdvice:
    """The options for a link, one worker first and all-reduce second, with the verdict.

    Attributes:
        command: Trains with the fastest of the rules that have rounds.
    """

    headline: str
    options: list[RuleOption]
    notes: list[str]
    command: str


def model_round(
    rule: str, workers: int, model_bytes: float, link: LinkClass
) -> tuple[float, float]:
    """Return the bytes that a rule's busiest worker sends in one exchange, and their seconds.

    The rule itself runs on two small models, whose traffic is extended linearly.
    """
    created = by_name(rule) if rule == "allreduce" else by_name(rule, sync_every=1)
    sent: list[int] = []
    transfers = []
    for elements in (_PROBE_ELEMENTS, 2 * _PROBE_ELEMENTS):
        exchange, x = Stacked(workers), torch.zeros(workers, elements)
        signals = Signals(losses=torch.zeros(workers))
        state = created.init(x, exchange)
        exchange.traffic.take()
        _, state = created.reduce_gradients(state, x, exchange, signals)
        created.after_step(state, x, exchange, signals)
        transfers = exchange.traffic.take()
        by_sender: Counter[int] = Counter()
        for transfer in transfers:
            for sender, _, size in hops(transfer, exchange.traffic.nodes):
                by_sender[sender] += size
        sent.append(max(by_sender.values(), default=0))
    size = sent[0] + (sent[1] - sent[0]) * (model_bytes / (4 * _PROBE_ELEMENTS) - 1)
    latencies = sum(2 * (workers - 1) if t.kind in ("mean", "largest") else 1 for t in transfers)
    return size, latencies * link.latency_seconds + size / link.bytes_per_second


def fit_period(
    runs: Sequence[tuple[int, float]], step_seconds: float, round_seconds: float
) -> tuple[int, float]:
    """Return the best period and its steps, given the (period, steps) of runs of one rule.

    The period stays within a factor of 2 of the measured ones. A single period is kept.
    """
    periods, steps = np.array(runs, dtype=float).T
    if periods.min() == periods.max():
        return int(periods[0]), float(steps.mean())
    slope = max(float(np.polyfit(periods, steps, 1)[0]), 0.0)
    base = max(float(np.mean(steps - slope * periods)), 1.0)
    best = math.sqrt(base * round_seconds / (slope * step_seconds)) if slope else math.inf
    period = max(round(min(max(best, periods.min() / 2), 2 * periods.max())), 1)
    return period, base + slope * period


def compare_rules(
    *,
    link: str,
    workers: int,
    model_bytes: float,
    step_seconds: float,
    steps: float,
    alone_steps: float,
    alone_seconds: float,
    runs: Mapping[str, Sequence[tuple[int, float]]] | None = None,
    program: Sequence[str] = _ANY_SCRIPT,
) -> LinkAdvice:
    """Model the time to one loss for each way to train.

    Args:
        link: As :func:`~shoal.study.advise.step_time.parse_link` takes it.
        step_seconds: One worker's time for its local batch.
        steps: Those that all-reduce needs on ``workers``.
        alone_steps, alone_seconds: What one worker needs.
        runs: The (period, steps) of runs on ``workers``, by rule. Their rules are listed too.
        program: The end of the user's ``shoal run`` command.
    """
    if not 2 <= workers <= MAX_WORKERS:
        raise UsageError(f"Rules are compared on 2 to {MAX_WORKERS} workers, got {workers}.")
    speed, runs = parse_link(link), runs or {}
    options = [RuleOption(rule="one worker", workers=1, steps=alone_steps, seconds=alone_seconds)]
    notes = [
        f"Times are modeled from steps of {format_number(step_seconds)} s and "
        f"{format_number(model_bytes / 1e6)} MB of weights, with a latency of "
        f"{format_number(speed.latency_seconds * 1e3)} ms. No exchange overlaps with computing."
    ]
    for rule in dict.fromkeys(("allreduce", *SCALING_RULES, *runs)):
        size, seconds = model_round(rule, workers, model_bytes, speed)
        period, needed = 1, steps
        if rule in runs:
            period, needed = fit_period(runs[rule], step_seconds, seconds)
            measured = [period for period, _ in runs[rule]]
            if not min(measured) < period < max(measured):
                notes.append(f"The best period of {rule} is not between those run. Add another.")
        elif rule != "allreduce":
            affordable = min(seconds / step_seconds / ROUND_SHARE, steps // FEWEST_ROUNDS)
            period = max(round(affordable), _choose_period(rule, steps, workers))
        options.append(
            RuleOption(
                rule=rule,
                workers=workers,
                period=period,
                round_bytes=size,
                round_seconds=seconds,
                steps=needed,
                seconds=needed * (step_seconds + seconds / period),
                is_lower_bound=rule != "allreduce" and rule not in runs,
            )
        )
    if any(option.is_lower_bound for option in options):
        notes.append(
            f'"At least" assumes all-reduce\'s steps, which a rule rarely achieves. Its period is '
            f"the one that --sync chooses, or a longer one at which the rounds add {ROUND_SHARE:.0%} to the "
            f"time, as long as {FEWEST_ROUNDS} rounds remain."
        )
    fastest = min(options[2:], key=lambda option: option.seconds)
    if fastest.is_lower_bound:
        notes += _describe_longer_period(fastest, step_seconds)
    sync = f"{fastest.rule}:sync_every={fastest.period}"
    return LinkAdvice(
        headline=f"Over {link}, {_judge(options)}",
        options=options,
        notes=notes,
        command=shlex.join(["shoal", "run", "--workers", str(workers), "--sync", sync, *program]),
    )


def _choose_period(rule: str, steps: float, workers: int) -> int:
    return choose_settings(rule, {}, updates=round(steps), workers=workers)["sync_every"]


def _describe_longer_period(option: RuleOption, step_seconds: float) -> list[str]:
    """Say what the option saves and costs, if its period is longer than that of ``--sync RULE``."""
    usual = _choose_period(option.rule, option.steps, option.workers)
    if option.period is None or option.period <= usual:
        return []
    seconds = option.steps * (step_seconds + option.round_seconds / usual)
    return [
        f"--sync {option.rule} alone would choose a period of {usual:,}, and take at least "
        f"{format_duration(seconds)}. The period of {option.period:,} saves that time, but gives a worse "
        f"model at equal steps. {_PERIOD_COST}"
    ]


def _judge(options: Sequence[RuleOption]) -> str:
    best = min((o for o in options if not o.is_lower_bound), key=lambda o: o.seconds)
    rival = min(options, key=lambda o: o.seconds)
    name = best.rule if best.workers == 1 else f"{_format_rule(best)} on {best.workers} workers"
    if rival.seconds * (1 + ROUND_SHARE) >= best.seconds:
        return f"{name} wins."
    return (
        f"{name} wins, unless {_format_rule(rival)} on {rival.workers} workers needs fewer than "
        f"{rival.steps * best.seconds / rival.seconds:,.0f} steps."
    )


def _format_rule(option: RuleOption) -> str:
    if option.rule == "allreduce":
        return "all-reduce"
    return f"{RULES[option.rule].__name__}(sync_every={option.period})"


def format_rules(advice: LinkAdvice) -> list[str]:
    """Format the verdict, the table and its conditions."""
    columns: list[Column[RuleOption]] = [
        Column("rule", "rule"),
        Column("workers", "workers"),
        Column("period", "period", "{:,}", missing=""),
        Column("MB per round", lambda o: o.period and o.round_bytes / 1e6, format_number, ""),
        Column("round", lambda o: o.period and o.round_seconds, format_duration, ""),
        Column("steps", lambda o: f"{'at least ' * o.is_lower_bound}{o.steps:,.0f}"),
        Column(
            "modeled time", lambda o: "at least " * o.is_lower_bound + format_duration(o.seconds)
        ),
    ]
    lines = format_verdict(advice.headline, [], Table(advice.options, columns), advice.notes)
    return [*lines, "", "To train with the fastest rule:", f"  {advice.command}"]


def count_steps_to_common_loss(
    losses: Sequence[np.ndarray], period: int
) -> tuple[float, list[int]]:
    """Return the lowest smoothed loss that all runs reach, and each one's steps to it.

    The moving average spans a tenth of the shortest run, and at least the longest ``period``.
    """
    shortest = min(map(len, losses))
    if shortest < (least := _FEWEST_COMPARED_ROUNDS * period):
        raise UsageError(
            f"A run has only {shortest:,} steps. Train each for at least {least:,}, which is "
            f"{_FEWEST_COMPARED_ROUNDS} rounds at the longest period."
        )
    width = max(shortest // 10, period)
    sums = [np.cumsum([0.0, *loss]) for loss in losses]
    curves = [np.nan_to_num((s[width:] - s[:-width]) / width, nan=math.inf) for s in sums]
    target = max(float(curve.min()) for curve in curves)
    starts = [int(np.argmax(curve <= target)) for curve in curves]
    if not min(starts):
        raise UsageError(
            "One run never gets below the loss with which another starts. Leave it out, or train it "
            "for more steps or at a smaller learning rate."
        )
    return target, [start + (width + 1) // 2 for start in starts]


def compare_for_study(
    predictor: StepsPredictor,
    step_time: StepTime,
    local_batch: int,
    link: str,
    workers: int | None,
    script: ScriptCommand | None = None,
) -> LinkAdvice | None:
    """Compare the rules on ``workers``. Without that count, do so only if the link is slow."""
    model_bytes = step_time.transfer_seconds * parse_link(link).bytes_per_second
    smallest = max(predictor.smallest, local_batch)
    least, most = max(-(-smallest // local_batch), 2), predictor.max_batch // local_batch
    count = workers or min(max(DEFAULT_WORKERS, least), most)
    is_slow = step_time.communication_seconds(count) > ROUND_SHARE * step_time.compute_seconds
    if not workers and not (is_slow and model_bytes and least <= count <= MAX_WORKERS):
        return None
    if not model_bytes:
        raise UsageError("--link-workers compares sync rules, which needs --parameters.")
    if not least <= count <= most:
        raise UsageError(f"The study covers --link-workers from {least} to {most}, got {count}.")
    alone_steps = predictor.predict_steps(smallest)
    advice = compare_rules(
        link=link,
        workers=count,
        model_bytes=model_bytes,
        step_seconds=step_time.compute_seconds,
        steps=predictor.predict_steps(count * local_batch),
        alone_steps=alone_steps,
        alone_seconds=alone_steps * step_time.compute_seconds * smallest / local_batch,
        program=_ANY_SCRIPT if script is None else script.words,
    )
    advice.notes.append("These steps and times end at the goal, without the command's margin.")
    advice.notes.append(_NEXT_STEP)
    return advice


def compare_for_run(
    run: RunData,
    others: Sequence[Path],
    link: str,
    *,
    workers: int | None,
    step_seconds: float | None,
    parameters: float | None,
) -> LinkAdvice:
    """Compare the rules for an all-reduce run, given any ``others`` that used a rule with rounds."""
    noise = run.noise_scale
    assert noise is not None
    own, batch = int(to_float(noise["workers"])), int(to_float(noise["global_batch"]))
    compared = [load_run(find_run(path)) for path in others]
    if compared:
        workers = workers or int(compared[0].steps.workers.max(initial=1))
    workers = workers or (own if own > 1 else DEFAULT_WORKERS)
    if workers < own:
        raise UsageError(f"{run.directory} predicts nothing below its {own} workers. Pass more.")
    if workers != own and not noise["is_conclusive"]:
        raise InconclusiveStudyError(TOO_SHORT)
    measured = to_float(as_list(noise["samples"])[0])
    scale = math.inf if math.isnan(measured) else measured
    # A run that was resized counts as the steps that its last batch would have needed.
    steps = sum(
        1 / predict_step_ratio(scale, batch, b / batch) for b in run.steps.global_batch.tolist()
    )
    goal = "the final loss of the run"
    runs: dict[str, list[tuple[int, float]]] = defaultdict(list)
    if compared:
        rules = [_read_rule(other, workers, run) for other in compared]
        losses = [data.steps.loss for data in (run, *compared)]
        loss, (steps, *counts) = count_steps_to_common_loss(losses, max(h for _, h in rules))
        for (name, period), count, other in zip(rules, counts, compared, strict=True):
            runs[name].append((period, count * _measure_step_share(other)))
        goal = f"a training loss of {loss:.4g}, which all runs reach. Longer training favors longer periods"
    model = get_section(run.config, "model")
    size = 4 * parameters if parameters else model.get("trained_bytes")
    if not isinstance(size, int | float):
        raise UsageError(f"{run.directory} does not record its model's size. Pass --parameters.")
    seconds = step_seconds or to_float(noise["compute_seconds"])
    ratio = predict_step_ratio(scale, batch, workers / own)
    advice = compare_rules(
        link=link,
        workers=workers,
        model_bytes=size,
        step_seconds=seconds,
        steps=steps * ratio,
        alone_steps=steps,
        alone_seconds=steps * seconds * own,  # It accumulates the run's global batch.
        runs=runs,
        program=_read_program(run),
    )
    source = " Those of all-reduce come from the gradient noise, and need a retuned learning rate."
    advice.notes.append(f"The steps are to {goal}.{source * (workers != own)}")
    if own > 1:
        advice.notes.append(
            f"One worker is taken to accumulate the global batch of {batch}. If the run's {own} workers "
            "shared cores, their steps were slower than one worker's: pass --step-seconds."
        )
    if not compared:
        advice.notes.append(_NEXT_STEP)
    return advice


def _read_program(run: RunData) -> Sequence[str]:
    """Return the end of the ``shoal run`` command that has started a run."""
    _, *command = as_list(run.config.get("command")) or [None]
    if not command:  # The script ran without a launcher.
        return _ANY_SCRIPT
    runner = Path(str(command[0])).parts[-2:]
    is_module = runner == Path(module_main.__file__).parts[-2:]
    if is_module or runner == WORKER_SCRIPT.parts[-2:]:
        del command[0]
    starts: list[Any] = [row for row in read_events(run.directory) if "overrides" in row]
    adapt = starts[-1]["overrides"].get("adapt") if starts else None
    path, *arguments = map(str, command)
    return ScriptCommand(path, tuple(arguments), is_module, adapt).words


def _measure_step_share(run: RunData) -> float:
    """A run counts its fastest worker's steps, and the model those of equally fast workers."""
    if run.config.get("trigger", "fixed") == "fixed":
        return 1.0
    made = sum(worker.steps for worker in run.workers)
    return made / float(run.steps.workers.sum())


def _read_rule(other: RunData, workers: int, run: RunData) -> tuple[str, int]:
    """Return the rule and the period of a run of ``--compare``."""
    names = {rule.__name__: name for name, rule in RULES.items()}
    match = re.match(r"(\w+)\(.*?\bsync_every=(\d+)", str(other.config.get("sync")))
    if match is None or match[1] not in names:
        raise UsageError(
            f"{other.directory} records no built-in sync rule with a period. Pass --compare a run "
            "with one, such as --sync diloco:sync_every=64."
        )
    if set(other.steps.workers) != {workers}:
        raise UsageError(
            f"{other.directory} did not train on {workers} workers. Run it on as many."
        )
    found, expected = (
        (data.config.get("local_batch"), get_section(data.config, "model").get("parameters"))
        for data in (other, run)
    )
    if found != expected:
        raise UsageError(
            f"{other.directory} has the local batch and parameters {found}, but {run.directory} has "
            f"{expected}. Compare runs of one script."
        )
    return names[match[1]], int(match[2])
