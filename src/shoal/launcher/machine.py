"""What a launcher keeps when its role changes between node agent and supervisor."""

from __future__ import annotations

from typing import TextIO

from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership.setup_payloads import SetupPayloads
from shoal.launcher.notices import PreemptionNotices
from shoal.launcher.outputs.console import RunConsole
from shoal.launcher.worker.processes import ProcessManager, SignalQueue
from shoal.launcher.worker_group import LocalWorkerGroup


class Machine:
    """One launcher's workers, console, signals and preemption notices. Main thread only."""

    def __init__(self, config: LaunchConfig, stream: TextIO) -> None:
        self.console = RunConsole(stream, config.run_dir, shows_all=config.shows_all_output)
        self.print = self.console.print
        self.processes = ProcessManager(config.python, stream)
        self.processes.print_line = self.print
        self.workers = LocalWorkerGroup(config, self.processes)
        self.setup_payloads = SetupPayloads()
        self.signals = SignalQueue(config.signals_to_handle)
        self.notices = PreemptionNotices(config.notice_file, config.notice_command, self.print)

    def close(self) -> None:
        """Kill the remaining workers, and restore the signal handlers and the terminal."""
        self.console.end_display()
        self.notices.close()
        self.processes.close()
        self.setup_payloads.close()
        self.signals.close()
