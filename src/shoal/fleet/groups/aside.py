"""Weights and what is beside them as a round of the groups sees and changes them, put aside.

Nothing that a round makes of a group is put into the model before all its members have it: until then
whoever is healed in the group receives the state of the last commit.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from torch import Tensor

from shoal.fleet.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.sync.policies import AuxiliaryState


class HeldWeights(FlatWeights):
    """Reads the model's weights, but stages writes."""

    allows_in_place = False

    def __init__(self, flat: FlatWeights) -> None:
        self.parameters, self._indices = flat.parameters, flat._indices
        self.flat = flat.x[0]
        self.is_written = False

    @property
    def x(self) -> Tensor:
        """The staged weights if any, otherwise the model's."""
        return self.flat.unsqueeze(0)

    def write(self, x: Tensor) -> None:
        """Stage ``[1, d]`` weights."""
        if x.data_ptr() != self.flat.data_ptr():
            self.flat, self.is_written = x[0], True


class HeldBeside(AuxiliaryStateView):
    """Reads the worker's momentum and buffers, but stages writes in ``after``."""

    def __init__(self, beside: AuxiliaryStateView) -> None:
        self._real = beside
        self.after: AuxiliaryState | None = None

    @property
    def has_norm(self) -> bool:
        """Whether the model has BatchNorm statistics."""
        return self._real.has_norm

    def carried(self) -> AuxiliaryState:
        """Return the staged state if any, otherwise the worker's."""
        return self._real.carried() if self.after is None else self.after

    def take(self, carried: AuxiliaryState) -> None:
        """Stage a new state."""
        self.after = carried

    def buffer_names(self) -> list[str]:
        """Return the names of the optimizer's buffers."""
        return self._real.buffer_names()

    def expect(self, names: Iterable[str]) -> None:
        """See :class:`~shoal.fleet.rounds.flat.AuxiliaryStateView`."""
        self._real.expect(names)

    def state_dict(self) -> dict[str, Tensor]:
        """Return the slow momentum."""
        return dict(self.carried().slow_momentum)

    def load_state_dict(self, values: Mapping[str, Tensor]) -> None:
        """Do nothing, because the worker already holds the slow momentum."""
