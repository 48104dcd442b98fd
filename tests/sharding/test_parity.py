"""Through a kill, FSDP2's features give the results that they give under torch's own process groups."""

import os
import runpy

import pytest
import torch

from tests.nightly import keep_in_ci
from tests.sharding.harness import HERE
from tests.support.processes import reserve_port

MODES = [
    "hsdp,no_sync,recompute,unfreeze",
    "updates,divide,offload",
    "updates,no_sync,divide,compile",
    "hsdp,bf16",
    "whole,no_sync,divide,unfreeze",
    "llama,bf16",
]


def run_without_shoal(directory, script, variables):
    os.chdir(directory)
    os.environ.update({name: str(value) for name, value in variables.items()})
    runpy.run_path(str(HERE / script))


@pytest.mark.processes
@pytest.mark.parametrize("mode", keep_in_ci(MODES, 1))
def test_results_equal_those_of_torch(run, mode):
    script = "llama.py" if "llama" in mode else "parity.py"
    variables = {"MODE": mode, "WORLD_SIZE": 4, "GLOO_SOCKET_IFNAME": "lo"}
    variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": reserve_port()}
    ranks = [
        run.processes.start(run_without_shoal, run.directory, script, variables | {"RANK": rank})
        for rank in range(4)
    ]
    for rank in ranks:
        rank.result()
    size = 1 if "whole" in mode else 2
    run.start(f"--replica-size {size} --workers 4:4", script, MODE=mode).wait()

    assert run.exits == {"killed": 1, "finished": 4}
    ours, theirs = (torch.load(run.directory / name) for name in ("shoal.pt", "torch.pt"))
    tolerance = 0 if "bf16" in mode else 1e-5  # Otherwise sums in float32 have another order.
    torch.testing.assert_close(ours, theirs, atol=tolerance, rtol=tolerance)
