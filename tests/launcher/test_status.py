"""``shoal status`` and the pauses in a summary."""

import json

import pytest

from shoal._support.fs import write_json
from shoal._support.journal import Journal
from shoal.cli import main
from shoal.launcher.outputs import status
from shoal.launcher.outputs.summary import build_summary


def write_run(directory, events, times):
    (directory / "metrics").mkdir()
    with Journal(directory / "events.jsonl") as journal:
        for kind, time, *fields in events:
            journal.append({"kind": kind, "time": time, **dict(*fields)})
    with Journal(directory / "metrics/w0.jsonl") as journal:
        for step, time in enumerate(times, 1):
            row = {"step": step, "commits": step, "row": f"r{step}", "time": time}
            parent = f"r{step - 1}" if step > 1 else ""
            journal.append(row | {"parent_row": parent, "from": step - 1, "to": step})


def test_a_takeover_and_a_kill_lower_goodput_but_a_stop_does_not(tmp_path):
    events = [
        ("start", 0),
        ("kill", 13, {"step": 2, "seconds_without_progress": 2.0}),
        ("start", 18),
        ("takeover", 18),
        ("leave", 19, {"step": 3, "seconds_without_progress": 0.5}),
        ("end", 20, {"exit_code": 75}),
        ("start", 100),
        ("end", 111, {"exit_code": 0}),
    ]
    write_run(tmp_path, events, [1, 11, 13, 19, 20, 110, 111])
    summary = build_summary(tmp_path, 0)
    assert summary["takeovers"] == [{"step": 3, "seconds_without_progress": 6.0}]
    assert summary["goodput"] == pytest.approx(1 - 8 / 20)
    assert summary["seconds"] == 31


@pytest.mark.parametrize(
    ("last", "state"), [(0, "finished"), (75, "stopped"), (1, "failed"), (None, "unreachable")]
)
def test_status_of_a_run_without_a_supervisor(tmp_path, capsys, last, state):
    end = [] if last is None else [("end", 3, {"exit_code": last, "total_samples": 5})]
    write_run(tmp_path, [("start", 0), *end], [1, 2])
    for step, files in ((2, {}), (3, {"lost": {"bytes": 1}})):
        write_json(tmp_path / f"checkpoints/step-{step:012d}/manifest.json", {"files": files})
    assert main(["status", str(tmp_path), "--json", *["--watch"] * bool(end)]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["state"], found["step"], found["checkpoint_step"]) == (state, 2, 2)
    assert main(["status", str(tmp_path / "checkpoints")]) == 2


def test_workers_are_listed_by_machine_and_the_slow_one_is_marked(tmp_path, monkeypatch):
    write_run(tmp_path, [("start", 0)], [1])
    members = [
        {"name": name, "host": host, "code": code, "step": 7, "compute_seconds": seconds}
        for name, host, code, seconds in [
            ("x1", "b", None, 0.2),
            ("w0", "", None, 0.1),
            ("x2", "b", None, 0.11),
            ("x3", "b", -9, 5.0),
        ]
    ]
    for member, count in zip(members, (2, 5, 4, 1), strict=True):
        member["micro_batches"] = count
    live = {"stopping": False, "node": "a", "members": members, "progress": {"step": 7}}
    monkeypatch.setattr(status, "_ask_supervisor", lambda _: live)
    lines = status.format_status(status.read_status(tmp_path)).splitlines()
    assert lines[0].startswith("running · step 7")
    assert [line.split()[0] for line in lines[2:]] == ["a", "w0", "b", "x1", "x2"]
    assert [line.split()[0] for line in lines if "straggler" in line] == ["x1"]
    assert lines[3].endswith("micro-batches: 5") and "micro-batches: 2" in lines[5]


def test_a_run_that_is_being_handed_over_has_not_ended(tmp_path):
    write_run(tmp_path, [("start", 0), ("hand_over", 2), ("end", 3, {"exit_code": 75})], [1])
    assert status.read_status(tmp_path)["state"] == "unreachable"
