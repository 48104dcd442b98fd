"""Start and signal the worker processes on this machine."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import signal
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

from shoal._support.fs import write_json
from shoal._support.limits import available_cpus
from shoal._support.worker_env import (
    ADAPT_VARIABLE,
    ADVERTISE_VARIABLE,
    BUCKET_URL_VARIABLE,
    CHECKPOINT_SECONDS_VARIABLE,
    COMMAND_VARIABLE,
    CONTROL_VARIABLE,
    FIRST_SIZE_VARIABLE,
    GROUP_VARIABLE,
    LEASE_VARIABLE,
    OVERRIDES_VARIABLE,
    PATIENCE_VARIABLE,
    REPLICA_SIZE_VARIABLE,
    RESUME_ARGUMENTS_VARIABLE,
    RESUME_VARIABLE,
    RUN_DIR_VARIABLE,
    RUN_FILES_VARIABLE,
    START_SEED_VARIABLE,
    SUPERVISOR_FILE_VARIABLE,
    TOKEN_FILE_VARIABLE,
    TOKEN_VARIABLE,
    WORKER_VARIABLE,
)
from shoal.distributed.control.event_script import worker_counts
from shoal.frameworks.command import build_variables
from shoal.launcher.config import LaunchConfig
from shoal.launcher.forking.client import FORK_VARIABLE, ChildProcess
from shoal.launcher.membership.devices import DeviceHealth
from shoal.launcher.membership.size import NO_LIMIT
from shoal.launcher.membership.watchdog import is_running
from shoal.launcher.rundir import has_trained, log_file
from shoal.launcher.worker.kept_files import KeptFiles
from shoal.launcher.worker.processes import ProcessManager
from shoal.launcher.worker.setup_files import describe_run
from shoal.launcher.worker.stacks import fetch_stacks

# Lets backward reuse one gradient's memory for the next. glibc's thread cache keeps the padding of
# aligned allocations, which leaves a freed block too small, so the heap grows by the model's size.
# Trimming less often saves page faults. It also fixes the mmap threshold, here at its usual maximum.
# Larger tensors get new pages in every step, and huge pages save most of those faults (glibc 2.35 or later).
MALLOC_TUNABLES = (
    "glibc.malloc.tcache_count=0:glibc.malloc.hugetlb=1"
    f":glibc.malloc.trim_threshold={256 << 20}:glibc.malloc.mmap_threshold={32 << 20}"
)


@dataclass(frozen=True)
class Endpoint:
    """How workers reach their supervisor. They write the run's files only while ``lease`` exists."""

    address: str
    token: str
    lease: Path | None = None


class WorkerProcess(Protocol):
    def send(self, signum: int) -> None: ...
    def kill(self) -> None: ...


class WorkerGroup[ProcessT: WorkerProcess](Protocol):
    """The workers that a launcher starts itself. The defaults are those of a single machine."""

    spans_nodes: bool = False
    processes: dict[str, ProcessT]

    def start(self, name: str, group: int | None = None) -> None: ...

    def reap(self) -> Iterator[tuple[str, int]]: ...

    def __contains__(self, name: str) -> bool:
        return name in self.processes

    def reserve(self, count: int) -> int:
        """Request resources for ``count`` workers, and return how many can run now."""
        return NO_LIMIT

    def terminate(self, name: str, signum: int = signal.SIGTERM) -> None:
        """Tell a worker to end, if it is in this group."""
        if name in self.processes:
            self.processes[name].send(signum)

    def kill(self, name: str) -> bool:
        """Send SIGKILL to a worker and its children. Return False if it is not in this group."""
        if name in self.processes:
            self.processes[name].kill()
        return name in self.processes

    def kill_hung(self, names: Iterable[str], run_dir: Path) -> dict[str, str]:
        """Kill those of the workers that are in this group, and return the Python stacks that they print."""
        own = [name for name in names if name in self.processes]
        logs = {name: log_file(run_dir, name) for name in own if self._handles_signals(name)}
        stacks = fetch_stacks(logs, lambda name, signum: self.processes[name].send(signum))
        for name in own:
            self.kill(name)
        return {name: stack for name, stack in stacks.items() if stack}

    def _handles_signals(self, name: str) -> bool:
        return True

    def exclude_node(self, name: str, training: Iterable[str]) -> bool:
        """Stop using the node of a refused worker, and return whether it can be placed on another."""
        return False

    def list_preempted(self) -> list[str]:
        """Return the workers whose node is about to be removed. A notice for this one goes to the launcher."""
        return []


class LocalWorkerGroup(WorkerGroup[ChildProcess]):
    """The workers on this machine. They can outlive a supervisor on another one."""

    def __init__(self, config: LaunchConfig, process_manager: ProcessManager) -> None:
        self._config = config
        self._process_manager = process_manager
        self._endpoint = Endpoint("", "")
        self._file: Path | None = None
        self._variables: dict[str, str] = {}
        self.processes: dict[str, ChildProcess] = {}
        self.devices = DeviceHealth()
        self._unkillable: set[str] = set()
        self._host_id = secrets.token_hex(8)

    def set_endpoint(
        self, config: LaunchConfig, endpoint: Endpoint, *, may_change: bool = False
    ) -> None:
        """Direct the running workers and later ones to a supervisor, which another one may replace."""
        self._config = config
        self._endpoint = endpoint
        lease = str(endpoint.lease or "")
        if may_change and self._file is None:
            self._file = self._process_manager.directory / "supervisor.json"
        if self._file is not None:
            write_json(self._file, {"address": endpoint.address, "lease": lease}, fsync=False)
        self._variables = (
            {SUPERVISOR_FILE_VARIABLE: str(self._file)} if may_change else {LEASE_VARIABLE: lease}
        )

    def start(self, name: str, group: int | None = None) -> None:
        """Start a worker, or raise ``OSError``. One that waits for its fork starts in :meth:`reap`."""
        config = self._config
        device = self.devices.assign(name, self.processes, time.monotonic())
        control = self._endpoint.address, self._endpoint.token
        environment = build_environment(config, name, device, *control, group) | self._variables
        if config.shared_gpus:
            # NCCL refuses two ranks with the same host id and GPU. With other ids it takes them for two
            # machines, and connects them through its network transport.
            host, gpu = divmod(device, config.shared_gpus)
            environment |= {"LOCAL_RANK": str(gpu), "NCCL_HOSTID": f"{self._host_id}-{host}"}
        process = self._process_manager.start(
            "worker_main.py", config.command, environment, log_file(config.run_dir, name)
        )
        self._process_manager.after_exit(process, partial(self._put_back_files, name))
        self.processes[name] = process

    def _handles_signals(self, name: str) -> bool:
        pid = self.processes[name].pid
        return pid is not None and is_running(pid)

    def _put_back_files(self, name: str) -> None:
        """A worker that was killed during its set-up may have no successor that does this."""
        kept = KeptFiles(self._config.run_dir.resolve(), name)
        with contextlib.suppress(OSError):  # The files stay in the store for the next worker.
            kept.put_back_all()
        if message := kept.take_message():
            self._process_manager.print_line(message)

    def reap(self) -> Iterator[tuple[str, int]]:
        """Yield the name and exit code of each worker that exited since the last call."""
        for name, process in list(self.processes.items()):
            code = process.poll()
            if code is not None:
                self._process_manager.forget(process)
                del self.processes[name]
                if process.has_survived_kill:
                    self._unkillable.add(name)
                    self._process_manager.print_line(
                        f"{name} (pid {process.pid}) survived SIGKILL, and is left behind."
                    )
                yield name, code

    def exclude_occupied_device(self, name: str) -> None:
        """Set aside the device of a reaped worker whose process still exists."""
        if name in self._unkillable:
            self._unkillable.remove(name)
            self.devices.exclude(name, f"{name} has survived SIGKILL, so its driver may hang.")

    def discard(self, names: Iterable[str] | None = None) -> None:
        """Kill workers, by default all, and forget them without reporting their exits."""
        names = list(self.processes if names is None else names)
        for name in names:
            self.processes[name].kill()
        for name in names:
            process = self.processes.pop(name)
            process.wait()
            self._process_manager.forget(process)


def threads_per_worker(config: LaunchConfig) -> int:
    """Divide the CPUs among the largest number of local workers that the run plans.

    The value is fixed for the run, because the thread count changes floating-point sums.
    """
    max_workers = max(worker_counts(config.events, config.start, config.minimum))
    return max(1, available_cpus() // max_workers)


def build_environment(
    config: LaunchConfig,
    name: str,
    local_rank: int,
    control: str,
    token: str,
    group: int | None = None,
    inherited: Mapping[str, str] = os.environ,
) -> dict[str, str]:
    """Build a worker's environment. ``local_rank`` selects its GPU and is reused after it exits."""
    environment = {
        "OMP_NUM_THREADS": str(threads_per_worker(config)),
        # Gloo then reads all addresses from the store in one request, not two per peer.
        "GLOO_ENABLE_STORE_V2_API": "1",
        "GLIBC_TUNABLES": MALLOC_TUNABLES,
        "PYTHONFAULTHANDLER": "1",
        **inherited,
        "PYTHONUNBUFFERED": "1",
        "PYTHONHASHSEED": str(config.hash_seed),
        START_SEED_VARIABLE: str(config.shared_fields["start_seed"]),
        OVERRIDES_VARIABLE: json.dumps(config.overrides.to_dict()),
        CONTROL_VARIABLE: control,
        TOKEN_VARIABLE: token,
        WORKER_VARIABLE: name,
        "LOCAL_RANK": str(local_rank),
        "LOCAL_WORLD_SIZE": str(max(config.start, local_rank + 1)),
        "TORCHELASTIC_ERROR_FILE": str(
            log_file(config.run_dir.resolve(), name).with_suffix(".json")
        ),
        ADVERTISE_VARIABLE: config.reachable,
        RUN_DIR_VARIABLE: str(config.run_dir.resolve()),
        BUCKET_URL_VARIABLE: config.bucket_url,
        PATIENCE_VARIABLE: str(config.patience_seconds),
    }
    optional = (
        TOKEN_FILE_VARIABLE,
        RESUME_VARIABLE,
        GROUP_VARIABLE,
        REPLICA_SIZE_VARIABLE,
        CHECKPOINT_SECONDS_VARIABLE,
        SUPERVISOR_FILE_VARIABLE,
        LEASE_VARIABLE,
        RUN_FILES_VARIABLE,
        RESUME_ARGUMENTS_VARIABLE,
        ADAPT_VARIABLE,
        FIRST_SIZE_VARIABLE,
        COMMAND_VARIABLE,
    )
    for key in optional:
        environment.pop(key, None)  # These would be an enclosing run's.
    if config.joins_training or has_trained(config.run_dir):
        environment[RUN_FILES_VARIABLE] = describe_run(config.run_dir, config.started_at)
    if config.is_checkpoint_interval_given:
        environment[CHECKPOINT_SECONDS_VARIABLE] = str(config.checkpoint_seconds)
    if group is not None:
        environment[GROUP_VARIABLE] = str(group)
    if config.allows_fsdp:
        environment[REPLICA_SIZE_VARIABLE] = str(config.replica_size)
    if config.resume_arguments or config.local_batch:
        environment[RESUME_ARGUMENTS_VARIABLE] = "1"
    environment |= build_variables(config.overrides.adapt, config.user_command)
    if not config.forks:
        environment[FORK_VARIABLE] = "0"
    if config.resume:
        environment[RESUME_VARIABLE] = "1"
    return environment
