"""Workers under a sync rule compare their data, although their first sync point precedes it."""

from contextlib import closing

import pytest

from tests.launcher.supervised import Run

LEADER = """
import os, torch, shoal

model, data = torch.nn.Linear(1, 1), torch.arange(64.0)[:, None] + int(os.environ["SHOAL_WORKER"][1:])
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
fleet = shoal.init(model, optimizer, sync=shoal.sync.Leader(sync_every=2))
for batch in fleet.steps(data, local_batch=4, max_steps=4):
    fleet.backward(model(batch).mean())
    fleet.step()
"""


@pytest.mark.processes
@pytest.mark.release_check
def test_a_sync_rule_compares_the_data_at_the_start(tmp_path):
    with closing(Run(tmp_path, LEADER, "--workers", "2:2")) as run:
        assert run.wait(100) == 2, run.out + run.err
    assert "The data set of w1 differs from that of w0" in run.out + run.err
