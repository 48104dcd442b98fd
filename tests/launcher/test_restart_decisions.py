"""When restart mode ends an attempt, whom it blames, and how the next one begins."""

import pytest

from shoal.launcher.membership import mode
from shoal.launcher.membership.mode import Attempt, Mode
from shoal.launcher.supervisor.stalls import StallDetector
from tests.launcher.fake_restarts import FakeRun
from tests.launcher.test_restart_resizes import store_events

UNDECLARED = {"resume_arguments": None, "resume_pattern": None}
NO_PATTERN = {"resume_arguments": "--continue", "resume_pattern": None}


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(mode, "WATCH_SECONDS", 0.0)
    return lambda workers=2, **options: FakeRun(tmp_path, workers, **options)


def list_arguments(run):
    return [arguments for _, arguments in run.starts]


# How an attempt begins


@pytest.mark.parametrize(
    ("options", "arguments"),
    [
        ({}, ""),
        ({"resume": True}, "5"),
        (NO_PATTERN, ""),
        (NO_PATTERN | {"resume": True}, "--continue"),
    ],
)
def test_only_a_resume_begins_with_the_resume_arguments(start, tmp_path, options, arguments):
    (tmp_path / "step_5").touch()
    run = start(**options)
    assert run.starts == [(2, arguments)]
    assert run.registry.state.ever_committed == bool(arguments)
    assert "Warning" not in run.out


def test_a_resume_without_a_declaration_warns(start):
    assert "starts at step 0" in start(resume=True, **UNDECLARED).out
    assert "starts at step 0" not in start(**UNDECLARED).out


def test_a_failure_restarts_all_ranks_from_the_newest_checkpoint(start):
    run = start()
    run.end(-9)
    run.train(2)
    run.save(2)
    run.train(3)
    run.exit(w3=1)
    run.settle()
    assert run.starts == [(2, ""), (2, ""), (2, "2")]
    assert (run.reasons["w2"], run.reasons["w3"]) == ("stopped", "failed")
    assert [(e["number"], e["arguments"]) for e in run.list_events("restart")] == [
        (1, []),
        (2, ["2"]),
    ]
    ends = [(e["reason"], e["steps"], e["lost_steps"]) for e in run.list_events("attempt_end")]
    assert ends == [("failure", None, None), ("failure", 5, 3)]
    assert "Restarting all ranks with 2." in run.out


def test_a_checkpoint_without_a_step_is_a_usage_error(start, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "last.pt").touch()
    code, message = start(resume=True, resume_pattern="last.pt").stop
    assert code == 2 and "last.pt has no number" in message


def test_no_worker_starts_during_the_backoff(start):
    run = start(1)
    for _ in range(3):
        run.end(-9)
    run.exit(w3=-9)
    run.settle(1)
    assert not run.hosts
    run.settle(1)
    assert len(run.starts) == 5


def test_an_attempt_waits_for_absent_machines_and_notices_a_failure_meanwhile(start):
    run = start()
    run.modes.absent_machines = 1
    run.end(-9)
    assert run.sizes == [2]
    run.exit(w2=1)
    run.settle()
    run.modes.absent_machines = 0
    run.settle()
    assert [member.name for member in run.modes.list_ranks()] == ["w4", "w5"]


def test_an_attempt_waits_a_while_for_a_machine_that_should_return(start):
    run = start(1)
    run.join("a", 1)
    run.routes.on_join = lambda *_: None
    run.end(-9)
    assert run.sizes == [1, 2]
    run.settle(2)
    assert run.sizes == [1, 2, 1]


@pytest.mark.parametrize(
    ("options", "last_mode", "stops"),
    [
        (UNDECLARED | {"takeover": True}, Mode.RESTART, True),
        (UNDECLARED | {"takeover": True}, Mode.ELASTIC, False),
        ({"takeover": True}, Mode.RESTART, False),
        (UNDECLARED, Mode.RESTART, False),
    ],
)
def test_a_takeover_restarts_only_a_script_that_resumes(start, tmp_path, options, last_mode, stops):
    modes = [Mode.RESTART, Mode.ELASTIC, last_mode]
    store_events(tmp_path, *({"kind": "mode", "mode": each} for each in modes))
    run = start(**options)
    run.restarts.check_takeover()
    assert bool(run.stop) == stops
    assert not stops or (run.stop[0] == 75 and "--resume-args" in run.stop[1])


# How it ends


def test_the_run_finishes_with_its_last_rank(start):
    run = start()
    run.train(2)
    run.exit(w0=0)
    run.settle()
    assert not run.registry.state.finished
    run.exit(w1=0)
    assert run.registry.state.finished and run.reasons == {"w0": "finished", "w1": "finished"}
    assert [e["lost_steps"] for e in run.list_events("attempt_end")] == [0]


def test_a_rank_that_ended_before_the_mode_was_known_counts(start):
    run = start()
    run.registry.record_exit("w0", 0).exited_at = 0.0
    run.exit(w1=0)
    assert run.registry.state.finished


def test_a_failure_after_another_rank_has_finished_is_final(start):
    run = start()
    run.train(2)
    run.exit(w0=0, w1=1)
    assert run.stop[0] == 1 and "Another rank had finished" in run.stop[1]


def test_a_rank_that_leaves_after_another_has_finished_makes_the_run_resumable(start):
    run = start()
    run.exit(w0=0)
    run.leave("")
    assert run.stop[0] == 75 and "may be missing" in run.stop[1]


def test_a_rank_that_obeys_with_code_0_has_not_finished(start):
    run = start()
    run.exit(w0=1)
    run.exit(w1=0)
    assert run.sizes == [2, 2]


def test_an_undeclared_script_is_never_restarted(start):
    run = start(**UNDECLARED)
    run.end(-9)
    assert run.stop[0] == 1 and run.sizes == [2]
    run = start(**UNDECLARED)
    run.registry.size.request_leave("w1")
    run.settle()
    assert run.stop[0] == 75 and "A worker has left" in run.stop[1] and run.sizes == [2]


@pytest.mark.parametrize("act", [lambda run: run.train(1), lambda run: run.end(0)])
def test_an_option_for_ported_scripts_is_refused_once_the_script_has_not_called_shoal(start, act):
    run = start(global_batch=8, **UNDECLARED)
    assert run.stop is None
    act(run)
    assert run.stop[0] == 2 and "--global-batch needs" in run.stop[1]


@pytest.mark.parametrize("options", [{}, UNDECLARED])
def test_a_script_that_calls_shoal_after_all_becomes_elastic_unless_it_was_declared(start, options):
    run = start(**options)
    run.modes.on_calls_shoal("w0")
    run.settle(1)
    if options:
        assert (run.modes.mode, run.modes.refusal) == (Mode.ELASTIC_WITHOUT_VARIABLES, "")
    else:
        assert run.stop[0] == 2 and "Omit --resume-args" in run.stop[1]


@pytest.mark.parametrize(("drain_seconds", "seconds"), [(60, 10), (3, 3)])
def test_after_a_failure_a_rank_that_ignores_sigterm_is_killed(start, drain_seconds, seconds):
    run = start(drain_seconds=drain_seconds)
    run.deaf = {"w0"}
    run.exit(w1=1)
    run.settle(seconds - 1)
    assert [member.name for member in run.registry.alive()] == ["w0"]
    assert not run.modes.attempt.is_open
    run.settle(2)
    assert run.reasons["w0"] == "drain" and run.sizes == [2, 2]
    assert "w1 exited with code 1" in run.out


def test_a_resize_gives_a_rank_more_time_to_save(start):
    run = start()
    run.deaf = {"w0"}
    run.resize(1)
    run.settle(12)
    assert "w0" not in run.reasons


def test_a_stop_records_the_attempt_and_begins_no_other(start):
    run = start()
    run.restarts.record_stop()
    run.registry.stop()
    run.settle()
    run.restarts.record_stop()
    assert [event["reason"] for event in run.list_events("attempt_end")] == ["stop"]


# Hangs


@pytest.mark.parametrize(("options", "sizes"), [({}, [2, 2]), (UNDECLARED, [2])])
def test_a_quiet_script_is_restarted_only_if_it_can_resume(start, options, sizes):
    run = start(hang_seconds=2, **options)
    run.train(1)
    run.settle(17)
    assert "--hang-seconds" not in run.out
    run.settle()
    assert run.out.count("--hang-seconds") == 1 and run.sizes == sizes and run.stop is None
    assert ("The ranks hung." in run.out) == bool(run.reasons) == (len(sizes) == 2)


def test_a_hang_counts_against_max_restarts_but_the_next_resize_does_not(start):
    for max_restarts, stop_code in ((0, 75), (1, None)):
        run = start(hang_seconds=2, max_restarts=max_restarts)
        run.train(1)
        run.settle(22)
        if max_restarts:
            run.resize(1)
        assert (run.stop and run.stop[0]) == stop_code


def test_neither_the_set_up_nor_a_debugger_is_a_hang(start):
    run = start(hang_seconds=2)
    run.settle(22)
    run.train(1)
    run.console.debugged["w0"] = True
    run.settle(22)
    run.console.debugged.clear()
    run.settle()
    assert run.sizes == [2]


def test_the_limit_grows_with_the_pauses_that_the_script_came_back_from():
    stalls = StallDetector(hang_seconds=1, silence_seconds=1)
    assert stalls.measure_stall(Attempt(steps=1, active_at=0), 8) == 0
    attempt = Attempt(steps=2, active_at=9)
    assert [stalls.measure_stall(attempt, now) for now in (9, 49, 50, 51)] == [0, 0, 41, 0]


def test_a_suspended_rank_is_killed_unless_the_supervisor_was_suspended_too(start):
    run = start(hang_seconds=2)
    run.registry.get("w1").is_running = False
    run.settle(1)
    run.now += 100
    run.settle(2)
    assert not run.reasons
    run.settle()
    assert run.reasons == {"w1": "hang", "w0": "stopped"} and run.sizes == [2, 2]
    assert run.list_events("hang") == [
        {"kind": "hang", "worker": "w1", "phase": "stopped", "seconds": 2}
    ]


@pytest.mark.parametrize("has_failure", [False, True])
def test_the_run_goes_on_without_a_silent_machine(start, has_failure):
    run = start(1)
    run.join("a", 1)
    local, remote = run.modes.list_ranks()
    run.silent = {"a"}
    if has_failure:
        run.exit(**{local.name: 1})
    run.settle(30)
    assert run.sizes == [1, 2, 1] and remote.code == -9


# The cause, and the limits


@pytest.mark.parametrize(
    ("reported", "codes", "cause"),
    [
        ([], {"w1": 3, "w0": 1}, "w1 exited with code 3"),
        ([], {"w0": 1, "w1": -9}, "w1 ended with signal 9"),
        (["w0"], {"w0": 1, "w1": -11}, "w1 ended with signal 11"),
        (
            ["w1", "w0"],
            {"w0": 1, "w1": 1},
            "w1 exited with code 1.\nIts last output was:\nerror of w1",
        ),
    ],
)
def test_the_first_failure_is_named_although_its_peers_exit_earlier(start, reported, codes, cause):
    run = start()
    for name in reported:
        run.modes.on_script_error(name, f"error of {name}")
    run.exit(**codes)
    assert cause in run.out and run.out.count("Its last output") == cause.count("Its last output")


@pytest.mark.parametrize("steps", [0, 1])
def test_code_2_is_final_only_before_the_first_step(start, tmp_path, steps):
    (tmp_path / "w0.log").write_text("usage: train.py\nunknown option\n")
    run = start()
    run.train(steps)
    run.end(2)
    assert len(run.sizes) == 1 + steps
    assert steps or (run.stop[0] == 2 and run.stop[1].startswith("unknown option\n"))


@pytest.mark.parametrize(
    ("steps", "options", "attempts"),
    [(0, {}, 3), (1, {}, 5), (0, {"is_max_restarts_given": True}, 5)],
)
def test_a_script_that_never_steps_is_given_up_early(start, steps, options, attempts):
    run = start(max_restarts=4, **options)
    run.train(steps)
    for _ in range(attempts):
        assert run.stop is None
        run.end(1)
    assert run.stop[0] == 1


@pytest.mark.parametrize(
    ("code", "steps", "saves", "goes_on"),
    [
        (1, [1, 1, 1], [1, 2, 3], True),
        (-9, [1, 1, 1], [1, None, None], False),
        (-9, [1, 1, 1], [1, 1, 1], True),
        (1, [1, 2, 9], [1, 1, 1], False),
        (1, [10, 10, 10], [1, 1, 1], False),
        (1, [1, 1, 10], [1, 1, 1], True),
    ],
)
def test_only_a_later_checkpoint_excuses_a_failure(start, code, steps, saves, goes_on):
    run = start(max_restarts=1)
    for count, step in zip(steps, saves, strict=True):
        assert run.stop is None
        run.train(count)
        if step:
            run.save(step)
        run.end(code)
    assert (run.stop is None) == goes_on


@pytest.mark.parametrize(
    ("code", "steps", "resumed"), [(1, 0, "2 1 2 2"), (-9, 0, "2 2 2 2"), (1, 1, "2 2 2 2")]
)
def test_an_error_before_the_first_step_tries_the_earlier_checkpoint_once(
    start, code, steps, resumed
):
    run = start()
    run.save(1)
    run.save(2)
    for _ in range(4):
        run.train(steps)
        run.end(code)
    assert list_arguments(run)[1:] == resumed.split()
    assert run.out.count("step_2, which may be incomplete") == resumed.count("1")


@pytest.mark.parametrize(
    ("earlier", "steps", "saved", "expected"),
    [
        (None, 1, None, False),
        (None, 0, 1, True),
        (1, 1, None, False),
        (1, 0, 1, False),
        (1, 1, 1, True),
        (1, 0, 2, True),
    ],
)
def test_a_launch_has_progressed_if_it_saved_new_steps(
    start, tmp_path, earlier, steps, saved, expected
):
    if earlier:
        (tmp_path / f"step_{earlier}").touch()
    run = start(resume=True)
    run.train(steps)
    if saved:
        run.save(saved)
    assert run.restarts.has_progressed() == expected


def test_without_a_pattern_any_step_is_progress_until_the_launch_gives_up(start):
    run = start(max_restarts=1, **NO_PATTERN)
    assert not run.restarts.has_progressed()
    run.train(1)
    run.end(1)
    assert run.restarts.has_progressed()
    run.end(1)
    assert not run.restarts.has_progressed()
    run = start(**UNDECLARED)
    run.train(1)
    assert not run.restarts.has_progressed()


def test_an_error_that_the_console_has_shown_is_not_repeated(start):
    run = start()
    run.console.has_shown = "the error".__eq__
    run.modes.on_script_error("w0", "the error")
    run.end(1)
    assert "the error" not in run.out


def test_the_log_of_a_killed_rank_is_not_shown_as_its_error(start, tmp_path):
    (tmp_path / "w0.log").write_text("epoch 1\n")
    run = start()
    run.end(-9)
    assert "epoch 1" not in run.out


# Other machines


def test_a_leaving_rank_ends_the_attempt_but_a_leaving_idle_worker_does_not(start):
    run = start(1, minimum=2, global_batch=2, local_batch=1, arguments=("{accumulation}",))
    for host in "abc":
        run.join(host, 1)
    run.train(1)
    run.save(1)
    run.deaf = {member.name for member in run.registry.alive() if member.host == "c"}
    run.leave("c")
    assert run.modes.attempt.is_open
    run.deaf.clear()
    run.leave("a")
    assert run.sizes == [2, 2] and "The restart on 2 workers discards no step" in run.out


def test_a_machine_that_answers_kills_its_own_ranks(start):
    run = start(1, hang_seconds=2)
    run.join("a", 1)
    local, remote = run.modes.list_ranks()
    run.deaf = {remote.name}
    run.exit(**{local.name: 1})
    run.settle(12)
    assert run.reasons[remote.name] == "drain" and run.sizes == [1, 2, 2]
    suspended = run.modes.list_ranks()[1]
    run.silent = {"a"}
    suspended.is_running = False
    run.settle()
    assert suspended.killed == "hang" and suspended.alive


def test_an_attempt_waits_for_this_machines_workers(start):
    run = start()
    run.modes.absent_machines = 1
    run.end(-9)
    run.modes.absent_machines = 0
    run.registry.size.grow(1)
    run.restarts.begin_if_ready(run.now)
    assert not run.modes.attempt.is_open


def test_an_attempt_is_judged_only_after_all_its_exits_were_handled(start):
    run = start()
    run.exit(w0=1)
    run.registry.record_exit("w1", -15)
    run.restarts.update(run.now)
    assert not run.list_events("attempt_end")
