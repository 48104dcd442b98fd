"""Pick the fastest engine that passes verification for a task.

Tuning takes up to 2 seconds, or 2 % of the search if that is longer. Only a clear gain replaces the
eager engine, because timings vary by about 10 % and stacks lose efficiency as trials end. The
choice is stored with the study and verified again if the machine or the versions change.
"""

from __future__ import annotations

import contextlib
import platform
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any

import torch

from shoal import __version__
from shoal.engines.build import Candidate, EngineName, build_engine
from shoal.engines.contract import Engine
from shoal.engines.equality import COMPARED, STEPS, Trying, accepted, reason_of, trial_steps
from shoal.engines.task import Task

LEAST_SECONDS = 2.0
SHARE = 0.02
CLEAR_GAIN = 1.15
"""Speedup over the eager engine that a stacked engine must reach."""

CLOSE = 1.3
"""Stacks within this factor of the fastest are timed again."""

_ROUNDS = 3
_ROUND_SECONDS = 0.02
_CALL_STEPS = 8
_POOL = Candidate(engine="pool")
_ENGINES: tuple[EngineName, ...] = ("layers", "vmap")


@dataclass(frozen=True, kw_only=True)
class Choice:
    """The result of autotuning.

    Attributes:
        speedup: Speed relative to the eager engine, with all slots filled.
        step_seconds: Time per trial step of each timed engine.
        refusals: Why other engines were rejected.
        seconds: Tuning time (CPU time when training on the CPU).
        made_with: See :func:`computing_with`.
    """

    candidate: Candidate
    speedup: float
    step_seconds: Mapping[str, float]
    refusals: Mapping[str, str] = field(default_factory=dict[str, str])
    seconds: float
    made_with: str = ""

    def as_json(self) -> dict[str, Any]:
        return {
            "candidate": {**asdict(self.candidate), "sizes": list(self.candidate.sizes)},
            "speedup": self.speedup,
            "step_seconds": dict(self.step_seconds),
            "refusals": dict(self.refusals),
            "seconds": self.seconds,
            "made_with": self.made_with,
        }

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> Choice:
        return cls(
            candidate=Candidate(**values["candidate"]),
            speedup=values["speedup"],
            step_seconds=values["step_seconds"],
            refusals=values["refusals"],
            seconds=values["seconds"],
            made_with=values.get("made_with", ""),
        )

    def __str__(self) -> str:
        return f"{self.candidate}, {self.speedup:.1f} times the plain loop's speed"


def contest(task: Task, *, search_steps: float = 0.0, trials: int = 64) -> Choice:
    """Time the stacked engines and return the fastest that passes verification, or else ``pool``.

    ``search_steps`` is the expected number of trial steps in a search and sets the time budget.
    ``trials`` is how many trials a search runs at once and limits the stack size.
    """
    # The budget starts after the first eager step, which pays for torch's lazy initialization.
    entrants = _Entrants(task, trials=trials)
    entrants.limit += max(LEAST_SECONDS, SHARE * search_steps * entrants.plain.seconds)
    winner = entrants.plain
    for engine in _ENGINES:
        entries = entrants.timed_stacks(engine)
        winner = entrants.accepted_of(entries)
        if entries and engine not in entrants.refusals:
            break  # vmap runs the same kernels as layers with more overhead
    return entrants.choice(winner)


def kept(task: Task, choice: Choice) -> Choice | None:
    """Verify a stored choice on this machine. Return the updated choice, or None if it fails."""
    found = accepted(task, choice.candidate) if choice.candidate != _POOL else _POOL
    if not isinstance(found, Candidate):
        return None
    return replace(choice, candidate=found, made_with=computing_with(task.device))


def computing_with(device: torch.device) -> str:
    """Describe the versions and processor, which determine an engine's exact results."""
    if device.type == "cuda":
        processor = torch.cuda.get_device_name(device)
    else:
        processor = f"{_processor()} {torch.backends.cpu.get_cpu_capability()}"
    return f"shoal {__version__}, torch {torch.__version__}, {processor}"


@cache
def _processor() -> str:
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()


class _Entrants:
    """Times and verifies engines within a time limit."""

    def __init__(self, task: Task, *, trials: int) -> None:
        self._task, self._trials = task, trials
        self._trying = Trying(task)
        self.plain = _Timed(task, _POOL, self._trying)
        self._began = self.limit = self._now()
        self._timed = [self.plain]
        self.refusals: dict[str, str] = {}

    def _now(self) -> float:
        return _clock(self._task.device)

    def timed_stacks(self, engine: EngineName) -> list[_Timed]:
        """Time growing stacks while they get faster. Try small ones if no large one fits the limit."""
        found: list[_Timed] = []
        for slots in _ladder(self._task, self._trials):
            candidate = Candidate(engine=engine, slots=slots)
            if found and slots < found[-1].candidate.slots:
                break
            guess = found[-1].seconds if found else self.plain.seconds
            if (
                self._now() + _timing(candidate, guess) + self._checking(candidate, guess)
                > self.limit
            ):
                self.refusals[str(candidate)] = (
                    f"not tried: at {guess:.2g} s per step it would exceed the time limit"
                )
                continue
            try:
                found.append(_Timed(self._task, candidate, self._trying))
            except torch.OutOfMemoryError:  # a smaller stack may still fit
                self.refusals[str(candidate)] = "it does not fit into the device's memory"
                continue
            except Exception as error:  # user models can raise anything under a stacked engine
                self.refusals[engine] = reason_of(error)
                return []
            if len(found) > 1 and found[-2].seconds < 0.95 * found[-1].seconds:
                break
        self._timed += found
        self._time([self.plain, *found])
        return found

    def _time(self, entries: Sequence[_Timed]) -> None:
        """Time each entry once, and repeat for those close to the fastest."""
        for number in range(_ROUNDS):
            best = min(entry.seconds for entry in entries)
            for entry in entries:
                near = CLEAR_GAIN**2 if entry is self.plain else CLOSE
                is_open = number == 0 or entry.seconds < near * best
                if is_open and (number == 0 or self._now() < self.limit):
                    entry.round()

    def accepted_of(self, entries: Sequence[_Timed]) -> _Timed:
        """Return the fastest stack if it is a clear gain and passes verification, else the eager
        engine.
        """
        for entry in sorted(entries, key=lambda entry: entry.seconds):
            if self.plain.seconds < CLEAR_GAIN * entry.seconds:
                break
            if self._now() + self._checking(entry.candidate, entry.seconds) > self.limit:
                self.refusals[str(entry.candidate)] = (
                    f"not checked: at {entry.seconds:.2g} s per step it would exceed the time limit"
                )
                continue
            verdict = accepted(self._task, entry.candidate, self._trying)
            if isinstance(verdict, Candidate):
                entry.candidate = verdict
                return entry
            # Other stack sizes would fail for the same reason.
            self.refusals[entry.candidate.engine] = verdict.reason
            break
        return self.plain

    def _checking(self, candidate: Candidate, seconds: float) -> float:
        """Estimate verification time, assuming smaller stacks are 1.5 times slower per trial."""
        plain = self.plain.seconds
        return trial_steps(candidate) * min(plain, 1.5 * seconds) + COMPARED * STEPS * plain

    def choice(self, winner: _Timed) -> Choice:
        return Choice(
            candidate=winner.candidate,
            speedup=self.plain.seconds / winner.seconds,
            step_seconds={entry.name: entry.seconds for entry in self._timed},
            refusals=self.refusals,
            seconds=self._now() - self._began,
            made_with=computing_with(self._task.device),
        )


def _ladder(task: Task, trials: int) -> list[int]:
    """List the stack sizes to try, in order."""
    sizes = (8, 16, 32, 4, 2) if task.device.type == "cpu" else (64, 256, 8)
    return [slots for slots in sizes if slots <= max(trials, sizes[0])]


def _timing(candidate: Candidate, seconds: float) -> float:
    """Estimate how long timing takes at ``seconds`` per trial step."""
    one = candidate.slots * seconds
    return 2 * one + max(one, _ROUND_SECONDS / 4) + _ROUNDS * max(one, _ROUND_SECONDS)


class _Timed:
    """Times a full engine in short rounds and keeps the fastest."""

    def __init__(self, task: Task, candidate: Candidate, trying: Trying) -> None:
        self.candidate = candidate
        self.name = str(candidate)
        self._device = task.device
        self._engine: Engine = build_engine(task, candidate)
        self._trials = trying.trials(candidate.slots)
        trying.admit(self._engine, self._trials)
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
