"""Find the first step at which a scenario's trace differs from the reference, and its likely cause."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from shoal.check.trace import Row

SAMPLES = "samples"
LR = "learning rate"
LOSS = "loss"
STATE = "state"
ERROR = "error"
# Relative. With two micro-batches per step, one and two workers add the same numbers.
_TOLERANCE = 1e-4
_STATE_TOLERANCE = 2e-5

_STATE_CAUSES = {
    "buffer": "A buffer is created or changed differently on each worker, or is missing from the "
    "state_dict. Create it from a fixed seed, and make it persistent if it changes.",
    "registered": "A registered object is updated from one worker's batches, on some workers only, or "
    "once per micro-batch. Update it on every worker, under `if fleet.step():`, from values that all "
    "workers share (fleet.all_reduce).",
}
_WORKER_CAUSES = {
    SAMPLES: "The data depends on the worker. Build the same data set on every worker, and let "
    "fleet.batches divide it. Look for a shard by rank, an unsorted file list, and a split or sampler "
    "that is seeded per process.",
    LR: "A scheduler is stepped once per micro-batch, or follows a value that one worker computed. Step "
    "it under `if fleet.step():`, and take such values from fleet.evaluate or fleet.all_reduce.",
    LOSS: "The forward pass uses something that differs between workers: a counter that the loop "
    "keeps (use fleet.step_count), a generator of its own, or a tensor that is neither a parameter "
    "nor a buffer.",
    STATE: "The loop changes weights, gradients or the optimizer once per micro-batch, or differently "
    "on each worker. Make the change on every worker, under `if fleet.step():` or, for gradients, "
    "`if fleet.sync_gradients:`.",
}
_UNREGISTERED = (
    "Give it state_dict() and load_state_dict() and call fleet.register, or compute it from "
    "fleet.step_count or the epoch."
)
_RESTART_CAUSES = {
    SAMPLES: "A new process reads other data at this position. The data depends on the process (an "
    "unsorted file list), or on what was read earlier (a generator, or a data set that changes itself). "
    "Make it a function of the epoch, or give a stream state_dict() and load_state_dict().",
    LR: f"A new process lacks a value that the learning rate depends on. {_UNREGISTERED}",
    LOSS: f"A new process lacks a value that the forward pass uses, such as a counter. {_UNREGISTERED}",
    STATE: "A new process lacks a value that the update uses, or repeats code whose effect is already "
    f"in the state. Look for state outside the model and the optimizer's state_dict. {_UNREGISTERED}",
}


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


def find_difference(
    reference: Sequence[Row], steps: Sequence[Row], skipped: Collection[str]
) -> Difference | None:
    """Compare every worker's steps with the reference's, in the order in which things happen.

    Args:
        skipped: the quantities and state entries that are not compared.
    """
    return next(list_differences(reference, steps, skipped), None)


def list_differences(
    reference: Sequence[Row], steps: Sequence[Row], skipped: Collection[str]
) -> Iterator[Difference]:
    # Of several workers, the first stands for a step. It is never idle.
    expected = {row["step"]: row for row in reversed(reference)}
    batches = {span: digest for row in reference for span, digest in row.get("samples", {}).items()}
    for number in sorted({row["step"] for row in steps}):
        rows = [row for row in steps if row["step"] == number]
        for quantity in (STATE, SAMPLES, LR, LOSS):
            if quantity in skipped or (quantity != SAMPLES and number not in expected):
                continue
            for row in rows:
                if quantity == SAMPLES:
                    found = _compare_samples(batches, row)
                elif quantity == STATE:
                    found = _compare_state(expected[number], row)
                else:
                    found = _compare_numbers(quantity, expected[number], row)
                yield from (
                    Difference(
                        step=number, quantity=quantity, worker=row["worker"], name=name, detail=text
                    )
                    for name, text in found
                    if name not in skipped
                )


def _compare_samples(batches: dict[str, str], row: Row) -> Iterator[tuple[str, str]]:
    for span, digest in row.get("samples", {}).items():
        if batches.get(span, digest) != digest:
            yield "", f"{row['worker']} read other samples in epoch {row['epoch']}"


def _compare_numbers(quantity: str, expected: Row, row: Row) -> Iterator[tuple[str, str]]:
    ours, theirs = ([r["loss"]] if quantity == LOSS else r["lr"] for r in (row, expected))
    for found, wanted in zip(ours, theirs, strict=False):
        if not _is_close(found, wanted, _TOLERANCE * abs(wanted)):
            yield "", f"the {quantity} is {found:.7g} instead of {wanted:.7g}"


def _compare_state(expected: Row, row: Row) -> Iterator[tuple[str, str]]:
    if "state" not in row or "state" not in expected:  # the worker had no samples in this step
        return
    for name in {**expected["state"], **row["state"]}:
        found, wanted = (r["state"].get(name, {"type": "missing"}) for r in (row, expected))
        start = f"before the step, {row['worker']}'s {name}"
        if found["type"] != wanted["type"]:
            yield name, f"{start} is {found['type']} instead of {wanted['type']}"
            continue
        pairs = list(zip(found["numbers"], wanted["numbers"], strict=True))
        norm = max(pairs[0])
        if all(_is_close(a, b, _STATE_TOLERANCE * norm + 1e-12) for a, b in pairs):
            continue
        if found["type"] == "number":
            yield name, f"{start} is {pairs[1][0]:.7g} instead of {pairs[1][1]:.7g}"
        else:
            share = math.sqrt(sum((a - b) ** 2 for a, b in pairs) / len(pairs)) / norm
            yield name, f"{start} differs by about {share:.1g} of its norm"


def _is_close(a: float, b: float, tolerance: float) -> bool:
    return a == b or abs(a - b) <= tolerance < math.inf or (math.isnan(a) and math.isnan(b))


def likely_cause(difference: Difference, *, after_restart: bool) -> str:
    """Explain a difference. ``after_restart``: a worker has joined or resumed by that step."""
    if after_restart:
        return _RESTART_CAUSES[difference.quantity]
    kind = difference.name.partition(" ")[0]
    return _STATE_CAUSES.get(kind) or _WORKER_CAUSES[difference.quantity]
