"""Give the run's token to a machine that shows that it may write to the run's bucket.

The machine makes an X25519 key pair, and creates the empty object ``joins/LAUNCH/PUBLIC_KEY``. The supervisor
of that launch fills the object with the token, encrypted to that key by HPKE (RFC 9180). The machine decrypts
it, and deletes the object.

Invariant: the bucket holds the token only encrypted to keys that a writer has put there, and their private
halves never leave the writers' memory. So a reader can neither derive the token nor test a guess of it.
The answer has come through the bucket too, so only a writer can pose as the supervisor. No token crosses the
network in plain text.

If the supervisor dies, a request times out, and the machine asks the lease's next holder. If the machine dies,
its object stays until the next launch, and nobody can decrypt it.
"""

from __future__ import annotations

import contextlib
import functools
import time
from typing import Any

from shoal._support.bucket import Bucket, BucketError
from shoal._support.bucket_keys import JOIN_KEY, JOINS
from shoal.errors import UsageError
from shoal.launcher.storage.lease import LeaseRecord

ANSWER_SECONDS = 1.0
"""How often a supervisor looks for requests."""
WAIT_SECONDS = 4.0
_POLL_SECONDS = 0.2


@functools.cache
def load_cipher() -> tuple[Any, Any]:
    """Return the HPKE suite and the module of its keys, or raise ``UsageError``."""
    try:
        from cryptography.hazmat.primitives import hpke
        from cryptography.hazmat.primitives.asymmetric import x25519
    except ImportError:
        raise UsageError(
            "A run in a bucket needs cryptography 47 or later. Run `pip install 'shoal[bucket]'`."
        ) from None
    return hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM), x25519


def answer_requests(bucket: Bucket, record: LeaseRecord) -> None:
    """As the holder of the lease ``record``, encrypt its token to each new key."""
    suite, x25519 = load_cipher()
    for key, stored in bucket.list(f"{JOINS}/{record.launch}").items():
        if JOIN_KEY.fullmatch(key) and not stored.size_bytes:
            public = x25519.X25519PublicKey.from_public_bytes(bytes.fromhex(key.rpartition("/")[2]))
            with contextlib.suppress(ValueError):  # It is no valid key.
                bucket.write(key, suite.encrypt(record.token.encode(), public, info=key.encode()))


@functools.cache  # `shoal status --watch` would ask at every refresh.
def request_token(url: str, launch: str) -> str:
    """Return the token of the supervisor that holds the lease ``launch``.

    Raises:
        BucketError: This machine cannot write to the bucket.
        TimeoutError: The supervisor has not answered.
    """
    suite, x25519 = load_cipher()
    bucket = Bucket(url)
    private = x25519.X25519PrivateKey.generate()
    key = f"{JOINS}/{launch}/{private.public_key().public_bytes_raw().hex()}"
    bucket.write(key, b"")
    deadline = time.monotonic() + WAIT_SECONDS
    try:
        while time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
            found = bucket.read(key)
            if found is not None and found[0]:
                return suite.decrypt(found[0], private, info=key.encode()).decode()
    finally:
        with contextlib.suppress(BucketError):
            bucket.delete(key)
    raise TimeoutError(f"it has not sent the token within {WAIT_SECONDS:g} s")
