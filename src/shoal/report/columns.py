from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import cast

import numpy as np
from numpy.typing import NDArray

Row = Mapping[str, object]
Floats = NDArray[np.float64]

COLUMNS = (
    "step",
    "epoch",
    "samples",
    "seconds",
    "workers",
    "global_batch",
    "lr",
    "lr_target",
    "multiplier",
    "loss",
)


@dataclass(frozen=True, kw_only=True)
class Steps:
    """Committed steps as columns, oldest first. Missing values are NaN.

    ``step`` and ``samples`` are running totals that include the step. ``seconds`` counts from the
    start of the run and never decreases. ``lr_target`` is where the learning-rate ramp ends,
    ``multiplier`` is the scaling rule's factor, and ``loss`` is the mean over all workers' samples.
    """

    step: Floats
    epoch: Floats
    samples: Floats
    seconds: Floats
    workers: Floats
    global_batch: Floats
    lr: Floats
    lr_target: Floats
    multiplier: Floats
    loss: Floats

    def __len__(self) -> int:
        return len(self.step)


@dataclass(frozen=True, kw_only=True)
class Spell:
    """Consecutive committed steps in which one worker took part."""

    first_step: int
    last_step: int
    first_samples: float
    last_samples: float


@dataclass(frozen=True, kw_only=True)
class Worker:
    """One worker's contribution to a run. ``samples`` is None if unknown."""

    name: str
    steps: int
    samples: int | None
    spells: tuple[Spell, ...]
    came: str
    went: str


def number(value: object) -> float:
    if isinstance(value, bool) or value is None:
        return math.nan
    if isinstance(value, (int, float)):
        return float(value)
    if isinstance(value, str) and value.lower().lstrip("+-") in ("nan", "inf", "infinity"):
        return float(value)
    return math.nan


def columns_of(chain: Sequence[Row], start: float) -> Steps:
    """Convert committed rows to columns, measuring time from the timestamp ``start``."""
    arrays = {
        name: np.array([number(row.get(name)) for row in chain], dtype=np.float64)
        for name in COLUMNS
        if name != "seconds"
    }
    seconds = np.array([number(row.get("time")) - start for row in chain], dtype=np.float64)
    # Hosts' clocks can differ slightly, so force time to follow the commit order.
    ordered = (
        np.maximum.accumulate(np.nan_to_num(seconds, nan=-np.inf)) if len(seconds) else seconds
    )
    return Steps(**arrays, seconds=np.where(np.isfinite(ordered), ordered, 0.0))


def as_list(value: object) -> list[object]:
    return list(cast("list[object]", value)) if isinstance(value, list) else []


def place_events(events: Sequence[Row], steps: Steps, start: float) -> list[Row]:
    """Sort events by time and add ``at`` (samples) and ``seconds`` (since the start)."""
    placed: list[Row] = []
    for row in events:
        seconds = number(row.get("time")) - start
        at = number(row.get("samples"))
        if math.isnan(at) and len(steps):
            step = number(row.get("step"))
            if not math.isnan(step):
                at = float(np.interp(step, steps.step, steps.samples))
            elif not math.isnan(seconds):
                at = float(np.interp(seconds, steps.seconds, steps.samples))
        placed.append({**row, "at": at, "seconds": seconds})
    # Workers and the supervisor write independently. A row without a time follows its predecessor.
    latest, keyed = -math.inf, []
    for row in placed:
        seconds = number(row["seconds"])
        keyed.append((latest if math.isnan(seconds) else seconds, row))
        latest = keyed[-1][0]
    return [row for _, row in sorted(keyed, key=lambda pair: pair[0])]


def workers_of(
    rows: Iterable[Row], events: Sequence[Row], micro_batch: int | None
) -> tuple[Worker, ...]:
    """Summarize workers in order of appearance. Sample counts require ``micro_batch``."""
    own: dict[str, list[Row]] = {}
    for row in sorted(rows, key=lambda row: number(row.get("commits"))):
        own.setdefault(str(row["worker"]), []).append(row)
    if len(own) == 1 and any(number(row.get("workers")) > 1 for row in next(iter(own.values()))):
        micro_batch = None  # a virtual world runs several ranks in one process
    came, went = _movements(events)
    return tuple(
        Worker(
            name=name,
            steps=len(steps),
            samples=_samples(steps, micro_batch) if micro_batch else None,
            spells=_spells(steps),
            came=came.get(name, "from the start" if number(steps[0]["step"]) <= 1 else "joined"),
            went=went.get(name, "present at the end"),
        )
        for name, steps in own.items()
    )


def _movements(events: Sequence[Row]) -> tuple[dict[str, str], dict[str, str]]:
    """Describe each worker's first join and last exit."""
    came: dict[str, str] = {}
    went: dict[str, str] = {}
    for event in events:
        names = event.get("names")
        for name in map(str, names) if isinstance(names, (list, tuple)) else ():
            where = f"step {event.get('step', '?')}"
            if event["kind"] == "join":
                came.setdefault(name, f"joined at {where}")
                went.pop(name, None)
            elif event["kind"] in ("leave", "kill"):
                went[name] = f"{'left' if event['kind'] == 'leave' else 'killed'} at {where}"
    return came, went


def _samples(rows: Sequence[Row], micro_batch: int) -> int:
    """Sum the worker's share of each step."""
    from shoal.data.shares import shares

    cuts: dict[tuple[int, int], list[int]] = {}
    total = 0
    for row in rows:
        values = [number(row.get(key)) for key in ("from", "to", "workers", "rank")]
        if not all(math.isfinite(value) for value in values):
            continue
        begin, end, workers, rank = map(int, values)
        if (end - begin, workers) not in cuts:
            dealt = shares(end - begin, micro_batch, workers)
            cuts[end - begin, workers] = [sum(m.stop - m.start for m in own) for own in dealt]
        total += cuts[end - begin, workers][rank]
    return total


def _spells(rows: Sequence[Row]) -> tuple[Spell, ...]:
    stretches: list[list[Row]] = []
    for row in rows:
        if not stretches or number(row.get("step")) > number(stretches[-1][-1].get("step")) + 1:
            stretches.append([])
        stretches[-1].append(row)
    return tuple(_spell(stretch) for stretch in stretches)


def _spell(rows: Sequence[Row]) -> Spell:
    first, last = rows[0], rows[-1]
    begin = number(first.get("samples")) - _size(first)
    return Spell(
        first_step=int(np.nan_to_num(number(first.get("step")))),
        last_step=int(np.nan_to_num(number(last.get("step")))),
        first_samples=float(np.nan_to_num(begin)),
        last_samples=float(np.nan_to_num(number(last.get("samples")))),
    )


def _size(row: Row) -> float:
    size = number(row.get("to")) - number(row.get("from"))
    return size if math.isfinite(size) else number(row.get("global_batch"))


def count_samples(chain: Sequence[Row]) -> dict[str, int]:
    """Count ``used``, ``repeated`` and ``missed`` samples between the first and last step.

    A step covers positions ``[from, to)``, counted per run or per epoch. The result is empty if a
    row has no positions.
    """
    used = repeated = missed = 0
    spans: list[tuple[int, int]] = []
    epoch = math.nan
    passes: list[list[tuple[int, int]]] = [spans]
    for row in chain:
        begin, end = number(row.get("from")), number(row.get("to"))
        if math.isnan(begin) or math.isnan(end):
            return {}
        anew = number(row.get("epoch")) != epoch and spans and begin < spans[-1][1]
        epoch = number(row.get("epoch"))
        if anew:
            spans = []
            passes.append(spans)
        spans.append((int(begin), int(end)))
    for place, spans in enumerate(passes):
        reach = 0 if place else min((begin for begin, _ in spans), default=0)
        for begin, end in sorted(spans):
            used += end - begin
            missed += max(0, begin - reach)
            repeated += max(0, min(reach, end) - begin)
            reach = max(reach, end)
    return {"used": used, "repeated": repeated, "missed": missed} if chain else {}
