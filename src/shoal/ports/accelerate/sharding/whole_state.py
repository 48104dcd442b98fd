"""Let Accelerate write and read its ordinary, unsharded files for a sharded model.

Writing is a collective, and only the primary holds the whole state, in host memory. Reading is local: each
worker takes its part of the whole tensors.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from shoal._support.dtensors import is_sharded, local_part, span_of, wrap_like
from shoal._support.trees import map_tensors, walk
from shoal.fleet.sharding.model import list_fsdp_modules
from shoal.frameworks.attributes import patching
from shoal.frameworks.start import read_start_rank
from shoal.ports.accelerate.workers import Workers

_hooked: WeakSet[object] = WeakSet()


def write_gathered(
    workers: Workers | None, read: Callable[[], Any], write: Callable[[Any], object]
) -> None:
    """Gather the state that ``read`` returns, and ``write`` it on the primary. All workers must call this.

    If the primary is lost before it has confirmed the write, its successor starts again. Nothing is written
    where gathers return stand-ins: in a failed step, whose retry repeats the call, and on a joiner that
    repeats the start of its epoch.

    Args:
        workers: None before the fleet has joined.
    """
    if workers is None or workers.is_closed:
        is_writer = read_start_rank() == 0
        whole = _gather(read(), keep=is_writer)
        if is_writer:
            write(whole)
        return
    while True:
        workers.follow()
        is_writer = workers.rank == 0
        state = read()
        whole = _gather(state, keep=is_writer)
        if any(is_sharded(leaf) for _, leaf in walk(state)) and not workers.are_all_present():
            return
        workers.follow()
        is_writer &= workers.rank == 0
        if is_writer:
            with workers.working_alone():
                write(whole)
        del whole
        if any(workers.gather(is_writer, call="a save of the sharded model")):
            return
        if workers.rank and not workers.can_gather:  # It only passes through a finished fleet.
            return


def _gather(state: Any, *, keep: bool) -> Any:
    def gather(tensor: Any) -> Tensor | None:
        if not is_sharded(tensor):
            return tensor
        whole = tensor.detach().full_tensor()
        # The result can be a view of a padded buffer, which safetensors would refuse.
        return whole.to("cpu", copy=True) if keep else None

    return map_tensors(gather, state)


def write_unsharded(
    workers: Workers | None,
    models: Sequence[nn.Module],
    optimizers: Sequence[Optimizer],
    write: Callable[[], object],
) -> None:
    """Like :func:`write_gathered`, for a ``write`` that reads the models and optimizers themselves."""
    if not needs_gather(models, optimizers):
        if workers is None or workers.is_closed or workers.is_isolated:  # as in an enclosing call
            write()
        else:  # The model is whole after training, but the script may read the files next.
            write_gathered(workers, lambda: None, lambda _: write())
        return
    parameters = _list_sharded(models) or list(nn.ModuleList(models).parameters())
    optimizers = [_unwrap(optimizer) for optimizer in optimizers]

    def read() -> Any:
        # The order of an optimizer's state depends on whether this worker has loaded it.
        states = [
            [dict(sorted(one.state.get(p, {}).items())) for p in parameters] for one in optimizers
        ]
        return parameters, states

    def write_whole(gathered: Any) -> None:
        weights, states = gathered
        with ExitStack() as stack:
            stack.enter_context(_replacing(models, dict(zip(parameters, weights, strict=True))))
            for optimizer, entries in zip(optimizers, states, strict=True):
                whole = {p: entry for p, entry in zip(parameters, entries, strict=True) if entry}
                stack.enter_context(patching(optimizer, state=defaultdict(dict, whole)))
            write()

    write_gathered(workers, read, write_whole)


def needs_gather(models: Sequence[nn.Module], optimizers: Sequence[Optimizer]) -> bool:
    """After training, an optimizer's state can be sharded although its model is whole."""
    entries = (entry for optimizer in optimizers for entry in optimizer.state.values())
    values = (value for entry in entries for value in entry.values())
    return bool(_list_sharded(models)) or any(map(is_sharded, values))


def _list_sharded(models: Sequence[nn.Module]) -> list[nn.Parameter]:
    every = nn.ModuleList(models)
    for module in list_fsdp_modules(every):
        module.reshard()
    return list(filter(is_sharded, every.parameters()))


def _unwrap(optimizer: Any) -> Optimizer:
    """Return the optimizer inside Accelerate's wrappers."""
    while "state" not in vars(optimizer):
        optimizer = optimizer.optimizer
    return optimizer


@contextmanager
def _replacing(models: Sequence[nn.Module], values: Mapping[Any, Tensor]) -> Iterator[None]:
    """Give the modules other parameters for the duration of the block. Tied ones stay tied."""
    replacements = {p: nn.Parameter(value, p.requires_grad) for p, value in values.items()}
    with ExitStack() as stack:
        for owner in nn.ModuleList(models).modules():
            for name, own in list(owner.named_parameters(recurse=False, remove_duplicate=False)):
                stack.callback(setattr, owner, name, own)
                setattr(owner, name, replacements.get(own, own))
        yield


@contextmanager
def showing_ties(model: nn.Module) -> Iterator[None]:
    """Let safetensors' ``load_model`` find tied weights, by the addresses in ``state_dict()``.

    Only this worker's part of each tensor has values, which is all that loading reads.
    """
    values = {p: torch.empty(p.shape, dtype=p.dtype, device="cpu") for p in _list_sharded([model])}
    for parameter, value in values.items():
        select_part(value, parameter).copy_(local_part(parameter.detach()))
    with _replacing([model], values):
        state = model.state_dict()
    with patching(model, state_dict=lambda: state):
        yield


def accept_whole_weights(model: nn.Module) -> None:
    """Make ``load_state_dict`` take whole tensors as well as sharded ones. Idempotent."""
    for module in model.modules():
        if module not in _hooked and any(map(is_sharded, module.parameters(recurse=False))):
            _hooked.add(module)
            module.register_load_state_dict_pre_hook(_shard_weights)


def forget_hook(module: nn.Module) -> None:
    """Note that the hook of :func:`accept_whole_weights` has been removed."""
    _hooked.discard(module)


def accept_whole_state(optimizer: Optimizer) -> None:
    """Do the same for an optimizer, and shard the state that it has already."""
    optimizer = _unwrap(optimizer)
    if optimizer not in _hooked:
        _hooked.add(optimizer)
        optimizer.register_load_state_dict_pre_hook(_shard_state)
    for parameter, entry in optimizer.state.items():
        entry.update({key: match_layout(value, parameter) for key, value in entry.items()})


def _shard_weights(module: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
    for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
        if prefix + name in state:
            state[prefix + name] = match_layout(state[prefix + name], parameter)


def _shard_state(optimizer: Optimizer, saved: dict[str, Any]) -> dict[str, Any]:
    keys = [key for group in saved["param_groups"] for key in group["params"]]
    own = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    state = dict(saved["state"])
    for key, parameter in zip(keys, own, strict=False):  # torch reports other lengths.
        if key in state:
            state[key] = {
                name: match_layout(value, parameter) for name, value in state[key].items()
            }
    return saved | {"state": state}


def match_layout(value: Any, parameter: Any) -> Any:
    """Give a tensor of the parameter's shape its layout too. Return anything else as it is."""
    if is_sharded(value) and not is_sharded(parameter):  # The script has kept it during training.
        return value.full_tensor()
    is_whole = isinstance(value, Tensor) and not is_sharded(value)
    if not (is_whole and is_sharded(parameter) and value.shape == parameter.shape):
        return value
    part = torch.empty_like(local_part(parameter)).copy_(select_part(value.detach(), parameter))
    return wrap_like(part, parameter)


def select_part(whole: Tensor, parameter: Any) -> Tensor:
    mesh = parameter.device_mesh
    dim = parameter.placements[-1].dim
    span = span_of(whole.shape[dim], mesh.get_coordinate()[0], mesh.size())
    return whole.narrow(dim, span.start, len(span))
