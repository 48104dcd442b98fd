"""An adapted trainer in restart mode: what follows its ranks' exits, which sizes it has, and what is shown."""

import json
import signal
from dataclasses import replace

import pytest

from shoal._support.worker_env import ADAPT_VARIABLE, FIRST_SIZE_VARIABLE
from shoal.distributed.control.failover import SUPERVISOR_LOST_SIGNAL
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.launcher import rundir
from shoal.launcher.auto_resume import has_trained
from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership import mode
from shoal.launcher.outputs.attempts import list_attempts
from shoal.launcher.outputs.display import describe_finish
from shoal.launcher.outputs.status import format_status, read_status
from shoal.launcher.outputs.summary import build_summary
from shoal.launcher.worker_group import build_environment
from shoal.report.run import load_run
from shoal.report.text import summarize_run
from tests.launcher.fake_restarts import FakeTrainerRun

KILLED = -signal.SIGKILL
REASON = "The trainer keeps batches between steps."


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(mode, "WATCH_SECONDS", 0.0)
    return lambda workers, **options: FakeTrainerRun(tmp_path, workers, **options)


def store(run, *first):
    rows = [*first, *run.events, *(row for _, row in run.registry.events.drain())]
    lines = (json.dumps({"time": 1.0, **row}) + "\n" for row in rows)
    (run.directory / "events.jsonl").write_text("".join(lines))


def kill_last(run):
    run.exit(**{run.ranks[-1]: KILLED})
    run.settle()


def raise_everywhere(run, code=1, text="ValueError: broken"):
    for name in run.ranks:
        run.modes.on_script_error(name, text)
    run.end(code)


# Which runs


@pytest.fixture
def configure(tmp_path):
    (tmp_path / "train.py").touch()

    def configure(**overrides):
        return LaunchConfig(
            train_script=tmp_path / "train.py",
            run_dir=tmp_path,
            overrides=RunOverrides(**overrides),
        )

    return configure


@pytest.mark.parametrize("options", [{}, {"global_batch": 8}, {"sync": "diloco"}], ids=str)
def test_every_adapted_run_restarts_its_trainer(configure, options):
    config = configure(adapt="lightning", **options)
    joined = configure().with_shared_fields(config.shared_fields)
    for each in (config, joined):
        assert each.restarts_trainer
        assert build_environment(each, "w0", 0, "", "")[ADAPT_VARIABLE] == "lightning"


@pytest.mark.parametrize("last_mode", ["restart", "elastic"])
def test_a_resume_restarts_the_trainer_and_may_add_an_option(configure, tmp_path, last_mode):
    shared = configure(adapt="transformers", world_size=4).shared_fields
    rows = [{"kind": "start", **shared}, {"kind": "mode", "mode": last_mode}]
    (tmp_path / "events.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    resumed = replace(configure(lr_factor=2.0), resume=True).with_stored_fields()
    assert resumed.restarts_trainer
    assert (resumed.overrides.world_size, resumed.overrides.lr_factor) == (4, 2.0)


# Failures


def test_the_survivors_of_a_kill_save_at_once_and_lose_no_step(start):
    run = start(2)
    run.train(5)
    kill_last(run)
    assert (run.sizes, run.signals) == ([2, 2], {"w0": SUPERVISOR_LOST_SIGNAL})
    run.train(1)
    assert run.out.splitlines()[1:] == [
        "Worker w1 ended with signal 9 (Killed).",
        "Restarting all ranks on 2 workers.",
    ]
    assert [event["step"] for event in run.list_events("resume")] == [5]
    (end,) = run.list_events("attempt_end")
    assert (end["reason"], end["steps"], end["lost_steps"]) == ("failure", 5, 0)
    assert run.restarts.has_progressed()


@pytest.mark.parametrize("code", [KILLED, -signal.SIGSEGV, 3])
def test_a_survivor_that_exits_first_is_not_the_culprit(start, code):
    run = start(2)
    run.train(5)
    run.deaf = {"w1"}
    run.save("w0")
    run.exit(w0=75)
    run.exit(w1=code)
    run.settle()
    assert run.reasons == {"w0": "stopped", "w1": "failed"}
    assert "Worker w1 e" in run.out and "w0" not in run.out


def test_failures_after_progress_are_unlimited_and_have_no_delay(start):
    run = start(2, max_restarts=1)
    for restarts in range(1, 8):
        run.train(1)
        run.exit(**{run.ranks[-1]: KILLED})
        run.exit()
        assert len(run.sizes) == restarts + 1


def test_an_error_that_recurs_without_a_new_step_ends_the_run(start):
    run = start(2)
    run.train(3)
    run.save()
    while not run.stop:
        run.report()
        raise_everywhere(run)
    assert len(run.sizes) == 4
    assert run.stop[0] == 1 and run.stop[1].endswith("Its last error was: ValueError: broken")


def test_a_refusal_ends_the_run_with_its_own_text_and_leaves_nothing(start):
    run = start(2)
    run.modes.on_process_group("w0")
    run.report()
    raise_everywhere(run, 2, "shoal: No.")
    assert (run.stop, run.sizes) == ((2, "shoal: No."), [2])
    assert not run.registry.state.ever_committed and not has_trained(run.events)


def test_a_signal_to_one_rank_is_no_failure_but_cannot_repeat_forever(start):
    run = start(2, max_restarts=0)
    run.train(2)
    run.save()
    while not run.stop:
        run.end(75)
    assert {event["reason"] for event in run.list_events("attempt_end")} == {"signal"}
    assert (len(run.sizes), run.stop[0]) == (5, 75)


@pytest.mark.parametrize(("writes", "seconds"), [(False, 600), (True, 2000)])
def test_a_rank_is_not_killed_while_it_saves_unless_that_hangs(start, writes, seconds):
    run = start(2)
    run.train(2)
    run.deaf = {"w0"}
    run.exit(w1=KILLED)
    for passed in range(0, 2000, 50):
        if not run.registry.is_alive("w0"):
            break
        run.report("w0", is_saving=True, writes=passed * writes)
        run.settle(50)
        progressed_at = run.registry.find_drain_progress()
    assert seconds - 50 <= passed <= seconds + 50
    assert (progressed_at == run.now) == writes == run.registry.is_alive("w0")


def test_a_planned_change_waits_for_a_long_step_while_all_ranks_live(start):
    run = start(2)
    run.train(2)
    run.deaf = {"w0", "w1"}
    run.resize(1)
    run.settle(100)
    assert run.registry.find_drain_progress() == run.now
    run.exit(w1=KILLED)
    run.settle(100)
    assert run.registry.find_drain_progress() == run.now - 100


def test_a_rank_that_neither_saves_nor_exits_is_killed(start):
    run = start(2)
    run.train(2)
    run.deaf = {"w0"}
    run.exit(w1=KILLED)
    run.settle(11)
    assert (run.reasons["w0"], run.list_events("attempt_end")[0]["lost_steps"]) == ("drain", 2)
    assert not run.restarts.has_progressed()


@pytest.mark.parametrize("is_notice", [False, True])
def test_the_end_is_repeated_if_a_rank_is_lost_after_another_has_finished(start, is_notice):
    run = start(2)
    run.train(3)
    run.save()
    run.exit(w1=0)
    if is_notice:
        run.routes.on_leave("w0")
        run.settle()
    else:
        run.exit(w0=KILLED)
        run.settle()
    assert (len(run.sizes), run.stop) == (2, None)
    run.end(0)
    assert run.registry.state.finished


def test_an_outdated_report_is_ignored(start):
    run = start(1)
    run.train(2)
    run.modes.on_trainer_progress("w0", 0, 0, {"step": 1, "resumed_step": 0})
    assert run.modes.attempt.trainer.step == 2


# Sizes


def test_a_resize_waits_for_no_checkpoint_and_keeps_the_first_size(start):
    run = start(4)
    run.train(100)
    assert "The global batch stays 32" in run.resize(2)
    assert set(run.signals.values()) == {signal.SIGTERM}
    run.train(1)
    run.resize(1)
    run.train(1)
    assert (run.sizes, run.out.count("The global batch stays 32")) == ([4, 2, 1], 1)
    assert {each[FIRST_SIZE_VARIABLE] for each in run.variables.values()} == {"4"}
    assert "discards" not in run.out and "Warning" not in run.out


def test_the_run_takes_the_largest_size_that_divides_its_batches(start):
    run = start(2)
    run.join("b", 2)
    run.train(2)
    with pytest.raises(UsageError, match=r"resize to 3 workers.*takes 1, 2 or 4 workers"):
        run.resize(3)
    run.routes.on_leave(run.ranks[-1])
    run.settle()
    run.train(1)
    assert run.sizes == [2, 4, 2]
    assert "runs on 2 workers, so these stay idle: x" in run.out


def test_only_whole_replicas_train(start):
    run = start(2, replica_size=2)
    run.traits["batches"] = 12
    run.train(1)
    run.join("b", 1)
    assert run.sizes == [2]
    run.join("c", 1)
    assert run.sizes == [2, 4] and len(run.ranks) == 4


def test_a_size_that_the_trainer_refuses_is_no_failure(start):
    run = start(3, world_size=4, max_restarts=0)
    run.report(wants_other_size=True)
    run.end(75)
    assert (run.sizes, run.stop) == ([3, 2], None)
    assert run.variables[run.ranks[0]][FIRST_SIZE_VARIABLE] == "4"


def test_workers_that_admit_no_size_are_refused_at_once(start):
    run = start(3, world_size=4, minimum=3, maximum=3)
    run.report(wants_other_size=True)
    run.end(75)
    assert run.stop[0] == 2 and "takes 1, 2 or 4 workers" in run.stop[1]


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_trainer_that_needs_its_size_waits_for_a_replacement(start, is_replaced):
    run = start(1, world_size=2, patience_seconds=30)
    run.join("b", 1)
    run.traits["size_reason"] = REASON
    run.train(2)
    assert run.out.count(REASON) == 1
    with pytest.raises(UsageError, match=REASON):
        run.resize(1)
    run.lose("b")
    assert run.sizes == [1, 2] and "Waiting up to 30 s for more workers." in run.out
    if is_replaced:
        run.join("c", 1)
    run.settle(30)
    assert (run.sizes, run.stop and run.stop[0]) == (
        ([1, 2, 2], None) if is_replaced else ([1, 2], 75)
    )


def test_a_resume_knows_the_sizes_from_its_events(start):
    run = start(4)
    run.train(1)
    store(run)
    resumed = start(3, resume=True)
    assert resumed.sizes == [2]
    assert resumed.variables[resumed.ranks[0]][FIRST_SIZE_VARIABLE] == "4"


def restart_slowly(run):
    run.train(1)
    run.exit(**{run.ranks[-1]: KILLED})
    run.settle(9)
    run.train(1)


def test_joins_are_gathered_after_a_restart(start):
    run = start(1)
    restart_slowly(run)
    run.join("b", 1)
    run.train(100)
    run.join("c", 2)
    assert run.sizes == [1, 1] and "restarts take at most 5% of its time" in run.out
    run.train(100)
    assert run.sizes == [1, 1, 4]


def test_a_join_does_not_wait_in_a_run_that_has_rarely_restarted(start):
    run = start(1)
    run.train(5, seconds=100)
    restart_slowly(run)
    run.join("b", 1)
    assert run.sizes == [1, 1, 2]


@pytest.mark.parametrize("is_scripted", [False, True])
def test_growth_that_the_user_asks_for_does_not_wait(start, is_scripted):
    run = start(1)
    restart_slowly(run)
    if is_scripted:
        run.registry.size.grow(1)
        run.settle()
    else:
        run.join("b", 1)
        run.resize(2)
    assert run.sizes == [1, 1, 2]


def test_a_new_ray_node_imports_before_the_ranks_stop(start):
    run = start(1)
    run.modes.has_node_per_worker = True
    run.train(1)
    run.registry.size.reserve(lambda _wanted: 1)
    run.resize(2)
    run.registry.size.reserve(lambda wanted: wanted)
    run.exit()
    assert (run.hosts, run.signals) == (["", ""], {})
    run.settle()
    assert run.sizes == [1, 2]


def test_a_join_does_not_interrupt_the_end_of_the_script(start):
    run = start(1)
    run.traits["total_steps"] = 2
    run.train(2)
    run.join("b", 1)
    assert run.sizes == [1]


def test_the_run_returns_from_a_size_at_which_the_script_raises(start):
    run = start(1)
    run.train(2)
    run.join("b", 1)
    raise_everywhere(run)
    assert (run.sizes, run.stop) == ([1, 2, 1], None)


def test_kills_during_the_set_up_of_a_smaller_size_do_not_stop_the_run(start):
    run = start(1)
    run.join("b", 1)
    run.train(2)
    run.lose("b")
    kill_last(run)
    kill_last(run)
    assert (run.sizes, run.stop) == ([1, 2, 1, 1, 1], None)


# What the user sees


def test_the_summary_the_status_and_the_report_count_steps_across_restarts(start):
    run = start(2)
    run.traits["total_steps"] = 9
    run.train(5)
    kill_last(run)
    run.saved_step = 3  # The newer checkpoint is lost.
    run.train(6)
    run.end(0)
    store(run, {"kind": "start", **run.config.shared_fields})
    summary = build_summary(run.directory, 0)
    assert [summary[key] for key in ("steps", "lost_steps", "global_batch")] == [9, 2, 32]
    assert [each["steps"] for each in list_attempts(run.events)] == [5, 6]
    assert describe_finish(summary).startswith("Finished after 9 steps in ")
    text = format_status(read_status(run.directory))
    assert "step 9 of 9 · restarts 1 · global batch 32 · first size 2" in text
    (run.directory / "summary.json").write_text(json.dumps(summary))
    assert summarize_run(load_run(run.directory)).startswith("Trained 9 steps, with 1 restart")


def test_a_machine_may_join_with_a_trainers_checkpoints(tmp_path):
    checkpoint = tmp_path / "checkpoints" / "step-000000000003"
    checkpoint.mkdir(parents=True)
    (checkpoint / "manifest.json").write_text('{"trainer": {}}')
    rundir.check_joined(tmp_path, restarts_trainer=True)
    with pytest.raises(UsageError, match="contains checkpoints"):
        rundir.check_joined(tmp_path)
    (checkpoint / "manifest.json").write_text("{}")
    with pytest.raises(UsageError, match="contains checkpoints"):
        rundir.check_joined(tmp_path, restarts_trainer=True)
