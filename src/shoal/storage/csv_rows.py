"""Read CSV files as spreadsheets save them.

Accepts UTF-8 and UTF-16 with a byte order mark, several separators, and empty rows.
"""

from __future__ import annotations

import csv
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from shoal.errors import UsageError

_BYTE_ORDER_MARKS = {b"\xff\xfe": "utf-16", b"\xfe\xff": "utf-16", b"\xef\xbb\xbf": "utf-8-sig"}
_SEPARATORS = ",;\t|"


@dataclass(frozen=True, kw_only=True)
class CsvFormat:
    """The detected format of a CSV file. ``is_plain`` means that DuckDB can read it directly."""

    encoding: str
    separator: str
    columns: Sequence[str]
    is_plain: bool


def detect_format(path: Path, needed: Sequence[str], known: Sequence[str] = ()) -> CsvFormat:
    """Detect a file's encoding, separator and columns.

    The ``needed`` and ``known`` (optional) columns are matched case-insensitively.

    Raises:
        UsageError: The file is not text or lacks a needed column.
    """
    with path.open("rb") as file:
        start = file.read(3)
    encoding = next(
        (name for mark, name in _BYTE_ORDER_MARKS.items() if start.startswith(mark)), "utf-8"
    )
    header = next(_lines(path, encoding), "")
    names = {name.lower() for name in (*needed, *known)}
    best: list[str] = []
    separator = ","
    for candidate in _SEPARATORS:
        cells = [cell.strip() for cell in next(csv.reader([header], delimiter=candidate), [])]
        cells = [cell.lower() if cell.lower() in names else cell for cell in cells]
        if len(names.intersection(cells)) > len(names.intersection(best)) or not best:
            best, separator = cells, candidate
    for name in needed:
        if name not in best:
            raise UsageError(
                f"{path}: no column {name!r} in the header, which has "
                f"{', '.join(best) or 'nothing'}. Add that column."
            )
    is_plain = encoding != "utf-16" and separator == "," and header.strip("\r\n") == ",".join(best)
    return CsvFormat(encoding=encoding, separator=separator, columns=best, is_plain=is_plain)


def read_rows(path: Path, form: CsvFormat) -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and stripped cells of each non-empty data row.

    Raises:
        UsageError: A line cannot be decoded or has too many cells.
    """
    reader = csv.reader(_lines(path, form.encoding), delimiter=form.separator)
    next(reader, None)
    for row in reader:
        cells = [cell.strip() for cell in row]
        if not any(cells):
            continue
        if any(cells[len(form.columns) :]):
            raise UsageError(
                f"{path}, line {reader.line_num}: found {len(cells)} cells for "
                f"{len(form.columns)} columns."
            )
        yield reader.line_num, cells[: len(form.columns)]


def write_plain(path: Path, form: CsvFormat, target: Path) -> bool:
    """Rewrite a file as comma-separated UTF-8. Return False if a truncated last row was dropped."""
    is_complete = ends_with_newline(path)
    with target.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        row = form.columns
        for _, cells in read_rows(path, form):
            writer.writerow(row)
            row = cells
        is_complete |= len(row) == len(form.columns)
        if is_complete:
            writer.writerow(row)
    return is_complete


def ends_with_newline(path: Path) -> bool:
    """Check for a final newline. Truncated files lack it, but so do some spreadsheet exports."""
    with path.open("rb") as file:
        file.seek(max(file.seek(0, os.SEEK_END) - 2, 0))
        last = file.read()
    return last[-1:] in (b"\n", b"\r", b"") or last in (b"\n\0", b"\r\0")


def _lines(path: Path, encoding: str) -> Iterator[str]:
    number = 0
    try:
        with path.open(encoding=encoding, newline="") as file:
            for number, line in enumerate(file, start=1):  # noqa: B007
                yield line
    except UnicodeError:
        raise UsageError(f"{path}: is not UTF-8 (after line {number}). Save it as UTF-8.") from None
