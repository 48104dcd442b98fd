"""Verify stacked engines against eager training, and pick the fastest that passes.

Tuning takes up to 2 seconds, or 2 % of the search if that is longer. Only a clear gain replaces the
eager engine, because timings vary by about 10 % and stacks lose efficiency as trials end. The
choice is stored with the study and verified again if the machine or the versions change.

To pass, parameters and buffers must match within 1e-5 after a few steps. More would be meaningless,
because training amplifies rounding errors. A trial's weights and outputs must also be bit-identical
in different rows, and only stack sizes that preserve this are used.
"""

from __future__ import annotations

import contextlib
import math
import platform
import textwrap
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.func import functional_call

from shoal import __version__
from shoal.study.engines.contract import Engine, SavedTrial
from shoal.study.engines.eager import EagerEngine, estimate_state_bytes, get_resident_bytes
from shoal.study.engines.parameter_stack import NotStackable, initial_tensors
from shoal.study.engines.registry import EngineConfig, EngineName, build_engine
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


MIN_BUDGET_SECONDS = 2.0
BUDGET_FRACTION = 0.02
MIN_SPEEDUP = 1.15
"""Speedup over the eager engine that a stacked engine must reach."""

RETIME_FACTOR = 1.3
"""Stacks within this factor of the fastest are timed again."""

_ROUNDS = 3
_ROUND_SECONDS = 0.02
_CALL_STEPS = 8
_POOL = EngineConfig(engine="pool")
_ENGINES: tuple[EngineName, ...] = ("layers", "vmap")


@dataclass(frozen=True, kw_only=True)
class EngineChoice:
    """The result of autotuning.

    Attributes:
        speedup: Speed relative to the eager engine, with all slots filled.
        step_seconds: Time per trial step of each timed engine.
        refusals: Why other engines were rejected.
        seconds: Tuning time (CPU time when training on the CPU).
        made_with: See :func:`describe_platform`.
    """

    candidate: EngineConfig
    speedup: float
    step_seconds: Mapping[str, float]
    refusals: Mapping[str, str] = field(default_factory=dict[str, str])
    seconds: float
    made_with: str = ""

    def as_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> EngineChoice:
        given = {entry.name: values[entry.name] for entry in fields(cls) if entry.name in values}
        given["candidate"] = EngineConfig(**values["candidate"])
        return cls(**given)

    def __str__(self) -> str:
        return f"{self.candidate}, {self.speedup:.1f} times the plain loop's speed"


def autotune(task: Task, *, search_steps: float = 0.0, trials: int = 64) -> EngineChoice:
    """Time the stacked engines and return the fastest that passes verification, or else ``pool``.

    ``search_steps`` is the expected number of trial steps in a search and sets the time budget.
    ``trials`` is how many trials a search runs at once and limits the stack size.
    """
    refusal = None
    if not task.is_stackable:
        refusal = "its workload or curve needs the eager loop"
    elif trials * estimate_state_bytes(task.initial(0), task.kind) > get_resident_bytes(
        task.device
    ):
        refusal = "it would keep too many paused trials in memory"
    if refusal:
        return EngineChoice(
            candidate=_POOL,
            speedup=1.0,
            step_seconds={},
            refusals=dict.fromkeys(_ENGINES, refusal),
            seconds=0.0,
            made_with=describe_platform(task.device),
        )
    # The budget starts after the first eager step, which pays for torch's lazy initialization.
    tuner = _Autotuner(task, trials=trials)
    tuner.limit += max(MIN_BUDGET_SECONDS, BUDGET_FRACTION * search_steps * tuner.plain.seconds)
    winner = tuner.plain
    for engine in _ENGINES:
        entries = tuner.time_stacks(engine)
        winner = tuner.pick_verified(entries)
        if entries and engine not in tuner.refusals:
            break  # vmap runs the same kernels as layers with more overhead
    return tuner.choice(winner)


def revalidate(task: Task, choice: EngineChoice) -> EngineChoice | None:
    """Verify a stored choice on this machine. Return the updated choice, or None if it fails."""
    result = verify_engine(task, choice.candidate) if choice.candidate != _POOL else _POOL
    if not isinstance(result, EngineConfig):
        return None
    return replace(choice, candidate=result, made_with=describe_platform(task.device))


def describe_platform(device: torch.device) -> str:
    """Describe the versions and processor, which determine an engine's exact results."""
    if device.type == "cuda":
        processor = torch.cuda.get_device_name(device)
    else:
        processor = f"{read_processor_name()} {torch.backends.cpu.get_cpu_capability()}"
    return f"shoal {__version__}, torch {torch.__version__}, {processor}"


@cache
def read_processor_name() -> str:
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()


class _Autotuner:
    """Times and verifies engines within a time limit."""

    def __init__(self, task: Task, *, trials: int) -> None:
        self._task, self._trials = task, trials
        self._probes = ProbeTrials(task)
        self.plain = _TimedEngine(task, _POOL, self._probes)
        self._began = self.limit = self._now()
        self._timed = [self.plain]
        self.refusals: dict[str, str] = {}

    def _now(self) -> float:
        return _clock(self._task.device)

    def time_stacks(self, engine: EngineName) -> list[_TimedEngine]:
        """Time growing stacks while they get faster. Try small ones if no large one fits the limit."""
        result: list[_TimedEngine] = []
        for slots in _list_stack_sizes(self._task, self._trials):
            candidate = EngineConfig(engine=engine, slots=slots)
            if result and slots < result[-1].candidate.slots:
                break
            guess = result[-1].seconds if result else self.plain.seconds
            if not self._has_time_to_verify(candidate, guess, _estimate_timing(candidate, guess)):
                self.refusals[str(candidate)] = (
                    f"not tried: at {guess:.2g} s per step it would exceed the time limit"
                )
                continue
            try:
                result.append(_TimedEngine(self._task, candidate, self._probes))
            except torch.OutOfMemoryError:  # a smaller stack may still fit
                self.refusals[str(candidate)] = "it does not fit into the device's memory"
                continue
            except Exception as error:  # user models can raise anything under a stacked engine
                self.refusals[engine] = summarize_error(error)
                return []
            if len(result) > 1 and result[-2].seconds < 0.95 * result[-1].seconds:
                break
        self._timed += result
        self._time([self.plain, *result])
        return result

    def _time(self, entries: Sequence[_TimedEngine]) -> None:
        """Time each entry once, and repeat for those close to the fastest."""
        for number in range(_ROUNDS):
            best = min(entry.seconds for entry in entries)
            for entry in entries:
                near = MIN_SPEEDUP**2 if entry is self.plain else RETIME_FACTOR
                is_open = number == 0 or entry.seconds < near * best
                if is_open and (number == 0 or self._now() < self.limit):
                    entry.round()

    def pick_verified(self, entries: Sequence[_TimedEngine]) -> _TimedEngine:
        """Return the fastest stack if it is a clear gain and passes verification, else the eager
        engine.
        """
        for entry in sorted(entries, key=lambda entry: entry.seconds):
            if self.plain.seconds < MIN_SPEEDUP * entry.seconds:
                break
            if not self._has_time_to_verify(entry.candidate, entry.seconds):
                self.refusals[str(entry.candidate)] = (
                    f"not checked: at {entry.seconds:.2g} s per step it would exceed the time limit"
                )
                continue
            verdict = verify_engine(self._task, entry.candidate, self._probes)
            if isinstance(verdict, EngineConfig):
                entry.candidate = verdict
                return entry
            # Other stack sizes would fail for the same reason.
            self.refusals[entry.candidate.engine] = verdict.reason
            break
        return self.plain

    def _has_time_to_verify(
        self, candidate: EngineConfig, seconds: float, after: float = 0.0
    ) -> bool:
        """Estimate whether a verification ends in time if it starts ``after`` this many seconds.

        ``seconds`` is a trial step's. Smaller stacks are assumed to be 1.5 times slower per trial.
        """
        plain = self.plain.seconds
        needed = trial_steps(candidate) * min(plain, 1.5 * seconds) + COMPARED * STEPS * plain
        return self._now() + after + needed <= self.limit

    def choice(self, winner: _TimedEngine) -> EngineChoice:
        return EngineChoice(
            candidate=winner.candidate,
            speedup=self.plain.seconds / winner.seconds,
            step_seconds={entry.name: entry.seconds for entry in self._timed},
            refusals=self.refusals,
            seconds=self._now() - self._began,
            made_with=describe_platform(self._task.device),
        )


def _list_stack_sizes(task: Task, trials: int) -> list[int]:
    """List the stack sizes to try, in order."""
    sizes = (8, 16, 32, 4, 2) if task.device.type == "cpu" else (64, 256, 8)
    return [slots for slots in sizes if slots <= max(trials, sizes[0])]


def _estimate_timing(candidate: EngineConfig, seconds: float) -> float:
    """Estimate how long timing takes at ``seconds`` per trial step."""
    one = candidate.slots * seconds
    return 2 * one + max(one, _ROUND_SECONDS / 4) + _ROUNDS * max(one, _ROUND_SECONDS)


class _TimedEngine:
    """Times a full engine in short rounds and keeps the fastest."""

    def __init__(self, task: Task, candidate: EngineConfig, probes: ProbeTrials) -> None:
        self.candidate = candidate
        self.name = str(candidate)
        self._device = task.device
        self._engine: Engine = build_engine(task, candidate)
        self._trials = probes.trials(candidate.slots)
        probes.admit(self._engine, self._trials)
        self._step = 0
        self.seconds = float("inf")
        # Warm up. On a GPU the second step captures the graph.
        self._advance(1 if task.device.type == "cpu" else 2)
        taken = self._time(1, steps=1)
        if taken < _ROUND_SECONDS / 4:
            taken = self._time(1, steps=_CALL_STEPS)
        self._calls = max(1, int(_ROUND_SECONDS / max(_CALL_STEPS * taken, 1e-6)))

    def round(self) -> None:
        self._time(self._calls, steps=_CALL_STEPS if self._calls > 1 else 1)

    def _time(self, calls: int, *, steps: int) -> float:
        """Return the seconds per step of the whole stack."""
        began = _clock(self._device)
        for _ in range(calls):
            self._advance(steps)
        taken = (_clock(self._device) - began) / (calls * steps)
        self.seconds = min(self.seconds, taken / len(self._trials))
        return taken

    def _advance(self, steps: int) -> None:
        self._step += steps
        self._engine.advance({trial.id: self._step for trial in self._trials})


def _clock(device: torch.device) -> float:
    """Use process time on the CPU, which other processes do not inflate, and wall time elsewhere."""
    if device.type == "cpu":
        return time.process_time()
    torch.accelerator.synchronize(device)
    return time.perf_counter()
