"""Run a command in a private network namespace, so loopback counters see only its traffic (Linux).

As a script inside the namespace, this file brings the loopback up and executes its arguments.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import socket
import struct
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

# linux/sockios.h and linux/if.h.
_GET_FLAGS, _SET_FLAGS, _UP = 0x8913, 0x8914, 1
_REQUEST = "16sH14s"


def namespace_prefix() -> list[str] | None:
    """Return the command prefix that enters a new namespace, or None if that is unavailable."""
    tool = shutil.which("unshare")
    if tool is None:
        return None
    enter = [tool, "--net"] if os.geteuid() == 0 else [tool, "--user", "--map-root-user", "--net"]
    found = [*enter, sys.executable, str(Path(__file__).resolve())]
    tried = subprocess.run([*found, "true"], capture_output=True, check=False)
    return found if tried.returncode == 0 else None


def loopback_bytes() -> int:
    """Return the bytes sent over this namespace's loopback, including headers."""
    for line in Path("/proc/self/net/dev").read_text().splitlines():
        name, _, counts = line.partition(":")
        if name.strip() == "lo":
            return int(counts.split()[8])
    raise OSError("/proc/self/net/dev lists no loopback interface.")


def enable_loopback() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        request = struct.pack(_REQUEST, b"lo", 0, b"")
        answer = fcntl.ioctl(any_socket, _GET_FLAGS, request)
        flags = struct.unpack(_REQUEST, answer)[1] | _UP
        fcntl.ioctl(any_socket, _SET_FLAGS, struct.pack(_REQUEST, b"lo", flags, b""))


def main(command: Sequence[str]) -> None:
    enable_loopback()
    os.execvp(command[0], list(command))


if __name__ == "__main__":
    main(sys.argv[1:])
