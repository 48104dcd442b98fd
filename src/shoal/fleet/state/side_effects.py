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
from typing import Any

import torch
from torch import optim

from shoal._support import torch_internals
from shoal._support.patches import Patch, Undo
from shoal._support.trees import list_tensors

_log = logging.getLogger(__name__)

INITIAL_STATE = Patch(
    "The function with which `get_optimizer_state_dict` creates an optimizer's first state",
    active="While shoal saves the optimizer or a registered part",
    purpose="It takes a step with zero gradients, which Adam would count.",
)
LOADER_ITERATOR = Patch(
    "`StatefulDataLoader.__setattr__`, and the iterator that such a loader drops",
    active="While shoal loads a registered part. The iterator stays changed",
    purpose="The iterator that the script holds continues at the loaded position.",
)

# torch's other optimizers start from a state of zeros, or have their state from the start.
_START_FROM_OTHER_VALUES = (optim.ASGD, optim.NAdam, optim.Rprop)


class _ThreadPatch:
    """Replaces a function for the threads that are in :meth:`apply`.

    Args:
        replacement: gets the original function, and then its arguments.
    """

    def __init__(self, patch: Patch, name: str, replacement: Callable[..., Any]) -> None:
        self._patch = patch
        self._name = name
        self._replacement = replacement
        self._threads: list[int] = []
        self._undo: Undo = lambda: None
        self._lock = threading.Lock()

    @contextmanager
    def apply(self, owner: object) -> Iterator[None]:
        with self._lock:
            if not self._threads:
                wrapper = self._wrap(getattr(owner, self._name))
                self._undo = self._patch.set(owner, self._name, wrapper)
            self._threads.append(threading.get_ident())
        try:
            yield
        finally:
            with self._lock:
                self._threads.remove(threading.get_ident())
                if not self._threads:
                    self._undo()

    def _wrap(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            if threading.get_ident() in self._threads:
                return self._replacement(original, *args, **kwargs)
            return original(*args, **kwargs)

        return call


def _create_zero_state(create: Callable[..., None], optimizer: optim.Optimizer) -> None:
    was_empty = not optimizer.state
    create(optimizer)
    if not (was_empty and optimizer.state):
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


def _redirect_dropped_iterator(
    set_attribute: Callable[..., None], loader: Any, name: str, value: object
) -> None:
    def draw() -> Any:
        with torch.random.fork_rng(devices=[]):  # A new iterator draws a seed.
            iterator = torch_internals.take_current_iterator(loader)
        return next(iterator)

    is_dropped = name == torch_internals.LOADER_ITERATOR and value is None
    if is_dropped and (dropped := vars(loader).get(name)) is not None:
        torch_internals.redirect_iterator(dropped, draw)
    set_attribute(loader, name, value)


_initial_state = _ThreadPatch(
    INITIAL_STATE, torch_internals.INIT_OPTIMIZER_STATE, _create_zero_state
)
# A patch of load_state_dict would miss the bound method in register(load=loader.load_state_dict).
_loader_iterator = _ThreadPatch(LOADER_ITERATOR, "__setattr__", _redirect_dropped_iterator)


def saving() -> AbstractContextManager[None]:
    """Enclose shoal's call of a script's ``state_dict``."""
    module = sys.modules.get(torch_internals.STATE_DICT_MODULE)
    if not hasattr(module, torch_internals.INIT_OPTIMIZER_STATE):
        return nullcontext()
    return _initial_state.apply(module)


def loading() -> AbstractContextManager[None]:
    """Enclose shoal's call of a script's ``load_state_dict``."""
    loader = getattr(sys.modules.get("torchdata.stateful_dataloader"), "StatefulDataLoader", None)
    return nullcontext() if loader is None else _loader_iterator.apply(loader)
