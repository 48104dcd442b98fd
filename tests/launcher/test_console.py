"""What a user sees of the script's output and of its failures."""

import contextlib
import io
import os
import select
import subprocess
import sys
import termios

import pytest

from shoal.launcher.outputs import console
from shoal.launcher.outputs.console import RunConsole
from tests.launcher.supervised import PRELUDE, WORKER, until

LABELS = {"w0": "rank 0", "w1": "rank 1"}
TRACEBACK = 'Traceback (most recent call last):\n  File "a.py", line 1, in f\nKeyError: 1\n'


class Screen(io.StringIO):
    def __init__(self, directory, *, is_terminal=False, **options):
        super().__init__()
        self.isatty = lambda: is_terminal
        self.logs = directory / "logs"
        self.logs.mkdir()
        self.console = RunConsole(self, directory, **options)

    def emit(self, labels=LABELS, **outputs):
        for name, text in outputs.items():
            with (self.logs / f"{name}.log").open("ab") as log:
                log.write(text if isinstance(text, bytes) else text.encode())
        self.console.follow(labels)


def test_first_workers_output_is_copied_unchanged_and_at_once(tmp_path):
    screen = Screen(tmp_path)
    parts = [b"epoch 0\n", TRACEBACK.encode(), b"\r\x1b[32m 1%|\xe2", b"\x96\x88", b"\r 2%\nend\n"]
    for count, part in enumerate(parts, start=1):
        screen.emit(w0=part, w1="hidden\n")
        assert screen.getvalue() == b"".join(parts[:count]).decode(errors="ignore")


def test_other_workers_are_shown_by_line_after_their_rank(tmp_path):
    screen = Screen(tmp_path, shows_all=True)
    screen.emit(w0="first\n", w1="sec")
    screen.emit(w1="ond\r")
    screen.emit(w1="\n\r 1%\r\x1b[32m100%\nlast")
    screen.console.finish("w1", is_ending=True)
    assert screen.getvalue() == "first\n[rank 1] second\n[rank 1] 100%\n[rank 1] last\n"


@pytest.mark.parametrize(("is_ending", "replayed"), [(False, "recent\n"), (True, "")])
def test_successor_starts_with_its_recent_output(tmp_path, monkeypatch, is_ending, replayed):
    monkeypatch.setattr(console, "REPLAY_SECONDS", -1)
    screen = Screen(tmp_path)
    screen.emit(w1="old\n")
    screen.emit(w0="both\nbar", w1="both\nrecent\n")
    screen.console.finish("w0", is_ending=is_ending)
    monkeypatch.setattr(console, "REPLAY_SECONDS", 1000)
    screen.emit({"w1": "rank 0"}, w1="new\n")
    label = "shoal: Now showing the output of w1. Its first lines may cover earlier steps.\n"
    assert screen.getvalue() == f"both\nbar\n{label}{replayed}new\n"


def test_any_workers_traceback_is_shown_once(tmp_path):
    screen = Screen(tmp_path)
    screen.emit(w1=f"hidden\n{TRACEBACK}", w2=TRACEBACK)
    for name in ("w1", "w2"):
        screen.console.print_traceback(name)
    assert screen.getvalue() == f"shoal: The last output of w1 was:\n{TRACEBACK}"


def test_any_workers_warning_is_shown_once(tmp_path, monkeypatch):
    monkeypatch.setattr(console, "REPLAY_SECONDS", -1)
    screen = Screen(tmp_path)
    screen.emit()
    screen.emit(w0="shoal warning: all\n", w1="shoal warning: all\nhidden\nshoal warning: one\n")
    assert screen.getvalue() == "shoal warning: all\nshoal warning: one\n"


def test_a_replacement_does_not_repeat_a_warning_from_long_ago(tmp_path):
    screen = Screen(tmp_path)
    screen.emit(w0="shoal warning: At step 3.\nshoal error: Lost step 3.\n" + "line\n" * 20_000)
    screen.console.finish("w0", is_ending=False)
    screen.emit({"w2": "rank 0"}, w2="a\nshoal warning: At step 90.\nshoal error: Lost step 90.\n")
    screen.console.finish("w2", is_ending=True)
    assert screen.getvalue().endswith("\na\nshoal error: Lost step 90.\n")


def test_status_gives_way_to_the_script(tmp_path, monkeypatch):
    monkeypatch.setattr(console, "TERMINAL_STATUS_SECONDS", 0)
    screen = Screen(tmp_path, is_terminal=True)
    screen.emit(w0="line\n")
    screen.console.show_status("step 1")
    screen.emit(w0="\r 1%")
    screen.console.show_status("step 2")
    assert screen.getvalue().endswith("line\n\r\x1b[K\x1b[2mstep 1\x1b[0m\r\x1b[K\r 1%")


def test_message_is_not_erased_by_a_display_of_two_lines(tmp_path):
    screen = Screen(tmp_path, is_terminal=True)
    screen.emit(w0="a\nb\r\x1b[2K\x1b[1A\x1b[2Ka\nb")
    screen.console.print("w1 of \x1b]0;title\x07 failed.")
    assert screen.getvalue().endswith("b\n\x1b[Jshoal: w1 of \\u001b]0;title\\u0007 failed.\n\n")
    screen.console.print("Second.")
    assert screen.getvalue().endswith("failed.\n\n\x1b[1Ashoal: Second.\n\n")


@contextlib.contextmanager
def run_in_terminal(directory, script, *options):
    """Yield the launcher, a function that waits for a text on the screen, and the keyboard."""
    (directory / "train.py").write_text(script)
    master, slave = os.openpty()
    termios.tcsetwinsize(slave, (24, 93))
    main = PRELUDE + "from shoal.cli import main; sys.exit(main())"
    command = [sys.executable, "-c", main, "run", "--no-report", *options, "train.py"]
    launcher = subprocess.Popen(command, cwd=directory, stdin=slave, stdout=slave, stderr=slave)
    seen = bytearray()

    def wait_for(text):
        def is_shown():
            while select.select([master], [], [], 0)[0]:
                seen.extend(os.read(master, 4096))
            return text.encode() in seen

        try:
            until(is_shown, text)
        finally:
            print(seen)
        return seen.decode()

    try:
        yield launcher, wait_for, master
    finally:
        launcher.kill()
        launcher.wait()
        os.close(master)
        os.close(slave)


@pytest.mark.processes
@pytest.mark.parametrize("name", ["w0", "w1"])
@pytest.mark.ci_cases("w1")
def test_script_has_a_terminal_and_a_debugger(tmp_path, name):
    script = WORKER + (
        "print('terminal', sys.stdout.isatty(), sys.stderr.isatty(), os.get_terminal_size().columns)\n"
        "def work(step):\n"
        "    report(step)\n"
        f"    if step == 2 and os.environ['SHOAL_WORKER'] == {name!r}:\n"
        "        breakpoint()\n"
        "    if (here / 'continued').exists() and os.environ['SHOAL_WORKER'] == 'w0':\n"
        "        print('primary again')\n"
        "train()\n"
    )
    with run_in_terminal(tmp_path, script, "--workers=2") as (launcher, wait_for, keyboard):
        assert "terminal True True 93" in wait_for("(Pdb) ")
        os.write(keyboard, b"p step * 21\n")
        wait_for("42\r\n")
        os.write(keyboard, b"c\n")
        (tmp_path / "continued").touch()
        wait_for("primary again")
        (tmp_path / "finish").touch()
        assert "logs: runs/train-1/logs" in wait_for("logs: ")
        assert launcher.wait(60) == 0


@pytest.mark.processes
@pytest.mark.parametrize("workers", ["1", "2:2"])
@pytest.mark.release_check
def test_repeated_out_of_memory_ends_the_run_with_advice(tmp_path, workers):
    script = WORKER + (
        "class OutOfMemoryError(RuntimeError): pass\n"
        "def work(step):\n"
        "    report(min(step, 3))\n"
        "    if step == 40 and os.environ['LOCAL_RANK'] == '0':\n"
        "        raise OutOfMemoryError(f'Tried to allocate {os.getpid()} bytes')\n"
        "train()\n"
    )
    with run_in_terminal(tmp_path, script, f"--workers={workers}") as (launcher, wait_for, _):
        screen = wait_for("micro_batch=N")
        assert launcher.wait(60) == 1
    assert screen.count("Traceback") == 2, "once for each of the two attempts"


@pytest.mark.slow
def test_error_does_not_end_an_interactive_interpreter():
    typed = "import shoal.errors as e\ne.install_excepthook()\nraise e.UsageError('bad')\nprint(6 * 7)\n"
    done = subprocess.run([sys.executable, "-i"], input=typed, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "42\n")
    assert "UsageError: bad" in done.stderr
