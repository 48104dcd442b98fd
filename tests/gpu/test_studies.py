"""Training and evaluating the trials of a study on a GPU."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from shoal.study.engines.autotuning import EngineRejection, trained, trials_of, verify_engine
from shoal.study.engines.contract import Engine
from shoal.study.engines.registry import EngineConfig, EngineName, build_engine
from shoal.study.engines.task import Task
from shoal.study.execution.device import exact_arithmetic
from shoal.study.execution.evaluation import TrialEvaluator
from shoal.study.trials.records import Evaluation, Goal
from tests.engines.tape import Tape
from tests.engines.test_engines import curve, image_net, mlp, workload
from tests.gpu.devices import GPU, IS_REAL, IS_SIMULATED, ON_GPU, needs_cuda_build, needs_real_gpu

pytestmark = ON_GPU


def measured(
    device: str, engine: EngineName, model: Any, inputs: tuple[int, ...]
) -> tuple[list[dict[int, Evaluation]], list[dict[str, torch.Tensor]]]:
    """Return the evaluations and weights of three trials, one of them restored from a checkpoint."""
    task = Task(
        workload=workload(model, inputs=inputs),
        curve=curve("nesterov"),
        global_batch=4,
        device=torch.device(device),
    )
    candidate = EngineConfig(engine=engine, slots=1 if engine == "pool" else 4)
    made = build_engine(
        task, candidate, recorder=Tape() if not IS_REAL or device == "cpu" else None
    )
    goals = [Goal(metric="val/classification_error", value=0.1)]
    evaluator = TrialEvaluator(task.workload, goals, full=True, device=task.device)
    trials = trials_of(task, 3, reach=0.5)
    for trial in trials:
        made.admit(trial)
    found = [evaluator.evaluate_portion(made, {trial.id: 0 for trial in trials})]
    for step in (2, 5):
        made.advance({trial.id: step for trial in trials})
        found.append(evaluator.evaluate_portion(made, {trial.id: step for trial in trials}))
        saved = made.save(0)
        made.release(0)
        made.admit(trials[0], saved)
    return found, [dict(made.save(trial.id).tensors) for trial in trials]


@pytest.mark.parametrize("engine", ["pool", "vmap", "layers"])
@pytest.mark.parametrize(("model", "inputs"), [(mlp, (12,)), (image_net, (2, 8, 8))])
def test_cuda_matches_cpu(engine: EngineName, model: Any, inputs: tuple[int, ...]) -> None:
    here, weights = measured("cpu", engine, model, inputs)
    there, also = measured("cuda", engine, model, inputs)
    for ours, others in zip(here, there, strict=True):
        for number, evaluation in ours.items():
            found = others[number].metrics
            assert found.keys() == evaluation.metrics.keys()
            for name, metric in evaluation.metrics.items():
                # CPU convolutions are evaluated in channels-last layout.
                assert found[name].value == pytest.approx(
                    metric.value, rel=1e-5 if IS_SIMULATED else 1e-3
                )
    for mine, theirs in zip(weights, also, strict=True):
        torch.testing.assert_close(theirs, mine, rtol=1e-5, atol=1e-6 if IS_SIMULATED else 1e-3)


@needs_real_gpu
@pytest.mark.parametrize("engine", ["layers", "vmap"])
@pytest.mark.parametrize(("model", "inputs"), [(mlp, (12,)), (image_net, (2, 8, 8))])
def test_stacks_in_cuda_graphs_train_as_the_plain_loop_does(
    engine: Any, model: Any, inputs: tuple[int, ...]
) -> None:
    with exact_arithmetic(GPU):
        task = Task(
            workload=workload(model, inputs=inputs),
            curve=curve("nesterov"),
            global_batch=8,
            device=GPU,
        )
        found = verify_engine(task, EngineConfig(engine=engine, slots=8))
    assert not isinstance(found, EngineRejection), found.reason


class Plainly:
    """Runs steps eagerly."""

    def run(self, work: Any) -> None:
        work()

    def record(self, work: Any) -> Any:
        return work


@needs_real_gpu
def test_a_cuda_graph_replays_bit_exactly() -> None:
    with exact_arithmetic(GPU):
        task = Task(workload=workload(mlp), curve=curve("adamw"), global_batch=8, device=GPU)
        trials, candidate = trials_of(task, 4, reach=0.5), EngineConfig(engine="layers", slots=4)

        def weights(engine: Engine) -> dict[int, dict[str, torch.Tensor]]:
            return trained(engine, trials, 20)

        recorded = weights(build_engine(task, candidate))
        plain = weights(build_engine(task, candidate, recorder=Plainly()))
    for number, tensors in plain.items():
        assert all(torch.equal(value, recorded[number][name]) for name, value in tensors.items())


STUDY = """
name = "gpu"
workload = "digits_mlp"
global_batches = [32, 128]
budget = { trials = 4, draw_limit = 16, max_steps = 300 }
goals = [{ metric = "val/cross_entropy_error", value = 0.5 }]
curves.sgd.space.lr = { scale = "log", min = 0.1, max = 1.0 }
"""


@needs_cuda_build
def test_a_study_runs(tmp_path: Path, monkeypatch) -> None:
    first_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", first_gpu)
    (tmp_path / "study.toml").write_text(STUDY)
    command = ["study", "run", "study.toml", "--out", "study", "--device", "cuda"]
    subprocess.run([sys.executable, "-m", "shoal", *command], check=True, cwd=tmp_path, timeout=200)
