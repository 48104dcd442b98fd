"""The progress display on terminals and other streams."""

import io

from shoal._support.console import LiveDisplay


def test_status_lines_are_rate_limited_and_not_repeated():
    stream, now = io.StringIO(), [0]
    display = LiveDisplay(stream, line_seconds=5, clock=lambda: now[0])
    for now[0], status in [(0, "a"), (1, "b"), (6, "a"), (12, "c")]:
        display.update(status)
    display.update("d", force=True)
    assert stream.getvalue().split() == ["a", "c", "d"]


def test_terminal_shows_brackets_literally():
    stream = io.StringIO()
    stream.isatty = lambda: True
    with LiveDisplay(stream) as display:
        display.update("[/status]")
        display.print("[join] w1")
    assert "[/status]" in stream.getvalue() and "[join] w1" in stream.getvalue()
