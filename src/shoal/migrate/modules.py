"""Where the modules are now that earlier releases named in pickles and in references to workloads."""

from __future__ import annotations

from typing import Any, cast

MOVED = {
    "shoal.engines": "shoal.study.engines",
    "shoal.fleet.batch_policy": "shoal.fleet.step.batch_policy",
    "shoal.recipes.tasks": "shoal.papers.recipes.tasks",
    "shoal.reproduce": "shoal.papers.reproduce",
    "shoal.simulation": "shoal.papers.simulation",
    "shoal.simulation.network": "shoal.study.network",
    "shoal.study.recipes": "shoal.recipes",
    "shoal.study.recipes.tasks": "shoal.papers.recipes.tasks",
    "shoal.study.simulation": "shoal.papers.simulation",
    "shoal.study.simulation.network": "shoal.study.network",
    "shoal.sync.contract": "shoal.sync.base",
    "shoal.trials": "shoal.study.trials",
    "shoal.workloads": "shoal.study.workloads",
    "shoal.workloads.study_digits": "shoal.study.workloads.digits",
    "shoal.workloads.study_fashion": "shoal.study.workloads.fashion",
    "shoal.workloads.study_ghost_norm": "shoal.study.workloads.ghost_norm",
    "shoal.workloads.study_registry": "shoal.study.workloads.registry",
    "shoal.workloads.study_workload": "shoal.study.workloads.workload",
}
"""A package's row also covers the modules in it."""


def find_module(name: str) -> str:
    """Return the present name of a stored one.

    Example:
        >>> find_module("shoal.workloads.digits"), find_module("numpy")
        ('shoal.study.workloads.digits', 'numpy')
    """
    package, _, module = name.rpartition(".")
    if name in MOVED or not package:
        return MOVED.get(name, name)
    return f"{find_module(package)}.{module}"


def find_reference(reference: str) -> str:
    """Return the present form of ``package.module:function``. A file's or a built-in name stays."""
    module, colon, name = reference.rpartition(":")
    return f"{find_module(module)}{colon}{name}"


def upgrade_references(settings: Any) -> Any:
    """Return stored settings with the present reference of each ``workload`` in them."""
    if not isinstance(settings, dict):
        return settings
    return {
        key: find_reference(value)
        if key == "workload" and isinstance(value, str)
        else upgrade_references(value)
        for key, value in cast("dict[str, Any]", settings).items()
    }
