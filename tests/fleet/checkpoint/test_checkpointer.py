"""What a ``Checkpointer`` writes, keeps and loads. test_checkpoint.py covers the files and whole runs."""

import math
import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from shoal.distributed.control.checkpoint_store import name_step, read_manifest
from shoal.errors import UsageError
from shoal.fleet.checkpoint import checkpointer as module
from shoal.fleet.checkpoint.checkpointer import CLAIM_SECONDS, Checkpointer, check_finite
from shoal.fleet.state.progress import TrainingProgress

NAN, INF = torch.tensor([1.0, math.nan]), torch.tensor([1.0, math.inf])


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """Time passes only in sleeps, each of which calls ``on_sleep``."""

    def sleep(seconds):
        clock.now += seconds
        assert clock.now < 10 * CLAIM_SECONDS, "the wait does not end"
        clock.on_sleep()

    clock = SimpleNamespace(now=0.0, sleep=sleep, on_sleep=lambda: None)
    clock.monotonic = clock.thread_time = lambda: clock.now
    monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    return clock


@pytest.fixture
def directory(tmp_path):
    return tmp_path / "checkpoints"


def open_worker(directory):
    worker = Checkpointer(directory, every_seconds=10)
    worker.on_event = Mock()
    return worker


def snapshot(weight=0.0, epochs=0):
    progress = TrainingProgress(completed_epochs=epochs).state_dict()
    return lambda: {"model": {"w": torch.tensor(float(weight))}, "progress": progress}


def write(directory, *steps):
    for step in steps:
        open_worker(directory).write(snapshot(step), step, wait=True)


def damage(directory, step):
    (directory / name_step(step) / "state.json").write_text("")


def load_weight(worker):
    return worker.load_at_start("start", pytest.fail)["model"]["w"].item()


def claim(directory, step):
    """Act as another survivor that has begun to write the step."""
    path = directory / f".{name_step(step)}.0.part"
    path.mkdir(parents=True)
    return path


def test_a_start_loads_the_newest_intact_checkpoint(directory, caplog):
    worker = open_worker(directory)
    assert worker.newest_step() == -1 and worker.load_at_start("start", pytest.fail) is None
    write(directory, 0, 1, 2)
    assert (worker.newest_step(), load_weight(worker)) == (2, 2)
    for step in 2, 1:
        damage(directory, step)
        assert load_weight(worker) == step - 1 == worker.newest_step()
    assert "state.json is missing or truncated" in caplog.text
    damage(directory, 0)
    with pytest.raises(UsageError, match="no checkpoint in"):
        load_weight(worker)
    assert not worker.has_step(1)
    worker.write(snapshot(5), 1, wait=True)
    assert worker.has_step(1) and load_weight(worker) == 5


def test_a_step_is_written_again_only_if_an_epoch_has_ended_since(directory):
    worker = open_worker(directory)
    for weight, epochs, stored in (1, 0, 1), (2, 0, 1), (3, 1, 3), (4, 1, 3), (5, 0, 3):
        worker.write(snapshot(weight, epochs), 7, wait=True)
        assert load_weight(worker) == stored
    assert os.listdir(directory) == [name_step(7)]
    worker.on_event.assert_not_called()


def test_a_periodic_write_is_due_after_the_interval_and_the_last_write(
    directory, clock, monkeypatch
):
    clock.now = 100.0
    worker = open_worker(directory)
    clock.now += 9
    assert not worker.is_due
    clock.now += 1
    assert worker.is_due

    def take_long():
        clock.now += 10
        assert not worker.is_due  # A failure here fails the write.

    monkeypatch.setattr(module, "check_lease", take_long)
    worker.write(snapshot(), 7, wait=False)
    worker.close()
    worker.on_event.assert_called_once_with({"kind": "checkpoint", "step": 7, "write_seconds": 10})


def test_old_checkpoints_and_the_remains_of_earlier_writes_are_removed(directory):
    later = f".{name_step(9)}.writer.part"
    for name in f".{name_step(1)}.dead.part", f".old-{name_step(1)}.dead.part", later:
        (directory / name).mkdir(parents=True)
    write(directory, 2, 3, 4, 5)
    assert sorted(os.listdir(directory)) == [later, *map(name_step, (3, 4, 5))]


def test_damaged_later_checkpoints_displace_no_intact_one(directory):
    """Only the worker that loaded step 1 knows of the damage, and another one writes."""
    write(directory, 1, 8, 9)
    damage(directory, 8)
    damage(directory, 9)
    write(directory, 2)
    assert sorted(os.listdir(directory)) == list(map(name_step, (1, 2, 8, 9)))
    assert open_worker(directory).has_step(2)


def test_a_damaged_checkpoint_is_not_taken_for_the_work_of_a_dead_writer(directory):
    write(directory, 7)
    damage(directory, 7)
    claim(directory, 7)
    open_worker(directory).write_once(snapshot(3), 7)
    assert load_weight(open_worker(directory)) == 3


def test_a_failed_write_is_reported_and_leaves_nothing(directory, monkeypatch):
    worker = open_worker(directory)
    monkeypatch.setattr(module, "check_lease", Mock(side_effect=OSError("full")))
    for weight, error in (math.nan, "w is not finite"), (0, "full"):
        worker.write_once(snapshot(weight), 7)
        worker.on_event.assert_called_with({"kind": "checkpoint_failed", "step": 7, "error": error})
        assert os.listdir(directory) == []


def test_a_survivor_reports_a_directory_that_it_cannot_create(directory, caplog):
    directory.touch()
    open_worker(directory).write_once(snapshot(), 7)
    assert "step 7 was not written" in caplog.text


@pytest.mark.parametrize("fails", [False, True])
def test_a_write_that_another_worker_finishes_first_has_succeeded(directory, monkeypatch, fails):
    def overtake(_tree):
        monkeypatch.setattr(module, "check_finite", check_finite)
        write(directory, 7)
        if fails:
            raise OSError

    monkeypatch.setattr(module, "check_finite", overtake)
    worker = open_worker(directory)
    worker.write(snapshot(0), 7, wait=True)
    assert load_weight(worker) == 7 and os.listdir(directory) == [name_step(7)]
    worker.on_event.assert_not_called()


def test_a_survivor_leaves_the_step_to_the_first_writer(directory, clock):
    claimed = claim(directory, 7)

    def finish():
        write(directory, 7)
        claimed.rmdir()

    clock.on_sleep = finish
    open_worker(directory).write_once(lambda: pytest.fail("a second snapshot"), 7)
    assert clock.now < 1


def test_a_survivor_writes_once_the_first_writer_makes_no_progress(directory, clock):
    write(directory, 9)
    damage(directory, 9)  # which must not pass for the first writer's work
    claimed = claim(directory, 7)
    clock.on_sleep = lambda: os.utime(claimed, (0, min(clock.now, 20)))
    worker = open_worker(directory)
    worker.write_once(snapshot(7), 7)
    assert clock.now == pytest.approx(20 + CLAIM_SECONDS, abs=0.5)
    assert load_weight(worker) == 7


def test_the_first_writer_shows_its_progress(directory, monkeypatch):
    monkeypatch.setattr(os, "utime", Mock())
    open_worker(directory).write_once(snapshot(), 7)
    os.utime.assert_called_with(directory / f".{name_step(7)}.0.part")


@pytest.mark.parametrize(
    ("tree", "name"),
    [
        ({"model": {"a": torch.ones(1), "w": INF}}, "w"),
        ({"model": {"w": NAN.to(torch.float8_e5m2)}}, "w"),
        ({"model": {"mask": NAN}, "buffers": ["mask"]}, "mask"),
        ({"extra": {"shoal.center": INF}}, "the sync rule's state"),
        ({"optimizer": {"state": [torch.ones(1), INF]}}, "the optimizer's state"),
    ],
)
def test_a_diverged_state_is_named(tree, name):
    with pytest.raises(ValueError, match=f"^{name} is not finite"):
        check_finite(tree)


def test_masks_and_the_scripts_own_values_need_not_be_finite(directory):
    large = torch.full((2,), 1e308, dtype=torch.float64)  # whose sum overflows
    tree = {
        "model": {"mask": INF, "a._extra_state": INF, "unused": NAN, "large": large},
        "buffers": ["mask"],
        "initially_nonfinite": ["unused"],
        "extra": {"best_loss": INF, "shoal.center": torch.ones(1)},
    }
    worker = open_worker(directory)
    worker.write(lambda: tree, 1, wait=True)
    assert worker.has_step(1)


def list_notes(worker):
    worker.close()
    events = [call.args[0] for call in worker.on_event.call_args_list]
    return [event["text"] for event in events if event["kind"] == "note"]


def check_interval(worker, clock, seconds):
    clock.now = seconds - 0.1
    assert not worker.is_due
    clock.now = seconds + 0.1
    assert worker.is_due


@pytest.mark.parametrize(
    ("given", "cost", "expected"), [(None, 1, 60), (None, 8, 400), (None, 1000, 3600), (10, 8, 10)]
)
def test_the_default_interval_follows_the_cost(
    directory, clock, monkeypatch, given, cost, expected
):
    def spend_half():
        clock.now += cost / 2
        return snapshot()()

    monkeypatch.setattr(module, "LARGE_STATE_BYTES", 1)
    monkeypatch.setattr(module, "check_lease", spend_half)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: False)
    worker = Checkpointer(directory, every_seconds=given)
    worker.on_event = Mock()
    worker.write(spend_half, 1, wait=False)
    assert [f"{expected} s apart" in text for text in list_notes(worker)] == [True] * (
        expected > 60
    )
    check_interval(worker, clock, expected)


@pytest.mark.parametrize(("gigabytes", "seconds"), [(0.1, 60), (1, 200), (84, 600)])
def test_the_size_decides_the_first_interval_and_a_warning(
    directory, clock, monkeypatch, gigabytes, seconds
):
    monkeypatch.setattr(module, "free_disk_bytes", lambda _: 300e9)
    worker = Checkpointer(directory, every_seconds=None)
    worker.on_event = Mock()
    worker.plan([torch.ones(1).expand(int(gigabytes * 1e9 / 4))], [])
    check_interval(worker, clock, seconds)
    assert ("need 336.0 GB" in str(list_notes(worker))) == (gigabytes == 84)


@pytest.mark.filterwarnings("ignore:torch.distributed is .* in a single process")
def test_torch_opens_the_checkpoint_and_tied_weights_are_stored_once(directory):
    import torch.distributed.checkpoint as dcp

    large = torch.rand(2_500_000)  # several blocks
    model = {
        "a": large,
        "tied": large,
        "view": large[:6].view(2, 3).T,
        "none": large[:0],
        "one": large[1],
    }
    open_worker(directory).write(lambda: {"model": model}, 1, wait=True)
    loaded = {name: torch.zeros(value.shape) for name, value in model.items()}
    dcp.load({"model": loaded}, checkpoint_id=directory / name_step(1), no_dist=True)
    torch.testing.assert_close(loaded, model, rtol=0, atol=0)
    torch.testing.assert_close(open_worker(directory).load_newest()["model"], model, rtol=0, atol=0)
    assert sum(path.stat().st_size for path in directory.glob("*/*")) < 1.1 * large.nbytes


def test_old_checkpoints_stay_until_a_provisional_one_is_complete(directory, monkeypatch):
    def list_sums():
        files = read_manifest(directory / name_step(3))["files"]
        return {key for entry in files.values() for key in entry} - {"bytes"}

    def complete(*arguments):
        before.append((list_sums(), len(os.listdir(directory))))
        complete_manifest(*arguments)

    write(directory, 0, 1, 2)
    before, complete_manifest = [], module.complete_manifest
    monkeypatch.setattr(module, "complete_manifest", complete)
    monkeypatch.setattr(module, "LARGE_STATE_BYTES", 1)
    monkeypatch.setattr(module, "worker_env", SimpleNamespace(is_launched=True, bucket_url=""))
    worker = open_worker(directory)
    with worker.writing_final(snapshot(3), 3):
        pass
    worker.await_completion()
    assert before == [({"sha256", "crc32"}, 4)]
    assert list_sums() == {"sha256"} and load_weight(worker) == 3
    assert sorted(os.listdir(directory)) == [name_step(step) for step in (1, 2, 3)]
