"""Find what training changes among the objects that the script can reach.

A :class:`Baseline` records each reachable object once, under the shortest path to it. Comparing the records
with the present objects gives the :class:`Change` at each location. No name and no source text matters.
"""

from __future__ import annotations

import sys
import weakref
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass
from types import FunctionType, ModuleType
from typing import Any

from shoal._support.dtensors import is_sharded
from shoal._support.torch_internals import MODULE_TABLES
from shoal.fleet.script.stack import Scope, ScriptStack
from shoal.fleet.variables import objects
from shoal.fleet.variables.objects import MISSING, Field, Kind, is_scalar, layout_of

MAX_RECORDS = 50_000
# Tables whose entries are there from the start. A variable that the loop binds first is not state.
_FIXED_TABLES = ("variable", "cell")
_WHOLE_KINDS = (Kind.DICT, Kind.COLLECTION, Kind.TUPLE, Kind.MODULE, Kind.ITERATOR)
_DEFINITIONS = (FunctionType, ModuleType, property, staticmethod, classmethod)


class Record:
    """One object, or one scope's variables, as it was when the baseline was taken.

    Attributes:
        name: the path to it, as the script would write it. That of a scope is its variables' prefix.
        key: the same path, with its root. It identifies a location across baselines.
        whole: the container, module or iterator that it is a part of, or itself.
        fields: each field's first value: a scalar, or the record of an object.
        digest: its first content.
        is_compared: False if it holds no state, or was covered. It then serves only as a target of aliases.
        has_changed: whether its content has ever differed. It is then not read again.
    """

    __slots__ = (
        *("_reference", "_value", "digest", "fields", "has_changed", "is_compared"),
        *("key", "kind", "name", "parent", "scope", "whole"),
    )

    def __init__(self, value: Any, name: str, key: str, parent: Record | None = None) -> None:
        self.name = name
        self.key = key
        self.parent = parent
        self.whole: Record = self
        self.scope: Scope | None = value if type(value) is Scope else None
        self.kind = layout_of(value).kind
        self.fields: dict[Field, Any] = {}
        self.digest: object = None
        self.is_compared = False
        self.has_changed = False
        self._value: Any = MISSING
        self._reference: Callable[[], Any] | None = None
        # Module.to() swaps a DTensor's contents, which torch refuses while it has a weak reference.
        if self.scope is None and type(value).__weakrefoffset__ and not is_sharded(value):
            self._reference = weakref.ref(value)
        else:
            self._value = value

    def get(self) -> Any:
        """Return the object, or ``MISSING`` if the script has dropped it."""
        if self._reference is None:
            return self._value
        value = self._reference()
        return MISSING if value is None else value

    def release_if_unused(self) -> None:
        """Lists and dicts have no weak references, and must not keep the tensors in them alive."""
        if self.scope is None and sys.getrefcount(self._value) <= 2:
            self._value = MISSING

    def name_field(self, field: Field) -> str:
        table, name = field
        if table == "variable":
            return f"{self.name}{name}"
        is_index = table == "item" or (table == "_modules" and name.isdigit())
        index = name if table == "_modules" else repr(name)
        return f"{self.name}[{index}]" if is_index else f"{self.name}.{name}"

    def list_ancestors(self) -> Iterator[Record]:
        """Yield this record, its parent, and so on up to a root."""
        record: Record | None = self
        while record is not None:
            yield record
            record = record.parent


@dataclass
class Change:
    """A location whose value differs from the baseline.

    Attributes:
        field: the field of ``record`` that was assigned, or None if its content changed in place.
        value: the present value, which is ``MISSING`` for a deleted field.
    """

    record: Record
    field: Field | None
    value: Any

    @property
    def name(self) -> str:
        return self.record.name if self.field is None else self.record.name_field(self.field)

    @property
    def key(self) -> str:
        return f"{self.record.key}/{'' if self.field is None else name_segment(self.field)}"

    @property
    def first(self) -> Any:
        """The field's first value, as in :attr:`Record.fields`."""
        return MISSING if self.field is None else self.record.fields.get(self.field, MISSING)

    @property
    def whole(self) -> Record | None:
        """The object that the script would register for this change, unless it is a lone field."""
        if self.field is None or _is_part_of_whole(self.record, self.field):
            return self.record.whole
        return None

    @property
    def subject(self) -> str:
        """The name under which it is reported."""
        whole = self.whole
        return self.name if whole is None else whole.name


def name_segment(field: Field) -> str:
    table, name = field
    return _escape(f"[{name!r}]" if table == "item" else str(name))


def _escape(text: str) -> str:
    return text.replace("%", "%25").replace(".", "%2E").replace("/", "%2F")


def _is_part_of_whole(record: Record, field: Field) -> bool:
    """Whether a field is reported under the name of the record's whole.

    What a module's ``state_dict`` leaves out has a name of its own.
    """
    table, name = field
    if record.kind is Kind.MODULE and record.whole.kind is Kind.MODULE:
        is_unsaved = name in objects.list_unsaved_buffers(record.get())
        return table in MODULE_TABLES and not is_unsaved
    if record.whole is not record or record.kind in _WHOLE_KINDS:
        return True
    return record.scope is None and layout_of(record.get()).has_state_dict


@dataclass(frozen=True)
class Root:
    """Where a search starts.

    Attributes:
        value: a scope or an object.
        name, key: as in :class:`Record`.
        variables: those of the scope's variables that are searched, or None for all.
    """

    value: Any
    name: str
    key: str
    variables: Container[str] | None = None


class Baseline:
    """The objects that are reachable from some roots, at one moment.

    Args:
        is_covered: whether the run's state holds an object anyway.
        outer: an earlier baseline, whose objects this one refers to but does not compare.

    Attributes:
        records: in the order of their distance from the roots.
        is_complete: False if there were more than ``MAX_RECORDS`` objects.
    """

    def __init__(
        self,
        stack: ScriptStack,
        roots: Iterable[Root],
        is_covered: Callable[[Any], bool],
        outer: Baseline | None = None,
    ) -> None:
        self.stack = stack
        self.outer = outer
        self.records: list[Record] = []
        self.roots: dict[str, Record] = {}
        self.is_complete = True
        self._by_id: dict[int, Record] = {}
        self._own_classes: dict[int, bool] = {}
        self._pending: deque[Record] = deque()
        roots = list(roots)
        self._variables = {_escape(root.key): root.variables for root in roots}
        # Each root is opened at once, so that an object has the name of the first variable that holds it.
        for root in roots:
            if type(root.value) is not Scope:
                self._add_root(root)
                continue
            record = self.roots[_escape(root.key)] = Record(
                root.value, root.name, _escape(root.key)
            )
            record.is_compared = True
            self.records.append(record)
            self._open(record)
        self._open_pending(is_covered)

    def _add_root(self, root: Root) -> None:
        key = _escape(root.key)
        self.roots[key] = self.find(root.value) or self._add(root.value, root.name, key, None)

    def _add(self, value: Any, name: str, key: str, parent: Record | None) -> Record:
        record = Record(value, name, key, parent)
        self._by_id[id(value)] = record
        self.records.append(record)
        self._pending.append(record)
        return record

    def _open_pending(self, is_covered: Callable[[Any], bool]) -> None:
        # What an iterator or a covered object leads to is better reached by any other path.
        postponed: deque[Record] = deque()
        while self._pending or postponed:
            if len(self.records) > MAX_RECORDS:
                self.is_complete = False
                break
            if not self._pending:
                self._open(postponed.popleft())
                continue
            record = self._pending.popleft()
            value = record.get()
            if record.kind is Kind.OPAQUE or value is MISSING:
                continue
            if record.kind is Kind.CLASS and not self._is_own_class(value):
                continue
            is_below_covered = record.parent is not None and not record.parent.is_compared
            record.is_compared = not (is_below_covered or is_covered(value))
            if record.is_compared and record.kind is not Kind.ITERATOR:
                self._open(record)
            elif record.kind not in (Kind.TENSOR, Kind.ARRAY):
                postponed.append(record)
        if not self.is_complete:
            for record in postponed:
                record.is_compared = False
        self._pending.clear()

    def _is_own_class(self, owner: type) -> bool:
        if id(owner) not in self._own_classes:
            self._own_classes[id(owner)] = self.stack.defines(owner)
        return self._own_classes[id(owner)]

    def _open(self, record: Record) -> None:
        value = record.get()
        wanted = self._variables.get(record.key) if record.scope else None
        holds_definitions = record.kind is Kind.CLASS or (record.scope and not record.scope.line)
        for field, item in self.read(record).items():
            if wanted is not None and field[1] not in wanted:
                continue
            if is_scalar(item):
                if field[0] != "cell" or not self._is_running_variable(value, field[1], item):
                    record.fields[field] = item
            elif not (holds_definitions and self._is_stateless_definition(item)):
                child = self._link(record, item, record.name_field(field), field)
                if field[0] != "cell" or not self._is_running_variable(value, field[1], item):
                    record.fields[field] = child
        if record.scope is not None:
            return
        if record.is_compared:
            record.digest = objects.digest_content(value)
        for suffix, item in objects.list_links(value):
            if not is_scalar(item):
                self._link(record, item, record.name + suffix, ("link", suffix))
        for owner in objects.list_bases(value if record.kind is Kind.CLASS else type(value))[:-1]:
            if self._is_own_class(owner) and self.find(owner) is None:
                module, name = objects.name_class(owner)
                self._add_root(
                    Root(owner, name.rpartition("<locals>.")[2], f"class {module}.{name}")
                )

    def _link(self, parent: Record, value: Any, name: str, field: Field) -> Record:
        segment = name_segment(field)
        child = self.find(value)
        if child is None:
            child = self._add(value, name, f"{parent.key}/{segment}", parent)
            if _is_part_of_whole(parent, field):
                child.whole = parent.whole
        return child

    def _is_stateless_definition(self, value: Any) -> bool:
        """Whether a global or a class's member needs no record. A project may have very many of these."""
        if type(value) is FunctionType:
            defaults = [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
            has_cells = set(value.__code__.co_freevars) - {"__class__"}
            return not (has_cells or vars(value)) and objects.are_scalars(defaults)
        if layout_of(value).kind is Kind.CLASS:
            return not self._is_own_class(value)
        return issubclass(type(value), _DEFINITIONS)

    def _is_running_variable(self, function: FunctionType, name: str, value: Any) -> bool:
        """Whether a closure's cell is a variable of a running function, which has a record for it."""
        roots = [*self.roots.values(), *(self.outer.roots.values() if self.outer else ())]
        for root in roots:
            code = root.scope.function if root.scope else None
            if code is None or ("variable", name) not in root.fields:
                continue
            is_inside = function.__code__.co_qualname.startswith(f"{code.co_qualname}.")
            is_shared = name in code.co_freevars or (is_inside and name in code.co_cellvars)
            if is_shared and _is_unchanged(root.fields["variable", name], value):
                return True
        return False

    def find(self, value: Any) -> Record | None:
        """Return an object's record, in this baseline or the outer one."""
        record = self._by_id.get(id(value))
        if record is not None and record.get() is value:
            return record
        return self.outer.find(value) if self.outer else None

    def read(self, record: Record) -> dict[Field, Any]:
        """Return the present values of a record's fields."""
        if record.scope is None:
            return objects.read_fields(record.get())
        return {("variable", name): v for name, v in self.stack.read(record.scope).items()}

    def compare(self, is_covered: Callable[[Any], bool]) -> list[Change]:
        """Return all changes, except those in and below the objects that are covered by now."""
        changes: list[Change] = []
        covered: set[Record | None] = set()
        for record in self.records:
            record.release_if_unused()
            if not record.is_compared:
                continue
            value = record.get()
            if record.parent in covered or (value is not MISSING and is_covered(value)):
                covered.add(record)
            else:
                changes += self.compare_record(record)
        return changes

    def compare_record(self, record: Record, *, reads_content: bool = True) -> list[Change]:
        """Return the changes of one record.

        Args:
            reads_content: if False, only content that is known to have changed counts.
        """
        value = record.get()
        if value is MISSING:
            return []
        if record.scope is not None:
            variables = self.stack.read(record.scope)
            return [
                Change(record, field, now)
                for field, first in record.fields.items()
                if (now := variables.get(field[1], MISSING)) is not first
                if now is not MISSING and not _is_unchanged(first, now)
            ]
        if reads_content and not record.has_changed:
            record.has_changed = objects.digest_content(value) != record.digest
        changes = [Change(record, None, value)] if record.has_changed else []
        fields = objects.read_fields(value)
        if not fields and not record.fields:
            return changes
        for field, now in fields.items():
            first = record.fields.get(field, MISSING)
            if first is MISSING and field[0] in _FIXED_TABLES:
                continue
            if first is MISSING and field[0] == "class" and _is_definition(now):
                continue
            if not _is_unchanged(first, now):
                changes.append(Change(record, field, now))
        changes += [
            Change(record, field, MISSING) for field in record.fields if field not in fields
        ]
        if record.has_changed:  # A dict's content includes its items.
            return [change for change in changes if not change.field or change.field[0] != "item"]
        return changes


def _is_definition(value: Any) -> bool:
    kinds = (Kind.FUNCTION, Kind.CLASS, Kind.OPAQUE)
    return not is_scalar(value) and layout_of(value).kind in kinds


def _is_unchanged(first: Any, now: Any) -> bool:
    if type(first) is Record:
        return first.get() is now
    if first is now:
        return True
    return type(first) is type(now) and bool(first == now or (first != first and now != now))
