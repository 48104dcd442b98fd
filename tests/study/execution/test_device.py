"""Device selection and CUDA precision settings."""

from __future__ import annotations

import json
import os
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch

from shoal._support.limits import available_cpus
from shoal.cli import main
from shoal.errors import UsageError
from shoal.study.directory import StudyDirectory
from shoal.study.execution.device import (
    count_runner_slots,
    exact_arithmetic,
    read_device,
    resolve_device,
)
from shoal.study.execution.runner import EngineFactory
from shoal.study.execution.runner_pool import RunnerPool
from shoal.study.run import begin, run_study
from tests.study.test_run import spec


@pytest.fixture
def two_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)


@pytest.mark.usefixtures("two_gpus")
def test_study_keeps_its_initial_device(tmp_path: Path) -> None:
    new = StudyDirectory(tmp_path / "new")
    assert [resolve_device(asked, new) for asked in (None, "auto", "cpu", "cuda")] == [
        "cpu", "cuda", "cpu", "cuda",
    ]  # fmt: skip
    for began, other in (("cpu", "cuda"), ("cuda", "cpu")):
        directory = StudyDirectory(tmp_path / began)
        begin(directory, spec(), confirm_seeds=0, device=began)
        assert [resolve_device(asked, directory) for asked in (None, "auto", began)] == [began] * 3
        with pytest.raises(UsageError, match=f"was started on {began}"):
            resolve_device(other, directory)


def test_without_a_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    directory = StudyDirectory(tmp_path / "study")
    assert resolve_device("auto", directory) == "cpu"
    with pytest.raises(UsageError, match="CUDA is not available"):
        run_study(spec(), directory.path, device="cuda")
    assert not directory.path.exists()
    begin(directory, spec(), confirm_seeds=0, device="cuda")
    with pytest.raises(UsageError, match="CUDA is not available"):
        resolve_device(None, directory)
    with pytest.raises(UsageError, match="one of: auto, cpu, cuda"):
        resolve_device("gpu", directory)


def test_recorded_device_defaults_to_cpu(tmp_path: Path) -> None:
    directory = StudyDirectory(tmp_path)
    begin(directory, spec(), confirm_seeds=0)
    content = json.loads((tmp_path / "study.json").read_text())
    del content["device"]
    (tmp_path / "study.json").write_text(json.dumps(content))
    assert read_device(directory) == "cpu"
    begin(directory, spec(), confirm_seeds=0)


@pytest.mark.usefixtures("two_gpus")
def test_replacement_runner_inherits_the_gpu(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[str] = []

    class Process:
        def __init__(self, command: list[str], **_: Any) -> None:
            started.append(command[command.index("--device") + 1])
            self.status = -9 if len(started) == 2 else 0

        def poll(self) -> int:
            return self.status

    monkeypatch.setattr("shoal.study.execution.runner_pool.subprocess.Popen", Process)
    monkeypatch.setattr("shoal.study.execution.runner_pool._POLL_SECONDS", 0.0)
    with RunnerPool(tmp_path, processes=count_runner_slots("cuda"), device="cuda") as runners:
        runners.wait(lambda: None)
    assert started == ["cuda:0", "cuda:1", "cuda:1"]
    with pytest.raises(UsageError, match="3 processes on 2 GPUs"):
        run_study(spec(), tmp_path / "out", processes=3, device="cuda")
    assert count_runner_slots("cpu") == available_cpus()


def test_engines_and_evaluations_are_on_the_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = StudyDirectory(tmp_path)
    begin(directory, spec(), confirm_seeds=0)
    chosen = {"engine": "pool", "candidate": {"engine": "pool"}, "speedup": 1.0, "step_seconds": {}}
    directory.write_engine("sgd", 64, {**chosen, "refusals": {}, "seconds": 0.0})
    built: list[torch.device] = []
    monkeypatch.setattr(
        "shoal.study.execution.runner.build_engine",
        lambda task, candidate: built.append(task.inputs.device),
    )
    device, key = torch.device("meta"), spec().searches()[0]
    factory = EngineFactory(directory, spec(), device)
    factory.engine(key)
    assert built == [device] and factory.measuring(key).block_inputs.device == device


def test_cuda_uses_exact_deterministic_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "device", lambda _: nullcontext())
    monkeypatch.delenv("CUBLAS_WORKSPACE_CONFIG", raising=False)

    def settings() -> tuple[object, ...]:
        return (
            torch.get_float32_matmul_precision(),
            torch.backends.cudnn.allow_tf32,
            torch.backends.cudnn.deterministic,
            torch.are_deterministic_algorithms_enabled(),
        )

    torch.set_float32_matmul_precision("high")
    before = settings()
    with exact_arithmetic(torch.device("cuda", 0)):
        assert settings() == ("highest", False, True, True)
        assert os.environ["CUBLAS_WORKSPACE_CONFIG"] == ":4096:8"
    assert settings() == before
    torch.set_float32_matmul_precision("highest")


def test_unknown_device_is_a_one_line_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    toml = Path(__file__).parents[3] / "examples" / "study_quick.toml"
    assert main(["study", "run", str(toml), "--out", str(tmp_path / "o"), "--device", "tpu"]) == 2
    output = capsys.readouterr().err
    assert output.count("\n") == 1 and "device 'tpu'" in output
    assert not (tmp_path / "o").exists()


@pytest.mark.parametrize(
    ("operation", "precision"),
    [(torch.backends.cuda.matmul, "tf32"), (torch.backends.cudnn.conv, "ieee")],
    ids=["matmul", "conv"],
)
def test_precision_set_by_the_workload_is_overridden_and_restored(
    monkeypatch, request, operation, precision
):
    monkeypatch.setattr(torch.cuda, "device", lambda _: nullcontext())
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    original = operation.fp32_precision
    request.addfinalizer(lambda: setattr(operation, "fp32_precision", original))

    def load_workload():
        operation.fp32_precision = precision

    with exact_arithmetic(torch.device("cuda", 0), setup=load_workload):
        assert operation.fp32_precision == "ieee"
        assert not torch.backends.cuda.matmul.allow_tf32 and not torch.backends.cudnn.allow_tf32
    assert operation.fp32_precision == precision
