"""``shoal run --ray``: the supervisor stays in the driver, and its workers run on Ray's nodes.

No worker node hosts the supervisor, so losing one restarts no other worker.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TextIO

import ray

from shoal._support.bucket_keys import EXTERNAL_FILES
from shoal._support.console import LiveDisplay
from shoal._support.worker_env import ADVERTISE_VARIABLE, LEASE_VARIABLE
from shoal.distributed.control.security import TLS_VARIABLES
from shoal.errors import UsageError
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership import grouping
from shoal.launcher.node import NodeResult, run_node
from shoal.launcher.outputs.writer import RunOutputs
from shoal.launcher.ray.actor import PACKAGE
from shoal.launcher.ray.cluster import connect, parse_resources
from shoal.launcher.ray.pool import ActorPool, RayProcess
from shoal.launcher.ray.working_copy import working_copy
from shoal.launcher.worker_group import Endpoint, WorkerGroup, build_environment


def run_on_ray(
    config: LaunchConfig,
    stream: TextIO,
    address: str,
    resources: Sequence[str] = (),
    on_finish: Callable[[Path], None] | None = None,
) -> NodeResult:
    """Supervise a run on the cluster at ``address``. ``resources`` are ``NAME=AMOUNT`` per worker."""
    if config.group_by == grouping.MACHINE:
        raise UsageError("--ray places each worker separately. Omit --group-by machine.")
    config = config.with_stored_fields()
    request = parse_resources(resources)
    rundir.check_writable(config.run_dir)
    # Ray prints node failures to standard output, which --json needs for the summary.
    with contextlib.redirect_stdout(stream), connect(address, config.run_dir) as cluster:
        if "GPU" not in request and not cluster.has_gpu:
            LiveDisplay(stream).print("The Ray cluster has no GPU, so the workers train on CPUs.")
        request.setdefault("GPU", int(cluster.has_gpu))
        if config.bind == LaunchConfig.bind:
            config = replace(config, bind=ray.util.get_node_ip_address())
        config = replace(config, train_script=cluster.locate(config.train_script))
        files = [config.train_script] if config.train_script.is_file() else []
        with (
            contextlib.ExitStack() as after_workers,
            contextlib.closing(ActorPool(cluster, request, files)) as pool,
        ):
            pool.gather(config.first_workers, config.gather_seconds)
            shipped = cluster.find_shipped_copy() if cluster.ships_code else None

            def create_workers(run: Endpoint, outputs: RunOutputs) -> RayWorkerGroup:
                """This launcher has the run's lease by now, so it may write to its directory."""
                if shipped is not None:
                    pool.working_dir = cluster.directory / EXTERNAL_FILES
                    after_workers.callback(_remove_if_empty, outputs.created)
                    after_workers.enter_context(working_copy(shipped, pool.working_dir))
                    outputs.print(
                        f"The workers run in {pool.working_dir}, and their files stay there."
                    )
                return RayWorkerGroup(config, pool, max(1, int(request["CPU"])), run, outputs)

            return run_node(config, stream, on_finish=on_finish, workers=create_workers)


def _remove_if_empty(directories: Iterable[Path]) -> None:
    """A refused start leaves none of the directories that it has created."""
    for directory in directories:
        with contextlib.suppress(OSError):
            directory.rmdir()


class RayWorkerGroup(WorkerGroup[RayProcess]):
    """A ``WorkerGroup`` with one actor per worker."""

    spans_nodes = True

    def __init__(
        self,
        config: LaunchConfig,
        pool: ActorPool,
        threads: int,
        run: Endpoint,
        outputs: RunOutputs,
    ) -> None:
        self.config = config
        self.pool = pool
        self.threads = threads
        self.run = run
        self.outputs = outputs

        self._capacity: int | None = None
        self.processes: dict[str, RayProcess] = {}
        self._nodes: dict[str, str] = {}
        self._suspected: set[str] = set()

    def reserve(self, count: int) -> int:
        self.pool.update(count, self.outputs.note)
        capacity = self.pool.capacity
        if capacity != self._capacity and capacity < count:
            self.outputs.note(f"Ray has room for {capacity} of {count} workers.")
        self._capacity = capacity
        return capacity

    def start(self, name: str, group: int | None = None) -> None:
        config, run, node = self.config, self.run, self.pool.next_node
        command = config.command
        if config.runner or config.module:  # The command starts with a file of shoal's.
            command[0] = str(node.package / Path(command[0]).relative_to(PACKAGE))
        # Ray shows each actor only its own GPUs, so every local rank is 0.
        environment = build_environment(config, name, 0, run.address, run.token, group, {}) | {
            "OMP_NUM_THREADS": str(self.threads),
            ADVERTISE_VARIABLE: node.address,
            **{key: os.environ[key] for key in TLS_VARIABLES if key in os.environ},
            LEASE_VARIABLE: str(run.lease),
        }
        log = rundir.log_file(config.run_dir, name)
        self.processes[name] = self.pool.start("worker_main.py", command, environment, log)
        self._nodes[name] = node.id
        self.outputs.record("worker_placed", worker=name, host=node.address, node=node.id)

    def reap(self) -> Iterator[tuple[str, int]]:
        for name, process in list(self.processes.items()):
            if process.code is not None:
                del self.processes[name]
                yield name, process.code

    def exclude_node(self, name: str, training: Iterable[str]) -> bool:
        """Stop using the node of a refused worker, unless one of the ``training`` workers is on it."""
        if self._nodes[name] in map(self._nodes.get, training):
            return False
        self._suspected.add(self._nodes[name])
        if len(self._suspected) > self.config.max_restarts:
            return False  # the script is the likelier cause
        self.pool.exclude(self._nodes[name])
        return True

    def list_preempted(self) -> list[str]:
        return [name for name in self.processes if self._nodes[name] in self.pool.draining]
