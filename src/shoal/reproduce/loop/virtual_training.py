"""Train on virtual workers whose availability follows a random trace in simulated time."""

from __future__ import annotations

import logging
import math
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from random import Random
from typing import Any

from torch import nn

from shoal.distributed.virtual import VirtualWorld
from shoal.errors import DivergedError
from shoal.fleet.init import init
from shoal.reproduce.claims import Settings
from shoal.scaling import Dynamic, Linear, Measured
from shoal.scaling.measured import interpolate_lr
from shoal.study.advise.step_time import StepTime
from shoal.study.recipes.training import create_optimizer
from shoal.study.spec import StudySpec
from shoal.study.spec_file import open_study


@cache
def load_study(study: Path) -> StudySpec:
    """Open a study once per process, so that its data is loaded once."""
    return open_study(study)[1]


def has_reached_goal(spec: StudySpec, model: nn.Module, step: int) -> bool:
    """Test the goal as the study does, only at the steps of its grid."""
    split, _, metric = spec.hardest_goal.metric.partition("/")
    return (
        step in spec.grid and spec.resolved.evaluate(model, split)[metric] < spec.hardest_goal.value
    )


def model_step_time(design: Settings, spec: StudySpec) -> StepTime:
    size = sum(p.nbytes for p in spec.resolved.build(0).parameters())
    return StepTime(compute_seconds=design["compute_seconds"]).with_link(design["link"], size)


def train_on_trace(
    design: Settings, study: Path, method: str, batch: int, seed: int
) -> dict[str, object]:
    """Return the simulated time and cost to the goal, which are None if the run missed it.

    A baseline takes the study's learning rate at ``batch``, its reference or constant batch.
    """
    spec, rule = load_study(study), Measured(study)
    workload, advice, step_time = spec.resolved, rule.advice, model_step_time(design, spec)
    options: dict[str, Any] = {
        "advised": {"scaling": rule, "batch_policy": "advised"},
        "dynamic": {"scaling": Dynamic(reference_batch=batch)},
        "linear": {"scaling": Linear(reference_batch=batch)},
        "constant": {"batch_policy": f"constant:{batch}"},
    }[method]
    settings = dict(advice.optimizer)
    if method != "advised":
        effective = interpolate_lr(advice.global_batches, advice.effective_lrs, batch)
        settings["lr"] = effective * (1 - settings.get("momentum", 0.0))

    def count_available(period: int) -> int:
        return Random(f"{seed} {period}").randint(1, design["most_workers"])

    model, world = workload.build(seed), VirtualWorld(count_available(0))
    optimizer = create_optimizer(model, **settings)
    seconds, cost, period, passes = 0.0, 0.0, 0, 0
    history: list[tuple[float, int]] = []
    result: dict[str, object] = {"seconds": None, "worker_seconds": None, "steps": None}
    with ExitStack() as stack, suppress(DivergedError):
        log = logging.getLogger("shoal.fleet.records.recorder")  # It warns of every resize.
        stack.callback(log.setLevel, log.level)
        log.setLevel(logging.ERROR)
        fleet = stack.enter_context(
            init(model, optimizer, world=world, seed=seed, device="cpu", **options)
        )
        for samples in fleet.steps(
            workload.dataset("train"),
            max_steps=math.ceil(design["limit_seconds"] / design["compute_seconds"]),
            local_batch=design["local_batch"],
            drop_last=True,
        ):
            workers, passes = fleet.workers, passes + 1
            fleet.backward(workload.batch_loss(model, samples)[0])
            if not fleet.step():
                continue
            taken = math.ceil(passes / workers) * step_time.compute_seconds
            taken += step_time.communication_seconds(workers)
            seconds, cost, passes = seconds + taken, cost + workers * taken, 0
            history.append((seconds, workers))
            if seconds > design["limit_seconds"]:
                fleet.stop()
            elif has_reached_goal(spec, model, fleet.step_count):
                result = {"seconds": seconds, "worker_seconds": cost, "steps": fleet.step_count}
                fleet.stop()
            elif (now := int(seconds / design["change_seconds"])) != period:
                period = now
                world.resize(count_available(period))
    return {**result, "history": history}
