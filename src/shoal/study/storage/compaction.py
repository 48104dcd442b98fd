"""Compact a study's journals into Parquet parts.

Readers see only the parts listed in the newest manifest. A manifest is published with a hard link,
which fails if another compaction took its number first. A killed compaction leaves unlisted files,
and the next one removes them.

To query the result: ``cd STUDY/tables && duckdb -init views.sql``.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING

from shoal.study.storage import store
from shoal.study.storage.store import CompactionManifest, JournalRange, write_parquet

if TYPE_CHECKING:
    import duckdb

MAX_PARTS = 8
"""Parts of one kind are merged when there would be more than this."""

_PART = re.compile(r"(?:trial|eval|outcome|search|samples)-(\d+)-[0-9a-f]+\.parquet")

_UNFINISHED = re.compile(r"\.(?:manifest\.(\d+)\.json|views\.sql)\.\d+\.[0-9a-f]+")


def compact(directory: str | os.PathLike[str]) -> int:
    """Copy new journal rows into ``tables/*.parquet``. Safe to repeat and to run concurrently.

    Returns:
        The number of rows copied, which is 0 if another process compacted them first.

    Raises:
        UsageError: A journal is corrupt, or duckdb is not installed.
        OSError: Writing failed. The tables are unchanged.
    """
    directory = Path(directory)
    before = store.read_manifest(directory)
    with store.load_uncompacted(directory, before) as (connection, fresh):
        after, rows = _write_parts(connection, directory, before, fresh) if fresh else (before, 0)
    if fresh and not _commit(directory, after):
        _remove_parts(directory, _names(after) - _names(before))
        return 0
    if after.number:
        _write_views(directory)
        _remove_superseded(directory)
    return rows


def _write_parts(
    connection: duckdb.DuckDBPyConnection,
    directory: Path,
    before: CompactionManifest,
    fresh: list[JournalRange],
) -> tuple[CompactionManifest, int]:
    tables = directory / "tables"
    tables.mkdir(exist_ok=True)
    parts = {kind: list(before.parts.get(kind, [])) for kind in store.KINDS}
    total = 0
    written: set[str] = set()
    try:
        for kind in store.KINDS:
            rows = store.fetch_count(connection, f"SELECT count(*) FROM fresh_{kind}")
            if rows == 0:
                continue
            total += rows
            source = f"SELECT * FROM fresh_{kind}"
            if len(parts[kind]) >= MAX_PARTS:
                old = store.read_parts([str(tables / name) for name in parts[kind]])
                source = f"{old} UNION ALL BY NAME {source}"
                parts[kind] = []
            name = f"{kind}-{before.number + 1}-{os.urandom(6).hex()}.parquet"
            written.add(name)
            order = store.COLUMNS["order"][kind]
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
    return store.read_manifest(directory).number == manifest.number


def _write_views(directory: Path) -> None:
    """Write ``views.sql``, repeating if a newer manifest appears meanwhile."""
    while True:
        manifest = store.read_manifest(directory)
        text = build_views_sql(manifest)
        path = directory / "tables" / "views.sql"
        with contextlib.suppress(FileNotFoundError):
            if path.read_text() == text:
                return
        with contextlib.suppress(FileNotFoundError):  # removed by another compaction
            _write_temporary(path, text).rename(path)
        if store.read_manifest(directory).number == manifest.number:
            return


def build_views_sql(manifest: CompactionManifest) -> str:
    """Return SQL that creates a study's views when run in ``tables/``."""
    lines = [
        "-- The tables of a study. In its directory tables/: duckdb -init views.sql",
        "-- Rows written after the last compaction are in ../rows/*.jsonl.",
    ]
    for kind in store.KINDS:
        parts = manifest.parts.get(kind, [])
        body = store.read_parts(parts) if parts else store.no_rows(kind)
        lines.append(f"CREATE OR REPLACE VIEW {kind}_rows AS {body};")
    return "\n".join(lines) + "\n" + store.VIEWS


def _remove_superseded(directory: Path) -> None:
    """Remove old manifests, and unlisted parts that cannot be published as their number is taken."""
    newest = store.read_manifest(directory)
    kept = _names(newest)
    for path in list((directory / "tables").iterdir()):
        match = _PART.fullmatch(path.name) or _UNFINISHED.fullmatch(path.name)
        if match and path.name not in kept and int(match[1] or 0) <= newest.number:
            path.unlink(missing_ok=True)
    for number, path in store.list_manifests(directory):
        if number < newest.number:
            path.unlink(missing_ok=True)


def _names(manifest: CompactionManifest) -> set[str]:
    return {name for names in manifest.parts.values() for name in names}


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
