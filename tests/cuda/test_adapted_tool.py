"""TRL's ``sft``, unedited, goes through kills, resizes and a resume on GPUs."""

import pytest

from tests.cuda import stand_in
from tests.cuda.commands import ON_CUDA
from tests.tools.job import Job
from tests.tools.table import TOOLS
from tests.tools.test_tools import compare_with_torchrun

pytestmark = ON_CUDA


@pytest.mark.timeout(3000)
def test_trl_ends_like_torchrun(tmp_path):
    (tool,) = (each for each in TOOLS if each.name == "trl_sft")
    job, reference = (
        Job(tmp_path / name, tool, "--use_cpu", "false", environment=stand_in.create_environment(3))
        for name in ("shoal", "torchrun")
    )
    compare_with_torchrun(job, reference)
    assert {path.read_text() for path in job.control.glob("device-*")} == {
        "cuda:0",
        "cuda:1",
        "cuda:2",
    }
