"""The workers' processes on this machine, each in a place of its own."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable, Iterator

from shoal.control.event_script import worker_counts
from shoal.launcher.config import LaunchConfig
from shoal.launcher.processes import ChildProcess, ProcessManager
from shoal.launcher.rundir import log_file


class LocalWorkerGroup:
    """Starts workers and learns of their ends.

    Args:
        settings: of the run.
        nursery: starts the processes.
        control: ``HOST:PORT`` of the control endpoint, for the workers.
        token: the run's secret.

    Attributes:
        processes: those that are there, by the workers' names.
    """

    def __init__(
        self, settings: LaunchConfig, nursery: ProcessManager, control: str, token: str
    ) -> None:
        self._settings, self._nursery = settings, nursery
        self._control, self._token = control, token
        self.processes: dict[str, ChildProcess] = {}
        self._slots: dict[str, int] = {}  # places on this machine

    def __contains__(self, name: str) -> bool:
        return name in self.processes

    def start(self, name: str, group: int | None = None) -> int:
        """Start a worker's process; its id.

        Args:
            name: the worker's.
            group: its group; None in a run without groups.

        Raises:
            OSError: no process can be started.
        """
        settings, slot = self._settings, lowest_free(self._slots.values())
        process = self._nursery.start(
            "worker_main.py",
            [str(settings.train_script), *settings.arguments],
            worker_environment(settings, name, slot, self._control, self._token, group),
            log_file(settings.run_dir, name),
        )
        self.processes[name], self._slots[name] = process, slot
        return process.pid

    def take_ended(self) -> Iterator[tuple[str, int]]:
        """Names and exit statuses of those that have ended since the last call."""
        for name, process in list(self.processes.items()):
            code = process.poll()
            if code is not None:
                self._nursery.forget(process)
                del self.processes[name], self._slots[name]
                yield name, code

    def terminate(self, name: str) -> None:
        """SIGTERM for a worker, if it is one of this machine."""
        if name in self.processes:
            self.processes[name].send(signal.SIGTERM)

    def kill(self, name: str) -> bool:
        """SIGKILL for a worker and its children; False if it is none of this machine."""
        if name in self.processes:
            self.processes[name].kill()
            return True
        return False


"""What a worker's process finds in its environment."""


def threads_per_worker(settings: LaunchConfig) -> int:
    """An even share of this machine's cores for the most workers that are foreseen here.

    One number for the whole run: results depend on it (sums are split by threads).
    """
    most = max(worker_counts(settings.events, settings.start))
    usable = getattr(os, "sched_getaffinity", None)
    cores = len(usable(0)) if usable is not None else os.cpu_count() or 1
    return max(1, cores // most)


def lowest_free(taken: Iterable[int]) -> int:
    """The smallest number >= 0 that is not taken.

    Example:
        >>> lowest_free([0, 1, 3])
        2
    """
    known = set(taken)
    return next(number for number in range(len(known) + 1) if number not in known)


def worker_environment(
    settings: LaunchConfig,
    name: str,
    slot: int,
    control: str,
    token: str,
    group: int | None = None,
) -> dict[str, str]:
    """The environment of worker ``name``.

    Args:
        settings: of the run.
        name: the worker's name.
        slot: its place on this machine, 0 to the number of workers here - 1; a replacement takes over
            that of the one it replaces. As LOCAL_RANK it chooses the worker's GPU.
        control: ``HOST:PORT`` of the control endpoint.
        token: the run's secret.
        group: its group; None in a run without groups.
    """
    environment = {
        "OMP_NUM_THREADS": str(threads_per_worker(settings)),
        "RUST_LOG": "warn",
        "PYTHONFAULTHANDLER": "1",
        **os.environ,
        "PYTHONUNBUFFERED": "1",
        "SHOAL_CONTROL": control,
        "SHOAL_TOKEN": token,
        "SHOAL_WORKER": name,
        "LOCAL_RANK": str(slot),
        "SHOAL_ADVERTISE": settings.reachable,
        "SHOAL_RUN_DIR": str(settings.run_dir.resolve()),
        "SHOAL_MIN_WORKERS": str(settings.minimum),
        "SHOAL_PATIENCE_SECONDS": str(settings.patience_seconds),
        "SHOAL_CHECKPOINT_SECONDS": str(settings.checkpoint_seconds),
    }
    environment.pop("SHOAL_RESUME", None)
    environment.pop("SHOAL_GROUP", None)
    if group is not None:
        environment["SHOAL_GROUP"] = str(group)
    if settings.resume:
        environment["SHOAL_RESUME"] = "1"
    return environment
