"""Keep shoal's calls of ``state_dict`` and ``load_state_dict`` from changing the training.

A script saves after some updates, and loads before its loop. shoal also saves before the first update, and
loads in the middle of the loop. Two libraries do not expect that:

- torch's ``get_optimizer_state_dict`` gives a new optimizer its state through a step with zero gradients.
  Adam counts that step, which changes its bias correction in all later ones.
- torchdata's ``StatefulDataLoader`` loads a state into its *next* iterator. The one that the script holds
  would go on from the old position, and the loader would no longer report its progress.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

import torch
from torch import optim
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from shoal._support import private_names, torch_internals
from shoal._support.patches import Patch
from shoal._support.trees import list_tensors
from shoal.errors import UsageError

_log = logging.getLogger(__name__)

INITIAL_STATE = Patch(
    "Hooks around the step of every optimizer",
    active="While shoal saves the optimizer or a registered part",
    purpose="`get_optimizer_state_dict` takes a step with zero gradients, which Adam would count.",
)
LOADER_ITERATOR = Patch(
    "`StatefulDataLoader.__setattr__`, and the iterator that such a loader drops",
    active="While shoal loads a registered part. The iterator stays changed",
    purpose="The iterator that the script holds continues at the loaded position.",
)

_LOADER_PACKAGE = "torchdata.stateful_dataloader"
# torch's other optimizers start from a state of zeros, or have their state from the start.
_START_FROM_OTHER_VALUES = (optim.ASGD, optim.NAdam, optim.Rprop)
_is_alone = ContextVar("is_alone", default=False)


@contextmanager
def refusing_collectives() -> Iterator[None]:
    """Enclose a call of the script's code that the peers may not make. A collective in it raises."""
    token = _is_alone.set(True)
    try:
        yield
    finally:
        _is_alone.reset(token)


def check_collective() -> None:
    if _is_alone.get():
        raise UsageError("shoal called this state_dict() on one worker, so it cannot communicate.")


class _ThreadPatch:
    """Keeps a patch installed while any thread is in :meth:`apply`."""

    def __init__(self, patch: Patch, install: Callable[[], None]) -> None:
        self._patch = patch
        self._install = install
        self._threads: list[int] = []
        self._lock = threading.Lock()

    @property
    def is_for_this_thread(self) -> bool:
        return threading.get_ident() in self._threads

    @contextmanager
    def apply(self) -> Iterator[None]:
        with self._lock:
            if not self._threads:
                self._install()
            self._threads.append(threading.get_ident())
        try:
            yield
        finally:
            with self._lock:
                self._threads.remove(threading.get_ident())
                if not self._threads:
                    self._patch.undo()


def _hook_first_steps() -> None:
    stateless: set[int] = set()

    def before_step(optimizer: optim.Optimizer, *_: object) -> None:
        is_saving = _initial_state.is_for_this_thread
        if is_saving and not optimizer.state and torch_internals.is_creating_optimizer_state():
            stateless.add(id(optimizer))

    def after_step(optimizer: optim.Optimizer, *_: object) -> None:
        if id(optimizer) in stateless:
            stateless.remove(id(optimizer))
            _reset_state(optimizer)

    INITIAL_STATE.track(register_optimizer_step_pre_hook(before_step).remove)
    INITIAL_STATE.track(register_optimizer_step_post_hook(after_step).remove)


def _reset_state(optimizer: optim.Optimizer) -> None:
    if not optimizer.state:
        return
    if _starts_from_zeros(optimizer):
        for tensor in list_tensors(list(optimizer.state.values())):
            tensor.detach().zero_()
    else:
        _log.warning(
            "Saving the run's state calls get_optimizer_state_dict(), which made %s take an extra step "
            "with zero gradients. Give shoal that optimizer itself, in shoal.init or fleet.register.",
            type(optimizer).__name__,
        )


def _starts_from_zeros(optimizer: optim.Optimizer) -> bool:
    is_from_torch = type(optimizer).__module__.startswith("torch.optim")
    is_dampened = any(group.get("dampening") for group in optimizer.param_groups)
    return is_from_torch and not (is_dampened or isinstance(optimizer, _START_FROM_OTHER_VALUES))


def _redirect_dropped_iterators() -> None:
    kind = sys.modules[_LOADER_PACKAGE].StatefulDataLoader
    set_attribute = kind.__setattr__

    def draw(loader: Any) -> Any:
        with torch.random.fork_rng(devices=[]):  # A new iterator draws a seed.
            iterator = torch_internals.take_current_iterator(loader)
        return next(iterator)

    def redirect_and_set(loader: Any, name: str, value: object) -> None:
        if _loader_iterator.is_for_this_thread:
            private_names.STATEFUL_LOADER.check()
            is_dropped = name == torch_internals.LOADER_ITERATOR and value is None
            if is_dropped and (dropped := vars(loader).get(name)) is not None:
                torch_internals.redirect_iterator(dropped, lambda: draw(loader))
        set_attribute(loader, name, value)

    # A patch of load_state_dict would miss the bound method in register(load=loader.load_state_dict).
    LOADER_ITERATOR.set(kind, "__setattr__", redirect_and_set)


_initial_state = _ThreadPatch(INITIAL_STATE, _hook_first_steps)
_loader_iterator = _ThreadPatch(LOADER_ITERATOR, _redirect_dropped_iterators)


def saving() -> AbstractContextManager[None]:
    """Enclose shoal's call of a script's ``state_dict``."""
    is_imported = torch_internals.STATE_DICT_MODULE in sys.modules
    return _initial_state.apply() if is_imported else nullcontext()


def loading() -> AbstractContextManager[None]:
    """Enclose shoal's call of a script's ``load_state_dict``."""
    is_imported = hasattr(sys.modules.get(_LOADER_PACKAGE), "StatefulDataLoader")
    return _loader_iterator.apply() if is_imported else nullcontext()
