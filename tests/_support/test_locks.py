"""File locks on a mount that has none."""

import errno
import fcntl

import pytest

from shoal._support.locks import holding_lock
from shoal.study.scripts.originals import undoing_writes


@pytest.fixture
def without_locks(monkeypatch):
    def refuse(file, operation):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", refuse)


def test_only_an_optional_lock_is_left_out(tmp_path, without_locks):
    entered = []
    with holding_lock(tmp_path / "lock", required=False):
        entered.append("optional")
    with pytest.raises(OSError, match="No locks"), holding_lock(tmp_path / "lock"):
        entered.append("required")
    assert entered == ["optional"]


def test_no_trial_starts_whose_writes_could_not_be_undone(tmp_path, monkeypatch, without_locks):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(OSError, match="No locks"), undoing_writes(tmp_path):
        pytest.fail("A trial would overwrite the user's files.")
