"""Warn during a run about the modules, optimizers and tensors that training changes, and nothing carries.

They are compared at steps 1, 2, 4, ..., after epochs and at the end, so the cost falls as the run goes on.
Every worker compares its own, since only one rank may change a tensor. ``shoal check`` searches all of the
script's objects instead, with :mod:`shoal.check.variables.deep_search`.
"""

from __future__ import annotations

import copy
import logging
import threading
from collections.abc import Iterable
from typing import Literal

from shoal.data.loaders import LoaderSettings, list_random_state
from shoal.errors import UsageError
from shoal.fleet.session import WorkerSession
from shoal.fleet.variables.new_objects import EarlierObjects
from shoal.fleet.variables.objects import INDEX, is_named
from shoal.fleet.variables.tensors import TensorWatch, Unregistered

_log = logging.getLogger(__name__)

UnregisteredState = Literal["warn", "error", "ignore"]
_EVERY_STEPS = 1024
# The first epochs are always followed by a comparison. Later ones are if this many steps have passed.
_FIRST_EPOCHS = 4
_MIN_STEPS_BETWEEN = 256


class ScriptVariables:
    """One worker's watch over the script's variables."""

    def __init__(self, session: WorkerSession, *, unregistered: UnregisteredState) -> None:
        self._session = session
        self._unregistered = unregistered
        self._stack = copy.copy(session.executor.rates.script)
        self._stack.skips_installed = True
        self._tensors = TensorWatch(session, self._stack)
        self._earlier: EarlierObjects | None = None
        self._ignored: set[str] = set()
        self._reported: set[str] = set()
        self._has_begun = False
        self._batch_index = -1
        self._steps = 0
        self._epochs = 0
        self._compared_step = 0

    def ignore(self, names: Iterable[str]) -> None:
        self._ignored.update(names)

    def note_earlier_objects(self) -> None:
        """Call this before a body runs for which :meth:`is_new_in_loop` is needed."""
        if self._earlier is None:
            self._earlier = EarlierObjects(self._stack, self._session.executor.model)

    def is_new_in_loop(self, loader: object, data: LoaderSettings) -> bool:
        """Whether the script has created a loader, with its samplers and generators, inside its loop."""
        values = [loader, *list_random_state(data)]
        return self._earlier is not None and self._earlier.are_new(values)

    # The course of training

    def begin_loop(self) -> None:
        self._has_begun = True
        for stack in (self._stack, self._session.executor.rates.script):
            stack.thread = threading.get_ident()
        self._find_schedulers()
        self._record_loop()

    def begin_epoch(self) -> None:
        epoch = self._epochs
        self._epochs += 1
        is_due = epoch <= _FIRST_EPOCHS or epoch & (epoch - 1) == 0
        if epoch and (is_due or self._steps >= self._compared_step + _MIN_STEPS_BETWEEN):
            self._compare()

    def before_step(self, data: LoaderSettings, *, begins_batches: bool) -> None:
        """Call this when the script asks for a step."""
        if not self._has_begun:
            self.begin_loop()
        is_due = self._steps & (self._steps - 1) == 0 or self._steps % _EVERY_STEPS == 0
        if begins_batches:
            self._find_schedulers()
        elif is_due:
            self._compare(is_mid_epoch=True)

    def _find_schedulers(self) -> None:
        """A scheduler's state leaves out what it had when it was found, so that must precede its steps."""
        self._session.executor.rates.list_objects()

    def after_step_begins(self, *, has_step: bool) -> None:
        """Call this when the script has got its step, or the end of the batches."""
        self._steps += has_step
        if has_step:
            self._earlier = None  # It keeps the objects of the set-up alive.

    def note_batch(self, index: int) -> None:
        """Call this with the number that ``enumerate`` gives the batch."""
        self._batch_index = index

    def end_loop(self) -> None:
        self._compare()
        self._tensors.end_loop()

    # The search

    def _record_loop(self) -> None:
        if self._unregistered != "ignore":
            self._tensors.begin_loop()

    def _compare(self, *, is_mid_epoch: bool = False) -> None:
        self._compared_step = self._steps
        if self._unregistered != "ignore":
            self._report(is_mid_epoch=is_mid_epoch)

    def _report(self, *, is_mid_epoch: bool) -> None:
        settled = self._ignored | self._reported
        found = self._tensors.list_changed(lambda name: is_named(name, settled))
        # Names that differ only by an index, as in a model's layers, share one message.
        groups: dict[str, list[Unregistered]] = {}
        for each in found:
            groups.setdefault(INDEX.sub("[]", each.name), []).append(each)
        messages = list(map(_write_warning, groups.values()))
        if messages and self._unregistered == "error":
            raise UsageError("\n".join(messages))
        self._reported.update(each.name for each in found)
        for message in messages:
            _log.warning("%s", message)


def _write_warning(group: list[Unregistered]) -> str:
    first, *others = group
    advice = "Carry it with fleet.register(name, save=..., load=...)."
    if first.can_register:
        line = f'fleet.register("{first.name.removeprefix("self.")}", {first.name})'
        repeat = ", and the same for the others" if others else ""
        advice = f"Before the loop, add `{line}`{repeat}."
    subject = f"{first.name} (and {len(others)} like it)" if others else first.name
    ignored = INDEX.split(first.name)[0] if others else first.name
    return (
        f"Training changes {subject}, which a joining or resumed worker would not get. {advice} "
        f"If it is not state, add `fleet.ignore_state({ignored!r})`."
    )
