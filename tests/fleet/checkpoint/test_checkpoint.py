"""Writing checkpoints, resuming from them, and saving the model."""

from __future__ import annotations

import json
import os
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch.utils.data import Subset, TensorDataset

import shoal
from shoal import VirtualEvent, VirtualWorld
from shoal.fleet.checkpoint import checkpointer as module
from shoal.fleet.checkpoint import dcp_files, model_file
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from shoal.fleet.checkpoint.model_file import write_final_weights, write_weights
from tests.fleet.small_fleet import Run, classes, classifier, count, digest, same_bits, train
from tests.support.threads import run_workers


def steps(run: Path) -> list[int]:
    return sorted(int(p.name[5:]) for p in (run / "checkpoints").glob("step-*"))


def newest(run: Path) -> Path:
    return sorted((run / "checkpoints").glob("step-*"))[-1]


def tree(step: float = 0.0) -> dict[str, Any]:
    return {
        "model": {"0.weight": torch.arange(6.0).view(2, 3) + step, "b": torch.tensor(3)},
        "optimizer": {"state": {0: {"step": torch.tensor(1.0), "buf": None}}, "groups": [{"lr": 0.1}]},
        "a": {"b.c": torch.zeros(1), "empty": torch.zeros(0)},
        "a.b": {"c": torch.ones(1)},
        "half": torch.ones(3, dtype=torch.bfloat16),
        "text": "ä", "flag": True, "none": None, "list": [1, [2.5, "x"]], "nan": float("inf"),
    }  # fmt: skip


def test_a_survivor_checkpoints_if_the_first_writer_stalls(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(module, "CLAIM_SECONDS", 0.01)
    first, second = (Checkpointer(tmp_path, every_seconds=60) for _ in range(2))

    def stall_and_fail():
        second.write_once(tree, 7)
        raise MemoryError

    with pytest.raises(MemoryError):
        first.write_once(stall_and_fail, 7)
    assert second.newest_step() == 7


def test_a_survivor_waits_for_a_slow_writer_that_makes_progress(tmp_path, monkeypatch) -> None:
    first, second = (Checkpointer(tmp_path, every_seconds=60) for _ in range(2))
    now, save = [0.0], module.write_checkpoint

    def slow_save(state, part, on_progress, threads, **options):
        def sleep(_seconds):
            now[0] += 10
            if now[0] > 100:
                raise StopIteration
            on_progress()

        with monkeypatch.context() as patch, pytest.raises(StopIteration):
            patch.setattr(module, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: now[0]))
            patch.setattr(os, "utime", lambda path, utime=os.utime: utime(path, (now[0], now[0])))
            second.write_once(tree, 7)
        save(state, part, on_progress, threads, **options)

    monkeypatch.setattr(module, "write_checkpoint", slow_save)
    first.write_once(tree, 7)
    assert first.newest_step() == 7


def test_round_trip(tmp_path: Path) -> None:
    """Tensors of every kind, integer keys, names that would collide, values that JSON lacks."""
    store = Checkpointer(tmp_path / "c", every_seconds=60)
    assert store.newest_step() == -1
    store.write(tree, 7, wait=True)
    assert store.newest_step() == 7
    assert digest(store.load_newest()) == digest(tree())
    files = {p.name for p in (tmp_path / "c" / "step-000000000007").iterdir()}
    assert {"state.json", "manifest.json", ".metadata"} <= files
    assert not list((tmp_path / "c").glob(".*"))


def test_writing_does_not_block_training(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    go, save = threading.Event(), module.write_checkpoint

    def slow(*args: Any, **named: Any) -> None:
        assert go.wait(30)
        save(*args, **named)

    monkeypatch.setattr(module, "write_checkpoint", slow)
    store = Checkpointer(tmp_path, every_seconds=1e-9)
    assert store.is_due
    store.write(tree, 1, wait=False)
    assert store.newest_step() == -1
    assert not store.is_due
    go.set()
    store.close()
    assert store.newest_step() == 1


def test_checkpoint_interval(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = [100.0]
    monkeypatch.setattr(module.time, "monotonic", lambda: now[0])
    store = Checkpointer(tmp_path, every_seconds=10)
    written, events = [], []
    store.on_event = events.append
    for step in range(1, 40):
        now[0] += 1
        if store.is_due:
            store.write(tree, step, wait=False)
            written.append(step)
            store.close()
    assert written == [10, 20, 30] and [event["step"] for event in events] == written


def test_old_and_partial_checkpoints_are_pruned(tmp_path: Path) -> None:
    (tmp_path / ".step-000000000001.99.part").mkdir()
    store = Checkpointer(tmp_path, every_seconds=60)
    for step in (2, 3, 4, 5):
        store.write(tree, step, wait=True)
    assert sorted(p.name for p in tmp_path.iterdir()) == [f"step-{k:012d}" for k in (3, 4, 5)]


def test_a_state_that_is_not_finite_is_never_written(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store = Checkpointer(tmp_path, every_seconds=60)
    store.write(tree, 1, wait=True)
    store.write(lambda: {"model": {"w": torch.tensor([1.0, float("nan")])}}, 2, wait=True)
    assert store.newest_step() == 1
    assert "not finite" in caplog.text


def test_a_disk_that_fails_does_not_stop_training(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "file").write_text("in the way")
    store = Checkpointer(tmp_path / "file" / "c", every_seconds=60)
    store.write(tree, 1, wait=True)
    assert "was not written" in caplog.text


damages = ["cut", "flip", "empty", "lost", "no_state", "bad_manifest"]


def damage(path: Path, how: str) -> None:
    data = max((p for p in path.iterdir() if p.suffix == ".distcp"), key=lambda p: p.stat().st_size)
    if how == "cut":
        data.write_bytes(data.read_bytes()[:-5])
    elif how == "flip":
        raw = bytearray(data.read_bytes())
        raw[len(raw) // 2] ^= 255
        data.write_bytes(bytes(raw))
    elif how == "empty":
        data.write_bytes(b"")
    elif how == "lost":
        data.unlink()
    elif how == "no_state":
        (path / "state.json").unlink()
    else:
        (path / "manifest.json").write_text('{"format": 1, "files"')


@pytest.mark.parametrize("how", damages)
def test_a_damaged_checkpoint_is_skipped_with_a_warning(
    tmp_path: Path, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    store = Checkpointer(tmp_path, every_seconds=60)
    for step in (1, 2):
        store.write(lambda step=step: tree(step), step, wait=True)
    damage(tmp_path / "step-000000000002", how)
    fresh = Checkpointer(tmp_path, every_seconds=60)
    assert digest(fresh.load_newest()) == digest(tree(1))
    line = caplog.text
    assert "step-000000000002 is damaged" in line and "previous" in line
    damage(tmp_path / "step-000000000001", how)
    with pytest.raises(shoal.UsageError, match="restore one from a copy"):
        Checkpointer(tmp_path, every_seconds=60).load_newest()


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("two")
    store = Checkpointer(path, every_seconds=60)
    for step in (1, 2):
        store.write(lambda step=step: tree(step), step, wait=True)
    return path


@settings(
    max_examples=40, deadline=None, derandomize=True,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)  # fmt: skip
@given(
    place=st.floats(0, 1, exclude_max=True),
    name=st.sampled_from([".metadata", "data", "state.json", "manifest.json"]),
)
def test_truncation_at_any_byte_falls_back(
    written: Path, tmp_path_factory: pytest.TempPathFactory, place: float, name: str
) -> None:
    path = tmp_path_factory.mktemp("cut") / "c"
    shutil.copytree(written, path)
    last = path / "step-000000000002"
    file = next(last.glob("*.distcp")) if name == "data" else last / name
    whole = file.read_bytes()
    file.write_bytes(whole[: int(place * len(whole))])
    assert digest(Checkpointer(path, every_seconds=60).load_newest()) == digest(tree(1))
    shutil.rmtree(path)


STAGES = ["split", "save", "manifest", "rename"]


@pytest.mark.parametrize("stage", STAGES)
def test_a_kill_while_writing_keeps_the_previous_checkpoint(
    tmp_path: Path, stage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Kill(BaseException):
        pass

    def die(*args: Any, **named: Any) -> None:
        raise Kill

    store = Checkpointer(tmp_path, every_seconds=60)
    store.write(tree, 1, wait=True)
    target = {
        "split": "split_state",
        "save": "_write_file",
        "manifest": "sync_path",
        "rename": "os.replace",
    }[stage]
    where = module.os if "." in target else dcp_files
    monkeypatch.setattr(where, target.rpartition(".")[2], die)
    with pytest.raises(Kill):
        store._write(tree(2), 2)
    monkeypatch.undo()
    again = Checkpointer(tmp_path, every_seconds=60)
    assert again.newest_step() == 1
    assert digest(again.load_newest()) == digest(tree())
    again.write(lambda: tree(3), 3, wait=True)
    assert not list(tmp_path.glob(".*"))


@pytest.mark.parametrize("workers", [1, 2, 5])
@pytest.mark.parametrize("stop", [1, 4, 9])
@pytest.mark.fast_cases(2)
def test_resume_with_another_number_of_workers(tmp_path: Path, workers: int, stop: int) -> None:
    """The weights show that exactly the remaining samples are trained."""
    first = count(
        VirtualWorld(3), samples=50, epochs=2, local_batch=4, run_dir=tmp_path, until=stop
    )
    assert steps(tmp_path)[-1] == stop == first.fleet.step_count
    second = count(
        VirtualWorld(workers), samples=50, epochs=2, local_batch=4, run_dir=tmp_path, resume=True
    )
    assert second.seen == 100
    torch.testing.assert_close(second.weights, torch.full((50,), 2.0, dtype=torch.float64))
    events = [json.loads(row) for row in (tmp_path / "events.jsonl").read_text().splitlines()]
    assert [e["step"] for e in events if e["kind"] == "resume"] == [stop]
    changes = [e for e in events if e["kind"] in ("join", "leave")]
    assert [(e["workers_before"], e["workers_after"], e["step"]) for e in changes] == [
        (3, workers, stop)
    ]
    assert (tmp_path / "model.safetensors").exists()


@pytest.mark.slow
def test_a_resume_is_bit_exact(tmp_path: Path) -> None:
    """Resumes during a ramp, with momentum, BatchNorm and dropout."""

    def go(**more: Any) -> Run:
        return train(
            model=classifier(norm=True, dropout=0.2),
            optimizer="nesterov",
            scaling=shoal.scaling.Dynamic(reference_batch=8),
            schedule=shoal.schedules.cosine(),
            local_batch=8,
            epochs=3,
            **more,
        )

    whole = go(world=VirtualWorld(1, [VirtualEvent(kind="join", workers=2, at_step=5)]))
    first = go(
        world=VirtualWorld(1, [VirtualEvent(kind="join", workers=2, at_step=5)]),
        run_dir=tmp_path,
        until=9,
    )
    second = go(world=VirtualWorld(3), run_dir=tmp_path, resume=True)
    assert first.lrs + second.lrs == whole.lrs
    assert same_bits(second.model, whole.model)


@pytest.mark.slow
def test_threads_resume_from_one_checkpoint(tmp_path: Path) -> None:
    train(run_dir=tmp_path, until=5)

    def worker(world: Any) -> tuple[int, str]:
        model = classifier(seed=world.number + 3)
        run = train(world, model=model, run_dir=tmp_path, resume=True, local_batch=4)
        return run.fleet.samples_seen, digest(dict(model.state_dict()))

    (a, x), (b, y) = run_workers(2, worker)  # type: ignore[misc]
    assert a == b == 200 and x == y


def test_an_interrupted_evaluation_restarts(tmp_path: Path) -> None:
    run = train(run_dir=tmp_path, until=5, close=False)
    run.fleet._worker_state.evaluation.cursor = 4
    run.fleet._worker_state.evaluation.parts = [b'{"mean": [100.0, 1.0]}']
    run.fleet._session.checkpoints.write(run.fleet._worker_state.snapshot, 6, wait=True)  # type: ignore[union-attr]
    run.fleet.close()
    model = classifier()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    with shoal.init(model, optimizer, run_dir=tmp_path, resume=True) as fleet:
        scores = fleet.evaluate(
            torch.arange(10), lambda m, b: {"mean": (b.sum(), len(b))}, local_batch=2
        )
    assert scores == {"mean": 4.5}


@pytest.mark.parametrize("keep_lr", [True, False])
def test_keep_lr_decides_the_resumed_learning_rate(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, keep_lr: bool
) -> None:
    train(optimizer="sgd", run_dir=tmp_path, until=4)
    model = classifier()
    slower = torch.optim.SGD(model.parameters(), lr=0.01)
    run = train(
        VirtualWorld(2),
        model=model,
        optimizer=slower,
        run_dir=tmp_path,
        resume=True,
        keep_lr=keep_lr,
        scaling=shoal.scaling.Unscaled(),
    )
    expected = 0.05 if keep_lr else 0.01
    assert set(run.lrs) == {expected}
    assert run.fleet._worker_state.snapshot()["base_lrs"] == [expected]
    told = "keeps [0.05]. To change it" if keep_lr else "from [0.05] to [0.01] at step 4"
    assert told in caplog.text


def test_a_run_directory_with_checkpoints_needs_resume(tmp_path: Path) -> None:
    train(run_dir=tmp_path, until=2)
    before = sorted(p.name for p in tmp_path.rglob("*"))
    with pytest.raises(shoal.UsageError, match="resume=True"):
        train(run_dir=tmp_path)
    assert sorted(p.name for p in tmp_path.rglob("*")) == before


def test_resume_without_a_checkpoint_starts_the_run(tmp_path: Path) -> None:
    run = train(run_dir=tmp_path, resume=True)
    assert run.fleet.samples_seen == 200 and same_bits(run.model, train().model)


def another_model() -> torch.nn.Sequential:
    return torch.nn.Sequential(torch.nn.Linear(6, 9), torch.nn.Tanh(), torch.nn.Linear(9, 3))


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"seed": 3}, "seed is 3 here, but 0"),
        ({"model": another_model}, "model's 0.bias"),
        ({"data": 90}, "90 samples, but this run started with 100"),
        ({"optimizer": "adamw"}, "The optimizer"),
        ({"scaling": shoal.scaling.Linear(reference_batch=8)}, "scaling rule is linear"),
    ],
)
@pytest.mark.fast_cases(1)
def test_resuming_another_run_says_what_differs(
    tmp_path: Path, change: dict[str, Any], named: str
) -> None:
    train(run_dir=tmp_path, until=3)
    kept = digest(Checkpointer(tmp_path / "checkpoints", every_seconds=60).load_newest())
    change = dict(change)
    if "model" in change:
        change["model"] = change["model"]()
    if "data" in change:
        change["data"] = classes(change["data"])
    with pytest.raises(shoal.UsageError, match=named):
        train(run_dir=tmp_path, resume=True, **change)
    assert digest(Checkpointer(tmp_path / "checkpoints", every_seconds=60).load_newest()) == kept


@pytest.mark.slow
def test_resume_rejects_different_data_of_the_same_length(tmp_path: Path) -> None:
    x, y = classes()
    train(run_dir=tmp_path / "a", until=3)
    train(run_dir=tmp_path / "b", epochs=1)
    for name in ("a", "b"):
        with pytest.raises(shoal.UsageError, match=r"other values .* at step \d+"):
            train(run_dir=tmp_path / name, resume=True, data=(x * 2, y))
        nearly = train(run_dir=tmp_path / name, resume=True, data=(x * (1 + 1e-7), y))
        assert nearly.fleet.samples_seen == 200


def test_resume_rejects_a_different_map_style_dataset(tmp_path: Path) -> None:
    x, y = classes()
    train(run_dir=tmp_path, until=3, data=list(zip(x, y, strict=True)))
    with pytest.raises(shoal.UsageError, match=r"other values .* at step 3"):
        train(run_dir=tmp_path, resume=True, data=list(zip(x.flip(0), y, strict=True)))
    again = train(run_dir=tmp_path, resume=True, data=list(zip(x, y, strict=True)))
    assert again.fleet.samples_seen == 200


class Noisy:
    """Draws samples and labels from a private generator."""

    def __init__(self, generator: torch.Generator) -> None:
        self.generator = generator

    def __len__(self) -> int:
        return 100

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        noise = torch.randn(6, generator=self.generator)
        return noise, int(noise[:3].argmax())


def test_resume_warns_if_the_dataset_cannot_be_fingerprinted(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    train(run_dir=tmp_path, until=3, data=Noisy(torch.Generator()))
    assert "cannot be compared" not in caplog.text
    train(run_dir=tmp_path, resume=True, data=Noisy(torch.Generator().manual_seed(5)))
    assert caplog.text.count("cannot be compared") == 1


def test_every_worker_rejects_different_data(tmp_path: Path) -> None:
    x, y = classes()
    train(run_dir=tmp_path, epochs=1)
    refused: list[str] = []

    def worker(world: Any) -> None:
        try:
            train(world, run_dir=tmp_path, resume=True, data=(x * 2, y), close=False)
        except shoal.UsageError as error:
            refused.append(str(error))

    run_workers(3, worker)
    assert len(refused) == 3 and len(set(refused)) == 1


def test_resume_with_a_dataset_per_epoch(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The data may change between epochs, but not within one."""
    x, y = classes()
    model = classifier()
    fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), run_dir=tmp_path)
    for epoch in fleet.epochs(2):
        for inputs, labels in fleet.batches((x * (1 + epoch), y), local_batch=8):
            fleet.backward(torch.nn.functional.cross_entropy(model(inputs), labels))
            fleet.step()
    fleet.close()
    caplog.clear()
    train(run_dir=tmp_path, resume=True, optimizer="sgd", epochs=3, data=(x * 3, y))
    assert "changed at the resume" in caplog.text


def train_on_subsets(select, epochs, **options):
    torch.manual_seed(0)
    model = classifier()
    with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), **options) as fleet:
        for epoch in fleet.epochs(epochs):
            for inputs, labels in fleet.batches(select(epoch), local_batch=8):
                fleet.backward(torch.nn.functional.cross_entropy(model(inputs), labels))
                fleet.step()
    return model.state_dict()


@pytest.mark.parametrize("first_change", [1, 2])
def test_resume_just_before_the_script_first_changes_its_data(tmp_path, first_change):
    data = TensorDataset(*classes())

    def select(epoch):
        return Subset(data, range(16) if epoch < first_change else range(8, 24))

    train_on_subsets(select, first_change, run_dir=tmp_path)
    other_split = select(first_change)
    with pytest.raises(shoal.UsageError, match="a Subset has other indices"):
        train_on_subsets(lambda _: other_split, 3, run_dir=tmp_path, resume=True)
    resumed = train_on_subsets(select, 3, run_dir=tmp_path, resume=True)
    torch.testing.assert_close(resumed, train_on_subsets(select, 3), rtol=0, atol=0)


class Harder:
    """One set whose samples change with the epoch, as a curriculum's do."""

    def __init__(self) -> None:
        self.epoch = 0

    def __len__(self) -> int:
        return 100

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return classes()[0][index] * (1 + self.epoch), index % 3


@pytest.mark.slow
def test_resume_with_a_curriculum_dataset(tmp_path: Path) -> None:
    """An epoch has 13 steps, and the run stops during the second epoch."""
    for until in (16, 100):
        model, data = classifier(), Harder()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        fleet = shoal.init(model, optimizer, run_dir=tmp_path, resume=True)
        for data.epoch in fleet.epochs(3):
            for inputs, labels in fleet.batches(data, local_batch=8):
                fleet.backward(torch.nn.functional.cross_entropy(model(inputs), labels))
                fleet.step()
                if fleet.step_count >= until:
                    break
        fleet.close()
    assert fleet.samples_seen == 300


def test_resume_skips_a_truncated_checkpoint(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    train(run_dir=tmp_path, until=3)
    train(run_dir=tmp_path, resume=True, until=6)
    assert steps(tmp_path) == [3, 6]
    damage(newest(tmp_path), "cut")
    run = train(run_dir=tmp_path, resume=True)
    assert "step-000000000006 is damaged" in caplog.text
    assert run.fleet.samples_seen == 200 and same_bits(run.model, train().model)


def test_a_diverging_run_keeps_its_last_good_checkpoint(tmp_path: Path) -> None:
    def loss(model: torch.nn.Module, batch: Any) -> torch.Tensor:
        value = torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
        loss.calls += 1  # type: ignore[attr-defined]
        return value * float("inf") if loss.calls == 6 else value  # type: ignore[attr-defined]

    loss.calls = 0  # type: ignore[attr-defined]
    train(run_dir=tmp_path, until=3, loss=loss)
    kept = digest(Checkpointer(tmp_path / "checkpoints", every_seconds=60).load_newest())
    model = classifier()
    with pytest.raises(shoal.DivergedError, match=r"step 5 .*last good checkpoint is kept. Try"):
        train(run_dir=tmp_path, resume=True, loss=loss, model=model)
    assert steps(tmp_path) == [3]
    assert digest(Checkpointer(tmp_path / "checkpoints", every_seconds=60).load_newest()) == kept
    assert same_bits(model, train(until=5).model)


def test_a_world_that_has_too_few_workers_leaves_a_checkpoint(tmp_path: Path) -> None:
    script = [VirtualEvent(kind="leave", workers=2, at_step=4)]
    with pytest.raises(shoal.ResumableStop):
        train(VirtualWorld(2, script), run_dir=tmp_path, local_batch=4)
    assert steps(tmp_path) == [4]


@pytest.mark.slow
def test_save_writes_the_complete_model(tmp_path: Path) -> None:
    compiled = torch.compile(classifier(norm=True), backend="eager")
    run = train(model=compiled, epochs=1, close=False)
    run.fleet.save(tmp_path / "sub" / "model.safetensors")
    run.fleet.close()
    loaded = load_file(tmp_path / "sub" / "model.safetensors")
    plain_names = classifier(norm=True).state_dict()
    assert set(loaded) == set(plain_names)
    assert torch.equal(loaded["0.weight"], run.model._orig_mod[0].weight.detach())
    assert [p.name for p in (tmp_path / "sub").iterdir()] == ["model.safetensors"]


def test_only_the_primary_saves(tmp_path: Path) -> None:
    def worker(world: Any) -> bool:
        run = train(world, model=classifier(seed=world.number), epochs=1, close=False)
        run.fleet.save(tmp_path / f"{world.number}.safetensors")
        primary = run.fleet.is_primary
        run.fleet.close()
        return primary

    assert run_workers(3, worker) == [True, False, False]
    assert [p.name for p in tmp_path.iterdir()] == ["0.safetensors"]


def test_tied_weights_are_saved_under_each_name(tmp_path: Path) -> None:
    model = torch.nn.ModuleDict(
        {"a": torch.nn.Linear(2, 2, bias=False), "b": torch.nn.Linear(2, 2)}
    )
    model["b"].weight = model["a"].weight
    with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1)) as fleet:
        fleet.save(tmp_path / "m.safetensors")
    loaded = load_file(tmp_path / "m.safetensors")
    assert torch.equal(loaded["a.weight"], loaded["b.weight"])


def test_the_final_model_does_not_overwrite_a_user_file(tmp_path: Path) -> None:
    model = classifier()
    path = tmp_path / "model.safetensors"
    write_weights(model, path)
    write_final_weights(classifier(seed=9), path)
    assert torch.equal(load_file(path)["0.weight"], model.state_dict()["0.weight"])
    path.unlink()
    write_final_weights(model, path)
    other = classifier(seed=9)
    write_final_weights(other, path)
    assert torch.equal(load_file(path)["0.weight"], other.state_dict()["0.weight"])


def test_failing_to_write_the_final_model_raises_at_the_close(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(*_: object) -> None:
        raise SafetensorError("No space left on device")

    monkeypatch.setattr(model_file, "save_file", full)
    with pytest.raises(shoal.ShoalError, match=r"final model.*No space left.*resume"):
        train(run_dir=tmp_path)
    assert "Could not write the final model" in caplog.text
    assert [path.name for path in tmp_path.glob("*model*")] == []
