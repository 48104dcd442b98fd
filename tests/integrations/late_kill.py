"""``late_kill.py WORKER PLACE`` loses a worker in the last ``step``, or in the ``gather`` after training."""

import os
import signal
import sys

import torch
from torch.utils.data import DataLoader

from shoal.integrations.accelerate import Accelerator
from shoal.ports.accelerate.sharding import unsharding


def die_at(place):
    if sys.argv[1:] == [os.environ["SHOAL_WORKER"], place]:
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    gather = unsharding._gather
    unsharding._gather = lambda tensor: die_at("gather") or gather(tensor)
    accelerator = Accelerator(cpu=True, shoal={"batch_policy": "constant:4"})
    model = torch.nn.Linear(1, 2, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(torch.ones(12, 1)))
    for _ in accelerator.epochs(1):
        for batch in loader:
            if accelerator.fleet.step_count == 2:
                die_at("step")
            accelerator.backward(model(batch).sum())
            optimizer.step()
    accelerator.save_model(model, "final")
