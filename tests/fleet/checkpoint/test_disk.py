"""Full disks, partial checkpoints and the checkpoint interval setting."""

from __future__ import annotations

import errno
import os
import pickle
import subprocess
import sys
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed.checkpoint.metadata import _MEM_FORMAT_ENCODING

import shoal
from shoal._support import journal
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from tests.fleet.small_fleet import classifier, same_bits, train


@pytest.fixture
def full_disk(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that makes writes fail for files with the given suffixes."""

    def fill(*endings: str) -> None:
        write = os.write

        def refuse(descriptor: int, data: bytes) -> int:
            if os.readlink(f"/proc/self/fd/{descriptor}").endswith(endings):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return write(descriptor, data)

        monkeypatch.setattr(journal.os, "write", refuse)

    return fill


@pytest.mark.parametrize("file", ["w0.jsonl", "events.jsonl"])
@pytest.mark.fast_cases(1)
def test_a_full_disk_warns_once_and_training_continues(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, full_disk: Any, file: str
) -> None:
    full_disk(file)
    run = train(run_dir=tmp_path, evaluate=True)
    assert run.fleet.samples_seen == 200 and same_bits(run.model, train().model)
    lines = [line for line in caplog.text.splitlines() if "No space left" in line]
    assert len(lines) == 1
    assert file in lines[0]
    other = tmp_path / ("events.jsonl" if file == "w0.jsonl" else "metrics/w0.jsonl")
    assert len(journal.read(other)) > 2


def leftovers(run: Path, step: int) -> Path:
    """Create the partial checkpoint of a killed writer."""
    part = run / "checkpoints" / f".step-{step:012d}.999999.part"
    part.mkdir(parents=True)
    (part / "__0_0.distcp").write_bytes(b"half a checkpoint")
    return part


def test_half_written_parts_are_removed_at_the_next_save(tmp_path: Path) -> None:
    older, later = leftovers(tmp_path, 3), leftovers(tmp_path, 9)
    store = Checkpointer(tmp_path / "checkpoints", every_seconds=60)
    store.write(dict, 5, wait=True)
    assert not older.exists()
    assert later.exists(), "somebody may be writing it"
    store.write(dict, 10, wait=True)
    assert not later.exists() and store.newest_step() == 10


def test_half_written_parts_do_not_outlive_a_resumed_run(tmp_path: Path) -> None:
    train(run_dir=tmp_path, until=5)
    part = leftovers(tmp_path, 7)
    run = train(run_dir=tmp_path, resume=True)
    assert run.fleet.samples_seen == 200
    assert not part.exists()


@pytest.mark.parametrize("value", ["abc", "", "0", "-1", "nan"])
def test_an_invalid_interval_in_the_environment_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, value: str
) -> None:
    monkeypatch.setenv("SHOAL_CHECKPOINT_SECONDS", value)
    with pytest.raises(shoal.UsageError, match="SHOAL_CHECKPOINT_SECONDS must be a positive"):
        train(run_dir=tmp_path)
    assert list(tmp_path.iterdir()) == []
    assert train(model=classifier(), checkpoint_seconds=5, epochs=1).fleet.samples_seen == 100


@pytest.mark.slow
@pytest.mark.release_check
def test_an_invalid_interval_exits_with_one_line(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(
        "import torch, shoal\n"
        "model = torch.nn.Linear(1, 1)\n"
        "shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1))\n"
    )
    done = subprocess.run(
        [sys.executable, str(script)],
        capture_output=True,
        text=True,
        timeout=60,
        env={**os.environ, "SHOAL_CHECKPOINT_SECONDS": "abc"},
    )
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert line.startswith("shoal: SHOAL_CHECKPOINT_SECONDS") and "'abc'" in line


def test_a_write_that_fails_midway_is_reported_and_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*args: Any, **kwargs: Any) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr("shoal.fleet.checkpoint.dcp_files._write_file", fail)
    run = train(run_dir=tmp_path, checkpoint_seconds=1e-9, epochs=1)
    assert run.fleet.samples_seen == 100 and not list((tmp_path / "checkpoints").iterdir())
    events = [e for e in journal.read(tmp_path / "events.jsonl") if "checkpoint" in e["kind"]]
    assert {event["kind"] for event in events} == {"checkpoint_failed"}
    assert "No space left" in events[0]["error"]


class Attribute:
    """Pickles as a call of ``getattr``, like an enum's member in Python 3.11.2."""

    def __init__(self, *arguments):
        self.arguments = arguments

    def __reduce__(self):
        return getattr, self.arguments


@pytest.mark.parametrize(
    ("value", "name"),
    [
        (Fraction(1, 2), "fractions.Fraction"),
        (Attribute(Path(), "name"), "attribute name"),
        (Attribute(_MEM_FORMAT_ENCODING, "__name__"), "attribute __name__"),
    ],
)
def test_checkpoint_metadata_with_a_foreign_type_is_not_loaded(value, name, tmp_path, caplog):
    store = Checkpointer(tmp_path, every_seconds=60)
    store.write(lambda: {"step": 1}, 1, wait=True)
    store.write(lambda: {"step": 2}, 2, wait=True)
    newest = max(tmp_path.iterdir())
    (newest / ".metadata").write_bytes(pickle.dumps(value))
    (newest / "manifest.json").write_text('{"files": {}}')
    assert store.load_newest() == {"step": 1}
    assert f"unexpected {name}" in caplog.text


def test_checkpoint_metadata_may_name_an_enum_member(tmp_path, monkeypatch):
    def reduce(member, protocol):
        return getattr, (type(member), member.name)

    monkeypatch.setattr(_MEM_FORMAT_ENCODING, "__reduce_ex__", reduce)
    store = Checkpointer(tmp_path, every_seconds=60)
    store.write(lambda: {"weight": torch.arange(3)}, 1, wait=True)
    assert b"getattr" in (max(tmp_path.iterdir()) / ".metadata").read_bytes()
    assert store.load_newest()["weight"].tolist() == [0, 1, 2]
