"""Find and step the script's learning-rate schedulers."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any
from weakref import WeakValueDictionary

from torch.optim import Optimizer

from shoal._support.classes import is_instance
from shoal._support.torch_internals import SCHEDULER_MARK, inner_schedulers_of
from shoal.errors import UsageError
from shoal.fleet.optim.scheduler_roles import SchedulerRole, find_role, has_scheduler_members
from shoal.fleet.script.stack import ScriptStack
from shoal.fleet.state.scheduler_state import SchedulerNumbers, SchedulerState, note_first_state

logger = logging.getLogger(__name__)

# How many attributes or items away from one of the script's variables a search enters a library's object.
_SEARCH_DEPTH = 4


def unwrap_scheduler(scheduler: Any) -> Any:
    """Return the scheduler inside Accelerate's wrapper."""
    is_wrapper = is_instance(scheduler, "accelerate.scheduler", "AcceleratedScheduler")
    return scheduler.scheduler if is_wrapper else scheduler


class SchedulerFinder:
    """Knows an optimizer's schedulers. It calls ``on_found`` for each one that a search meets.

    Attributes:
        handles: The optimizers and wrappers that the script holds.
        named: The schedulers that the script has registered, or passed to ``shoal.init``.
        ordinary: The registered objects that only have a scheduler's members. A search skips them.
        has_searched: Clear it to make the next search a first one.
    """

    def __init__(
        self, script: ScriptStack, on_found: Callable[[], None], writes_rates: Callable[[], bool]
    ) -> None:
        self._script = script
        self._on_found = on_found
        self._writes_rates = writes_rates
        self.ordinary: dict[str, Any] = {}
        self.handles: Sequence[Optimizer] = ()
        self.model: object = None
        self.named: dict[str, Any] = {}
        self.has_searched = False
        self._found: WeakValueDictionary[str, Any] = WeakValueDictionary()
        self._has_seen_scheduler = False
        self._ambiguous: set[str] = set()

    def list_all(self) -> list[Any]:
        """Return the schedulers that are registered or have been found."""
        return [*self.named.values(), *self._found.values()]

    def by_name(self) -> dict[str, Any]:
        return {**self._found, **self.named}

    def state_of(self, scheduler: Any) -> SchedulerState | SchedulerNumbers:
        is_certain = self._find_role(scheduler) is SchedulerRole.SCHEDULER
        return SchedulerState(scheduler) if is_certain else SchedulerNumbers(scheduler)

    def _find_role(self, obj: Any) -> SchedulerRole:
        if any(obj is each for each in self.named.values()):
            return SchedulerRole.SCHEDULER
        if any(obj is each for each in self.ordinary.values()):
            return SchedulerRole.NONE
        return find_role(obj)

    def _select_outermost(self, objects: Iterable[Any]) -> list[Any]:
        """Return those of ``objects`` that are outermost schedulers of the optimizers."""
        roles = [
            (each, self._find_role(each))
            for each in objects
            if has_scheduler_members(each) and each.optimizer in self.handles
        ]
        found = {id(each): each for each, role in roles if role is SchedulerRole.SCHEDULER}
        for scheduler in found.values():
            note_first_state(scheduler)
        if self._writes_rates():
            scheduled = [each.optimizer for each in found.values()]
            for each, role in roles:
                if role is SchedulerRole.POSSIBLE and each.optimizer not in scheduled:
                    found[id(each)] = each
        nested = {id(inner) for outer in found.values() for inner in inner_schedulers_of(outer)}
        return [scheduler for key, scheduler in found.items() if key not in nested]

    def search(self, *, is_thorough: bool = False) -> None:
        """Look for unregistered schedulers in the script's variables.

        The first search and a thorough one also look inside the variables' objects and the model.
        The first follows containers, modules and the script's own objects to any depth.
        """
        depth = _SEARCH_DEPTH if is_thorough or not self.has_searched else 0
        roots = [*self._script.list_values(), self.model]
        objects = self._script.reach(roots, depth, follows_own=not self.has_searched)
        # One that is out of sight stays, unless another has taken its place.
        visible = {*map(id, objects)}
        candidates: dict[str, list[Any]] = {}
        for scheduler in self._select_outermost([*objects, *self.list_all()]):
            self._on_found()
            if scheduler not in self.named.values():
                index = self.handles.index(scheduler.optimizer)
                name = f"{type(scheduler).__name__} of optimizer {index}"
                if id(scheduler) in visible or name not in candidates:
                    candidates.setdefault(name, []).append(scheduler)
        self._found.clear()
        for name, (scheduler, *others) in candidates.items():
            if others and name not in self._ambiguous:
                self._ambiguous.add(name)
                logger.warning(
                    "There is more than one %s, so joiners and resumes cannot restore their state. "
                    "Call fleet.register(name, scheduler) for each.",
                    name,
                )
            elif not others and (depth or name not in self._ambiguous):
                self._found[name] = scheduler
        self.has_searched = True
        self._has_seen_scheduler |= bool(candidates or self.named)
        # torch's schedulers leave this mark on their optimizer.
        is_marked = any(hasattr(handle.step, SCHEDULER_MARK) for handle in self.handles)
        if depth and is_marked and not self._has_seen_scheduler:
            self._has_seen_scheduler = True
            logger.warning(
                "The optimizer has had a scheduler that is in none of the script's variables, so "
                "joiners and resumes cannot restore its state. If it is still in use, add "
                '`fleet.register("scheduler", scheduler)` before the loop.',
            )


class SchedulerClock:
    """Steps schedulers as often as a run at the reference batch would have.

    A ``reference_batch`` of 0 stands for the run's first global batch.

    Attributes:
        counts_steps: The run's length is given in steps, so every step counts once.
    """

    counts_steps = False

    def __init__(self, schedulers: Sequence[Any], reference_batch: int) -> None:
        self._schedulers, self._batch = schedulers, reference_batch
        self._counted_samples = self._epoch = 0
        self._positions = self._read_positions()

    def count_per_step(self, scheduler: Any, global_batch: int) -> float | None:
        """Return how often one optimizer step advances ``scheduler``, or None if the script steps it."""
        if scheduler not in self._schedulers:
            return None
        return 1 if self.counts_steps else global_batch / (self._batch or global_batch)

    def seek(self, samples: int, epoch: int, global_batch: int = 0) -> None:
        """Catch up with the run between steps. An epoch's last partial batch counts as a step."""
        self._batch = self._batch or global_batch
        if not samples:  # the script may have loaded a scheduler state of its own
            self._positions = self._read_positions()
        if self.counts_steps:
            self._counted_samples = samples
        self._catch_up(samples)
        if self._batch and epoch != self._epoch and samples > self._counted_samples:
            self._step(samples - self._counted_samples)
        self._epoch = epoch

    def advance(self, samples: int, step_samples: int = 0, global_batch: int | None = None) -> None:
        """Catch up after a step. One at the reference batch counts once, whatever its actual size."""
        if self.counts_steps:
            self._step(samples - self._counted_samples)
        elif global_batch is not None and global_batch == self._batch:
            self._step(step_samples)
        self._catch_up(samples)

    def skip(self, samples: int) -> None:
        """Count samples that the run has passed without training, and leave the schedulers as they are."""
        self._counted_samples += samples

    def _catch_up(self, samples: int) -> None:
        while 0 < self._batch <= samples - self._counted_samples:
            self._step(self._batch)

    def state_dict(self) -> dict[str, int]:
        return {"batch": self._batch, "samples": self._counted_samples, "epoch": self._epoch}

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        """Load a state, after the schedulers have loaded theirs."""
        self._batch, self._counted_samples = state["batch"], state["samples"]
        self._epoch, self._positions = state["epoch"], self._read_positions()

    def _step(self, samples: int) -> None:
        if self._positions != self._read_positions():
            raise UsageError(
                "The script stepped a scheduler that shoal also steps. Remove either scheduler.step() "
                "or scheduler= in shoal.init."
            )
        for scheduler in self._schedulers:
            scheduler.step()
        self._counted_samples += samples
        self._positions = self._read_positions()

    def _read_positions(self) -> list[object]:
        return [getattr(scheduler, "last_epoch", None) for scheduler in self._schedulers]
