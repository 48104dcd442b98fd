"""A ported script that loads a model on the GPU of its rank."""

from tests.cuda.commands import ON_CUDA
from tests.cuda.job import NEVER, Job
from tests.cuda.scripts import task
from tests.cuda.test_training import HELD_BATCH, TRAININGS, assert_own_gpus, list_warnings

pytestmark = ON_CUDA
LOAD = """\
from accelerate import PartialState
from transformers import AutoModelForCausalLM

teacher = AutoModelForCausalLM.from_pretrained("base", device_map={"": PartialState().process_index})
"""


def test_an_additional_worker_loads_it_on_its_own_gpu(tmp_path):
    edits = [
        *TRAININGS["accelerate"].edits,
        ("accelerator = Accelerator()\n", f"accelerator = Accelerator()\n{LOAD}"),
        ("GLOBAL_BATCH // 2", "GLOBAL_BATCH // 4"),  # A third worker then has a batch to train.
    ]
    job = Job(tmp_path, "accelerate_loop", edits, USE_HUB_KERNELS="NO")
    task.make_llama().save_pretrained(tmp_path / "base")
    job.hold(1)
    with job.launch(3, ["--workers=2", *HELD_BATCH.split(), "train.py"]):
        job.step_until_size(2)
        job.resize(3)
        assert_own_gpus(job.step_until_size(3))
        job.hold(NEVER)
    assert list_warnings(job) == []
