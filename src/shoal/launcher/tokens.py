"""The run's secret: where it comes from on the machine that starts a run, and on those that join it."""

from __future__ import annotations

import json
import os
import secrets
from pathlib import Path

from shoal.errors import UsageError

VARIABLE = "SHOAL_TOKEN"
LEAST_LENGTH = 16


def new_token() -> str:
    """The token of a run that begins: SHOAL_TOKEN, which all machines can be given beforehand, or a new one.

    Raises:
        UsageError: SHOAL_TOKEN is short enough to be guessed, or cannot be sent.
    """
    token = os.environ.get(VARIABLE, "")
    # A worker's own SHOAL_TOKEN is that of the run it belongs to.
    if not token or "SHOAL_CONTROL" in os.environ:
        return secrets.token_urlsafe(24)
    if len(token) < LEAST_LENGTH:
        raise UsageError(
            f"{VARIABLE} has {len(token)} characters; whoever guesses it can join the run, so it has at least "
            f"{LEAST_LENGTH}; take the output of `openssl rand -hex 16`, or unset it for a random one"
        )
    return _sendable(token, VARIABLE)


def read_token(path: Path | None) -> str:
    """The token of the run to join: from a file (bare, or the run's ``control.json``), else from SHOAL_TOKEN.

    Raises:
        UsageError: neither is there, or the file cannot be used.
    """
    if path is None:
        token = os.environ.get(VARIABLE, "")
        if not token:
            raise UsageError(
                "--join: no token; set SHOAL_TOKEN, or copy the run's control.json here and give it "
                "as --token-file"
            )
        return _sendable(token, VARIABLE)
    try:
        text = path.read_text(errors="replace").strip()
    except OSError as error:
        raise UsageError(f"--token-file {path}: cannot be read: {error.strerror}") from None
    if text.startswith("{"):
        try:
            text = str(json.loads(text)["token"])
        except (ValueError, KeyError):
            raise UsageError(f"--token-file {path}: holds no token; give the run's") from None
    if not text:
        raise UsageError(f"--token-file {path}: is empty; give the run's token")
    return _sendable(text, f"--token-file {path}")


def _sendable(token: str, source: str) -> str:
    """``token``, which travels in a line of HTTP."""
    if not (token.isascii() and token.isprintable()) or " " in token:
        raise UsageError(
            f"{source}: holds spaces, line breaks or letters beyond ASCII; a token is letters, digits and "
            "signs; was the right thing copied?"
        )
    return token
