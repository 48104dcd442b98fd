"""A recipe's step on one worker against the plain loop, both with data loading."""

from __future__ import annotations

import time
from collections.abc import Sequence

from torch.utils.data import DataLoader

from benchmarks.pairing import paired
from shoal.recipes.config import parse_command
from shoal.recipes.training import create_fleet, create_optimizer, open_workload, train_batches

GROUPS = ("step",)
RECIPE = "resnet8-cifar10"
BATCH = 64


def run(groups: Sequence[str], *, quick: bool) -> list[dict[str, object]]:
    recipe, pairs = parse_command(RECIPE, ["--smoke"]), 2 if quick else 30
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
