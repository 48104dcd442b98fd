"""Resume runs of built-in recipes whose model has changed since they started."""

from __future__ import annotations

import re
from pathlib import Path

from shoal.study.recipes.config import Recipe

# With hidden layers, VGG-16's module 2 is a dropout and has no weight.
_LINEAR_HEAD = re.compile(rb'("|model\.)2\.weight"')


def match_checkpoint(recipe: Recipe, run_dir: Path) -> Recipe:
    """Keep the one-layer VGG-16 head of shoal 0.2.0 if the run's checkpoints have it."""
    parameters = recipe.settings.get("workload_parameters", {})
    is_built_in = recipe.settings["workload"].startswith("shoal.recipes.tasks:")
    if not is_built_in or parameters.get("model") != "vgg16" or "hidden_layers" in parameters:
        return recipe
    states = run_dir.glob("checkpoints/**/step-*/state.json")
    if any(_LINEAR_HEAD.search(path.read_bytes()) for path in states):
        return recipe.override({"workload_parameters": {"hidden_layers": 0}}, "ours")
    return recipe
