"""``shoal doctor --gpus`` passes on a sound machine, also if its workers have to share one GPU."""

import sys

import pytest
import torch

from tests.cuda.commands import ON_CUDA, run

pytestmark = ON_CUDA
DOCTOR = [sys.executable, "-m", "shoal", "doctor", "--gpus"]


@pytest.mark.parametrize("gpus", [1, 4])
def test_a_sound_machine_passes(tmp_path, gpus):
    output = run(DOCTOR, tmp_path, gpus, TMPDIR=tmp_path)
    assert output.endswith("\n7 passed, 0 failed, 0 skipped.\n")
    assert ("4 workers that share 1 GPU" in output) == (gpus == 1)
    facts = dict(line.split(maxsplit=1) for line in output.partition("\n\n")[0].splitlines())
    assert (facts["torch"], facts["CUDA"]) == (torch.__version__, torch.version.cuda)
    assert facts["backend"].startswith("ProcessGroupNCCL")
    assert facts["GPUs"].startswith(f"{gpus} x ")
    assert not list(tmp_path.glob("shoal-doctor-*"))


def test_a_gpu_without_free_memory_fails_with_its_cause(tmp_path):
    output = run(DOCTOR, tmp_path, 2, exit_code=2, TMPDIR=tmp_path, CUDA_STAND_IN_MEMORY_BYTES=1024)
    (failure,) = (line for line in output.splitlines() if line.startswith("FAIL"))
    assert "one worker" in failure and "out of memory" in failure
    assert "0 passed, 1 failed, 6 skipped." in output
    (log,) = tmp_path.glob("shoal-doctor-*/one-worker/run/logs/w0.log")
    assert "out of memory" in log.read_text()
