"""Training and evaluation on a simulated CUDA device."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from shoal.engines.registry import EngineConfig, EngineName, build_engine
from shoal.engines.task import Task
from shoal.engines.verification import trials_of
from shoal.study.execution.evaluation import TrialEvaluator
from shoal.trials.records import Evaluation, Goal
from tests.engines.tape import Tape
from tests.engines.test_engines import curve, image_net, mlp, workload
from tests.pretended_gpu import pretended_gpu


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
    made = build_engine(task, candidate, recorder=Tape())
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
    with pretended_gpu():
        there, also = measured("cuda", engine, model, inputs)
    for ours, others in zip(here, there, strict=True):
        for number, evaluation in ours.items():
            found = others[number].metrics
            assert found.keys() == evaluation.metrics.keys()
            for name, metric in evaluation.metrics.items():
                # CPU convolutions are evaluated in channels-last layout.
                assert found[name].value == pytest.approx(metric.value, rel=1e-5)
    for mine, theirs in zip(weights, also, strict=True):
        assert all(torch.allclose(value, theirs[name], atol=1e-6) for name, value in mine.items())
