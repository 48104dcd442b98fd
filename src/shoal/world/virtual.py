"""Released import path. The code is in :mod:`shoal.distributed.virtual`."""

from shoal.distributed.virtual import VirtualEvent, VirtualWorld

__all__ = ["VirtualEvent", "VirtualWorld"]
