"""After a restart from a mark, a script's logs have each row once."""

import contextlib
import json
from pathlib import Path

import pytest
from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
from tensorboard.compat.proto.event_pb2 import Event
from tensorboard.summary.writer.event_file_writer import EventFileWriter

from shoal._support import file_events
from shoal.launcher.worker.setup_files import SetupGuard
from shoal.trainers.logs import Logs


@pytest.fixture(autouse=True)
def working_dir(tmp_path, monkeypatch):
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")


@contextlib.contextmanager
def watching(logs):
    file_events.add_observer(logs.before_change)
    try:
        yield logs
    finally:
        file_events.remove_observer(logs.before_change)


def attempt():
    """Stand for one worker's process."""
    return watching(Logs(Path("run").resolve()))


def rewind(logs, *marks, end_setup=lambda: None):
    marks = json.loads(json.dumps(marks))
    with logs.keeping_files_open():
        plan = logs.plan_rewind(marks, [logs.process])
        end_setup()
        with file_events.unobserved():
            plan.apply(Path("run/other_versions").resolve())
    logs.continue_events(plan)
    logs.inherit(marks)


def append(name, text):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    with open(name, "a") as file:
        file.write(text)


def read(name):
    return Path(name).read_text()


def test_rows_after_the_mark_and_a_repeated_header_are_kept_elsewhere():
    with attempt() as logs:
        append("log.csv", "step\n1\n")
        mark = logs.mark()
        append("log.csv", "2\n")
    with attempt() as logs:
        append("log.csv", "step\n")
        rewind(logs, mark)
        append("log.csv", "2\n")
    assert read("log.csv") == "step\n1\n2\n"
    assert read("run/other_versions/log.csv") == "2\nstep\n"


@pytest.mark.parametrize("mode", ["a", "w", "w+"])
def test_an_open_log_is_flushed_at_a_mark_and_continues_at_its_end(mode):
    with attempt() as logs, open("log.csv", mode) as file:
        file.write("step\n1\n")
        mark = logs.mark()
        assert read("log.csv") == "step\n1\n"
        file.write("2\n3\n")
    guard = SetupGuard(Path("run").resolve(), 0.0, "w1")
    guard.begin()
    with attempt() as logs, open("log.csv", mode) as file:
        file.write("step\n")
        rewind(logs, mark, end_setup=guard.end)
        file.write("2\n")
        assert logs.mark()["log.csv"][0] == file.tell() == len("step\n1\n2\n")
    assert read("log.csv") == "step\n1\n2\n"


def test_a_log_that_began_after_the_mark_is_as_the_run_has_found_it():
    Path("older.txt").write_text("another run\n")
    with attempt() as logs:
        mark = logs.mark()
        append("older.txt", "lost\n")
        append("new.txt", "lost\n")
    with attempt() as logs:
        rewind(logs, mark)
    assert read("older.txt") == "another run\n"
    assert not Path("new.txt").exists()
    assert read("run/other_versions/new.txt") == "lost\n"


def test_without_a_mark_only_the_last_attempts_rows_stay():
    Path("log.txt").write_text("another run\n")
    for number in range(3):
        with attempt() as logs:
            append("log.txt", f"start {number}\n")
            if number != 1:  # That one dies in its set-up.
                rewind(logs)
                append("log.txt", f"row {number}\n")
    assert read("log.txt") == "another run\nstart 2\nrow 2\n"


def test_a_log_that_no_rank_writes_any_more_survives_further_restarts():
    with attempt() as logs:
        append("rank2.txt", "1\n")
        mark = logs.mark()
    for _ in range(2):
        with attempt() as logs:
            rewind(logs, mark)
            mark = logs.mark()
    assert read("rank2.txt") == "1\n"


def test_the_largest_size_among_the_ranks_counts():
    with attempt() as logs:
        append("log.txt", "rank 0\n")
        early = logs.mark()
        append("log.txt", "rank 1\n")
        late = logs.mark()
        append("log.txt", "lost\n")
    with attempt() as logs:
        rewind(logs, late, early)
    assert read("log.txt") == "rank 0\nrank 1\n"


@pytest.mark.parametrize("text", ["", "a longer text than before\n"], ids=["shorter", "other"])
def test_a_rewritten_log_is_not_cut(text):
    with attempt() as logs:
        append("log.txt", "1\n2\n")
        mark = logs.mark()
        Path("log.txt").write_text(text)
    with attempt() as logs:
        rewind(logs, mark)
    assert read("log.txt") == text


def test_only_logs_in_the_working_and_output_directories_count(tmp_path):
    Path("table.txt").write_text("0")
    with attempt() as logs, open("table.txt", "r+"), open("weights.bin", "wb", 0) as weights:
        weights.write(b"\0")
        Path("closed.json").write_text("{}")
        for name in ("log.txt", ".hidden", "job.lock", "../elsewhere.txt", "../out/log.txt"):
            append(name, "1\n")
        for name in ("events.jsonl", "logs/w0.log", "metrics/w0.jsonl", "own.txt"):
            append(f"run/{name}", "1\n")
        logs.add_outputs([tmp_path / "out"])
        assert logs.mark().keys() == {"log.txt", "run/own.txt", str(tmp_path / "out/log.txt")}


def test_another_machines_record_names_the_logs_that_it_has_begun():
    with attempt() as logs:
        append("new.txt", "lost\n")
    stored = logs.record.read_bytes()
    logs.record.unlink()
    with attempt() as logs:
        logs.extend_record(stored)
        logs.extend_record(stored)
        rewind(logs, {})
    assert logs.record.read_bytes() == stored
    assert not Path("new.txt").exists()


def test_event_files_have_each_row_once_and_another_runs_stay():
    def write(*steps):
        writer = EventFileWriter("board")
        for step in steps:
            writer.add_event(Event(step=step))
        return writer

    write(100).close()
    with attempt() as logs, contextlib.closing(write(-1, 1, 2)) as writer:
        mark = logs.mark()
        writer.add_event(Event(step=3))
    with attempt():
        write(-1, 3).close()
    with attempt() as logs, contextlib.closing(write(-1)) as writer:
        rewind(logs, mark)
        writer.add_event(Event(step=3))
        mark = logs.mark()
        writer.add_event(Event(step=4))
    with attempt() as logs, contextlib.closing(write(-1)) as writer:
        rewind(logs, mark)
        writer.add_event(Event(step=4))
    files = [list(LegacyEventFileLoader(str(path)).Load()) for path in Path("board").iterdir()]
    assert all(events[0].file_version for events in files)
    steps = sorted([event.step for event in events[1:]] for events in files)
    assert steps == [[-1, 1, 2, 3, 4], [100]]
