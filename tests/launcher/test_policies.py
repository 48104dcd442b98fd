"""The supervisor's decisions, each a pure function: replacing, hanging, endings, settings."""

import os
import signal

import pytest

from shoal._support.fs import last_line
from shoal._support.journal import Journal
from shoal.control.event_script import parse
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.errors import UsageError
from shoal.launcher.config import LaunchConfig, parse_workers
from shoal.launcher.display import HELD_SECONDS, LogFollower
from shoal.launcher.exit_handler import RunShutdown
from shoal.launcher.file_watchers import PreemptionNoticeFile, ScriptChangeWatcher
from shoal.launcher.processes import last_traceback
from shoal.launcher.registry import NO_LIMIT, WorkerRecord
from shoal.launcher.restart_policy import (
    RepeatedErrorDetector,
    RestartPolicy,
    SurvivorFailureTracker,
    classify_exit,
)
from shoal.launcher.rundir import (
    RunLock,
    check_fresh,
    check_joined,
    default_dir,
    find_control,
    is_shared,
    latest_dir,
)
from shoal.launcher.watchdog import HangWatchdog
from shoal.launcher.worker_group import threads_per_worker, worker_environment
from shoal.launcher.worker_main import DIVERGED


def member(**fields):
    return WorkerRecord(**{"name": "w0", "index": 0, "host": "", "started_at": 0.0, **fields})


# ---- replacing -----------------------------------------------------------------------------------


def test_deaths_without_progress_wait_longer_and_longer_and_end():
    policy = RestartPolicy(max_restarts=5, window_seconds=300.0)
    due = [policy.schedule_restart(0.0, took_part=False, fleet_commits=-1) for _ in range(6)]
    assert due == [0.0, 0.5, 1.0, 2.0, 4.0, None]


def test_the_wait_is_bounded_and_old_deaths_are_forgotten():
    policy = RestartPolicy(max_restarts=20, window_seconds=300.0)
    waits = [policy.schedule_restart(0.0, took_part=False, fleet_commits=-1) for _ in range(15)]
    assert max(waits) == 30.0
    assert policy.schedule_restart(301.0, took_part=False, fleet_commits=-1) == 301.0


def test_a_fleet_that_goes_on_replaces_at_once_and_for_ever():
    policy = RestartPolicy(max_restarts=2, window_seconds=300.0)
    for step in range(50):
        assert policy.schedule_restart(float(step), took_part=True, fleet_commits=step) == float(
            step
        )
    # The same step again and again is no progress: a sample that kills every worker.
    due = [policy.schedule_restart(60.0, took_part=True, fleet_commits=49) for _ in range(3)]
    assert due == [60.0, 60.5, None]


def test_max_restarts_0_never_replaces():
    policy = RestartPolicy(max_restarts=0, window_seconds=300.0)
    assert policy.schedule_restart(0.0, took_part=True, fleet_commits=5) is None


def test_exceptions_before_any_commit_are_the_scripts():
    policy = RestartPolicy(max_restarts=10, window_seconds=300.0)
    tries = [policy.is_script_broken(by_exception=True, ever_committed=False) for _ in range(3)]
    assert tries == [False, False, True]
    assert not policy.is_script_broken(by_exception=True, ever_committed=True)


def test_a_mistake_of_the_script_is_known_the_second_time():
    mistakes = RepeatedErrorDetector()
    assert not mistakes.is_repeated("KeyError: 'a'", samples=400, step=16)
    assert not mistakes.is_repeated("KeyError: 'b'", samples=400, step=16)
    assert mistakes.is_repeated("KeyError: 'a'", samples=416, step=16)
    # The fleet has come further: a broken sample now and then ends nobody else.
    assert not mistakes.is_repeated("KeyError: 'a'", samples=4000, step=16)
    assert mistakes.is_repeated("KeyError: 'a'", samples=3900, step=16)


@pytest.mark.parametrize(
    "error",
    [
        "FileNotFoundError: [Errno 2] No such file or directory: '/mnt/data'",
        "ConnectionResetError: [Errno 104]",
        "MemoryError",
        "torch.distributed.DistBackendError: NCCL error",
        "shoal.errors.ExchangeFailed: w1 was lost",
        "Killed",
        "",
    ],
)
def test_what_a_machine_may_do_once_is_no_mistake_of_the_script(error):
    mistakes = RepeatedErrorDetector()
    assert not any(mistakes.is_repeated(error, samples=0, step=16) for _ in range(3))


# ---- hanging -------------------------------------------------------------------------------------


def hears(worker, now, phase="compute", seconds=0.0, step=5):
    worker.reported_at, worker.row = now, {"phase": phase, "step": step}
    worker.phase_started_at = now - seconds


def phases(watchdog, workers, now):
    return [(hang.name, hang.phase) for hang in watchdog.find_hung(workers, now)]


def test_the_culprit_is_found_and_its_victims_are_not():
    watchdog = HangWatchdog(10.0, 100.0)
    culprit, victim = member(connected_at=0.0), member(name="w1", connected_at=0.0)
    hears(culprit, 0.0, step=4)
    assert phases(watchdog, [culprit], 0.0) == []
    for now in range(0, 12):
        hears(culprit, float(now), seconds=float(now))
        hears(victim, float(now), phase="exchange", seconds=float(now))
        assert phases(watchdog, [culprit, victim], float(now)) == (
            [("w0", "compute")] if now > 10 else []
        )


def test_a_stopped_process_is_found_by_its_silence():
    watchdog = HangWatchdog(10.0, 100.0)
    stopped, victim = member(connected_at=0.0), member(name="w1", connected_at=0.0)
    hears(stopped, 0.0, phase="exchange")
    for now in range(0, 12):
        hears(victim, float(now), phase="exchange", seconds=float(now))
        assert phases(watchdog, [stopped, victim], float(now)) == (
            [("w0", "silent")] if now > 10 else []
        )


def test_a_worker_that_is_slow_by_nature_is_left_alone():
    watchdog = HangWatchdog(10.0, 100.0)
    slow = member(connected_at=0.0)
    now = 0.0
    for step in range(1, 4):  # steps of 9 seconds
        for age in range(9):
            hears(slow, now, seconds=float(age), step=step)
            assert phases(watchdog, [slow], now) == []
            now += 1.0
    for age in range(40):  # then one of 40: five times the longest seen is allowed
        hears(slow, now, seconds=float(age), step=4)
        assert phases(watchdog, [slow], now) == []
        now += 1.0
    hears(slow, now, seconds=41.0, step=4)
    assert phases(watchdog, [slow], now) == [("w0", "compute")]


@pytest.mark.parametrize("step", [0, 500], ids=["fresh", "resumed"])
def test_the_first_step_and_the_users_own_code_get_longer(step):
    watchdog = HangWatchdog(10.0, 1000.0)
    first, own = member(connected_at=0.0), member(name="w1", connected_at=0.0)
    for phase, at_step in [("quorum", 0), ("compute", step), ("exchange", step)]:
        hears(first, 0.0, phase=phase, step=at_step)
        assert phases(watchdog, [first], 0.0) == []
    for now in range(0, 102):
        hears(first, float(now), seconds=float(now), step=step)
        hears(own, float(now), phase="user", seconds=float(now), step=5)
        expected = [("w0", "compute"), ("w1", "user")] if now > 100 else []
        assert phases(watchdog, [first, own], float(now)) == expected


def test_after_the_training_a_script_may_take_as_long_as_it_likes():
    watchdog = HangWatchdog(10.0, 1000.0)
    tests, stuck = member(connected_at=0.0), member(name="w1", connected_at=0.0)
    hears(stuck, 0.0, phase="user")
    for now in range(0, 300):
        hears(tests, float(now), phase="user", seconds=float(now))
        found = [hang.name for hang in watchdog.find_hung([tests, stuck], float(now), is_over=True)]
        assert found == (["w1"] if now > 10 else []), "w1 says nothing at all any more"


@pytest.mark.parametrize("phase", ["quorum", "busy"])
def test_waiting_below_the_minimum_is_no_hang(phase):
    watchdog = HangWatchdog(2.0, 20.0)
    waits = member(connected_at=0.0)
    for now in range(0, 300):
        hears(waits, float(now), phase=phase, seconds=float(now))
        assert phases(watchdog, [waits], float(now)) == []


def test_a_first_evaluation_gets_longer_and_a_later_one_goes_by_the_first():
    watchdog = HangWatchdog(10.0, 1000.0)
    worker = member(connected_at=0.0)
    now = 0.0
    for age in range(0, 99):  # one chunk takes ten times what a step may take
        hears(worker, now, phase="evaluate", seconds=float(age))
        assert phases(watchdog, [worker], now) == []
        now += 1.0
    hears(worker, now, phase="compute", seconds=0.0)
    assert phases(watchdog, [worker], now) == []
    for age in range(0, 600, 4):
        now += 4.0
        hears(worker, now, phase="evaluate", seconds=float(age))
        expected = [("w0", "evaluate")] if age > 5 * 98 else []
        assert phases(watchdog, [worker], now) == expected


def test_nobody_is_judged_for_the_supervisors_own_sleep():
    watchdog = HangWatchdog(10.0, 100.0)
    worker = member(connected_at=0.0)
    hears(worker, 0.0)
    assert phases(watchdog, [worker], 0.0) == []
    assert phases(watchdog, [worker], 500.0) == []  # the machine slept
    hears(worker, 501.0)
    for now in range(501, 512):
        assert phases(watchdog, [worker], float(now)) == []
    assert phases(watchdog, [worker], 512.0) == [("w0", "silent")]


def test_silence_means_nothing_before_the_first_report_and_after_the_last():
    watchdog = HangWatchdog(10.0, 100.0)
    at_work, done, dead = (
        member(connected_at=1.0),
        member(closed=True, reported_at=0.0),
        member(exited_at=1.0, reported_at=0.0),
    )
    stuck = member(name="w9")
    for now in range(0, 102, 3):
        found = phases(watchdog, [at_work, done, dead, stuck], float(now))
        assert found == ([("w9", "start")] if now > 100 else [])


# ---- endings -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fields", "code", "stopping", "reason", "replace", "stop_code"),
    [
        ({}, 0, False, "finished", False, None),
        ({"leave_requested_at": 1.0}, 0, False, "left", False, None),
        ({"leave_requested_at": 1.0}, 75, False, "left", False, None),
        ({}, 1, False, "crash", True, None),
        ({}, DIVERGED, False, "diverged", False, 1),
        ({}, 2, False, "user-error", False, 2),
        ({}, 2, True, "user-error", False, 2),
        ({}, 75, False, "resumable", False, 75),
        ({}, -signal.SIGKILL, False, "killed", True, None),
        ({"leave_requested_at": 1.0}, -signal.SIGKILL, False, "killed", False, None),
        ({}, -signal.SIGSEGV, False, "crash", True, None),
        ({"killed": "script"}, -signal.SIGKILL, False, "script", False, None),
        ({"killed": "hang"}, -signal.SIGKILL, False, "hang", True, None),
        ({"killed": "hang"}, -signal.SIGKILL, True, "hang", False, None),
        ({"killed": "drain"}, -signal.SIGKILL, True, "drain", False, None),
        ({"leave_requested_at": 1.0}, 75, True, "stopped", False, None),
        ({"leave_requested_at": 1.0}, 1, True, "crash", False, None),
        # All end by the same agreed error; whose end is seen first stops the run.
        ({"leave_requested_at": 1.0}, DIVERGED, True, "diverged", False, 1),
    ],
)
def test_what_an_end_means(fields, code, stopping, reason, replace, stop_code):
    ending = classify_exit(member(**fields), code, stopping=stopping, others_train=False)
    assert (ending.reason, ending.replace, ending.stop_code) == (reason, replace, stop_code)


@pytest.mark.parametrize(
    ("commits", "code", "replace", "stop_code"),
    [
        (-1, 75, True, None),  # it waited in vain: the fleet did not let it in
        (-1, 2, False, None),  # its own mistake: other versions, another model
        (5, 75, False, 75),
        (5, 2, False, 2),
        (-1, DIVERGED, False, 1),
    ],
)
def test_a_newcomer_does_not_end_a_healthy_run(commits, code, replace, stop_code):
    ending = classify_exit(
        member(row={"commits": commits}), code, stopping=False, others_train=True
    )
    assert (ending.replace, ending.stop_code) == (replace, stop_code)


@pytest.mark.parametrize(
    ("fields", "reason", "counts"),
    [
        ({"code": 1}, "crash", True),
        ({"code": -signal.SIGSEGV}, "crash", True),
        ({"code": 75}, "resumable", True),
        ({"code": 1, "row": {"commits": -1}}, "crash", False),
        ({"code": -9}, "killed", False),
        ({"code": -9, "killed": "script"}, "script", False),
        ({"code": -9, "killed": "hang"}, "hang", False),
        ({"code": -9, "killed": "hang", "is_victim": True}, "hang", True),
        ({"code": 2}, "user-error", False),
        ({"code": DIVERGED}, "diverged", False),
        ({"code": 0, "leave_requested_at": 1.0}, "left", False),
        ({"code": 1, "leave_requested_at": 1.0}, "crash", False),
        ({"code": 1, "host": "far"}, "elsewhere", True),
        ({"code": 75, "host": "far"}, "elsewhere", True),
        ({"code": 0, "host": "far"}, "elsewhere", False),
        ({"code": -9, "host": "far"}, "elsewhere", False),
        ({"code": -signal.SIGABRT, "host": "far"}, "elsewhere", True),
        ({"code": -9, "host": "far"}, "lost", False),
    ],
)
def test_whose_end_an_elastic_run_must_not_have(fields, reason, counts):
    assert (
        SurvivorFailureTracker().counts(member(**{"row": {"commits": 5}, **fields}), reason)
        is counts
    )


def test_a_divergence_during_a_drain_is_no_orderly_stop():
    end = RunShutdown()
    end.begin(75, 60.0)
    assert end.fail(1, "the loss is nan", already_stopping=True)
    assert not end.fail(1, "the same again", already_stopping=True)
    assert (end.final_exit_code([member(leave_requested_at=1.0, code=DIVERGED)]), end.message) == (
        1,
        "the loss is nan",
    )


def test_of_several_killed_in_one_stall_at_most_one_hung():
    survivors = SurvivorFailureTracker()
    assert [survivors.record_hang(commits) for commits in (7, 7, 7, 9, 9)] == [
        *(False, True, True),
        *(False, True),
    ]


def test_one_traceback_is_the_last_with_its_whole_chain(tmp_path):
    log = tmp_path / "w0.log"
    assert (last_line(log), last_traceback(log)) == ("", "")
    log.write_text("epoch 0\n")
    assert (last_line(log), last_traceback(log)) == ("epoch 0", "epoch 0")
    chain = (
        "Traceback (most recent call last):\n  a\nKeyError: 1\n\n"
        "The above exception was the direct cause of the following exception:\n\n"
        "Traceback (most recent call last):\n  b\nValueError: 2\n"
    )
    log.write_text(
        "Traceback (most recent call last):\n  old\nOSError: 0\nhandled\n" + chain + "\n"
    )
    assert last_traceback(log) == chain.rstrip()
    assert last_line(log) == "ValueError: 2"


# ---- settings and the run directory --------------------------------------------------------------


def test_workers_are_a_number_or_a_range():
    assert parse_workers("3") == (3, 1, NO_LIMIT)
    assert parse_workers("1:4") == (4, 1, 4)
    assert parse_workers("2:2") == (2, 2, 2)
    for text in ("0", "0:4", "-1", "", "a", "1:", ":4", "1:2:3", "1.5"):
        with pytest.raises(UsageError, match="--workers"):
            parse_workers(text)
    with pytest.raises(UsageError, match="Did you mean --workers 1:4"):
        parse_workers("4:1")


def settings(tmp_path, **fields):
    train = tmp_path / "train.py"
    train.write_text("")
    return LaunchConfig(**{"train_script": train, "run_dir": tmp_path / "run", **fields})


def test_settings_that_cannot_work_are_refused(tmp_path):
    for fields, message in (
        ({"train_script": tmp_path / "none.py"}, "no such file"),
        ({"hang_seconds": 0.0}, "--hang-seconds 0.* default of 60"),
        ({"checkpoint_seconds": float("nan")}, "--checkpoint-every nan .* default of 60"),
        ({"patience_seconds": -1.0}, "--patience -1 .* default of 300"),
        ({"port": 70000}, "--port 70000 .* 1 to 65535, or 0"),
        ({"coordinator_port": -1}, "--coordinator-port -1"),
        ({"max_restarts": -1}, "--max-restarts -1 .* default of 10"),
        ({"bind": "10.0.0..1"}, "--bind 10.0.0..1 .* address"),
    ):
        with pytest.raises(UsageError, match=message):
            settings(tmp_path, **fields)
    with pytest.raises(UsageError, match="--advertise"):
        _ = settings(tmp_path, bind="0.0.0.0").reachable
    assert settings(tmp_path, bind="0.0.0.0", advertise="10.0.0.5").reachable == "10.0.0.5"


def test_workers_find_what_they_need_in_their_environment(tmp_path, monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr("shoal.launcher.worker_group.available_cpus", lambda: 8)
    join = parse("[[event]]\nat_step = 1\njoin = 2")
    given = settings(tmp_path, start=2, events=join, resume=True, checkpoint_seconds=5.0)
    environment = worker_environment(given, "w7", 1, "127.0.0.1:5", "secret")
    assert environment["LOCAL_RANK"] == "1"
    assert environment["OMP_NUM_THREADS"] == "2"
    assert environment["SHOAL_CONTROL"] == "127.0.0.1:5"
    assert environment["SHOAL_TOKEN"] == "secret"
    assert environment["SHOAL_WORKER"] == "w7"
    assert environment["SHOAL_RESUME"] == "1"
    assert environment["SHOAL_CHECKPOINT_SECONDS"] == "5.0"
    assert threads_per_worker(settings(tmp_path, start=100)) == 1
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    monkeypatch.setenv("SHOAL_RESUME", "1")
    environment = worker_environment(settings(tmp_path), "w7", 0, "127.0.0.1:5", "secret")
    assert environment["OMP_NUM_THREADS"] == "3"
    assert "SHOAL_RESUME" not in environment


def test_run_directories_are_numbered(tmp_path):
    train = tmp_path / "train.py"
    assert default_dir(train, tmp_path / "runs").name == "train-1"
    with pytest.raises(UsageError, match="no run of train"):
        latest_dir(train, tmp_path / "runs")
    for name in ("train-1", "train-2", "train-10", "train-old"):
        (tmp_path / "runs" / name).mkdir(parents=True)
    assert default_dir(train, tmp_path / "runs").name == "train-3"
    assert latest_dir(train, tmp_path / "runs").name == "train-10"


def test_one_supervisor_holds_a_directory(tmp_path):
    lock = RunLock(tmp_path / "run")
    with pytest.raises(UsageError, match="in use by another supervisor"):
        RunLock(tmp_path / "run")
    lock.release()
    RunLock(tmp_path / "run").release()


def test_a_directory_is_started_once_and_resumed_after(tmp_path):
    assert check_fresh(tmp_path, resume=False) == 0
    with pytest.raises(UsageError, match="no run to resume"):
        check_fresh(tmp_path, resume=True)
    with Journal(tmp_path / "events.jsonl") as events:
        events.append({"kind": "worker_started", "worker": "w3"})
        events.append({"kind": "worker_started", "worker": "w9"})
        events.append({"kind": "worker_joined", "worker": "x12"})
    with pytest.raises(UsageError, match="already contains a run"):
        check_fresh(tmp_path, resume=False)
    assert check_fresh(tmp_path, resume=True) == 13


def test_a_joined_machine_keeps_out_of_other_runs_checkpoints(tmp_path):
    check_joined(tmp_path / "none")
    assert not is_shared(tmp_path, "t")
    (tmp_path / "control.json").write_text('{"host": "h", "port": 5, "token": "t"}')
    assert is_shared(tmp_path, "t")
    assert not is_shared(tmp_path, "another")
    (tmp_path / "checkpoints" / "step-000000000001").mkdir(parents=True)
    with pytest.raises(UsageError, match="contains checkpoints of another run"):
        check_joined(tmp_path)


def test_a_run_is_found_by_its_control_file_alone(tmp_path):
    with pytest.raises(UsageError, match="no such run directory"):
        find_control(str(tmp_path / "none"))
    with pytest.raises(UsageError, match="not running"):
        find_control(str(tmp_path))
    (tmp_path / "control.json").write_text("{")
    with pytest.raises(UsageError, match="cannot be read"):
        find_control(str(tmp_path))
    (tmp_path / "control.json").write_text('{"host": "h", "port": 5, "token": "t"}')
    assert find_control(str(tmp_path)) == ("h:5", "t")


def test_a_script_that_changes_on_disk_is_noticed_once_each_time(tmp_path):
    script = tmp_path / "train.py"
    script.write_text("one")
    watch = ScriptChangeWatcher(script)
    at_start = watch.sha256
    assert watch.poll(0.0) is None
    script.write_text("one")  # saved again as it was
    os.utime(script, (1, 1))
    assert watch.poll(2.0) is None
    script.write_text("another")
    assert watch.poll(2.5) is None  # looked at a moment ago
    row = watch.poll(2.5, force=True)
    assert "train.py has changed since the start" in row["text"]
    assert (row["sha256_at_start"], row["sha256"] == at_start[:16]) == (at_start[:16], False)
    assert watch.poll(4.0) is None
    script.unlink()
    assert "no longer readable" in watch.poll(6.0)["text"]
    script.write_text("one")
    assert "restored" in watch.poll(8.0)["text"]
    assert watch.poll(10.0) is None


def test_a_notice_is_taken_once_and_again_when_written_anew(tmp_path):
    path = tmp_path / "notice"
    notice = PreemptionNoticeFile(path)
    assert notice.poll() is None
    path.write_text("w1 w2\n")
    assert notice.poll() == ["w1", "w2"]
    assert notice.poll() is None
    path.unlink()
    (tmp_path / "next").write_text("")
    (tmp_path / "next").rename(path)
    assert notice.poll() == []
    assert PreemptionNoticeFile(None).poll() is None


def test_the_first_workers_lines_are_passed_on_without_its_traceback(tmp_path):
    lines = []
    follower = LogFollower(lines.append)
    first, second = tmp_path / "w0.log", tmp_path / "w1.log"
    follower.follow(first)  # not there yet
    first.write_text("epoch 0\nepo")
    second.write_text("old\n")
    follower.follow(first)
    assert lines == ["epoch 0"]
    first.write_text("epoch 0\nepoch 1\nTraceback (most recent call last):\n  a\nKeyError\n")
    follower.follow(first)
    follower.follow(second)  # from here on only what is new
    with second.open("a") as file:
        file.write("new\n")
    follower.finish(first)
    follower.finish(second)
    assert lines == ["epoch 0", "epoch 1", "new"]


def test_the_line_that_ends_the_run_is_not_passed_on(tmp_path):
    """It is shown at the end; until then nobody can tell it from a warning."""
    lines = []
    follower = LogFollower(lines.append)
    log = tmp_path / "w0.log"
    log.write_text("shoal: a warning\nepoch 0\nshoal: lr = -1\n")
    follower.follow(log)
    assert lines == ["shoal: a warning", "epoch 0"]
    follower.finish(log, last_is_shown=True)
    assert lines == ["shoal: a warning", "epoch 0"]
    with log.open("a") as file:
        file.write("shoal: another\n")
    follower.finish(log)
    assert lines[2:] == ["shoal: another"]


def test_a_worker_can_close_its_connections_before_its_last_line_counts_as_a_warning():
    timing = ElasticTimeouts()
    assert timing.linger_seconds + 2 * timing.connect_seconds < HELD_SECONDS
