"""Give a Trainer's loops shoal's subclasses, without putting those into the script's pickles."""

from __future__ import annotations

from typing import Any

from shoal._support.patches import Patch
from shoal.frameworks.attributes import reduce_as

_LOOPS = Patch(
    "The classes of a Lightning trainer's fit, epoch and validation loops",
    active="From `fit()` with a `ShoalStrategy` on",
    purpose="The fleet decides the batches, the end of an epoch and who validates what.",
)


class ExtendedLoop:
    """A loop that is pickled and copied with the class and the attributes that it had before."""

    _plain: tuple[type, frozenset[str]]

    @classmethod
    def extend(cls, loop: Any) -> None:
        """Give ``loop`` this class. It keeps the Trainer's settings, counters and data sources."""
        if not isinstance(loop, cls):
            vars(loop)["_plain"] = type(loop), frozenset(vars(loop))
            _LOOPS.set(loop, "__class__", cls)

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        kind, names = self._plain
        attributes = {name: value for name, value in vars(self).items() if name in names}
        if "_data_fetcher" in attributes:  # It may read from the fleet. Each pass makes a new one.
            attributes["_data_fetcher"] = None
        return reduce_as(kind, attributes)
