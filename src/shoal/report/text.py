"""Format numbers and the one-line summary of a run."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from shoal._support.format import format_duration
from shoal.launcher.outputs.attempts import sum_lost_steps
from shoal.report.run import Row, RunData, as_list, list_finite, to_float

_WORDS = ("no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten")


def format_count(value: float) -> str:
    """Format an integer as ``110,000``, or a dash if not finite."""
    return "–" if not math.isfinite(value) else f"{round(value):,}"


def format_number(value: float, digits: int = 4) -> str:
    """Format to ``digits`` significant digits, or a dash if not finite."""
    if not math.isfinite(value):
        return "–"
    text = f"{value:,.{digits}g}" if value == 0 or abs(value) >= 1e-3 else f"{value:.{digits - 1}g}"
    return f"{value:,.0f}" if "e+" in text and abs(value) < 1e15 else text


def format_elapsed(seconds: float) -> str:
    """Format elapsed time as ``0:31`` or ``1:02:07``, or a dash if not finite."""
    if not math.isfinite(seconds):
        return "–"
    whole = max(0, round(seconds))
    if whole < 3600:
        return f"{whole // 60}:{whole % 60:02d}"
    return f"{whole // 3600}:{whole // 60 % 60:02d}:{whole % 60:02d}"


FILTERS = {
    "to_float": to_float,
    "number": lambda value: format_number(to_float(value)),
    "as_list": as_list,
    "integer": lambda value: format_count(to_float(value)),
    "elapsed": format_elapsed,
}
"""The Jinja filters of all pages. Those for numbers show a dash for anything but a finite one."""


def final_score(run: RunData) -> tuple[str, float] | None:
    """Return the last test score, else the summary's accuracy, else another score that is no loss.

    If several models were evaluated at a step, use the default one, which the run saves.
    """
    defaults = {(row.get("name"), row.get("step")) for row in run.evaluations if "which" not in row}
    named: dict[str, float] = {}
    for row in run.evaluations:
        if "which" in row and (row.get("name"), row.get("step")) in defaults:
            continue
        named.update(list_scores(row, losses=False)[:1])
    tests = [(name, value) for name, value in named.items() if "test" in name.lower()]
    if tests:
        return tests[-1]
    reported = to_float(run.summary.get("accuracy"))
    if math.isfinite(reported):
        return ("accuracy", reported)
    return list(named.items())[-1] if named else None


def list_scores(row: Row, *, losses: bool) -> list[tuple[str, float]]:
    """List an evaluation's finite losses or other scores, with labels such as ``test accuracy``."""
    name = str(row.get("name") or "").strip()
    prefix = "" if name in ("", "evaluate") else f"{name} "
    suffix = f" ({row['which']} model)" if "which" in row else ""
    scores = row.get("scores")
    return [
        (f"{prefix}{key}{suffix}", to_float(value))
        for key, value in (scores.items() if isinstance(scores, Mapping) else ())
        if ("loss" in key) == losses and math.isfinite(to_float(value))
    ]


def summarize_run(run: RunData) -> str:
    """Summarize a run in one sentence, omitting unknown values."""
    parts = [_describe_training(run), _describe_changes(run), _describe_sample_use(run)]
    if pauses := list_finite(run.changes, "seconds_without_progress"):
        parts.append(f"longest time without progress {format_duration(max(pauses))}")
    if score := final_score(run):
        parts.append(f"{score[0]} {format_number(score[1], 3)}")
    elif run.evaluations and (losses := list_scores(run.evaluations[-1], losses=True)):
        name, value = losses[0]
        parts.append(f"{name} {format_number(value, 3)} in the last evaluation")
    return "; ".join(part for part in parts if part) + "."


def _describe_training(run: RunData) -> str:
    steps = run.steps
    if run.is_restart_mode:
        # The last attempt of an unfinished run is not listed.
        restarts = max(0, len(run.attempts) - run.finished)
        # Only an adapted trainer counts its steps across restarts.
        counted = list_finite([run.summary], "steps") or list_finite(run.attempts, "step")[-1:]
        text = f"Trained {format_count(counted[0])} steps" if counted else "Ran in restart mode"
        text += f", with {restarts} restart{'' if restarts == 1 else 's'}"
        if lost := sum_lost_steps(run.attempts):
            text += f"; about {lost:,} step{' was' if lost == 1 else 's were'} lost"
        return text
    if not len(steps):
        return "No step has been committed"
    # After a resume, the first step's total includes earlier samples.
    before = np.fmax(steps.samples[0] - steps.global_batch[0], 0.0)
    total = run.final_samples if math.isfinite(run.final_samples) else float(steps.samples[-1])
    many = format_count(total - before)
    known = steps.workers[np.isfinite(steps.workers)]
    low, high = (int(known.min()), int(known.max())) if len(known) else (0, 0)
    who = f" on {low} to {high} workers" if low != high else f" on {high} workers"
    who = {0: "", 1: " on one worker"}.get(high, who)
    verb = "Trained" if run.finished else "Trained so far:"
    return f"{verb} {many} samples{who} in {format_duration(run.seconds)}"


def _describe_changes(run: RunData) -> str:
    changes = run.changes
    if not changes:
        return "no change of membership" if len(run.steps) else ""
    killed = sum(row["kind"] == "kill" for row in changes)
    word = "change" if len(changes) == 1 else "changes"
    unannounced = (
        f", {_WORDS[killed] if killed < len(_WORDS) else format_count(killed)} unannounced"
        if killed
        else ""
    )
    return f"{len(changes)} {word} of membership{unannounced}"


def _describe_sample_use(run: RunData) -> str:
    if not run.counts:
        return ""
    repeated, missed = run.counts["repeated"], run.counts["missed"]
    if not repeated and not missed:
        if run.summary.get("samples_approximate"):
            return "sample counts are approximate after a failure or resume"
        epochs = len(set(run.steps.epoch[np.isfinite(run.steps.epoch)]))
        return "every sample used exactly once" + (" per epoch" if epochs > 1 else "")
    return f"{format_count(repeated)} samples repeated and {format_count(missed)} missed"


def flatten_settings(
    values: Mapping[str, Any], format_value: Callable[[Any], str], under: str = ""
) -> list[tuple[str, str]]:
    """List nested settings as (path, value). The tables of a list are numbered from 1."""
    rows: list[tuple[str, str]] = []
    for key, value in values.items():
        if isinstance(value, Mapping):
            rows += flatten_settings(value, format_value, f"{under}{key} · ")
        elif isinstance(value, list) and value and all(isinstance(v, Mapping) for v in value):
            numbered = {f"{key} {place}": part for place, part in enumerate(value, start=1)}
            rows += flatten_settings(numbered, format_value, under)
        else:
            parts = value if isinstance(value, list) else [value]
            rows.append((f"{under}{key}".replace("_", " "), ", ".join(map(format_value, parts))))
    return rows
