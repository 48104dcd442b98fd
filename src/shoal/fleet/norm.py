"""Released import path. The code is in :mod:`shoal.fleet.step.norm`."""

from shoal.fleet.step.norm import _rebuilt

__all__ = ["_rebuilt"]
