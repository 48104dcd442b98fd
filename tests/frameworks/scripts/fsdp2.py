import argparse

import steps
import task
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

parser = argparse.ArgumentParser()
parser.add_argument("--batch", type=int, default=8)
parser.add_argument("--accumulation", type=int, default=1)
parser.add_argument("--resume")
args = parser.parse_args()

dist.init_process_group("gloo")
mesh = dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))
model = task.make_classifier()
for block in (model[0], model[1], model):
    fully_shard(block, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), 0.03)
data = task.make_points()
loader = DataLoader(data, args.batch, sampler=DistributedSampler(data))


def collect_state(epochs):
    weights, moments = get_state_dict(model, optimizer)
    return {"state_dict": weights, "optimizer": moments, "epochs": epochs}


def load_state(path):
    dcp.load(state := collect_state(0), checkpoint_id=path)
    set_state_dict(
        model, optimizer, model_state_dict=state["state_dict"], optim_state_dict=state["optimizer"]
    )
    return state["epochs"]


first_epoch = load_state(args.resume) if args.resume else 0
for epoch in range(first_epoch, task.EPOCHS):
    loader.sampler.set_epoch(epoch)
    for index, (x, y) in enumerate(loader):
        steps.begin(4 * epoch + index // args.accumulation, dist.get_rank())
        (torch.nn.functional.cross_entropy(model(x), y) / args.accumulation).backward()
        if (index + 1) % args.accumulation == 0:
            optimizer.step()
            optimizer.zero_grad()
    dcp.save(collect_state(epoch + 1), checkpoint_id=f"out/epoch_{epoch}")
weights = {name: value.full_tensor() for name, value in model.state_dict().items()}
if dist.get_rank() == 0:
    torch.save(weights, "out/final.pt")
dist.destroy_process_group()
