"""What the doctor looks at outside a run's configuration: versions, threads, ports, disk and clock.

:func:`inspect_machine` touches the machine once; everything that judges works on what it returned.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import platform
import shutil
import socket
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import cast
from urllib.parse import urlsplit

from shoal._support.cpu import available_cpus
from shoal.doctor.findings import Check, ok, trap, warn
from shoal.doctor.run_config import Config, get_section
from shoal.launcher.config import bracketed

CONNECT_SECONDS = 2.0


@dataclass(frozen=True, kw_only=True)
class Machine:
    """The facts about a machine, and about a run directory on it.

    Args:
        python: version of the interpreter.
        system: ``sys.platform``.
        versions: of shoal, torch and torchft; None for what is not installed.
        torchft_error: why torchft cannot be imported; empty if it can.
        cores: processor cores this process may use.
        threads: threads that torch uses per process.
        gpus: that torch finds.
        bind_error: why no port on the loopback address can be listened on; empty if one can.
        free_bytes: free space where the run's checkpoints go (the present directory without one).
        writable: whether the run directory can be written.
        now: the clock, in seconds since 1970.
        newest: when the newest file of the run was written; None without one.
        pid_alive: whether the run's supervisor lives; None when the run has none on record.
        reachable: for ``control``, ``coordinator`` and in a run with groups ``coordinator-0`` and so on the
            address on record, and whether it answers.
    """

    python: str
    system: str
    versions: Mapping[str, str | None]
    torchft_error: str = ""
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
    """Gather the facts.

    Args:
        run: a run directory, or None for the machine alone.
        control: the run's ``control.json``, if it has one.
    """
    import torch

    from shoal.control.client import versions

    place = run if run is not None else Path.cwd()
    control = control or {}
    return Machine(
        python=platform.python_version(),
        system=sys.platform,
        versions=versions(),
        torchft_error=_import_error(),
        cores=available_cpus(),
        threads=torch.get_num_threads(),
        gpus=torch.cuda.device_count(),
        bind_error=bind_error(),
        free_bytes=shutil.disk_usage(place).free,
        writable=_writable(place),
        now=time.time(),
        newest=_newest(run) if run is not None else None,
        pid_alive=_alive(control.get("pid")),
        reachable=_reachable(control),
    )


def bind_error(port: int = 0) -> str:
    """Why ``port`` (0: any free one) of the loopback address cannot be listened on, or ``""``."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
            probe.listen(1)
        except OSError as error:
            return error.strerror or str(error)
    return ""


def is_reachable(host: str, port: int, seconds: float = CONNECT_SECONDS) -> bool:
    """Whether something listens there; an address that means "all of them" is asked locally."""
    host = {"0.0.0.0": "127.0.0.1", "::": "::1", "": "127.0.0.1"}.get(host, host)
    try:
        with socket.create_connection((host, port), timeout=seconds):
            return True
    except OSError:
        return False


def _reachable(control: Mapping[str, object]) -> dict[str, tuple[str, bool]]:
    found: dict[str, tuple[str, bool]] = {}
    host, port = control.get("host"), control.get("port")
    if isinstance(host, str) and isinstance(port, int):
        found["control"] = f"{bracketed(host)}:{port}", is_reachable(host, port)
    coordinators = control.get("coordinators")
    if isinstance(coordinators, list):
        for number, address in enumerate(cast("list[object]", coordinators)):
            place = urlsplit(str(address))
            if place.hostname and place.port:
                name = f"coordinator-{number - 1}" if number else "coordinator"
                found[name] = place.netloc, is_reachable(place.hostname, place.port)
    return found


def _import_error() -> str:
    try:
        importlib.import_module(
            "shoal.distributed.elastic.quorum"
        )  # the one module that imports it
    except Exception as error:  # whatever a broken extension raises is the finding
        return f"{type(error).__name__}: {error}"
    return ""


def _writable(place: Path) -> bool:
    read_only = False
    if hasattr(os, "statvfs"):
        read_only = bool(os.statvfs(place).f_flag & getattr(os, "ST_RDONLY", 0))
    return os.access(place, os.W_OK) and not read_only


def _newest(run: Path) -> float | None:
    times: list[float] = []
    for path in (run / "events.jsonl", run / "run.json", *run.glob("metrics/*.jsonl")):
        with contextlib.suppress(OSError):
            times.append(path.stat().st_mtime)
    return max(times, default=None)


def _alive(pid: object) -> bool | None:
    if not isinstance(pid, int) or pid <= 0:
        return None
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True


"""Judgements on a machine and a run's directory: pure functions of :class:`Machine`."""


TORCHFT_SERIES = "0.2"
KEPT_CHECKPOINTS = 4
CLOCK_SLACK_SECONDS = 5.0
EARLIEST_CLOCK = 1_735_689_600.0  # 1 January 2025: no shoal is older


def machine_checks(machine: Machine, *, workers: int = 1, device: str = "") -> list[Check]:
    """Versions, threads, GPUs and ports.

    Args:
        machine: the facts.
        workers: how many run on this machine.
        device: on which they train; empty if that is not known.
    """
    found = [ok("python", machine.python)]
    for package in ("shoal", "torch"):
        version = machine.versions.get(package)
        if version:
            found.append(ok(package, version))
        else:
            rule = "versions are compared by the packages' metadata"
            found.append(trap(package, "not installed", rule, f"pip install {package}"))
    found += [_torchft(machine), _threads(machine, workers), _gpus(machine, workers, device)]
    if machine.bind_error:
        value = f"none can be listened on ({machine.bind_error})"
        rule = "the supervisor and the coordinator each listen on one"
        fix = "allow listening on 127.0.0.1 (settings of the container or the firewall)"
        found.append(trap("loopback port", value, rule, fix))
    else:
        found.append(ok("loopback port", "a free one can be bound"))
    return found


def _torchft(machine: Machine) -> Check:
    version = machine.versions.get("torchft")
    install = f"pip install 'torchft~={TORCHFT_SERIES}.0'"
    new_python = tuple(int(digits) for digits in machine.python.split(".")[:2]) >= (3, 14)
    if version is None and (machine.system != "linux" or new_python):
        where = "this Python" if machine.system == "linux" else machine.system
        return ok("torchft", f"not made for {where}: fleets have a fixed size here (torchrun)")
    if version is None:
        return trap("torchft", "not installed", "an elastic fleet needs it on Linux", install)
    if not f"{version}.".startswith(f"{TORCHFT_SERIES}."):
        rule = f"this shoal is built on torchft {TORCHFT_SERIES}; others fail without an error"
        return trap("torchft", version, rule, install)
    if machine.torchft_error:
        value = f"{version}, cannot be imported ({machine.torchft_error})"
        rule = "it must fit the installed torch and Python"
        return trap("torchft", value, rule, f"reinstall it: {install} --force-reinstall")
    return ok("torchft", f"{version}, importable")


def _threads(machine: Machine, workers: int) -> Check:
    value = f"{machine.threads} per process, {machine.cores} cores"
    if machine.threads == 1 or machine.threads * workers <= machine.cores:
        return ok("threads", value)
    rule = "with more threads than cores workers wait for each other in every step"
    fix = f"set OMP_NUM_THREADS={max(1, machine.cores // workers)}"
    return warn("threads", f"{value}, {workers} workers", rule, fix)


def _gpus(machine: Machine, workers: int, device: str) -> Check:
    if not machine.gpus:
        return ok("GPUs", "torch finds none: workers train on the processor")
    if device == "cpu" or workers <= machine.gpus:
        return ok("GPUs", f"{machine.gpus}, of which each worker takes one")
    rule = "each worker takes one of its own, and ends with an error where there is none"
    fix = f'start {machine.gpus} at most, or pass device="cpu" to shoal.init'
    return warn("GPUs", f"{machine.gpus}, {workers} workers", rule, fix)


def directory_checks(machine: Machine, config: Config) -> list[Check]:
    """The run's directory and supervisor: can be written, has space, keeps time, answers.

    Args:
        machine: the facts.
        config: ``run.json``, empty if there is none yet.
    """
    found: list[Check] = []
    if not config:
        rule = "the supervisor writes it after the first committed step"
        found.append(warn("run.json", "missing", rule, "look again once a step is committed"))
    if machine.writable:
        found.append(ok("run directory", "writable"))
    else:
        rule = "events, metrics and checkpoints go there"
        fix = "change its permissions, or copy the run to a directory of your own"
        found.append(trap("run directory", "not writable", rule, fix))
    return [*found, _space(machine, config), _clock(machine), *_supervisor(machine)]


def _space(machine: Machine, config: Config) -> Check:
    free = f"{_in_bytes(machine.free_bytes)} free"
    parameters = get_section(config, "model").get("parameters")
    if not isinstance(parameters, int):
        return ok("disk", free)
    kind = str(get_section(config, "optimizer").get("kind"))
    checkpoint = parameters * 4 * (1 + {"sgd": 0, "adam": 2, "adamw": 2}.get(kind, 1))
    value = f"{free}, a checkpoint takes about {_in_bytes(checkpoint)}"
    if machine.free_bytes >= KEPT_CHECKPOINTS * checkpoint:
        return ok("disk", value)
    rule = "a new checkpoint is written beside the old one before that is removed"
    fix = "free some space, or put the run directory on a larger disk"
    level = trap if machine.free_bytes < 2 * checkpoint else warn
    return level("disk", value, rule, fix)


def _in_bytes(count: int) -> str:
    for unit, size in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if count >= size:
            return f"{count / size:,.3g} {unit}" if count < 1e12 else f"{count / 1e12:,.3g} TB"
    return f"{count} B"


def _clock(machine: Machine) -> Check:
    rule = "times in events and metrics are compared across machines"
    if machine.now < EARLIEST_CLOCK:
        return warn("clock", "before 2025", rule, "set the clock (NTP)")
    if machine.newest is not None and machine.newest > machine.now + CLOCK_SLACK_SECONDS:
        value = f"{machine.newest - machine.now:.0f} s behind the run's newest file"
        return warn("clock", value, rule, "synchronise the clocks (NTP)")
    return ok("clock", "plausible" if machine.newest is None else "not behind the run's files")


def _supervisor(machine: Machine) -> list[Check]:
    if machine.pid_alive is None:
        return [ok("supervisor", "the run is not running")]
    if not machine.pid_alive:
        value = "gone, but its control.json is still there"
        rule = "a supervisor that ends in order removes it"
        return [warn("supervisor", value, rule, "go on with `shoal run --resume`")]
    found = [ok("supervisor", "alive")]
    for name, (address, answers) in machine.reachable.items():
        silent = f"{address}, not reachable, though the supervisor lives"
        if answers:
            found.append(ok(f"{name} port", f"{address}, reachable"))
        elif name == "control":
            rule = "workers and `shoal resize` speak to it"
            fix = (
                "look for a firewall, else stop the supervisor and go on with `shoal run --resume`"
            )
            found.append(trap("control port", silent, rule, fix))
        else:
            rule = "workers form a new membership through it; the supervisor restarts it"
            fix = "look again in a few seconds, then at its log in RUN/logs"
            found.append(warn(f"{name} port", silent, rule, fix))
    return found
