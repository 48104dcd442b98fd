"""SQL views that give an imported archive the same schema as a study.

``evaluations-*.parquet`` has one row per evaluation, sorted by ``place`` (the trial's index in the
archive) and step. Each metric has the columns ``split/name`` and ``split/name kind``. The kind is
NULL for a finite or missing value, ``>=`` for a lower bound, or ``nan``, ``inf`` or ``-inf`` with a
NULL value.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from shoal.errors import UsageError
from shoal.study.storage.statements import sql_identifier, sql_list, sql_string
from shoal.study.storage.store import connect

if TYPE_CHECKING:
    import duckdb

SEARCH_COLUMNS = {
    "search": "INTEGER",
    "study": "VARCHAR",
    "curve": "VARCHAR",
    "global_batch": "BIGINT",
    "repeat": "BIGINT",
    "group": "VARCHAR",
    "dataset": "VARCHAR",
    "model": "VARCHAR",
    "optimizer": "VARCHAR",
    "train_steps": "BIGINT",
    "early_stopping": "BOOLEAN",
    "parameter_configs": "VARCHAR",
    "extra": "VARCHAR",
}
TRIAL_COLUMNS = {
    "place": "INTEGER",
    "search": "INTEGER",
    "trial": "BIGINT",
    "status": "VARCHAR",
    "steps": "BIGINT",
    "parameters": "MAP(VARCHAR, DOUBLE)",
    "extra": "VARCHAR",
}
KIND = " kind"

_KEYS = "s.study, s.curve, s.global_batch, s.repeat, t.trial"


def list_parts(tables: Path) -> list[str]:
    """List the evaluation files in trial order."""
    return sorted(path.name for path in tables.glob("evaluations-*.parquet"))


def list_metrics(tables: Path) -> list[str]:
    """List the archive's metrics in sorted order."""
    files = [str(tables / name) for name in list_parts(tables)]
    if not files:
        return []
    with tempfile.TemporaryDirectory() as name, connect(Path(name)) as connection:
        found = connection.execute(
            f"DESCRIBE SELECT * FROM read_parquet({sql_list(files)}, union_by_name = true)"
        ).fetchall()
    names = (str(row[0]) for row in found)
    return sorted(n for n in names if "/" in n and not n.endswith(KIND))


def require_archive(directory: str | os.PathLike[str]) -> None:
    """Raise ``UsageError`` unless ``directory`` contains an imported archive."""
    if not (Path(directory) / "tables" / "searches.parquet").exists():
        raise UsageError(
            f"{directory} has no tables/searches.parquet. Create it with `shoal study import`."
        )


@contextlib.contextmanager
def open_archive(directory: str | os.PathLike[str]) -> Iterator[duckdb.DuckDBPyConnection]:
    """Yield a DuckDB connection with the views of an imported archive."""
    require_archive(directory)
    tables = Path(directory) / "tables"
    with tempfile.TemporaryDirectory() as name, connect(Path(name)) as connection:
        connection.execute(build_views_sql(tables, prefix=f"{tables}/"))
        yield connection


def build_views_sql(tables: Path, prefix: str = "") -> str:
    """Return SQL that creates the views. Without a path ``prefix`` it must run in ``tables/``."""
    names = list_metrics(tables)
    long = "\nUNION ALL\n".join(
        f"SELECT {_KEYS}, e.step, {sql_string(metric)} AS metric, e.{sql_identifier(metric)} AS value, "
        f"coalesce(e.{sql_identifier(metric + KIND)}, '=') AS kind, {_DIVERGED} AS diverged "
        f"FROM evaluation_rows e {_JOINS} "
        f"WHERE e.{sql_identifier(metric)} IS NOT NULL OR e.{sql_identifier(metric + KIND)} IS NOT NULL"
        for metric in names
    )
    return _VIEWS.format(
        searches=sql_string(f"{prefix}searches.parquet"),
        trials=sql_string(f"{prefix}trials.parquet"),
        parts=sql_list([prefix + name for name in list_parts(tables)]),
        keys=_KEYS,
        joins=_JOINS,
        long=long or _NOTHING,
    )


_JOINS = "JOIN trial_rows t USING (place) JOIN searches s USING (search)"
_DIVERGED = (
    "coalesce(list_contains(CAST(json_extract(nullif(t.extra, ''), '$.diverged_at') AS BIGINT[]), "
    "e.step), false)"
)
_NOTHING = (
    "SELECT NULL AS study, NULL AS curve, NULL AS global_batch, NULL AS repeat, NULL AS trial, "
    "NULL AS step, NULL AS metric, NULL AS value, NULL AS kind, NULL AS diverged WHERE false"
)
_VIEWS = """\
-- The tables of an imported archive. In its directory tables/: duckdb -init views.sql
CREATE OR REPLACE VIEW searches AS SELECT * FROM read_parquet({searches});
CREATE OR REPLACE VIEW trial_rows AS SELECT * FROM read_parquet({trials});
CREATE OR REPLACE VIEW evaluation_rows AS
SELECT * FROM read_parquet({parts}, union_by_name = true);

-- COMPLETE trials have no outcome of their own: whether they reached a goal depends on the goal.
CREATE OR REPLACE VIEW trials AS
SELECT {keys}, t.status,
       coalesce(json_extract_string(nullif(t.extra, ''), '$.outcome'),
                CASE t.status WHEN 'INFEASIBLE' THEN 'diverged' WHEN 'INCOMPLETE' THEN 'preempted' END)
           AS outcome,
       t.steps AS end_step, t.parameters, t.place
FROM trial_rows t JOIN searches s USING (search);

CREATE OR REPLACE VIEW evaluations_wide AS
SELECT {keys}, e.* EXCLUDE (place) FROM evaluation_rows e {joins};

CREATE OR REPLACE VIEW evaluations AS
{long};

-- The first step strictly below the goal, per search that reached it. Uses all COMPLETE trials, or
-- the first first_complete of them by id. Ties go to the lowest id.
CREATE OR REPLACE MACRO steps_to_result(of_metric, goal, first_complete := NULL) AS TABLE
WITH feasible AS (
    SELECT study, curve, global_batch, repeat, trial,
           row_number() OVER (PARTITION BY study, curve, global_batch, repeat ORDER BY trial) AS n
    FROM trials WHERE status = 'COMPLETE'
)
SELECT study, curve, global_batch, repeat, min(step) AS steps,
       arg_min(trial, (step, trial)) AS trial
FROM evaluations JOIN feasible USING (study, curve, global_batch, repeat, trial)
WHERE metric = of_metric AND kind = '=' AND value < goal
  AND (first_complete IS NULL OR n <= first_complete)
GROUP BY ALL;
"""
