"""Carry, or report, the variables through which one batch of an epoch affects the later ones.

Such a variable is set again for every epoch, like the count of batches since the last update. It matters
only to a worker that starts inside an epoch. That worker receives the run's state before it has run the
code that sets the variable, so the value waits until the batches begin.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
from torch import Tensor

from shoal._support.torch_internals import tree_leaves
from shoal.fleet.script.stack import Scope, list_attributes
from shoal.fleet.session import WorkerSession
from shoal.fleet.state.plain_values import ValueState

_log = logging.getLogger(__name__)


class LoopVariables:
    """The variables of the current epoch's loop over the batches.

    Attributes:
        unequal: the keys of those that differ between workers, which are not carried.
    """

    def __init__(self, session: WorkerSession, *, carries: bool) -> None:
        self._session = session
        self._stack = session.executor.rates.script
        self._carries = carries
        self._scopes: dict[str, Scope] = {}  # by key, which is the name without dots
        self._epoch: int | None = None
        self._waiting: Mapping[str, Any] | None = None
        self.unequal: set[str] = set()

    def begin_batches(self, variables: Iterable[tuple[Scope, str]]) -> None:
        """Note the variables, and give them the run's values if it is inside this epoch."""
        progress = self._session.progress
        current = self._session.epochs.current
        is_first = self._epoch is None
        self._epoch = progress.epoch if current is None else current
        self._scopes = {name.replace(".", "/"): scope for scope, name in variables}
        waiting = self._waiting
        self._waiting = None
        loaded = waiting["values"] if waiting and waiting["epoch"] == self._epoch else {}
        self.assign(loaded)
        lost = [key.replace("/", ".") for key in self._scopes if key not in loaded]
        if lost and is_first and (progress.offset or progress.epoch > self._epoch):
            _log.warning(
                "This worker continues inside epoch %d without what the earlier batches added to %s. %s",
                self._epoch,
                ", ".join(lost),
                "Only values that are equal on all workers are carried, so reduce them in every batch."
                if self._carries
                else "To carry that, pass carry_variables=True to shoal.init or the adapter.",
            )

    def read(self) -> Iterator[tuple[str, Any, Any]]:
        """Yield each carried variable's key, the object that holds it or None, and its value."""
        for key, scope in self._scopes.items() if self._carries else ():
            holder, _, name = key.rpartition("/")
            values = self._stack.read(scope)
            owner = values.get(holder)
            values = list_attributes(owner) if holder else values
            if name in values and key not in self.unequal:
                yield key, owner, values[name]

    def assign(self, values: Mapping[str, Any]) -> None:
        for key, owner, own in self.read():
            if key in values:
                # Without originals, nothing is written into a tensor that may belong to a batch.
                value = ValueState().load(own, values[key], self._session.device)
                if owner is None:
                    self._stack.assign(self._scopes[key], key, value)
                else:
                    setattr(owner, key.rpartition("/")[2], value)

    def state_dict(self) -> dict[str, Any]:
        values = {key: {"value": value} for key, _, value in self.read() if is_plain(value)}
        own = {"epoch": self._epoch, "values": values}
        return {**(self._waiting or own), "unequal": sorted(self.unequal)}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self.unequal = set(state_dict["unequal"])
        self._waiting = None if state_dict["epoch"] == self._epoch else state_dict
        if self._waiting is None:
            self.assign(state_dict["values"])


def is_plain(value: Any) -> bool:
    """Whether it is a number, a tensor or None, or a built-in container of those."""
    return all(isinstance(v, int | float | Tensor | np.generic | None) for v in tree_leaves(value))
