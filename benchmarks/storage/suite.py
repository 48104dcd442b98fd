"""Study storage (``python -m benchmarks ledger``): archive import and concurrent writers.

- ``archive_import``: import the whole archive with the default number of processes.
- ``archive_import_one``: import each workload in one process, against pandas reading the same
  files.
- ``archive_size``: bytes on disk, against the original files.
- ``writers``: rows lost when four runners each write 5,000 evaluations per second and a reader
  polls.

The full archive has 71,638,836 values in 454 searches. Its files take 3 GB, and the benchmark takes
about 15 minutes on two cores, mostly in the pandas import. ``--quick`` uses 970,000 values.
"""

from __future__ import annotations

import json
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

import numpy as np

from benchmarks.pairing import Row, measured, paired
from benchmarks.storage import pandas_baseline
from shoal._support.journal import JournalTail
from shoal.study.analysis.tables import read_study
from shoal.study.storage.archive import import_archive
from shoal.study.storage.store import compact
from tests.support.synthetic_archive import released_archive, small_archive

GROUPS = ("import", "writers")

WRITERS = 4
RATE = 5_000
DISK_BYTES = 6 << 30
NO_PEER = "no peer: pandas is not installed; pip install 'shoal[bench]'"


def run(groups: Sequence[str], *, quick: bool) -> list[dict[str, object]]:
    rows: list[Row] = []
    for group in GROUPS:
        if group in groups:
            print(f"ledger: {group} ...", file=sys.stderr, flush=True)
            with tempfile.TemporaryDirectory(prefix="shoal-bench-") as name:
                measure = {"import": import_rows, "writers": writer_rows}[group]
                rows += measure(Path(name), quick)
    return [row.as_dict() for row in rows]


def import_rows(directory: Path, quick: bool) -> list[Row]:
    """Time the import of the whole archive, then of each workload against pandas."""
    free = shutil.disk_usage(directory).free
    if not quick and free < DISK_BYTES:
        sys.exit(f"{directory} has {free >> 30} GB left; the full archive needs {DISK_BYTES >> 30}")
    archive = small_archive() if quick else released_archive()
    files = directory / "archive"
    values = archive.write(files)
    started = time.perf_counter()
    report = import_archive(files, directory / "all")
    taken = time.perf_counter() - started
    assert report.values == values and not report.problems, "the import is incomplete"
    # In KiB. The import workers are the only child processes that have exited so far.
    peak = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss >> 10
    summary = f"{values} values of {report.trials} trials in {len(archive)} searches"
    rows = [measured("archive_import", "seconds", [taken], note=f"{summary}; {peak} MiB a process")]
    sizes = [_size(directory / "all"), _size(files)]
    peer = "its files (lengths, not blocks)"
    rows.append(
        paired("archive_size", "bytes", sizes[:1], sizes[1:], peer=peer, note=summary),
    )
    if find_spec("pandas") is None:
        print(f"ledger: {NO_PEER}", file=sys.stderr)
        return rows
    costs = [
        import_both(files / workload.path, directory / str(i), ours_first=i % 2 == 0)
        for i, workload in enumerate(archive.workloads)
    ]
    return [*rows, import_row(costs)]


def import_both(files: Path, out: Path, *, ours_first: bool) -> tuple[float, float]:
    """Time shoal and pandas on one workload. The second reader may benefit from the page cache."""

    def ours() -> int:
        return import_archive(files, out, processes=1).values

    def theirs() -> int:
        return sum(table.size for _, table in pandas_baseline.load(files).values())

    seconds: dict[object, float] = {}
    values: dict[object, int] = {}
    for side in (ours, theirs) if ours_first else (theirs, ours):
        started = time.perf_counter()
        values[side] = side()
        seconds[side] = time.perf_counter() - started
    assert values[theirs] >= values[ours]
    return seconds[ours], seconds[theirs]


def import_row(costs: Sequence[tuple[float, float]]) -> Row:
    ours, theirs = zip(*costs, strict=True)
    summary = f"{len(costs)} workloads, {sum(ours):.0f} s and {sum(theirs):.0f} s together"
    peer = "pandas.read_csv per trial"
    return paired("archive_import_one", "seconds", ours, theirs, peer=peer, note=summary)


def _size(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


def writer_rows(directory: Path, quick: bool) -> list[Row]:
    """Count the rows lost by four writers while a reader polls and a compaction runs."""
    seconds = 3.0 if quick else 20.0
    paths = [directory / "rows" / f"runner-{i}.jsonl" for i in range(WRITERS)]
    processes = [
        subprocess.Popen(
            [
                sys.executable, "-m", "benchmarks.storage.journal_worker",
                str(path), str(i), str(RATE), str(seconds),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for i, path in enumerate(paths)
    ]  # fmt: skip
    seen = polls = 0
    compacted = False
    tails = [JournalTail(path) for path in paths]
    try:
        for process in processes:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n", "a writer did not start"
        start = time.time() + 0.5
        for process in processes:
            assert process.stdin is not None
            process.stdin.write(f"{start}\n")
            process.stdin.flush()
        while any(process.poll() is None for process in processes):
            seen += sum(row["kind"] == "eval" for tail in tails for row in tail.rows())
            polls += 1
            if not compacted and time.time() > start + seconds / 2:
                compact(directory)
                compacted = True
            time.sleep(0.1)
        reports = [json.loads(process.communicate()[0]) for process in processes]
    finally:
        for process in processes:
            process.kill()
            process.wait()
    seen += sum(row["kind"] == "eval" for tail in tails for row in tail.rows())
    written = sum(report["rows"] for report in reports)
    tables = read_study(directory)
    kept = sum(len(np.unique(tables.metric(k, "train/loss").step)) for k in tables.searches)
    rates = [report["rows"] / report["seconds"] for report in reports]
    note = (
        f"{written} rows by {WRITERS} writers, slowest {min(rates):.0f} a second of {RATE} asked, "
        f"longest write {max(report['worst'] for report in reports) * 1e3:.1f} ms, "
        f"{sum(report['cpu'] for report in reports) / written * 1e6:.1f} us of CPU a row; "
        f"{polls} polls and one compaction; the polling reader missed {written - seen}"
    )
    return [measured("writers", "rows lost", [float(written - kept)], note=note)]
