"""Bring a worker's stored state to today's format, before anything else reads it.

To change what a state holds, raise :data:`FORMAT`, and add a row with a function that makes the change in a
stored state.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from shoal.errors import UsageError
from shoal.migrate import rounds

type State = dict[str, Any]

FORMAT = 4

MIGRATIONS: list[tuple[int, Callable[[State], State]]] = [
    (4, rounds.migrate_rounds),
]
"""In order. A function runs on each state whose format is below its number, and may change its argument."""


def migrate_state(state: State) -> State:
    """Return a checkpoint's state in today's format. Its tensors have been read.

    Raises:
        UsageError: A later version has written it.
    """
    stored = state.get("format", FORMAT)
    if stored > FORMAT:
        raise UsageError(
            f"The state has format {stored}, but this version of shoal reads formats up to {FORMAT}. "
            "Use the version that wrote it."
        )
    if stored == FORMAT:
        return state
    for number, migrate in MIGRATIONS:
        if stored < number:
            state = migrate(state)
    return {**state, "format": FORMAT}
