"""Tables as specifications, rendered as terminal text, HTML and CSV.

Users' names are escaped only here: :meth:`Table.lines` escapes terminal controls, :func:`to_csv`
escapes spreadsheet formulas, and the ``tables`` macro of ``macros.html.j2`` escapes HTML.
"""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, is_dataclass
from operator import attrgetter, itemgetter
from typing import Any

from shoal._support.console import escape_controls
from shoal._support.names import format_csv

MISSING = "–"
_GAP = "  "


@dataclass(frozen=True)
class Column[ItemT]:
    """How one value is read from an item and shown.

    Attributes:
        get: A function of the item, or the dotted name of an attribute.
        format: A function of the value, or a ``str.format`` template such as ``"{:.2f} s"``.
        missing: Shown instead of None, which is never passed to ``format``.
    """

    title: str
    get: Callable[[ItemT], Any] | str
    format: Callable[[Any], str] | str = str
    missing: str = MISSING

    def value(self, item: ItemT) -> Any:
        return attrgetter(self.get)(item) if isinstance(self.get, str) else self.get(item)

    def text(self, item: ItemT) -> str:
        value = self.value(item)
        if value is None:
            return self.missing
        return self.format.format(value) if isinstance(self.format, str) else self.format(value)


@dataclass(frozen=True)
class Table[ItemT]:
    """One row per item. All columns but the first are right-aligned. ``id`` is the HTML anchor.

    The first column and those whose titles are in ``keys`` identify a row.

    Example:
        >>> columns = [Column("name", str), Column("letters", len, "{:.1f}")]
        >>> Table(["sgd", "adam"], columns).lines()
        ['name  letters', 'sgd       3.0', 'adam      4.0']
    """

    items: Sequence[ItemT]
    columns: Sequence[Column[ItemT]]
    title: str = ""
    note: str = ""
    id: str = ""
    keys: Sequence[str] = ()

    @staticmethod
    def of_rows(
        head: Sequence[str],
        rows: Iterable[Sequence[Any]],
        format: Callable[[Any], str] = str,
        missing: str = MISSING,
        **fields: Any,
    ) -> Table[Sequence[Any]]:
        """Build a table from rows of values. ``fields`` are its title, note, id and keys."""
        columns: list[Column[Any]] = [
            Column(name, itemgetter(i), format, missing) for i, name in enumerate(head)
        ]
        return Table(list(rows), columns, **fields)

    @property
    def head(self) -> list[str]:
        return [column.title for column in self.columns]

    @property
    def values(self) -> list[list[Any]]:
        """The cells before formatting."""
        return [[column.value(item) for column in self.columns] for item in self.items]

    @property
    def rows(self) -> list[list[str]]:
        """The formatted cells, not escaped."""
        return [[column.text(item) for column in self.columns] for item in self.items]

    def lines(self, width: int | None = 80) -> list[str]:
        """Render the title, the table and the note for a terminal of ``width`` columns.

        No value is cut. If the table is too wide, column titles wrap, the widest first. If it still
        is, the columns continue in further blocks, which repeat those that identify a row.
        """
        rows = [[escape_controls(cell.replace("\n", " ")) for cell in row] for row in self.rows]
        cells = [[row[i] for row in rows] for i in range(len(self.columns))]
        titles = [[escape_controls(title)] for title in self.head]
        widths = [max(map(len, title + own)) for title, own in zip(titles, cells, strict=True)]
        for i in sorted(range(len(widths)), key=lambda i: -widths[i]):
            if width is not None and sum(widths) + len(_GAP) * (len(widths) - 1) > width:
                widths[i] = max(map(len, ["-", *titles[i][0].split(), *cells[i]]))
                titles[i] = textwrap.wrap(titles[i][0], widths[i]) or [""]
        blocks = [[0]]
        for i in range(1, len(widths)):
            used = sum(widths[k] + len(_GAP) for k in blocks[-1])
            if width is not None and len(blocks[-1]) > 1 and used + widths[i] > width:
                blocks.append([k for k in range(i) if not k or self.head[k] in self.keys])
            blocks[-1].append(i)
        lines = _wrap(self.title, width)
        for block in blocks:
            depth = max(len(titles[i]) for i in block)
            columns = [[""] * (depth - len(titles[i])) + titles[i] + cells[i] for i in block]
            lines += [""] if block is not blocks[0] else []
            for first, *rest in zip(*columns, strict=True):
                right = [cell.rjust(widths[i]) for cell, i in zip(rest, block[1:], strict=True)]
                lines.append(_GAP.join([first.ljust(widths[0]), *right]).rstrip())
        return lines + _wrap(self.note, width)


def _wrap(text: str, width: int | None) -> list[str]:
    text = escape_controls(text)
    return textwrap.wrap(text, width or len(text) + 1, break_long_words=False)


def to_csv(records: Iterable[object]) -> str:
    """Format mappings or dataclass instances as CSV, with the columns of :func:`flatten`."""
    rows = [flatten(record) for record in records]
    names = list(dict.fromkeys(name for row in rows for name in row))
    return format_csv([names, *([row.get(name, "") for name in names] for row in rows)])


def flatten(record: Any) -> dict[str, str | int]:
    """Convert a mapping or a dataclass instance to CSV cells.

    A nested mapping gets the columns ``NAME.KEY``, and a named tuple or dataclass ``NAME_FIELD``.
    Other sequences are joined with semicolons.
    """
    found: dict[str, str | int] = {}
    for name, value in (record if isinstance(record, Mapping) else vars(record)).items():
        if isinstance(value, Mapping):
            found |= flatten({f"{name}.{key}": part for key, part in value.items()})
        elif is_dataclass(value) or hasattr(value, "_fields"):
            parts = vars(value) if is_dataclass(value) else value._asdict()
            found |= flatten({f"{name}_{key}": part for key, part in parts.items()})
        elif isinstance(value, (tuple, list)):
            found[name] = "; ".join(str(_format_cell(part)) for part in value)
        else:
            found[name] = _format_cell(value)
    return found


def _format_cell(value: object) -> str | int:
    """Format a CSV cell: None is empty, floats have ten digits, and booleans are yes or no."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:.10g}"
    return value if isinstance(value, int) else "" if value is None else str(value)
