"""Training recipes: a workload and its training settings, as data."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from shoal.study.workloads.workload import Workload

__all__ = ["workload"]


def workload(recipe: str, variants: Sequence[str] = (), **parameters: Any) -> Workload:
    """Build a built-in recipe's workload. Studies and simulations name it ``shoal.recipes:workload``.

    Args:
        parameters: ``data``, the data set's directory, and other ``workload_parameters`` to override.
    """
    from shoal.study.recipes.config import find_recipe
    from shoal.study.workloads.load import load_workload

    found = find_recipe(recipe)
    for variant in variants:
        found = found.select(variant)
    settings = found.settings
    # In a run the fleet provides ghost BatchNorm. Here it has to be part of the model.
    if size := settings.get("batch_norm", "").partition("ghost:")[2]:
        parameters.setdefault("ghost_batch", int(size))
    return load_workload(settings["workload"], settings["workload_parameters"] | parameters)
