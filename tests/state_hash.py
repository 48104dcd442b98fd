"""Compare states across processes."""

import hashlib

from shoal.distributed.transfer.serialization import encode


def state_hash(state):
    """Hash a state's structure, key order, dtypes, shapes and bytes (128-bit BLAKE2b)."""
    digest = hashlib.blake2b(digest_size=16)
    for chunk in encode(state).chunks():
        digest.update(chunk)
    return digest.hexdigest()
