"""Tell a bucket's URL from a local path."""

from __future__ import annotations

import os
import re

from shoal.errors import UsageError

SCHEMES = ("s3", "gs", "az")


def parse_url(path: str | os.PathLike[str]) -> str | None:
    """Return the bucket URL that a command's argument names, or None if it is a local path."""
    # A Path has only one slash after the scheme.
    match = re.fullmatch(r"([a-z][a-z0-9]+):/+(.*)", os.fspath(path))
    if match is None:
        return None
    if match[1] not in SCHEMES or not re.fullmatch(r"[\w.-]+(/[^/]+)+/?", match[2]):
        raise UsageError(
            f"Expected a directory, or s3://, gs:// or az:// with a bucket and a path in it, got a "
            f"{match[1]}:// URL. An example is s3://my-bucket/runs/first."
        )
    return f"{match[1]}://{match[2].rstrip('/')}"
