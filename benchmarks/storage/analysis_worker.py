"""shoal's side of ``archive_analysis``, in a separate process so that its memory can be measured."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

from benchmarks.storage.archive_tables import budgets, goals, trials_asked
from shoal.study.storage import queries
from shoal.testing.synthetic_archive import SyntheticArchive, released_archive, small_archive

Answers = dict[str, object]


def build_archive(quick: bool) -> SyntheticArchive:
    return small_archive() if quick else released_archive()


def analyze(columns: queries.ArchiveColumns, archive: SyntheticArchive) -> Answers:
    """Compute steps to result for every search, and the best value under every budget."""
    found: Answers = {}
    wanted, asked = goals(archive), trials_asked(archive)
    by_steps, by_samples = budgets(archive)
    for count in sorted(set(asked.values())):
        these = {k: goal for k, goal in wanted.items() if asked[k] == count}
        for row in queries.steps_to_result(columns, these, first_n_complete=count):
            answer = None if row.steps is None else [row.steps, row.trial]
            found[f"{search_path(row.search)} steps"] = answer
        for metric, larger in sorted({(g.metric, g.larger_is_better) for g in these.values()}):
            own = [k for k, goal in these.items() if goal.metric == metric]
            for kind, given in (("step", by_steps), ("sample", by_samples)):
                limits = {k: given[k] for k in own}
                for row in queries.best_error(
                    columns,
                    metric,
                    step_budgets=limits if kind == "step" else (),
                    sample_budgets=limits if kind == "sample" else (),
                    larger_is_better=larger,
                    first_n_complete=count,
                ):
                    found[f"{search_path(row.search)} {kind} {row.budget}"] = row.value
    return found


def search_path(search: queries.ArchivedSearch) -> str:
    return f"{search.study}/{search.curve}/{search.global_batch}"


def peak_bytes() -> int:
    """Return the peak resident size of this process (Linux)."""
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith("VmHWM"):
            return int(line.split()[1]) * 1024
    return 0


def main(directory: str, quick: bool, repeats: int) -> None:
    """Load the tables, then analyze once per line of stdin. Print one JSON line per result."""
    started = time.perf_counter()
    columns = queries.load_columns(directory)
    loaded = time.perf_counter() - started
    archive = build_archive(quick)
    print(json.dumps({"load": loaded, "peak": peak_bytes()}), flush=True)
    answers: Answers = {}
    for _ in range(repeats):
        sys.stdin.readline()
        started = time.perf_counter()
        answers = analyze(columns, archive)
        print(json.dumps({"seconds": time.perf_counter() - started}), flush=True)
    print(json.dumps({"answers": answers, "peak": peak_bytes(), "bytes": columns.nbytes}))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2] == "quick", int(sys.argv[3]))
