"""Build ``summary.json`` from a run's events and metrics.

If the run followed advice, the summary compares its metrics with that advice's goal.
"""

from __future__ import annotations

import json
import re
from bisect import bisect_right
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import dropwhile, pairwise, takewhile
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from shoal._support.history import read_series
from shoal._support.thinning import count_merged, get_first
from shoal.data.coverage import Coverage
from shoal.distributed.control.metric_names import name_metric
from shoal.launcher.membership.records import get_number
from shoal.launcher.membership.restart_policy import RESUMABLE
from shoal.launcher.outputs.attempts import (
    describe_trainer,
    find_mode,
    list_attempts,
    sum_lost_steps,
)
from shoal.launcher.outputs.lineage import (
    committed_rows,
    count_steps,
    count_unlogged_samples,
    count_unlogged_steps,
    sample_coverage,
)
from shoal.launcher.outputs.local_steps import LocalSteps, ReadMetrics
from shoal.launcher.outputs.metrics import merge_workers, read_metrics
from shoal.launcher.outputs.noise_scale import summarize_noise
from shoal.launcher.outputs.rounds import summarize_rounds
from shoal.launcher.outputs.worker_time import summarize_worker_time
from shoal.launcher.rundir import read_events

Row = Mapping[str, Any]
MEMBERSHIP_KINDS = ("join", "leave", "kill")
# After these, all workers load a checkpoint or start another model. A start that has adopted workers is none.
NEW_STARTS = ("start", "fleet_lost", "next_fleet")
_UNKNOWN_IN_RESTART_MODE = (
    "steps",
    "samples_used",
    "samples_repeated",
    "samples_missed",
    "restarts_of_survivors",
)


def list_reports(
    rows: Iterable[Mapping[str, Any]], statistic: str = ""
) -> Iterator[tuple[int, str, float]]:
    """Yield the step, metric and value of the ``evaluate`` events and logged rows among ``rows``.

    A merged row gives its last value, or its ``statistic``: min, max or mean.
    """
    for row in rows:
        is_evaluation = row.get("kind") == "evaluate"
        values = row["scores"] if is_evaluation else {} if "kind" in row else row["values"]
        if values and statistic in row:
            values = row[statistic]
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
    logged = [row for path in sorted(run_dir.glob("logged/*.jsonl")) for row in read_series(path)]
    reports = list(list_reports([*events, *logged]))
    # As in a trial, a step's last value counts. What follows the loop is often the test set's.
    end = max((i for i, e in enumerate(events) if e.get("kind") == "finish"), default=len(events))
    ordered = list_reports([*events[end:], *events[:end], *logged], "min" if sign == "<" else "max")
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
        "trained_steps": (steps[-1] if steps else describe_trainer(events) or {}).get("step") or 0,
        "best": min(numbers, key=lambda value: direction * value, default=None),
        "reported": sorted({name for _, name, _ in reports}),
    }


def _predict_steps(advice: Mapping[str, Any], steps: Sequence[Mapping[str, Any]]) -> int:
    """A step at global batch B does 1 / S(B) of the work, so resizes change the prediction."""
    batches = [(row["global_batch"], count_merged(row)) for row in steps]
    batches = batches or [(advice["workers"] * advice["local_batch"], 1)]
    done = sum(n / max(1.0, advice["min_steps"] + advice["min_samples"] / b) for b, n in batches)
    return round(sum(n for _, n in batches) / done)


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


def _list_starts(events: Sequence[Row]) -> list[float]:
    """List the times of the starts. A takeover that adopted the workers discarded no steps."""
    starts = [event for event in _select(events, *NEW_STARTS) if not event.get("adopted")]
    return [get_number(event, "time", 0) for event in starts]


def _find_last_start(events: Sequence[Row]) -> float:
    return max(_list_starts(events), default=0.0)


def select_committed(
    metrics: Iterable[Row], events: Sequence[Row], ends: Container[object] | None = None
) -> list[Row]:
    """Return the steps that led to the run's state. The summary and the report both describe these."""
    fleet_times = [get_number(event, "time", 0) for event in _select(events, "next_fleet")]
    return committed_rows(metrics, _find_last_start(events), ends, fleet_times)


def find_local_steps(
    read: ReadMetrics, metrics: Sequence[Row], events: Sequence[Row], chain: Sequence[Row]
) -> LocalSteps | None:
    """Return all workers' steps if the committed ``chain`` has only one worker's, as under a sync rule."""
    if not chain or "local" not in chain[-1]:
        return None
    return LocalSteps(read, metrics, events, _list_starts(events))


def build_summary(
    run_dir: Path, exit_code: int, unwritten: Iterable[Row] = (), *, has_advice: bool = True
) -> dict[str, object]:
    """Summarize a run across all its launches.

    With groups, the top-level counts describe the most advanced state and ``groups`` has the rest.

    Args:
        unwritten: Events that could not be written to ``events.jsonl``.
        has_advice: Whether to add ``goal`` and ``noise_scale``.

    Raises:
        OSError: A file cannot be read.
        UsageError: A file is corrupt.
    """
    events = [*read_events(run_dir), *map(dict, unwritten)]
    metrics, ids = merge_workers(read_metrics(run_dir))
    since = _find_last_start(events)
    chain = select_committed(metrics, events)
    local = find_local_steps(partial(read_metrics, run_dir), metrics, events, chain)
    if local and not local.has_groups:
        chain = local.combine(chain)
    expected = _expected_samples(events)
    used, repeated, missed = sample_coverage(chain, expected)
    account = _sample_totals(events, since)
    groups = _summarize_groups(events, metrics, ids, since, expected)
    if account and groups:  # the workers' totals are those of one group's part
        expected = account["planned"] or account["used"] + account["discarded"]
    if account and expected is not None:
        used, repeated, missed = account["used"], 0, max(0, expected - account["used"])
        for group in groups:
            # The parts can differ in size, and another group may have trained the rest of this one's.
            group["samples_missed"] = min(missed, int(get_number(group, "samples_missed", 0)))
    unlogged_samples = count_unlogged_samples(chain)
    last = chain[-1] if chain else {}
    changes = _select(events, *MEMBERSHIP_KINDS)
    goal = check_goal(run_dir, events, chain) if has_advice else None
    noise = summarize_noise(metrics, chain) if has_advice else None
    attempts = list_attempts(events)
    rounds = summarize_rounds([e for e in events if get_number(e, "time", 0) >= since])
    # Under a sync rule, the workers' steps differ, and samples_discarded says what was lost.
    rollbacks = [] if local or groups else _list_rollbacks(events, metrics, chain)
    summary: dict[str, object] = {
        "run": run_dir.name,
        "seconds": round(_running_seconds(events), 3),
        "steps": last.get("step", 0) if account else count_steps(chain),
        "samples_expected": expected,
        "samples_used": used,
        "samples_repeated": repeated,
        "samples_missed": missed,
        **_summarize_padding(events, used),
        **({"samples_discarded": account["discarded"]} if account else {}),
        **({"samples_unverified": unlogged_samples} if unlogged_samples and not account else {}),
        # Both sides of a partition may have trained the same samples, which are then counted once.
        **({"samples_approximate": True} if _select(events, "partition") else {}),
        "loss": last.get("loss"),
        "global_batch": last.get("global_batch"),
        **({"rollbacks": rollbacks} if rollbacks else {}),
        **_summarize_pauses(events, chain, rollbacks),
        **summarize_worker_time(events),
        "restarts_of_survivors": sum(event.get("survivor") is True for event in events),
        "respawns": len(_select(events, "respawn")),
        "events": [_without(event, "worker") for event in changes],
        **({"groups": groups} if groups else {}),
        **({"rounds": rounds} if rounds else {}),
        "workers": {str(e["worker"]): e.get("code") for e in _select(events, "worker_exited")},
        "evaluations": _select(events, "evaluate"),
        **({"attempts": attempts} if attempts else {}),
        **({"goal": goal} if goal else {}),
        **({"noise_scale": noise} if noise else {}),
        "resumable": exit_code == RESUMABLE,
        "exit_code": exit_code,
    }
    if find_mode(events) == "restart":
        summary |= dict.fromkeys(_UNKNOWN_IN_RESTART_MODE)
        summary["lost_steps"] = sum_lost_steps(attempts)
    if trainer := describe_trainer(events):
        summary |= {"steps": trainer.pop("step"), **trainer}
    return summary


def _select(events: Iterable[Row], *kinds: str) -> list[Row]:
    return [event for event in events if event.get("kind") in kinds]


def _without(row: Row, omitted: str) -> dict[str, object]:
    return {key: value for key, value in row.items() if key != omitted}


class _Span(NamedTuple):
    """The time in which some ``steps`` were made, and its longest pause, which followed ``step``."""

    start: float
    end: float
    steps: int
    pause_seconds: float
    step: int

    def count_within(self, times: Sequence[float]) -> int:
        return max(0, bisect_right(times, self.end) - bisect_right(times, self.start))


def _list_spans(chain: Sequence[Row]) -> Iterator[_Span]:
    """Divide a lineage's time at its rows. Steps whose rows were lost count as usual ones."""
    between = [get_first(row, "time") - earlier.get("time", 0) for earlier, row in pairwise(chain)]
    usual_seconds = median(between or [0])
    for index, row in enumerate(chain):
        time = row.get("time", 0)
        if "longest_pause" in row:
            yield _Span(row["first_time"], time, row["merged"] - 1, *row["longest_pause"])
        if index < len(between):
            unlogged = count_unlogged_steps(row, chain[index + 1])
            pause_seconds = max(0.0, between[index] - unlogged * usual_seconds)
            yield _Span(
                time, time + between[index], unlogged + 1, pause_seconds, row.get("step", 0)
            )


def _list_rollbacks(
    events: Sequence[Row], metrics: Sequence[Row], chain: Sequence[Row]
) -> list[dict[str, Any]]:
    """Return each start of all workers that went back to an earlier ``step``, with the ``steps`` it lost."""
    fleet_times = [get_number(event, "time", 0) for event in _select(events, "next_fleet")]
    starts = [at for at in _list_starts(events) if at >= max(fleet_times, default=0)]
    rollbacks: list[dict[str, Any]] = []
    for began, ended in pairwise(starts):
        rows = [row for row in metrics if began <= row.get("time", 0) < ended and "step" in row]
        kept = next((row for row in reversed(chain) if row.get("time", 0) < ended), {})
        steps = max((row["step"] for row in rows), default=0) - kept.get("step", 0)
        if steps > 0:
            since = max(kept.get("time", 0), min(get_first(row, "time") for row in rows))
            seconds = round(max(0.0, max(row["time"] for row in rows) - since), 3)
            rollbacks.append(
                {"time": ended, "step": kept.get("step", 0), "steps": steps, "seconds": seconds}
            )
    return rollbacks


def _summarize_pauses(
    events: Sequence[Row], chain: Sequence[Row], rollbacks: Sequence[Row]
) -> dict[str, object]:
    """Return the run's ``takeovers`` with their pauses, and its ``goodput``.

    A takeover's pause lasts from the last step that survived it to the next one, so it includes
    steps that were lost. Goodput is the share of the time from the first step to the last that no
    pause took. It leaves out the time for which the run was stopped, but not the steps that a resume repeats.

    Args:
        chain: The metrics rows of the committed steps, oldest first.
    """
    takeovers = sorted(get_number(e, "time", 0) for e in _select(events, "takeover"))
    starts = sorted(get_number(e, "time", 0) for e in _select(events, "start"))
    changes = _select(events, *MEMBERSHIP_KINDS)
    losses = sorted(get_number(e, "time", 0) for e in _select(events, "fleet_lost"))
    found = []
    # The steps that were lost before the first one that counts.
    total = paused = sum(each["seconds"] for each in rollbacks if not each["step"])
    for span in _list_spans(chain):
        total += span.end - span.start
        if count := min(span.count_within(takeovers), span.steps):
            seconds = round(span.pause_seconds / count, 3)
            found += [{"step": span.step, "seconds_without_progress": seconds}] * count
            paused += span.pause_seconds
        elif span.count_within(starts):
            lost = sum(each["seconds"] for each in rollbacks if span.count_within([each["time"]]))
            total -= span.pause_seconds - lost
            paused += lost
        elif span.count_within(losses):
            paused += span.pause_seconds
    # Several changes can be reported for one step, each with the same pause.
    by_step = {e.get("step"): get_number(e, "seconds_without_progress", 0) for e in changes}
    taken_over = {takeover["step"] for takeover in found}
    paused += sum(seconds for step, seconds in by_step.items() if step not in taken_over)
    goodput = round(max(0.0, 1 - paused / total), 4) if total > 0 else None
    return {"takeovers": found, "goodput": goodput}


def _summarize_groups(
    events: Sequence[Row],
    rows: Sequence[Row],
    ids: Mapping[str, list[str]],
    since: float,
    expected: int | None,
) -> list[dict[str, object]]:
    """Summarize each group that ever had a worker.

    Counts follow the group's newest state since it was last empty. They include the history of any
    state that it took from another group.
    """
    workers: dict[int, list[str]] = {}
    for event in _select(events, "worker_started", "worker_joined"):
        if isinstance(group := event.get("group"), int):
            workers.setdefault(group, []).append(str(event["worker"]))
    emptied = _select(events, "group_empty")
    summaries: list[dict[str, object]] = []
    for group, names in sorted(workers.items()):
        ends = {row_id for name in names for row_id in ids.get(name, [])}
        lost = [get_number(event, "time", 0) for event in emptied if event.get("group") == group]
        chain = committed_rows(rows, since=max([since, *lost]), ends=ends)
        used, repeated, missed = sample_coverage(chain, expected)
        summaries.append(
            {
                "group": group,
                "workers": names,
                "steps": count_steps(chain),
                "samples_used": used,
                "samples_repeated": repeated,
                "samples_missed": missed,
                "loss": chain[-1].get("loss") if chain else None,
                "times_empty": len(lost),
            }
        )
    return summaries


def to_json(document: Mapping[str, object]) -> str:
    """Serialize a document as standard JSON, with non-finite numbers as strings."""
    text = json.dumps(document, default=dict)
    return json.dumps(json.loads(text, parse_constant=lambda name: str(float(name))), indent=2)


def _running_seconds(events: list[dict[str, object]]) -> float:
    """Sum the durations of all launches, and the gaps that ended in a takeover."""
    total = 0.0
    gap = 0.0
    for earlier, event in pairwise(dropwhile(lambda e: e.get("kind") != "start", events)):
        seconds = get_number(event, "time", 0) - get_number(earlier, "time", 0)
        if event.get("kind") == "start":
            gap = seconds
        else:
            total += seconds + gap * (event.get("kind") == "takeover")
    return total


def _summarize_padding(events: list[dict[str, object]], used: int) -> dict[str, int]:
    """The padding is at the end of each epoch."""
    if not (found := _select(events, "padding")):
        return {}
    padding, epoch_samples = (int(get_number(found[-1], key, 1)) for key in ("samples", "of"))
    return {"samples_padding": padding * (used // epoch_samples)}


def _expected_samples(events: list[dict[str, object]]) -> int | None:
    for event in reversed(events):
        for key in ("samples_expected", "total_samples"):
            value = event.get(key)
            if isinstance(value, int):
                return value
        config = event.get("config")
        if isinstance(config, Mapping) and isinstance(config.get("total_samples"), int):
            return config["total_samples"]
    return None


def _sample_totals(events: list[dict[str, object]], since: float) -> dict[str, int]:
    """Return the last reported sample totals. Under sync rules no metrics row covers all samples."""
    accounts = _select(events, "account")
    rows = [e for e in accounts if get_number(e, "time", 0) >= since]
    if not rows:  # A launch that resumes a finished run trains nothing, and reports no totals.
        ends = [e for e in _select(events, "finish") if get_number(e, "time", 0) >= since]
        rows = [e for e in accounts[-1:] if ends and e.get("step") == ends[-1].get("step")]
    if not rows:
        return {}
    # Groups that are preempted do not sync again, so each adds a row with its own coverage. One that has
    # missed a sync will take the others' state when the run is resumed.
    preempted = list(takewhile(lambda row: "coverage" in row, reversed(rows)))
    syncs = max((get_number(row, "syncs", 0) for row in preempted), default=0)
    current = [row for row in preempted if get_number(row, "syncs", 0) == syncs]
    last = current[0] if current else rows[-1]
    totals = {key: int(get_number(last, key, 0)) for key in ("used", "discarded", "planned")}
    if current:
        totals["used"] = Coverage.union(Coverage.decode(str(r["coverage"])) for r in current).size
    return totals
