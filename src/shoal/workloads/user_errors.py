"""Report exceptions from a user's workload in one line, with their location."""

from __future__ import annotations

import contextlib
import traceback
from collections.abc import Iterator
from pathlib import Path

from shoal.errors import ShoalError, UsageError

_SHOAL_ROOT = Path(__file__).resolve().parents[1]


@contextlib.contextmanager
def wrap_user_errors(what: str, *, but: type[Exception] = ShoalError) -> Iterator[None]:
    """Wrap exceptions in a ``UsageError`` that names ``what``.

    shoal's own errors and those of type ``but`` pass through.
    """
    try:
        yield
    except (ShoalError, but):
        raise
    except Exception as error:
        message = " ".join(str(error).split())
        kind = type(error).__name__
        raise UsageError(
            f"{what} raised {kind}{f' ({message})' if message else ''}{_locate(error)}."
        ) from error


def _locate(error: Exception) -> str:
    """Locate the innermost frame in the user's code, if any."""
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        path = Path(frame.filename)
        library = "site-packages" in path.parts or frame.filename.startswith("<")
        if not library and _SHOAL_ROOT not in path.resolve().parents:
            return f" at {path.name}, line {frame.lineno}"
    return ""
