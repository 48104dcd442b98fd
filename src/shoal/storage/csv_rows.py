"""Rows of a CSV file as people and spreadsheets save it.

A spreadsheet marks its UTF-8 or UTF-16, separates by semicolons or tabs where the comma is taken, and
leaves empty rows. None of that changes what a file says, so readers of it see none of that.
"""

from __future__ import annotations

import csv
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from shoal.errors import UsageError

_MARKS = {b"\xff\xfe": "utf-16", b"\xfe\xff": "utf-16", b"\xef\xbb\xbf": "utf-8-sig"}
_SEPARATORS = ",;\t|"


@dataclass(frozen=True, kw_only=True)
class CsvForm:
    """How a file is written.

    Args:
        encoding: Python's name of it.
        separator: between cells.
        columns: their names, without spaces around them; those asked for as asked.
        is_plain: UTF-8, commas and these very names: any reader takes it as it is.
    """

    encoding: str
    separator: str
    columns: Sequence[str]
    is_plain: bool


def form_of(path: Path, needed: Sequence[str], known: Sequence[str] = ()) -> CsvForm:
    """Find how a file is written, from its first bytes and its header.

    Args:
        path: the file.
        needed: columns that it must have, in letters of either case.
        known: others that are named by their lower case too.

    Raises:
        UsageError: it is not text, or has no such columns; the line begins with the file.
    """
    with path.open("rb") as file:
        start = file.read(3)
    encoding = next((name for mark, name in _MARKS.items() if start.startswith(mark)), "utf-8")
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
                f"{path}: no column {name!r} in its first line; it has {', '.join(best) or 'nothing'}; add it"
            )
    is_plain = encoding != "utf-16" and separator == "," and header.strip("\r\n") == ",".join(best)
    return CsvForm(encoding=encoding, separator=separator, columns=best, is_plain=is_plain)


def rows_of(path: Path, form: CsvForm) -> Iterator[tuple[int, list[str]]]:
    """The rows below the header that say anything, each with its line; no spaces around cells.

    Raises:
        UsageError: bytes that are not of its encoding, or more cells than columns.
    """
    reader = csv.reader(_lines(path, form.encoding), delimiter=form.separator)
    next(reader, None)
    for row in reader:
        cells = [cell.strip() for cell in row]
        if not any(cells):
            continue
        if any(cells[len(form.columns) :]):
            raise UsageError(
                f"{path}, line {reader.line_num}: {len(cells)} cells below {len(form.columns)} columns; "
                "correct it there"
            )
        yield reader.line_num, cells[: len(form.columns)]


def write_plain(path: Path, form: CsvForm, target: Path) -> bool:
    """Write the same rows as any reader takes them.

    Returns:
        False where the last line was cut off before its last cell; that one is left out.

    Raises:
        UsageError: as :func:`rows_of`.
    """
    is_whole = has_end(path)
    with target.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        row = form.columns
        for _, cells in rows_of(path, form):
            writer.writerow(row)
            row = cells
        is_whole |= len(row) == len(form.columns)
        if is_whole:
            writer.writerow(row)
    return is_whole


def has_end(path: Path) -> bool:
    """Whether the last line has its end; spreadsheets may leave it out, but so does a file that was cut off."""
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
        raise UsageError(f"{path}: is not UTF-8 (after line {number}); save it as UTF-8") from None
