"""The counts of failures, and the exit code of a run that stops."""

import signal
from functools import partial

import pytest

from shoal.launcher.membership.records import WorkerRecord
from shoal.launcher.membership.restart_policy import (
    DeviceHistory,
    RepeatedErrorDetector,
    RestartWindow,
    SurvivorFailureTracker,
    identify_error,
    measure_progress,
)
from shoal.launcher.supervisor.exit_handler import RunShutdown
from shoal.launcher.worker.worker_main import DIVERGED


def member(**fields):
    return WorkerRecord(**{"name": "w0", "index": 0, "host": "", "started_at": 0.0, **fields})


def test_backoff_doubles_until_the_limit():
    schedule = partial(RestartWindow().schedule_restart, max_restarts=5)
    due = [schedule(0.0, took_part=False, fleet_commits=-1) for _ in range(6)]
    assert due == [0.0, 0.5, 1.0, 2.0, 4.0, None]


def test_backoff_is_capped_and_old_failures_expire_after_progress():
    schedule = partial(RestartWindow().schedule_restart, max_restarts=20)
    waits = [schedule(0.0, took_part=False, fleet_commits=-1) for _ in range(15)]
    assert max(waits) == 30.0
    assert schedule(301.0, took_part=False, fleet_commits=9) == 301.0


@pytest.mark.parametrize(("now", "due_at"), [(1299, None), (1300, 1300)])
def test_a_failure_counts_for_five_minutes(now, due_at):
    window = RestartWindow()
    window.schedule_restart(1000, 1, took_part=False, fleet_commits=1)
    assert window.schedule_restart(now, 1, took_part=False, fleet_commits=2) == due_at


def test_slow_failures_without_progress_do_not_restart_forever():
    schedule = partial(RestartWindow().schedule_restart, max_restarts=10)
    due = [schedule(600.0 * n, took_part=True, fleet_commits=3) for n in range(12)]
    assert None not in due[:11] and due[11] is None


def test_failures_with_progress_restart_immediately():
    schedule = partial(RestartWindow().schedule_restart, max_restarts=2)
    for step in range(50):
        assert schedule(float(step), took_part=True, fleet_commits=step) == float(step)
    # Repeating a step is not progress: one sample could be killing every worker.
    due = [schedule(60.0, took_part=True, fleet_commits=49) for _ in range(3)]
    assert due == [60.0, 60.5, None]


def test_progress_resets_the_backoff_but_not_the_count():
    schedule = partial(RestartWindow().schedule_restart, 0.0, max_restarts=6)
    before = [schedule(took_part=False, fleet_commits=0) for _ in range(4)]
    assert before == [0.0, 0.5, 1.0, 2.0]
    assert schedule(took_part=True, fleet_commits=1) == 0.0
    assert [schedule(took_part=False, fleet_commits=1) for _ in range(3)] == [0.0, 0.5, None]


def test_max_restarts_0_never_replaces():
    schedule = partial(RestartWindow().schedule_restart, max_restarts=0)
    assert schedule(0.0, took_part=True, fleet_commits=5) is None


def traceback(error, line=3):
    return f'Traceback (most recent call last):\n  File "a.py", line {line}, in f\n    g()\n{error}'


def test_repeated_error_without_progress_is_detected():
    detector = RepeatedErrorDetector()

    def fail(text, samples, now):
        return detector.record(text, samples=samples, step=16, started_at=now - 1, now=now)

    assert not fail(traceback("KeyError: 'a'"), 400, 10)
    assert not fail(traceback("KeyError: 'a'"), 400, 10.5), "it failed together with the first"
    assert not fail(traceback("KeyError: 'a'", line=4), 400, 20)
    assert fail(traceback("KeyError: 'a'"), 416, 30)
    # The fleet has made progress, so an occasional bad sample does not stop the run.
    assert not fail(traceback("KeyError: 'a'"), 4000, 40)
    assert fail(traceback("KeyError: 'a'"), 3900, 50)


@pytest.mark.parametrize(
    "text",
    [
        traceback("FileNotFoundError: [Errno 2] No such file or directory: '/tmp/{}'"),
        traceback("torch.OutOfMemoryError: Tried to allocate {} MiB"),
        traceback("library.Error: failed\nin process {}"),
        "giving up after {} s",
        "",
    ],
)
def test_any_error_repeats_whatever_its_class_message_or_start_up(text):
    detector = RepeatedErrorDetector()
    assert [
        detector.record(text.format(now), samples=0, step=16, started_at=now - 900, now=now)
        for now in (1000, 2000)
    ] == [False, True]


@pytest.mark.parametrize(
    ("fields", "reason", "counts"),
    [
        ({"code": 1}, "crash", True),
        ({"code": -signal.SIGSEGV}, "crash", True),
        ({"code": 75}, "resumable", True),
        ({"code": 1, "row": {"commits": -1}}, "crash", False),
        ({"code": 1, "row": {"commits": 0}}, "crash", False),
        ({"code": 1, "row": {"commits": 1}}, "crash", True),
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
def test_survivor_failures(fields, reason, counts):
    assert (
        SurvivorFailureTracker().counts(member(**{"row": {"commits": 5}, **fields}), reason)
        is counts
    )


def test_divergence_during_a_drain_fails_the_run():
    end = RunShutdown()
    end.begin(75, 60.0)
    assert end.fail(1, "the loss is nan", already_stopping=True)
    assert not end.fail(1, "the same again", already_stopping=True)
    assert (end.final_exit_code([member(leave_requested_at=1.0, code=DIVERGED)]), end.message) == (
        1,
        "the loss is nan",
    )


def test_only_the_first_kill_in_a_stall_is_a_hang():
    survivors = SurvivorFailureTracker()
    assert [survivors.record_hang(commits) for commits in (7, 7, 7, 9, 9)] == [
        *(False, True, True),
        *(False, True),
    ]


def test_workers_that_fail_together_count_once():
    schedule = partial(RestartWindow().schedule_restart, max_restarts=1)

    def kill_32(now):
        trained = {"took_part": True, "fleet_commits": 7, "started_at": now - 10}
        return {schedule(now, **trained) for _ in range(32)}

    assert [kill_32(now) for now in (10, 20, 30)] == [{10}, {20}, {None}]


def test_a_stop_that_killed_a_worker_warns_about_the_checkpoint():
    shutdown = RunShutdown()
    shutdown.begin(75, 60.0)
    shutdown.record_forced_kill()
    assert (
        shutdown.final_exit_code([member(code=-9), member(code=75, exited_at=float("inf"))]) == 75
    )
    assert "final checkpoint may be missing" in shutdown.message


@pytest.mark.parametrize(
    ("fields", "steps", "commits", "has_progress"),
    [
        ({"code": -9}, 1, 1, True),
        ({"code": 0}, 1, 1, True),
        ({"code": -9}, 0, 7, False),
        ({"code": -9}, 1, 0, False),
        ({"code": 1}, 9, 7, False),
        ({"code": 1}, 10, 7, True),
        ({"code": -9, "killed": "hang"}, 9, 7, False),
    ],
)
def test_progress_needs_steps_of_the_workers_own(fields, steps, commits, has_progress):
    worker = member(row={"step": 50 + steps, "commits": commits}, first_step=50, **fields)
    assert bool(measure_progress(worker)) == has_progress


def test_a_worker_that_has_reported_no_step_has_made_no_progress():
    assert measure_progress(member(row={"commits": 1}, first_step=0, code=-9)) == ()


@pytest.mark.parametrize(
    ("reached", "failures"),
    [
        ((0, 1, 91), 0),  # further than ever
        ((0, 1, 90), 2),
        ((0, 40, 41), 0),  # It went on from the last failure.
        ((0, 39, 41), 2),
        ((0, 40, 40), 2),
        ((1, 1, 1), 0),  # in the script's next fleet
    ],
)
def test_which_progress_clears_a_devices_failures(reached, failures):
    device = DeviceHistory()
    for each in ((0, 1, 90), (0, 1, 40), reached):
        device.schedule_restart(0.0, 5, reached=each, error="")
    assert device.failures == failures


def test_an_error_is_identified_by_its_last_frame_or_else_its_last_line():
    chained = f"{traceback('KeyError: 1')}\n{traceback('OSError: 2', line=4)}"
    assert identify_error(chained) == 'File "a.py", line 4, in f OSError'
    assert identify_error("one\ntwo\nfailed at 12") == "failed at "


@pytest.mark.parametrize(("samples", "is_repeated"), [(260, True), (261, False)])
def test_ten_steps_between_two_errors_are_no_progress(samples, is_repeated):
    detector = RepeatedErrorDetector()
    detector.record("error", samples=100, step=16, started_at=0, now=1)
    assert detector.record("error", samples=samples, step=16, started_at=1, now=2) == is_repeated
