"""What a scheduler needs in restart mode: all machines at the start, its signal, and exit code 75."""

import signal

import pytest

from tests.launcher.supervised import until
from tests.launcher.test_restart_mode import REPORTS_STEPS, await_ranks, join, make_script

pytestmark = pytest.mark.processes

NOTES_SIGNAL = """
def note(number, _frame):
    (here / f"got-{rank}-{signal.Signals(number).name}").touch()
    os._exit(0)
for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP, signal.SIGALRM):
    signal.signal(number, note)
"""
CREATES_GROUP = REPORTS_STEPS + "client.call('process_group', {'name': start['SHOAL_WORKER']})\n"


@pytest.mark.parametrize(
    ("machine", "sent", "received"),
    [
        (0, "SIGUSR1", "SIGUSR1"),
        (1, "SIGUSR2", "SIGUSR2"),
        pytest.param(0, "SIGALRM", "SIGALRM", marks=pytest.mark.release_check),
        pytest.param(0, "SIGHUP", "SIGTERM", marks=pytest.mark.release_check),
    ],
)
@pytest.mark.ci_cases("1-SIGUSR2-SIGUSR2")
def test_a_late_machine_gets_a_rank_and_all_ranks_get_a_launchers_signal(
    run, tmp_path, machine, sent, received
):
    script = make_script(before=NOTES_SIGNAL + CREATES_GROUP)
    first = run(script, "--gather-machines=2", "--signals-to-handle=SIGALRM")
    first.until_events("worker_started", 1)
    launchers = [first, join(run, first, tmp_path, 1)]
    await_ranks(first, 0, 2)
    launchers[machine].process.send_signal(signal.Signals[sent])
    assert [launcher.wait() for launcher in launchers] == [75, 75]
    assert {path.name for path in tmp_path.glob("got-*")} == {f"got-{r}-{received}" for r in (0, 1)}
    assert len(first.events("attempt_end")) == 1
    assert not first.events("end")[0]["has_progressed"], "this script cannot resume"


def test_a_stop_that_has_to_kill_is_resumable_and_says_whether_it_has_saved(run, tmp_path):
    hangs = "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
    saves_once = "if not sys.argv[1:]: (here / 'step_5').touch()"
    options = ("--auto-resume", "--resume-args={step}", f"--resume-from={tmp_path}/step_*")
    options += ("--drain-seconds=0.1", "--gather-machines=2", "--gather-seconds=0.1")
    for worker in ("w0", "w1"):
        launched = run(make_script(before=hangs + saves_once + REPORTS_STEPS), *options)
        until((tmp_path / f"start-{worker}.json").exists, "the script's start")
        launched.process.terminate()
        assert launched.wait() == 75
        assert "Starting without 1 of 2 machines" in launched.out
    assert [end["has_progressed"] for end in launched.events("end")] == [True, False]


@pytest.mark.release_check
def test_a_script_that_keeps_being_killed_has_not_progressed(run):
    script = make_script(before=f"{REPORTS_STEPS}os.kill(os.getpid(), 9)\n")
    launched = run(script, "--max-restarts=1")
    assert launched.wait() == 75
    assert not launched.events("end")[0]["has_progressed"]
