"""Exceptions from a user's workload, before training and in diverged trials."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

from shoal.errors import UsageError
from shoal.study import Budget, CurveSpec, Discrete, Goal, Space, StudySpec
from shoal.study.design import draw_trials
from shoal.study.directory import StudyDirectory
from shoal.study.engines.eager import EagerEngine
from shoal.study.engines.task import Task
from shoal.study.execution.runner import StudyRunner
from shoal.study.run import begin
from shoal.study.status import read_status
from shoal.study.trials.records import SearchKey
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Workload, cross_entropy

OWN = """
import torch
from torch import nn
from shoal.study.workloads.workload import Workload, cross_entropy

X, Y = torch.randn(8, 3), torch.zeros(8, dtype=torch.int64)


class Truncated:
    def __len__(self):
        return 8

    def __getitem__(self, index):
        raise OSError("image 17 is truncated")


def _made(**changes):
    given = dict(name="w", model=lambda: nn.Linear(3, 2), loss=cross_entropy, train=(X, Y), val=(X, Y))
    return Workload(**{**given, **changes})


def factory():
    raise RuntimeError("no such data\\nanywhere")


def model():
    def broken():
        raise ZeroDivisionError
    return _made(model=broken)


def forward():
    return _made(model=lambda: nn.Linear(4, 2))


def loss():
    return _made(loss=lambda output, target: output.nosuch())


def infinite():
    return _made(loss=lambda output, target: output[:, 0] / 0)


def metric():
    return _made(metrics={"error": lambda output, target: {}["error"]})


def data_set():
    return _made(train=Truncated())
"""


@pytest.mark.parametrize(
    ("function", "expected_text"),
    [
        ("factory", ["own.py:factory", "RuntimeError (no such data anywhere) at own.py, line 23"]),
        ("model", ["workload.model", "ZeroDivisionError at own.py, line 28"]),
        ("forward", ["workload.model", "2x3 and 4x2"]),
        ("loss", ["workload.loss", "nosuch", "own.py, line 37"]),
        ("infinite", ["workload.loss returned [", "inf", "before any training"]),
        ("metric", ["workload.metrics['error']", "KeyError", "own.py, line 45"]),
        ("data_set", ["workload.train", "image 17 is truncated"]),
    ],
)
def test_user_exception_becomes_one_line(
    tmp_path: Path, function: str, expected_text: list[str]
) -> None:
    (tmp_path / "own.py").write_text(OWN)
    with pytest.raises(UsageError) as caught:
        load_workload(f"own.py:{function}", base=tmp_path)
    text = str(caught.value)
    assert "\n" not in text
    assert all(part in text for part in expected_text), text


def test_a_file_that_is_not_python(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text("def f(:\n")
    with pytest.raises(UsageError, match=r"own\.py.*SyntaxError.*line 1"):
        load_workload("own.py:f", base=tmp_path)


def test_a_module_that_fails_while_it_is_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "fails_on_import.py").write_text("raise RuntimeError('no licence')\n")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(UsageError, match=r"fails_on_import.*no licence.*line 1"):
        load_workload("fails_on_import:f")


@pytest.mark.slow
@pytest.mark.release_check
def test_a_model_made_of_a_list_of_layer_functions_is_the_same_in_every_process(
    tmp_path: Path,
) -> None:
    """Its closure holds functions in a tuple, whose printed form has their addresses."""
    (tmp_path / "own.py").write_text(
        OWN
        + """

def layered(width=2, p=0.5):
    def made(*layers):
        return lambda: nn.Sequential(nn.Linear(3, width), *[layer() for layer in layers])
    return _made(model=made(lambda: nn.Dropout(p), nn.ReLU))
"""
    )
    code = (
        "import sys; from pathlib import Path; from shoal.study.workloads.load import load_workload\n"
        "print(load_workload('own.py:layered', base=Path(sys.argv[1])).fingerprint)"
    )
    # Data drawn at import is fixed by the seed, so only the closure could differ.
    (tmp_path / "own.py").write_text(
        (tmp_path / "own.py").read_text().replace("X, Y =", "torch.manual_seed(0)\nX, Y =")
    )
    prints = {
        subprocess.run(
            [sys.executable, "-c", ("[].append(lambda: 0);" * count) + code, str(tmp_path)],
            capture_output=True,
            text=True,
            check=True,
            timeout=100,
        ).stdout
        for count in (0, 1000)
    }
    assert len(prints) == 1


class Particular(nn.Module):
    """Refuses values that are not finite, as torch.distributions do."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(3, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        output = self.layer(x)
        if not bool(torch.isfinite(output).all()):
            raise ValueError("values must be finite")
        return output


def _particular() -> StudySpec:
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(64, 3, generator=generator)
    data = x, (x[:, 0] > 0).long()
    return StudySpec(
        name="particular",
        workload=Workload(name="w", model=Particular, loss=cross_entropy, train=data, val=data),
        curves={
            "sgd": CurveSpec(optimizer="sgd", space=Space({"lr": Discrete(values=(0.5, 3e38))}))
        },
        global_batches=(4,),
        goals=(Goal(metric="val/classification_error", value=0.1),),
        budget=Budget(feasible=3, draws=20, steps=60),
        repeats=1,
    )


def test_exception_on_non_finite_values_counts_as_divergence(tmp_path: Path) -> None:
    directory, spec = StudyDirectory(tmp_path / "study"), _particular()
    begin(directory, spec, confirm_seeds=0)
    assert StudyRunner(directory, spec, name="one").work()
    (row,) = read_status(directory, spec.searches())
    assert (row.done, row.reached) == (1, 1)
    assert row.diverged > 0


def test_exception_in_a_diverged_trial_is_ignored() -> None:
    spec = _particular()
    task = Task(workload=spec.resolved, curve=spec.curves["sgd"], global_batch=4)
    trials = draw_trials(spec, SearchKey(curve="sgd", global_batch=4, repeat=0), 0, 8)
    lost = next(trial for trial in trials if trial.parameters["lr"] > 1)
    engine = EagerEngine(task)
    engine.admit(lost)
    engine.advance({lost.id: 5})
    engine.advance({lost.id: 9})
    assert engine.step(lost.id) == 9
    assert engine.losses(lost.id)[1] != engine.losses(lost.id)[1], "not a number"
    sound = next(trial for trial in trials if trial.parameters["lr"] < 1)
    engine.admit(sound)
    task.inputs[:] = torch.inf
    with pytest.raises(ValueError, match="must be finite"):
        engine.advance({sound.id: 1})
