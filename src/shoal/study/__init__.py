"""Measure steps to a goal against batch size, tuning each batch size separately.

The public names are imported on first use, because recipes and simulations live in this package too
and need neither SciPy nor DuckDB.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from shoal.study.grid import Grid
    from shoal.study.run import run_study
    from shoal.study.spec import StudySpec
    from shoal.study.spec_file import load_spec
    from shoal.study.trials.curve_spec import CurveSpec
    from shoal.study.trials.records import Budget, Goal
    from shoal.study.trials.space import Discrete, Integer, Linear, Log, ReverseLog, Space
    from shoal.study.workloads.ghost_norm import GhostBatchNorm, ghost_batch_norm
    from shoal.study.workloads.load import load_workload
    from shoal.study.workloads.metrics import SetMetric
    from shoal.study.workloads.workload import Workload, classification_error, cross_entropy

__all__ = [
    "Budget",
    "CurveSpec",
    "Discrete",
    "GhostBatchNorm",
    "Goal",
    "Grid",
    "Integer",
    "Linear",
    "Log",
    "ReverseLog",
    "SetMetric",
    "Space",
    "StudySpec",
    "Workload",
    "classification_error",
    "cross_entropy",
    "ghost_batch_norm",
    "load_spec",
    "load_workload",
    "run_study",
]

_MODULES = (
    "trials.space",
    "trials.records",
    "trials.curve_spec",
    "grid",
    "workloads.metrics",
    "workloads.workload",
    "workloads.ghost_norm",
    "workloads.load",
    "spec",
    "spec_file",
    "run",
)


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module 'shoal.study' has no attribute {name!r}")
    modules = (import_module(f"shoal.study.{module}") for module in _MODULES)
    return next(getattr(module, name) for module in modules if hasattr(module, name))


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
