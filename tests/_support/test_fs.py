"""Atomic writes and log tails."""

import json

import pytest

from shoal._support.fs import atomic_path, atomic_write, last_line, write_json


def test_failed_write_keeps_the_old_file_and_cleans_up(tmp_path):
    path = atomic_write(tmp_path / "new" / "file", "old")
    with pytest.raises(KeyboardInterrupt), atomic_path(path) as temporary:
        temporary.write_text("partial")
        raise KeyboardInterrupt
    assert [(p, p.read_text()) for p in path.parent.iterdir()] == [(path, "old")]


def test_permissions_survive_a_writer_that_replaces_the_file(tmp_path):
    (tmp_path / "plain").touch()
    with atomic_path(tmp_path / "model") as temporary:
        write_json(temporary, {"a": 1}, mode=0o600)
        assert temporary.stat().st_mode & 0o777 == 0o600
    assert (tmp_path / "model").stat().st_mode == (tmp_path / "plain").stat().st_mode
    assert json.loads((tmp_path / "model").read_text()) == {"a": 1}


def test_last_line_tolerates_blank_lines_bad_bytes_and_missing_files(tmp_path):
    assert last_line(tmp_path / "log") == ""
    assert last_line(atomic_write(tmp_path / "log", b"\xff" * 100_000 + b"\n end \n\n")) == "end"
