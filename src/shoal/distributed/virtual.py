"""Virtual workers in one process, emulated by gradient accumulation.

The process runs every rank in turn, so its gradients add up to the all-reduced gradient. Scripted
joins, leaves and kills behave as in a real fleet: a kill aborts the step, and the survivors draw
its samples again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, cast

from torch import Tensor

from shoal.distributed.base import (
    DONE,
    Change,
    CompletedWork,
    Membership,
    StateHolder,
    UnsupervisedWorld,
)
from shoal.distributed.control import event_script
from shoal.errors import ExchangeFailed, ResumableStop, UsageError

KINDS = ("join", "leave", "kill")


@dataclass(frozen=True, kw_only=True)
class VirtualEvent:
    """A scripted membership change. Set exactly one of ``at_step`` and ``at_samples``.

    Args:
        kind: ``join`` and ``leave`` apply before the first step at or past the trigger. ``kill``
            aborts that step.
        workers: Number of workers affected, at least 1.
        at_step: Trigger in committed steps, at least 0.
        at_samples: Trigger in committed samples, at least 0.
    """

    kind: str
    workers: int = 1
    at_step: int | None = None
    at_samples: int | None = None

    def __post_init__(self) -> None:
        if self.kind not in KINDS:
            raise UsageError(f"Unknown event kind {self.kind!r}. Choose from {', '.join(KINDS)}.")
        if self.workers < 1:
            raise UsageError(f"An event needs at least one worker, got workers={self.workers}.")
        marks = [m for m in (self.at_step, self.at_samples) if m is not None]
        if len(marks) != 1 or marks[0] < 0:
            raise UsageError(
                "An event needs exactly one non-negative at_step or at_samples, got "
                f"at_step={self.at_step} and at_samples={self.at_samples}."
            )

    def due(self, step: int, samples: int) -> bool:
        """Return whether the trigger has been reached."""
        if self.at_step is not None:
            return step >= self.at_step
        return samples >= (self.at_samples or 0)


class VirtualStateHolder(StateHolder, Protocol):
    """A state holder that also reports training progress."""

    def mark(self) -> tuple[int, int]:
        """Return the numbers of committed steps and samples."""
        ...


class VirtualWorld(UnsupervisedWorld):
    """A ``World`` of virtual workers with scripted membership changes.

    Args:
        workers: Initial number of workers.
        events: Applied in trigger order, with ties in the order given.

    Raises:
        UsageError: ``workers`` is less than 1.
    """

    def __init__(self, workers: int, events: Sequence[VirtualEvent] = ()) -> None:
        if workers < 1:
            raise UsageError(f"A virtual world needs at least one worker, got workers={workers}.")
        super().__init__()
        self._names = [f"v{i}" for i in range(workers)]
        self._next_id = workers
        self._events = list(events)
        self._dying: tuple[str, ...] = ()
        self._formed = 0

    @classmethod
    def from_script(cls, path: str | Path, workers: int = 1) -> VirtualWorld:
        """Create a world from the TOML file of ``shoal run --script``.

        Leaves and kills always remove the newest worker, because the choice affects only rounding.
        Coordinator kills do not change the weights and are ignored.

        Raises:
            UsageError: The file is invalid or contains a ``hang``, or ``workers`` is less than 1.
        """
        events = []
        for number, event in enumerate(event_script.load(path), start=1):
            if event.action == "hang":
                raise UsageError(
                    f"{path}: event {number} is a hang, but virtual workers share one process. To "
                    "get the same result, write kill instead."
                )
            if event.action != "kill_coordinator":
                marks = {"at_step": event.at_step, "at_samples": event.at_samples}
                events.append(VirtualEvent(kind=event.action, workers=event.count, **marks))
        return cls(workers, events)

    def start_step(self, *, shrink_only: bool = False) -> Membership:
        """Apply the events that are due. Raise ``ResumableStop`` if no worker remains."""
        self._bootstrap_once()
        step, samples = cast("VirtualStateHolder", self._holder).mark()
        due = (event for event in self._events if event.due(step, samples))
        for event in sorted(due, key=lambda e: (e.at_step or 0, e.at_samples or 0)):
            if shrink_only or self._dying:
                break
            self._events.remove(event)
            self._apply(event)
        if not self._names:
            raise ResumableStop("The script removed the last virtual worker.")
        return Membership(
            names=tuple(self._names),
            ranks=tuple(range(len(self._names))),
            token=f"virtual-{self._formed}",
        )

    def all_reduce(self, tensor: Tensor) -> CompletedWork:
        """Leave ``tensor`` as it is, because it has already accumulated every rank."""
        if self._dying:
            return CompletedWork(
                ExchangeFailed("A virtual worker was killed during this exchange.")
            )
        return DONE

    def finish_step(self, flags: Tensor | None) -> None:
        if self._dying:
            dead, self._dying = self._dying, ()
            self._change("kill", dead, [n for n in self._names if n not in dead])
        self.left = self._is_leaving

    def event(self, row: Mapping[str, object]) -> None:
        """Release the workers that the advised batch policy does not need, as the supervisor does."""
        if row.get("kind") == "advice" and isinstance(most := row["max_workers"], int):
            self.resize(min(most, len(self._names)))

    def resize(self, workers: int) -> None:
        """Let workers join or leave before the next step."""
        if change := workers - len(self._names):
            kind = "join" if change > 0 else "leave"
            self._apply(VirtualEvent(kind=kind, workers=abs(change), at_step=0))

    def _apply(self, event: VirtualEvent) -> None:
        if event.kind == "join":
            new = tuple(f"v{self._next_id + i}" for i in range(event.workers))
            self._next_id += event.workers
            self._change("join", new, [*self._names, *new])
            return
        going = tuple(self._names[-event.workers :])
        if event.kind == "kill" and len(going) < len(self._names):
            self._dying = going
        else:
            self._change(event.kind, going, self._names[: -len(going)])

    def _change(self, kind: str, who: tuple[str, ...], names: list[str]) -> None:
        self._changes.append(Change(kind, len(self._names), len(names), who))
        self._names = names
        self._formed += 1
