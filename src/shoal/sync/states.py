"""Count, serialize and rearrange the states of sync rules."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from shoal.errors import UsageError

if TYPE_CHECKING:
    from _typeshed import DataclassInstance


StateValue = Tensor | float | int | str | None
FORMAT = 1
"""Version of the dictionaries that ``to_values`` writes."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Counters:
    """Base class of rule states: total optimizer ``steps``, and steps ``since`` the last round."""

    steps: int = 0
    since: int = 0


def counted[CountersT: Counters](state: CountersT) -> CountersT:
    """Return the state after one more optimizer step."""
    return replace(state, steps=state.steps + 1, since=state.since + 1)


PER_ROW = {"rows": "copy"}
"""Field metadata: one entry per local row. A joiner copies its donor's."""

PER_ROW_FROM_ZERO = {"rows": "zero"}
"""Field metadata: one entry per local row. A joiner starts from zero."""

ON_WEIGHTS_DEVICE = {"lies": "beside weights"}
"""Field metadata: keep this tensor on the weights' device although its size differs."""


def remap_rows[DataclassT: DataclassInstance](
    state: DataclassT, rows: Sequence[int], *, joined: Collection[int] = ()
) -> DataclassT:
    """Rearrange the per-row fields of a state after a membership change.

    New row i takes old row ``rows[i]``, which is the donor for the new rows listed in ``joined``. Shared
    fields are unchanged.

    Example:
        >>> from shoal.sync.lookahead import LookaheadState
        >>> state = LookaheadState(slow=torch.tensor([[1.0], [2.0]]))
        >>> remap_rows(state, [1, 1, 0], joined=[1]).slow.tolist()
        [[2.0], [2.0], [1.0]]
    """
    changes: dict[str, Tensor] = {}
    index = torch.tensor(list(rows), dtype=torch.int64)
    for entry in fields(state):
        value = getattr(state, entry.name)
        if "rows" not in entry.metadata or value is None:
            continue
        moved = value.index_select(0, index.to(value.device))
        if entry.metadata["rows"] == "zero":
            for place in joined:
                moved[place] = 0
        changes[entry.name] = moved
    return replace(state, **changes)


def to_values(state: DataclassInstance, *, rule: str) -> dict[str, StateValue]:
    """Copy a state's fields into a dictionary."""
    values: dict[str, StateValue] = {"format": FORMAT, "rule": rule}
    for entry in fields(state):
        value = getattr(state, entry.name)
        values[entry.name] = value.detach().clone() if isinstance(value, Tensor) else value
    return values


def from_values[DataclassT: DataclassInstance](
    kind: type[DataclassT], values: Mapping[str, StateValue], *, rule: str
) -> DataclassT:
    """Rebuild a state from the result of :func:`to_values`, copying its tensors.

    Raises:
        UsageError: The format, rule or field names differ.
    """
    if values.get("format") != FORMAT:
        raise UsageError(
            f"The sync state has format {values.get('format')!r}, but this version reads {FORMAT}. "
            "Resume with the version of shoal that wrote it."
        )
    if values.get("rule") != rule:
        raise UsageError(
            f"The sync state belongs to the rule {values.get('rule')!r}, but this run uses "
            f"{rule!r}. Pass the original rule as sync=."
        )
    expected = {entry.name for entry in fields(kind)}
    found = set(values) - {"format", "rule"}
    # A field that defaults to None may be newer than the stored state.
    optional = {entry.name for entry in fields(kind) if entry.default is None}
    if not expected - optional <= found <= expected:
        raise UsageError(
            f"The sync state has the fields {sorted(found)}, but the rule {rule!r} expects "
            f"{sorted(expected)}. Resume with the version of the rule that wrote it."
        )
    return kind(
        **{
            name: value.clone() if isinstance(value, Tensor) else value
            for name, value in values.items()
            if name in expected
        }
    )
