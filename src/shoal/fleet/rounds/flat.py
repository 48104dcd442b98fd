"""A model's trained parameters as one row, and what it carries beside them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TypeGuard

import torch
from torch import Size, Tensor, nn

from shoal.errors import UsageError
from shoal.fleet.step.buffers import BYTES, ModelBuffers, as_bytes, put_bytes
from shoal.fleet.step.norm import RunningStatistics, layers_with_statistics
from shoal.fleet.weights import unwrap_compiled
from shoal.sync.policies import AuxiliaryState

_SCALES: Mapping[str, str | float] = {
    "step_size": "lr",
    "eta": "lr",
    "mu": 1.0,
    "mu_product": 1.0,
}
"""What optimizers (Rprop, ASGD, NAdam) hold and do not begin at zero: the setting or number they begin at.

It is not momentum: rounds leave it alone, except where it is not finite.
"""


class FlatWeights:
    """The parameters of a model that are trained, laid into one vector which they are views of.

    Args:
        model: on its device; parameters that need no gradient are left out.

    Raises:
        UsageError: none are trained, or they lie on several devices or in several types of number.
    """

    is_given = True
    """Whether a round may write its result over them, and not only give it to :meth:`write`."""

    def __init__(self, model: nn.Module) -> None:
        self.parameters = [p for p in model.parameters() if p.requires_grad]
        if not self.parameters:
            raise UsageError("model = no parameter requires a gradient; there is nothing to train")
        kinds = {(str(p.device), str(p.dtype)) for p in self.parameters}
        if len(kinds) > 1:
            raise UsageError(
                f"model = parameters in {sorted(kinds)}; a sync rule exchanges them as one vector; bring them "
                "to one device and one dtype before shoal.init"
            )
        first = self.parameters[0]
        total = sum(p.numel() for p in self.parameters)
        self.flat = torch.empty(total, dtype=first.dtype, device=first.device)
        self._tie()

    @property
    def layout(self) -> list[Size]:
        """Shapes of the parameters in order."""
        return [p.shape for p in self.parameters]

    @property
    def x(self) -> Tensor:
        """``[1, d]``, the weights as they are now; a view.

        A user's code may have given a parameter other memory; then it is laid in again.
        """
        if any(
            p.data_ptr() != view.data_ptr()
            for p, view in zip(self.parameters, self._views, strict=True)
        ):
            self._tie()
        return self.flat.unsqueeze(0)

    def write(self, x: Tensor) -> None:
        """Take over ``[1, d]``."""
        if x.data_ptr() != self.flat.data_ptr():
            self.flat.copy_(x[0])

    def gradients(self) -> Tensor:
        """``[1, d]``, a copy; zeros where a parameter has none."""
        pieces = [
            torch.zeros(p.numel(), dtype=p.dtype, device=p.device)
            if p.grad is None
            else p.grad.detach().reshape(-1)
            for p in self.parameters
        ]
        return torch.cat(pieces).unsqueeze(0)

    def write_gradients(self, gradients: Tensor) -> None:
        """Give every parameter its part of ``[1, d]``."""
        pieces = gradients[0].split([p.numel() for p in self.parameters])
        for parameter, piece in zip(self.parameters, pieces, strict=True):
            if parameter.grad is None:
                parameter.grad = piece.view(parameter.shape).clone()
            else:
                parameter.grad.copy_(piece.view(parameter.shape))

    @torch.no_grad()
    def _tie(self) -> None:
        pieces = self.flat.split([p.numel() for p in self.parameters])
        self._views = [
            piece.view(p.shape) for piece, p in zip(pieces, self.parameters, strict=True)
        ]
        for parameter, view in zip(self.parameters, self._views, strict=True):
            view.copy_(parameter.detach())
            parameter.data = view


class AuxiliaryStateView:
    """Momentum, BatchNorm statistics and other buffers of one worker, as the policies of a rule take them.

    Args:
        flat: its weights.
        optimizer: over them.
        norm: the model's running statistics.
        buffers: what else it keeps beside parameters, which goes where statistics go; None: nothing.
    """

    def __init__(
        self,
        flat: FlatWeights,
        optimizer: torch.optim.Optimizer,
        norm: RunningStatistics,
        buffers: ModelBuffers | None = None,
    ) -> None:
        self._flat, self._optimizer, self._norm, self._buffers = flat, optimizer, norm, buffers
        self._slow: Mapping[str, Tensor] = {}
        self._expected: frozenset[str] = frozenset()

    @property
    def has_norm(self) -> bool:
        """Whether the model has running statistics."""
        return bool(self._norm.layers)

    def carried(self) -> AuxiliaryState:
        """What there is now, each tensor as one row ``[1, ...]``; views."""
        buffers = {} if self._buffers is None else self._buffers.as_bytes()
        statistics = dict(statistics_of(self._norm.layers)) | buffers
        return AuxiliaryState(
            momentum={name: buffer.unsqueeze(0) for name, buffer in self._momentum()},
            statistics={name: value.unsqueeze(0) for name, value in statistics.items()},
            slow_momentum=self._slow,
        )

    @torch.no_grad()
    def take(self, carried: AuxiliaryState) -> None:
        """What a round has made of it."""
        for name, value in carried.momentum.items():
            number, _, key = name.partition(".")
            state = self._optimizer.state[self._flat.parameters[int(number)]]
            if isinstance(held := state.get(key), Tensor):
                if held.data_ptr() != value.data_ptr():
                    held.copy_(value[0])
            else:
                state[key] = value[0].clone()
        for group in self._optimizer.param_groups:
            for parameter in group["params"]:
                state = self._optimizer.state.get(parameter, {})
                for key in self._expected & _SCALES.keys() - state.keys() if state else ():
                    state[key] = blank_buffer(key, parameter, self._optimizer)
                mend_scales(state, group)
        for name, value in statistics_of(self._norm.layers):
            value.copy_(carried.statistics[name][0])
        self._norm.mark()
        if self._buffers is not None:
            self._buffers.take_bytes({name: row[0] for name, row in carried.statistics.items()})
        self._slow = carried.slow_momentum

    def buffer_names(self) -> list[str]:
        """What the optimizer calls all that it has of a parameter and can be begun for another one."""
        found: set[str] = set()
        for parameter in self._flat.parameters:
            for key, value in self._optimizer.state.get(parameter, {}).items():
                is_known = key.endswith("step") or key in _SCALES
                if isinstance(value, Tensor) and (is_known or value.shape == parameter.shape):
                    found.add(key)
        return sorted(found)

    def expect(self, names: Iterable[str]) -> None:
        """Buffers that other workers have: here they are zero where the optimizer has not made them yet.

        It does so at a parameter's first gradient, which some workers may have had and others not.
        """
        self._expected = frozenset(names)

    def packed(self, *, momentum: bool) -> dict[str, Tensor]:
        """Statistics, and momentum if asked, in few vectors, named as by :meth:`part_names`."""
        found: dict[str, Tensor] = {}
        for kind, tensors in zip("ms", self._travelling(momentum=momentum), strict=True):
            for dtype in _dtypes(tensors):
                parts = [t.detach().reshape(-1) for t in tensors.values() if t.dtype == dtype]
                found[_part_name(kind, dtype)] = torch.cat(parts)
        return found

    def part_names(self, *, momentum: bool) -> tuple[list[str], list[str]]:
        """Names of the vectors of momentum and of statistics, in the order in which they are asked for."""
        moving, statistics = self._travelling(momentum=momentum)
        return (
            [_part_name("m", dtype) for dtype in _dtypes(moving)],
            [_part_name("s", dtype) for dtype in _dtypes(statistics)],
        )

    def _travelling(self, *, momentum: bool) -> tuple[Mapping[str, Tensor], Mapping[str, Tensor]]:
        """Momentum, if asked, and statistics, as they are between workers that do not meet."""
        if momentum:
            # They have not told each other of their buffers: each has those of some parameter.
            self.expect(self.buffer_names())
        carried = self.carried()
        return _moving(carried.momentum) if momentum else {}, carried.statistics

    def state_dict(self) -> dict[str, Tensor]:
        """Slow momentum, by name; everything else is in the model and the optimizer."""
        return dict(self._slow)

    def load_state_dict(self, values: Mapping[str, Tensor]) -> None:
        """The inverse of :meth:`state_dict`; what has travelled lies on the CPU."""
        momentum = dict(self._momentum())
        self._slow = {
            name: value.to(momentum[name].device) if name in momentum else value
            for name, value in values.items()
        }

    def _momentum(self) -> Sequence[tuple[str, Tensor]]:
        """The optimizer's buffers; names end in what the optimizer calls them, ``step`` for counts."""
        found: list[tuple[str, Tensor]] = []
        updated = {id(p) for group in self._optimizer.param_groups for p in group["params"]}
        for number, parameter in enumerate(self._flat.parameters):
            state = self._optimizer.state.get(parameter, {})
            held = {key: value for key, value in state.items() if is_momentum(value, key)}
            if id(parameter) in updated:
                for key in self._expected - held.keys() - _SCALES.keys():
                    held[key] = blank_buffer(key, parameter, self._optimizer)
            found += [(f"{number}.{key}", held[key]) for key in sorted(held)]
        return found


@torch.no_grad()
def put_statistics(model: nn.Module, statistics: Mapping[str, Tensor]) -> None:
    """Give a bare model what another one of its kind carries beside its weights, each as one row."""
    own = dict(statistics_of(layers_with_statistics(model)))
    for name, row in statistics.items():
        if name.endswith(BYTES):
            put_bytes(model.get_buffer(name.removesuffix(BYTES)), row[0])
        else:
            assert row.shape[1:] == own[name].shape, name
            own[name].copy_(row[0])


def is_momentum(value: object, key: str) -> TypeGuard[Tensor]:
    """Whether an optimizer's entry is a buffer, or a count, that begins at zero."""
    return isinstance(value, Tensor) and key not in _SCALES


def mend_scales(state: Mapping[str, object], group: Mapping[str, Any]) -> None:
    """Begin anew what an optimizer holds of one parameter beside momentum, where it is not finite.

    Args:
        state: of the parameter; its tensors are written to.
        group: the parameter's group in the optimizer.
    """
    for key, start in _SCALES.items():
        value = state.get(key)
        if isinstance(value, Tensor) and not bool(value.isfinite().all()):
            value.fill_(float(group[start] if isinstance(start, str) else start))


def blank_buffer(key: str, parameter: Tensor, optimizer: torch.optim.Optimizer) -> Tensor:
    """What an optimizer has of a parameter, as it begins it: a count, a scale, or zeros like the parameter."""
    if not key.endswith("step") and key not in _SCALES:
        return torch.zeros_like(parameter)
    if key == "step_size":
        made = torch.zeros_like(parameter, requires_grad=False)
    else:
        # Only kernels that update everything at once read counts where the parameters are.
        is_there = key in ("eta", "mu") or any(
            group.get("fused") or group.get("capturable") for group in optimizer.param_groups
        )
        made = torch.zeros((), device=parameter.device if is_there else None)
    if key in _SCALES:
        made.fill_(torch.nan)
        for group in optimizer.param_groups:
            if any(held is parameter for held in group["params"]):
                mend_scales({key: made}, group)
    return made


def _moving(momentum: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    return {name: value for name, value in momentum.items() if not name.endswith("step")}


def _dtypes(tensors: Mapping[str, Tensor]) -> list[torch.dtype]:
    return sorted({tensor.dtype for tensor in tensors.values()}, key=str)


def _part_name(kind: str, dtype: torch.dtype) -> str:
    return f"{kind}.{str(dtype).removeprefix('torch.')}"


def statistics_of(layers: Sequence[nn.Module]) -> list[tuple[str, Tensor]]:
    """Running statistics of some layers, by the layer's place and their own names."""
    return [
        (f"{number}.{name}", value)
        for number, layer in enumerate(layers)
        for name in ("running_mean", "running_var", "num_batches_tracked")
        if isinstance(value := layer._buffers.get(name), Tensor)
    ]


"""Weights, momentum and statistics in a worker's snapshot, as rules and policies take them."""


class SnapshotWeights(FlatWeights):
    """The weights in a snapshot.

    Args:
        tree: the snapshot; :meth:`store` writes into it.
        model: of the same kind.
        flat: of that model.
        unknown: begin with weights that are not finite, which a leader rule replaces whole.
    """

    def __init__(
        self, tree: dict[str, Any], model: nn.Module, flat: FlatWeights, *, unknown: bool
    ) -> None:
        self.parameters = flat.parameters
        self._tree = tree
        self._names: list[list[str]] = [[] for _ in flat.parameters]
        numbers = {id(p): number for number, p in enumerate(flat.parameters)}
        for name, value in unwrap_compiled(model).state_dict(keep_vars=True).items():
            if id(value) in numbers:  # tied weights have several names
                self._names[numbers[id(value)]].append(name)
        pieces = [tree["model"][names[0]].reshape(-1) for names in self._names]
        self.flat = torch.cat(pieces).to(flat.flat.device)
        if unknown:
            self.flat.fill_(torch.nan)

    @property
    def x(self) -> Tensor:
        """``[1, d]``."""
        return self.flat.unsqueeze(0)

    def write(self, x: Tensor) -> None:
        """Put ``[1, d]`` aside."""
        self.flat = x[0]

    def store(self) -> None:
        """Put them into the snapshot, unless they have stayed unknown."""
        if not bool(torch.isfinite(self.flat).all()):
            return
        pieces = self.flat.split([p.numel() for p in self.parameters])
        for names, piece, p in zip(self._names, pieces, self.parameters, strict=True):
            for name in names:
                self._tree["model"][name] = piece.view(p.shape)


class SnapshotAuxiliaryView(AuxiliaryStateView):
    """Momentum and statistics in a snapshot.

    Args:
        tree: the snapshot; :meth:`take` writes into it.
        model, flat, optimizer, buffers: of a worker of the same kind.
    """

    def __init__(
        self,
        tree: dict[str, Any],
        model: nn.Module,
        flat: FlatWeights,
        optimizer: torch.optim.Optimizer,
        buffers: ModelBuffers | None = None,
    ) -> None:
        self._device = device = flat.flat.device
        self._slow = {}
        self._optimizer = optimizer
        self._statistic_places: list[tuple[str, dict[Any, Any], str]] = []
        self._parameters = flat.parameters
        held = [p for group in optimizer.param_groups for p in group["params"]]
        indices = {id(p): index for index, p in enumerate(held)}
        self._all, self._groups = tree["optimizer"]["state"], tree["optimizer"]["param_groups"]
        self._indices = [indices.get(id(p), -1) for p in flat.parameters]
        self._states: list[dict[str, Any]] = [self._all.get(i, {}) for i in self._indices]
        for state in self._states:
            for key, value in state.items():
                if isinstance(value, Tensor) and not key.endswith("step"):
                    state[key] = value.to(device)
        self._find_places()
        layers = {id(layer) for layer in layers_with_statistics(unwrap_compiled(model))}
        named = [
            name for name, module in unwrap_compiled(model).named_modules() if id(module) in layers
        ]
        for number, layer in enumerate(named):
            for key in ("running_mean", "running_var", "num_batches_tracked"):
                full = f"{layer}.{key}" if layer else key
                if full in tree["model"]:
                    tree["model"][full] = tree["model"][full].to(device)
                    self._statistic_places.append((f"{number}.{key}", tree["model"], full))
        self._model = tree["model"]
        held_here = unwrap_compiled(model).state_dict(keep_vars=True)
        # A buffer of several modules has several names.
        self._buffer_names = {
            name: [other for other, value in held_here.items() if value is held_here[first]]
            for name in (() if buffers is None else buffers.as_bytes())
            if (first := name.removesuffix(BYTES)) in held_here
        }

    @property
    def has_norm(self) -> bool:
        """Whether the snapshot has running statistics."""
        return bool(self._statistic_places)

    def expect(self, names: Iterable[str]) -> None:
        """See :class:`~shoal.fleet.rounds.flat.AuxiliaryStateView`."""
        missing = list(names)
        for index, parameter, state in zip(
            self._indices, self._parameters, self._states, strict=True
        ):
            for key in missing if index >= 0 else ():
                if not isinstance(state.get(key), Tensor):
                    state[key] = blank_buffer(key, parameter, self._optimizer)
                    self._all[index] = state
        self._find_places()

    def _find_places(self) -> None:
        self._places = [
            (f"{number}.{key}", state, key)
            for number, state in enumerate(self._states)
            for key in sorted(k for k, value in state.items() if is_momentum(value, k))
        ]

    def _momentum(self) -> list[tuple[str, Tensor]]:
        return [(name, held[key]) for name, held, key in self._places]

    def carried(self) -> AuxiliaryState:
        """What the snapshot holds."""
        statistics = {name: held[key] for name, held, key in self._statistic_places}
        for name, names in self._buffer_names.items():
            statistics[name] = as_bytes(self._model[names[0]]).to(self._device)
        return AuxiliaryState(
            momentum={name: held[key].unsqueeze(0) for name, held, key in self._places},
            statistics={name: value.unsqueeze(0) for name, value in statistics.items()},
            slow_momentum=self._slow,
        )

    def take(self, carried: AuxiliaryState) -> None:
        """Put what a round has made of it into the snapshot."""
        for name, held, key in self._places:
            held[key] = carried.momentum[name][0].clone()
        for group in self._groups:
            for index in group["params"]:
                mend_scales(self._all.get(index, {}), group)
        for name, held, key in self._statistic_places:
            held[key] = carried.statistics[name][0].clone()
        for name, names in self._buffer_names.items():
            for other in names:
                put_bytes(self._model[other], carried.statistics[name][0])
        self._slow = carried.slow_momentum
