"""What a run holds while it lasts: its directory, its endpoint, its coordinators and its children."""

from __future__ import annotations

import contextlib
from functools import partial

from shoal.control.http import listen
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig, bracketed
from shoal.launcher.coordinator import LighthouseSet, check_port
from shoal.launcher.processes import ProcessManager
from shoal.launcher.rundir import new_token
from shoal.launcher.server import ControlHandlers, ControlServer


class RunResources:
    """Taken as a whole or not at all: when one thing cannot be had, the rest is given back.

    Args:
        settings: of the run.
        verbs: what the control endpoint answers with.

    Raises:
        UsageError: a port in use, another supervisor in the directory, a directory that does not
            fit, a token that cannot be used; nothing was written then.
    """

    def __init__(self, settings: LaunchConfig, verbs: ControlHandlers) -> None:
        run_dir = settings.run_dir
        with contextlib.ExitStack() as undo:
            # Whatever can be refused comes before the directory is made.
            rundir.check_writable(run_dir)
            lock = rundir.RunLock(run_dir) if run_dir.exists() else None
            if lock is not None:
                undo.callback(lock.release)
            self.names_used = rundir.check_fresh(run_dir, settings.resume)
            for port in settings.coordinator_ports:
                check_port(settings.bind, port)
            listen(settings.reachable).close()
            self._token = new_token()
            self._control = ControlServer(settings.bind, settings.port, self._token, verbs)
            undo.callback(self._control.close)
            self.made = rundir.missing_directories(run_dir)
            if lock is None:
                lock = rundir.RunLock(run_dir)
                undo.callback(rundir.remove_created, self.made)
                undo.callback(lock.release)
            self._lock = lock
            self.nursery = ProcessManager(settings.python)
            undo.callback(self.nursery.close)
            log = partial(rundir.log_file, run_dir)
            self.coordinators = LighthouseSet(settings, self.nursery, log)
            rundir.write_control(
                run_dir,
                settings.reachable,
                self._control.port,
                self._token,
                [self.coordinators.address, *self.coordinators.group_addresses],
            )
            undo.pop_all()
        self._run_dir = run_dir
        self.address = f"{bracketed(settings.reachable)}:{self._control.port}"

    @property
    def token(self) -> str:
        """The run's secret."""
        return self._token

    def serve(self) -> None:
        """Let the endpoint answer."""
        self._control.serve()

    def abandon(self) -> None:
        """Give everything back, and the directory as it was, for the run does not begin."""
        self.end_processes()
        self.release()
        rundir.remove_created(self.made)

    def end_processes(self) -> None:
        """End every process and the endpoint; the directory is still held."""
        rundir.remove_control(self._run_dir)
        self.nursery.close()
        self._control.close()

    def release(self) -> None:
        """Let the directory go, last of all."""
        self._lock.release()
