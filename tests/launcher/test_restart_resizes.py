"""Which size a run in restart mode has, when it changes, and what follows if the new one fails."""

import json
import re
from pathlib import Path

import pytest

from shoal.cli import main
from shoal.distributed.control.client import versions
from shoal.distributed.control.http import HttpError
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership import mode
from shoal.launcher.supervisor.checkpoint_wait import describe_unsaved
from shoal.launcher.supervisor.resizes import TrainedSize, find_trained_size
from shoal.migrate.events import upgrade_events
from tests.launcher.fake_restarts import FakeRun

HELD = {"global_batch": 32, "local_batch": 4, "arguments": ("--accumulate={accumulation}",)}


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(mode, "WATCH_SECONDS", 0.0)
    return lambda workers, **options: FakeRun(tmp_path, workers, **options)


def train_past_checkpoint(run, step=10, unsaved=3, seconds=1.0, **traits):
    run.train(10, **traits)
    run.save(step)
    run.train(unsaved, seconds, **traits)


def store_events(directory, *events):
    (directory / "events.jsonl").write_text("".join(f"{json.dumps(e)}\n" for e in events))


def store_size(directory, workers, counts=False):
    store_events(
        directory, {"kind": "trained_size", "workers": workers, "schedule_counts_workers": counts}
    )


# Which size


def test_the_placeholders_keep_the_global_batch(start):
    run = start(4, **HELD)
    values = [run.modes.attempt.placeholders]
    for step, size in ((10, 1), (20, 2)):
        train_past_checkpoint(run, step)
        assert "global batch stays 32" in run.resize(size)
        values.append(run.modes.attempt.placeholders)
    pairs = [(each["{workers}"], each["{accumulation}"]) for each in values]
    assert pairs == [("4", "2"), ("1", "8"), ("2", "4")]
    assert "learning rate" not in run.out


def test_only_sizes_that_divide_the_batch_are_used(start):
    run = start(3, **HELD)
    assert "stay idle: w2. --global-batch 32 with --local-batch 4 needs 1, 2, 4 or 8" in run.out
    with pytest.raises(UsageError, match=r"Cannot resize to 5 workers.* 1, 2, 4 or 8"):
        run.resize(5)
    train_past_checkpoint(run)
    run.join("a", 2)
    train_past_checkpoint(run, 20)
    run.join("b", 2)
    assert run.sizes == [2, 4], "7 workers are no better than 5"
    run.lose("b")
    assert run.sizes == [2, 4], "it had no rank"
    run.leave("a")
    assert run.sizes == [2, 4, 2] and run.stop is None


def test_an_idle_machine_fills_in_for_a_lost_one(start):
    run = start(2, **HELD)
    run.join("a", 2)
    train_past_checkpoint(run)
    run.join("b", 2)
    run.lose("a")
    assert run.sizes == [2, 4, 4]
    assert [member.host for member in run.modes.list_ranks()] == ["", "", "b", "b"]


def test_the_minimum_rises_to_a_size_that_divides(start):
    run = start(3, minimum=3, maximum=8, **HELD)
    run.join("a", 1)
    assert run.sizes == [4] and len(run.modes.list_ranks()) == 4


def test_a_machine_without_the_placeholders_is_refused(start):
    run = start(1, **HELD)
    run.routes.placeholders = ["{accumulation}"]
    with pytest.raises(HttpError, match="same arguments on every machine"):
        run.routes.on_join(1, "a", versions())


def test_a_run_that_cannot_restart_admits_the_machines_that_its_ranks_wait_for(start):
    run = start(1, minimum=2, resume_arguments=None, resume_pattern=None)
    run.join("a", 1)
    assert run.sizes == [2] and len(run.modes.list_ranks()) == 2
    with pytest.raises(UsageError, match="--resume-args"):
        run.join("b", 1)


def test_without_placeholders_a_resize_says_once_what_changes(start):
    run = start(4)
    train_past_checkpoint(run)
    answer = run.resize(1)
    run.train(2)
    run.end(-9)
    assert run.sizes == [4, 1, 1]
    for text in (answer, run.out):
        for part in ("1/4 times", "learning rate", "data position", "schedule", "{accumulation}"):
            assert text.count(part) == 1, part


def test_later_resizes_and_resumes_do_not_repeat_it(start, tmp_path):
    run = start(4)
    train_past_checkpoint(run)
    assert "If the script divides a total among its ranks" in run.resize(2)
    train_past_checkpoint(run, 20)
    assert "batch" not in run.resize(1)
    assert run.sizes == [4, 2, 1] and run.out.count("{accumulation}") == 1
    store_events(tmp_path, *run.list_events("trained_size"))
    resumed = start(3, resume=True).out
    assert "from 2 to 3 workers." in resumed and "batch" not in resumed


def test_every_size_is_told_the_first_accumulation(start, tmp_path):
    run = start(4, **HELD)
    told = [run.modes.attempt.order_accumulation]
    for step, size in ((10, 1), (20, 4), (30, 2)):
        train_past_checkpoint(run, step)
        run.resize(size)
        told.append(run.modes.attempt.order_accumulation)
    assert told == [0, 2, 0, 2]
    run.train(1)
    store_events(tmp_path, *run.list_events("trained_size"))
    assert start(1, resume=True, **HELD).modes.attempt.order_accumulation == 2
    store_size(tmp_path, 2)  # A release has ordered the samples for its last size.
    assert start(1, resume=True, **HELD).modes.attempt.order_accumulation == 4


def test_a_resume_at_another_size_says_so_too(start, tmp_path):
    store_size(tmp_path, 2)
    (tmp_path / "step_5").touch()
    assert "from 2 to 3 workers" in start(3, resume=True).out
    assert "learning rate" not in start(2, resume=True).out


def test_the_size_of_an_earlier_release_is_that_of_its_last_attempt_with_steps():
    def end(workers, steps, reason):
        return {"kind": "attempt_end", "workers": workers, "steps": steps, "reason": reason}

    events = [end(4, 9, "resize"), end(2, 5, "resize"), end(1, 0, "failure")]
    assert find_trained_size(upgrade_events(events)) == TrainedSize(2)
    assert find_trained_size(upgrade_events([*events, end(2, 7, "finish")])) is None


def test_a_schedule_that_counts_workers_fixes_the_size(start):
    run = start(2, patience_seconds=20, **HELD)
    run.join("a", 2)
    train_past_checkpoint(run, schedule_counts_workers=True)
    assert run.out.count("Warning: The run keeps its 4 workers. Accelerate steps") == 1
    with pytest.raises(UsageError, match=r"accelerator\.prepare"):
        run.resize(2)
    run.lose("a")
    run.join("b", 6)
    assert run.sizes == [2, 4, 4]
    run.lose("b")
    run.settle(20)
    assert run.sizes == [2, 4, 4] and run.stop[0] == 75 and "exactly 4 workers" in run.stop[1]


def test_such_a_schedule_fixes_the_size_of_a_resume(start, tmp_path):
    store_size(tmp_path, 2, counts=True)
    (tmp_path / "step_5").touch()
    assert start(4, resume=True, **HELD).sizes == [2]
    assert start(4, resume=True).sizes == [4], "it is right if the batch follows the workers"


# When


def test_little_training_is_discarded_at_once(start):
    run = start(2)
    train_past_checkpoint(run, unsaved=7)
    assert "about 7 steps" in run.resize(1)
    assert run.starts[-1] == (1, "10") and "discards about 7 steps" in run.out


@pytest.mark.parametrize("change", ["grow", "shrink", "join"])
def test_more_training_makes_a_resize_wait_for_the_next_checkpoint(start, change):
    run = start(2)
    train_past_checkpoint(run, unsaved=30, seconds=10.0)
    size = 1 if change == "shrink" else 3
    if change == "join":
        run.join("a", 1)
    else:
        assert "it would discard about 30 steps" in run.resize(size)
    run.train(30, 10.0)
    assert run.modes.attempt.awaited_size == size and run.out.count("next checkpoint") == 1
    assert f"The run will have {size} worker" in run.out
    run.save(70)
    run.settle(20)
    assert run.sizes == [2], "the script may still be writing"
    run.train(30, 10.0)
    assert run.starts[1:] == [(size, "70")] and "discards about 1 step." in run.out


def test_a_checkpoint_is_complete_once_its_file_is_quiet_but_not_once_its_directory_is(start):
    run = start(2)
    run.train(3)
    run.resize(1)
    run.save(3, Path.mkdir)
    run.settle(100)
    assert run.sizes == [2]
    run.save(4)
    run.settle(35)
    assert run.starts[1:] == [(1, "4")] and "discards no step" in run.out


def test_a_script_that_saves_at_every_step_resumes_from_a_complete_checkpoint(start):
    run = start(2)
    run.train(1)
    run.resize(1)
    run.on_sigterm = lambda: run.save(3)
    for step in (1, 2):
        run.save(step)
        run.settle(1)
        run.train(1, 0.1)
    assert run.starts[1:] == [(1, "2")]


def test_the_awaited_checkpoint_is_resumed_if_the_script_writes_it_again(start):
    run = start(2)
    train_past_checkpoint(run, step=10)
    train_past_checkpoint(run, step=23)
    run.on_sigterm = lambda: run.save(23)
    run.resize(1)
    assert run.starts[1:] == [(1, "23")]


def test_a_waiting_resize_can_be_hurried_or_taken_back(start):
    run = start(2)
    train_past_checkpoint(run, unsaved=30, seconds=10.0)
    for size in (4, 2, 1, 2):
        run.resize(size)
    train_past_checkpoint(run, 50, unsaved=30, seconds=10.0)
    assert run.sizes == [2] and run.modes.attempt.awaited_size is None
    run.resize(1, now=True)
    assert run.starts[1:] == [(1, "50")] and "discards about 30 steps" in run.out


@pytest.mark.parametrize("event", ["leave", "lose"])
def test_a_machine_that_goes_does_not_wait(start, event):
    run = start(1)
    run.join("a", 1)
    train_past_checkpoint(run, unsaved=30, seconds=10.0)
    getattr(run, event)("a")
    assert run.starts[-1] == (1, "10") and "discards about 30 steps" in run.out


def test_a_script_that_saves_on_sigterm_does_not_wait(start):
    run = start(2)
    run.train(30, 10.0, handles_sigterm=True)
    run.on_sigterm = lambda: run.save(30)
    run.resize(1)
    assert run.starts[1:] == [(1, "30")] and "discards no step" in run.out


def test_a_join_does_not_rely_on_a_handler_for_sigterm(start):
    run = start(2)
    run.train(30, 10.0, handles_sigterm=True)
    run.join("a", 1)
    assert run.sizes == [2] and run.stop is None
    train_past_checkpoint(run, 40)
    assert run.starts[1:] == [(3, "40")]


def test_without_a_pattern_there_is_nothing_to_wait_for(start):
    run = start(2, resume_arguments="", resume_pattern=None)
    run.train(30, 10.0)
    assert "--resume-from" in run.resize(1)
    assert run.sizes == [2, 1]


@pytest.mark.parametrize("is_compiled", [False, True])
def test_a_resize_never_goes_back_to_step_0(start, is_compiled):
    run = start(1)
    run.join("a", 1)
    if is_compiled:
        run.modes.on_script_progress(run.modes.list_ranks()[0].name, 0, 0, has_compiled_steps=True)
    else:
        run.train(3)
    with pytest.raises(UsageError, match="would begin at step 0"):
        run.resize(1, now=True)
    assert "None of this run matches" in run.resize(1)
    run.settle(100)
    run.leave("a")
    assert run.sizes == [1, 2] and run.stop[0] == 75 and "--resume-from" in run.stop[1]


def test_a_handler_that_saves_nothing_stops_the_run_rather_than_begin_again(start):
    run = start(2)
    run.train(3, handles_sigterm=True)
    run.resize(1)
    assert run.sizes == [2] and run.stop[0] == 75


def test_step_times_survive_repeated_reports_and_stay_bounded(monkeypatch):
    monkeypatch.setattr(mode, "MAX_STEP_TIMES", 20)
    attempt = mode.Attempt(steps=100)
    for step in range(2, 101):
        attempt.add_step_times(step, [step - 1.0, float(step)])
    assert len(attempt.step_times) <= 21
    checkpoint = type("Checkpoint", (), {"modified_at": 93.5})
    assert describe_unsaved(attempt, checkpoint) == "about 7 steps"


# If the new size fails


@pytest.mark.parametrize("code", [0, 1, 2, -9])
@pytest.mark.parametrize("size", [1, 3, 6])
def test_a_size_that_takes_no_step_gives_way_to_the_old_one(start, size, code):
    run = start(2, max_restarts=0)
    run.join("a", 2)
    run.save(1)
    train_past_checkpoint(run)
    run.resize(size)
    run.end(code)
    assert run.starts[2:] == [(size, "10"), (4, "10")] and run.hosts == ["", "", "a", "a"]
    assert "returns to 4 workers" in run.out and "incomplete" not in run.out
    run.train(3)
    run.end(0)
    assert run.registry.state.finished and run.stop is None


def test_a_checkpoint_from_a_size_that_took_no_step_is_not_resumed(start):
    run = start(1)
    train_past_checkpoint(run)
    run.resize(2)
    run.save(99)
    run.end(0)
    assert run.starts[1:] == [(2, "10"), (1, "10")]


def test_the_run_stops_if_such_a_checkpoint_is_the_only_one(start):
    run = start(1)
    train_past_checkpoint(run)
    run.resize(2)
    run.save(10)
    run.end(0)
    assert run.sizes == [1, 2] and run.stop[0] == 75
    assert "step_10, which may say that training is over" in run.stop[1]


def test_another_machine_is_dismissed_once_the_smaller_size_has_stepped(start):
    run = start(2)
    run.join("a", 2)
    train_past_checkpoint(run)
    run.resize(1)
    assert run.hosts == ["", "a", "a"] and "idle" not in run.out
    run.train(1)
    assert run.hosts == [""] and run.sizes == [2, 4, 1]
    train_past_checkpoint(run, 20)
    run.join("b", 1)
    assert run.sizes[-1] == 2, "the request does not limit later joins"


def test_a_machine_whose_size_fails_stays_idle_until_a_resize(start):
    run = start(2)
    train_past_checkpoint(run)
    run.join("a", 2)
    run.end(1)
    train_past_checkpoint(run, 20)
    assert run.sizes == [2, 4, 2] and re.search(r"stay idle: x\d+, x\d+\. Another size", run.out)
    run.resize(4)
    assert run.sizes == [2, 4, 2, 4]


@pytest.mark.parametrize(("codes", "steps"), [([1, 1], ["10", "1"]), ([0], ["10"])])
def test_without_the_old_size_the_run_stops_resumably(start, codes, steps):
    run = start(1)
    run.join("a", 1)
    run.save(1)
    train_past_checkpoint(run)
    run.lose("a")
    for code in codes:
        run.end(code)
    assert run.starts[2:] == [(1, step) for step in steps]
    assert run.stop[0] == 75 and "It has trained on 2 workers" in run.stop[1]
    assert "incomplete" not in run.out


def test_a_resume_starts_no_more_workers_than_it_was_given(start, tmp_path):
    store_size(tmp_path, 2)
    (tmp_path / "step_5").touch()
    run = start(1, resume=True)
    run.end(0)
    assert run.sizes == [1] and run.stop[0] == 75
    run = start(1, resume=True)
    run.end(2)
    assert run.stop[0] == 2, "a wrong argument is still a usage error"


def test_a_machine_that_is_lost_while_a_new_size_starts_says_nothing_about_it(start):
    run = start(1)
    train_past_checkpoint(run)
    run.join("a", 1)
    run.lose("a")
    run.join("b", 1)
    assert run.sizes == [1, 2, 1, 2]


@pytest.mark.parametrize(("saves", "size"), [(False, 2), (True, 1)])
def test_a_size_that_keeps_raising_gives_way_unless_it_has_saved(start, saves, size):
    run = start(2)
    train_past_checkpoint(run)
    run.resize(1)
    for _ in range(2):
        run.train(2)
        if saves:
            run.save(12)
        run.end(1)
    assert run.sizes == [2, 1, 1, size]


def test_a_resize_after_the_last_checkpoint_ends_the_run_at_the_old_size(start):
    run = start(2)
    train_past_checkpoint(run)
    run.resize(1)
    run.end(0)
    run.end(0)
    assert run.sizes == [2, 1, 2] and run.registry.state.finished


# The options


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("--local-batch 4 train.py {accumulation}", "needs --global-batch"),
        ("--global-batch 8 --local-batch 0 train.py {accumulation}", "at least 1"),
        ("--global-batch 8 --local-batch 3 train.py {accumulation}", "does not divide"),
        ("--global-batch 8 --local-batch 4 train.py", "needs {accumulation} or {workers}"),
        ("--global-batch 8 --local-batch 4 --resume-args {accumulation} train.py", "script's own"),
        ("--global-batch 8 --local-batch 2 --nproc-per-node 3 train.py {workers}", "1, 2 or 4"),
    ],
)
def test_options_that_cannot_hold_the_batch_are_refused(command, message, tmp_path, capsys):
    (tmp_path / "train.py").touch()
    words = command.replace("train.py", str(tmp_path / "train.py")).split()
    assert main(["run", "--run-dir", str(tmp_path / "run"), *words]) == 2
    assert message in capsys.readouterr().err and not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    "option", [{"global_batch": 8}, {"scaling": "auto"}, {"batch_policy": "capped:8"}]
)
def test_the_refusal_of_a_ported_scripts_option_names_the_placeholders(tmp_path, option):
    config = LaunchConfig(
        train_script=Path(__file__), run_dir=tmp_path, overrides=RunOverrides(**option)
    )
    assert config.restart_refusal.startswith(f"--{next(iter(option)).replace('_', '-')} needs")
    assert "{accumulation}" in config.restart_refusal and "{workers}" in config.restart_refusal


@pytest.mark.parametrize("local_batch", [None, 4])
def test_a_resume_does_not_inherit_a_refused_option(local_batch, tmp_path):
    (tmp_path / "train.py").touch()
    options = {"train_script": tmp_path / "train.py", "run_dir": tmp_path, "start": 1}
    overrides = RunOverrides(scaling="auto", seed=3, global_batch=8)
    refused = LaunchConfig(**options, overrides=overrides, local_batch=local_batch)
    store_events(tmp_path, refused.shared_fields, {"kind": "mode", "mode": mode.Mode.RESTART})
    resumed = LaunchConfig(**options, resume=True).with_stored_fields()
    assert refused.restart_refusal and not resumed.restart_refusal
    assert resumed.overrides == RunOverrides(seed=3, global_batch=8 if local_batch else None)


def test_the_answer_names_both_sizes_and_the_same_size_changes_nothing(start):
    run = start(2)
    run.train(3)
    answer = run.routes.on_resize(2, now=True)
    assert (answer["workers_before"], answer["workers_after"], answer["notes"]) == (2, 2, [])
    run.resize(4)
    assert run.routes.on_resize(3)["workers_before"] == 2
    assert run.sizes == [2]


def test_a_request_for_the_same_size_does_not_hurry_a_join(start):
    run = start(2)
    train_past_checkpoint(run, unsaved=9, seconds=10.0, handles_sigterm=True)
    run.routes.on_resize(2, now=True)
    run.routes.on_join(1, "a", versions())
    run.settle()
    assert run.sizes == [2] and run.modes.attempt.awaited_size == 3


@pytest.mark.parametrize("steps", [0, 3])
def test_an_urgent_resize_needs_no_checkpoint_if_it_loses_no_step(start, steps):
    run = start(2)
    run.train(steps, handles_sigterm=True)
    run.on_sigterm = lambda: run.save(steps)
    run.resize(1, now=True)
    assert run.sizes == [2, 1]


def test_a_schedule_fixes_no_size_before_its_first_checkpoint(start):
    run = start(1, **HELD)
    run.join("a", 1)
    run.train(3, schedule_counts_workers=True)
    with pytest.raises(UsageError, match="once per worker"):
        run.resize(1)
    run.lose("a")
    assert run.sizes[:3] == [1, 2, 1] and not run.modes.attempt.is_trial


def test_the_ranks_train_on_until_a_joining_machine_is_ready(start):
    run = start(2)
    train_past_checkpoint(run)
    run.routes.on_join(1, "a", versions())
    run.restarts.update(run.now)
    assert run.modes.attempt.is_open
    run.settle()
    assert run.sizes == [2, 3]


@pytest.mark.parametrize("sizes", [(4, 5), (5, 1), (1, 4)])
def test_a_return_undoes_all_resizes_since_the_last_step(start, sizes):
    run = start(3)
    train_past_checkpoint(run)
    for size in sizes:
        run.resize(size)
    run.end(1)
    assert run.sizes == [3, *sizes, 3] and run.hosts == [""] * 3
    run.resize(2)
    run.end(1)
    assert run.sizes[-2:] == [2, 3] and run.hosts == [""] * 3


def test_a_return_also_undoes_a_resize_that_still_waits(start):
    run = start(2)
    train_past_checkpoint(run)
    run.resize(3)
    run.routes.on_resize(5)
    run.end(1)
    assert run.sizes == [2, 3, 2] and run.hosts == [""] * 2


def test_a_request_that_is_taken_back_leaves_nothing_for_a_return_to_undo(start):
    run = start(2)
    train_past_checkpoint(run, unsaved=9, seconds=10.0)
    run.resize(5)
    run.resize(2)
    run.routes.on_resize(6)
    run.resize(2)
    assert run.hosts == [""] * 2 and run.registry.size.target_local == 2
    run.resize(3, now=True)
    run.end(1)
    assert run.sizes == [2, 3, 2] and run.hosts == [""] * 2


@pytest.mark.parametrize(("size", "kept"), [(4, "ab"), (3, "a")])
def test_unstarted_workers_are_dismissed_first_and_then_the_newest(start, size, kept):
    run = start(2)
    train_past_checkpoint(run, unsaved=9, seconds=10.0)
    run.resize(3)
    run.join("a", 1)
    run.join("b", 1)
    run.resize(size)
    train_past_checkpoint(run, 30)
    assert run.sizes == [2, size] and run.hosts == ["", "", *kept]


@pytest.mark.parametrize(
    ("trained", "options", "sizes"),
    [(2, HELD, [4, 2]), (3, HELD, [4]), (2, {"minimum": 2}, [4, 2]), (2, {"minimum": 3}, [4])],
)
def test_a_run_returns_only_to_a_size_that_it_may_have(start, tmp_path, trained, options, sizes):
    store_size(tmp_path, trained)
    (tmp_path / "step_5").touch()
    run = start(4, resume=True, **options)
    run.end(0)
    assert run.sizes == sizes and (run.stop is None) == (len(sizes) == 2)


def test_without_a_pattern_one_step_proves_a_size(start):
    run = start(2, resume_arguments="", resume_pattern=None)
    run.train(1)
    run.resize(1)
    run.train(1)
    run.end(1)
    run.end(1)
    assert run.sizes == [2, 1, 1, 1]


def test_a_return_is_no_trial_of_the_old_size(start):
    run = start(2)
    train_past_checkpoint(run)
    run.resize(3)
    for _ in range(2):
        run.train(1)
        run.end(1)
    assert run.sizes == [2, 3, 3, 2] and not run.modes.attempt.is_trial
    assert run.hosts == [""] * 2
    run.resize(1)
    run.end(1)
    assert run.sizes[-2:] == [1, 2]


def test_a_new_size_that_has_stepped_may_finish_the_run(start):
    run = start(2)
    train_past_checkpoint(run)
    run.resize(1)
    run.train(1)
    run.end(0)
    assert run.registry.state.finished and run.sizes == [2, 1]
    assert [event["workers"] for event in run.list_events("trained_size")] == [2, 1]
    assert [event["reason"] for event in run.list_events("attempt_end")] == ["resize", "finish"]


def test_a_run_that_cannot_return_names_the_checkpoint_without_a_step(start):
    run = start(1)
    run.join("a", 1)
    train_past_checkpoint(run)
    run.lose("a")
    run.save(99)
    run.end(0)
    assert re.search(r"On 1 worker, .*step_99, .* resume on 2 workers", run.stop[1])


def test_kills_during_training_say_nothing_about_a_new_size(start):
    run = start(2)
    train_past_checkpoint(run)
    run.resize(1)
    for _ in range(3):
        run.train(1)
        run.end(-9)
    assert run.sizes == [2, 1, 1, 1, 1]


def test_a_failure_after_a_save_without_a_step_still_returns(start):
    run = start(1)
    train_past_checkpoint(run)
    run.resize(2)
    run.save(10)
    run.end(1)
    assert run.sizes == [1, 2, 1]


def test_a_run_that_cannot_restart_plans_no_other_size(start):
    run = start(1, resume_arguments=None, resume_pattern=None)
    run.registry.size.grow(1)
    run.settle()
    assert run.sizes == [1] and run.stop is None


def test_a_return_counts_a_machine_that_has_just_joined(start):
    run = start(1)
    run.join("a", 2)
    train_past_checkpoint(run)
    run.resize(2)
    run.lose("a")
    run.join("b", 1)
    first, last = run.modes.list_ranks()
    run.deaf = {last.name}
    run.exit(**{first.name: 1})
    run.routes.on_join(1, "c", versions())
    run.exit(**{last.name: 1})
    assert "returns to 3 workers" in run.out


def test_a_run_can_return_after_it_has_dismissed_idle_workers(start):
    run = start(6, **HELD)
    train_past_checkpoint(run)
    run.resize(4)
    assert run.hosts == [""] * 4
    run.resize(2)
    run.end(1)
    assert run.sizes == [4, 2, 4]
