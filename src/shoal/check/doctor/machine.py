"""Inspect and check a machine's versions, threads, ports, disk and clock.

:func:`inspect_machine` does all the I/O. The checks are pure functions of its result.
"""

from __future__ import annotations

import contextlib
import os
import platform
import re
import shutil
import socket
import sys
import time
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from shoal._support import private_names
from shoal._support.format import format_bytes
from shoal._support.limits import available_cpus
from shoal._support.processes import is_running
from shoal.check.doctor.findings import Check, ok
from shoal.check.doctor.run_config import Config, get_section
from shoal.distributed.control.http import join_address

CONNECT_SECONDS = 2.0

KEPT_CHECKPOINTS = 4
CLOCK_SLACK_SECONDS = 5.0
EARLIEST_CLOCK = 1_735_689_600.0  # 1 January 2025, before shoal's first release


@dataclass(frozen=True, kw_only=True)
class Machine:
    """Facts about a machine and a run directory on it.

    Attributes:
        system: ``sys.platform``.
        versions: Versions of shoal and torch. None if not installed.
        cores: CPUs available to this process, respecting cgroup quotas.
        threads: torch's threads per process.
        bind_error: The error from listening on loopback, if any.
        free_bytes: Free space in the run directory, or else the working directory.
        now: The current Unix time.
        newest: Modification time of the run's newest file.
        pid_alive: Whether the supervisor is alive. None if none is recorded.
        reachable: The address and reachability of ``control``.
    """

    python: str
    system: str
    versions: Mapping[str, str | None]
    missing_torch_names: tuple[str, ...] = ()
    cores: int
    threads: int
    gpus: int = 0
    bind_error: str = ""
    free_bytes: int
    writable: bool = True
    now: float
    newest: float | None = None
    pid_alive: bool | None = None
    reachable: Mapping[str, tuple[str, bool]] = field(default_factory=dict)


def inspect_machine(
    run: Path | None = None, control: Mapping[str, object] | None = None
) -> Machine:
    """Collect the facts. ``control`` is the content of the run's ``control.json``."""
    import torch

    from shoal.distributed.control.client import versions

    location = run if run is not None else Path.cwd()
    control = control or {}
    return Machine(
        python=platform.python_version(),
        system=sys.platform,
        versions=versions(),
        missing_torch_names=_list_missing_torch_names(),
        cores=available_cpus(),
        threads=torch.get_num_threads(),
        gpus=torch.cuda.device_count(),
        bind_error=bind_error(),
        free_bytes=shutil.disk_usage(location).free,
        writable=_is_writable(location),
        now=time.time(),
        newest=_newest_mtime(run) if run is not None else None,
        pid_alive=_is_alive(control.get("pid")),
        reachable=_probe_endpoints(control),
    )


def _list_missing_torch_names() -> tuple[str, ...]:
    with warnings.catch_warnings(action="ignore"):  # Some of these modules warn on import.
        return tuple(
            name
            for names in private_names.list_declared()
            # Sharding needs a later torch than the rest, and says so itself.
            if names.package.partition(".")[0] == "torch" and names is not private_names.SHARDING
            for name in names.list_missing()
        )


def bind_error(port: int = 0) -> str:
    """Return the error from listening on a loopback port (0 for any), or an empty string."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
            probe.listen(1)
        except OSError as error:
            return error.strerror or str(error)
    return ""


def is_reachable(host: str, port: int, seconds: float = CONNECT_SECONDS) -> bool:
    """Return whether a TCP connection succeeds. Wildcard addresses are tried on loopback."""
    host = {"0.0.0.0": "127.0.0.1", "::": "::1", "": "127.0.0.1"}.get(host, host)
    try:
        with socket.create_connection((host, port), timeout=seconds):
            return True
    except OSError:
        return False


def _probe_endpoints(control: Mapping[str, object]) -> dict[str, tuple[str, bool]]:
    host, port = control.get("host"), control.get("port")
    if isinstance(host, str) and isinstance(port, int):
        return {"control": (join_address(host, port), is_reachable(host, port))}
    return {}


def _is_writable(location: Path) -> bool:
    read_only = False
    if hasattr(os, "statvfs"):
        read_only = bool(os.statvfs(location).f_flag & getattr(os, "ST_RDONLY", 0))
    return os.access(location, os.W_OK) and not read_only


def _newest_mtime(run: Path) -> float | None:
    times: list[float] = []
    for path in (run / "events.jsonl", run / "run.json", *run.glob("metrics/*.jsonl")):
        with contextlib.suppress(OSError):
            times.append(path.stat().st_mtime)
    return max(times, default=None)


def _is_alive(pid: object) -> bool | None:
    return is_running(pid) if isinstance(pid, int) and pid > 0 else None


def machine_checks(machine: Machine, *, workers: int = 1, device: str = "") -> Iterator[Check]:
    """Check versions, threads, GPUs and ports for ``workers`` local workers on ``device``."""
    yield ok("python", machine.python)
    for package in ("shoal", "torch"):
        version = machine.versions.get(package)
        if version:
            yield ok(package, version)
        else:
            yield Check(
                name=package,
                level="trap",
                value="not installed",
                rule="The version handshake needs the package's metadata",
                fix=f"pip install {package}",
            )
    yield from _check_torch_release(machine)
    yield _check_threads(machine, workers)
    yield _check_gpus(machine, workers, device)
    if machine.bind_error:
        yield Check(
            name="loopback port",
            level="trap",
            value=f"cannot listen ({machine.bind_error})",
            rule="The supervisor and the workers need ports",
            fix="Configure the container or firewall to allow listening on 127.0.0.1",
        )
    else:
        yield ok("loopback port", "available")


def _check_torch_release(machine: Machine) -> Iterator[Check]:
    from shoal._support.torch_internals import NEWEST_TESTED, OLDEST_TESTED

    tested = "torch {}.{} to {}.{}".format(*OLDEST_TESTED, *NEWEST_TESTED)
    release = tuple(map(int, re.findall(r"\d+", machine.versions.get("torch") or "")[:2]))
    if machine.missing_torch_names:
        yield Check(
            name="torch release",
            level="warn",
            value=f"lacks {', '.join(machine.missing_torch_names)}",
            rule="The features that use these private names warn or stop with an error",
            fix=f"Upgrade shoal, or install {tested}",
        )
    elif release > NEWEST_TESTED:
        yield ok("torch release", f"newer than the tested {tested}. `shoal check` tests a script")


def _check_threads(machine: Machine, workers: int) -> Check:
    value = f"{machine.threads} per process, {machine.cores} cores"
    if machine.threads == 1 or machine.threads * workers <= machine.cores:
        return ok("threads", value)
    threads = max(1, machine.cores // workers)
    return Check(
        name="threads",
        level="warn",
        value=f"{value}, {workers} workers",
        rule="Oversubscribed CPUs make workers wait for each other on every step",
        fix=f"Set OMP_NUM_THREADS={threads}",
    )


def _check_gpus(machine: Machine, workers: int, device: str) -> Check:
    if not machine.gpus:
        return ok("GPUs", "none found, so workers train on the CPU")
    if device == "cpu" or workers <= machine.gpus:
        return ok("GPUs", f"{machine.gpus}, one per worker")
    return Check(
        name="GPUs",
        level="warn",
        value=f"{machine.gpus}, {workers} workers",
        rule="Workers take turns on a GPU with --share-gpus, and are refused without it",
        fix=f'Start at most {machine.gpus} workers, or pass device="cpu" to shoal.init',
    )


def directory_checks(machine: Machine, config: Config) -> Iterator[Check]:
    """Check a run directory's permissions, free space, timestamps and supervisor."""
    if not config:
        yield Check(
            name="run.json",
            level="warn",
            value="missing",
            rule="It is written after the first committed step",
            fix="Check again after the first step",
        )
    if machine.writable:
        yield ok("run directory", "writable")
    else:
        yield Check(
            name="run directory",
            level="trap",
            value="not writable",
            rule="Events, metrics and checkpoints are written there",
            fix="Change its permissions, or copy the run to a writable directory",
        )
    yield _check_disk(machine, config)
    yield _check_clock(machine)
    yield from _check_supervisor(machine)


def _check_disk(machine: Machine, config: Config) -> Check:
    free = f"{format_bytes(machine.free_bytes, decimal=True)} free"
    parameters = get_section(config, "model").get("parameters")
    if not isinstance(parameters, int):
        return ok("disk", free)
    kind = str(get_section(config, "optimizer").get("kind"))
    checkpoint = parameters * 4 * (1 + {"sgd": 0, "adam": 2, "adamw": 2}.get(kind, 1))
    value = f"{free}, a checkpoint takes about {format_bytes(checkpoint, decimal=True)}"
    if machine.free_bytes >= KEPT_CHECKPOINTS * checkpoint:
        return ok("disk", value)
    return Check(
        name="disk",
        level="trap" if machine.free_bytes < 2 * checkpoint else "warn",
        value=value,
        rule="A new checkpoint is written before the old one is removed",
        fix="Free some space, or move the run directory to a larger disk",
    )


def _check_clock(machine: Machine) -> Check:
    if machine.now < EARLIEST_CLOCK:
        return Check(
            name="clock",
            level="warn",
            value="before 2025",
            rule="Timestamps are compared across machines",
            fix="Set the clock (NTP)",
        )
    if machine.newest is not None and machine.newest > machine.now + CLOCK_SLACK_SECONDS:
        return Check(
            name="clock",
            level="warn",
            value=f"{machine.newest - machine.now:.0f} s behind the run's newest file",
            rule="Timestamps are compared across machines",
            fix="Synchronize the clocks (NTP)",
        )
    return ok("clock", "plausible" if machine.newest is None else "not behind the run's files")


def _check_supervisor(machine: Machine) -> Iterator[Check]:
    if machine.pid_alive is None:
        yield ok("supervisor", "the run is not running")
    elif not machine.pid_alive:
        yield Check(
            name="supervisor",
            level="warn",
            value="not running, but control.json still exists",
            rule="The supervisor did not shut down cleanly",
            fix="Continue with `shoal run --resume`",
        )
    else:
        yield ok("supervisor", "alive")
        for name, (address, answers) in machine.reachable.items():
            if answers:
                yield ok(f"{name} port", f"{address}, reachable")
            else:
                yield Check(
                    name="control port",
                    level="trap",
                    value=f"{address}, not reachable although the supervisor is running",
                    rule="Workers and `shoal resize` connect to this port",
                    fix="Check the firewall, or stop the supervisor and use `shoal run --resume`",
                )
