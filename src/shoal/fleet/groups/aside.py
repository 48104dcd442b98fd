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
    """A model's weights; what is written stays here.

    Args:
        flat: the model's.

    Attributes:
        is_written: whether something was.
    """

    is_given = False

    def __init__(self, flat: FlatWeights) -> None:
        self.parameters = flat.parameters
        self.flat = flat.x[0]
        self.is_written = False

    @property
    def x(self) -> Tensor:
        """``[1, d]``, as they are now or as they were written."""
        return self.flat.unsqueeze(0)

    def write(self, x: Tensor) -> None:
        """Put ``[1, d]`` aside."""
        if x.data_ptr() != self.flat.data_ptr():
            self.flat, self.is_written = x[0], True


class HeldBeside(AuxiliaryStateView):
    """Momentum and statistics; what a round makes of them stays here.

    Args:
        beside: the worker's own.

    Attributes:
        after: what a round has made of them; None: nothing.
    """

    def __init__(self, beside: AuxiliaryStateView) -> None:
        self._real = beside
        self.after: AuxiliaryState | None = None

    @property
    def has_norm(self) -> bool:
        """As the worker's own."""
        return self._real.has_norm

    def carried(self) -> AuxiliaryState:
        """What there is, or what a round has made of it."""
        return self._real.carried() if self.after is None else self.after

    def take(self, carried: AuxiliaryState) -> None:
        """Put it aside."""
        self.after = carried

    def buffer_names(self) -> list[str]:
        """Those of the worker's optimizer."""
        return self._real.buffer_names()

    def expect(self, names: Iterable[str]) -> None:
        """See :class:`~shoal.fleet.rounds.flat.AuxiliaryStateView`."""
        self._real.expect(names)

    def state_dict(self) -> dict[str, Tensor]:
        """Slow momentum."""
        return dict(self.carried().slow_momentum)

    def load_state_dict(self, values: Mapping[str, Tensor]) -> None:
        """Slow momentum is the worker's own already."""
