import argparse
import os

import steps
import task
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, DistributedSampler

parser = argparse.ArgumentParser()
parser.add_argument("--batch", type=int)
args = parser.parse_args()

device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
dist.init_process_group("nccl", device_id=device)
model = task.make_classifier()
for block in (model[0], model[1], model):
    fully_shard(block)
optimizer = task.make_optimizer(model)
data = task.make_points()
loader = DataLoader(data, args.batch, sampler=DistributedSampler(data))

for epoch in range(0, task.EPOCHS):
    loader.sampler.set_epoch(epoch)
    for index, (x, y) in enumerate(loader):
        steps.begin(task.STEPS_PER_EPOCH * epoch + index, dist.get_rank())
        torch.nn.functional.cross_entropy(model(x.to(device)), y.to(device)).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        optimizer.zero_grad()
weights = {
    name: value.full_tensor() if isinstance(value, DTensor) else value
    for name, value in model.state_dict().items()
}
if dist.get_rank() == 0:
    task.save_weights(weights)
dist.destroy_process_group()
