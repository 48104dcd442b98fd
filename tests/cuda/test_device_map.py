"""A script that loads its model on the GPU of its rank."""

from tests.cuda.commands import ON_CUDA
from tests.cuda.job import NEVER, Job
from tests.cuda.scripts import task
from tests.cuda.test_training import HELD_BATCH, assert_own_gpus, list_warnings

pytestmark = ON_CUDA
LOAD = """\
from accelerate import PartialState
from transformers import AutoModelForCausalLM

model = AutoModelForCausalLM.from_pretrained("base", device_map={"": PartialState().process_index})
"""


def test_an_additional_worker_loads_it_on_its_own_gpu(tmp_path):
    job = Job(tmp_path, "trainer", [("model = task.make_llama()\n", LOAD)], USE_HUB_KERNELS="NO")
    task.make_llama().save_pretrained(tmp_path / "base")
    # With four batches in a step, a third worker has one to train.
    script = ["train.py", "--per_device_train_batch_size=6", "--gradient_accumulation_steps=2"]
    # That option selects the elastic adapter. A restarted trainer has torchrun's ranks.
    options = ["--workers=2", "--adapt=transformers", *HELD_BATCH.split()]
    job.hold(1)
    with job.launch(3, [*options, *script]):
        job.step_until_size(2)
        job.resize(3)
        assert_own_gpus(job.step_until_size(3))
        job.hold(NEVER)
    assert list_warnings(job) == []
