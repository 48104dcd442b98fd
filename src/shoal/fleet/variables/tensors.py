"""Find the modules, optimizers and tensors that training changes, and that the run's state lacks.

A tensor has changed if no tensor had its elements when the loop began. So an alias or a copy of an old one
does not count, and nothing here keeps a tensor alive.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from numbers import Real
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, Sampler

from shoal._support.dtensors import is_sharded, local_part
from shoal._support.torch_internals import MODULE_TABLES
from shoal._support.trees import walk
from shoal.fleet.script.stack import ScriptStack
from shoal.fleet.session import WorkerSession
from shoal.fleet.state.functions import FunctionState
from shoal.fleet.variables import objects
from shoal.fleet.variables.objects import Kind, layout_of
from shoal.fleet.variables.search import BoundVariables, Location, search

# As far as `trainer.optimizers["critic"].state[parameter]["exp_avg"]`.
_MAX_DEPTH = 5
_CONTAINERS = (Kind.DICT, Kind.COLLECTION, Kind.TUPLE)
_HOLDERS = (*_CONTAINERS, Kind.MODULE, Kind.INSTANCE)
# A save function may store a tensor of this size with item() or tolist().
_LISTED_ELEMENTS = 64


@dataclass(frozen=True)
class Unregistered:
    """An object with a changed tensor.

    Attributes:
        can_register: whether it is still the object of the set-up, and ``fleet.register`` takes it.
    """

    name: str
    can_register: bool


class TensorWatch:
    """Looks at the model, and at what the script's variables hold in attributes and containers."""

    def __init__(self, session: WorkerSession, stack: ScriptStack) -> None:
        self._session = session
        self._stack = stack
        self._variables = BoundVariables(stack)
        self._first_digests: set[object] = set()
        self._first_ids: set[int] = set()
        self._sharded_names: set[str] = set()

    def begin_loop(self) -> None:
        self._variables.begin_loop()
        for location in self._search(self._list_carried()):
            self._first_ids.add(id(location.value))
            if layout_of(location.value).kind is Kind.TENSOR:
                self._first_digests.add(objects.digest_content(location.value))
            if location.field[0] == "_parameters" and is_sharded(location.value):
                self._sharded_names.add(location.name)

    def end_loop(self) -> None:
        self._variables.end_loop()

    def list_changed(self, is_settled: Callable[[str], bool]) -> list[Unregistered]:
        """Compare the tensors, apart from those whose name, or whose object's name, ``is_settled``."""
        carried = self._list_carried()
        changed = [
            location
            for location in self._search(carried)
            if layout_of(location.value).kind is Kind.TENSOR
            if not (is_settled(location.name) or _is_measurement(location))
            if not self._is_gathered(location)
            if objects.digest_content(location.value) not in self._first_digests
        ]
        if not changed:
            return []
        saved = _SavedTensors(
            self._stack, [*carried, *self._list_model_tensors()], self._save_undeclared()
        )
        subjects = (_find_subject(each) for each in changed if not saved.has(each.value))
        return list(dict.fromkeys(map(self._describe, subjects)))

    def _is_gathered(self, location: Location) -> bool:
        """FSDP leaves whole parameters in a root module after a forward pass."""
        return not is_sharded(location.value) and location.name in self._sharded_names

    def _describe(self, subject: Location) -> Unregistered:
        value = subject.value
        is_accepted = layout_of(value).has_state_dict or not issubclass(type(value), tuple | set)
        is_first = id(value) in self._first_ids
        return Unregistered(subject.name, can_register=is_accepted and is_first)

    def _list_carried(self) -> list[Any]:
        """Return the objects that the run's state holds, apart from the model."""
        session = self._session
        declared = session.worker_state.parts.list_objects()
        return [*session.executor.rates.list_objects(), *declared]

    def _search(self, carried: Iterable[Any]) -> Iterator[Location]:
        """Leave out the model's own tensors, and what the ``carried`` objects hold."""
        session = self._session
        model = session.executor.model
        skipped = set(map(id, [*carried, session.world]))

        def enters(location: Location) -> bool:
            layout = layout_of(location.value)
            if location.depth >= _MAX_DEPTH or id(location.value) in skipped:
                return False
            # bitsandbytes' layers fill their attributes in every process's first forward pass.
            modules = (objects.name_class(base)[0] for base in objects.list_bases(layout.owner))
            is_quantized = any(module.startswith("bitsandbytes.") for module in modules)
            is_data = issubclass(layout.owner, Dataset | DataLoader | Sampler)
            return layout.kind in _HOLDERS and not (is_data or is_quantized)

        own = set(map(id, self._list_model_tensors()))
        roots = [*self._variables.read(), Location(("variable", "model"), model)]
        return (location for location in search(roots, enters) if id(location.value) not in own)

    def _list_model_tensors(self) -> list[Tensor]:
        """A joiner gets the non-persistent buffers too, and only a checkpoint does not."""
        model = self._session.executor.model
        tensors: list[Tensor] = list(model.parameters())
        for module in model.modules():
            lost = () if self._session.checkpoints is None else objects.list_unsaved_buffers(module)
            tensors += [b for name, b in module.named_buffers(recurse=False) if name not in lost]
        return tensors

    def _save_undeclared(self) -> list[Any]:
        """Return the states that do not say which of the script's objects they cover."""
        modules = self._session.executor.model.modules()
        states: list[Any] = [each.get_extra_state() for each in modules if has_extra_state(each)]
        for part in self._session.worker_state.parts:
            if isinstance(part.source, FunctionState):
                states.append(part.source.save())
            elif part.read_hook_results is not None:
                states.append(part.read_hook_results())
        return states


class _SavedTensors:
    """Recognizes a tensor of the run's state by its memory, and in a save function's result by its elements."""

    def __init__(self, stack: ScriptStack, carried: list[Any], states: list[Any]) -> None:
        reached = stack.reach([*carried, *states], _MAX_DEPTH, enters_code=False)
        self._addresses = {
            objects.find_address(local_part(each)) for each in _select_tensors(reached)
        }
        leaves = [leaf for _, leaf in walk(states)]
        arrays = [each for each in leaves if layout_of(each).kind is Kind.ARRAY]
        numeric = [
            torch.from_numpy(each.copy()) for each in arrays if each.dtype.char in "?bhilqBefd"
        ]
        self._copies = [local_part(each) for each in _select_tensors([*leaves, *numeric])]
        numbers: list[Any] = [
            leaf for leaf in leaves if objects.is_scalar(leaf) and isinstance(leaf, Real)
        ]
        self._numbers = set(numbers)

    def has(self, tensor: Tensor) -> bool:
        tensor = local_part(tensor)
        if not (address := objects.find_address(tensor)) or address in self._addresses:
            return True
        if tensor.numel() <= _LISTED_ELEMENTS and self._numbers.issuperset(
            tensor.flatten().tolist()
        ):
            return True
        digest = objects.digest_elements(tensor)
        alike = (c for c in self._copies if c.shape == tensor.shape and objects.find_address(c))
        return any(objects.digest_elements(copy) == digest for copy in alike)


def has_extra_state(module: nn.Module) -> bool:
    """Whether torch both saves and loads a module's extra state."""
    names = "get_extra_state", "set_extra_state"
    return all(getattr(type(module), name) is not getattr(nn.Module, name) for name in names)


def _select_tensors(values: Iterable[Any]) -> list[Tensor]:
    return [value for value in values if layout_of(value).kind is Kind.TENSOR]


def _is_measurement(location: Location) -> bool:
    """Whether a tensor is an activation, or a lone number such as a loss or a running total."""
    tensor = location.value
    is_weight = type(tensor) is nn.Parameter or location.field[0] in MODULE_TABLES
    is_number = not tensor.is_nested and tensor.numel() == 1
    return not is_weight and (tensor.grad_fn is not None or is_number)


def _find_subject(tensor: Location) -> Location:
    """Return what the script would register for a tensor: its module, optimizer or container, or itself."""
    subject = tensor
    while (holder := subject.holder) is not None:
        layout = layout_of(holder.value)
        if layout.kind is Kind.MODULE:
            is_unsaved = subject.field[1] in objects.list_unsaved_buffers(holder.value)
            is_saved = subject.field[0] in MODULE_TABLES and not is_unsaved
        else:  # A container of modules or optimizers cannot be registered.
            is_plain = layout.kind in _CONTAINERS or layout.has_state_dict
            is_saved = is_plain and not layout_of(subject.value).has_state_dict
        if not is_saved:
            break
        subject = holder
    return subject
