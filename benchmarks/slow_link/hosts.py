"""Network namespaces with rate-limited links to one switch. Needs Linux, root and iproute2."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

ADDRESSES = tuple(f"198.18.0.{number}" for number in range(1, 5))
INTERFACE = "eth0"
# With a common /dev/shm, shoal would send weights through it instead of the link.
_PRIVATE_SHM = ("sh", "-c", 'mount -t tmpfs none /dev/shm && exec "$@"', "sh")


@contextmanager
def linked_hosts(count: int, megabits_per_second: int) -> Iterator[list[list[str]]]:
    """Yield a command prefix for each host. The limit applies to each direction."""
    if os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("tc")):
        raise SystemExit(
            "This benchmark creates network namespaces. Run it as root, with iproute2."
        )
    switch, *names = [f"shoal-bench-{os.getpid()}-{number}" for number in range(count + 1)]
    # A larger burst would let compressed gradients pass without delay.
    limit = f"rate {megabits_per_second}mbit burst 4kb latency 50ms"
    with ExitStack() as cleanup:
        for name in (switch, *names):
            _run(f"ip netns add {name}")
            cleanup.callback(_run, f"ip netns delete {name}")
        _run(f"ip -n {switch} link add bridge0 up type bridge")
        for rank, name in enumerate(names):
            port = f"port{rank}"
            _run(f"ip -n {switch} link add {port} type veth peer name {INTERFACE} netns {name}")
            _run(f"ip -n {switch} link set {port} master bridge0 up")
            _run(f"ip -n {name} address add {ADDRESSES[rank]}/24 dev {INTERFACE}")
            _run(f"ip -n {name} link set lo up")
            _run(f"ip -n {name} link set {INTERFACE} up")
            _run(f"tc -n {name} qdisc add dev {INTERFACE} root tbf {limit}")
            if count > 2:  # with one sender, its limit is also the receiver's
                _run(f"tc -n {switch} qdisc add dev {port} root tbf {limit}")
        yield [["ip", "netns", "exec", name, *_PRIVATE_SHM] for name in names]


def _run(command: str) -> None:
    subprocess.run(command.split(), check=True)
