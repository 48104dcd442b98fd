"""Take the baselines of a run, and list what training has changed since.

Each training loop adds a baseline of the variables that are bound when it starts. Another one is taken
whenever an epoch's batches begin. It has the variables that are set for that epoch, such as the count of
batches since the last update. Variables that the loop body binds first are in neither, because a new process
binds them again.
"""

from __future__ import annotations

import enum
import functools
import gc
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import PurePath
from types import ModuleType
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader

from shoal._support.dtensors import is_sharded
from shoal.data.loaders import LoaderSettings
from shoal.fleet.script.stack import Scope, ScriptStack
from shoal.fleet.session import WorkerSession
from shoal.fleet.variables.coverage import Coverage, is_loader_iterator
from shoal.fleet.variables.objects import (
    MISSING,
    Kind,
    is_scalar,
    layout_of,
    list_bases,
    name_class,
    select_items,
)
from shoal.fleet.variables.search import Baseline, Change, Record, Root

EPOCH_PREFIX = "epoch "
LOOP_PREFIX = "loop "
_CLOCKS = (time.time, time.monotonic, time.perf_counter)
_SETUP_SECONDS = 3600.0
_NESTED_CONTAINERS = 5
_CACHED_FUNCTION = type(functools.cache(len))
_HOLDER_DEPTH = 4


class ChangeTracker:
    """Holds the baselines, and leaves out the changes that are covered or declared not to be state.

    Attributes:
        epoch_baseline: that of the latest batches.
        epoch: their epoch.
        ignored: the names that the script has passed to ``ignore_state``.
    """

    def __init__(self, session: WorkerSession, stack: ScriptStack) -> None:
        self._session = session
        self._stack = stack
        self._loop_baselines: list[Baseline] = []
        self.epoch_baseline: Baseline | None = None
        self.epoch: int | None = None
        self.ignored: set[str] = set()
        self._data: list[Any] = []
        self._coverage = Coverage(session, ())
        # By function or module: the variables that loops have recorded or bound, and those of each epoch.
        self._known: dict[object, set[str]] = {}
        self._epoch_variables: dict[object, set[str]] = {}
        self._start_times = [clock() for clock in _CLOCKS]

    @property
    def baselines(self) -> list[Baseline]:
        return [*self._loop_baselines, *filter(None, [self.epoch_baseline])]

    def begin_loop(self) -> Baseline:
        """Record the variables that are bound now, and are new since the last loop."""
        for stack in (self._stack, self._session.executor.rates.script):
            stack.thread = threading.get_ident()
        self.epoch_baseline = None
        self.epoch = None
        self._epoch_variables = {}
        number = len(self._loop_baselines)
        roots: list[Root] = []
        for root in self._name_running(f"{LOOP_PREFIX}{number} " if number else ""):
            known = self._known.setdefault(_identify(root.value), set())
            if root.value.function and number and not self._is_recorded(root.value):
                known.clear()  # another call of the function
            new = self._stack.read(root.value).keys() - known
            known |= new
            roots.append(Root(root.value, root.name, root.key, new))
        if not number:
            roots += self._list_other_roots(roots)
        self._loop_baselines.append(self._take(roots))
        return self._loop_baselines[-1]

    def end_loop(self) -> None:
        for scope in self._stack.list_scopes():
            self._known.setdefault(_identify(scope), set()).update(self._stack.read(scope))

    def begin_batches(self, data: LoaderSettings) -> Baseline:
        """Record the variables that the script has set for this epoch."""
        inner_sampler = getattr(data.sampler, "sampler", None)
        stream = data.dataset if data.is_stream else None
        self._data = [
            each
            for each in (stream, data.sampler, data.generator, inner_sampler)
            if each is not None
        ]
        current = self._session.epochs.current
        self.epoch = self._session.progress.epoch if current is None else current
        roots: list[Root] = []
        for root in self._name_running(f"{EPOCH_PREFIX}{self.epoch} "):
            identity = _identify(root.value)
            if identity not in self._epoch_variables:
                known = self._known.get(identity, ()) if self._is_recorded(root.value) else ()
                self._epoch_variables[identity] = self._stack.read(root.value).keys() - known
            if variables := self._epoch_variables[identity]:
                roots.append(Root(root.value, root.name, root.key, variables))
        self.epoch_baseline = None  # Its objects can be freed before the new one is taken.
        self.epoch_baseline = self._take(roots)
        return self.epoch_baseline

    def are_new_in_loop(self, values: Sequence[object]) -> bool:
        """Whether the script had none of these objects when its loop began, and has not cached them since.

        A cache is a location that was unset or None, a cached function, or an object that is not searched.
        """
        baselines = self._loop_baselines
        if not baselines or not all(baseline.is_complete for baseline in baselines):
            return False
        if any(baselines[-1].find(value) for value in values):
            return False
        cached: list[Any] = []
        for baseline in baselines:
            for record in baseline.records:
                holder = record.get()
                is_unread = record.kind in (Kind.OPAQUE, Kind.ITERATOR) and record.scope is None
                if is_unread or type(holder) is _CACHED_FUNCTION:
                    cached += _list_referents(holder)
                else:
                    changes = baseline.compare_record(record, reads_content=False)
                    cached += [c.value for c in changes if c.first is None or c.first is MISSING]
        return set(map(id, values)).isdisjoint(map(id, self._stack.reach(cached, _HOLDER_DEPTH)))

    def take_baseline(self) -> Baseline:
        """Return a separate baseline of the present values of all recorded variables."""
        roots = [
            Root(root.value, root.name, root.key, self._list_recorded(root.value))
            for root in self._name_running("")
        ]
        self._coverage = Coverage(self._session, self._data)
        return Baseline(self._stack, [*roots, *self._list_other_roots(roots)], self.is_covered)

    def _list_recorded(self, scope: Scope) -> set[str]:
        roots = (root for baseline in self.baselines for root in baseline.roots.values())
        same = (root for root in roots if root.scope and _identify(root.scope) == _identify(scope))
        return {name for root in same for _, name in root.fields}

    def _take(self, roots: list[Root]) -> Baseline:
        self._coverage = Coverage(self._session, self._data)
        outer = self._loop_baselines[-1] if self._loop_baselines else None
        return Baseline(self._stack, roots, self.is_covered, outer)

    def _is_recorded(self, scope: Scope) -> bool:
        roots = (root for baseline in self._loop_baselines for root in baseline.roots.values())
        return scope.function is None or any(root.scope == scope for root in roots)

    def _name_running(self, prefix: str) -> list[Root]:
        """Return a root for each running function, innermost first, and for each of their modules."""
        roots: dict[str, Root] = {}
        for scope in self._stack.list_scopes():
            function = scope.function.co_qualname if scope.function else ""
            key = f"{prefix}{scope.namespace.get('__name__')}:{function}"
            while key in roots:
                key += "'"
            roots[key] = Root(scope, "", key)
        return list(roots.values())

    def _list_other_roots(self, running: list[Root]) -> list[Root]:
        """Return the model, and the script's modules that have no running function."""
        seen = {id(root.value.namespace) for root in running}
        roots = [Root(self._session.executor.model, "model", "model")]
        for name, namespace in sorted(self._stack.list_modules().items()):
            if id(namespace) not in seen:
                seen.add(id(namespace))
                roots.append(Root(Scope(namespace["__file__"], namespace), f"{name}.", f"{name}:"))
        return roots

    # Comparing

    def compare(self, baselines: Iterable[Baseline] | None = None) -> list[tuple[Baseline, Change]]:
        """Return the changes that the rest of the run's state does not hold, with their baselines."""
        self._coverage = Coverage(self._session, self._data)
        return [
            (baseline, change)
            for baseline in (self.baselines if baselines is None else baselines)
            for change in self._coverage.remove_saved(baseline.compare(self.is_covered))
            if self.is_relevant(change)
        ]

    def is_covered(self, value: Any) -> bool:
        return type(value) is not Scope and self._coverage.holds(value)

    def wraps_state(self, change: Change) -> bool:
        """Whether a location was assigned a container whose tensors are all the run's own, not copies."""
        if change.field is None or layout_of(change.value).container is None:
            return False
        tensors = list(_list_tensors(change.value))
        return bool(tensors) and all(map(self.is_covered, tensors))

    def is_in_registered(self, record: Record) -> bool:
        """Whether a record belongs to a registered object whose ``state_dict`` may omit it."""
        return self._coverage.find_saver(record) is not None

    def is_in_rank_part(self, record: Record) -> bool:
        return self._coverage.is_in_rank_part(record)

    def is_relevant(self, change: Change) -> bool:
        if change.field is not None and _is_stateless(change.value):
            return False
        if change.record.scope is None and self._coverage.covers(change):
            return False
        if is_loader_iterator(change.value) and self.is_covered(change.value):
            return False
        if self._is_epoch_target(change) or _is_gathered_parameter(change):
            return False
        return not self.is_ignored(change)

    def is_ignored(self, change: Change) -> bool:
        if not self.ignored:
            return False
        name = change.name
        return any(
            name == each or name.startswith((f"{each}.", f"{each}[")) for each in self.ignored
        )

    def _is_epoch_target(self, change: Change) -> bool:
        """Whether a variable held an object at first, and the loop over the epochs has reused its name."""
        is_reused = change.record.scope is not None and type(change.first) is Record
        epochs = self.epoch, self._session.epochs.current
        return is_reused and type(change.value) is int and change.value in epochs

    def is_epoch_number(self, change: Change) -> bool:
        """Whether a location that was unset or 0 holds the number of the latest batches' epoch.

        A count of the epochs is one ahead of that number when the next epoch begins.
        """
        first = change.first
        has_no_count = first is MISSING or first is None or (type(first) is int and first == 0)
        return has_no_count and type(change.value) is int and change.value == self.epoch

    def is_timer(self, change: Change) -> bool:
        """Whether a location has held a reading of one clock both at first and now."""
        first, value = change.first, change.value
        if type(value) is not float or type(first) is not float:
            return False
        return any(
            max(1.0, start - _SETUP_SECONDS) <= first <= value and start <= value <= clock()
            for clock, start in zip(_CLOCKS, self._start_times, strict=True)
        )


def _list_referents(holder: object) -> list[Any]:
    """Return what an object holds, unless it is a module or one of shoal's, which has the loader too."""
    kind = type(holder)
    is_closed = issubclass(kind, ModuleType) or name_class(kind)[0].startswith("shoal.")
    return [] if is_closed else gc.get_referents(holder)


def _list_tensors(value: Any, depth: int = _NESTED_CONTAINERS) -> Iterator[Any]:
    layout = layout_of(value)
    if layout.kind is Kind.TENSOR:
        yield value
    elif layout.container is not None and depth:
        for _, item in select_items(value):
            yield from _list_tensors(item, depth - 1)


def _identify(scope: Scope) -> object:
    return scope.function or id(scope.namespace)


def _is_gathered_parameter(change: Change) -> bool:
    """FSDP leaves these in a root module after a forward pass. The sharded one is still compared."""
    if change.field is None or change.field[0] != "_parameters" or type(change.first) is not Record:
        return False
    return is_sharded(change.first.get()) and not is_sharded(change.value)


def _is_stateless(value: Any) -> bool:
    """Whether a newly assigned value is a file, a progress bar, a loader or the like."""
    if value is MISSING or is_scalar(value):
        return False
    if layout_of(value).kind is Kind.OPAQUE:
        return not issubclass(type(value), enum.Enum | PurePath | Tensor)
    return any(base is DataLoader for base in list_bases(type(value)))
