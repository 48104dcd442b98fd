"""A rank's edits, as entries that its keeper holds; see :mod:`shoal.distributed.rank_store`.

A journal's first entry has all changed attributes, and each further one only the edits since. Once those
outweigh the first entry, the rank begins a new journal. So a step's cost does not grow with a list's length.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import Any

from shoal.distributed.rank_store import JOURNAL, RankRecord, Stamp
from shoal.errors import UsageError
from shoal.fleet.recovery.rank_state import RankState, decode_state, encode_state
from shoal.integrations.shared.script_state.attributes import ScriptAttributes, Values
from shoal.integrations.shared.script_state.snapshots import Edit, apply_edits

_MIN_EDIT_BYTES = 2**17
_UNSTORABLE = "holds an object that shoal cannot store"


def encode_entry(attributes: ScriptAttributes, edits: Iterable[Edit], **fields: Any) -> bytes:
    states = []
    for edit in edits:
        try:
            states.append(attributes.encode(list(edit)))
        except UsageError:
            states.append(["delete", edit.path[:1], _UNSTORABLE])
    return encode_state({**fields, "edits": [(state[1][0], state) for state in states]})


def apply_entry(attributes: ScriptAttributes, entry: dict[str, Any], found: Values) -> None:
    """Edit ``found``. A value that the edits do not fit becomes untracked."""
    for key, state in entry["edits"]:
        try:
            _apply(Edit(*attributes.decode(state)), found)
        except (UsageError, LookupError, AttributeError, TypeError):
            found.values.pop(key, None)
            found.untracked.setdefault(key, _UNSTORABLE)


def _apply(edit: Edit, found: Values) -> None:
    key, *inner = edit.path
    if edit.kind == "set" and not inner:
        found.values[key], found.kept[key] = edit.value
        found.untracked.pop(key, None)
    elif edit.kind == "delete":
        found.values.pop(key, None)
        if edit.value is not None:
            found.untracked[key] = edit.value
    else:
        apply_edits(found.values, [edit])
        if edit.kind == "set":
            replaced = "".join(f"/{part}" for part in ("", *inner, ""))
            found.kept[key] = [p for p in found.kept[key] if not f"{p}/".startswith(replaced)]


class JournalWriter:
    """Writes one journal."""

    def __init__(self, rank_state: RankState, rank: int, first_entry: bytes) -> None:
        self._rank_state = rank_state
        self._rank = rank
        self._generation = rank_state.read_journals().find_next_generation(rank)
        self._entries = 0
        self._bytes_left = _MIN_EDIT_BYTES + 2 * len(first_entry)
        self.append(first_entry)

    @property
    def is_full(self) -> bool:
        return self._bytes_left < 0

    def append(self, entry: bytes) -> None:
        stamp = Stamp(self._generation, self._entries, JOURNAL)
        self._rank_state.publish_entry(RankRecord(self._rank, stamp, 0, "", b"", entry))
        self._entries += 1
        self._bytes_left -= len(entry)


class JournalReader:
    """Reads a journal up to the run's ``step``. Its writer may have committed one more, alone."""

    def __init__(self, records: Sequence[RankRecord], step: float) -> None:
        self._records = list(records)
        while len(self._records) > 1 and self._decode(-1)["step"] > step:
            self._records.pop()

    def _decode(self, index: int) -> dict[str, Any]:
        return decode_state(self._records[index].compared)

    @cached_property
    def first(self) -> dict[str, Any]:
        return self._decode(0)

    @cached_property
    def last(self) -> dict[str, Any]:
        return self._decode(-1)

    def list_entries(self) -> list[dict[str, Any]]:
        """A preview of a step's edits counts only if nothing follows it."""
        *earlier, last = map(self._decode, range(len(self._records)))
        return [*(entry for entry in earlier if not entry.get("is_preview")), last]

    def read_values(self, attributes: ScriptAttributes) -> Values:
        found = Values()
        for entry in self.list_entries():
            apply_entry(attributes, entry, found)
        return found
