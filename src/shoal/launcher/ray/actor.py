"""The actor that runs on a Ray node."""

from __future__ import annotations

import os
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import ray

from shoal._support.worker_env import WorkerEnvironment
from shoal.distributed.control.client import versions
from shoal.distributed.control.security import TLS_VARIABLES
from shoal.launcher.forking.client import ChildProcess
from shoal.launcher.membership.watchdog import Heartbeat
from shoal.launcher.worker.processes import ProcessManager

PACKAGE = Path(__file__).parents[2]


@dataclass(frozen=True)
class NodeInfo:
    id: str
    address: str
    package: Path  # where shoal is installed
    versions: Mapping[str, object]


class ProcessActor:
    """Runs one child at a time, which dies with the actor.

    The actor must stay synchronous, so that Ray calls it in order and on the main thread.
    """

    _child: ChildProcess
    _heartbeat: Heartbeat | None = None

    def __init__(self) -> None:
        # Ray can be set to ignore SIGCHLD, which discards exit codes.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self._manager = ProcessManager()

    def describe(self) -> NodeInfo:
        node_id = ray.get_runtime_context().get_node_id()
        return NodeInfo(node_id, ray.util.get_node_ip_address(), PACKAGE, versions())

    def find_missing(self, paths: Sequence[Path]) -> Path | None:
        return next((path for path in paths if not os.path.exists(path)), None)

    def start(
        self,
        program: str,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        log: Path,
        cwd: Path,
    ) -> None:
        os.chdir(cwd)
        self._child = self._manager.start(program, arguments, {**os.environ, **environment}, log)
        worker = WorkerEnvironment(environment)
        if worker.name:
            os.environ.update(
                {key: environment[key] for key in TLS_VARIABLES if key in environment}
            )
            self._heartbeat = Heartbeat(
                worker.control_address, worker.token, {worker.name: self._child}
            )

    def send(self, signum: int) -> None:
        self._child.send(signum)

    def poll(self) -> int | None:
        code = self._child.poll()
        if code is not None:
            self._manager.forget(self._child)
            if self._heartbeat is not None:
                self._heartbeat.close()
        return code
