"""Compare the metrics that a run reported with the goal of the advice that it followed."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from shoal._support.journal import read
from shoal.distributed.control.metric_names import name_metric


def list_reports(rows: Iterable[Mapping[str, Any]]) -> Iterator[tuple[int, str, float]]:
    """Yield the step, metric and value of the ``evaluate`` events and logged rows among ``rows``."""
    for row in rows:
        is_evaluation = row.get("kind") == "evaluate"
        values = row["scores"] if is_evaluation else {} if "kind" in row else row["values"]
        for key, value in values.items():
            yield row["step"], name_metric(key, row.get("name")), float(value)


def check_goal(
    run_dir: Path, events: Sequence[Mapping[str, Any]], steps: Sequence[Mapping[str, Any]]
) -> dict[str, Any] | None:
    """Return the summary's ``goal``, or None if the run has none. ``steps`` are its metrics rows."""
    given = next((e["overrides"] for e in reversed(events) if "overrides" in e), {})
    try:
        advice = given if "goal" in given else json.loads((run_dir / "advice.json").read_bytes())
        metric, sign, text = re.split("([<>])", advice["goal"])
        threshold = float(text)
    except (OSError, ValueError, KeyError, TypeError):
        return None
    logged = [row for path in sorted(run_dir.glob("logged/*.jsonl")) for row in read(path)]
    reports = list(list_reports([*events, *logged]))
    # As in a trial, a step's last value counts. What follows the loop is often the test set's.
    end = max((i for i, e in enumerate(events) if e.get("kind") == "finish"), default=len(events))
    ordered = list_reports([*events[end:], *events[:end], *logged])
    values = sorted({s: v for s, name, v in ordered if name.lower() == metric.lower()}.items())
    direction = 1 if sign == "<" else -1
    step = next((s for s, value in values if direction * value < direction * threshold), None)
    numbers = [value for _, value in values if value == value]
    trained = [row for row in steps if step is None or row["step"] <= step]
    return {
        "goal": advice["goal"],
        "status": "met" if step is not None else "missed" if values else "not_reported",
        "step": step,
        "previous_step": max((s for s, _ in values if step is not None and s < step), default=None),
        "predicted_steps": advice.get("predicted_steps") or _predict_steps(advice, trained),
        "trained_steps": steps[-1]["step"] if steps else 0,
        "best": min(numbers, key=lambda value: direction * value, default=None),
        "reported": sorted({name for _, name, _ in reports}),
    }


def _predict_steps(advice: Mapping[str, Any], steps: Sequence[Mapping[str, Any]]) -> int:
    """A step at global batch B does 1 / S(B) of the work, so resizes change the prediction."""
    batches = [row["global_batch"] for row in steps] or [advice["workers"] * advice["local_batch"]]
    done = sum(1 / max(1.0, advice["min_steps"] + advice["min_samples"] / b) for b in batches)
    return round(len(batches) / done)


def format_goal(result: Mapping[str, Any]) -> str:
    """Describe the result of :func:`check_goal` in one line."""
    predicted = f"The advice predicted {result['predicted_steps']:,} steps."
    if result["status"] == "met":
        previous = result["previous_step"]
        before = "its first evaluation" if previous is None else f"not yet at step {previous:,}"
        return f"Goal {result['goal']} met at step {result['step']:,} ({before}). {predicted}"
    if result["status"] == "missed":
        best = "no value was a number" if result["best"] is None else f"best {result['best']:.4g}"
        return f"Goal {result['goal']} missed in {result['trained_steps']:,} steps ({best}). {predicted}"
    return (
        f"Goal {result['goal']} not checked: the run reported "
        f"{', '.join(result['reported']) or 'no metric'}. Report it with fleet.evaluate or fleet.log."
    )
