"""Every row of ``python -m benchmarks gpu`` passes at its tiny size. CI runs one row of each part."""

import json
import sys
from pathlib import Path

import pytest

from benchmarks.gpu.command import PARTS
from benchmarks.launch import ROOT
from tests.cuda.commands import ON_CUDA, run

pytestmark = ON_CUDA
CORE = {"port", "small", "checkpoint-1b", "study"}
ROWS = {part: [row for stage in stages for row in stage.rows] for part, stages in PARTS.items()}
LIBRARIES = Path(sys.prefix, "trl", "site-packages")


def run_row(name, directory, gpus):
    command = [sys.executable, "-m", "benchmarks", "gpu", "--quick", "--commit=0", f"--rows={name}"]
    run([*command, f"--out={directory}"], ROOT, gpus, TMPDIR=directory)
    return json.loads((directory / f"{name}.json").read_text())


@pytest.mark.cuda_core
def test_ci_runs_one_row_of_each_part():
    assert [len(CORE.intersection(rows)) for rows in ROWS.values()] == [1] * len(PARTS)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.cuda_core] * (name in CORE))
        for rows in ROWS.values()
        for name in rows
    ],
)
def test_a_row_passes_on_one_gpu(name, tmp_path, monkeypatch):
    if name not in CORE:
        monkeypatch.setenv("PYTHONPATH", str(LIBRARIES), prepend=":")
    row = run_row(name, tmp_path, gpus=1)
    assert row["status"] == "passed" and row["machine"]["GPUs"].startswith("1 x ")
    assert [warning for warning in row.get("warnings", []) if "not responding" not in warning] == []


@pytest.mark.parametrize("name", ["port", "small", "checkpoint-1b"])
def test_a_row_passes_on_several_gpus(name, tmp_path):
    assert run_row(name, tmp_path, gpus=2)["status"] == "passed"
