"""Starting, resuming and extending a study, and replacing failed runners."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import threading
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from shoal.cli import main
from shoal.errors import UsageError
from shoal.study import Budget, CurveSpec, Goal, Grid, Log, Space, StudySpec, load_workload
from shoal.study.directory import StudyDirectory
from shoal.study.execution.claims import ClaimStore
from shoal.study.execution.runner import StudyRunner
from shoal.study.execution.runner_pool import RunnerPool, RunnersFailed, RunnersStopped
from shoal.study.progress import COLUMNS, format_lines, format_title
from shoal.study.run import begin, open_study, run_study
from shoal.study.status import read_status, seconds_left
from shoal.study.summary import check_missing_rows, load_analysis
from shoal.study.trials.records import CONFIRM, SearchKey

LOSS = "val/cross_entropy_error"


def spec(**changes: Any) -> StudySpec:
    given: dict[str, Any] = {
        "name": "small",
        "workload": "digits_mlp",
        "curves": {"sgd": CurveSpec(optimizer="sgd", space=Space({"lr": Log(min=0.1, max=1.0)}))},
        "global_batches": (64,),
        "goals": (Goal(metric=LOSS, value=1.5), Goal(metric=LOSS, value=1.0)),
        "budget": Budget(feasible=2, draws=8, steps=200, kappa=1.0),
        "repeats": 1,
        "grid": Grid(ratio=1.3),
    }
    return StudySpec(**{**given, **changes})


def test_another_study_in_the_directory_is_refused_with_the_difference(tmp_path: Path) -> None:
    directory = StudyDirectory(tmp_path)
    begin(directory, spec(), confirm_seeds=0)
    begin(directory, spec(), confirm_seeds=0)
    before = (tmp_path / "study.json").read_bytes()
    with pytest.raises(UsageError, match=r"seed: 3 here, 0 there.*another directory"):
        begin(directory, spec(seed=3), confirm_seeds=0)
    assert (tmp_path / "study.json").read_bytes() == before


def test_a_study_grows_and_keeps_what_is_finished(tmp_path: Path) -> None:
    run_study(replace(spec(), workload=load_workload("digits_mlp")), tmp_path, confirm_seeds=0)
    directory, there = open_study(tmp_path)
    key = there.searches()[0]
    first = directory.end_of(key)
    assert first is not None and first["goals"][-1]["steps"] > 0
    larger = spec(repeats=2)
    begin(directory, larger, confirm_seeds=0)
    directory, there = open_study(tmp_path)
    assert there.repeats == 2 and directory.end_of(key) == first
    assert StudyRunner(directory, there, name="more").work()
    assert directory.end_of(key) == first
    assert directory.end_of(there.searches()[1]) is not None
    with pytest.raises(UsageError, match="repeats"):
        begin(directory, spec(), confirm_seeds=0)


def test_unwritable_directory_gives_a_one_line_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(UsageError, match="cannot be written"):
        begin(StudyDirectory(tmp_path / "file" / "study"), spec(), confirm_seeds=0)


def test_missing_or_invalid_study_directory(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"no study.json"):
        open_study(tmp_path)
    (tmp_path / "study.json").write_text("{")
    with pytest.raises(UsageError, match="cannot be read"):
        open_study(tmp_path)
    (tmp_path / "study.json").write_text('{"format": 99}')
    with pytest.raises(UsageError, match="format"):
        open_study(tmp_path)


def test_workload_object_runs_in_process(tmp_path: Path) -> None:
    mine = replace(spec(), workload=load_workload("digits_mlp"))
    with pytest.raises(UsageError, match="among 2 processes"):
        run_study(mine, tmp_path, processes=2)


def test_winners_are_confirmed_with_fresh_seeds(tmp_path: Path) -> None:
    mine = replace(spec(), workload=load_workload("digits_mlp"))
    directory = run_study(mine, tmp_path, confirm_seeds=3)
    confirm = SearchKey(curve="sgd", global_batch=64, repeat=CONFIRM)
    end: Any = directory.end_of(confirm)
    search: Any = directory.end_of(SearchKey(curve="sgd", global_batch=64, repeat=0))
    assert end["seeds"] == 3 and len(end["goals"]) == 2
    assert all(goal["steps_confirmed"] for goal in end["goals"])
    assert [g["value"] for g in end["goals"]] == [g["value"] for g in search["goals"]]
    row = read_status(directory, mine.searches())[0]
    assert row.confirmed == end["goals"][-1]["steps_confirmed"]
    assert row.done == row.searches == 1 and row.running == 0 and row.seconds_left == 0
    shown = format_lines([row], "study")[1:]
    assert shown[0].split()[:2] == ["curve", "batch"] and shown[1].split()[:3] == [
        "sgd",
        "64",
        "1/1",
    ]
    assert format_title([row], "small") == "small: 1 of 1 searches done"


def setting(end: Any) -> Any:
    return end["goals"][-1]["setting"]


@pytest.mark.slow
@pytest.mark.release_check
def test_confirmations_follow_the_asked_seeds_and_the_winner(tmp_path: Path) -> None:
    mine = replace(spec(), workload=load_workload("digits_mlp"))
    confirm = SearchKey(curve="sgd", global_batch=64, repeat=CONFIRM)
    directory = run_study(mine, tmp_path, confirm_seeds=0)
    assert directory.end_of(confirm) is None
    run_study(mine, tmp_path, confirm_seeds=2)
    first: Any = directory.end_of(confirm)
    assert first["seeds"] == 2
    run_study(mine, tmp_path, confirm_seeds=3)
    more: Any = directory.end_of(confirm)
    assert more["seeds"] == 3 and setting(more) == setting(first)
    # An extended study can have a different winner.
    key = mine.searches()[0]
    end: Any = directory.end_of(key)
    end["goals"][-1]["winner"] = 1 - end["goals"][-1]["winner"]
    directory.write_end(key, 99, end)
    run_study(mine, tmp_path, confirm_seeds=3)
    other: Any = directory.end_of(confirm)
    assert setting(other) != setting(first)


@pytest.mark.slow
@pytest.mark.release_check
def test_analysis_accepts_other_measured_goals(tmp_path: Path) -> None:
    mine = replace(spec(), workload=load_workload("digits_mlp"))
    run_study(mine, tmp_path, confirm_seeds=0)
    _, _, between = load_analysis(tmp_path, goals=[Goal(metric=LOSS, value=1.2)])
    _, _, own = load_analysis(tmp_path)
    steps = [goal.summaries[0].steps for goal in own.goals]
    found = between.main.summaries[0].steps
    assert found is not None and min(s or 0 for s in steps) <= found <= max(s or 0 for s in steps)
    with pytest.raises(UsageError, match=r"cover goals from 1 to 1\.5"):
        load_analysis(tmp_path, goals=[Goal(metric=LOSS, value=0.5)])
    with pytest.raises(UsageError, match="was run for"):
        load_analysis(tmp_path, goals=[Goal(metric="val/classification_error", value=0.5)])


@pytest.mark.slow
@pytest.mark.release_check
def test_missing_rows_are_reported(tmp_path: Path) -> None:
    mine = replace(spec(), workload=load_workload("digits_mlp"))
    directory = run_study(mine, tmp_path, confirm_seeds=0)
    key = mine.searches()[0]
    end: Any = directory.end_of(key)
    _, _, whole = load_analysis(tmp_path)
    assert check_missing_rows({key: end}, whole) == []
    (journal,) = (tmp_path / "rows").glob("*.jsonl")
    format_lines = journal.read_text().splitlines(keepends=True)
    journal.write_text("".join(format_lines[: len(format_lines) // 3]))
    _, _, cut = load_analysis(tmp_path)
    output = check_missing_rows({key: end}, cut)
    assert output and all("rows are missing" in line and str(key) in line for line in output)


@pytest.mark.parametrize("processes", [0, -1])
def test_no_runners_is_refused_before_anything_is_written(tmp_path: Path, processes: int) -> None:
    with pytest.raises(UsageError, match="at least 1 runner"):
        run_study(spec(), tmp_path / "out", processes=processes)
    assert not (tmp_path / "out").exists()


def test_status_before_any_search(tmp_path: Path) -> None:
    directory = StudyDirectory(tmp_path)
    begin(directory, spec(), confirm_seeds=0)
    row = read_status(directory, spec().searches())[0]
    assert (row.done, row.running, row.steps, row.seconds_left) == (0, 0, None, None)
    assert seconds_left([row]) is None and not row.is_guess
    assert "-" in [column.text(row) for column in COLUMNS]
    assert not directory.claims.exists(), "looking on leaves nothing behind"


@pytest.mark.slow
@pytest.mark.release_check
def test_stopped_runner_checkpoints_and_another_resumes(tmp_path: Path) -> None:
    directory = StudyDirectory(tmp_path)
    begin(directory, spec(), confirm_seeds=0)
    asked = iter(range(6))
    runner = StudyRunner(directory, spec(), name="first", stopped=lambda: next(asked, None) is None)
    assert not runner.work()
    key = spec().searches()[0]
    assert list(directory.search(key).glob("*.safetensors"))
    assert StudyRunner(directory, spec(), name="second").work()
    end: Any = directory.end_of(key)
    other = StudyDirectory(tmp_path / "other")
    begin(other, spec(), confirm_seeds=0)
    assert StudyRunner(other, spec(), name="whole").work()
    whole: Any = other.end_of(key)
    assert end["goals"] == whole["goals"]


def test_runner_waits_for_claimed_searches(tmp_path: Path) -> None:
    directory = StudyDirectory(tmp_path)
    begin(directory, spec(), confirm_seeds=0)
    key = spec().searches()[0]
    held = ClaimStore(directory.claims, runner="other").take(str(key))
    assert held is not None
    done: list[bool] = []
    runner = StudyRunner(directory, spec(), name="waiting")
    thread = threading.Thread(target=lambda: done.append(runner.work()))
    thread.start()
    thread.join(1.0)
    assert thread.is_alive()
    held.release()
    thread.join(60)
    assert done == [True]


class FakePopen:
    """A runner process that has ended already, with a given status."""

    statuses: list[int]
    started: int = 0

    def __init__(self, command: list[str], *, stdout: Any, **_: Any) -> None:
        type(self).started += 1
        self.status = type(self).statuses.pop(0)
        stdout.write(b"Traceback\nshoal study: boom at 7\n")

    def poll(self) -> int:
        return self.status

    def send_signal(self, _number: int) -> None:
        raise ProcessLookupError

    def wait(self, _timeout: float | None = None) -> int:
        return self.status


@pytest.mark.parametrize(
    ("statuses", "error", "started"),
    [
        ([0], None, 1),
        ([-9, -9, -9, -9, 0], None, 5),
        ([-11, -11, -11], RunnersFailed, 3),
        ([1, 1, 1], RunnersFailed, 3),
        ([2], UsageError, 1),
        ([75], RunnersStopped, 1),
    ],
)
def test_killed_runners_are_replaced_and_failing_ones_are_not(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    statuses: list[int],
    error: type[Exception] | None,
    started: int,
) -> None:
    FakePopen.statuses, FakePopen.started = list(statuses), 0
    monkeypatch.setattr("shoal.study.execution.runner_pool.subprocess.Popen", FakePopen)
    monkeypatch.setattr("shoal.study.execution.runner_pool._POLL_SECONDS", 0.0)
    runners = RunnerPool(tmp_path, processes=1)
    with runners:
        if error is None:
            runners.wait(lambda: None)
        else:
            with pytest.raises(error, match=r"boom at 7|was stopped"):
                runners.wait(lambda: None)
    assert FakePopen.started == started


@pytest.mark.processes
@pytest.mark.xdist_group("processes")
@pytest.mark.timeout(300)
@pytest.mark.release_check
def test_ctrl_c_exits_with_75_and_is_resumable(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    toml = tmp_path / "study.toml"
    toml.write_text(
        'name = "small"\nworkload = "digits_mlp"\nglobal_batches = [8, 64]\nrepeats = 1\n'
        f'goals = [{{metric = "{LOSS}", value = 0.4}}]\n'
        "budget = {trials = 4, max_steps = 4000, kappa = 1.0}\ngrid = {ratio = 1.2}\n"
        "[curves.sgd.space]\nlr = {scale = 'log', min = 0.05, max = 0.5}\n"
    )
    command = ["study", "run", str(toml), "--out", str(tmp_path / "out")]
    command += ["--processes", "1", "--confirm", "2", "--json"]
    process = subprocess.Popen(
        [sys.executable, "-m", "shoal", *command],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    limit = time.monotonic() + 60
    while not list((tmp_path / "out").glob("rows/*.jsonl")) and time.monotonic() < limit:
        time.sleep(0.05)
    process.send_signal(signal.SIGINT)
    _, output = process.communicate(timeout=120)
    assert process.returncode == 75, output
    assert "same command to resume" in output and "Traceback" not in output
    assert main(command) in (0, 3)
    document = json.loads(capsys.readouterr().out)
    assert document["done"] == document["searches"] == 2
    assert Path(document["report"]).is_file()
