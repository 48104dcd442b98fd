"""A proxy that injects faults into a server's replies."""

from __future__ import annotations

import contextlib
import re
import socket
import threading
from collections.abc import Sequence
from dataclasses import dataclass

from shoal.distributed.control import security
from shoal.distributed.control.connection import Connection
from shoal.distributed.control.http import join_address, listen

_RANGE = re.compile(rb"Content-Range: bytes (\d+)-")


@dataclass(frozen=True)
class Fault:
    """A fault in one connection's response. Offsets count from the server's first byte after the challenge.

    Args:
        cut: Close the connection at this offset.
        flip: Corrupt the byte at this offset.
        flip_payload: Corrupt this payload offset in a body with a "Content-Range".
        stall: Stop sending at this offset.
        pause: Wait for ``FaultyServer.resume`` at this offset.
        trickle: Send one byte every 20 ms.
    """

    cut: int | None = None
    flip: int | None = None
    flip_payload: int | None = None
    stall: int | None = None
    pause: int | None = None
    trickle: bool = False


class FaultyServer:
    """A proxy for ``target`` that applies ``faults[i]`` to connection i and no fault to later ones.

    A proof holds for one listener only, so the proxy needs the token.
    """

    def __init__(self, target: str, faults: Sequence[Fault], token: str = "the run's secret"):
        self._target, self._faults, self._token = target, list(faults), token
        self._listening = listen("127.0.0.1")
        self.address = join_address("127.0.0.1", self._listening.getsockname()[1])
        self.reached, self.resume, self._closed = (threading.Event() for _ in range(3))
        self.connections = 0
        self._threads: list[threading.Thread] = []
        self._sockets: list[socket.socket] = []
        self._start(self._accept)

    def __enter__(self) -> FaultyServer:
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self.resume.set()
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
                self.connections += 1
                self._sockets.append(client)
                try:
                    upstream = Connection(self._target, self._token, 10)
                    proofs = self._answer(client), upstream._headers[security.PROOF_HEADER].encode()
                except OSError:
                    client.close()
                    continue
                server = upstream.socket
                server.settimeout(None)
                self._sockets.append(server)
                fault = self._faults.pop(0) if self._faults else Fault()
                self._start(self._forward, client, server, proofs)
                self._start(self._spoil, server, client, fault)

    def _answer(self, client: socket.socket) -> bytes:
        """Answer the client's challenge, and return the proof that it will send."""
        challenge = client.recv(65536).decode().partition(f"{security.CHALLENGE_HEADER}: ")[2][:32]
        theirs, ours = security.compute_proofs(self._token, self.address, challenge, "proxy")
        headers = f"{security.CHALLENGE_HEADER}: proxy\r\n{security.PROOF_HEADER}: {ours}"
        client.sendall(f"HTTP/1.1 403\r\nContent-Length: 0\r\n{headers}\r\n\r\n".encode())
        return theirs.encode()

    def _forward(
        self, client: socket.socket, server: socket.socket, proofs: tuple[bytes, bytes]
    ) -> None:
        with contextlib.suppress(OSError):
            while data := client.recv(65536):
                server.sendall(data.replace(*proofs))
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
                    # The stream offset of payload byte 0. The headers arrive in one chunk.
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
                        self.resume.wait(60)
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
