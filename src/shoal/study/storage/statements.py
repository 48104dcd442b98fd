"""SQL for a study's raw rows and the views that deduplicate them.

shoal runs the views over Parquet parts and journals. ``views.sql`` runs them over the parts alone.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any


def read_resource(name: str) -> str:
    """Return the text of a data file of this package."""
    return Path(__file__).with_name(name).read_text(encoding="utf-8")


COLUMNS: dict[str, Any] = tomllib.loads(read_resource("columns.toml"))
KINDS = tuple(COLUMNS["study"])
VIEWS = "\n" + read_resource("study_views.sql")


def read_journals(paths: list[str]) -> str:
    """Select the columns of all row kinds from journals that have only complete lines."""
    types = dict(COLUMNS["journal"])
    for columns in COLUMNS["study"].values():
        types |= {name: type_ for name, type_ in columns.items() if name != "kinds"}
    return (
        f"SELECT * FROM read_json({sql_list(paths)}, format = 'newline_delimited', "
        f"maximum_object_size = {1 << 28}, columns = {sql_types(types)})"
    )


def rows_of_kind(kind: str, source: str) -> str:
    """Select the typed rows of one kind from the result of :func:`read_journals`."""
    quoted = {name: sql_identifier(name) for name in COLUMNS["study"][kind]}
    columns = (f"{COLUMNS['computed'].get(name, cell)} AS {cell}" for name, cell in quoted.items())
    return f"SELECT {', '.join(columns)} FROM {source} WHERE kind = {sql_string(kind)}"


def read_parts(paths: list[str]) -> str:
    return f"SELECT * FROM read_parquet({sql_list(paths)}, union_by_name = true)"


def sql_list(values: list[str]) -> str:
    return "[" + ", ".join(sql_string(value) for value in values) + "]"


def sql_string(value: str) -> str:
    return "'" + value.replace("'", "''") + "'"


def sql_identifier(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def sql_types(columns: Mapping[str, str]) -> str:
    """Format the ``columns`` argument of DuckDB's readers."""
    return (
        "{" + ", ".join(f"{sql_identifier(n)}: {sql_string(t)}" for n, t in columns.items()) + "}"
    )


def no_rows(kind: str) -> str:
    """Select an empty relation with the columns of one row kind."""
    columns = (f"NULL::{t} AS {sql_identifier(name)}" for name, t in COLUMNS["study"][kind].items())
    return f"SELECT {', '.join(columns)} WHERE false"
