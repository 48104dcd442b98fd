"""Measure steps to a goal against batch size, tuning each batch size separately.

The public names are imported on first use, because a file that only defines a workload needs
neither SciPy nor DuckDB.
"""

from typing import TYPE_CHECKING

from shoal._support.lazy import export_lazily

if TYPE_CHECKING:
    from shoal.study.grid import Grid as Grid
    from shoal.study.run import run_study as run_study
    from shoal.study.spec import StudySpec as StudySpec
    from shoal.study.spec_file import load_spec as load_spec
    from shoal.study.trials.curve_spec import CurveSpec as CurveSpec
    from shoal.study.trials.records import Budget as Budget, Goal as Goal
    from shoal.study.trials.space import (
        Discrete as Discrete,
        Integer as Integer,
        Linear as Linear,
        Log as Log,
        ReverseLog as ReverseLog,
        Space as Space,
    )
    from shoal.study.workloads.ghost_norm import (
        GhostBatchNorm as GhostBatchNorm,
        ghost_batch_norm as ghost_batch_norm,
    )
    from shoal.study.workloads.load import load_workload as load_workload
    from shoal.study.workloads.metrics import SetMetric as SetMetric
    from shoal.study.workloads.workload import (
        Workload as Workload,
        classification_error as classification_error,
        cross_entropy as cross_entropy,
    )

_EXPORTS = {
    "shoal.study.grid": ["Grid"],
    "shoal.study.run": ["run_study"],
    "shoal.study.spec": ["StudySpec"],
    "shoal.study.spec_file": ["load_spec"],
    "shoal.study.trials.curve_spec": ["CurveSpec"],
    "shoal.study.trials.records": ["Budget", "Goal"],
    "shoal.study.trials.space": ["Discrete", "Integer", "Linear", "Log", "ReverseLog", "Space"],
    "shoal.study.workloads.ghost_norm": ["GhostBatchNorm", "ghost_batch_norm"],
    "shoal.study.workloads.load": ["load_workload"],
    "shoal.study.workloads.metrics": ["SetMetric"],
    "shoal.study.workloads.workload": ["Workload", "classification_error", "cross_entropy"],
}
__getattr__, __dir__, __all__ = export_lazily(__name__, _EXPORTS)  # pyright: ignore[reportUnsupportedDunderAll]
