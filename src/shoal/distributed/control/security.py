"""How the two ends of a connection prove that they have the run's token, and optional TLS.

The client sends a random challenge. The server answers with its own challenge and an HMAC of both,
keyed by the token. Once the client has verified that, it sends a second HMAC with each request. The
token itself is never sent. In a bucket, machines get it by :mod:`shoal.launcher.storage.bucket.admission`.

Both proofs cover the listener's identity, so they hold for one connection to one listener. A program
that has taken a dead worker's port can neither answer a challenge nor relay it to another worker.
"""

from __future__ import annotations

import functools
import hmac
import os
import ssl
from pathlib import Path

from shoal.errors import UsageError

CHALLENGE_HEADER = "X-Shoal-Challenge"
PROOF_HEADER = "X-Shoal-Proof"
# A worker's listener is identified by its address. The supervisor may be behind a forwarded port.
SUPERVISOR = "supervisor"
WRONG_TOKEN = "The token does not match this run. Check SHOAL_TOKEN or --token-file."
TLS_VARIABLES = ("SHOAL_TLS_CERT", "SHOAL_TLS_KEY", "SHOAL_TLS_CA")


def compute_proofs(token: str, listener: str, client: str, server: str) -> tuple[str, str]:
    """Return the client's and the server's proof, given their challenges."""
    message = "\n".join((listener, client, server)).encode()
    digest = hmac.digest(token.encode(), message, "sha512")
    return digest[:32].hex(), digest[32:].hex()


def is_equal(given: str, expected: str) -> bool:
    """Compare in constant time."""
    return hmac.compare_digest(given.encode(), expected.encode())


def enable_tls(cert: Path | None, key: Path | None, authority: Path | None) -> None:
    """Put the given files in ``TLS_VARIABLES``, which workers inherit. Raise ``UsageError`` if unusable."""
    paths = zip(TLS_VARIABLES, (cert, key, authority), strict=True)
    os.environ.update({name: str(path.absolute()) for name, path in paths if path})
    find_tls_context(is_server=True)
    find_tls_context(is_server=False)


def find_tls_context(*, is_server: bool) -> ssl.SSLContext | None:
    """Return the context that ``TLS_VARIABLES`` describe, or None if TLS is off."""
    cert, key, authority = (os.environ.get(name, "") for name in TLS_VARIABLES)
    if not (cert or key or authority):
        return None
    try:
        if is_server:
            return _load_server_context(cert, key)
        return _load_client_context(authority or cert)
    except OSError as error:
        raise UsageError(
            f"Cannot use --tls-cert {cert!r}, --tls-key {key!r} and --tls-ca {authority!r}: {error}. "
            "Pass PEM files. The certificate is required, and its key must not be encrypted."
        ) from None


@functools.cache
def _load_server_context(cert: str, key: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0  # an idle connection must have nothing to read
    context.load_cert_chain(cert, key or None, password="")
    return context


@functools.cache
def _load_client_context(authority: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Machines come and go, so certificates cannot list them. The token identifies the run.
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(authority)
    return context
