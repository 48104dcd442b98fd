"""Step lineage, sample coverage and the run summary."""

from hypothesis import given
from hypothesis import strategies as st

from shoal._support.journal import Journal
from shoal.launcher.outputs.summary import build_summary, committed_rows, sample_coverage, to_json


def row(name, parent, commits, first, last, time=0.0):
    return {
        "row": name,
        "parent_row": parent,
        "commits": commits,
        "epoch": 0,
        "from": first,
        "to": last,
        "time": time,
    }


def ids(rows, **options):
    return [r["row"] for r in committed_rows(rows, **options)]


def test_rows_of_several_workers_count_once():
    rows = [row("a", None, 1, 0, 8), row("b", "a", 2, 8, 16)]
    assert ids([*rows, *rows, *rows]) == ["a", "b"]
    assert sample_coverage(committed_rows(rows + rows), 16) == (16, 0, 0)


def test_branch_that_was_overwritten_does_not_count():
    rows = [
        row("a", None, 1, 0, 8),
        row("lost", "a", 2, 8, 16, time=5.0),
        row("b", "a", 2, 8, 12, time=6.0),  # the survivors' branch from a
        row("c", "b", 3, 12, 16, time=7.0),
    ]
    assert ids(rows) == ["a", "b", "c"]


def test_latest_branch_wins_a_tie():
    rows = [row("a", None, 1, 0, 8), row("x", "a", 2, 8, 16, 1.0), row("y", "a", 2, 8, 16, 2.0)]
    assert ids(rows) == ["a", "y"]
    assert ids(reversed(rows)) == ["a", "y"]


def test_last_local_step_counts_although_a_worker_without_it_wrote_later():
    first = row("a", None, 1, 0, 8, 1.0) | {"step": 1, "local": True}
    last = row("b", "a", 1, 8, 12, 2.0) | {"step": 2, "local": True}
    assert ids([first, last, first | {"time": 3.0}]) == ["a", "b"]


def test_commits_without_a_row_do_not_break_the_chain():
    assert ids([row("a", None, 1, 0, 8), row("b", "a", 5, 8, 16)]) == ["a", "b"]


def test_restart_discards_steps_after_the_checkpoint():
    rows = [
        row("a", None, 1, 0, 8, 1.0),
        row("b", "a", 2, 8, 16, 2.0),
        row("c", "b", 3, 16, 24, 3.0),
    ]
    again = [*rows, row("d", "a", 2, 8, 16, 10.0)]  # resumed from a checkpoint after a
    assert ids(again) == ["a", "b", "c"]
    assert ids(again, since=9.0) == ["a", "d"]
    assert ids(rows, since=9.0) == ["a", "b", "c"]  # unchanged, because nothing was trained since


def test_empty_lineage():
    assert committed_rows([]) == []
    assert sample_coverage([], None) == (0, 0, 0)
    assert sample_coverage([], 10) == (0, 0, 10)


def test_cyclic_lineage_terminates():
    assert ids([row("a", "b", 1, 0, 8), row("b", "a", 2, 8, 16)]) == ["a", "b"]


def test_gaps_and_repeats_are_counted():
    chain = [row("a", None, 1, 0, 8), row("b", "a", 2, 6, 12), row("c", "b", 3, 20, 24)]
    assert sample_coverage(chain, 30) == (16, 2, 14)
    assert sample_coverage(chain, None) == (16, 2, 8)


@given(st.lists(st.tuples(st.integers(0, 60), st.integers(1, 12)), max_size=12))
def test_coverage_agrees_with_counting_each_position(spans):
    chain = [row(i, None, i, a, a + n) for i, (a, n) in enumerate(spans)]
    counts = [0] * 100
    for a, n in spans:
        for position in range(a, a + n):
            counts[position] += 1
    used = sum(c > 0 for c in counts)
    assert sample_coverage(chain, 100) == (used, sum(counts) - used, 100 - used)


def test_summary_from_files(tmp_path):
    run = tmp_path / "r1"
    with Journal(run / "events.jsonl") as events:
        events.append({"kind": "start", "time": 100.0})
        events.append({"kind": "worker_started", "time": 100.0, "worker": "w0"})
        events.append({"kind": "join", "time": 101.0, "step": 1, "worker": "w0", "names": ["w1"]})
        events.append({"kind": "respawn", "time": 102.0, "worker": "w1"})
        lost = {"kind": "worker_exited", "time": 103.0, "worker": "w2", "code": 1}
        events.append({**lost, "survivor": True})
        events.append({"kind": "evaluate", "time": 104.0, "worker": "w0", "scores": {"acc": 0.5}})
        events.append({"kind": "worker_exited", "time": 105.0, "worker": "w0", "code": 0})
        events.append({"kind": "end", "time": 106.5, "total_samples": 20})
        events.append({"kind": "start", "time": 500.0})  # resumed much later, for a second
        events.append({"kind": "end", "time": 501.0, "total_samples": 20})
    for name in ("w0", "w1"):
        with Journal(run / "metrics" / f"{name}.jsonl") as metrics:
            metrics.append({**row("a", None, 1, 0, 8, 101.0), "loss": 2.0})
            metrics.append({**row("b", "a", 2, 8, 16, 102.0), "loss": float("nan")})
    summary = build_summary(run, 75)
    (run / "summary.json").write_text(to_json(summary))
    assert "NaN" not in (run / "summary.json").read_text()
    assert summary["seconds"] == 7.5
    assert (summary["steps"], summary["samples_expected"], summary["samples_used"]) == (2, 20, 16)
    assert (summary["samples_repeated"], summary["samples_missed"]) == (0, 4)
    assert (summary["restarts_of_survivors"], summary["respawns"]) == (1, 1)
    assert summary["events"] == [{"kind": "join", "time": 101.0, "step": 1, "names": ["w1"]}]
    assert summary["workers"] == {"w0": 0, "w2": 1}
    assert len(summary["evaluations"]) == 1
    assert (summary["resumable"], summary["exit_code"]) == (True, 75)


def test_summary_of_an_empty_directory(tmp_path):
    summary = build_summary(tmp_path, 1)
    assert (summary["steps"], summary["samples_expected"], summary["events"]) == (0, None, [])


def test_steps_whose_metrics_were_lost_are_not_missed(tmp_path):
    with Journal(tmp_path / "metrics" / "x1.jsonl") as journal:
        journal.append({**row("c", "lost", 3, 16, 24), "step": 3})
    summary = build_summary(tmp_path, 0)
    counts = [summary[f"samples_{key}"] for key in ("used", "missed", "unverified")]
    assert (summary["steps"], counts) == (3, [24, 0, 16])
