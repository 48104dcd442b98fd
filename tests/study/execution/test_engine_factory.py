"""Engine choices are recorded once and verified on other kinds of machine."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from shoal.study import Budget, CurveSpec, Goal, Log, Space, StudySpec, Workload, cross_entropy
from shoal.study.directory import StudyDirectory
from shoal.study.engines.autotuning import EngineChoice, describe_platform
from shoal.study.engines.registry import EngineConfig
from shoal.study.engines.task import Task
from shoal.study.execution.runner import EngineFactory

X, Y = torch.rand(64, 3, generator=torch.Generator().manual_seed(0)), torch.arange(64) % 2
HERE = describe_platform(torch.device("cpu"))


def study(*layers: nn.Module) -> StudySpec:
    return StudySpec(
        name="s",
        workload=Workload(
            name="w",
            model=lambda: nn.Sequential(nn.Linear(3, 2), *layers),
            loss=cross_entropy,
            train=(X, Y),
            val=(X, Y),
        ),
        curves={"sgd": CurveSpec(optimizer="sgd", space=Space({"lr": Log(min=0.01, max=1.0)}))},
        global_batches=(4,),
        goals=(Goal(metric="val/classification_error", value=0.1),),
        budget=Budget(feasible=8, draws=8, steps=10),
    )


def engine_of(path: Path, spec: StudySpec) -> str:
    return EngineFactory(StudyDirectory(path), spec).engine(spec.searches()[0]).name


def note(path: Path, engine: EngineConfig, made_with: str) -> None:
    choice = EngineChoice(
        candidate=engine, speedup=3.0, step_seconds={}, seconds=1.0, made_with=made_with
    )
    StudyDirectory(path).write_engine("sgd", 4, choice.as_json())


def notes(path: Path) -> dict[str, EngineChoice]:
    places = (file.name.split(".")[1] for file in (path / "engines").glob("sgd-b4*"))
    found = {"" if place == "json" else place: StudyDirectory(path) for place in places}
    return {p: EngineChoice.from_json(d.engine_of("sgd", 4, p) or {}) for p, d in found.items()}


def test_autotuning_records_the_platform(tmp_path: Path) -> None:
    chosen = engine_of(tmp_path, study())
    (choice,) = notes(tmp_path).values()
    assert (choice.candidate.engine, choice.made_with) == (chosen, HERE)
    assert torch.__version__ in HERE


@pytest.mark.parametrize("engine", ["layers", "pool"])
def test_engine_from_another_platform_is_verified_and_reused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, engine: str
) -> None:
    slots = 1 if engine == "pool" else 8
    note(tmp_path, EngineConfig(engine=engine, slots=slots), "another torch")  # pyright: ignore
    assert engine_of(tmp_path, study()) == engine
    first, here = (choice for _, choice in sorted(notes(tmp_path).items()))
    assert (first.made_with, here.made_with) == ("another torch", HERE)
    assert bool(here.candidate.sizes) is (engine == "layers"), "found by the check"
    monkeypatch.setattr("shoal.study.execution.runner.revalidate", None)
    assert engine_of(tmp_path, study()) == engine, "and is not looked at again"


def test_concurrent_choice_from_another_platform_is_verified(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slower(task: Task, **facts: Any) -> EngineChoice:
        note(tmp_path, EngineConfig(engine="layers", slots=8), "another torch")
        return EngineChoice(
            candidate=EngineConfig(engine="pool", slots=1),
            speedup=1.0,
            step_seconds={},
            seconds=1.0,
            made_with=HERE,
        )

    monkeypatch.setattr("shoal.study.execution.runner.autotune", slower)
    assert engine_of(tmp_path, study(nn.Dropout(0.5))) == "pool"
    first, here = (choice for _, choice in sorted(notes(tmp_path).items()))
    assert (first.made_with, here.made_with) == ("another torch", HERE)


def test_engine_that_fails_verification_is_replaced(
    tmp_path: Path,
) -> None:
    note(tmp_path, EngineConfig(engine="layers", slots=8), "another torch")
    assert engine_of(tmp_path, study(nn.Dropout(0.5))) == "pool"
    assert len(notes(tmp_path)) == 2
