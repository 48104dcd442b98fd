"""A gather that uses a stored world size, and the option that its error suggests."""

import re

import pytest
import torch
from safetensors.torch import load_file

from tests.fleet.default_group.launching import launch

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300), pytest.mark.release_check]

SCRIPT = """
import os, sys, torch, shoal, torch.distributed as dist
shoal.init_process_group()
size = dist.get_world_size()
torch.manual_seed(0)
data = torch.randn(64, 4)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.05)
fleet = shoal.init(model, optimizer, batch_policy="constant:8")
for x in fleet.steps(data, local_batch=4, max_steps=8):
    if os.environ["SHOAL_WORKER"] == sys.argv[1] and fleet.step_count == 3:
        os.kill(os.getpid(), 9)
    parts = [torch.empty_like(x) for _ in range(size)]
    dist.all_gather(parts, x)
    fleet.backward((model(x) - torch.cat(parts).mean()).square().mean())
    fleet.step()
"""


def train(directory, *options, killed):
    directory.mkdir()
    (directory / "train.py").write_text(SCRIPT)
    return launch(directory, *options, directory / "train.py", killed)


def test_the_suggested_option_lets_the_unedited_gather_survive_a_kill(tmp_path):
    code, log = train(tmp_path / "refused", "--workers", 2, "--max-restarts", 0, killed="w1")
    advice = re.search(r"(--workers \S+) prevents that", log)
    assert code != 0 and advice, log

    weights = []
    for killed in ("w1", "none"):
        code, log = train(tmp_path / killed, *advice[1].split(), killed=killed)
        assert code == 0 and ("w1 was killed" in log) == (killed == "w1"), log
        weights.append(load_file(tmp_path / killed / "run/model.safetensors"))
    torch.testing.assert_close(*weights)
