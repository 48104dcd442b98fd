"""Keep the options that a script gives ``elastic`` or ``ShoalStrategy`` with that trainer or strategy."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

# An attribute, so that a copy has them too.
_ATTRIBUTE = "shoal_options"


def set_script_options(owner: object, options: Mapping[str, Any]) -> None:
    if options or hasattr(owner, _ATTRIBUTE):
        setattr(owner, _ATTRIBUTE, dict(options))


def get_script_options(owner: object) -> Mapping[str, Any]:
    return getattr(owner, _ATTRIBUTE, {})
