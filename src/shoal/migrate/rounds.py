"""Bring the sync rule's part of a stored state to today's format."""

from __future__ import annotations

from typing import Any


def migrate_rounds(state: dict[str, Any]) -> dict[str, Any]:
    """Take and return a worker's whole state, whose other entries are in today's format already."""
    return state
