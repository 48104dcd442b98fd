"""Escape user-supplied names for file names, HTML ids and CSV cells."""

from __future__ import annotations

import csv
import hashlib
import io
import re
from collections.abc import Iterable

FORMULA_START = r"'*(?:\s*[=+@-]|[\t\r])"
"""Start of a cell that needs escaping. Leading apostrophes count so that escaping is reversible."""

_FORMULA = re.compile(FORMULA_START)
_HARMLESS = re.compile(r"[=-]|[+-](?:inf|(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?)")
_MAX_FILENAME_BYTES = 200


def safe_id(name: str) -> str:
    """Reduce ``name`` to ASCII letters, digits, ``_``, ``.`` and ``-``.

    A changed name gets a hash suffix, so different names stay different.
    """
    slug = re.sub(r"[^A-Za-z0-9_.-]+", "_", name).strip(".")[:80]
    if slug and slug == name:
        return name
    return f"{slug or '_'}-{hashlib.sha256(name.encode(errors='surrogatepass')).hexdigest()[:8]}"


def safe_filename(name: str) -> str:
    """Return ``name`` if it is a single portable path component, else its :func:`safe_id`."""
    is_portable = name.isprintable() and re.fullmatch(r'(?!\.)[^/\\:*?"<>|]+', name)
    return name if is_portable and len(name.encode()) <= _MAX_FILENAME_BYTES else safe_id(name)


def escape_cell(value: object) -> object:
    """Prefix an apostrophe to a string that a spreadsheet would evaluate. Numbers are unchanged."""
    if isinstance(value, str) and _FORMULA.match(value) and not _HARMLESS.fullmatch(value):
        return "'" + value
    return value


def unescape_cell(cell: str) -> str:
    """Invert :func:`escape_cell`."""
    return cell.removeprefix("'") if _FORMULA.match(cell) else cell


def format_csv(rows: Iterable[Iterable[object]]) -> str:
    """Return rows as CSV text with escaped cells and LF line endings."""
    lines: list[str] = []
    for row in rows:
        # Some Python versions quote a cell with CR only if the line ending contains CR.
        buffer = io.StringIO()
        csv.writer(buffer).writerow(map(escape_cell, row))
        lines.append(buffer.getvalue().removesuffix("\r\n") + "\n")
    return "".join(lines)
