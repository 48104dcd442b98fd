"""The objects and hooks of a Hugging Face trainer's script, whose state travels under ``--adapt``."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial, wraps
from typing import Any

from shoal.frameworks.attributes import patching
from shoal.integrations.shared.run import TrainerRun
from shoal.integrations.shared.script_state.attributes import is_from_framework, name_objects

_STEP_EVENTS = ("on_optimizer_step", "on_step_end", "on_log")
_RARE_EVENTS = ("on_evaluate", "on_save", "on_epoch_end", "on_epoch_begin")


class TrainerScript:
    """Implements :class:`~shoal.integrations.shared.script_state.ranks.Script`."""

    # A subclass's batches gather their values; see metric_gathers.py.
    hosts_ranks = False

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def list_objects(self) -> dict[str, object]:
        trainer = self._trainer
        callbacks = trainer.callback_handler.callbacks
        own = [callback for callback in callbacks if not is_from_framework(type(callback))]
        return name_objects([trainer, trainer.model, *own])

    def note_place(self, *, is_rare: bool) -> Callable[[], AbstractContextManager[object]]:
        control = self._trainer.control
        return partial(self._showing, control, copy.copy(control))

    @contextmanager
    def _showing(self, control: Any, earlier: Any) -> Iterator[None]:
        """What a repeated hook asks for could not reach the other workers."""
        with patching(control, **vars(earlier)), patching(self._trainer, control=control):
            yield

    def report_totals(self) -> None:
        """``Trainer`` takes its means from all workers in every step."""

    @contextmanager
    def watching_hooks(self, run: TrainerRun) -> Iterator[None]:
        """Mark the calls of the script's hooks, and those that write to a tracker."""
        callbacks = name_objects(self._trainer.callback_handler.callbacks)
        with ExitStack() as stack:
            for name, callback in callbacks.items():
                hooks = {
                    event: _watch(run, f"{name}.{event}", hook, is_rare=event in _RARE_EVENTS)
                    for event in (*_STEP_EVENTS, *_RARE_EVENTS)
                    if _has_effect(hook := getattr(callback, event, _skip_event))
                }
                stack.enter_context(patching(callback, **hooks))
            yield


def _skip_event() -> None:
    """A callback need not inherit from ``TrainerCallback``."""


def _has_effect(hook: Any) -> bool:
    is_tracker = str(getattr(hook, "__module__", "")).startswith("transformers.integrations")
    return is_tracker or not is_from_framework(hook)


def _watch(run: TrainerRun, name: str, hook: Callable[..., Any], *, is_rare: bool) -> Any:
    @wraps(hook)
    def call(*args: Any, **kwargs: Any) -> Any:
        return run.attributes.run_hook(name, partial(hook, *args, **kwargs), is_rare=is_rare)

    return call
