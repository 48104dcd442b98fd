"""``shoal advise --link``: collect the inputs of the comparison of sync rules."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from shoal.check.doctor.run_config import get_section
from shoal.errors import UsageError
from shoal.launcher.outputs.noise_scale import TOO_SHORT, predict_step_ratio
from shoal.report.run import RunData, as_list, find_run, load_run, to_float
from shoal.study.advise.slow_links import (
    DEFAULT_WORKERS,
    MAX_WORKERS,
    ROUND_SHARE,
    LinkAdvice,
    compare_rules,
    count_steps_to_common_loss,
)
from shoal.study.advise.step_time import StepTime, parse_link
from shoal.study.advise.steps import InconclusiveStudyError, StepsPredictor
from shoal.sync.registry import RULES

_NEXT_STEP = (
    "To measure a rule, run the script with it on this many workers at two periods, on any link. "
    "Then pass an all-reduce or one-worker run of the same length to `shoal advise`, with --link and "
    "each of the two as --compare."
)


def compare_for_study(
    predictor: StepsPredictor,
    step_time: StepTime,
    local_batch: int,
    link: str,
    workers: int | None,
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
    )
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
        for (name, period), count in zip(rules, counts, strict=True):
            runs[name].append((period, count))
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


def _read_rule(other: RunData, workers: int, run: RunData) -> tuple[str, int]:
    """Return the rule and the period of a run of ``--compare``."""
    names = {rule.__name__: name for name, rule in RULES.items()}
    match = re.match(r"(\w+)\(.*?\bsync_every=(\d+)", str(other.config.get("sync")))
    if match is None or match[1] not in names:
        raise UsageError(
            f"{other.directory} records no built-in sync rule with a period. Pass --compare a run "
            "with one, such as sync=shoal.sync.DiLoCo(sync_every=64)."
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
