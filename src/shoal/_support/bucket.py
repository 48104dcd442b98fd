"""The objects under one URL, through obstore."""

from __future__ import annotations

import contextlib
import io
import math
import os
import re
import secrets
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, BinaryIO

from shoal._support.aws_login import find_login
from shoal._support.fs import atomic_path
from shoal._support.parallel import map_in_threads
from shoal.errors import ResumableStop, UsageError

WRITE_INTERVAL_SECONDS = 1.0
"""Google Cloud and R2 allow one write per second to an object."""
UPLOAD_SECONDS = 300.0
"""The first time limit for a request that uploads. It doubles whenever it is reached."""
_CHUNK_BYTES = 16 << 20
_MAX_CHUNKS = 10_000
_MAX_COPY_BYTES = 5 * 10**9  # S3's limit
_STREAMS = 4  # for one object
_VARIABLE_PREFIXES = {"s3": "AWS", "gs": "GOOGLE", "az": "AZURE"}
_CLIENT_OPTIONS = re.compile(
    r"allow_(http|invalid_certificates)|proxy_(url|ca_certificate|excludes)|http[12]_\w+|pool_\w+"
    r"|connect_timeout|default_content_type|randomize_addresses|user_agent"
)
_SECRET_VARIABLE = re.compile(r"KEY|SECRET|TOKEN|PASSWORD|CREDENTIAL|PROXY_URL")
_PLAIN_HTTP = "the endpoint uses plain HTTP, which needs AWS_ALLOW_HTTP=true"
_OTHER_REGION = "the bucket is in another region, which AWS_REGION must name"
_EXPIRED = "the keys have expired (ExpiredToken). Log in again"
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

    @property
    def etag(self) -> str:
        """Identifies the content in comparisons. A listing has no version IDs, and Azure's no quotes."""
        return self.version["e_tag"].strip('"')


class Bucket:
    """Keys are relative to ``url``. Client options come from obstore's environment variables.

    So do the credentials of Google Cloud and Azure. Those of S3 come from :mod:`.aws_login`.

    Requests raise :class:`BucketError` promptly, and the callers retry.
    """

    def __init__(self, url: str) -> None:
        self.url = url
        self._uploaded_at: dict[str, float] = {}
        self._upload_seconds = UPLOAD_SECONDS
        self._prompt = self._connect(1, timeout="10s")
        # A download has no time limit as long as its bytes keep arriving. An upload cannot have
        # read_timeout, which keeps running while the request is sent.
        self._downloads = self._connect(1, timeout="1d", read_timeout="60s")
        self._uploads = self._connect(4, timeout=timedelta(seconds=self._upload_seconds))

    def _connect(self, retries: int, **timeouts: object) -> Any:
        try:
            from obstore.store import from_url

            login: dict[str, Any] = {}
            if self.url.startswith("s3:"):
                login = {"credential_provider": find_login(), **find_login().settings}
        except ImportError as error:
            raise UsageError(
                f"{self.url} needs {error.name}. Run `pip install 'shoal[bucket]'`."
            ) from None
        options: Any = _read_client_options(self.url) | timeouts
        seconds = 5 if retries == 1 else UPLOAD_SECONDS
        retry: Any = {"max_retries": retries, "retry_timeout": timedelta(seconds=seconds)}
        try:
            with _translating_errors():
                return from_url(self.url, client_options=options, retry_config=retry, **login)
        except BucketError as error:
            raise UsageError(f"Cannot open {self.url}: {error}") from None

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
                if str(error) in (_PLAIN_HTTP, _OTHER_REGION, _EXPIRED):
                    raise UsageError(f"Cannot use {self.url}: {error}.") from None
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
        # Each question has its own object, so that one wait covers them all.
        keys = [f"probes/{secrets.token_hex(8)}" for _ in range(3)]
        with contextlib.ExitStack() as cleanup:
            versions = []
            for key in keys:
                versions.append(self.replace(key, b"1", None))
                cleanup.callback(self.delete, key)
            self.list("probes")
            time.sleep(WRITE_INTERVAL_SECONDS)
            current = self.replace(keys[0], b"2", versions[0])
            for key, wrong in zip(keys[1:], (None, current), strict=True):
                with contextlib.suppress(WriteConflict):
                    self.replace(key, b"2", wrong)
                    raise BucketError("the store ignores conditional writes")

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

    def describe(self, key: str) -> tuple[StoredObject, dict[str, str]] | None:
        """Return an object's size and version, and the labels of its upload, or None if it does not exist."""
        with contextlib.suppress(FileNotFoundError), _translating_errors():
            result = self._prompt.get(key, options={"head": True})
            labels = {name.lower(): value for name, value in result.attributes.items()}
            return _describe(result.meta), labels
        return None

    def download(self, key: str) -> Iterator[bytes]:
        """Yield an object's bytes. Raises ``FileNotFoundError`` if it does not exist."""
        with _translating_errors():
            for chunk in self._downloads.get(key).stream():
                yield bytes(chunk)

    def download_in_parallel(self, key: str, expected_bytes: int) -> Iterator[bytes]:
        """As :meth:`download`, over several connections. The object must not change meanwhile."""
        if expected_bytes <= _CHUNK_BYTES:
            yield from self.download(key)
            return
        with _translating_errors():
            size = self._prompt.head(key)["size"]

            def read_chunk(start: int) -> bytes:
                end = min(size, start + _CHUNK_BYTES)
                return bytes(self._downloads.get_range(key, start=start, end=end))

            starts = range(0, size, _CHUNK_BYTES)
            for first in range(0, len(starts), _STREAMS):
                yield from map_in_threads(read_chunk, starts[first : first + _STREAMS], _STREAMS)

    def download_to(self, key: str, path: Path) -> None:
        """Download an object atomically, unless the file exists."""
        if not path.exists():
            with atomic_path(path) as temporary, temporary.open("wb") as file:
                for chunk in self.download(key):
                    file.write(chunk)

    def upload(
        self, key: str, content: bytes | BinaryIO, labels: dict[str, str] | None = None
    ) -> None:
        """Write an object atomically, no sooner than the store allows after its last upload."""
        file = io.BytesIO(content) if isinstance(content, bytes) else content
        chunk_bytes = max(_CHUNK_BYTES, math.ceil(file.seek(0, os.SEEK_END) / _MAX_CHUNKS))

        def put() -> None:
            file.seek(0)
            self._uploads.put(
                key, file, attributes=labels, chunk_size=chunk_bytes, max_concurrency=_STREAMS
            )

        allowed = self._uploaded_at.get(key, -math.inf) + WRITE_INTERVAL_SECONDS
        time.sleep(max(0.0, allowed - time.monotonic()))
        started = time.monotonic()
        try:
            _change(put)
        except BucketOutage:
            if time.monotonic() - started >= self._upload_seconds:
                self._upload_seconds *= 2
                self._uploads = self._connect(4, timeout=timedelta(seconds=self._upload_seconds))
            raise
        now = self._uploaded_at[key] = time.monotonic()
        for other, uploaded_at in self._uploaded_at.copy().items():
            if now - uploaded_at > WRITE_INTERVAL_SECONDS:
                self._uploaded_at.pop(other, None)

    def copy(self, key: str, target: str) -> None:
        """Copy an object, if it still exists. One that is too large for the store passes through this disk."""
        with contextlib.suppress(FileNotFoundError):
            if (found := self.describe(key)) is None:
                return None
            if found[0].size_bytes <= _MAX_COPY_BYTES:
                return _change(lambda: self._uploads.copy(key, target))
            with tempfile.TemporaryFile() as file:
                file.writelines(self.download(key))
                self.upload(target, file, found[1])

    def replace(self, key: str, content: bytes, version: dict[str, Any] | None) -> dict[str, Any]:
        """Write a small object if it has this version, or is absent for None. Return the new version."""
        mode = version or "create"
        return _read_version(_change(lambda: self._prompt.put(key, content, mode=mode)))

    def write(self, key: str, content: bytes) -> None:
        """Write a small object."""
        _change(lambda: self._prompt.put(key, content))

    def delete(self, key: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            _change(lambda: self._prompt.delete(key))


def _read_client_options(url: str) -> dict[str, object]:
    """Return the environment's client options, which obstore drops when it is given any."""
    prefix = f"{_VARIABLE_PREFIXES.get(url.partition(':')[0])}_"
    options: dict[str, object] = {"allow_http": os.environ.get("AWS_ALLOW_HTTP", "false")}
    for variable, value in os.environ.items():
        name = variable.removeprefix(prefix).lower()
        if variable.startswith(prefix) and _CLIENT_OPTIONS.fullmatch(name):
            options[name] = value
    return options


def _change(request: Callable[[], Any], retries: int = 3) -> Any:
    """Make a request that changes an object. A 429 has changed nothing, so it is repeated."""
    try:
        with _translating_errors():
            return request()
    except _TooManyRequests:
        if not retries:
            raise
    time.sleep(WRITE_INTERVAL_SECONDS)
    return _change(request, retries - 1)


class _TooManyRequests(BucketOutage):
    pass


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
        if _summarize(error) == _EXPIRED:
            find_login().forget_keys()
        kind = BucketOutage if _OUTAGE.search(str(error)) else BucketError
        kind = _TooManyRequests if "status code: 429" in str(error) else kind
        raise kind(_summarize(error)) from None


def _summarize(error: Exception) -> str:
    """Shorten an error. S3's replies can quote the key's ID and the signed request."""
    text = str(error)
    if re.search(r" http://\S+ .*builder error", text):
        return _PLAIN_HTTP
    if "incorrectly configured region" in text:
        return _OTHER_REGION
    if "<Code>ExpiredToken</Code>" in text:
        return _EXPIRED
    text = re.sub(r"^.* credential provider: \w+: ", "", text)
    code = re.search(r"<Code>(\w+)</Code>", text)
    text = code[1] if code else re.sub(r"\?\S+", "", re.split(r"[\n<]", text)[0])
    for name, value in os.environ.items():
        if _SECRET_VARIABLE.search(name) and len(value) >= 8:
            text = text.replace(value, f"${name}")
    return text.strip(" .:")
