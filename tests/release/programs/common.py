"""What the scripts of the runs that 0.5.0 and later releases stored have in common.

Their stored variables name this module, so it keeps its name.
"""

import contextlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn

# Multiples of 1/16 have the same bits on every CPU, as the dataset fingerprint requires.
DATA = torch.randint(-32, 32, (96, 4), generator=torch.Generator().manual_seed(0)) / 16
# At a global batch of 8, this is in the second of three epochs. The run stops a step or two later.
STOP_STEP = 16


class Regression(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(7)
        self.layers = nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 1))

    def forward(self, labels):
        return {"loss": (self.layers(labels)[:, 0] - labels.sum(1)).square().mean()}


def build_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)


def after_step(step, stop_step=STOP_STEP):
    """Note the first step of this launch, which tells a resume from a new start.

    A file ``kill-STEP-RANK`` kills that rank once.
    """
    with contextlib.suppress(FileExistsError), open("first_step", "x") as file:
        file.write(str(step))
    if (marker := Path(f"kill-{step}-{os.environ.get('RANK')}")).exists():
        marker.unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    should_stop = "--interrupt" in sys.argv or os.path.exists("interrupt")
    if should_stop and step >= stop_step:
        if step == stop_step and os.environ["RANK"] == "0":
            control = Path(os.environ["SHOAL_RUN_DIR"], "control.json")
            os.kill(json.loads(control.read_text())["pid"], signal.SIGTERM)
        time.sleep(0.3)  # Recording only: lets the stop arrive within the epoch.


def list_tensors(module):
    """Return the values of small tensors and the sums of large ones, also of sharded ones."""
    state = module.state_dict() if isinstance(module, nn.Module) else module
    whole = {k: v.full_tensor() if hasattr(v, "full_tensor") else v for k, v in state.items()}
    return {k: v.tolist() if v.numel() < 100 else v.sum().item() for k, v in whole.items()}


def write_result(rank, **result):
    Path(f"rank-{rank}.json").write_text(json.dumps(result))
