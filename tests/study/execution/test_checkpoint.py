"""Atomic search checkpoints."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from shoal.study.execution.runner_pool import is_full_disk
from shoal.study.execution.search_run import (
    SearchCheckpoint,
    delete_checkpoints,
    load_checkpoint,
    save_checkpoint,
)
from tests.study.runner_processes import no_file_beyond


def paused(segment: int, value: float) -> SearchCheckpoint:
    return SearchCheckpoint(
        segment=segment,
        facts={"steps": [1, 2], "value": value},
        tensors={"3/p/w": torch.full((2, 3), value)},
    )


def test_checkpoint_round_trip(tmp_path: Path) -> None:
    assert load_checkpoint(tmp_path) is None
    save_checkpoint(tmp_path / "s", paused(0, 1.5))
    back = load_checkpoint(tmp_path / "s")
    assert back is not None
    assert back.segment == 0 and back.facts == {"steps": [1, 2], "value": 1.5}
    assert list(back.tensors) == ["3/p/w"]
    assert torch.equal(back.tensors["3/p/w"], torch.full((2, 3), 1.5))


def test_without_tensors(tmp_path: Path) -> None:
    save_checkpoint(tmp_path, SearchCheckpoint(segment=2, facts={}, tensors={}))
    back = load_checkpoint(tmp_path)
    assert back is not None and not back.tensors and back.segment == 2


def test_a_file_cut_at_any_byte_counts_as_absent(tmp_path: Path) -> None:
    whole = save_checkpoint(tmp_path, paused(0, 1.0)).read_bytes()
    for cut in range(len(whole)):
        (tmp_path / "1.safetensors").write_bytes(whole[:cut])
        back = load_checkpoint(tmp_path)
        assert back is not None and back.segment == 0


def test_a_new_segment_replaces_the_old_one(tmp_path: Path) -> None:
    save_checkpoint(tmp_path, paused(0, 1.0))
    save_checkpoint(tmp_path, paused(1, 2.0))
    assert [path.name for path in tmp_path.iterdir()] == ["1.safetensors"]
    # A late write by a replaced owner is ignored.
    save_checkpoint(tmp_path, paused(0, 1.0))
    back = load_checkpoint(tmp_path)
    assert back is not None and back.facts["value"] == 2.0
    delete_checkpoints(tmp_path)
    assert load_checkpoint(tmp_path) is None


def test_a_full_disk_leaves_the_old_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save_checkpoint(tmp_path, paused(0, 1.0))

    def full(*_: object, **__: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("shoal.study.execution.search_run.save_file", full)
    with pytest.raises(OSError, match="No space"):
        save_checkpoint(tmp_path, paused(1, 2.0))
    back = load_checkpoint(tmp_path)
    assert back is not None and back.segment == 0
    assert [path.name for path in tmp_path.iterdir()] == ["0.safetensors"]


def test_checkpoint_over_the_file_size_limit_counts_as_a_full_disk(tmp_path):
    checkpoint = SearchCheckpoint(segment=0, facts={}, tensors={"w": torch.zeros(1_000_000)})
    with pytest.raises(OSError) as caught, no_file_beyond(1_000_000):
        save_checkpoint(tmp_path, checkpoint)
    assert is_full_disk(caught.value)
