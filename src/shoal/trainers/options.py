"""The papers' options of a trainer: those that its script gives, and those of ``shoal run``."""

from __future__ import annotations

from typing import Any

_script_options: dict[str, Any] = {}


def set_script_options(**options: Any) -> None:
    """Give the next trainings these options of ``shoal.init``."""
    _script_options.clear()
    _script_options.update(options)
