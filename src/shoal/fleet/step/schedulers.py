"""Find and step the script's learning-rate schedulers, and make their state serializable."""

from __future__ import annotations

import copy
import functools
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
from torch import Tensor
from torch.optim import Optimizer

from shoal._support.tensors import states_equal
from shoal._support.torch_internals import SCHEDULER_MARK, inner_schedulers_of
from shoal.errors import UsageError
from shoal.fleet.script.stack import ScriptStack
from shoal.fleet.step.plan import StepPlan

logger = logging.getLogger(__name__)

# How many attributes or items away from one of the script's variables a search enters a library's object.
_SEARCH_DEPTH = 4


def is_scheduler(obj: object) -> bool:
    """Recognize the schedulers of torch, transformers, timm and Accelerate, which share no base class."""
    methods = ("state_dict", "load_state_dict")
    return _looks_like_scheduler(type(obj)) and all(hasattr(type(obj), name) for name in methods)


@functools.lru_cache(maxsize=1024)
def _looks_like_scheduler(kind: type) -> bool:
    return any("Scheduler" in base.__name__ for base in kind.__mro__) and hasattr(kind, "step")


def unwrap_scheduler(scheduler: Any) -> Any:
    """Return the scheduler inside Accelerate's wrapper."""
    return scheduler.scheduler if type(scheduler).__name__ == "AcceleratedScheduler" else scheduler


def _select_outermost(objects: Iterable[Any], optimizers: Sequence[object]) -> list[Any]:
    """Return those of ``objects`` that are outermost schedulers of ``optimizers``."""
    found = {
        id(each): each
        for each in objects
        if _looks_like_scheduler(type(each)) and getattr(each, "optimizer", None) in optimizers
    }
    nested = {id(inner) for outer in found.values() for inner in inner_schedulers_of(outer)}
    return [scheduler for key, scheduler in found.items() if key not in nested]


class SchedulerFinder:
    """Knows an optimizer's schedulers. It calls ``on_found`` for each one that a search meets.

    Attributes:
        handles: The optimizers and wrappers that the script holds.
        named: The schedulers that the script has registered, or passed to ``shoal.init``.
        has_searched: Clear it to make the next search a first one.
    """

    def __init__(self, script: ScriptStack, on_found: Callable[[], None]) -> None:
        self._script = script
        self._on_found = on_found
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
        for scheduler in _select_outermost([*objects, *self.list_all()], self.handles):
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
                "The optimizer has had a scheduler that is in none of the script's variables, so joiners "
                "and resumes cannot restore its state. If it is still in use, add "
                '`fleet.register("scheduler", scheduler)` before the loop.'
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

    def advance(self, samples: int, plan: StepPlan | None = None) -> None:
        """Catch up after a step. A plan at the reference batch counts once, whatever its actual size."""
        if self.counts_steps:
            self._step(samples - self._counted_samples)
        elif plan is not None and plan.global_batch == self._batch:
            self._step(plan.stop - plan.start)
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


class SchedulerState:
    """A scheduler's state as plain data. Functions and other objects stay as the script built them."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler if hasattr(scheduler, "state_dict") else _Numbers(scheduler)

    def carried_objects(self) -> list[Any]:
        return [self._scheduler]

    def state_dict(self) -> dict[str, Any]:
        return _to_plain(self._scheduler.state_dict())

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that differs. Megatron's schedulers add the loaded steps to their own."""
        own = self._scheduler.state_dict()
        if not states_equal(_to_plain(own), state_dict):
            self._scheduler.load_state_dict(_from_plain(state_dict, own))


class _Numbers:
    """The state of a scheduler that has no ``state_dict``."""

    def __init__(self, scheduler: object) -> None:
        self._attributes: dict[str, Any] = getattr(scheduler, "__dict__", {})

    def state_dict(self) -> dict[str, Any]:
        return {key: v for key, v in self._attributes.items() if isinstance(v, int | float)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._attributes.update(state_dict)


def _is_data(value: object) -> bool:
    if isinstance(value, Mapping):
        return all(isinstance(key, str | int) for key in value)
    return isinstance(value, Tensor | np.generic | int | float | str | list | tuple | None)


def _to_plain(value: Any) -> Any:
    if not _is_data(value):
        return None
    if isinstance(value, Mapping):
        return {key: _to_plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(map(_to_plain, value))
    return value.detach().clone() if isinstance(value, Tensor) else value


def _from_plain(saved: Any, own: Any) -> Any:
    if not _is_data(own):
        return own
    if isinstance(saved, dict) and isinstance(own, dict):
        merged = copy.copy(own)  # keeps the type, such as MultiStepLR's Counter
        merged.clear()
        for key, item in saved.items():
            merged[key] = _from_plain(item, own.get(key))
        return merged
    if isinstance(saved, list | tuple) and isinstance(own, list | tuple) and len(saved) == len(own):
        return type(saved)(map(_from_plain, saved, own))
    if isinstance(saved, Tensor) and isinstance(own, Tensor):
        return saved.to(own.device, copy=True)
    return copy.deepcopy(saved)
