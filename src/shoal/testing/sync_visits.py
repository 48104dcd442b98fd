"""Released import path. The code is in :mod:`shoal.testing.sync_server`."""

from shoal.testing.sync_server import check_server_rules as check_visits
from shoal.testing.sync_server import work

__all__ = ["check_visits", "work"]
