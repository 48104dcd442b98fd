"""Measure steps to a goal against batch size, tuning each batch size separately."""

from shoal.study.grid import Grid
from shoal.study.run import run_study
from shoal.study.spec import StudySpec
from shoal.study.spec_file import load_spec
from shoal.trials.curve_spec import CurveSpec
from shoal.trials.records import Budget, Goal
from shoal.trials.space import Discrete, Integer, Linear, Log, ReverseLog, Space
from shoal.workloads.load import load_workload
from shoal.workloads.metrics import SetMetric
from shoal.workloads.study_ghost_norm import GhostBatchNorm, ghost_batch_norm
from shoal.workloads.study_workload import Workload, classification_error, cross_entropy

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
