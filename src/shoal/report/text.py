"""Format numbers and the one-line summary of a run."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

import numpy as np

from shoal._support.format import format_duration
from shoal.report.run import Row, RunData, to_float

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


def _spell_count(value: int) -> str:
    """Spell out counts up to ten."""
    return _WORDS[value] if 0 <= value < len(_WORDS) else format_count(value)


def final_score(run: RunData) -> tuple[str, float] | None:
    """Return the last test score, else the summary's accuracy, else another score. Losses are
    ignored.
    """
    named: dict[str, tuple[str, float]] = {}
    for row in run.evaluations:
        for key, value in read_scores(row).items():
            if "loss" not in key and math.isfinite(value):
                label = score_label(row, key)
                named[label] = (label, value)
                break
    tests = [entry for name, entry in named.items() if "test" in name.lower()]
    if tests:
        return tests[-1]
    reported = to_float(run.summary.get("accuracy"))
    if math.isfinite(reported):
        return ("accuracy", reported)
    return list(named.values())[-1] if named else None


def read_scores(row: Row) -> dict[str, float]:
    scores = row.get("scores")
    return {str(k): to_float(v) for k, v in scores.items()} if isinstance(scores, Mapping) else {}


def score_label(row: Row, key: str) -> str:
    """Prefix a score with the name of its evaluation, as in ``test accuracy``."""
    name = str(row.get("name") or "").strip()
    return key if name in ("", "evaluate") else f"{name} {key}"


def longest_pause(run: RunData) -> float:
    """Return the longest stall at a membership change in seconds, or NaN if unknown."""
    pauses = [to_float(row.get("seconds_without_progress")) for row in run.changes]
    known = [value for value in pauses if math.isfinite(value)]
    return max(known) if known else math.nan


def summarize_run(run: RunData) -> str:
    """Summarize a run in one sentence, omitting unknown values."""
    parts = [_describe_training(run), _describe_changes(run), _describe_sample_use(run)]
    pause = longest_pause(run)
    if math.isfinite(pause):
        parts.append(f"longest time without progress {format_duration(pause)}")
    score = final_score(run)
    if score:
        parts.append(f"{score[0]} {format_number(score[1], 3)}")
    return "; ".join(part for part in parts if part) + "."


def _describe_training(run: RunData) -> str:
    steps = run.steps
    if not len(steps):
        return "No step has been committed"
    before = steps.samples[0] - _first_size(run)
    many = format_count(float(steps.samples[-1]) - before)
    known = steps.workers[np.isfinite(steps.workers)]
    low, high = (int(known.min()), int(known.max())) if len(known) else (0, 0)
    who = f" on {low} to {high} workers" if low != high else f" on {high} workers"
    who = {0: "", 1: " on one worker"}.get(high, who)
    verb = "Trained" if run.finished else "Trained so far:"
    return f"{verb} {many} samples{who} in {format_duration(run.seconds)}"


def _first_size(run: RunData) -> float:
    """Return the size of the first step. After a resume, its total includes earlier samples."""
    first = float(run.steps.samples[0])
    size = float(run.steps.global_batch[0])
    return min(first, size) if math.isfinite(size) else first


def _describe_changes(run: RunData) -> str:
    changes = run.changes
    if not changes:
        return "no change of membership" if len(run.steps) else ""
    killed = sum(row["kind"] == "kill" for row in changes)
    word = "change" if len(changes) == 1 else "changes"
    unannounced = f", {_spell_count(killed)} unannounced" if killed else ""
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


def format_by_curve(places: Iterable[tuple[str, int]]) -> str:
    """Format (curve, batch) pairs as ``nesterov at 2; sgd at 4, 8``."""
    found: dict[str, list[int]] = {}
    for curve, batch in places:
        found.setdefault(curve, []).append(batch)
    return "; ".join(
        f"{curve} at {', '.join(f'{batch:,}' for batch in sorted(batches))}"
        for curve, batches in sorted(found.items())
    )
