"""Escaping of user-supplied names."""

import csv
import io
import itertools
import re

from shoal._support.names import escape_cell, format_csv, safe_filename, safe_id, unescape_cell

NAMES = [
    *("".join(part) for n in range(4) for part in itertools.product("a./'=\"\r, ", repeat=n)),
    *("語" * 300, "x" * 300, "x" * 301, "@SUM(A1)", "-1+1", "+a", "\t=1"),
]


def test_each_name_gets_its_own_file_inside_the_directory(tmp_path):
    names = [*NAMES, "\0", "\udcff"]
    for name in names:
        assert "/" not in safe_filename(name)
        (tmp_path / safe_filename(name)).touch(exist_ok=False)
    assert len(list(tmp_path.iterdir())) == len(names)


def test_ids_are_distinct_and_need_no_quoting():
    ids = {safe_id(name) for name in NAMES}
    assert len(ids) == len(NAMES)
    assert all(re.fullmatch(r"[\w.-]+", value, re.ASCII) for value in ids)


def test_cells_round_trip_and_are_never_formulas():
    [cells] = csv.reader(io.StringIO(format_csv([NAMES]), newline=""))
    assert [unescape_cell(cell) for cell in cells] == NAMES
    assert not any(re.match(r"\s*[=+@-].", cell) for cell in cells)


def test_ordinary_names_and_numbers_are_unchanged():
    for value in ("sgd", "heavy ball (β=0.9)", "-1.5e-07", "-inf", "="):
        assert escape_cell(value) == safe_filename(value) == value
