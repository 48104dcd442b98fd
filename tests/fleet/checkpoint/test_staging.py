"""Checkpoints of large states: staging buffers and the writer's CPU limit."""

from __future__ import annotations

import gc
import itertools
import os
import threading
import weakref
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file

import shoal
from shoal._support.limits import available_memory_bytes
from shoal._support.staged_pages import release_staged_pages
from shoal.fleet.checkpoint import checkpointer as checkpoint
from shoal.fleet.checkpoint import model_file
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from shoal.fleet.state import staging
from shoal.fleet.state.finite import is_finite
from shoal.fleet.state.staging import Staging, StagingBuffers, StagingFile, stage, unstage
from tests.fleet.small_fleet import classes, classifier, digest, same_bits, train


@pytest.fixture(autouse=True)
def everything_is_large(monkeypatch):
    monkeypatch.setattr(staging, "LARGE_TENSOR_BYTES", 1)
    monkeypatch.setattr(staging, "LARGE_STATE_BYTES", 1)
    monkeypatch.setattr(checkpoint, "LARGE_STATE_BYTES", 1)


@pytest.fixture
def endless_pauses(monkeypatch):
    monkeypatch.setattr(staging.time, "thread_time", itertools.count(1000, 1000).__next__)


@pytest.fixture(params=[False, True], ids=["in memory", "in a file"])
def staged_in_files(request, monkeypatch):
    """Set the available memory, and check at the end whether a file was used."""
    monkeypatch.setattr(staging, "free_disk_bytes", lambda _: 0)
    appended = []
    append = StagingFile.copy
    monkeypatch.setattr(staging, "available_memory_bytes", lambda: 0 if request.param else 2**30)
    monkeypatch.setattr(StagingFile, "copy", lambda *a: appended.append(1) or append(*a))
    yield
    assert bool(appended) == request.param


def join_threads():
    for thread in threading.enumerate():
        if thread.name in ("shoal-staging", "shoal-checkpoint"):
            thread.join()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64, torch.bool])
def test_copies_are_contiguous_and_independent(dtype, endless_pauses, staged_in_files, tmp_path):
    live = torch.arange(16).view(4, 4).to(dtype)
    tensors = [live, live.T, live[0], live[1], live[0].expand(4, 4), live[1, 1], live[:0]]
    expected = [t.clone() for t in tensors]
    buffers = Staging(tensors[1:], tmp_path)
    copies = [buffers.copy(t) for t in tensors]
    assert buffers.copy(live.detach()) is copies[0]
    live.zero_()
    release_staged_pages()
    assert not os.listdir(tmp_path)
    torch.testing.assert_close(copies, expected, rtol=0, atol=0)
    assert all(copy.is_contiguous() for copy in copies)


def test_a_failed_allocation_falls_back_to_a_plain_copy(monkeypatch):
    def refuse(*args, **kwargs):
        raise OSError("Cannot allocate memory")

    monkeypatch.setattr(staging.mmap, "mmap", refuse)
    live = torch.arange(4)
    assert torch.equal(StagingBuffers([live]).copy(live), live)


@pytest.mark.parametrize("reserved", [False, True])
def test_a_written_copy_is_freed_without_garbage_collection(tmp_path, reserved):
    live, copies = torch.ones(4), []

    def snapshot():
        copy = StagingBuffers([live] if reserved else []).copy(live)
        copies.append(weakref.ref(copy.untyped_storage()))
        return {"model": {"weight": copy}}

    store = Checkpointer(tmp_path, every_seconds=60)
    gc.disable()
    try:
        store.write(snapshot, 1, wait=True)
        assert store.newest_step() == 1 and copies[0]() is None
    finally:
        gc.enable()


@pytest.mark.slow
def test_a_periodic_checkpoint_holds_the_state_of_its_step(tmp_path, staged_in_files):
    model, states = classifier(norm=True), {}
    optimizer = torch.optim.AdamW(model.parameters())
    with shoal.init(model, optimizer, run_dir=tmp_path, checkpoint_seconds=1e-9) as fleet:
        for x, y in fleet.batches(classes(), local_batch=20):
            fleet.backward(torch.nn.functional.cross_entropy(model(x), y))
            fleet.step()
            state = [dict(model.state_dict()), optimizer.state_dict()["state"]]
            states[fleet.step_count] = digest(state)
            join_threads()
        join_threads()
        store = Checkpointer(tmp_path / "checkpoints", every_seconds=60)
        saved, step = store.load_newest(), store.newest_step()
    assert step >= 4 and digest([saved["model"], saved["optimizer"]["state"]]) == states[step]


def test_the_final_checkpoint_does_not_wait_for_pauses(tmp_path, endless_pauses):
    train(run_dir=tmp_path, checkpoint_seconds=1e-9, until=5)
    assert Checkpointer(tmp_path / "checkpoints", every_seconds=60).newest_step() == 5
    assert same_bits(train(run_dir=tmp_path, resume=True).model, train().model)


def test_a_run_resumes_from_a_final_checkpoint_that_took_no_copy(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.delattr(Staging, "_copy_large")
        train(run_dir=tmp_path, epochs=1)
    assert same_bits(train(run_dir=tmp_path, resume=True).model, train().model)


def test_a_full_or_unusable_disk_falls_back_to_memory(tmp_path, monkeypatch, caplog):
    def refuse(*_):
        raise OSError("No space left on device")

    monkeypatch.setattr(staging, "available_memory_bytes", lambda: 0)
    monkeypatch.setattr(os, "pwrite", refuse)
    live = torch.arange(4)
    assert torch.equal(stage(live, tmp_path), live)
    (tmp_path / "file").touch()
    assert torch.equal(stage(live, tmp_path / "file"), live)
    assert "Memory is short" in caplog.text


def test_a_staging_file_leaves_the_resident_set_and_ends_with_its_tensors(tmp_path):
    def list_resident_kib():
        regions = Path("/proc/self/smaps").read_text().split(str(tmp_path / "staged"))[1:]
        return [int(region.partition("Rss:")[2].split()[0]) for region in regions]

    file = StagingFile(tmp_path / "staged", 2**23)
    tree = {"model": {"large": file.copy(torch.ones(2**20)), "last": torch.ones(2**20, dtype=int)}}
    del file
    Checkpointer(tmp_path / "checkpoints", every_seconds=60).write(lambda: tree, 1, wait=True)
    assert list_resident_kib() == [0]
    assert tree["model"].pop("large").sum() == 2**20
    assert list_resident_kib() == []


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, 1024_000),
        ({"a/b/memory.max": "max", "a/b/memory.current": "5", "a/b/memory.stat": ""}, 1024_000),
        (
            {
                "a/memory.max": "900",
                "a/memory.current": "800",
                "a/memory.stat": "file 99\nactive_file 20\ninactive_file 3",
            },
            123,
        ),
        (
            {
                "memory/memory.limit_in_bytes": "900",
                "memory/memory.usage_in_bytes": "800",
                "memory/memory.stat": "inactive_file 1\ntotal_inactive_file 30",
            },
            130,
        ),
    ],
    ids=["machine", "unlimited", "parent in v2", "container in v1"],
)
def test_available_memory_is_the_tightest_limit(tmp_path, files, expected):
    assert available_memory_bytes(tmp_path) == torch.inf
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    files["proc/meminfo"] = "MemFree: 1 kB\nMemAvailable: 1000 kB\nHugePages_Total: 0"
    files["proc/self/cgroup"] = "4:memory:/docker/id\n0::/a/b"
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert available_memory_bytes(tmp_path) == expected


def test_closing_completes_a_paused_write(tmp_path, endless_pauses):
    store = Checkpointer(tmp_path, every_seconds=60)
    store.write(lambda: {"weight": torch.ones(4)}, 1, wait=False)
    assert store.newest_step() == -1
    store.close()
    assert store.newest_step() == 1


def test_a_sum_that_overflows_is_not_divergence():
    assert is_finite(torch.full((4,), 3e38))
    infinities = torch.tensor([torch.inf, -torch.inf])
    assert is_finite(infinities, allow_inf=True) and not is_finite(infinities)


@pytest.mark.parametrize(("workers", "seconds", "in_file"), [(1, 0, 4), (1, 1, 1), (8, 1, 4)])
def test_a_copy_waits_for_a_slow_disk_only_if_the_machine_lacks_memory(
    tmp_path, monkeypatch, workers, seconds, in_file
):
    writes, pwrite = [], os.pwrite
    clock = SimpleNamespace(monotonic=lambda: seconds * len(writes), thread_time=lambda: 0)
    monkeypatch.setattr(staging, "time", clock)
    monkeypatch.setattr(os, "pwrite", lambda *a: writes.append(1) or pwrite(*a))
    monkeypatch.setattr(staging, "available_memory_bytes", lambda: 2**20)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", str(workers))
    state = list(torch.rand(4, 2**14))
    copies = unstage(stage(state, tmp_path))
    assert len(writes) == in_file and all(map(torch.equal, copies, state))
    assert str(tmp_path) not in Path("/proc/self/maps").read_text()


@pytest.mark.parametrize("changes_moments", [False, True])
def test_an_undo_leaves_no_tensor_in_its_staging(tmp_path, staged_in_files, changes_moments):
    model = classifier()
    optimizer = torch.optim.AdamW(model.parameters())
    with shoal.init(model, optimizer, run_dir=tmp_path) as fleet:
        for x, y in fleet.batches(classes(), local_batch=50):
            fleet.backward(torch.nn.functional.cross_entropy(model(x), y))
            fleet.step()
        before = digest([model.state_dict(), optimizer.state_dict()])
        fleet._session.rollback.copy_all()
        weight = next(model.parameters())
        weight.data.zero_()
        optimizer.state[weight]["exp_avg"].add_(int(changes_moments))
        fleet._session.rollback.undo_repeat()
        assert digest([model.state_dict(), optimizer.state_dict()]) == before
        assert str(tmp_path) not in Path("/proc/self/maps").read_text()


def test_an_interrupted_wait_publishes_no_live_tensors(tmp_path, monkeypatch, endless_pauses):
    store, live = Checkpointer(tmp_path, every_seconds=60), torch.ones(4)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(store, "close", Mock(side_effect=[None, KeyboardInterrupt]))
        store.write(lambda: {"weight": live}, 1, wait=True)
    store.close()
    assert not os.listdir(tmp_path)


def test_a_large_model_file_is_written_in_pieces(tmp_path, monkeypatch):
    monkeypatch.setattr(model_file, "LARGE_STATE_BYTES", 40)
    a = torch.rand(3, 5)
    state = {
        "a": a,
        "tied": a.T,
        "mask": a > 0.5,
        "half": a.bfloat16(),
        "one": a[0, 0],
        "none": a[:0],
    }
    model_file.write_weights(state, tmp_path / "model")
    torch.testing.assert_close(load_file(tmp_path / "model"), state, rtol=0, atol=0)


def test_an_undo_uses_no_file_while_memory_suffices(tmp_path, monkeypatch):
    monkeypatch.delattr(StagingFile, "copy")
    live = torch.rand(2**14)
    assert torch.equal(stage(live, tmp_path, is_undo=True), live)
