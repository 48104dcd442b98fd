"""Echoing workers' logs and extracting their errors."""

from shoal._support.fs import last_line
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.launcher.display import HELD_SECONDS, LogFollower
from shoal.launcher.processes import last_traceback


def test_last_traceback_includes_its_chain(tmp_path):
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


def test_output_is_echoed_without_tracebacks(tmp_path):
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
    follower.follow(second)  # only new output from here on
    with second.open("a") as file:
        file.write("new\n")
    follower.finish(first)
    follower.finish(second)
    assert lines == ["epoch 0", "epoch 1", "new"]


def test_fatal_error_is_not_echoed(tmp_path):
    """It is printed when the run ends. Until then it looks like a warning."""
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


def test_hold_time_covers_worker_shutdown():
    timing = ElasticTimeouts()
    assert timing.linger_seconds + 2 * timing.connect_seconds < HELD_SECONDS
