from __future__ import annotations

import csv
import io
import math
from typing import NamedTuple

_SPLITS = ("train/", "val/", "test/")


CUT_OFF = "the last line has no newline and may be cut off; line skipped"


class Table(NamedTuple):
    """A ``measurements.csv``: its header, its complete lines, and a warning that may be empty."""

    header: tuple[str, ...]
    body: bytes
    remark: str


def split(content: bytes) -> Table:
    """Split off the header without parsing the body. Raise ``ValueError`` for a bad header."""
    head, end, body = content.partition(b"\n")
    try:
        names = next(csv.reader([head.decode("utf-8").strip("\r\ufeff")]))
    except csv.Error:
        names = []
    header = tuple(name.strip() for name in names)
    if not end or header[:1] != ("step",):
        raise ValueError("the first line must be a header that begins with step")
    if len(set(header)) < len(header):
        raise ValueError("a column appears twice")
    if b"\r" in body:
        body = body.replace(b"\r\n", b"\n")
    remarks: list[str] = []
    if body and not body.endswith(b"\n"):
        # A truncated number would still parse, so drop the line.
        remarks.append(CUT_OFF)
        body = body[: body.rfind(b"\n") + 1]
    unknown = [name for name in header[1:] if not is_metric(name)]
    remarks += [f"column {name!r} is not named split/metric; skipped" for name in unknown]
    return Table(header, body, "; ".join(remarks))


def is_metric(column: str) -> bool:
    return column.startswith(_SPLITS)


def numbered(place: int, body: bytes) -> bytes:
    """Prepend the trial's index to each line."""
    if not body:
        return body
    mark = b"%d," % place
    return mark + body[:-1].replace(b"\n", b"\n" + mark) + b"\n"


def normalised(table: Table) -> bytes:
    """Validate and rewrite each line for the fast reader. ``ValueError`` names the first bad line."""
    lines: list[str] = []
    reader = csv.reader(io.StringIO(table.body.decode("utf-8"), newline=""))
    for number, row in enumerate(reader, start=2):
        if not row:
            continue
        if len(row) != len(table.header):
            raise ValueError(f"line {number} has {len(row)} columns, expected {len(table.header)}")
        try:
            step = float(row[0])
            values = [
                _number(cell) if is_metric(name) else None
                for name, cell in zip(table.header[1:], row[1:], strict=True)
            ]
        except ValueError as error:
            raise ValueError(f"line {number}: {error}") from None
        if not (math.isfinite(step) and step == int(step) and step >= 0):
            raise ValueError(f"line {number}: step {row[0]} is not a non-negative integer")
        cells = ["" if value is None else repr(value) for value in values]
        lines.append(",".join([str(int(step)), *cells]) + "\n")
    return "".join(lines).encode()


def _number(cell: str) -> float | None:
    if "_" in cell:  # float() would accept it as a digit separator
        raise ValueError(f"could not convert string to float: {cell!r}")
    return float(cell) if cell.strip() else None
