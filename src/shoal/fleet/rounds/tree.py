"""Weights, momentum and statistics in a worker's snapshot, as rules and policies take them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from shoal.fleet.rounds.flat import (
    Beside,
    FlatWeights,
    blank_buffer,
    is_momentum,
    mend_scales,
)
from shoal.fleet.step.buffers import BYTES, ModelBuffers, as_bytes, put_bytes
from shoal.fleet.step.norm import layers_with_statistics
from shoal.fleet.weights import bare
from shoal.sync.policies import Carried


class TreeWeights(FlatWeights):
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
        for name, value in bare(model).state_dict(keep_vars=True).items():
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


class TreeBeside(Beside):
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
        layers = {id(layer) for layer in layers_with_statistics(bare(model))}
        named = [name for name, module in bare(model).named_modules() if id(module) in layers]
        for number, layer in enumerate(named):
            for key in ("running_mean", "running_var", "num_batches_tracked"):
                full = f"{layer}.{key}" if layer else key
                if full in tree["model"]:
                    tree["model"][full] = tree["model"][full].to(device)
                    self._statistic_places.append((f"{number}.{key}", tree["model"], full))
        self._model = tree["model"]
        held_here = bare(model).state_dict(keep_vars=True)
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
        """See :class:`~shoal.fleet.rounds.flat.Beside`."""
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

    def carried(self) -> Carried:
        """What the snapshot holds."""
        statistics = {name: held[key] for name, held, key in self._statistic_places}
        for name, names in self._buffer_names.items():
            statistics[name] = as_bytes(self._model[names[0]]).to(self._device)
        return Carried(
            momentum={name: held[key].unsqueeze(0) for name, held, key in self._places},
            statistics={name: value.unsqueeze(0) for name, value in statistics.items()},
            slow_momentum=self._slow,
        )

    def take(self, carried: Carried) -> None:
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
