"""The long experiment on a few synthetic images."""

import io
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from shoal.data import Order
from shoal.errors import UsageError
from shoal.reproduce.dynamic import long
from shoal.reproduce.dynamic.long import DynamicLongSettings, FashionImages
from shoal.reproduce.harness import ExperimentContext, ReproductionOptions
from shoal.reproduce.problems.fashion_cnn import SmallCNN, evaluate
from shoal.reproduce.result import ClaimVerdict

SETTINGS = DynamicLongSettings(seeds=(1, 2, 3), epochs=3, block_epochs=1, worker_samples=4)


@pytest.fixture
def images(made_up_images: FashionImages, monkeypatch: pytest.MonkeyPatch) -> FashionImages:
    monkeypatch.setattr(long, "load_images", lambda: made_up_images)
    return made_up_images


@pytest.fixture(scope="module")
def made_up_images() -> FashionImages:
    generator = torch.Generator().manual_seed(0)
    labels = torch.arange(90) % 10
    pixels = torch.randn(90, 1, 28, 28, generator=generator)
    return FashionImages(
        train=pixels[:70], train_labels=labels[:70], test=pixels[70:], test_labels=labels[70:]
    )


def cell(scenario: str, method: str, seed: int = 1) -> long.FashionRun:
    return long.FashionRun(scenario=scenario, method=method, seed=seed)


def test_static_run_equals_a_plain_loop(images: FashionImages) -> None:
    found = long.train_and_evaluate(cell("static", "1x"), SETTINGS)
    model = SmallCNN(1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, weight_decay=1e-4)
    samples, total, warmup = 0, 210, 70
    for epoch in range(3):
        order = torch.from_numpy(Order(n=70, seed=1, epoch=epoch).take(0, 70))
        for chosen in order.split(4):
            after = (samples - warmup) / (total - warmup)
            factor = samples / warmup if samples < warmup else 0.5 * (1 + np.cos(np.pi * after))
            optimizer.param_groups[0]["lr"] = 0.01 * factor
            optimizer.zero_grad()
            nn.functional.cross_entropy(
                model(images.train[chosen]), images.train_labels[chosen]
            ).backward()
            optimizer.step()
            samples += len(chosen)
    accuracy, loss = evaluate(model, images.test, images.test_labels)
    assert found["accuracy"] == pytest.approx(accuracy)
    assert found["test_loss"] == pytest.approx(loss, rel=1e-5)
    assert found["steps"] == 3 * 18 and found["workers"] == [[0, 1]]


def test_large_batch_equals_sharded_workers(images: FashionImages) -> None:
    model = SmallCNN(5)
    inputs, labels = images.train[:22], images.train_labels[:22]
    nn.functional.cross_entropy(model(inputs), labels).backward()
    whole = [parameter.grad.clone() for parameter in model.parameters()]
    model.zero_grad()
    for x, y in zip(inputs.split(4), labels.split(4), strict=True):
        loss = nn.functional.cross_entropy(model(x), y) * (len(y) / 22)
        loss.backward()
    for gradient, parameter in zip(whole, model.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad, gradient, rtol=1e-4, atol=1e-6)


def test_drawn_workers_depend_on_seed_and_block_alone_and_cover_1_to_16() -> None:
    workers = long.availability("drawn", DynamicLongSettings())
    draws = [[workers(seed, 2 * block, 0) for block in range(40)] for seed in range(20)]
    assert {number for row in draws for number in row} == set(range(1, 17))
    assert workers(7, 4, 0) == workers(7, 5, 999)
    assert len({tuple(row) for row in draws}) == 20


def test_spot_trace_drops_and_repeats() -> None:
    first = [long.spot_workers(row * long.SPOT_ROW_STEPS) for row in range(5)]
    assert first == [16, 16, 10, 9, 8]
    assert long.spot_workers(2 * long.SPOT_ROW_STEPS - 1) == 16
    length = len(long.SPOT_TRACE) * long.SPOT_ROW_STEPS
    assert long.spot_workers(length + 300) == long.spot_workers(300)
    assert set(long.SPOT_TRACE) <= set(range(1, 17))


def run(directory: Path, most_cells: int | None = None) -> tuple[long.Finished, str]:
    stream = io.StringIO()
    options = ReproductionOptions(directory=directory, processes=1, long_limit=most_cells)
    finished = long.run_long(SETTINGS, ExperimentContext(options, stream))
    return finished, stream.getvalue()


@pytest.mark.slow
def test_stopped_experiment_resumes(images: FashionImages, tmp_path: Path) -> None:
    first, _ = run(tmp_path, most_cells=2)
    assert list(first) == ["static-1x-1", "drawn-linear-at-once-1"]
    stamps = {path: path.stat().st_mtime_ns for path in (tmp_path / "long").iterdir()}
    everything, output = run(tmp_path)
    assert len(everything) == 15
    assert output.count(": cached") == 2
    assert all(path.stat().st_mtime_ns == stamp for path, stamp in stamps.items())
    alone = long.train_and_evaluate(cell("drawn", "dynamic", 3), SETTINGS)
    kept = dict(everything["drawn-dynamic-3"])
    assert {**alone, "seconds": None} == {**kept, "seconds": None}


def test_cache_with_other_settings_is_rejected(images: FashionImages, tmp_path: Path) -> None:
    run(tmp_path, most_cells=1)
    other = DynamicLongSettings(
        seeds=(1, 2, 3), epochs=3, block_epochs=1, worker_samples=4, lr=0.02
    )
    store = long.open_cache(tmp_path / "long", other, images)
    with pytest.raises(UsageError, match="other settings"):
        store.read("static-1x-1")
    more_seeds = DynamicLongSettings(seeds=(1, 2, 3, 4), epochs=3, block_epochs=1, worker_samples=4)
    assert long.open_cache(tmp_path / "long", more_seeds, images).read("static-1x-1")


def made_up(seeds: int, *, dynamic: float = 90.0, spike: float | None = 0.1) -> long.Finished:
    finished: long.Finished = {}
    for one in long.list_runs(SETTINGS):
        if one.seed <= seeds:
            is_dynamic = one.method == "dynamic"
            finished[one.name] = {
                "accuracy": dynamic if is_dynamic else 90.0,
                "spike": spike if is_dynamic else 1.0,
            }
    return finished


def test_verdicts_need_three_complete_seeds() -> None:
    def verdicts(finished: long.Finished) -> list[ClaimVerdict]:
        return [claim.verdict for claim in long.judge_long(SETTINGS, finished)]

    assert verdicts({}) == [ClaimVerdict.NOT_RUN] * 4
    assert verdicts(made_up(2)) == [ClaimVerdict.NOT_RUN] * 4
    partial = made_up(3)
    del partial["trace-dynamic-3"]
    assert verdicts(partial) == [ClaimVerdict.NOT_RUN] * 4
    assert verdicts(made_up(3)) == [ClaimVerdict.SHOWN] * 4
    assert long.judge_long(SETTINGS, made_up(3))[0].seeds == (1, 2, 3)
    shown, missed = ClaimVerdict.SHOWN, ClaimVerdict.NOT_SHOWN
    assert verdicts(made_up(3, dynamic=89.5)) == [shown] * 4
    assert verdicts(made_up(3, dynamic=89.4)) == [missed, shown, missed, shown]
    assert verdicts(made_up(3, spike=0.5)) == [shown] * 4
    assert verdicts(made_up(3, spike=0.51)) == [shown, missed, shown, missed]
    assert verdicts(made_up(3, spike=None)) == [shown, missed, shown, missed]
