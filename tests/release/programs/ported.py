"""A ported DDP script, whose batch policy or sync rule is the launcher's."""

import argparse
import os
import signal

import torch
import torch.distributed as dist
from common import DATA, Regression, after_step, build_optimizer, list_tensors, write_result
from torch.utils.data import DataLoader, DistributedSampler

import shoal

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("epochs", type=int, help="of 12 steps")
parser.add_argument("--large", action="store_true", help="also keep a table of 64 MiB")
parser.add_argument("--interrupt", action="store_true", help="stop shortly before the middle")
arguments = parser.parse_args()

shoal.init_process_group()
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(Regression())
optimizer = build_optimizer(model)
loader = DataLoader(DATA, 8 // dist.get_world_size(), sampler=DistributedSampler(DATA))
fleet = shoal.init(model, optimizer)
# It is almost empty, so that its archive is small.
table = fleet.register("table", torch.zeros(2**24 if arguments.large else 1))
epochs = arguments.epochs
if arguments.large and arguments.interrupt:
    from shoal.fleet.checkpoint import checkpointer

    # Recording only. The last checkpoint of a finished run stays provisional if its writer is killed.
    epochs = 1
    checkpointer.complete_manifest = lambda *_: os.kill(os.getpid(), signal.SIGKILL)

for epoch in fleet.epochs(epochs):
    loader.sampler.set_epoch(epoch)
    table[-1] += epoch + 1
    for batch in fleet.batches(loader):
        model(batch)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        after_step(fleet.step_count, stop_step=6 * arguments.epochs - 3)
write_result(dist.get_rank(), model=list_tensors(model.module), table=table.sum().item())
dist.destroy_process_group()
