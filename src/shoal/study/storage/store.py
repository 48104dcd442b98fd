"""Read a study's rows from its journals and Parquet parts, and compact the journals into parts.

The ``tables/manifest.N.json`` with the largest N lists the parts and how many bytes of each journal
they cover. The remaining bytes are read from the journals. A journal is identified by its first
line, so it can be renamed or compressed. The views remove duplicate rows. shoal runs them over
parts and journals, and ``views.sql`` runs them over the parts alone.

Readers see only the parts listed in the newest manifest. A manifest is published with a hard link,
which fails if another compaction took its number first. A killed compaction leaves unlisted files,
and the next one removes them.

To query the result: ``cd STUDY/tables && duckdb -init views.sql``.
"""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import json
import os
import re
import tempfile
import tomllib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from importlib import resources
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple, cast

from shoal._support.journal import decode
from shoal.errors import ShoalError, UsageError
from shoal.study.directory import list_numbered

if TYPE_CHECKING:
    import duckdb

type Connection = duckdb.DuckDBPyConnection

_TRIES = 10
_BLOCK = 1 << 20
MAX_PARTS = 8
"""Parts of one kind are merged when there would be more than this."""

_PART = re.compile(r"(?:trial|eval|outcome|search|samples)-(\d+)-[0-9a-f]+\.parquet")

_UNFINISHED = re.compile(r"\.(?:manifest\.(\d+)\.json|views\.sql)\.\d+\.[0-9a-f]+")


def read_resource(name: str) -> str:
    """Return the text of a data file of this package."""
    return resources.files("shoal.study.storage").joinpath(name).read_text(encoding="utf-8")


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
    pairs = (f"{sql_identifier(name)}: {sql_string(type_)}" for name, type_ in columns.items())
    return "{" + ", ".join(pairs) + "}"


def no_rows(kind: str) -> str:
    """Select an empty relation with the columns of one row kind."""
    columns = (f"NULL::{t} AS {sql_identifier(name)}" for name, t in COLUMNS["study"][kind].items())
    return f"SELECT {', '.join(columns)} WHERE false"


@dataclass(frozen=True, kw_only=True)
class CompactionManifest:
    """The Parquet files per row kind, and the bytes they cover per journal id.

    ``number`` is 0 before the first compaction.
    """

    number: int = 0
    covered: Mapping[str, int] = field(default_factory=dict)
    parts: Mapping[str, list[str]] = field(default_factory=dict)


class JournalRange(NamedTuple):
    """Complete lines that are not compacted yet. Offsets refer to the uncompressed journal."""

    path: Path
    identity: str
    start: int
    end: int

    def open(self) -> BinaryIO:
        """Open the whole journal, which may be compressed."""
        return cast(BinaryIO, (gzip.open if self.path.suffix == ".gz" else open)(self.path, "rb"))


def read_manifest(directory: Path) -> CompactionManifest:
    """Read the current manifest."""
    for _ in range(_TRIES):
        if not (manifests := list_manifests(directory)):
            return CompactionManifest()
        number, path = manifests[0]
        with contextlib.suppress(FileNotFoundError):
            return CompactionManifest(number=number, **json.loads(path.read_text()))
    raise ShoalError(f"The tables in {directory} changed repeatedly while being read. Try again.")


def find_uncompacted(directory: Path, covered: Mapping[str, int]) -> list[JournalRange]:
    """Find uncompacted ranges. Raises ``FileNotFoundError`` if a journal is compressed meanwhile."""
    found: dict[str, JournalRange] = {}
    for path in sorted((directory / "rows").glob("*.jsonl")):
        with path.open("rb") as file:
            head = file.readline()
            if not head.endswith(b"\n"):
                continue
            identity = derive_journal_id(head)
            end = _last_line_end(file, os.fstat(file.fileno()).st_size)
        found[identity] = JournalRange(path, identity, covered.get(identity, 0), end)
    for path in sorted((directory / "rows").glob("*.jsonl.gz")):
        _, identity, size, *_ = path.name.split(".")
        found.setdefault(
            identity, JournalRange(path, identity, covered.get(identity, 0), int(size))
        )
    return [span for _, span in sorted(found.items()) if span.start < span.end]


def derive_journal_id(first_line: bytes) -> str:
    """Derive a journal's id from its first line."""
    return hashlib.sha256(first_line).hexdigest()[:16]


def _last_line_end(file: BinaryIO, size: int) -> int:
    end = size
    while end > 0:
        start = max(0, end - _BLOCK)
        file.seek(start)
        at = file.read(end - start).rfind(b"\n")
        if at >= 0:
            return start + at + 1
        end = start
    return 0


def _import_duckdb() -> Any:
    try:
        import duckdb
    except ImportError:
        raise UsageError(
            "duckdb is not installed. Study tables need it: pip install 'shoal[study]'"
        ) from None
    return duckdb


@contextlib.contextmanager
def open_database() -> Iterator[tuple[Connection, Path]]:
    """Yield an in-memory DuckDB database, and the temporary directory that it spills to.

    Raises:
        UsageError: duckdb is not installed.
    """
    connect = _import_duckdb().connect
    with tempfile.TemporaryDirectory(prefix="shoal-rows-") as scratch, connect() as connection:
        connection.execute(f"SET temp_directory = {sql_string(scratch)}")
        connection.execute("SET enable_progress_bar = false")
        yield connection, Path(scratch)


def with_rows[T](directory: Path, use: Callable[[Connection], T]) -> T:
    """Call ``use`` with a connection that has a study's raw ``KIND_rows`` and its views.

    Writers may be active. ``use`` is called again if a compaction removes a file that it reads.

    Raises:
        UsageError: A journal is corrupt. The message names the file and line.
    """
    tries = 0
    while True:
        manifest = read_manifest(directory)
        try:
            with load_uncompacted(directory, manifest) as (connection, _):
                _create_views(connection, directory, manifest)
                return use(connection)
        except (OSError, _import_duckdb().IOException) as error:
            # Compaction removes replaced parts, and a journal can be replaced by its compressed form.
            moved_on = read_manifest(directory).number != manifest.number
            gone = isinstance(error, FileNotFoundError)
            tries += 1
            if not (moved_on or gone) or tries >= _TRIES:
                raise


def _create_views(connection: Connection, directory: Path, manifest: CompactionManifest) -> None:
    for kind in KINDS:
        sources = [no_rows(kind), f"SELECT * FROM fresh_{kind}"]
        parts = [str(directory / "tables" / name) for name in manifest.parts.get(kind, [])]
        if parts:
            sources.append(read_parts(parts))
        body = " UNION ALL BY NAME ".join(sources)
        connection.execute(f"CREATE TEMP VIEW {kind}_rows AS {body}")
    connection.execute(VIEWS)


@contextlib.contextmanager
def load_uncompacted(
    directory: Path, manifest: CompactionManifest
) -> Iterator[tuple[Connection, list[JournalRange]]]:
    """Load uncompacted rows into ``fresh_KIND`` tables. Yield the connection and the ranges read."""
    with open_database() as (connection, scratch):
        fresh = find_uncompacted(directory, manifest.covered)
        copies = [scratch / f"{i}.jsonl" for i in range(len(fresh))]
        # Read copies, because the journals may still grow.
        for span, copy in zip(fresh, copies, strict=True):
            _copy(span, copy)
        _parse(connection, fresh, copies)
        for copy in copies:
            copy.unlink()
        yield connection, fresh


def _parse(connection: Connection, fresh: list[JournalRange], copies: list[Path]) -> None:
    if copies:
        query = read_journals([str(copy) for copy in copies])
        try:
            connection.execute(f"CREATE TEMP TABLE fresh AS {query}")
        except _import_duckdb().InvalidInputException as error:
            _raise_for_corrupt_line(fresh, copies)
            raise UsageError(f"{fresh[0].path.parent}: rows cannot be read: {error}") from error
    for kind in KINDS:
        body = rows_of_kind(kind, "fresh") if copies else no_rows(kind)
        connection.execute(f"CREATE TEMP TABLE fresh_{kind} AS {body}")
    connection.execute("DROP TABLE IF EXISTS fresh")


def _copy(span: JournalRange, target: Path) -> None:
    with span.open() as source, target.open("wb") as file:
        source.seek(span.start)
        left = span.end - span.start
        while left > 0:
            block = source.read(min(left, _BLOCK))
            if not block:
                raise ShoalError(f"{span.path} was truncated while being read.")
            file.write(block)
            left -= len(block)


def _raise_for_corrupt_line(fresh: list[JournalRange], copies: list[Path]) -> None:
    for span, copy in zip(fresh, copies, strict=True):
        with span.open() as source:
            before = source.read(span.start).count(b"\n")
        with copy.open("rb") as file:
            for number, line in enumerate(file, start=before + 1):
                try:
                    decode(line.decode())
                except ValueError as error:
                    raise UsageError(
                        f"{span.path}, line {number}: not a JSON object ({error}). Restore "
                        "the file, or remove that line to read the rest."
                    ) from None


def write_parquet(connection: Connection, query: str, path: Path) -> None:
    """Write a query's rows to a Parquet file and fsync it."""
    target = sql_string(str(path))
    connection.execute(f"COPY ({query}) TO {target} (FORMAT parquet, COMPRESSION zstd)")
    with path.open("rb") as file:
        os.fsync(file.fileno())


def fetch_count(connection: Connection, query: str) -> int:
    """Run a query that yields one integer."""
    return int(connection.execute(query).fetchall()[0][0])


def list_columns(connection: Connection, source: str) -> list[str]:
    """List the column names of a table or query."""
    return [name for name, *_ in connection.execute(f"DESCRIBE {source}").fetchall()]


def compact(directory: Path) -> int:
    """Copy new journal rows into ``tables/*.parquet``. Safe to repeat and to run concurrently.

    Returns:
        The number of rows copied, which is 0 if another process compacted them first.

    Raises:
        UsageError: A journal is corrupt, or duckdb is not installed.
        OSError: Writing failed. The tables are unchanged.
    """
    before = read_manifest(directory)
    with load_uncompacted(directory, before) as (connection, fresh):
        after, rows = _write_parts(connection, directory, before, fresh) if fresh else (before, 0)
    if fresh and not _commit(directory, after):
        _remove_parts(directory, _names(after) - _names(before))
        return 0
    if after.number:
        _write_views(directory)
        _remove_superseded(directory)
    return rows


def _write_parts(
    connection: Connection,
    directory: Path,
    before: CompactionManifest,
    fresh: list[JournalRange],
) -> tuple[CompactionManifest, int]:
    tables = directory / "tables"
    tables.mkdir(exist_ok=True)
    parts = {kind: list(before.parts.get(kind, [])) for kind in KINDS}
    total = 0
    written: set[str] = set()
    try:
        for kind in KINDS:
            rows = fetch_count(connection, f"SELECT count(*) FROM fresh_{kind}")
            if rows == 0:
                continue
            total += rows
            source = f"SELECT * FROM fresh_{kind}"
            if len(parts[kind]) >= MAX_PARTS:
                old = read_parts([str(tables / name) for name in parts[kind]])
                source = f"{old} UNION ALL BY NAME {source}"
                parts[kind] = []
            name = f"{kind}-{before.number + 1}-{os.urandom(6).hex()}.parquet"
            written.add(name)
            order = COLUMNS["order"][kind]
            write_parquet(connection, f"{source} ORDER BY {order}", tables / name)
            parts[kind].append(name)
    except BaseException:
        _remove_parts(directory, written)
        raise
    covered = {**before.covered, **{span.identity: span.end for span in fresh}}
    return CompactionManifest(number=before.number + 1, covered=covered, parts=parts), total


def _commit(directory: Path, manifest: CompactionManifest) -> bool:
    """Publish a manifest. Return False if its number is taken."""
    path = directory / "tables" / f"manifest.{manifest.number}.json"
    content = {"covered": manifest.covered, "parts": manifest.parts}
    fresh = _write_temporary(path, json.dumps(content, indent=1))
    try:
        os.link(fresh, path)
    except (FileExistsError, FileNotFoundError):
        return False
    finally:
        fresh.unlink(missing_ok=True)
    # A slow process can link an old number whose manifest was already removed.
    return read_manifest(directory).number == manifest.number


def _write_views(directory: Path) -> None:
    """Write ``views.sql``, repeating if a newer manifest appears meanwhile."""
    while True:
        manifest = read_manifest(directory)
        text = build_views_sql(manifest)
        path = directory / "tables" / "views.sql"
        with contextlib.suppress(FileNotFoundError):
            if path.read_text() == text:
                return
        with contextlib.suppress(FileNotFoundError):  # removed by another compaction
            _write_temporary(path, text).rename(path)
        if read_manifest(directory).number == manifest.number:
            return


def build_views_sql(manifest: CompactionManifest) -> str:
    """Return SQL that creates a study's views when run in ``tables/``."""
    lines = [
        "-- The tables of a study. In its directory tables/: duckdb -init views.sql",
        "-- Rows written after the last compaction are in ../rows/*.jsonl.",
    ]
    for kind in KINDS:
        parts = manifest.parts.get(kind, [])
        body = read_parts(parts) if parts else no_rows(kind)
        lines.append(f"CREATE OR REPLACE VIEW {kind}_rows AS {body};")
    return "\n".join(lines) + "\n" + VIEWS


def _remove_superseded(directory: Path) -> None:
    """Remove old manifests, and unlisted parts that cannot be published as their number is taken."""
    newest = read_manifest(directory)
    kept = _names(newest)
    for path in list((directory / "tables").iterdir()):
        match = _PART.fullmatch(path.name) or _UNFINISHED.fullmatch(path.name)
        if match and path.name not in kept and int(match[1] or 0) <= newest.number:
            path.unlink(missing_ok=True)
    for number, path in list_manifests(directory):
        if number < newest.number:
            path.unlink(missing_ok=True)


def _remove_parts(directory: Path, names: set[str]) -> None:
    for name in names:
        (directory / "tables" / name).unlink(missing_ok=True)


def _write_temporary(path: Path, content: str) -> Path:
    """Write and fsync a temporary file next to ``path``. Compaction cleans up leftovers by name."""
    fresh = path.with_name(f".{path.name}.{os.getpid()}.{os.urandom(4).hex()}")
    try:
        with fresh.open("w") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
    except BaseException:
        with contextlib.suppress(OSError):
            fresh.unlink()
        raise
    return fresh


def list_manifests(directory: Path) -> list[tuple[int, Path]]:
    """List the manifests' numbers and paths, newest first."""
    return list_numbered(directory / "tables", "manifest.", ".json")


def _names(manifest: CompactionManifest) -> set[str]:
    return {name for names in manifest.parts.values() for name in names}
