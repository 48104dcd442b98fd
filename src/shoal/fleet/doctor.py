"""Released import path. The code is in :mod:`shoal.doctor.diagnose`."""

from shoal.doctor.diagnose import Check, Machine, Outlook, examine, outlook, read_run, worst

__all__ = ["Check", "Machine", "Outlook", "examine", "outlook", "read_run", "worst"]
