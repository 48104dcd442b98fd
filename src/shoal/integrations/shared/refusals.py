"""Refuse what an adapter does not support."""

from __future__ import annotations

from collections.abc import Mapping

from shoal.errors import UsageError


def refuse(options: Mapping[str, tuple[object, str]]) -> None:
    """Raise one error that names every option in use, given ``{name: (is_used, advice)}``."""
    if used := [(name, advice) for name, (is_used, advice) in options.items() if is_used]:
        raise UsageError("\n".join(f"shoal does not support {n}. {advice}" for n, advice in used))
