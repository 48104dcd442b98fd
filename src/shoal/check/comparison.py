"""Find the first step at which a scenario's trace differs from the reference, and its likely cause."""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from shoal.check.trace import FILE, FRAMEWORK, RANK, VARIABLE, Row

SAMPLES = "samples"
LR = "learning rate"
LOSS = "loss"
STATE = "state"
ERROR = "error"
# Relative. With two micro-batches per step, one and two workers add the same numbers.
_TOLERANCE = 1e-4
_STATE_TOLERANCE = 2e-5
_MAX_LISTED = 5


@dataclass(frozen=True, kw_only=True)
class Difference:
    """The first thing that a scenario did differently.

    Attributes:
        step: counted from 1. State is compared at the start of a step.
        quantity: ``samples``, ``learning rate``, ``loss``, ``state`` or ``error``.
        name: for state, the entry that differs.
    """

    step: int
    quantity: str
    worker: str = ""
    name: str = ""
    detail: str
    cause: str = ""


def list_differences(
    reference: Sequence[Row], steps: Sequence[Row], skipped: Collection[str]
) -> Iterator[Difference]:
    """Compare every worker's steps with the reference's, in the order in which things happen.

    Args:
        skipped: the quantities and state entries that are not compared. ``RANK`` stands for all state that
            may belong to a rank, including variables.
    """
    # A rank is compared with the same rank, or else with the first of its shard, which is never idle.
    ordered = sorted(reference, key=lambda row: -row.get("rank", 0))
    first = {(row["step"], row.get("shard", 0)): row for row in ordered}
    same_rank = {(row["step"], row.get("rank")): row for row in ordered}
    batches = {span: digest for row in reference for span, digest in row.get("samples", {}).items()}
    for number in sorted({row["step"] for row in steps}):
        rows = [row for row in steps if row["step"] == number]
        for part in (STATE, RANK, SAMPLES, LR, LOSS, VARIABLE):
            quantity = STATE if part in (RANK, VARIABLE) else part
            if quantity != part and RANK in skipped:
                continue
            if quantity in skipped or (quantity != SAMPLES and (number, 0) not in first):
                continue
            for row in rows:
                holder = first.get((number, row.get("shard", 0)), {})
                expected = same_rank.get((number, row.get("rank"))) or holder
                if part == SAMPLES:
                    found = _compare_samples(batches, row)
                elif part == STATE:
                    found = _compare_state(expected, row, "state")
                elif part == RANK:
                    found = _compare_state(expected, row, "rank_state")
                elif part == VARIABLE:
                    found = _compare_variables(expected, row)
                else:
                    found = _compare_numbers(quantity, expected, row)
                yield from (
                    Difference(
                        step=number, quantity=quantity, worker=row["worker"], name=name, detail=text
                    )
                    for name, text in found
                    if name not in skipped
                )


def _compare_samples(batches: dict[str, int], row: Row) -> Iterator[tuple[str, str]]:
    for span, digest in row.get("samples", {}).items():
        if batches.get(span, digest) != digest:
            yield "", f"{row['worker']} read other samples in epoch {row['epoch']}"


def _compare_numbers(quantity: str, expected: Row, row: Row) -> Iterator[tuple[str, str]]:
    ours, theirs = ([r["loss"]] if quantity == LOSS else r["lr"] for r in (row, expected))
    for found, wanted in zip(ours, theirs, strict=False):
        if not _is_close(found, wanted, _TOLERANCE * abs(wanted)):
            yield "", f"the {quantity} is {found:.7g} instead of {wanted:.7g}"


def _compare_state(expected: Row, row: Row, key: str) -> Iterator[tuple[str, str]]:
    if key not in row or key not in expected:  # the worker had no samples in this step
        return
    owner = row["worker"] if key == "state" else f"rank {row['rank']}"
    for name, text in _compare_sketches(expected[key], row[key]):
        yield name, f"before the step, {owner}'s {name} {text}"


def _compare_variables(expected: Row, row: Row) -> Iterator[tuple[str, str]]:
    """Yield the variables that keep a wrong value: the script does not set them in each step or epoch."""
    for name, text in _list_unequal_variables(expected, row):
        if not _may_be_set_again(row, name):
            yield f"{VARIABLE} {name}", f"before the step, rank {row['rank']}'s variable {text}"


def _may_be_set_again(row: Row, name: str) -> bool:
    # After a restart or a failed attempt, only the next step tells a temporary value from state.
    return row["is_first_or_retry"] or row["variables"][name]["is_in_epoch"]


def _list_unequal_variables(expected: Row, row: Row) -> Iterator[tuple[str, str]]:
    wanted, found = (each.get("variables", {}) for each in (expected, row))
    for name in sorted(wanted.keys() & found.keys()):
        entries = _compare_sketches(wanted[name]["entries"], found[name]["entries"])
        for entry, text in itertools.islice(entries, 1):
            yield name, f"{name}{entry and '.'}{entry} {text}"


def name_unequal_variables(
    reference: Sequence[Row], steps: Sequence[Row], *, only_lasting: bool = False
) -> list[str]:
    """Return the variables that differ from the same rank's in some step.

    Args:
        only_lasting: leave out those that the script sets again in the next step or epoch.
    """
    same_rank = {(row["step"], row["rank"]): row for row in reference}
    names = {
        name
        for row in steps
        for name, _ in _list_unequal_variables(same_rank.get((row["step"], row["rank"]), {}), row)
        if not (only_lasting and _may_be_set_again(row, name))
    }
    return sorted(names)


def compare_files(expected: Row, files: Row, step: int) -> Iterator[Difference]:
    """Compare the entries that the files of both runs have, after their last ``step``."""
    for path in sorted(expected.keys() & files.keys()):
        common = [entry for entry in expected[path] if entry in files[path]]
        wanted, found = (
            {entry: each[path][entry] for entry in common} for each in (expected, files)
        )
        for entry, text in _compare_sketches(wanted, found):
            yield Difference(
                step=step,
                quantity=STATE,
                name=f"{FILE} {path}: {entry}",
                detail=f"in {path}, {entry or 'the content'} {text}",
            )


def _compare_sketches(expected: Row, sketches: Row) -> Iterator[tuple[str, str]]:
    for name in {**expected, **sketches}:
        found, wanted = (each.get(name, {"type": "missing"}) for each in (sketches, expected))
        if found["type"] != wanted["type"]:
            yield name, f"is {found['type']} instead of {wanted['type']}"
            continue
        pairs = list(zip(found["numbers"], wanted["numbers"], strict=True))
        norm = max(pairs[0]) if pairs else 0.0
        if all(_is_close(a, b, _STATE_TOLERANCE * norm + 1e-12) for a, b in pairs):
            continue
        if found["type"] == "number":
            yield name, f"is {pairs[1][0]:.7g} instead of {pairs[1][1]:.7g}"
        else:
            share = math.sqrt(sum((a - b) ** 2 for a, b in pairs) / len(pairs)) / norm
            yield name, f"differs by about {share:.1g} of its norm"


def is_split_by_rank(steps: Sequence[Row], difference: Difference) -> bool:
    """Whether the quantity or state entry of a difference also differs between the workers of one run."""
    first = [row for row in steps if row["rank"] == row.get("shard", 0)]
    return any(
        (found.quantity, found.name) == (difference.quantity, difference.name)
        for found in list_differences(first, steps, {SAMPLES})
    )


def _is_close(a: float, b: float, tolerance: float) -> bool:
    return a == b or abs(a - b) <= tolerance < math.inf or (math.isnan(a) and math.isnan(b))


# The likely cause of a difference, by the first word of the entry's name, or else by the quantity.
_CAUSES_BEFORE_RESTART = {
    SAMPLES: (
        "The data depends on the worker. Build the same data set on every worker, and let "
        "fleet.batches divide it. Look for a shard by rank, an unsorted file list, and a split or "
        "sampler that is seeded per process."
    ),
    LR: (
        "A scheduler is stepped once per micro-batch, or follows a value that one worker computed. "
        "Step it under `if fleet.step():`, and take such values from fleet.evaluate or "
        "fleet.all_reduce."
    ),
    LOSS: (
        "The forward pass uses something that differs between workers: a counter that the loop "
        "keeps (use fleet.step_count), a generator of its own, or a tensor that is neither a "
        "parameter nor a buffer."
    ),
    STATE: (
        "The loop changes weights, gradients or the optimizer once per micro-batch, or differently "
        "on each worker. Make the change on every worker, under `if fleet.step():` or, for "
        "gradients, `if fleet.sync_gradients:`."
    ),
    "buffer": (
        "A buffer is created or changed differently on each worker, or is missing from the "
        "state_dict. Create it from a fixed seed, and make it persistent if it changes."
    ),
    "registered": (
        "A registered object is updated from one worker's batches, on some workers only, or once "
        "per micro-batch. Update it on every worker, under `if fleet.step():`, from values that "
        "all workers share (fleet.all_reduce). If it belongs to one rank, register it with "
        "per_rank=True."
    ),
}
# The same after a worker has joined or resumed.
_CAUSES_AFTER_RESTART = {
    VARIABLE: (
        "Nothing carries this variable to a new process, or its load function does not restore it. "
        "Pass it to fleet.register. If it is not training state, name it in fleet.ignore_state."
    ),
    "registered": (
        "The part does not load all that it saves, depends on a value that a new process lacks, or is "
        "changed twice in a retried step. Register what it depends on, and change it under "
        "`if fleet.step():`."
    ),
    RANK: (
        "The part's save and load functions do not restore all of it, or it depends on a value that "
        "a new process lacks. Register that value too."
    ),
    FRAMEWORK: (
        "The object does not load all that it saves, or it depends on a value that a new process "
        "lacks. Add that value to its state, or pass it to fleet.register with per_rank=True."
    ),
    FILE: (
        "A value in the file depends on something that a new process lacks, such as a sum over the "
        "epoch's earlier steps, or on code that it repeats. Register that value, or take it from "
        "fleet.evaluate."
    ),
    SAMPLES: (
        "A new process reads other data at this position. The data depends on the process (an "
        "unsorted file list), or on what was read earlier (a generator, or a data set that changes "
        "itself). Make it a function of the epoch, or give a stream state_dict() and "
        "load_state_dict()."
    ),
    LR: (
        "A new process lacks a value that the learning rate depends on. Give it "
        "state_dict() and load_state_dict() and call fleet.register, or compute it from "
        "fleet.step_count or the epoch."
    ),
    LOSS: (
        "A new process lacks a value that the forward pass uses, such as a counter. Give it "
        "state_dict() and load_state_dict() and call fleet.register, or compute it from "
        "fleet.step_count or the epoch."
    ),
    STATE: (
        "A new process lacks a value that the update uses, or repeats code whose effect is already "
        "in the state. Look for state outside the model and the optimizer's state_dict. Give it "
        "state_dict() and load_state_dict() and call fleet.register, or compute it from "
        "fleet.step_count or the epoch."
    ),
}


def likely_cause(difference: Difference, *, after_restart: bool, is_split: bool) -> str:
    """Explain a difference.

    Args:
        after_restart: whether a worker has joined or resumed by that step.
        is_split: whether the entry differs between the ranks of an undisturbed run.
    """
    kind = difference.name.partition(" ")[0]
    if is_split and kind == VARIABLE:
        return (
            "Each rank has its own value of this variable, and a new process does not get it. Pass it "
            "to fleet.register with per_rank=True. If it is not training state, name it in "
            "fleet.ignore_state."
        )
    if after_restart and is_split and kind == "registered":
        return (
            "Each rank has its own value of this part, but a new process gets one rank's. Register it "
            "with per_rank=True. If only a module's buffers differ, its weights must stay shared: keep "
            "the module as it is, and also register dict(module.named_buffers()) with per_rank=True."
        )
    if after_restart and is_split and kind not in (RANK, FRAMEWORK, ""):
        return (
            "Each rank has its own part of this state, but a joiner or a resumed run gets one "
            "rank's. Keep it whole and equal on all workers."
        )
    causes = _CAUSES_AFTER_RESTART if after_restart else _CAUSES_BEFORE_RESTART
    return causes.get(kind) or causes[difference.quantity]


def join_names(names: Sequence[str]) -> str:
    more = len(names) - _MAX_LISTED
    return ", ".join(names[:_MAX_LISTED]) + (f" and {more} more" if more > 0 else "")
