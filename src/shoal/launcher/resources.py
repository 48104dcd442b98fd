"""Acquire and release what a supervisor holds for the duration of a run."""

from __future__ import annotations

import contextlib
from functools import partial

from shoal.control.http import join_address, listen
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig
from shoal.launcher.coordinator import LighthouseSet, check_port
from shoal.launcher.processes import ProcessManager
from shoal.launcher.rundir import new_token
from shoal.launcher.server import ControlHandlers, ControlServer


class RunResources:
    """The directory lock, control server, lighthouses and child processes, acquired all or none.

    Raises:
        UsageError: A port, the directory or the token is unusable. Nothing was written.
    """

    def __init__(self, config: LaunchConfig, handlers: ControlHandlers) -> None:
        run_dir = config.run_dir
        with contextlib.ExitStack() as undo:
            # Validate everything before creating the directory.
            rundir.check_writable(run_dir)
            lock = rundir.RunLock(run_dir) if run_dir.exists() else None
            if lock is not None:
                undo.callback(lock.release)
            self.names_used = rundir.check_fresh(run_dir, config.resume)
            for port in config.coordinator_ports:
                check_port(config.bind, port)
            listen(config.reachable).close()
            self.token = new_token()
            self._control = ControlServer(config.bind, config.port, self.token, handlers)
            undo.callback(self._control.close)
            self.created = rundir.missing_directories(run_dir)
            if lock is None:
                lock = rundir.RunLock(run_dir)
                undo.callback(rundir.remove_created, self.created)
                undo.callback(lock.release)
            self._lock = lock
            self.process_manager = ProcessManager(config.python)
            undo.callback(self.process_manager.close)
            log = partial(rundir.log_file, run_dir)
            self.coordinators = LighthouseSet(config, self.process_manager, log)
            rundir.write_control(
                run_dir,
                config.reachable,
                self._control.port,
                self.token,
                [self.coordinators.address, *self.coordinators.group_addresses],
            )
            undo.pop_all()
        self._run_dir = run_dir
        self.address = join_address(config.reachable, self._control.port)

    def serve(self) -> None:
        self._control.start()

    def abandon(self) -> None:
        """Release everything and remove the directories created for a run that failed to start."""
        self.stop_processes()
        self.release()
        rundir.remove_created(self.created)

    def stop_processes(self) -> None:
        """Stop the children and the control server, but keep the directory locked."""
        rundir.remove_control(self._run_dir)
        self.process_manager.close()
        self._control.close()

    def release(self) -> None:
        """Unlock the run directory."""
        self._lock.release()
