"""Run searches as ``shoal study run --device cuda`` does, and again with their trials one by one.

The time of a search includes the choice of its engine.
"""

import tempfile
import time
from pathlib import Path

import torch

from benchmarks.gpu.scripts import probe
from shoal.study import Budget, CurveSpec, Goal, Log, ReverseLog, Space, StudySpec
from shoal.study.directory import StudyDirectory
from shoal.study.engines.autotuning import EngineChoice
from shoal.study.engines.registry import EngineConfig
from shoal.study.execution.runner import StudyRunner
from shoal.study.run import begin

ONE_BY_ONE = EngineChoice(
    candidate=EngineConfig(engine="pool"), speedup=1.0, step_seconds={}, seconds=0.0
)


def search(seed: int, *, is_small: bool, is_one_by_one: bool) -> dict[str, object]:
    space = Space({"lr": Log(min=0.03, max=2.0), "momentum": ReverseLog(min=0.0, max=0.95)})
    trials = 4 if is_small else 40
    spec = StudySpec(
        name="gpu",
        workload="digits_mlp",
        curves={"nesterov": CurveSpec(optimizer="nesterov", space=space)},
        global_batches=(16,),
        goals=(Goal(metric="val/cross_entropy_error", value=1.5 if is_small else 0.15),),
        budget=Budget(feasible=trials, draws=4 * trials, steps=100 if is_small else 2000),
        repeats=1,
        seed=seed,
    )
    (key,) = spec.searches()
    with tempfile.TemporaryDirectory() as out:
        directory = StudyDirectory(Path(out))
        spec = begin(directory, spec, confirm_seeds=0, device="cuda")
        if is_one_by_one:
            choice = {"engine": "pool", **ONE_BY_ONE.as_json()}
            directory.write_engine(key.curve, key.global_batch, choice)
        started = time.perf_counter()
        StudyRunner(directory, spec, "bench", torch.device("cuda", 0)).work()
        return {
            "seconds": round(time.perf_counter() - started, 2),
            "is_one_by_one": is_one_by_one,
            "engine": directory.engine_of(key.curve, key.global_batch)["engine"],
            "steps_to_result": directory.end_of(key)["goals"][-1]["steps"],
        }


is_tiny = probe.read_plan().is_tiny
search(0, is_small=True, is_one_by_one=True)  # This starts CUDA and its libraries.
for pair in range(1 if is_tiny else 3):
    for is_one_by_one in (True, False) if pair % 2 else (False, True):
        probe.note(**search(pair, is_small=is_tiny, is_one_by_one=is_one_by_one))
