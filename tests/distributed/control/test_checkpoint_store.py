"""How parts become a checkpoint, and which checkpoint a run resumes from."""

import hashlib
import json
import mmap
import os
import zlib
from unittest.mock import Mock

import pytest

from shoal._support.progress import count_progress
from shoal.distributed.control import checkpoint_store
from shoal.distributed.control.checkpoint_store import (
    BLOCK_BYTES,
    CheckpointDirectory,
    NoReadableCheckpoint,
    check_files,
    complete_manifest,
    link_intact,
    list_checkpoints,
    name_step,
    read_manifest,
    remember_sum,
)

FILES = {"first": b"one", "second": b"three"}
PENDING = f".{name_step(9)}.a.part"
DRAFT = f"{PENDING}/shard-0.0"


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", Mock(wraps=os.fstat))
    return CheckpointDirectory(tmp_path / "run/checkpoints")


def describe(content):
    return {"bytes": len(content), "sha256": hashlib.sha256(content).hexdigest()}


def prepare(store, step, history="a", **fields):
    """Finish one part for each of ``FILES``, and return the draft of the whole."""
    pending = f".{name_step(step)}.{history}.part"
    for shard, (name, content) in enumerate(FILES.items()):
        draft = f"{pending}/shard-{shard}.0"
        assert store.claim(draft)
        store.write(f"{draft}/{name}", 0, content)
        store.write(f"{draft}/unlisted", 0, b"")
        store.finish(draft, f"{pending}/shard-{shard}")
    files = {name: describe(content) for name, content in FILES.items()}
    manifest = {"files": files, "history": {"lineage": history}, **fields}
    store.claim(f"{pending}/whole.0")
    store.write(f"{pending}/whole.0/manifest.json", 0, json.dumps(manifest).encode())
    return f"{pending}/whole.0"


def publish(store, step, history="a", **fields):
    store.publish(prepare(store, step, history, **fields), step)
    return store.directory / name_step(step)


def list_names(directory):
    return sorted(os.listdir(directory))


@pytest.mark.parametrize("has_links", [True, False])
def test_a_checkpoint_has_the_listed_files_of_all_parts(store, monkeypatch, has_links):
    if not has_links:
        monkeypatch.setattr(os, "link", Mock(side_effect=OSError))
    checkpoint = publish(store, 9)
    assert list_names(store.directory) == ["step-000000000009"]
    assert list_names(checkpoint) == ["first", "manifest.json", "second"]
    assert store.read(f"{checkpoint.name}/second", 1, 3) == b"hre"
    assert (store.read_history(9), store.read_history(8)) == ({"lineage": "a"}, None)


def test_nothing_is_published_without_the_lease(store):
    whole = prepare(store, 9)
    with pytest.raises(SystemExit):
        CheckpointDirectory(store.directory, Mock(side_effect=SystemExit)).publish(whole, 9)
    assert store.choose("before") == ""
    store.publish(whole, 9)
    assert store.choose("after") == name_step(9)


def test_nothing_is_published_without_every_file(store):
    whole = prepare(store, 9)
    store.claim(DRAFT)
    store.write(f"{DRAFT}/first", 0, FILES["first"])  # An unfinished draft does not count.
    store.empty(PENDING)
    status = store.inspect(PENDING)
    assert (status["parts"], status["drafts"]["shard-0.0"]) == (["shard-0", "shard-1"], 3)
    with pytest.raises(ValueError, match="first is missing"):
        store.publish(whole, 9)
    assert not list_checkpoints(store.directory)


def test_only_another_history_replaces_a_steps_checkpoint(store):
    (publish(store, 9) / "mark").touch()
    assert (publish(store, 9) / "mark").exists()
    assert not (publish(store, 9, "b") / "mark").exists()
    assert store.read_history(9) == {"lineage": "b"}


@pytest.mark.parametrize("is_repaired", [False, True])
def test_a_step_that_the_resume_skipped_is_written_again(store, is_repaired):
    older, newer = publish(store, 1), publish(store, 2)
    (newer / "first").write_bytes(b"eno")
    supervisor = CheckpointDirectory(store.directory)
    assert supervisor.choose("first start") == older.name
    assert store.read_history(2) is None  # Otherwise no shard writes its part.
    if is_repaired:
        (newer / "first").write_bytes(FILES["first"])
    else:
        publish(store, 2)
    assert supervisor.choose("second start") == newer.name
    assert store.read_history(1) == store.read_history(2) == {"lineage": "a"}


def test_three_checkpoints_are_kept_and_later_ones_do_not_count(store):
    publish(store, 8)
    store.claim(f".{name_step(1)}.dead.part/shard-0.0")
    store.claim(DRAFT)
    for step in 2, 3, 4, 5:
        publish(store, step)
    assert list_names(store.directory) == [PENDING, *map(name_step, (3, 4, 5, 8))]


def test_a_claim_keeps_one_earlier_pending_checkpoint_of_its_kind(store):
    other_kind = f".{name_step(0)}.a.model"
    parts = [f".{name_step(step)}.a.part" for step in range(1, 5)]
    for pending in other_kind, *reversed(parts), PENDING:
        assert store.claim(f"{pending}/shard-0.0")
    assert list_names(store.directory) == [other_kind, parts[-1], PENDING]


def test_others_see_a_draft_grow_and_fail(store):
    assert store.inspect(PENDING) == {"parts": [], "drafts": {}, "errors": {}}
    assert store.claim(DRAFT) and not store.claim(DRAFT)
    for start, data in (0, b"an earlier attempt"), (0, b"ab"), (2, b"cd"), (2, b"cd"):
        store.write(f"{DRAFT}/file", start, data)
    assert store.read(f"{DRAFT}/file", 0, 99) == b"abcd"
    assert store.inspect(PENDING)["drafts"] == {"shard-0.0": 4}
    for _ in range(2):
        store.abandon(DRAFT, "full")
    assert store.inspect(PENDING) == {"parts": [], "drafts": {}, "errors": {"shard-0.0": "full"}}


def test_a_failure_is_reported_without_waiting_for_the_disk(store):
    store.claim(DRAFT)
    store.abandon(DRAFT, "full")
    os.fsync.assert_not_called()


def test_a_draft_that_is_finished_while_it_is_inspected_is_left_out(store, monkeypatch):
    def finish_then_answer(path):
        store.finish(DRAFT, f"{PENDING}/shard-0")
        return True

    store.claim(DRAFT)
    with monkeypatch.context() as patch:
        patch.setattr("pathlib.Path.is_dir", finish_then_answer)
        status = store.inspect(PENDING)
    assert status == {"parts": [], "drafts": {}, "errors": {}}


def test_a_long_file_is_synced_as_it_grows_and_read_in_blocks(store):
    store.claim(DRAFT)
    whole = bytes(BLOCK_BYTES)
    for block, data, syncs in (0, b"ab", 0), (15, whole, 1), (16, whole, 1), (17, b"the end", 2):
        store.write(f"{DRAFT}/sparse", block * BLOCK_BYTES, data)
        assert os.fsync.call_count == syncs
    assert len(store.read(f"{DRAFT}/sparse", 0, 2 * BLOCK_BYTES)) == BLOCK_BYTES


def test_the_first_draft_to_finish_becomes_the_part(store):
    part = f"{PENDING}/shard-0"
    with pytest.raises(FileNotFoundError):
        store.finish(DRAFT, part)
    for attempt in "01":
        store.claim(f"{part}.{attempt}")
        store.write(f"{part}.{attempt}/file", 0, attempt.encode())
    for attempt in "110":  # The first reply is lost.
        store.finish(f"{part}.{attempt}", part)
    assert store.read(f"{part}/file", 0, 9) == b"1"
    assert store.inspect(PENDING) == {"parts": ["shard-0"], "drafts": {}, "errors": {}}


def test_only_an_intact_file_is_reused(store):
    intact = publish(store, 1) / "first"
    (publish(store, 2) / "first").write_bytes(b"eno")
    store.claim(DRAFT)
    for _ in range(2):
        assert store.reuse(DRAFT, "first") == describe(b"one")
    assert (store.directory / DRAFT / "first").samefile(intact)
    assert store.reuse(DRAFT, "new") is None


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("first", b"on", "truncated"),
        ("first", b"eno", "checksum"),
        ("manifest.json", b"{}", "'files'"),
    ],
)
def test_all_shards_of_a_start_choose_one_intact_checkpoint(store, caplog, name, content, reason):
    older, newer = publish(store, 1), publish(store, 2)
    assert store.choose("first start") == newer.name
    (newer / name).write_bytes(content)
    assert store.choose("first start") == newer.name
    assert store.choose("second start") == older.name
    assert newer.name in caplog.text and reason in caplog.text
    (older / name).write_bytes(content)
    with pytest.raises(NoReadableCheckpoint, match=r"checkpoints is readable.* a copy, or start"):
        store.choose("third start")


def test_newer_formats_and_other_directories_are_not_chosen(store):
    readable, newer = publish(store, 1, format=3), publish(store, 2, format=4)
    publish(store, 3).rename(store.directory / "step-copy")
    (store.directory / name_step(4)).mkdir()
    assert list_checkpoints(store.directory) == [readable, newer]
    assert store.choose("start") == readable.name


def test_paths_stay_in_the_directory_and_checkpoints_are_read_only(store):
    checkpoint = publish(store, 1)
    with pytest.raises(ValueError, match="not a path in a directory"):
        store.read("../control.json", 0, 1)
    with pytest.raises(ValueError, match="not a path in a pending"):
        store.write(f"{checkpoint.name}/first", 0, b"")


PIECE_BYTES = mmap.ALLOCATIONGRANULARITY
TENSORS = b"shoal" * (PIECE_BYTES // 2)  # two pieces and a half


@pytest.fixture
def provisional(store, monkeypatch):
    """A checkpoint in which one file has only a CRC-32. That file takes several reads and syncs."""
    monkeypatch.setattr(checkpoint_store, "BLOCK_BYTES", PIECE_BYTES)
    monkeypatch.setattr(checkpoint_store, "_SYNC_BYTES", PIECE_BYTES)
    checkpoint = store.directory / name_step(9)
    checkpoint.mkdir(parents=True)
    (checkpoint / "tensors").write_bytes(TENSORS)
    (checkpoint / "state").write_bytes(b"{}")
    files = {
        "tensors": {"bytes": len(TENSORS), "crc32": zlib.crc32(TENSORS)},
        "state": describe(b"{}"),
    }
    (checkpoint / "manifest.json").write_text(json.dumps({"format": 1, "files": files}))
    return checkpoint


def test_a_provisional_checkpoint_is_intact_before_and_after_it_gets_its_sums(provisional):
    check_files(provisional)
    complete_manifest(provisional, lambda: None)
    files = {"tensors": describe(TENSORS), "state": describe(b"{}")}
    assert read_manifest(provisional) == {"format": 1, "files": files}
    check_files(provisional)


def test_a_damaged_provisional_file_gets_no_sum(provisional):
    before = read_manifest(provisional)
    (provisional / "tensors").write_bytes(b"x" + TENSORS[1:])
    with pytest.raises(ValueError, match="tensors has the wrong checksum"):
        complete_manifest(provisional, lambda: None)
    assert read_manifest(provisional) == before


def test_no_manifest_is_completed_without_the_lease(provisional):
    before = read_manifest(provisional)
    with pytest.raises(SystemExit):
        complete_manifest(provisional, Mock(side_effect=SystemExit))
    assert read_manifest(provisional) == before


def test_a_completed_checkpoint_has_been_synced_in_pieces(provisional, monkeypatch):
    pieces, synced, map_file = [], set(), mmap.mmap

    def record_piece(descriptor, length, *, offset):
        pieces.append((offset, length))
        return map_file(descriptor, length, offset=offset)

    monkeypatch.setattr(mmap, "mmap", record_piece)
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
    complete_manifest(provisional, lambda: None)
    whole = [(0, PIECE_BYTES), (PIECE_BYTES, PIECE_BYTES)]
    assert pieces == [*whole, (2 * PIECE_BYTES, PIECE_BYTES // 2), (0, 2)]
    paths = [*provisional.iterdir(), provisional, provisional.parent]
    assert synced == {path.stat().st_ino for path in paths}


def test_a_file_that_cannot_be_mapped_is_synced_at_once(provisional, monkeypatch):
    monkeypatch.setattr(mmap, "mmap", Mock(side_effect=OSError))
    complete_manifest(provisional, lambda: None)
    assert read_manifest(provisional)["files"]["tensors"] == describe(TENSORS)


def test_the_check_of_a_long_file_shows_progress(provisional):
    before = count_progress()
    check_files(provisional)
    assert count_progress() - before >= 3


@pytest.mark.parametrize("is_written_here", [False, True])
def test_a_file_with_a_known_sum_is_linked_without_a_read(
    provisional, tmp_path, monkeypatch, is_written_here
):
    file, entry = provisional / "tensors", describe(TENSORS)
    if is_written_here:
        remember_sum(file, entry["sha256"])
    else:
        check_files(provisional)
    monkeypatch.setattr(hashlib, "sha256", pytest.fail)
    link_intact(file, tmp_path / "link", entry)
    assert file.samefile(tmp_path / "link")


def test_a_full_disk_does_not_prevent_the_choice_of_an_earlier_checkpoint(store, monkeypatch):
    publish(store, 8)
    (publish(store, 9) / "first").write_bytes(b"")
    monkeypatch.setattr("pathlib.Path.touch", Mock(side_effect=OSError))
    assert store.choose("start") == name_step(8)
