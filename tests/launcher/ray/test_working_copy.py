"""The copy of the working directory on shared storage keeps what is the script's, and nothing else."""

import shutil
import stat

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.release_check]


def test_only_unchanged_copies_are_removed(tmp_path):
    from shoal.launcher.ray.working_copy import working_copy

    shipped, target = tmp_path / "shipped", tmp_path / "target"
    (shipped / "data").mkdir(parents=True)
    for name in (".env", "log.txt", "data/rows.csv"):
        (shipped / name).write_text("shipped")

    with working_copy(shipped, target):
        assert stat.S_IMODE(target.stat().st_mode) == 0o700
        assert (target / ".env").read_text() == "shipped"
        (target / "log.txt").write_text("trained")
        (target / "model.pt").write_text("trained")
        shutil.rmtree(target / "data")
        (target / "data").symlink_to(shipped / "data")
    with working_copy(shipped, target):
        assert (target / "log.txt").read_text() == "trained"

    assert {path.name for path in target.iterdir()} == {"log.txt", "model.pt", "data"}
    assert (shipped / "data/rows.csv").read_text() == "shipped"
