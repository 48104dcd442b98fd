"""Loading a run directory and computing its series."""

from __future__ import annotations

import json
import math
from pathlib import Path

import numpy as np
import pytest

from shoal.errors import UsageError
from shoal.report.figures import (
    compute_throughput,
    downsample,
    find_ramps,
    sample_range,
    smooth,
    to_step_plot,
)
from shoal.report.run import count_samples, load_run, to_float


def step(begin: int, end: int, epoch: int = 0) -> dict:
    return {"from": begin, "to": end, "epoch": epoch}


@pytest.mark.parametrize(
    ("chain", "expected"),
    [
        ([step(0, 8), step(8, 16)], (16, 0, 0)),
        ([step(0, 8), step(6, 16)], (18, 2, 0)),
        ([step(0, 8), step(10, 16)], (14, 0, 2)),
        # Positions counted per run and per epoch.
        ([step(0, 8), step(8, 10), step(10, 18, 1), step(18, 20, 1)], (20, 0, 0)),
        ([step(0, 8), step(8, 10), step(0, 8, 1), step(8, 10, 1)], (20, 0, 0)),
        ([step(0, 8), step(8, 10), step(3, 10, 1)], (17, 0, 3)),
        # Samples before a resume do not count as missed.
        ([step(40, 48), step(48, 56)], (16, 0, 0)),
    ],
)
def test_samples_are_counted_from_positions(
    chain: list[dict], expected: tuple[int, int, int]
) -> None:
    assert tuple(count_samples(chain).values()) == expected


def test_rows_without_positions_give_no_counts() -> None:
    assert count_samples([{"step": 1}]) == {}
    assert count_samples([]) == {}


def test_numbers_are_read_and_everything_else_is_nan() -> None:
    assert to_float(3) == 3.0
    assert to_float("inf") == math.inf
    assert all(math.isnan(to_float(value)) for value in (None, True, "3", [], "nan"))


def test_only_the_committed_lineage_counts(make_run) -> None:
    made = make_run(total=4_000, script=((0.0, "", ("w0", "w1"), 0.0),))
    path = made.directory / "metrics" / "w1.jsonl"
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    # This worker committed a step that its peers discarded, then adopted their state.
    lost = {**rows[10], "row": "lost", "commits": 11, "loss": 99.0}
    path.write_text("".join(json.dumps(row) + "\n" for row in [*rows[:10], lost, *rows[11:]]))
    run = load_run(made.directory)
    assert len(run.steps) == len(made.steps)
    assert np.nanmax(run.steps.loss) < 99.0
    assert {worker.name: worker.steps for worker in run.workers} == {
        "w0": len(made.steps),
        "w1": len(made.steps) - 1,
    }
    assert [len(worker.spells) for worker in run.workers] == [1, 2]


def test_worker_activity_follows_events(make_run) -> None:
    made = make_run()
    run = load_run(made.directory)
    by_name = {worker.name: worker for worker in run.workers}
    for name, worker in by_name.items():
        assert worker.steps == sum(name in row["workers"] for row in made.steps)
    assert by_name["w0"].came == "from the start"
    assert by_name["w0"].went.startswith("left at step")
    assert by_name["w2"].came == f"joined at step {made.events[0]['step']}"
    assert by_name["w2"].went == f"killed at step {made.events[2]['step']}"
    assert by_name["w3"].went == "present at the end"
    assert sum(worker.samples for worker in run.workers) == made.steps[-1]["samples"]


def test_workers_before_a_resume_are_not_present_at_the_end(make_run) -> None:
    directory = make_run(total=3_000, script=((0.0, "", ("w0",), 0.0),)).directory
    lines = (directory / "metrics/w0.jsonl").read_text().splitlines(keepends=True)
    (directory / "metrics/w0.jsonl").write_text("".join(lines[:5]))
    (directory / "metrics/w1.jsonl").write_text("".join(lines[5:]))
    with (directory / "events.jsonl").open("a") as events:
        events.write(json.dumps({"kind": "resume", "step": 5}) + "\n")
    assert [(worker.came, worker.went) for worker in load_run(directory).workers] == [
        ("from the start", "stopped at step 5"),
        ("resumed at step 5", "present at the end"),
    ]


def test_truncated_line_is_skipped_with_a_note(make_run) -> None:
    made = make_run(total=3_000, script=((0.0, "", ("w0",), 0.0),))
    path = made.directory / "metrics" / "w0.jsonl"
    path.write_bytes(path.read_bytes()[:-20])
    run = load_run(made.directory)
    assert len(run.steps) == len(made.steps) - 1
    assert any("w0.jsonl" in note and "incomplete" in note for note in run.notes)


def test_broken_documents_become_notes(make_run) -> None:
    made = make_run(total=1_000, script=((0.0, "", ("w0",), 0.0),))
    (made.directory / "run.json").write_text("{not json")
    (made.directory / "summary.json").write_text("[1]")
    run = load_run(made.directory)
    assert not run.config
    assert not run.summary
    assert any("run.json" in note for note in run.notes)
    assert any("summary.json is not a JSON object" in note for note in run.notes)


def test_non_run_directory_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"has no events\.jsonl"):
        load_run(tmp_path)
    with pytest.raises(UsageError, match="no such directory"):
        load_run(tmp_path / "nowhere")


def test_step_plot_keeps_only_corners(make_run) -> None:
    made = make_run()
    run = load_run(made.directory)
    x, y = to_step_plot(run, run.steps.workers)
    assert y.tolist() == [1, 1, 3, 3, 4, 4, 3, 3, 2, 2]
    corners = [event["samples"] for event in made.events]
    assert x[0::2].tolist() == [0, *corners]
    assert x[1::2].tolist() == [*corners, made.steps[-1]["samples"]]


def test_ramps_begin_at_joins_and_end_where_the_target_is_reached(make_run) -> None:
    made = make_run()
    run = load_run(made.directory)
    found = find_ramps(run)
    joins = [event for event in made.events if event["kind"] == "join"]
    assert [begin for begin, _ in found] == [event["samples"] for event in joins]
    for (_, end), event in zip(found, joins, strict=True):
        assert end == made.steps[event["ramp_end_step"] - 1]["samples"]


def test_downsampling_keeps_spikes_and_ends() -> None:
    x = np.arange(100_000, dtype=float)
    y = np.sin(x / 9_000)
    y[71_234] = 50.0
    y[500:700] = np.nan
    thin_x, thin_y = downsample(x, y, 1_000)
    assert len(thin_x) <= 1_100
    assert 50.0 in thin_y
    assert thin_x[0] == 0.0
    assert thin_x[-1] == x[-1]


def test_smoothing_averages_finite_values() -> None:
    values = np.array([1.0, 2.0, np.nan, 4.0, np.inf, np.nan, np.nan, np.nan])
    mean = smooth(values, 3)
    assert mean[:5].tolist() == [1.5, 1.5, 3.0, 4.0, 4.0]
    assert np.isnan(mean[6])


def test_throughput_is_samples_over_time(make_run) -> None:
    made = make_run(total=6_400, script=((0.0, "", ("w0",), 0.0),), evaluate=False)
    run = load_run(made.directory)
    _, rate = compute_throughput(run)
    assert rate == pytest.approx(64 / 0.13, rel=1e-3)
    low, high = sample_range(run)
    assert (low, high) == (0.0, 6_400.0)
