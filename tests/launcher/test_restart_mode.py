"""Restart mode's protocol, with a script that needs no torch. ``--resume-args`` declares the mode."""

import json
import os
import signal

import pytest

from shoal.distributed.control.client import RequestRejected
from shoal.errors import UsageError
from shoal.launcher.outputs.status import format_status, read_status
from shoal.launcher.resume_arguments import check_declaration, list_checkpoints
from shoal.launcher.rundir import find_control
from tests.launcher.supervised import stop, until

SCRIPT = """
import json, os, signal, sys, time
from pathlib import Path

here = Path(__file__).parent
attempt, rank = (int(os.environ[name]) for name in ("TORCHELASTIC_RESTART_COUNT", "RANK"))
start = {"arguments": sys.argv[1:], "pid": os.getpid(), **os.environ}
BEFORE
(here / f"draft-{os.getpid()}").write_text(json.dumps(start))
(here / f"draft-{os.getpid()}").rename(here / f"start-{start['SHOAL_WORKER']}.json")
AFTER
while not (here / "finish").exists():
    time.sleep(0.02)
"""
RESUME = ("--resume-args", "--load {checkpoint} --at={step}")
REPORTS_STEPS = """
from shoal.distributed.control.client import ControlClient
client = ControlClient(start['SHOAL_CONTROL'], open(start['SHOAL_TOKEN_FILE']).read())
client.call('script_progress', {'name': start['SHOAL_WORKER'], 'steps': 5, 'writes': 0})
"""


def make_script(before="", after=""):
    return SCRIPT.replace("BEFORE", before).replace("AFTER", after)


def await_ranks(launched, attempt, size):
    """Return the environments of one attempt's ranks, in order."""

    def read():
        starts = [json.loads(p.read_text()) for p in launched.directory.glob("start-*.json")]
        starts = [s for s in starts if s["TORCHELASTIC_RESTART_COUNT"] == str(attempt)]
        return len(starts) == size and sorted(starts, key=lambda start: int(start["RANK"]))

    return until(read, f"attempt {attempt} on {size} ranks in {launched.directory}")


def list_values(ranks, *names):
    return [tuple(int(rank[name]) for name in names) for rank in ranks]


def join(run, first, tmp_path, workers, **keywords):
    address, token = find_control(str(first.run_dir))
    script = (tmp_path / "train.py").read_text()
    options = ("--join", address, "--workers", str(workers))
    environment = {"SHOAL_TOKEN": token}
    return run(script, *options, run_dir=tmp_path / "other", environment=environment, **keywords)


@pytest.mark.parametrize(
    ("arguments", "pattern", "message"),
    [
        (None, "*.pt", "needs --resume-args"),
        ("--load {checkpoint}", None, "needs --resume-from"),
        ("--name 'a", None, "cannot be split"),
    ],
)
def test_an_incomplete_declaration_is_refused(arguments, pattern, message):
    with pytest.raises(UsageError, match=message):
        check_declaration(arguments, pattern)


def test_checkpoints_are_ordered_by_number_and_belong_to_the_run(tmp_path):
    for name in ("step_100.pt", "step_20.pt", "step_3.pt"):
        (tmp_path / name).touch()
    found = list_checkpoints("${SHOAL_RUN_DIR}/step_*.pt", tmp_path, since=0.0)
    assert [checkpoint.numbers[-1] for checkpoint in found] == [100, 20, 3]
    assert list_checkpoints(f"{tmp_path}/*.pt", tmp_path, since=found[0].modified_at + 60) == []


@pytest.mark.processes
@pytest.mark.release_check
def test_a_kill_and_resizes_restart_all_ranks_from_the_newest_checkpoint(run, tmp_path):
    options = ("--workers", "1:3", *RESUME, "--resume-from", f"{tmp_path}/step_*")
    launched = run(make_script(), *options)
    ranks = await_ranks(launched, 0, 3)
    assert list_values(ranks, "RANK", "LOCAL_RANK", "WORLD_SIZE") == [(r, r, 3) for r in range(3)]
    assert len({(rank["MASTER_ADDR"], rank["MASTER_PORT"]) for rank in ranks}) == 1

    stop(ranks[1]["pid"])
    ranks = await_ranks(launched, 1, 3)
    assert [rank["arguments"] for rank in ranks] == [[]] * 3
    assert "Restarting all ranks at step 0, because no checkpoint" in launched.out

    for step in (9, 10):
        (tmp_path / f"step_{step}").touch()
    launched.control("resize", workers=2)
    ranks = await_ranks(launched, 2, 2)
    assert ranks[1]["arguments"] == ["--load", f"{tmp_path}/step_10", "--at=10"]
    assert list_values(ranks, "LOCAL_RANK", "LOCAL_WORLD_SIZE") == [(0, 2), (1, 2)]
    assert "restart mode · restarts 2" in format_status(read_status(launched.run_dir))

    launched.control("resize", workers=3)
    await_ranks(launched, 3, 3)
    launched.finish()
    assert launched.wait() == 0, launched.out
    attempts = json.loads((launched.run_dir / "summary.json").read_text())["attempts"]
    assert [(each["workers"], each["reason"]) for each in attempts] == [
        (3, "failure"),
        (3, "resize"),
        (2, "resize"),
        (3, "finish"),
    ]


@pytest.mark.processes
def test_a_stop_lets_the_script_save_and_a_resume_continues_from_there(run, tmp_path):
    saves = "signal.signal(signal.SIGTERM, lambda *_: ((here / 'step_7').touch(), sys.exit()))"
    options = ("--workers", "2", *RESUME, "--resume-from", f"{tmp_path}/step_*")
    first = run(make_script(before=saves), *options)
    run_id = await_ranks(first, 0, 2)[0]["TORCHELASTIC_RUN_ID"]
    first.process.send_signal(signal.SIGTERM)
    assert first.wait() == 75
    first.finish()
    second = run(make_script(), "--resume", *options)
    assert second.wait() == 0
    resumed = json.loads((tmp_path / "start-w2.json").read_text())
    assert resumed["arguments"] == ["--load", f"{tmp_path}/step_7", "--at=7"]
    assert resumed["TORCHELASTIC_RUN_ID"] == run_id


@pytest.mark.processes
@pytest.mark.release_check
def test_an_error_ends_the_run_after_max_restarts_and_is_shown(run):
    script = make_script(after="if rank == 1: raise ValueError('bad sample')")
    launched = run(script, "--workers", "2", "--max-restarts", "2", "--resume-args", "")
    assert launched.wait() == 1
    assert len(launched.events("attempt_end")) == 3
    assert "ValueError: bad sample" in launched.out
    assert launched.out.count("at step 0, unless the script resumes by itself") == 2
    assert "--max-restarts 2" in launched.err


@pytest.mark.processes
@pytest.mark.release_check
def test_a_script_that_never_starts_is_given_up_early(run):
    launched = run("raise ImportError", "--resume-args=")
    assert launched.wait() == 1
    assert "failed 3 times before its first step" in launched.err


@pytest.mark.processes
def test_an_incomplete_checkpoint_gives_way_to_the_one_before(run, tmp_path):
    after = (
        "if attempt == 0: (here / 'step_1').touch(); (here / 'step_2').touch(); sys.exit(1)\n"
        "if '--at=2' in sys.argv: raise EOFError"
    )
    launched = run(make_script(after=after), *RESUME, "--resume-from", f"{tmp_path}/step_*")
    assert await_ranks(launched, 2, 1)[0]["arguments"][-1] == "--at=1"
    assert "step_2, which may be incomplete" in launched.out


@pytest.mark.processes
@pytest.mark.release_check
def test_a_failure_after_another_rank_has_finished_is_not_restarted(run):
    after = "if rank == 1: sys.exit()\nwhile not (here / 'fail').exists(): time.sleep(0.02)\n1 / 0"
    launched = run(make_script(after=after), "--workers", "2", "--resume-args", "")
    launched.until_events("worker_exited", 1)
    (launched.directory / "fail").touch()
    assert launched.wait() == 1
    assert "ZeroDivisionError" in launched.out and not launched.events("restart")


@pytest.mark.processes
@pytest.mark.release_check
def test_a_run_is_not_finished_if_its_last_rank_has_to_leave(run):
    launched = run(make_script(after="if rank: sys.exit()"), "--workers", "2", "--resume-args=")
    launched.until_events("worker_exited", 1)
    launched.control("leave", name="w0")
    assert launched.wait() == 75


@pytest.mark.processes
@pytest.mark.release_check
def test_saving_the_same_state_again_is_no_progress(run, tmp_path):
    script = make_script(after="(here / 'last').write_text('same'); raise ValueError")
    options = ("--resume-args=-r", "--resume-from", f"{tmp_path}/last", "--max-restarts", "1")
    launched = run(script, *options)
    assert launched.wait() == 1
    assert len(launched.events("restart")) == 2


@pytest.mark.processes
@pytest.mark.release_check
def test_a_suspended_rank_is_killed(run):
    launched = run(make_script(), "--workers", "2", "--hang-seconds", "2", "--resume-args", "")
    os.kill(await_ranks(launched, 0, 2)[1]["pid"], signal.SIGSTOP)
    await_ranks(launched, 1, 2)
    assert [event["worker"] for event in launched.events("hang")] == ["w1"]


@pytest.mark.processes
@pytest.mark.release_check
def test_an_import_that_parses_the_arguments_sees_those_of_the_restart(run, tmp_path):
    (tmp_path / "settings.py").write_text("import sys\nARGUMENTS = sys.argv[1:]\n")
    script = "import settings\n" + make_script(before="start['parsed'] = settings.ARGUMENTS")
    launched = run(script, "--resume-args", "--again ${local_rank}")
    stop(await_ranks(launched, 0, 1)[0]["pid"])
    assert await_ranks(launched, 1, 1)[0]["parsed"] == ["--again", "0"]


@pytest.mark.processes
@pytest.mark.release_check
def test_another_machine_joins_fails_and_is_lost(run, tmp_path):
    first = run(make_script(), "--workers", "2", "--lease-seconds", "1", "--resume-args", "")
    await_ranks(first, 0, 2)
    second = join(run, first, tmp_path, 2)
    names = ("RANK", "LOCAL_RANK", "GROUP_RANK", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE")
    expected = [(rank, rank % 2, rank // 2, 2, 2) for rank in range(4)]
    ranks = await_ranks(first, 1, 4)
    assert list_values(ranks, *names) == expected
    stop(ranks[3]["pid"])
    assert list_values(await_ranks(first, 2, 4), *names) == expected
    second.process.kill()
    assert list_values(await_ranks(first, 3, 2), "WORLD_SIZE") == [(2,), (2,)]
    first.finish()
    assert first.wait() == 0


@pytest.mark.processes
@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGTERM])
@pytest.mark.ci_cases("15")
def test_another_machine_takes_over(run, tmp_path, signum):
    options = ("--auto-resume", "--lease-seconds", "1", "--sigterm-is-notice", "--resume-args=-r")
    first = run(make_script(), *options)
    await_ranks(first, 0, 1)
    second = run(make_script(), *options)
    await_ranks(first, 1, 2)
    first.process.send_signal(signum)
    second.until_events("takeover", 1)
    second.finish()
    assert second.wait() == 0
    last = json.loads((tmp_path / f"start-{[*second.pids()][-1]}.json").read_text())
    assert (last["arguments"], last["WORLD_SIZE"]) == (["-r"], "1")


@pytest.mark.processes
def test_without_a_declaration_nothing_is_restarted(run):
    reports = (
        "from shoal.distributed.control.client import ControlClient\n"
        "client = ControlClient(start['SHOAL_CONTROL'], open(start['SHOAL_TOKEN_FILE']).read())\n"
        "client.call('process_group', {'name': start['SHOAL_WORKER']})\n"
        "client.call('script_progress', {'name': start['SHOAL_WORKER'], 'steps': 5, 'writes': 0})"
    )
    launched = run(make_script(before=reports), "--workers", "2")
    ranks = await_ranks(launched, 0, 2)
    until(lambda: "step 5" in launched.out, "the progress")
    with pytest.raises(RequestRejected, match="--resume-args"):
        launched.control("resize", workers=1)
    stop(ranks[0]["pid"])
    assert launched.wait() == 1
    assert "it may start at step 0" in launched.err and len(launched.pids()) == 2


def test_checkpoints_with_different_names_are_ordered_by_time(tmp_path):
    names = ["best_0.91.pt", "epoch_9.pt", "epoch_10.pt", "last.pt"]
    for seconds, name in enumerate(names):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (seconds, seconds))
    found = list_checkpoints(f"{tmp_path}/*.pt", tmp_path, since=0.0)
    assert [os.path.basename(checkpoint.path) for checkpoint in found] == names[::-1]


@pytest.mark.processes
def test_a_script_without_a_process_group_is_not_killed_for_a_slow_start(run, tmp_path):
    launched = run(make_script(), "--workers", "1", "--hang-seconds", "2")
    until(lambda: "cannot tell whether it hangs" in str(launched.events("note")), "the note")
    assert not launched.events("hang")
    (tmp_path / "finish").touch()
    assert launched.wait() == 0


@pytest.mark.processes
def test_placeholders_reach_a_joined_machine_and_survive_a_takeover_and_a_resume(run, tmp_path):
    (tmp_path / "settings.py").write_text("import sys\nARGUMENTS = sys.argv[1:]\n")
    script = "import settings\n" + make_script(before="start['parsed'] = settings.ARGUMENTS")
    options = ("--auto-resume", "--lease-seconds", "5", "--resume-args=-n{workers}")
    own = {"arguments": ["--accumulate={accumulation}", "{other}"]}
    first = run(script, "--global-batch", "12", "--local-batch", "2", *options, **own)
    assert await_ranks(first, 0, 1)[0]["parsed"] == ["--accumulate=6", "{other}"]

    second = run(script, "--workers", "3", *options, **own)
    ranks = await_ranks(first, 1, 3)
    assert [rank["parsed"] for rank in ranks] == [["--accumulate=2", "{other}", "-n3"]] * 3
    until(lambda: "stay idle" in str(first.events("note")), "the note on the fourth worker")

    for path in tmp_path.glob("start-*.json"):
        path.unlink()
    first.process.kill()
    assert await_ranks(second, 0, 3)[0]["parsed"] == ["--accumulate=2", "{other}", "-n3"]
    second.process.send_signal(signal.SIGTERM)
    assert second.wait() == 75

    for path in tmp_path.glob("start-*.json"):
        path.unlink()
    third = run(script, "--workers", "2", "--global-batch", "12", *options, **own)
    assert await_ranks(third, 0, 2)[0]["parsed"] == ["--accumulate=3", "{other}", "-n2"]


@pytest.mark.processes
@pytest.mark.release_check
def test_braces_are_the_scripts_own_without_a_local_batch(run):
    arguments = ["--name=run-{workers}", "{accumulation}"]
    launched = run(make_script(), "--resume-args={workers}", arguments=arguments)
    stop(await_ranks(launched, 0, 1)[0]["pid"])
    assert await_ranks(launched, 1, 1)[0]["arguments"] == [*arguments, "{workers}"]
    assert "gets {accumulation} as it is" in launched.err


@pytest.mark.processes
def test_a_resize_waits_and_returns_with_another_machine_if_the_new_size_ends_at_once(
    run, tmp_path
):
    script = make_script(after=f"if start['WORLD_SIZE'] == '2': sys.exit()\n{REPORTS_STEPS}")
    first = run(script, *RESUME, "--resume-from", f"{tmp_path}/step_*")
    first.until_events("trained_size", 1)
    second = join(run, first, tmp_path, 2)
    until(lambda: "A resize waits" in format_status(read_status(first.run_dir)), "the wait")
    (tmp_path / "step_5").touch()
    first.control("resize", workers=3, now=True)
    first.until_events("trained_size", 2)

    first.control("resize", workers=2, now=True)
    assert await_ranks(first, 3, 3)[2]["arguments"][-1] == "--at=5"
    assert "On 2 workers, the script ended without taking a step" in first.out
    first.finish()
    assert (first.wait(), second.wait()) == (0, 0)
