"""Run ``make test-gpu`` on simulated GPUs, which need a process of their own."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.release_check
def test_the_gpu_suite_passes_on_simulated_gpus(tmp_path: Path) -> None:
    recipe = (ROOT / "Makefile").read_text().partition("test-gpu: install\n")[2].splitlines()[0]
    command = [sys.executable, *recipe.split()[1:], f"--basetemp={tmp_path / 'gpu'}"]
    environment = {**os.environ, "SIMULATED_GPUS": "4"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-10_000:] + done.stderr[-2000:]
    summary = done.stdout.partition("GPU summary")[2]
    assert "GPUs: 4 x Simulated GPU" in summary and re.search(r"\d+ passed, 0 failed", summary)
    assert re.findall(r"\d+ skipped: (.*)", summary) == ["not simulated"]


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.release_check
def test_tensors_are_where_a_ported_script_expects_them(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "pytest", "-m", "gpu", "tests/gpu/test_placement.py"]
    command.append(f"--basetemp={tmp_path / 'gpu'}")
    environment = {**os.environ, "SIMULATED_GPUS": "2"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-10_000:] + done.stderr[-2000:]
    assert re.findall(r"\d+ skipped: (.*)", done.stdout.partition("GPU summary")[2]) == [
        "not simulated"
    ]
