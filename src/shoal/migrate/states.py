"""Bring a worker's stored state to today's format, before anything else reads it.

To change what a state holds, raise :data:`FORMAT`, and add a row with a function that makes the change in a
stored state. A change to one part's state gets a row of :data:`PART_MIGRATIONS`, because a checkpoint also has
parts in its ranks' records and in the record of an epoch's top.

Three things need the script's own objects, and so wait until those are there: :mod:`.schedulers`,
:mod:`.data_fingerprints` and :mod:`.variables`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from shoal.errors import UsageError
from shoal.migrate import rounds, state_entries, values

type State = dict[str, Any]

FORMAT = 4

MIGRATIONS: list[tuple[int, Callable[[State], State]]] = [
    (2, state_entries.complete_trained_epochs),
    (4, state_entries.fill_progress),
    (4, state_entries.fill_data_position),
    (4, state_entries.fill_model),
    (4, state_entries.fill_scaling),
    (4, state_entries.move_into_parts),
    (4, state_entries.translate_optimizer),
    (4, state_entries.date_carried_variables),
    (4, rounds.migrate_rounds),
]
"""In order. A function runs on each state whose format is below its number, and may change its argument."""

PART_MIGRATIONS: list[tuple[int, Callable[[str, Any], Any]]] = [
    (4, values.translate_part),
    (4, state_entries.fill_part),
]
"""The same for a part's name and state. These run after :data:`MIGRATIONS`."""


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
    parts = {name: migrate_part(stored, name, part) for name, part in state["extra"].items()}
    return {**state, "format": FORMAT, "extra": parts}


def migrate_part(stored_format: int, name: str, part: Any) -> Any:
    """Return the state of one part in today's format."""
    for number, migrate in PART_MIGRATIONS:
        if stored_format < number:
            part = migrate(name, part)
    return part
