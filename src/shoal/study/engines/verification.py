"""Verify a stacked engine against eager training on the current machine.

Parameters and buffers must match within 1e-5 after a few steps. Longer comparisons are meaningless,
because training amplifies rounding errors. A trial's weights and outputs must also be bit-identical
in different rows, and only stack sizes that preserve this are used.
"""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor
from torch.func import functional_call

from shoal.study.engines.contract import Engine, SavedTrial
from shoal.study.engines.eager import EagerEngine
from shoal.study.engines.parameter_stack import NotStackable, initial_tensors
from shoal.study.engines.registry import EngineConfig, build_engine
from shoal.study.engines.task import Task
from shoal.study.trials.records import SearchKey, Trial

TOLERANCE = 1e-5
"""Maximum relative difference from eager training."""
STEPS = 3
"""Steps before the comparison."""
COMPARED = 3
"""Trials compared with eager training."""

_PROBED = 256  # the batch size that evaluation uses
_OUTPUTS = "outputs()"
_REASON = 200  # maximum characters; torch's messages can be several paragraphs
_GOLDEN, _SILVER = 0.7548776662466927, 0.5698402909980532
"""Steps of a low-discrepancy sequence in two dimensions."""


@dataclass(frozen=True)
class EngineRejection:
    """The one-line reason why an engine failed verification."""

    reason: str


class ProbeTrials:
    """Test trials whose initial weights are generated once and shared by all engines."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self._trials: list[Trial] = []
        self._starts: list[SavedTrial] = []

    def trials(self, count: int) -> list[Trial]:
        """Return ``count`` trials from the lower half of each range, to avoid divergence."""
        known = len(self._trials)
        for trial in trials_of(self._task, count - known, first=known, reach=0.5):
            # Copy, because a model factory may reuse its tensors.
            tensors = copied(initial_tensors(self._task.initial(trial.seed)))
            start = SavedTrial(step=0, tensors=tensors, first_loss=math.nan, recent_loss=math.nan)
            self._trials.append(trial)
            self._starts.append(start)
        return self._trials[:count]

    def admit(self, engine: Engine, trials: Iterable[Trial]) -> None:
        """Add trials to an engine at step 0."""
        for trial in trials:
            engine.admit(trial, self._starts[trial.id])


def verify_engine(
    task: Task, candidate: EngineConfig, probes: ProbeTrials | None = None
) -> EngineConfig | EngineRejection:
    """Return the candidate with its verified stack sizes, or the reason for rejecting it."""
    probes = probes or ProbeTrials(task)
    sizes = tuple(_list_sizes(candidate.slots))
    try:
        trials = probes.trials(candidate.slots)
        engine = build_engine(task, replace(candidate, sizes=sizes))
        full = _probe(task, engine, probes, trials)
        reason = _compare_with_eager(task, trials[:COMPARED], full)
        if reason is not None:
            return EngineRejection(reason)
        # Reverse the order so that trials also change rows.
        backwards = list(reversed(trials))
        same: list[int] = []
        for size in sizes:
            some = _probe(task, engine, probes, backwards[:size])
            if all(same_bits(weights, full[number]) for number, weights in some.items()):
                same.append(size)
    except Exception as error:  # user models can raise anything under a stacked engine
        return EngineRejection(summarize_error(error))
    if candidate.slots not in same:
        return EngineRejection("a trial's result depends on its row")
    return replace(candidate, sizes=tuple(same))


def trial_steps(candidate: EngineConfig) -> int:
    """Count the trial steps that :func:`verify_engine` takes."""
    return STEPS * (sum(_list_sizes(candidate.slots)) + candidate.slots)


def summarize_error(error: Exception) -> str:
    """Summarize an exception in one line."""
    if isinstance(error, NotStackable):
        return str(error)
    lines = str(error).strip().splitlines() or ["no text"]
    return textwrap.shorten(f"{type(error).__name__}: {lines[0]}", _REASON)


def _list_sizes(slots: int) -> list[int]:
    """List the sizes to verify: every small one, then growing by a third up to ``slots``."""
    sizes = [1]
    while sizes[-1] < slots:
        sizes.append(max(sizes[-1] + 1, sizes[-1] * 4 // 3))
    return sorted({min(size, slots) for size in sizes})


def _compare_with_eager(
    task: Task, trials: Sequence[Trial], ours: Mapping[int, Mapping[str, Tensor]]
) -> str | None:
    plain = trained(EagerEngine(task), trials, STEPS)
    for number, weights in plain.items():
        if _OUTPUTS in ours[number]:
            named = {name: tensor for name, tensor in ours[number].items() if name != _OUTPUTS}
            with torch.no_grad():
                model = task.initial(0).eval()
                weights[_OUTPUTS] = functional_call(model, named, (task.inputs[:_PROBED],))
        difference, name = largest_difference(ours[number], weights)
        if not difference <= TOLERANCE:
            parts = dict.fromkeys(dict(task.initial(0).named_buffers()), "buffer ")
            kind = parts.get(name, "" if name == _OUTPUTS else "parameter ")
            return (
                f"{kind}{name} differs from the plain loop's by {difference:.1e} after {STEPS} "
                f"steps (tolerance {TOLERANCE:g})"
            )
    return None


def _probe(
    task: Task, engine: Engine, probes: ProbeTrials, trials: Sequence[Trial]
) -> dict[int, dict[str, Tensor]]:
    """Train trials briefly, return their weights and outputs, and release them."""
    probes.admit(engine, trials)
    numbers = [trial.id for trial in trials]
    engine.advance(dict.fromkeys(numbers, STEPS))
    result = {number: copied(engine.weights(number)) for number in numbers}
    outputs = engine.outputs(numbers, task.inputs[:_PROBED])
    for place, number in enumerate(numbers):
        if outputs is not None:
            result[number][_OUTPUTS] = outputs[place].clone()
        engine.release(number)
    return result


def trials_of(task: Task, count: int, *, first: int = 0, reach: float = 1.0) -> list[Trial]:
    """Spread trials over the lowest ``reach`` fraction of each search range, with ids from
    ``first``.
    """
    space = task.curve.space_at(task.global_batch)
    shifts = [_GOLDEN, _SILVER] * len(space)
    result: list[Trial] = []
    for number in range(first, first + count):
        unit = tuple(reach * ((0.5 + (number + 1) * shift) % 1) for shift in shifts[: len(space)])
        result.append(
            Trial(
                search=SearchKey(curve="probe", global_batch=task.global_batch, repeat=0),
                id=number,
                unit=unit,
                parameters=task.curve.parameters(task.global_batch, unit),
                seed=7_000_001 * (number + 1),
                address=f"{number:016x}",
            )
        )
    return result


def trained(engine: Engine, trials: Iterable[Trial], steps: int) -> dict[int, dict[str, Tensor]]:
    """Admit trials, train them to ``steps`` in one call, and copy their weights."""
    numbers: list[int] = []
    for trial in trials:
        engine.admit(trial)
        numbers.append(trial.id)
    engine.advance(dict.fromkeys(numbers, steps))
    return {number: copied(engine.weights(number)) for number in numbers}


def copied(weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: tensor.detach().clone() for name, tensor in weights.items()}


def largest_difference(
    ours: Mapping[str, Tensor], theirs: Mapping[str, Tensor]
) -> tuple[float, str]:
    """Return the largest relative L2 difference from ``theirs`` and the name of that tensor.

    The difference is infinite if names, shapes or the positions of non-finite values differ.
    """
    missing = ours.keys() ^ theirs.keys()
    if missing:
        return math.inf, min(missing)
    worst, where = 0.0, ""
    for name, tensor in theirs.items():
        a, b = ours[name].detach().double(), tensor.detach().double()
        if a.shape != b.shape or not torch.equal(a.isfinite(), b.isfinite()):
            return math.inf, name
        a, b = a[b.isfinite()], b[b.isfinite()]
        difference, size = float((a - b).norm()), float(b.norm())
        relative = difference / size if size else difference
        if relative >= worst:
            worst, where = relative, name
    return worst, where


def same_bits(ours: Mapping[str, Tensor], theirs: Mapping[str, Tensor]) -> bool:
    """Return whether all tensors are equal, treating NaNs as equal."""
    return ours.keys() == theirs.keys() and all(
        torch.equal(mine, theirs[name]) or _equal_with_nan(mine, theirs[name])
        for name, mine in ours.items()
    )


def _equal_with_nan(ours: Tensor, theirs: Tensor) -> bool:
    is_alike = ours.shape == theirs.shape and ours.dtype == theirs.dtype
    return is_alike and torch.allclose(ours, theirs, rtol=0, atol=0, equal_nan=True)
