"""A proxy that injects faults into a server's replies."""

from __future__ import annotations

import contextlib
import re
import socket
import threading
from collections.abc import Sequence
from dataclasses import dataclass

from shoal.control.http import join_address, listen, split_address

_RANGE = re.compile(rb"Content-Range: bytes (\d+)-")


@dataclass(frozen=True)
class Fault:
    """What happens to one connection's bytes from the server; counted from its first byte.

    Args:
        cut: hang up after so many bytes.
        flip: change this byte.
        flip_payload: change the byte of this offset in a body given by "Content-Range".
        stall: say nothing after so many bytes.
        pause: after so many bytes, wait for ``FaultyServer.go_on``.
        trickle: one byte every 20 ms.
    """

    cut: int | None = None
    flip: int | None = None
    flip_payload: int | None = None
    stall: int | None = None
    pause: int | None = None
    trickle: bool = False


class FaultyServer:
    """Passes connections on to ``target``; connection i suffers ``faults[i]``, later ones nothing."""

    def __init__(self, target: str, faults: Sequence[Fault]):
        self._target, self._faults = split_address(target), list(faults)
        self._listening = listen("127.0.0.1")
        self.address = join_address("127.0.0.1", self._listening.getsockname()[1])
        self.reached, self.go_on, self._closed = (threading.Event() for _ in range(3))
        self._threads: list[threading.Thread] = []
        self._sockets: list[socket.socket] = []
        self._start(self._accept)

    def __enter__(self) -> FaultyServer:
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self.go_on.set()
        for one in [self._listening, *self._sockets]:
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
            one.close()
        for thread in self._threads:
            thread.join(10)
            assert not thread.is_alive()

    def _start(self, target, *arguments) -> None:
        thread = threading.Thread(target=target, args=arguments, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listening.accept()
                self._sockets.append(client)
                try:
                    server = socket.create_connection(self._target, 10)
                except OSError:
                    client.close()
                    continue
                server.settimeout(None)
                self._sockets.append(server)
                fault = self._faults.pop(0) if self._faults else Fault()
                self._start(self._forward, client, server)
                self._start(self._spoil, server, client, fault)

    def _forward(self, client: socket.socket, server: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := client.recv(65536):
                server.sendall(data)
        with contextlib.suppress(OSError):
            server.shutdown(socket.SHUT_RDWR)

    def _spoil(self, server: socket.socket, client: socket.socket, fault: Fault) -> None:
        passed, origin = 0, None
        with contextlib.suppress(OSError):
            while data := bytearray(server.recv(65536)):
                if fault.flip is not None and passed <= fault.flip < passed + len(data):
                    data[fault.flip - passed] ^= 1
                start = _RANGE.search(data)
                if start is not None:
                    # Where in this stream byte 0 of the payload would be; a head is one piece.
                    origin = passed + data.index(b"\r\n\r\n", start.start()) + 4 - int(start[1])
                if fault.flip_payload is not None and origin is not None:
                    spoiled = origin + fault.flip_payload - passed
                    if 0 <= spoiled < len(data):
                        data[spoiled] ^= 1
                for limit in (fault.cut, fault.stall, fault.pause):
                    if limit is not None and passed <= limit < passed + len(data):
                        client.sendall(data[: limit - passed])
                        data, passed = data[limit - passed :], limit
                        if limit == fault.cut:
                            break
                        self.reached.set()
                        if limit == fault.stall:
                            self._closed.wait(60)
                            return
                        self.go_on.wait(60)
                if fault.cut is not None and passed >= fault.cut:
                    break
                if fault.trickle:
                    for byte in data:
                        client.sendall(bytes([byte]))
                        if self._closed.wait(0.02):
                            return
                client.sendall(data)
                passed += len(data)
        for one in (client, server):
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
