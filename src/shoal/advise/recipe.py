"""Write advice as a recipe for ``shoal run``, and check a recipe against a study."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from itertools import zip_longest
from pathlib import Path
from typing import Any

import torch

from shoal.advise.advice import Advice
from shoal.errors import UsageError
from shoal.recipes.config import parse_command
from shoal.recipes.training import open_workload
from shoal.study.spec import StudySpec
from shoal.trials.torch_optimizers import build_optimizer


def check_recipe(spec: StudySpec, reference: str) -> int:
    """Return a recipe's local batch, or raise ``UsageError`` if the study is of another workload."""
    recipe = parse_command(reference)
    with open_workload(recipe) as workload:
        if spec.matches_workload(workload):
            return recipe.settings["local_batch"]
        facts = [
            [*repr(w.build(0)).splitlines(), f"{w.samples('train')} training samples", w.name]
            for w in (spec.resolved, workload)
        ]
    differences = (
        f"it has {ours.strip()!r} where {reference} has {theirs.strip()!r}"
        for ours, theirs in zip_longest(*facts, fillvalue="")
        if ours != theirs
    )
    difference = next(differences, "the data or the source code differs")
    raise UsageError(f"The study is of another workload: {difference}. Run a study of this one.")


def format_recipe(spec: StudySpec, advice: Advice) -> str | None:
    """Return a recipe as TOML, or None if a recipe cannot express the study's workload."""
    curve, option = spec.curves[advice.curve], advice.chosen
    if not isinstance(spec.workload, str) or curve.workload_parameters:
        return None
    workload = spec.workload
    file, _, function = workload.rpartition(":")
    if file.endswith(".py"):
        workload = f"{((spec.base or Path()) / file).resolve()}:{function}"
    settings = dict(option.settings)
    warmup, decay = (
        round(settings.pop(name, 0)) * option.global_batch
        for name in ("warmup_steps", "decay_steps")
    )
    schedule: dict[str, Any] = {"name": curve.schedule, "warmup_samples": warmup}
    if curve.schedule != "constant":
        schedule |= {"total_samples": warmup + decay, "floor": settings.pop("end_factor", 0.0)}
    if curve.optimizer not in ("heavy_ball", "nesterov"):
        # A study numbers the members of tuples, such as beta1, and stores flags as numbers.
        built = build_optimizer(curve.optimizer, [torch.zeros(1, 1, requires_grad=True)], settings)
        settings = {k: v for k, v in settings.items() if k == "clip"} | {
            k: v
            for k, v in built.defaults.items()
            if k in settings or (isinstance(v, tuple) and None not in v)
        }
    recipe = {
        "workload": workload,
        "workload_parameters": spec.workload_parameters,
        "local_batch": advice.local_batch,
        "drop_last": True,
        "max_steps": math.ceil(option.steps.high),
        "optimizer": {"name": curve.optimizer, **settings},
        "schedule": schedule,
    }
    lines = [f"{key} = {_format_value(value)}\n" for key, value in recipe.items()]
    return (
        f"# For --workers {advice.workers}. `shoal advise` overwrites this file.\n{''.join(lines)}"
    )


def _format_value(value: Any) -> str:
    if isinstance(value, Mapping):
        pairs = (f"{_format_value(k)} = {_format_value(v)}" for k, v in value.items())
        return f"{{{', '.join(pairs)}}}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_format_value, value))}]"
    return json.dumps(value, ensure_ascii=False)
