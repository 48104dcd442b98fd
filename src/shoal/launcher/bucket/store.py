"""The objects under one URL, through obstore."""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, BinaryIO

from shoal.errors import ResumableStop, UsageError

_SECRET_VARIABLE = re.compile(r"KEY|SECRET|TOKEN|PASSWORD|CREDENTIAL")
# 501 is how some stores refuse conditional writes, so waiting would not help.
_OUTAGE = re.compile(r"error sending request|response body|status code: (?!501)(5\d\d|429)")
_RETRY_SECONDS = 0.5


class BucketError(OSError):
    """A request failed. The message contains no credentials."""


class WriteConflict(BucketError):
    """A conditional write found another version of the object."""


class BucketOutage(BucketError):
    """The store did not answer, or reported a fault of its own."""


@dataclass(frozen=True)
class StoredObject:
    """``version`` identifies the content for a conditional write. ``time`` is by the store's clock."""

    size_bytes: int
    time: float
    version: dict[str, Any]


class Bucket:
    """Keys are relative to ``url``. Credentials come from obstore's environment variables.

    Requests raise :class:`BucketError` promptly, and the callers retry.
    """

    def __init__(self, url: str) -> None:
        try:
            from obstore.store import from_url
        except ImportError:
            raise UsageError(f"{url} needs obstore. Run `pip install 'shoal[bucket]'`.") from None
        self.url = url
        # Client options replace those from the environment.
        allow_http = os.environ.get("AWS_ALLOW_HTTP", "false")
        prompt: Any = {"allow_http": allow_http, "connect_timeout": "5s", "timeout": "10s"}
        # A large file has no time limit as long as its bytes keep arriving.
        bulk = prompt | {"timeout": "1d", "read_timeout": "60s"}
        retries: Any = {"max_retries": 1, "retry_timeout": timedelta(seconds=5)}
        try:
            with _translating_errors():
                self._bulk: Any = from_url(url, client_options=bulk, retry_config=retries)
                self._prompt: Any = from_url(url, client_options=prompt, retry_config=retries)
        except BucketError as error:
            raise UsageError(f"Cannot open {url}: {error}") from None

    def check(self, wait_seconds: float = 0.0, print_line: Callable[[str], None] = print) -> None:
        """Raise ``UsageError`` unless the bucket can be written, and honors conditional writes.

        With ``wait_seconds``, an outage is awaited for that long and then raises ``ResumableStop``.
        """
        deadline = time.monotonic() + wait_seconds
        is_announced = False
        while True:
            try:
                return self._probe()
            except BucketError as error:
                if not (wait_seconds and isinstance(error, BucketOutage)):
                    raise UsageError(
                        f"Cannot use {self.url}: {error}. Check that the bucket exists, that your keys "
                        "may read, write, list and delete in it, and that the store has conditional writes."
                    ) from None
                if time.monotonic() > deadline:
                    raise ResumableStop(
                        f"Cannot reach {self.url}: {error}. Check the endpoint and your keys."
                    ) from None
                if not is_announced:
                    print_line(f"Waiting up to {wait_seconds:g} s for {self.url} ({error}).")
                    is_announced = True
            time.sleep(_RETRY_SECONDS)

    def _probe(self) -> None:
        key = f"probes/{secrets.token_hex(8)}"
        first = self.replace(key, b"1", None)
        try:
            self.list("probes")
            self.replace(key, b"2", first)
            for outdated in (None, first):
                with contextlib.suppress(WriteConflict):
                    self.replace(key, b"3", outdated)
                    raise BucketError("the store ignores conditional writes")
        finally:
            self.delete(key)

    def list(self, prefix: str | None = None) -> dict[str, StoredObject]:
        with _translating_errors():
            found = self._prompt.list(prefix).collect()
        return {meta["path"]: _describe(meta) for meta in found}

    def read(self, key: str) -> tuple[bytes, StoredObject] | None:
        """Return a small object, or None if it does not exist."""
        with contextlib.suppress(FileNotFoundError), _translating_errors():
            result = self._prompt.get(key)
            stored = _describe(result.meta)
            return bytes(result.bytes()), stored
        return None

    def download(self, key: str) -> Iterator[bytes]:
        """Yield an object's bytes. Raises ``FileNotFoundError`` if it does not exist."""
        with _translating_errors():
            for chunk in self._bulk.get(key).stream():
                yield bytes(chunk)

    def upload(self, key: str, content: bytes | BinaryIO) -> None:
        """Write an object atomically."""
        with _translating_errors():
            self._bulk.put(key, content, chunk_size=16 << 20, max_concurrency=4)

    def replace(self, key: str, content: bytes, version: dict[str, Any] | None) -> dict[str, Any]:
        """Write a small object if it has this version, or is absent for None. Return the new version."""
        with _translating_errors():
            return _read_version(self._prompt.put(key, content, mode=version or "create"))

    def write(self, key: str, content: bytes) -> None:
        """Write a small object."""
        with _translating_errors():
            self._prompt.put(key, content)

    def delete(self, key: str) -> None:
        with contextlib.suppress(FileNotFoundError), _translating_errors():
            self._prompt.delete(key)


class _MissingObject(BucketError, FileNotFoundError):
    pass


def _read_version(meta: Any) -> dict[str, Any]:
    return {name: meta[name] for name in ("e_tag", "version") if meta[name] is not None}


def _describe(meta: Any) -> StoredObject:
    return StoredObject(meta["size"], meta["last_modified"].timestamp(), _read_version(meta))


@contextlib.contextmanager
def _translating_errors() -> Iterator[None]:
    from obstore import exceptions

    try:
        yield
    except (exceptions.AlreadyExistsError, exceptions.PreconditionError) as error:
        raise WriteConflict(_summarize(error)) from None
    except FileNotFoundError as error:
        raise _MissingObject(_summarize(error)) from None
    except (exceptions.BaseError, NotImplementedError, OSError) as error:
        kind = BucketOutage if _OUTAGE.search(str(error)) else BucketError
        raise kind(_summarize(error)) from None


def _summarize(error: Exception) -> str:
    """Shorten an error. S3's replies can quote the key's ID and the signed request."""
    text = str(error)
    if re.search(r" http://\S+ .*builder error", text):
        return "the endpoint uses plain HTTP, which needs AWS_ALLOW_HTTP=true"
    code = re.search(r"<Code>(\w+)</Code>", text)
    text = code[1] if code else re.sub(r"\?\S+", "", re.split(r"[\n<]", text)[0])
    for name, value in os.environ.items():
        if _SECRET_VARIABLE.search(name) and len(value) >= 8:
            text = text.replace(value, f"${name}")
    return text.strip(" .:")
