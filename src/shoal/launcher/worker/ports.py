"""Reserve a port for a server that starts later."""

from __future__ import annotations

import atexit
import socket
import sys


def reserve_port(host: str = "127.0.0.1") -> int:
    """Return a free port of ``host`` for a server that sets ``SO_REUSEADDR``, as torch's store does.

    On Linux the port stays bound, without listening, so that the kernel gives it to no other socket.
    """
    reserved = socket.socket()
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind((host, 0))
    port = reserved.getsockname()[1]
    atexit.register(reserved.close)
    if sys.platform != "linux":
        reserved.close()
    return port
