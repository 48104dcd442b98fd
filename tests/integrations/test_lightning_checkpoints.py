"""Lightning's best checkpoint reaches every worker, although each has a disk of its own."""

import threading
from pathlib import Path

import pytest

from shoal._support.bucket import Bucket
from shoal.frameworks.stored_checkpoints import (
    list_later,
    warn_if_best_is_missing,
    withdraw_later,
)
from shoal.integrations.lightning.checkpoints import CheckpointCopies
from shoal.integrations.shared import file_transfer
from tests.launcher.bucket.conftest import memory_url  # noqa: F401
from tests.launcher.bucket.test_mirror import create_uploader
from tests.printed import list_warnings


class ThreadWorkers:
    """The gathers of :class:`Workers`, between threads."""

    def __init__(self, rank, barrier, values):
        self.rank, self.name = rank, f"w{rank}"
        self._barrier, self._values = barrier, values

    def gather(self, value):
        self._values[self.rank] = value
        self._barrier.wait()
        values = list(self._values)
        self._barrier.wait()
        return values


def collect(copies, paths):
    barrier, values = threading.Barrier(len(paths), timeout=30), [None] * len(paths)
    threads = [
        threading.Thread(target=own.collect, args=(path, ThreadWorkers(rank, barrier, values)))
        for rank, (own, path) in enumerate(zip(copies, paths, strict=True))
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return [path.read_bytes() for path in paths]


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


@pytest.fixture
def paths(tmp_path, monkeypatch):
    monkeypatch.setattr(file_transfer, "PIECE_BYTES", 2)
    monkeypatch.setenv("SHOAL_RUN_DIR", str(tmp_path))
    return [tmp_path / f"disk{number}" / "best.ckpt" for number in range(3)]


def test_the_last_writers_version_replaces_an_older_one_with_a_later_time(paths):
    copies = [CheckpointCopies() for _ in paths]
    for step, writer in ((1, 0), (2, 1)):
        for own, path in zip(copies, paths, strict=True):
            own.note_save(path, step)
        write(paths[writer], b"step %d" % step)
        copies[writer].note_write(paths[writer])
    paths[0].touch()
    assert collect(copies, paths) == [b"step 2"] * 3


def test_a_copy_outlasts_the_primarys_machine(paths):
    survivor, joiner = CheckpointCopies(), CheckpointCopies()
    survivor.note_save(paths[1], 1)
    survivor.replicate(paths[1], "w0", lambda copy: write(copy, b"the best"))
    assert collect([joiner, survivor], paths[:2]) == [b"the best"] * 2
    assert [path.name for path in paths[1].parent.iterdir()] == ["best.ckpt"]


def test_a_former_primary_removes_only_its_own_outdated_files(paths):
    own = CheckpointCopies()
    for path in paths:
        write(path, b"1")
    for path in paths[:2]:
        own.note_write(path)
    own.remove_stale([paths[0]])
    assert [path.exists() for path in paths] == [True, False, True]


def test_a_worker_beside_the_primary_writes_no_copy(paths, monkeypatch):
    monkeypatch.setenv("SHOAL_WORKER", "w0")
    CheckpointCopies().note_primary()
    other = CheckpointCopies()
    other.note_save(paths[1], 1)
    other.replicate(paths[1], "w0", lambda copy: write(copy, b"the best"))
    assert not paths[1].parent.exists()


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
