"""Extracting errors from workers' logs."""

from shoal._support.fs import last_line
from shoal.launcher.worker.processes import last_traceback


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
