"""Read CSV files as spreadsheets save them.

Accepts UTF-8 and UTF-16 with a byte order mark, several separators, title rows and empty rows.
"""

from __future__ import annotations

import csv
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from shoal.errors import UsageError

_BYTE_ORDER_MARKS = {b"\xff\xfe": "utf-16", b"\xfe\xff": "utf-16", b"\xef\xbb\xbf": "utf-8-sig"}
_SEPARATORS = ",;\t|"
_MAX_TITLE_LINES = 20
_MAX_LINE_CHARACTERS = 2**24
_NO_NAME = ("", "n/a", "#n/a", "<na>")
_NO_VALUE = (*_NO_NAME, "na", "null", "none", "~")  # A curve may be called "none".
_NAME_COLUMNS = ("study", "curve", "optimizer", "trial", "run_id", "run", "name")
_METRIC = re.compile(r"(train|val|test|eval)(?:ing|id|idation)?[/_.-](.+)")


@dataclass(frozen=True, kw_only=True)
class CsvFormat:
    """The detected format of a CSV file. ``is_plain`` means that DuckDB can read it directly."""

    encoding: str
    separator: str
    columns: Sequence[str]
    is_plain: bool
    title_lines: int = 0


def fold_name(name: str) -> str:
    """Normalize a column name's case and spaces."""
    return "_".join(name.lower().split())


def list_empty_cells(column: str) -> tuple[str, ...]:
    """Return the lower-case cells that stand for no value in a column."""
    return _NO_NAME if column in _NAME_COLUMNS else _NO_VALUE


def name_metrics(names: Sequence[str]) -> dict[str, str]:
    """Map ``split/name`` to the one of ``names`` that spells it. An exact spelling wins."""
    found = {name: name for name in names if name.split("/")[0] in ("train", "val", "test")}
    for name in [name for name in names if name not in found]:
        if match := _METRIC.fullmatch(re.sub(r"^(.+)/(\w+)$", _put_split_first, fold_name(name))):
            metric = f"{match[1].replace('eval', 'val')}/{match[2]}"
            if metric not in map(str.lower, found):
                found[metric] = name
    return found


def _put_split_first(match: re.Match[str]) -> str:
    return f"{match[2]}/{match[1]}" if match[2] in ("train", "val", "test") else match[0]


def is_total_row(cells: Sequence[str]) -> bool:
    """Return whether a row is labeled as a spreadsheet's total."""
    return any(re.fullmatch(r"(?i)(grand |sub)?totals?:?", cell) for cell in cells)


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
    names = {fold_name(name) for name in (*needed, *known)}
    best: list[str] = []
    header, separator, title_lines = "", ",", 0
    for number, line in enumerate(islice(_lines(path, encoding), _MAX_TITLE_LINES)):
        for candidate in _SEPARATORS:
            try:
                cells = [cell.strip() for cell in next(csv.reader([line], delimiter=candidate), [])]
            except csv.Error:  # A long cell, which read_rows reports if this is the separator
                continue
            cells = [fold_name(cell) if fold_name(cell) in names else cell for cell in cells]
            if len(names.intersection(cells)) > len(names.intersection(best)) or not best:
                best, header, separator, title_lines = cells, line, candidate, number
    for name in needed:
        if name not in best:
            raise UsageError(
                f"{path}: no column {name!r} in the header, which has "
                f"{', '.join(best) or 'nothing'}. Add that column."
            )
    is_plain = encoding != "utf-16" and separator == "," and header.strip("\r\n") == ",".join(best)
    return CsvFormat(
        encoding=encoding,
        separator=separator,
        columns=best,
        is_plain=is_plain and not title_lines,
        title_lines=title_lines,
    )


def read_rows(path: Path, form: CsvFormat) -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and stripped cells of each non-empty data row.

    Raises:
        UsageError: A line cannot be decoded, or has too many cells, a huge one or an open quote.
    """
    for number, row in islice(_parse_records(path, form), 1, None):
        cells = [cell.strip() for cell in row]
        if not any(cells):
            continue
        if any(cells[len(form.columns) :]):
            raise UsageError(
                f"{path}, line {number}: found {len(cells)} cells for {len(form.columns)} columns."
            )
        yield number, cells[: len(form.columns)]


def _parse_records(path: Path, form: CsvFormat) -> Iterator[tuple[int, list[str]]]:
    is_exhausted = False

    def read_lines() -> Iterator[str]:
        nonlocal is_exhausted
        yield from islice(_lines(path, form.encoding), form.title_lines, None)
        is_exhausted = True

    def explain(problem: str) -> UsageError:
        if reader.line_num + form.title_lines > last + 1:
            problem = "a quotation mark is not closed. Close or remove it"
        return UsageError(f"{path}, line {last + 1}: {problem}.")

    reader = csv.reader(read_lines(), delimiter=form.separator)
    last = form.title_lines
    try:
        for row in reader:
            # The reader looks past the last line only for the end of a quoted cell. A single such
            # line is a truncated file, which the callers handle.
            if is_exhausted and reader.line_num + form.title_lines > last + 1:
                raise explain("")
            last = reader.line_num + form.title_lines
            yield last, row
    except csv.Error:
        limit = csv.field_size_limit()
        raise explain(f"a cell has more than {limit:,} characters. Shorten or remove it") from None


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
            while line := file.readline(_MAX_LINE_CHARACTERS + 1):
                number += 1
                if len(line) > _MAX_LINE_CHARACTERS:
                    raise UsageError(
                        f"{path}, line {number}: has more than {_MAX_LINE_CHARACTERS:,} characters. "
                        "Shorten it, or pass a CSV file."
                    )
                yield line
    except UnicodeError:
        raise UsageError(f"{path}: is not UTF-8 (after line {number}). Save it as UTF-8.") from None
