"""GPU code paths, tested without a GPU.

Captured steps are replayed on the CPU. Device placement is checked on the ``meta`` device, which
rejects tensors from other devices.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from shoal.study.engines.autotuning import (
    EngineRejection,
    same_bits,
    trained,
    trials_of,
    verify_engine,
)
from shoal.study.engines.contract import Engine
from shoal.study.engines.registry import EngineConfig, build_engine
from shoal.study.engines.task import Task
from shoal.study.trials.curve_spec import OptimizerName
from tests.engines.tape import Tape
from tests.engines.test_engines import OPTIMIZERS, curve, image_net, mlp, norm_net, workload
from tests.support import engines as suite

STACKS = ("vmap", "layers")


def recorded(name: Any, tape: Tape | None = None) -> Any:
    def make(task: Task) -> Engine:
        candidate = EngineConfig(engine=name, slots=4, sizes=(2, 3, 4))
        return build_engine(task, candidate, recorder=tape or Tape())

    return make


@pytest.mark.parametrize("engine", STACKS)
@pytest.mark.parametrize("kind", OPTIMIZERS)
@pytest.mark.slow
@pytest.mark.release_check
def test_captured_engine_conformance(engine: str, kind: OptimizerName) -> None:
    """Covers reused rows, varying row counts, several stacks and per-trial schedules."""
    task = Task(
        workload=workload(mlp), curve=curve(kind, decays=True, weight_decay=0.01), global_batch=6
    )
    suite.check_engine(recorded(engine), task)


@pytest.mark.parametrize(
    ("engine", "model", "inputs"),
    [("vmap", norm_net, (1, 6, 6)), ("layers", image_net, (2, 8, 8))],
)
def test_capture_gives_identical_results(engine: Any, model: Any, inputs: tuple[int, ...]) -> None:
    task = Task(workload=workload(model, inputs=inputs), curve=curve("nesterov"), global_batch=5)
    trials, tape = trials_of(task, 6), Tape()
    plain = build_engine(task, EngineConfig(engine=engine, slots=4, sizes=(2, 3, 4)))
    ours, theirs = (trained(e, trials, 9) for e in (recorded(engine, tape)(task), plain))
    assert all(same_bits(ours[n], theirs[n]) for n in theirs)
    # In each of two stacks, the first step runs eagerly and the rest replay one graph.
    assert tape.recorded <= 4 and tape.replayed >= 2 * 8


class Asking(nn.Module):
    """Reads a tensor's value, which synchronizes with the device."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(12, 4)

    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x) if float(x.detach().sum()) < 1e9 else x


@pytest.mark.parametrize("fault", ["raises", "differs"])
def test_failing_or_incorrect_capture_is_rejected(
    monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    class Faulty(Tape):
        def record(self, work: Any) -> Any:
            if fault == "raises":
                raise RuntimeError("operation not permitted when stream is capturing")
            return lambda: None

    monkeypatch.setattr(
        "shoal.study.engines.autotuning.build_engine",
        lambda task, candidate: build_engine(task, candidate, recorder=Faulty()),
    )
    task = Task(workload=workload(mlp), curve=curve("sgd"), global_batch=6)
    verdict = verify_engine(task, EngineConfig(engine="layers", slots=4))
    assert isinstance(verdict, EngineRejection)
    assert ("capturing" if fault == "raises" else "plain loop") in verdict.reason


def test_synchronizing_model_is_rejected_before_capture() -> None:
    task = Task(workload=workload(Asking), curve=curve("sgd"), global_batch=6)
    tape = Tape()
    with pytest.raises(RuntimeError):
        trained(recorded("vmap", tape)(task), trials_of(task, 2), 2)
    assert not tape.recorded


class Reading(TorchFunctionMode):
    """Make reads of meta tensors return zeros."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if args and isinstance(args[0], Tensor) and args[0].is_meta:
            if func is Tensor.tolist:
                return np.zeros(tuple(args[0].shape)).tolist()
            if func is Tensor.to and args[1:] == ("cpu",):
                return torch.zeros(args[0].shape, dtype=args[0].dtype)
        return func(*args, **(kwargs or {}))


@pytest.mark.parametrize(
    ("engine", "kind"),
    # torch's AdamW reads its step count, which has no value on the meta device.
    [("pool", "nesterov"), *((name, kind) for name in STACKS for kind in ("nesterov", "adamw"))],
)
@pytest.mark.parametrize(("model", "inputs"), [(mlp, (12,)), (image_net, (2, 8, 8))])
@pytest.mark.fast_cases(2)
@pytest.mark.ci_cases()
def test_everything_is_computed_on_the_engines_device(
    monkeypatch: pytest.MonkeyPatch, engine: Any, kind: OptimizerName, model: Any, inputs: Any
) -> None:
    # torch's fused optimizers do not support the meta device.
    for name in ("SGD", "AdamW"):
        own = getattr(torch.optim, name)
        monkeypatch.setattr(torch.optim, name, lambda p, own=own, fused=None, **kw: own(p, **kw))
    device = torch.device("meta")
    task = Task(
        workload=workload(model, inputs=inputs), curve=curve(kind), global_batch=4, device=device
    )
    with Reading():
        made = build_engine(task, EngineConfig(engine=engine, slots=1 if engine == "pool" else 3))
        trials = trials_of(task, 5)
        for trial in trials:
            made.admit(trial)
        made.advance({trial.id: 1 + trial.id % 3 for trial in trials})
        made.release(trials[0].id)
        saved = made.save(trials[1].id)
        made.release(trials[1].id)
        made.admit(trials[1], saved)
        made.advance({trial.id: 4 for trial in trials[1:]})
        outputs = made.outputs([1, 2], task.inputs[:3])
        assert outputs is None or outputs.device == device
        assert {t.device for t in made.weights(2).values()} == {device}
    assert {t.device.type for t in saved.tensors.values()} == {"cpu"}
