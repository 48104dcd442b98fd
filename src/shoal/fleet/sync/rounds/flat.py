"""Present a live model, or a snapshot, to a sync rule as a weight vector and auxiliary state."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TypeGuard

import torch
from torch import Size, Tensor, nn

from shoal._support.tensors import byte_view, match_strides
from shoal._support.torch_internals import own_buffers, version_of
from shoal.errors import UsageError
from shoal.fleet.state.weights import unwrap_compiled
from shoal.fleet.step.buffers import (
    BYTES,
    STATISTICS,
    ModelBuffers,
    RunningStatistics,
    layers_with_statistics,
    put_bytes,
)
from shoal.fleet.step.device import inherit_autocast
from shoal.fleet.step.reducer import find_sparse_weights
from shoal.sync.policies import AuxiliaryState, clone_module

_SCALES: Mapping[str, str | float] = {
    "step_size": "lr",
    "eta": "lr",
    "mu": 1.0,
    "mu_product": 1.0,
}
"""Optimizer state that does not start at zero (Rprop, ASGD, NAdam), with its initial value or setting.

It is not momentum, so rounds leave it alone unless it is not finite.
"""


class FlatWeights:
    """Selected parameters, at first the trainable ones, as one vector in row-major order.

    Most parameters become views of the vector. Those that need their own memory layout
    (``channels_last``, cuDNN's RNN weights) are copied in on each read and out on each write.

    Attributes:
        indices: The selected parameters' positions in the initial ``model.parameters()``, ascending.
        initial_indices, initial_size: Those that were trainable at first, and their numbers in total.

    Raises:
        UsageError: No parameter is trainable, or they differ in device or dtype.
    """

    allows_in_place = True
    """Whether a round may overwrite :attr:`x` in place instead of calling :meth:`write`."""
    _copied: Sequence[tuple[Tensor, Tensor]] = ()

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        # Pruning renames a parameter and moves it in model.parameters(), but keeps the object.
        self._named = list(unwrap_compiled(model).named_parameters())
        self._aliased: list[tuple[Tensor, Tensor]] = []
        self.select([i for i, (_, p) in enumerate(self._named) if p.requires_grad])
        self.initial_indices = set(self.indices)
        self.initial_size = self._flat.numel()

    @property
    def unfrozen(self) -> list[int]:
        """The indices that have been selected since the start."""
        return [i for i in self.indices if i not in self.initial_indices]

    def name_of(self, index: int) -> str:
        return self._named[index][0]

    def select(self, indices: list[int]) -> None:
        """Rebuild the vector from the current values of the parameters ``indices``."""
        self.release()
        self.indices = indices
        self.parameters = [self._named[i][1] for i in indices]
        if not self.parameters:
            raise UsageError("The model has nothing to train: no parameter requires a gradient.")
        kinds = {(str(p.device), str(p.dtype)) for p in self.parameters}
        if len(kinds) > 1:
            raise UsageError(
                f"The model has parameters in {sorted(kinds)}, but a sync rule exchanges them as one "
                "vector. Convert them to one device and one dtype before shoal.init."
            )
        recurrent = (module for module in self._model.modules() if isinstance(module, nn.RNNBase))
        self._cudnn_weights = {p for rnn in recurrent for p in rnn.parameters() if p.is_cuda}
        self._sparse_weights = find_sparse_weights(self._model)
        self._flat = self.parameters[0].new_empty(sum(p.numel() for p in self.parameters))
        self._attach()

    @property
    def layout(self) -> list[Size]:
        """The shapes of the parameters, in order."""
        return [p.shape for p in self.parameters]

    @property
    def flat(self) -> Tensor:
        """The current weights, ``[d]``."""
        if self._copied:
            for parameter, view in self._copied:
                view.copy_(parameter.detach())
            self._copied_at = version_of(self._flat)
        return self._flat

    @property
    def x(self) -> Tensor:
        """The current weights, ``[1, d]``, even if user code has replaced a parameter's storage."""
        if any(p.data_ptr() != view.data_ptr() for p, view in self._aliased):
            self._attach()
        return self.flat.unsqueeze(0)

    def write(self, x: Tensor) -> None:
        """Set the weights to ``x``, ``[1, d]``."""
        if x.data_ptr() != self._flat.data_ptr():
            self._flat.copy_(x[0])
        if self._copied and self._copied_at != version_of(self._flat):
            for parameter, view in self._copied:
                parameter.data.copy_(view)

    def split(self, row: Tensor) -> list[Tensor]:
        """Split a vector ``[d]`` into views with the shapes of the parameters."""
        parts = row.split([p.numel() for p in self.parameters])
        return [part.view(p.shape) for part, p in zip(parts, self.parameters, strict=True)]

    @torch.no_grad()
    def copy_model(self, model: nn.Module, row: Tensor) -> nn.Module:
        """Return a copy of ``model`` with the weights ``row``, ``[d]``, that shares its other parameters."""
        copied = copy_for_evaluation(model, set(model.parameters()) - set(self.parameters))
        copies = dict(zip(model.parameters(), copied.parameters(), strict=True))
        for parameter, value in zip(self.parameters, self.split(row), strict=True):
            copies[parameter].copy_(value)
        return copied

    def gradients(self) -> Tensor:
        """Return a dense copy of the gradients, ``[1, d]``, with zeros for missing ones."""
        parts = [
            p.new_zeros(p.numel()) if p.grad is None else p.grad.detach().to_dense().reshape(-1)
            for p in self.parameters
        ]
        return torch.cat(parts).unsqueeze(0)

    def write_gradients(self, gradients: Tensor) -> None:
        """Set ``p.grad`` from ``gradients``, ``[1, d]``, except for frozen parameters."""
        for parameter, value in zip(self.parameters, self.split(gradients[0]), strict=True):
            own = parameter.grad
            if own is not None and not own.is_sparse:
                own.copy_(value)
            elif own is not None or (parameter.requires_grad and parameter in self._sparse_weights):
                parameter.grad = value.to_sparse(1)
            elif parameter.requires_grad:
                parameter.grad = torch.empty_like(parameter).copy_(value)

    def release(self) -> None:
        """Give each parameter its own storage again, as ``safetensors.torch.save_model`` requires."""
        for parameter, view in self._aliased:
            if parameter.data_ptr() == view.data_ptr():
                parameter.data = parameter.data.clone()

    @torch.no_grad()
    def _attach(self) -> None:
        self._aliased = []
        copied: list[tuple[Tensor, Tensor]] = []
        for parameter, view in zip(self.parameters, self.split(self._flat), strict=True):
            view.copy_(parameter)
            if parameter.is_contiguous() and parameter not in self._cudnn_weights:
                # The strides of size-1 dimensions tell convolutions which memory format to use.
                parameter.data = view.as_strided(parameter.shape, parameter.stride())
                self._aliased.append((parameter, view))
            else:
                copied.append((parameter, view))
        self._copied = copied
        self._copied_at = version_of(self._flat)
        self.allows_in_place = not copied


def copy_for_evaluation(model: nn.Module, shared: Iterable[Tensor] = ()) -> nn.Module:
    """Copy a model that is being trained, in eval mode and with the same precision."""
    model = unwrap_compiled(model)
    copied = clone_module(model, shared)
    copied.zero_grad()
    inherit_autocast(copied, model)
    return copied.eval()


class AuxiliaryStateView:
    """Reads and writes a worker's optimizer state, running statistics and buffers for a sync rule."""

    def __init__(
        self,
        flat: FlatWeights,
        optimizer: torch.optim.Optimizer,
        norm: RunningStatistics,
        buffers: ModelBuffers | None = None,
    ) -> None:
        self._flat = flat
        self._optimizer = optimizer
        self._norm = norm
        self._buffers = buffers
        if buffers is not None:
            # A round needs the same buffers from all workers, which cannot know each other's frozen ones.
            buffers.start_copying()
        self._slow: Mapping[str, Tensor] = {}
        self._expected: frozenset[str] = frozenset()

    @property
    def has_norm(self) -> bool:
        """Whether the model has running statistics."""
        return bool(self._norm.layers)

    def read(self) -> AuxiliaryState:
        """Return views of the current state, each with a leading worker dimension of 1."""
        statistics = self._statistics()
        return AuxiliaryState(
            momentum={name: buffer.unsqueeze(0) for name, buffer in self._momentum()},
            statistics={name: value.unsqueeze(0) for name, value in statistics.items()},
            slow_momentum=self._slow,
        )

    def _statistics(self) -> dict[str, Tensor]:
        buffers = {} if self._buffers is None else self._buffers.as_bytes()
        found = dict(_named_statistics(self._norm.layers)) | buffers
        device = self._flat.parameters[0].device  # A frozen part may be on the CPU.
        return {name: value.to(device) for name, value in found.items()}

    @torch.no_grad()
    def take(self, aux_state: AuxiliaryState) -> None:
        """Write back the result of a round."""
        for name, value in aux_state.momentum.items():
            number, _, key = name.partition(".")
            parameter = self._flat.parameters[int(number)]
            state = self._optimizer.state[parameter]
            if isinstance(held := state.get(key), Tensor):
                if _is_dense(held) and held.data_ptr() != value.data_ptr():
                    held.copy_(value[0])
            else:
                state[key] = match_strides(value[0].clone(), parameter)
        for group in self._optimizer.param_groups:
            for parameter in group["params"]:
                state = self._optimizer.state.get(parameter, {})
                if state:
                    for key in self._expected & _SCALES.keys() - state.keys():
                        state[key] = _initial_buffer(key, parameter, self._optimizer)
                _reset_nonfinite_scales(state, group)
        for name, value in _named_statistics(self._norm.layers):
            value.copy_(aux_state.statistics[name][0])
        self._norm.save_baseline()
        if self._buffers is not None:
            self._buffers.load_bytes({name: row[0] for name, row in aux_state.statistics.items()})
        self._slow = aux_state.slow_momentum

    def buffer_names(self) -> list[str]:
        """Return the optimizer's state keys that can be initialized for another parameter."""
        found: set[str] = set()
        for parameter in self._flat.parameters:
            for key, value in self._optimizer.state.get(parameter, {}).items():
                is_known = key.endswith("step") or key in _SCALES
                if isinstance(value, Tensor) and (is_known or value.shape == parameter.shape):
                    found.add(key)
        return sorted(found)

    def expect(self, names: Iterable[str]) -> None:
        """Treat the state keys of other workers as zero where they are missing here.

        An optimizer creates state at a parameter's first gradient, which may differ between workers.
        """
        self._expected = frozenset(names)

    def packed(self, *, momentum: bool) -> dict[str, Tensor]:
        """Pack the statistics, and optionally the momentum, into one vector per kind and dtype."""
        found: dict[str, Tensor] = {}
        for kind, tensors in zip("ms", self._transferred(momentum=momentum), strict=True):
            for name, dtype in _name_parts(kind, tensors).items():
                parts = [t.detach().reshape(-1) for t in tensors.values() if t.dtype == dtype]
                found[name] = torch.cat(parts)
        return found

    def part_names(self, *, momentum: bool) -> tuple[list[str], list[str]]:
        """Return the names of the packed momentum and statistics vectors, in request order."""
        moving, statistics = self._transferred(momentum=momentum)
        return list(_name_parts("m", moving)), list(_name_parts("s", statistics))

    def _transferred(self, *, momentum: bool) -> tuple[Mapping[str, Tensor], Mapping[str, Tensor]]:
        if momentum:
            # Without a sync point, workers cannot tell each other which buffers they have.
            self.expect(self.buffer_names())
        aux_state = self.read()
        moving = {name: v for name, v in aux_state.momentum.items() if not name.endswith("step")}
        return moving if momentum else {}, aux_state.statistics

    def state_dict(self) -> dict[str, Tensor]:
        """Return the slow momentum. Everything else is in the model and the optimizer."""
        return dict(self._slow)

    def load_state_dict(self, values: Mapping[str, Tensor]) -> None:
        """Load the slow momentum and move it to the optimizer's device."""
        momentum = dict(self._momentum())
        self._slow = {
            name: value.to(momentum[name].device) if name in momentum else value
            for name, value in values.items()
        }

    def _momentum(self) -> Sequence[tuple[str, Tensor]]:
        """List the optimizer's buffers as ``<parameter index>.<state key>``."""
        found: list[tuple[str, Tensor]] = []
        updated = {id(p) for group in self._optimizer.param_groups for p in group["params"]}
        for number, parameter in enumerate(self._flat.parameters):
            state = self._optimizer.state.get(parameter, {})
            held = {key: value for key, value in state.items() if _is_momentum(value, key)}
            if id(parameter) in updated:
                for key in self._expected - held.keys() - _SCALES.keys():
                    held[key] = _initial_buffer(key, parameter, self._optimizer)
            found += [(f"{number}.{key}", held[key]) for key in sorted(held)]
        return found


@torch.no_grad()
def put_statistics(model: nn.Module, statistics: Mapping[str, Tensor]) -> None:
    """Load the statistics and buffers of another replica into an uncompiled model."""
    own = dict(_named_statistics(layers_with_statistics(model)))
    for name, row in statistics.items():
        if name.endswith(BYTES):
            put_bytes(model.get_buffer(name.removesuffix(BYTES)), row[0])
        else:
            assert row.shape[1:] == own[name].shape, name
            own[name].copy_(row[0])


def _is_momentum(value: object, key: str) -> TypeGuard[Tensor]:
    """Return whether an optimizer entry is a dense buffer or count that starts at zero."""
    return isinstance(value, Tensor) and _is_dense(value) and key not in _SCALES


def _is_dense(value: Tensor) -> bool:
    """Sparse and quantized optimizer state stays with its worker."""
    return not value.is_sparse and not hasattr(value, "__tensor_flatten__")


def _reset_nonfinite_scales(state: Mapping[str, object], group: Mapping[str, Any]) -> None:
    """Reset the non-finite entries of one parameter's state that are not momentum."""
    for key, start in _SCALES.items():
        value = state.get(key)
        if isinstance(value, Tensor) and not bool(value.isfinite().all()):
            value.fill_(float(group[start] if isinstance(start, str) else start))


def _initial_buffer(key: str, parameter: Tensor, optimizer: torch.optim.Optimizer) -> Tensor:
    """Return the initial value of an entry of a parameter's optimizer state."""
    if not key.endswith("step") and key not in _SCALES:
        return torch.zeros_like(parameter)
    if key == "step_size":
        initial = torch.zeros_like(parameter, requires_grad=False)
    else:
        # Only fused and capturable optimizers keep counts on the parameter's device.
        on_device = key in ("eta", "mu") or any(
            group.get("fused") or group.get("capturable") for group in optimizer.param_groups
        )
        initial = torch.zeros((), device=parameter.device if on_device else None)
    if key in _SCALES:
        initial.fill_(torch.nan)
        for group in optimizer.param_groups:
            if any(held is parameter for held in group["params"]):
                _reset_nonfinite_scales({key: initial}, group)
    return initial


def _name_parts(kind: str, tensors: Mapping[str, Tensor]) -> dict[str, torch.dtype]:
    dtypes = sorted({tensor.dtype for tensor in tensors.values()}, key=str)
    return {f"{kind}.{str(dtype).removeprefix('torch.')}": dtype for dtype in dtypes}


def _named_statistics(layers: Sequence[nn.Module]) -> list[tuple[str, Tensor]]:
    """List the running statistics as ``<layer index>.<buffer name>``."""
    return [
        (f"{number}.{name}", value)
        for number, layer in enumerate(layers)
        for name in STATISTICS
        if isinstance(value := own_buffers(layer).get(name), Tensor)
    ]


def list_state_keys(model: nn.Module, flat: FlatWeights) -> list[list[str]]:
    """Return the keys in the model's state of each exchanged parameter. Tied weights have several."""
    keys: dict[int, list[str]] = {id(p): [] for p in flat.parameters}
    for name, value in unwrap_compiled(model).state_dict(keep_vars=True).items():
        keys.get(id(value), []).append(name)
    return list(keys.values())


class StagedWeights(FlatWeights):
    """A vector with the layout of ``flat``, whose writes do not reach the model.

    It starts as ``row``, ``[d]``, or else as a view of the model's weights.
    """

    allows_in_place = False

    def __init__(self, flat: FlatWeights, row: Tensor | None = None) -> None:
        self.parameters = flat.parameters
        self.indices = flat.indices
        self.initial_indices = flat.initial_indices
        self.initial_size = flat.initial_size
        self._flat = flat.x[0] if row is None else row
        self.is_written = False

    @property
    def x(self) -> Tensor:
        """The staged weights, ``[1, d]``."""
        return self._flat.unsqueeze(0)

    def write(self, x: Tensor) -> None:
        """Stage ``[1, d]`` weights."""
        if x.data_ptr() != self._flat.data_ptr():
            self._flat = x[0]
            self.is_written = True


class SnapshotWeights(StagedWeights):
    """The weights in the snapshot ``tree`` of a model like ``model``. Writes wait for :meth:`store`.

    With ``unknown`` they start as NaN, so that a leader rule replaces them entirely.
    """

    allows_in_place = True

    def __init__(
        self, tree: dict[str, Any], model: nn.Module, flat: FlatWeights, *, unknown: bool
    ) -> None:
        self._tree = tree
        self._names = list_state_keys(model, flat)
        parts = [tree["model"][names[0]].reshape(-1) for names in self._names]
        super().__init__(flat, torch.cat(parts).to(flat.flat.device))
        if unknown:
            self._flat.fill_(torch.nan)

    def store(self) -> None:
        """Write the weights into the snapshot if they are finite."""
        if not bool(torch.isfinite(self.flat).all()):
            return
        for names, value in zip(self._names, self.split(self.flat), strict=True):
            for name in names:
                self._tree["model"][name] = value


class SnapshotAuxiliaryView(AuxiliaryStateView):
    """The auxiliary state in the snapshot ``tree`` of a model like ``model``."""

    def __init__(
        self,
        tree: dict[str, Any],
        model: nn.Module,
        flat: FlatWeights,
        optimizer: torch.optim.Optimizer,
        buffers: ModelBuffers | None = None,
    ) -> None:
        self._device = flat.flat.device
        self._slow = {}
        self._optimizer = optimizer
        self._parameters = flat.parameters
        held = [p for group in optimizer.param_groups for p in group["params"]]
        indices = {id(p): index for index, p in enumerate(held)}
        self._all = tree["optimizer"]["state"]
        self._groups = tree["optimizer"]["param_groups"]
        self._indices = [indices.get(id(p), -1) for p in flat.parameters]
        self._states: list[dict[str, Any]] = [self._all.get(i, {}) for i in self._indices]
        for state in self._states:
            for key, value in state.items():
                if isinstance(value, Tensor) and not key.endswith("step"):
                    state[key] = value.to(self._device)
        self._find_entries()
        self._model = tree["model"]
        model = unwrap_compiled(model)
        layers = {id(layer) for layer in layers_with_statistics(model)}
        named = [name for name, module in model.named_modules() if id(module) in layers]
        self._statistic_keys = {
            f"{number}.{key}": full
            for number, layer in enumerate(named)
            for key in STATISTICS
            if (full := f"{layer}.{key}" if layer else key) in self._model
        }
        for full in self._statistic_keys.values():
            self._model[full] = self._model[full].to(self._device)
        live_state = model.state_dict(keep_vars=True)
        # A buffer that modules share has several names.
        self._buffer_names = {
            name: [other for other, value in live_state.items() if value is live_state[first]]
            for name in (() if buffers is None else buffers.as_bytes())
            if (first := name.removesuffix(BYTES)) in live_state
        }

    @property
    def has_norm(self) -> bool:
        """Whether the snapshot has running statistics."""
        return bool(self._statistic_keys)

    def expect(self, names: Iterable[str]) -> None:
        """Add the state keys of other workers where the snapshot lacks them."""
        missing = list(names)
        for index, parameter, state in zip(
            self._indices, self._parameters, self._states, strict=True
        ):
            if index >= 0:
                for key in missing:
                    if not isinstance(state.get(key), Tensor):
                        state[key] = _initial_buffer(key, parameter, self._optimizer)
                        self._all[index] = state
        self._find_entries()

    def _find_entries(self) -> None:
        self._entries = [
            (f"{number}.{key}", state, key)
            for number, state in enumerate(self._states)
            for key in sorted(k for k, value in state.items() if _is_momentum(value, k))
        ]

    def _momentum(self) -> list[tuple[str, Tensor]]:
        return [(name, held[key]) for name, held, key in self._entries]

    def _statistics(self) -> dict[str, Tensor]:
        statistics = {name: self._model[key] for name, key in self._statistic_keys.items()}
        for name, names in self._buffer_names.items():
            statistics[name] = byte_view(self._model[names[0]]).to(self._device)
        return statistics

    def take(self, aux_state: AuxiliaryState) -> None:
        """Write the result of a round into the snapshot."""
        for name, held, key in self._entries:
            held[key] = aux_state.momentum[name][0].clone()
        for group in self._groups:
            for index in group["params"]:
                _reset_nonfinite_scales(self._all.get(index, {}), group)
        for name, key in self._statistic_keys.items():
            self._model[key] = aux_state.statistics[name][0].clone()
        for name, names in self._buffer_names.items():
            for other in names:
                put_bytes(self._model[other], aux_state.statistics[name][0])
        self._slow = aux_state.slow_momentum
