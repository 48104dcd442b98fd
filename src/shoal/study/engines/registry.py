"""Create engines by name."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, get_args

from shoal._support.config import check_choice
from shoal.study.engines.contract import Engine
from shoal.study.engines.cuda_graphs import CudaGraphRecorder, GraphRecorder, RecordedProgram
from shoal.study.engines.eager import EagerEngine
from shoal.study.engines.layers import LayersProgram
from shoal.study.engines.parameter_stack import NotStackable, RowLayout
from shoal.study.engines.stacked import StackedEngine, StackedProgram, VmapProgram
from shoal.study.engines.task import Task

EngineName = Literal["pool", "vmap", "layers"]


@dataclass(frozen=True, kw_only=True)
class EngineConfig:
    """An engine and its stack size.

    Attributes:
        slots: Trials per stack; 1 for ``pool``.
        sizes: Allowed rows per call, ascending and ending with ``slots``. Default: only ``slots``.
    """

    engine: EngineName
    slots: int = 1
    sizes: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        check_choice(self.engine, get_args(EngineName), "engine")
        object.__setattr__(self, "sizes", tuple(self.sizes))

    def __str__(self) -> str:
        return self.engine if self.engine == "pool" else f"{self.engine}-{self.slots}"


def build_engine(
    task: Task, candidate: EngineConfig, *, recorder: GraphRecorder | None = None
) -> Engine:
    """Create an empty engine. On a GPU, ``recorder`` defaults to CUDA graphs.

    Raises:
        NotStackable: The engine cannot train this model.
        UsageError: The slots or sizes are invalid.
    """
    if candidate.engine == "pool":
        return EagerEngine(task)
    if not task.is_stackable:
        raise NotStackable("its workload or curve needs the eager loop")
    layout = RowLayout(task.initial(0))
    program: StackedProgram
    if candidate.engine == "layers":
        program = LayersProgram(task, layout, candidate.slots)
    else:
        program = VmapProgram(task, layout)
    if recorder is None and task.device.type == "cuda":
        recorder = CudaGraphRecorder(task.device)
    if recorder is not None:
        program = RecordedProgram(program, recorder)
    return StackedEngine(
        candidate.engine, task, layout, program, slots=candidate.slots, sizes=candidate.sizes
    )
