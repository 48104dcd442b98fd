"""The long experiment on a few synthetic images."""

import functools
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from shoal.data import Order
from shoal.errors import ResumableStop, UsageError
from shoal.papers.reproduce.dynamic import long
from shoal.papers.reproduce.dynamic.long import build_cnn, evaluate
from shoal.papers.reproduce.paper import load_paper, merge
from shoal.papers.reproduce.runs import train_method
from tests.reproduce.support import run, select, shown

SMALL = {"seeds": [1, 2, 3], "training": {"epochs": 3, "block_epochs": 1, "worker_samples": 4}}
PAPER = select("dynamic", {"long": SMALL})
SETTINGS = PAPER.experiments[0].settings
FULL = load_paper("dynamic").experiments[2].settings["training"]


@pytest.fixture
def images(monkeypatch: pytest.MonkeyPatch):
    labels = torch.arange(90) % 10
    pixels = torch.randn(90, 1, 28, 28, generator=torch.Generator().manual_seed(0))
    task = SimpleNamespace(train=(pixels[:70], labels[:70]), test=(pixels[70:], labels[70:]))
    monkeypatch.setattr(long, "load_images", lambda: task)
    return task


def test_static_run_equals_a_plain_loop(images) -> None:
    found = train_method(SETTINGS, "static-1x", 0.01, 1)
    model = build_cnn(1)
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
                model(images.train[0][chosen]), images.train[1][chosen]
            ).backward()
            optimizer.step()
            samples += len(chosen)
    accuracy, loss = evaluate(model, *images.test)
    assert found["accuracy"] == pytest.approx(accuracy)
    assert found["test_loss"] == pytest.approx(loss, rel=1e-5)
    assert found["steps"] == 3 * 18 and found["workers"] == [[0, 1]]


def test_large_batch_equals_sharded_workers(images) -> None:
    model = build_cnn(5)
    inputs, labels = images.train[0][:22], images.train[1][:22]
    nn.functional.cross_entropy(model(inputs), labels).backward()
    whole = [parameter.grad.clone() for parameter in model.parameters()]
    model.zero_grad()
    for x, y in zip(inputs.split(4), labels.split(4), strict=True):
        loss = nn.functional.cross_entropy(model(x), y) * (len(y) / 22)
        loss.backward()
    for gradient, parameter in zip(whole, model.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad, gradient, rtol=1e-4, atol=1e-6)


def test_drawn_workers_depend_on_seed_and_block_alone_and_cover_1_to_16() -> None:
    workers = functools.partial(long.count_workers, FULL, "drawn")
    draws = [[workers(seed, 2 * block, 0) for block in range(40)] for seed in range(20)]
    assert {number for row in draws for number in row} == set(range(1, 17))
    assert workers(7, 4, 0) == workers(7, 5, 999)
    assert len({tuple(row) for row in draws}) == 20


def test_spot_trace_drops_and_repeats() -> None:
    first = [
        long.count_workers(FULL, "trace", 0, 0, row * FULL["trace_row_steps"]) for row in range(5)
    ]
    assert first == [16, 16, 10, 9, 8]
    assert long.count_workers(FULL, "trace", 0, 0, 2 * FULL["trace_row_steps"] - 1) == 16
    length = len(FULL["trace"]) * FULL["trace_row_steps"]
    assert long.count_workers(FULL, "trace", 0, 0, length + 300) == long.count_workers(
        FULL, "trace", 0, 0, 300
    )
    assert set(FULL["trace"]) <= set(range(1, 17))


@pytest.mark.slow
@pytest.mark.release_check
def test_stopped_experiment_resumes_and_needs_every_run(images, tmp_path: Path) -> None:
    with pytest.raises(ResumableStop, match="2 of 15"):
        run(PAPER, tmp_path, is_long=True, long_limit=2)
    stamps = {path: path.stat().st_mtime_ns for path in (tmp_path / "long").iterdir()}
    assert {path.stem for path in stamps} == {"static-1x-1", "drawn-linear-at-once-1"}
    with pytest.raises(ResumableStop, match="14 of 15"):
        run(PAPER, tmp_path, is_long=True, long_limit=12)
    assert (tmp_path / "result.json").read_text().count("14 of 15") == 4
    result = run(PAPER, tmp_path, is_long=True)
    assert all(path.stat().st_mtime_ns == stamp for path, stamp in stamps.items())
    assert {claim.seeds for claim in result.claims} == {(1, 2, 3)}
    alone = train_method(SETTINGS, "drawn-dynamic", 0.01, 3)
    assert alone.items() <= result.raw["long"]["drawn-dynamic-3"].items()
    with pytest.raises(UsageError, match="other settings"):
        run(
            select("dynamic", {"long": merge(SMALL, {"training": {"lr": 0.02}})}),
            tmp_path,
            is_long=True,
        )
    assert not run(
        select("dynamic", {"long": SMALL | {"seeds": [1, 2, 3, 4]}}), tmp_path, is_long=True
    ).not_run


@pytest.mark.parametrize(
    ("accuracy", "spike", "expected"),
    [
        (89.5, 0.5, [True, True]),
        (89.4, 0.1, [False, True]),
        (90, 0.51, [True, False]),
        (90, None, [True, False]),
    ],
)
def test_thresholds(accuracy, spike, expected) -> None:
    runs = {name: {"accuracy": 90.0, "spike": 1.0} for name in SETTINGS["methods"]}
    runs |= {name: {"accuracy": accuracy, "spike": spike} for name in runs if "dynamic" in name}
    found = {name: long.collect_metrics([one] * 3) for name, one in runs.items()}
    assert [shown(PAPER, f"F{n}", found) for n in range(1, 5)] == expected * 2
