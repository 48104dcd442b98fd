"""Protect the loader processes that ``multiprocessing`` starts through its fork server, its default.

That server imports this module. It must outlast a scheduler's signals too, since torch ends a loader
process whose parent has died. The server exits by itself once its worker has.
"""

from __future__ import annotations

import sys

from shoal._support.loader_signals import ignore_scheduler_signals
from shoal.launcher.worker.worker_main import after_import, protect_loader_processes

if any("multiprocessing.forkserver import main" in argument for argument in sys.orig_argv):
    ignore_scheduler_signals()
    after_import("torch.utils.data", protect_loader_processes)
