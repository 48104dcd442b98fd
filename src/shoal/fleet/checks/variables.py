"""Report, or carry, the script's variables that training changes and that nothing else carries.

The variables that are bound when the training loop starts are noted with a short summary of their
values. They are compared with it at steps and epochs 1, 2, 4, ..., so the cost falls as the run goes on.
Objects of the script's own classes count as one variable per attribute, and so do the model's modules.
"""

from __future__ import annotations

import dataclasses
import itertools
import logging
import sys
import threading
from argparse import Namespace
from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping
from functools import cached_property
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from shoal._support.tensors import is_dense
from shoal._support.torch_internals import (
    non_persistent_names,
    own_buffers,
    own_modules,
    own_parameters,
    tree_leaves,
    version_of,
)
from shoal._support.trees import checksum, list_tensors
from shoal.data.loaders import LoaderSettings
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.errors import UsageError
from shoal.fleet.script.stack import MODULE_INTERNALS, Scope, list_attributes
from shoal.fleet.script.variable_use import (
    Use,
    classify_attribute,
    classify_variable,
    is_read_in,
    list_loop_variables,
)
from shoal.fleet.session import WorkerSession
from shoal.fleet.state.attributes import (
    GENERATORS,
    GLOBAL_GENERATORS,
    list_unsaved_tensors,
    read_generator,
)
from shoal.fleet.state.plain_values import ValueState

_log = logging.getLogger(__name__)

REGISTERED_NAME = "script variables"
_EVERY_STEPS = 1024
_SCALARS = (type(None), bool, int, float, str, np.generic)
_CONTAINERS = (dict, list, tuple, set, deque)
_DATA = (DataLoader, Dataset, Sampler)
_MISSING: Any = object()
# How much of a value is summarized.
_ITEMS = 32
_ENTRIES = 1024
_DEPTH = 8
_WHOLE_ELEMENTS = 4096
_SAMPLED_ELEMENTS = 256

Summary = dict[tuple[Any, ...], Any]


@dataclasses.dataclass(eq=False)
class _Variable:
    """A variable, or an attribute that is reached from one.

    Attributes:
        home: where ``path`` starts: a scope, or one of the model's modules.
        name: as the script would write it.
        loop: as in :func:`classify_variable`.
        kind: the type of its value when the loop started.
        first_id: the id of that value.
        use: known once it has changed.
    """

    home: Scope | nn.Module
    path: tuple[str, ...]
    name: str
    loop: int | None
    kind: type
    first_id: int
    summary: Summary
    state: ValueState | None
    use: Use | None = None

    @cached_property
    def key(self) -> str:
        """Its name in a checkpoint, which is the same in every process."""
        function = self.home.function if isinstance(self.home, Scope) else None
        return (self.name if function is None else f"{function.co_name}:{self.name}").replace(
            ".", "/"
        )


class LoopVariables:
    """Carries, or reports, the variables through which one batch of an epoch affects the later ones.

    Such a variable is set again for every epoch, like the count of batches since the last update. It matters
    only to a worker that starts inside an epoch. That worker receives the run's state before it has run the
    code that sets the variable, so the value waits until the batches begin.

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


class ScriptVariables:
    """Watches the script's variables. With ``carries``, it is also a registered object.

    Attributes:
        carries_counter: whether the loop over the batches counts with an integer that is carried.
    """

    def __init__(self, session: WorkerSession, *, carries: bool) -> None:
        self._session = session
        self._stack = session.executor.rates.script
        self._carries = carries
        self._has_started = False
        self._variables: dict[str, _Variable] = {}
        self._in_loop = LoopVariables(session, carries=carries)
        self.carries_counter = False
        self._data: list[Any] = []
        self._reported: set[object] = set()
        self._unequal: set[str] = set()
        self._steps = itertools.count()
        self._epochs = itertools.count()
        # What a function's variables held last, for a checkpoint after it has returned.
        self._last_state: dict[str, Any] = {}

    def start(self, *, is_epoch_loop: bool) -> None:
        """Note the variables that are bound now.

        Args:
            is_epoch_loop: whether the script is at its outermost training loop.
        """
        is_first = not self._has_started
        self._stack.thread = threading.get_ident()
        kept = {v.key: v for v, _, _ in self._list_changed()}
        carried = self._find_carried()
        found: list[_Variable] = []
        for number, scope in enumerate(self._stack.list_scopes()):
            loop = (None if number else -1) if is_epoch_loop else 0
            for name, value in self._stack.read(scope).items():
                found += self._note(scope, (name,), value, loop, carried)
        for prefix, module in self._session.executor.model.named_modules(prefix="model"):
            for name, value in self._list_module_attributes(module).items():
                found += self._note(module, (name,), value, None, carried, prefix=f"{prefix}.")
        # Of two variables with one name, the inner one is kept.
        self._variables = {variable.key: variable for variable in reversed(found)} | kept
        self._has_started = True
        if is_first and self._carries:
            self._session.replica.register(REGISTERED_NAME, self, on_unequal=self._stop_carrying)

    def _list_module_attributes(self, module: nn.Module) -> dict[str, Any]:
        """Return those that neither ``state_dict`` nor ``ChangedAttributes`` is certain to hold."""
        classes = type(module).__mro__
        if any(kind.__module__.startswith("torchmetrics") for kind in classes):
            return {}  # Each worker has its own sums.
        own = {name: v for name, v in vars(module).items() if name not in MODULE_INTERNALS}
        if any(map(self._stack.defines, classes)):
            return own | {name: own_buffers(module)[name] for name in non_persistent_names(module)}
        numbers = {name: v for name, v in own.items() if isinstance(v, int | float)}
        return numbers if list_unsaved_tensors(module) else {}

    def _note(
        self,
        home: Scope | nn.Module,
        path: tuple[str, ...],
        value: Any,
        loop: int | None,
        carried: set[int],
        prefix: str = "",
    ) -> Iterator[_Variable]:
        kind = type(value)
        is_whole = id(value) in carried or _is_stateful(kind) or issubclass(kind, _CONTAINERS)
        if self._is_open(kind) and not is_whole:
            for name, part in list_attributes(value).items() if len(path) < 3 else ():
                yield from self._note(home, (*path, name), part, loop, carried, prefix)
        elif not issubclass(kind, type | FunctionType | ModuleType):
            # A carried value is noted too, because the script may assign another to its variable.
            name, summary = prefix + ".".join(path), self._summarize(value, carried)
            state = ValueState(value) if self._carries else None
            yield _Variable(home, path, name, loop, kind, id(value), summary, state)

    def _is_open(self, kind: type) -> bool:
        """Whether a class's attributes are watched. Progress bars, loggers and data sets are not."""
        is_own = issubclass(kind, Namespace | SimpleNamespace) or self._stack.defines(kind)
        return is_own and not issubclass(kind, (*_DATA, type))

    def _find_carried(self) -> set[int]:
        """Return the ids of the objects that the run's state covers, and their tensors' addresses."""
        executor = self._session.executor
        modules = list(executor.model.modules())
        objects = [*modules, *executor.model.parameters(), *executor.model.buffers()]
        unsaved = {id(t) for module in modules for t in list_unsaved_tensors(module)}
        objects = [each for each in objects if id(each) not in unsaved]
        known = {*map(id, objects)}
        roots = [*executor.rates.list_objects(), *self._session.replica.parts.list_objects()]
        # A state dict does not hold what a schedule's function refers to, such as the script's trainer.
        objects += self._stack.reach(roots, 5, known, enters_code=False)
        objects += self._stack.reach([*self._data, *GLOBAL_GENERATORS], 1, known)
        addresses = {_find_address(each) for each in objects if issubclass(type(each), Tensor)}
        return {*map(id, objects), *addresses} - {0, id(())}

    def _summarize(self, value: Any, carried: set[int]) -> Summary:
        """Return comparable entries for a bounded part of ``value``, without what is ``carried``."""
        summary: Summary = {}
        seen: set[int] = set()
        pending: deque[tuple[tuple[Any, ...], Any]] = deque([((), value)])
        while pending and len(summary) < _ENTRIES:
            path, value = pending.popleft()
            kind = type(value)
            parts: Iterable[tuple[Any, Any]] = ()
            if issubclass(kind, _SCALARS):
                summary[path] = value if value == value else "nan"
            elif id(value) in carried or id(value) in seen or issubclass(kind, _DATA):
                continue
            elif issubclass(kind, Tensor | np.ndarray):
                if isinstance(value, np.ndarray) or _find_address(value) not in carried:
                    summary[path] = _summarize_array(value)
            elif kind in GENERATORS:
                summary[path] = checksum(read_generator(value))
            elif issubclass(kind, _CONTAINERS):
                summary[path] = kind, len(value)
                parts = _list_items(value)
            elif issubclass(kind, nn.Module) or _is_stateful(kind) or self._is_open(kind):
                summary[path] = kind
                parts = self._list_state_attributes(value).items()
            elif not kind.__module__.startswith("shoal."):  # such as a library's holder of an EMA
                attributes = list_attributes(value).items()
                parts = [(k, v) for k, v in attributes if issubclass(type(v), nn.Module)]
            if parts and len(path) < _DEPTH:
                seen.add(id(value))
                pending.extend(((*path, key), part) for key, part in parts)
        return summary

    def _list_state_attributes(self, value: Any) -> dict[str, Any]:
        attributes = list_attributes(value)
        if isinstance(value, nn.Module):
            buffers = own_buffers(value).items()
            saved = {k: v for k, v in buffers if k not in non_persistent_names(value)}
            return {**own_parameters(value), **saved, **own_modules(value)}
        if isinstance(value, Optimizer):  # A wrapper keeps its state in the inner optimizer.
            names = ("state", "param_groups")
            return {k: v for k, v in attributes.items() if k in names or isinstance(v, Optimizer)}
        is_library_data = hasattr(type(value), "__iter__") and not self._is_open(type(value))
        return {} if is_library_data or type(value).__module__.startswith("shoal.") else attributes

    def _list_changed(self) -> Iterator[tuple[_Variable, Any, Any]]:
        """Yield each variable that differs from its summary, with the object that holds it and its value."""
        if not self._variables:
            return
        carried = self._find_carried()
        scopes: dict[Scope, dict[str, Any]] = {}
        for variable in list(self._variables.values()):
            if variable.use is Use.TEMPORARY:
                continue
            owner, value = self._read(variable.home, variable.path, scopes)
            if value is _MISSING or (len(variable.path) > 1 and id(owner) in carried):
                continue
            summary = self._summarize(value, carried)
            if any(variable.summary.get(path, _MISSING) != now for path, now in summary.items()):
                variable.use = variable.use or self._classify(variable, owner, value)
                if variable.use is not Use.TEMPORARY:
                    yield variable, owner, value

    def _read(
        self, home: Scope | nn.Module, path: Iterable[str], scopes: dict[Scope, dict[str, Any]]
    ) -> tuple[Any, Any]:
        first, *rest = path
        if isinstance(home, Scope):
            if home not in scopes:
                scopes[home] = self._stack.read(home)
            owner, value = None, scopes[home].get(first, _MISSING)
        else:
            owner, value = home, getattr(home, first, _MISSING)
        for name in rest:
            owner, value = value, list_attributes(value).get(name, _MISSING)
        return owner, value

    def _classify(self, variable: _Variable, owner: Any, value: Any) -> Use:
        home, path = variable.home, variable.path
        classes = [*filter(self._stack.defines, type(owner).__mro__)] or [type(owner)]
        if not isinstance(home, Scope):
            if isinstance(value, Tensor) and value.grad_fn is not None:
                return Use.TEMPORARY  # an activation
            # Library code and the top of an epoch also set attributes.
            default = Use.STATE if len(path) > 1 else Use.TEMPORARY
            return classify_attribute(classes, variable.path[-1], default=default)
        if owner is not None:
            # A library's base class, such as a trainer, has attributes that are not the script's.
            packages = {c.__module__.partition(".")[0] for c in {*type(owner).__mro__} - {*classes}}
            is_own = packages <= sys.stdlib_module_names
            default = Use.STATE if is_own else Use.TEMPORARY
            is_read = path[0] != "self" and is_read_in(home, variable.name)
            use = classify_attribute(classes, path[-1], default=default, is_read=is_read)
            if use is not Use.STATE or (path[0] == "self" and len(path) == 2):
                return use
        items = value.values() if isinstance(value, dict) else [value]
        is_list = all(isinstance(v, list | deque) and all(map(_is_number, v)) for v in items)
        names = [".".join(path[:end]) for end in range(len(path), 0, -1)]
        use = classify_variable(home, names, loop=variable.loop, is_list=is_list)
        if use is None:  # Without the source, a tensor that was assigned is most likely a batch.
            is_batch = isinstance(value, Tensor | tuple | list)
            return Use.TEMPORARY if is_batch and owner is None else Use.STATE
        # A model or a large tensor is not there for a message.
        is_large = any(tensor.numel() > 1 for tensor in list_tensors(value))
        return Use.STATE if use is Use.DISPLAY and (is_large or _is_stateful(type(value))) else use

    def list_state(self, also: Container[str] = ()) -> dict[str, Any]:
        """Return the values of the variables that have changed and hold state, and of those in ``also``."""
        scopes: dict[Scope, dict[str, Any]] = {}
        named = (v for v in self._variables.values() if v.name in also)
        values = {
            v.name: value
            for v in named
            if (value := self._read(v.home, v.path, scopes)[1]) is not _MISSING
        }
        kept = (Use.STATE, Use.RESTORED)
        return values | {v.name: value for v, _, value in self._list_changed() if v.use in kept}

    # Reporting

    def begin_step(self, data: LoaderSettings, *, begins_batches: bool) -> None:
        """Look at the variables if that is due. shoal itself keeps the place in the ``data``."""
        inner_sampler = getattr(data.sampler, "sampler", None)
        self._data = [data.dataset, data.sampler, data.generator, inner_sampler]
        if not self._has_started:
            self.start(is_epoch_loop=False)
        if begins_batches:
            self._in_loop.begin_batches(self._list_loop_variables())
        self._last_state = {}  # It would keep replaced tensors alive.
        step = next(self._steps)
        if step and (step & (step - 1) == 0 or step % _EVERY_STEPS == 0):
            self.report()

    def _list_loop_variables(self) -> Iterator[tuple[Scope, str]]:
        """Yield those that nothing else carries or reports."""
        found = [(s, name) for s in self._stack.list_scopes() for name in list_loop_variables(s)]
        carried = self._find_carried() if found else set()
        noted = {(v.home, v.name): v for v in self._variables.values()}
        for scope, name in found:
            owner, value = self._read(scope, name.split("."), {})
            self.carries_counter |= self._carries and type(value) is int
            if not is_plain(value) or not carried.isdisjoint({id(owner), id(value)} - {id(None)}):
                continue
            variable = noted.get((scope, name))
            use = variable and (variable.use or self._classify(variable, owner, value))
            if use in (None, Use.TEMPORARY, Use.DISPLAY):
                yield scope, name

    def begin_epoch(self) -> None:
        epoch = next(self._epochs)
        if epoch and epoch & (epoch - 1) == 0:
            self.report()

    def report(self) -> None:
        """Name each variable once, on the worker that writes the checkpoints."""
        if not self._session.is_writer:
            return
        new: list[str] = []
        for variable, value, is_carried in self._list_uncovered():
            # The attributes of an object are reported together, and so are those of all layers.
            home, path = variable.home, variable.path
            subject = (
                path[: 1 + (path[0] == "self")],
                home if isinstance(home, Scope) else type(home),
            )
            is_single = is_carried or variable.use is Use.TIMER_OR_CACHE
            marks: set[object] = {variable.key if is_single else subject}
            if not issubclass(type(value), _SCALARS):
                marks.add(id(value))
            if not marks.isdisjoint(self._reported) or variable.key in self._unequal:
                continue
            if is_carried:
                new.append(variable.name)
            elif self._carries and variable.use is Use.TIMER_OR_CACHE:
                _log.warning(
                    "carry_variables=True leaves out %s, which seems to be a timer or a cache. If training "
                    "depends on it, pass it to fleet.register().",
                    variable.name,
                )
            elif variable.use is Use.STATE:
                _log.warning("%s", self._describe_loss(variable, value))
            else:
                continue
            self._reported |= marks
        if new:
            _log.warning("carry_variables=True adds to the run's state: %s.", ", ".join(new))

    def _list_uncovered(self) -> Iterator[tuple[_Variable, Any, bool]]:
        """Yield the changed variables that nothing else carries, and whether this object can."""
        replica = self._session.replica
        for variable, owner, value in self._list_changed():
            if variable.use is Use.RESTORED:
                continue
            if isinstance(variable.home, nn.Module):
                is_declared = any(each is variable.home for each in replica.parts.list_objects())
                if is_declared or replica.attributes.carries(owner, variable.path[-1]):
                    continue
            is_carried = self._carries and variable.key not in self._unequal
            is_carried &= variable.use is not Use.TIMER_OR_CACHE
            yield variable, value, is_carried and _can_store(variable, value)

    def _describe_loss(self, variable: _Variable, value: Any) -> str:
        name, kind = variable.name, type(value)
        label = variable.path[-1]
        option = "pass carry_variables=True to shoal.init or the adapter"
        if not _can_store(variable, value):
            advice = (
                "Keep it in an object with state_dict() and load_state_dict(), and register that"
            )
        elif isinstance(variable.home, Scope) and issubclass(kind, _SCALARS) and label == name:
            advice = (
                f'Before the loop, add `{name} = fleet.register("{name}", {name})` and use '
                f"{name}.value, or {option}"
            )
        elif id(value) == variable.first_id and not issubclass(kind, (*_SCALARS, tuple)):
            advice = f'Before the loop, add `fleet.register("{label}", {name})`, or {option}'
        else:  # It has been assigned anew, which a registered object would not follow.
            advice = f"To carry it, {option}"
        return (
            f"Training changes the script's variable {name!r} ({kind.__name__}), but a joining or "
            f"resumed worker starts with its first value. {advice}."
        )

    # Carrying

    def _stop_carrying(self, entry: str) -> None:
        """Handle an entry of :meth:`state_dict` that differs between workers. All of them call this."""
        if entry.startswith("loop.values."):
            self._in_loop.unequal.add(entry.split(".")[2])
        key = entry.split(".")[1] if entry.startswith("values.") else ""
        variable = self._variables.get(key)
        if variable is not None and key not in self._unequal:
            self._unequal.add(key)
            if self._session.is_writer and variable.use is not Use.DISPLAY:
                _log.warning(
                    "The script's variable %r differs between workers, so it is not carried: a joining "
                    "or resumed worker starts with its first value. To carry it, update it in the same "
                    "way on every worker, for example from the result of fleet.all_reduce().",
                    variable.name,
                )

    def state_dict(self) -> dict[str, Any]:
        scopes = self._stack.list_scopes()
        homes = {key: v.home for key, v in self._variables.items() if key in self._last_state}
        returned = (
            k for k, h in homes.items() if isinstance(h, Scope) and h.function and h not in scopes
        )
        values = {key: self._last_state[key] for key in returned}
        saved: set[int] = set()
        for variable, value, is_carried in self._list_uncovered():
            if is_carried and variable.state is not None and id(value) not in saved:
                values[variable.key] = variable.state.save(value)
                if variable.state.is_original(value):  # Other names for it need no copy.
                    saved.add(id(value))
        self._last_state = values
        return {
            "values": values,
            "unequal": sorted(self._unequal),
            "loop": self._in_loop.state_dict(),
        }

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self._unequal = set(state_dict["unequal"])
        if "loop" in state_dict:
            self._in_loop.load_state_dict(state_dict["loop"])
        values = dict(state_dict["values"])
        # A number that the state lacks still has its first value there.
        for variable, _, is_carried in list(self._list_uncovered()):
            if is_carried and issubclass(variable.kind, _SCALARS):
                first = variable.summary[()]
                is_nan = first == "nan" and variable.kind is not str
                values.setdefault(variable.key, {"value": float("nan") if is_nan else first})
        for key, saved in values.items():
            variable = self._variables.get(key)
            if variable is None or variable.state is None:
                _log.warning("The run's state has the variable %r, which this script lacks.", key)
                continue
            self._load(variable, saved)

    def _load(self, variable: _Variable, saved: Mapping[str, Any]) -> None:
        assert variable.state is not None
        owner, own = self._read(variable.home, variable.path, {})
        value = variable.state.load(own, saved, self._session.device)
        if value is not own and owner is not None:
            setattr(owner, variable.path[-1], value)
        elif value is not own and isinstance(variable.home, Scope):
            self._stack.assign(variable.home, variable.path[0], value)


def _can_store(variable: _Variable, value: Any) -> bool:
    """Whether the value is plain data, or can be loaded into the object that a new process has."""
    if _is_stateful(type(value)):
        return type(value) is variable.kind
    try:
        plain = ValueState.encode(value) if type(value) is variable.kind else value
        copy_to_host(plain, copy=lambda tensor: tensor)
    except (UsageError, TypeError):
        return False
    return True


def _is_stateful(kind: type) -> bool:
    return hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict")


def _is_number(value: object) -> bool:
    return isinstance(value, _SCALARS) or (isinstance(value, Tensor) and value.numel() == 1)


def _list_items(container: Any) -> list[tuple[Any, Any]]:
    """Return a container's first items, by position. A set's order differs between processes."""
    items = dict.values(container) if isinstance(container, dict) else container
    is_flat = isinstance(container, dict) and len(container) <= _ENTRIES // 2
    limit = 0 if isinstance(container, set) else None if is_flat else _ITEMS
    return list(enumerate(itertools.islice(items, limit)))


def _find_address(tensor: Tensor) -> int:
    """Return the address of a tensor's memory, which its views share, or 0."""
    has_storage = type(tensor) in (Tensor, nn.Parameter) and is_dense(tensor)
    return tensor.untyped_storage().data_ptr() if has_storage else 0


def _summarize_array(array: Any) -> tuple[Any, ...]:
    """Return a checksum of a small array, or of a grid of a large one's elements.

    A large tensor also has its version counter, which misses writes through ``.data``.
    """
    is_tensor = isinstance(array, Tensor)
    if not (_find_address(array) if is_tensor else not array.dtype.hasobject):
        return (array.shape,) if not is_tensor or is_dense(array) else ()
    shape = tuple(array.shape)
    version = 0
    if np.prod(shape) > _WHOLE_ELEMENTS:
        version = version_of(array) if is_tensor and not array.is_inference() else 0
        count = max(2, int(_SAMPLED_ELEMENTS ** (1 / len(shape))))
        array = array[tuple(slice(None, None, max(1, size // count)) for size in shape)]
    return shape, version, checksum(array)
