"""The resources that this process may use: CPUs, memory and open files."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Iterator
from pathlib import Path

from shoal.errors import UsageError

# For cgroup v2 and v1: the limit, the usage, and the prefix of the keys in memory.stat.
_CGROUP_FILES = (
    ("memory.max", "memory.current", ""),
    ("memory.high", "memory.current", ""),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
)
_BASE_FILES = 64
# A worker connects to each peer in up to three process groups, and may also serve its rendezvous
# and state. The supervisor has about as many connections per worker.
_FILES_PER_WORKER = 6
_RAISED_LIMIT = 65_536


def available_cpus() -> int:
    """Return the size of the affinity mask, capped by the cgroup CPU quota (rounded up).

    ``docker --cpus`` and Kubernetes limits set a quota and leave the affinity mask unchanged.
    """
    affinity = getattr(os, "sched_getaffinity", None)
    cpus = len(affinity(0)) if affinity is not None else os.cpu_count() or 1
    return math.ceil(min(cpus, cgroup_cpu_quota()))


def cgroup_cpu_quota(root: Path = Path("/")) -> float:
    """Return the tightest quota, in CPUs, of this process's cgroup and its ancestors, or infinity."""
    cpus = math.inf
    for directory in cgroup_directories(root, "cpu"):
        for files in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):  # v2, v1
            with contextlib.suppress(OSError, ValueError):  # "max" means unlimited
                quota, period = (int(n) for f in files for n in (directory / f).read_text().split())
                if quota > 0 and period > 0:
                    cpus = min(cpus, quota / period)
    return cpus


def cgroup_directories(root: Path, controller: str) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and its ancestors. Some may not exist."""
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="replace").splitlines()
    except OSError:
        return
    for line in lines:
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers or controller in controllers.split(","):
            mount = root / "sys/fs/cgroup" / (controller if controllers else "")
            # In a container the path may be the host's, and the quota is at the mount point.
            group = Path(path.lstrip("/"))
            yield from (mount / level for level in (group, *group.parents))


def available_memory_bytes(root: Path = Path("/")) -> float:
    """Return the least that the machine, this process's cgroup and its ancestors have left.

    Cached files count as free, because the kernel can drop them. Without ``/proc`` this is infinite.
    """
    found = [math.inf]
    with contextlib.suppress(OSError, KeyError):
        found.append(1024 * _read_table(root / "proc/meminfo")["MemAvailable:"])
    for directory in cgroup_directories(root, "memory"):
        for *files, prefix in _CGROUP_FILES:
            with contextlib.suppress(OSError, ValueError):  # "max" means unlimited
                limit, used = (int((directory / file).read_text()) for file in files)
                table = _read_table(directory / "memory.stat")
                cached = sum(table.get(f"{prefix}{age}_file", 0) for age in ("active", "inactive"))
                found.append(limit - used + cached)
    return min(found)


def _read_table(path: Path) -> dict[str, int]:
    rows = map(str.split, path.read_text().splitlines())
    return {name: int(value) for name, value, *_ in rows}


def require_open_files(workers: int) -> None:
    """Raise this process's soft limit, or raise ``UsageError`` if the fleet would exceed the hard one."""
    import resource

    needed = _BASE_FILES + _FILES_PER_WORKER * workers
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return
    # Leave room for the fleet to grow.
    wanted = max(soft, needed, _RAISED_LIMIT)
    wanted = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        soft = wanted
    if soft < needed:
        raise UsageError(
            f"A fleet of {workers} workers needs {needed} open files per process, but the limit is "
            f"{soft}. Use fewer workers, or raise the hard limit (`ulimit -Hn`) in "
            "/etc/security/limits.conf or with Docker's --ulimit nofile."
        )
