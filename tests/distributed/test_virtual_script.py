"""Membership scripts in a ``VirtualWorld``."""

import pytest
import torch
from torch import nn

import shoal
from shoal.errors import UsageError

SCRIPT = """
[[event]]
at_step = 2
join = 2

[[event]]
at_samples = 30
kill = 1
name = "w0"

[[event]]
at_step = 8
kill_coordinator = true
"""


def test_virtual_workers_follow_the_script_of_a_run(tmp_path):
    path = tmp_path / "script.toml"
    path.write_text(SCRIPT)
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    fleet = shoal.init(model, optimizer, world=shoal.VirtualWorld.from_script(path))
    workers = []
    for _ in fleet.epochs(1):
        for x, y in fleet.batches((torch.randn(60, 2), torch.randn(60, 1)), local_batch=4):
            fleet.backward((model(x) - y).square().mean())
            fleet.step()
            if not workers or workers[-1] != fleet.workers:
                workers.append(fleet.workers)
    assert workers == [1, 3, 2]
    assert fleet.samples_seen == 60


def test_virtual_workers_do_not_hang(tmp_path):
    path = tmp_path / "script.toml"
    path.write_text("[[event]]\nat_step = 2\nhang = 1")
    with pytest.raises(UsageError, match=r"event 1 is a hang.*write kill"):
        shoal.VirtualWorld.from_script(path)
