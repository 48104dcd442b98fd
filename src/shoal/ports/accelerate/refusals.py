"""Refuse the options that the port cannot follow."""

from __future__ import annotations

from collections.abc import Mapping

from shoal.errors import UsageError


def refuse(options: Mapping[str, tuple[object, str]]) -> None:
    """Raise one error that names every option in use.

    Args:
        options: each one's name, with whether it is in use and what to do instead.
    """
    lines = [
        f"shoal does not support {name}. {advice}"
        for name, (is_used, advice) in options.items()
        if is_used
    ]
    if lines:
        raise UsageError("\n".join(lines))
