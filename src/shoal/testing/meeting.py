"""Released import path. The code is in :mod:`shoal.testing.thread_coordinator`."""

from shoal.testing.thread_coordinator import Aborted, Mismatch, Over, ThreadScript
from shoal.testing.thread_coordinator import ThreadCoordinator as Meeting

__all__ = ["Aborted", "Meeting", "Mismatch", "Over", "ThreadScript"]
