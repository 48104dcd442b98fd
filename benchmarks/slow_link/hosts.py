"""Network namespaces with rate-limited links to one switch. Needs Linux, root and iproute2."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

ADDRESSES = tuple(f"198.18.0.{number}" for number in range(1, 5))
INTERFACE = "eth0"
TX_BYTES = f"/sys/class/net/{INTERFACE}/statistics/tx_bytes"
_HEADER_BYTES = 66  # Ethernet, IP, and TCP with time stamps
# With a common /dev/shm, shoal would send weights through it instead of the link.
_PRIVATE_SHM = ("sh", "-c", 'mount -t tmpfs none /dev/shm && exec "$@"', "sh")


@dataclass(frozen=True)
class Hosts:
    """The namespaces of the hosts, and of their switch."""

    switch: str
    names: list[str]

    @property
    def prefixes(self) -> list[list[str]]:
        """What starts a command on each host."""
        return [["ip", "netns", "exec", name, *_PRIVATE_SHM] for name in self.names]

    def limit(self, bits_per_second: int, burst_bytes: int = 4096) -> None:
        """Limit each direction of every link."""
        # A larger burst would let compressed messages pass without delay. The queue holds at least
        # ten packets, since TCP stalls for seconds on a shorter one.
        burst = burst_bytes if bits_per_second > 1e6 else 1600
        queue = max(bits_per_second // 160 + burst, 10 * 1514)
        limit = f"rate {bits_per_second}bit burst {burst} limit {queue}"
        for rank, name in enumerate(self.names):
            _run(f"tc -n {name} qdisc add dev {INTERFACE} root tbf {limit}")
            if len(self.names) > 2:  # with one sender, its limit is also the receiver's
                _run(f"tc -n {self.switch} qdisc add dev port{rank} root tbf {limit}")

    def count_sent(self) -> tuple[int, dict[tuple[str, str], int]]:
        """Return the bytes that all interfaces have sent, and those of each open TCP socket by its ends.

        Both include the packets' headers.
        """
        total = 0
        sockets = {}
        for name in self.names:
            total += int(_run(f"ip netns exec {name} cat {TX_BYTES}"))
            for line in _run(f"ip netns exec {name} ss -HOtin state established").splitlines():
                local, peer = line.split()[2:4]
                counters = dict(re.findall(r"\b(bytes_sent|segs_out):(\d+)", line))
                headers = _HEADER_BYTES * int(counters.get("segs_out", 0))
                if local.rpartition(":")[0] != peer.rpartition(":")[0]:
                    sockets[local, peer] = int(counters.get("bytes_sent", 0)) + headers
        return total, sockets


@contextmanager
def linked_hosts(count: int) -> Iterator[Hosts]:
    """Create hosts whose links have no limit yet."""
    if os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("tc")):
        raise SystemExit(
            "This benchmark creates network namespaces. Run it as root, with iproute2."
        )
    switch, *names = [f"shoal-bench-{os.getpid()}-{number}" for number in range(count + 1)]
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
        yield Hosts(switch, names)


def _run(command: str) -> str:
    return subprocess.run(command.split(), check=True, stdout=subprocess.PIPE, text=True).stdout
