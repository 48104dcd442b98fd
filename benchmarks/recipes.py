"""A recipe's step on one worker against the plain loop, and what its CIFAR-10 pipeline saves."""

from __future__ import annotations

import time
from collections.abc import Sequence

import numpy as np
import torch
from torch.utils.data import DataLoader

from benchmarks.pairing import paired
from shoal.papers.recipes.config import parse_command
from shoal.papers.recipes.data import MEAN, STD
from shoal.papers.recipes.libraries import require
from shoal.papers.recipes.models import cnn7
from shoal.papers.recipes.training import (
    create_fleet,
    create_optimizer,
    open_workload,
    train_batches,
    uses_cpu_bf16,
)

GROUPS = ("step", "cnn7")
RECIPE = "resnet8-cifar10"
BATCH = 64


def run(groups: Sequence[str], *, quick: bool) -> list[dict[str, object]]:
    measures = {"step": _measure_step, "cnn7": _measure_cnn7}
    return [row for group in groups for row in measures[group](2 if quick else 30)]


def _measure_cnn7(pairs: int) -> list[dict[str, object]]:
    """Load a batch and compute its gradient, against torchvision's transforms and a plain model."""
    recipe, v2 = parse_command("cnn7-cifar10", ["--smoke"]), require("torchvision.transforms.v2")
    steps = [v2.ToImage(), v2.RandomCrop(28), v2.RandomHorizontalFlip()]
    steps += [v2.ToDtype(torch.float32, scale=True), v2.Normalize(MEAN, STD), v2.ToPureTensor()]
    transform = v2.Compose(steps)
    images = np.random.default_rng(0).integers(256, size=(128, 32, 32, 3), dtype=np.uint8)
    loading, ours, theirs = [], [], []
    with open_workload(recipe) as workload:
        model, plain = workload.build(0), cnn7(10)
        for _ in range(pairs + 1):
            marks = [time.process_time()]
            (batch,) = workload.batches("train", np.arange(len(images)))
            marks.append(time.process_time())
            with torch.autocast("cpu", torch.bfloat16, enabled=uses_cpu_bf16(recipe)):
                loss, _ = workload.batch_loss(model, batch)
            loss.backward()
            marks.append(time.process_time())
            x = torch.stack([transform(image) for image in images])
            workload.loss(plain(x), batch[1]).mean().backward()
            start, loaded, done, end = 1e3 * np.array([*marks, time.process_time()])
            loading.append(loaded - start)
            ours.append(done - start)
            theirs.append(end - done)
    rows = (
        paired(
            "cnn7_step", "ms", ours[1:], theirs[1:], peer="torchvision", note="target ratio 0.5"
        ),
        paired("cnn7_loading", "ms", loading[1:], ours[1:], peer="step", note="target ratio 0.05"),
    )
    return [row.as_dict() for row in rows]


def _measure_step(pairs: int) -> list[dict[str, object]]:
    recipe = parse_command(RECIPE, ["--smoke"])
    with open_workload(recipe) as workload:
        model, plain = workload.build(0), workload.build(0)
        optimizer = create_optimizer(plain, **recipe.settings["optimizer"])
        data = workload.dataset("train")
        loader = DataLoader(data, BATCH, shuffle=True, drop_last=True)

        def ours() -> None:
            batches = fleet.batches(
                data, local_batch=BATCH, drop_last=True, collate=workload.collate_fn
            )
            train_batches(fleet, workload, model, None, batches)

        def theirs() -> None:
            for x, y in loader:
                optimizer.zero_grad()
                workload.loss(plain(x), y).mean().backward()
                optimizer.step()

        costs = {ours: [], theirs: []}
        with create_fleet(recipe, workload, model, device="cpu") as fleet:
            for epoch in fleet.epochs(pairs + 1):
                for side in (ours, theirs) if epoch % 2 else (theirs, ours):
                    start = time.perf_counter()
                    side()
                    costs[side].append((time.perf_counter() - start) * 1e3 / len(loader))
        assert fleet.step_count == (pairs + 1) * len(loader)
    warm = (side[1:] for side in costs.values())
    row = paired("recipe_step", "ms", *warm, peer="plain loop", note=f"{RECIPE}; target ratio 1.03")
    return [row.as_dict()]
