"""Let a launcher make its workers' requests to the run's bucket.

obstore's threads do not survive a fork. If a worker used it, a forked data loader that reads with obstore
would hang. The launcher also has the login, whatever the script does to its own variables.

Each request has its own connection to a Unix socket, in a directory that only this user can enter.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal._support.bucket import Bucket, BucketOutage, StoredObject
from shoal._support.fs import atomic_path
from shoal._support.progress import note_progress
from shoal._support.run_objects import RunObjects
from shoal._support.worker_env import BUCKET_SOCKET_VARIABLE, worker_env

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

_BACKLOG = 256


class WorkerBucket:
    """What workers need of :class:`Bucket`. ``list`` and ``describe`` show only the run's objects."""

    def __init__(self, url: str) -> None:
        self.url = url

    def list(self, prefix: str | None = None) -> dict[str, StoredObject]:
        return self._call("list", prefix)

    def list_all(self) -> dict[str, StoredObject]:
        """Include other objects, which spares a request for each."""
        return self._call("list_all")

    def describe(self, key: str) -> tuple[StoredObject, dict[str, str]] | None:
        return self._call("describe", key)

    def read(self, key: str) -> tuple[bytes, StoredObject] | None:
        return self._call("read", key)

    def write(self, key: str, content: bytes) -> None:
        self._call("write", key, content)

    def copy(self, key: str, target: str) -> None:
        self._call("copy", key, target)

    def delete(self, key: str) -> None:
        self._call("delete", key)

    def download_to(self, key: str, path: Path) -> None:
        """Download an object atomically, in place of any file."""
        with (
            atomic_path(path, fsync=False) as draft,
            draft.open("wb") as file,
            self._connect("download", key) as connection,
        ):
            while (chunk := _receive(connection)) is not None:
                file.write(chunk)
                note_progress()

    def _call(self, method: str, *arguments: object) -> Any:
        with self._connect(method, *arguments) as connection:
            return _receive(connection)

    def _connect(self, method: str, *arguments: object) -> Connection:
        from multiprocessing.connection import Client  # The script's import must be the first.

        try:
            connection = Client(worker_env.bucket_socket, "AF_UNIX")
            connection.send((method, *arguments))
        except OSError as error:
            raise BucketOutage(f"the launcher does not answer ({error})") from None
        return connection


def _receive(connection: Connection) -> Any:
    try:
        reply = connection.recv()
    except (EOFError, OSError):
        raise BucketOutage("the launcher has closed the connection") from None
    if isinstance(reply, Exception):
        raise reply
    return reply


@contextlib.contextmanager
def serve_requests(bucket: Bucket) -> Iterator[None]:
    """Answer the requests of the workers that are started in the block."""
    from multiprocessing.connection import Client, Listener

    own = RunObjects(bucket)
    is_closed = threading.Event()

    def find_replies(method: str, *arguments: Any) -> Iterable[object]:
        match method:
            case "download":
                return itertools.chain(bucket.download(*arguments), [None])
            case "list":
                return [own.select(bucket.list(*arguments))]
            case "list_all":
                return [bucket.list()]
            case "describe":
                return [own.describe(*arguments)]
            case _:
                return [getattr(bucket, method)(*arguments)]

    def answer(connection: Connection) -> None:
        with connection, contextlib.suppress(EOFError, OSError):  # The worker may be gone.
            request = connection.recv()
            try:
                for reply in find_replies(*request):
                    connection.send(reply)
            except OSError as error:
                connection.send(error)

    def accept() -> None:
        while not is_closed.is_set():
            with contextlib.suppress(OSError):
                threading.Thread(target=answer, args=[listener.accept()], daemon=True).start()

    with Listener(family="AF_UNIX", backlog=_BACKLOG) as listener:
        threading.Thread(target=accept, name="shoal-bucket", daemon=True).start()
        os.environ[BUCKET_SOCKET_VARIABLE] = str(listener.address)
        try:
            yield
        finally:
            os.environ.pop(BUCKET_SOCKET_VARIABLE, None)
            is_closed.set()
            with contextlib.suppress(OSError):
                Client(listener.address, "AF_UNIX").close()  # It ends the wait for a connection.
