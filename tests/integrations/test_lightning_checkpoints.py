"""Lightning's checkpoints in a run's bucket, after a resume."""

from pathlib import Path

import pytest

from shoal._support.bucket import Bucket
from shoal.frameworks.stored_checkpoints import (
    list_later,
    warn_if_best_is_missing,
    withdraw_later,
)
from tests.launcher.bucket.conftest import memory_url  # noqa: F401
from tests.launcher.bucket.test_mirror import create_uploader
from tests.printed import list_warnings


@pytest.mark.parametrize(
    ("stored", "warnings"), [("best.ckpt", 0), ("later.ckpt", 0), ("last.ckpt", 1)]
)
def test_a_resume_reports_a_missing_best_checkpoint(
    memory_url,  # noqa: F811
    tmp_path,
    monkeypatch,
    caplog,
    stored,
    warnings,
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHOAL_RUN_DIR", str(tmp_path / "run"))
    monkeypatch.setenv("SHOAL_BUCKET_URL", memory_url)
    Bucket(memory_url).write(f"external-files/out/{stored}", b"1")
    warn_if_best_is_missing(Path("out/best.ckpt"), [Path("out/best.ckpt"), Path("out/last.ckpt")])
    assert len(list_warnings(caplog)) == warnings


def test_a_checkpoint_of_undone_steps_moves_aside_unless_training_writes_it_again(
    memory_url,  # noqa: F811
    tmp_path,
    monkeypatch,
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHOAL_RUN_DIR", str(tmp_path / "run"))
    monkeypatch.setenv("SHOAL_BUCKET_URL", memory_url)
    bucket = Bucket(memory_url)
    uploader = create_uploader(bucket, tmp_path / "run")
    times = {"earlier": 1, "last": 3, "repeated": 3, "undone": 3, "own/model": 3}
    for name, time in times.items():
        bucket.upload(f"external-files/out/{name}.ckpt", b"1", {"modified_ns": str(time)})
    later = list_later(Path("out"), ".ckpt", [Path("out/last.ckpt")], since_ns=2)
    withdraw_later(later, [Path("out/last.ckpt"), Path("out/repeated.ckpt")])
    assert uploader.flush(0) == ""
    kept = sorted(Path(key).stem for key in bucket.list("external-files"))
    assert kept == ["earlier", "last", "model", "repeated"]
    assert [Path(key).stem for key in bucket.list("other_versions")] == ["undone"]
