"""Measure steps to a goal against batch size, tuning each batch size separately.

The public names are imported on first use, because a file that only defines a workload needs
neither SciPy nor DuckDB.
"""

from typing import TYPE_CHECKING

from shoal._support.lazy import export_lazily

if TYPE_CHECKING:
    from shoal.study.grid import Grid
    from shoal.study.run import run_study
    from shoal.study.spec import StudySpec
    from shoal.study.spec_file import load_spec
    from shoal.trials.curve_spec import CurveSpec
    from shoal.trials.records import Budget, Goal
    from shoal.trials.space import Discrete, Integer, Linear, Log, ReverseLog, Space
    from shoal.workloads.ghost_norm import GhostBatchNorm, ghost_batch_norm
    from shoal.workloads.load import load_workload
    from shoal.workloads.metrics import SetMetric
    from shoal.workloads.workload import Workload, classification_error, cross_entropy

_EXPORTS = {
    "shoal.study.grid": ["Grid"],
    "shoal.study.run": ["run_study"],
    "shoal.study.spec": ["StudySpec"],
    "shoal.study.spec_file": ["load_spec"],
    "shoal.trials.curve_spec": ["CurveSpec"],
    "shoal.trials.records": ["Budget", "Goal"],
    "shoal.trials.space": ["Discrete", "Integer", "Linear", "Log", "ReverseLog", "Space"],
    "shoal.workloads.ghost_norm": ["GhostBatchNorm", "ghost_batch_norm"],
    "shoal.workloads.load": ["load_workload"],
    "shoal.workloads.metrics": ["SetMetric"],
    "shoal.workloads.workload": ["Workload", "classification_error", "cross_entropy"],
}
__getattr__, __dir__, __all__ = export_lazily(__name__, _EXPORTS)  # pyright: ignore[reportUnsupportedDunderAll]
