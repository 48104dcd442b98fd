"""Preemption notices from a file and from a command."""

import contextlib
import os

import pytest

from shoal.launcher.notices import PreemptionNotices
from tests.launcher.supervised import until


def test_each_notice_is_reported_once(tmp_path):
    path = tmp_path / "notice"
    notices = PreemptionNotices(path, None, print)
    assert notices.poll() is None
    path.write_text("w1 w2\n")
    assert notices.poll() == ["w1", "w2"]
    assert notices.poll() is None
    (tmp_path / "draft").touch()
    (tmp_path / "draft").rename(path)
    assert notices.poll() == []
    assert PreemptionNotices(None, None, print).poll() is None


def test_a_file_from_an_earlier_preemption_counts_only_when_it_is_touched_again(tmp_path):
    path = tmp_path / "notice"
    path.touch()
    os.utime(path, (0, 0))
    printed = []
    notices = PreemptionNotices(path, None, printed.append)
    assert notices.poll() is None
    assert "older than this launch" in printed[0]
    path.touch()
    assert notices.poll() == []


def test_a_command_gives_notice_by_succeeding(tmp_path, monkeypatch):
    monkeypatch.setattr("shoal.launcher.notices.COMMAND_INTERVAL_SECONDS", 0.01)
    asked = tmp_path / "asked"
    command = f"test -e {asked} || ! touch {asked}"  # fails the first time
    printed = []
    with contextlib.closing(PreemptionNotices(None, command, printed.append)) as notices:
        until(lambda: notices.poll() == [], "the notice")
        assert notices.poll() is None
    assert asked.exists() and not printed


@pytest.mark.parametrize("command", ["no-such-program", "no-such-program | grep -q TRUE"])
def test_a_command_that_cannot_run_is_reported(command):
    printed = []
    with contextlib.closing(PreemptionNotices(None, command, printed.append)) as notices:
        until(lambda: printed, "the warning")
        assert notices.poll() is None
    assert "no-such-program" in printed[0]


def test_a_pending_notice_is_found_at_once_and_still_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(PreemptionNotices, "_watch_command", lambda _: None)
    path = tmp_path / "notice"
    sources = [
        PreemptionNotices(None, f"test -e {path}", print),
        PreemptionNotices(path, None, print),
    ]
    assert not any(notices.check_now(60) for notices in sources)
    path.write_text("w1")
    assert not sources[1].check_now()
    path.write_text("\ufeff\r\n")
    for notices in sources:
        assert notices.check_now(60)
        assert [notices.poll(), notices.poll()] == [[], None]
        assert notices.check_now(60)


def test_a_command_that_times_out_is_not_quoted(monkeypatch):
    monkeypatch.setattr("shoal.launcher.notices.COMMAND_TIMEOUT_SECONDS", 0.01)
    printed = []
    with contextlib.closing(PreemptionNotices(None, "KEY=secret exec sleep 5", printed.append)):
        until(lambda: printed, "the warning")
    assert "took over 0.01 s" in printed[0] and "secret" not in printed[0]
