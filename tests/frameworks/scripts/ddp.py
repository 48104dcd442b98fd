import argparse
import os

import steps
import task
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

parser = argparse.ArgumentParser()
parser.add_argument("--batch", type=int, default=8)
parser.add_argument("--accumulation", type=int, default=1)
parser.add_argument("--resume")
args = parser.parse_args()

dist.init_process_group("gloo")
os.makedirs("out", exist_ok=True)
model = torch.nn.parallel.DistributedDataParallel(task.make_classifier())
optimizer = torch.optim.AdamW(model.parameters(), 0.03)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
parts = {"state_dict": model.module, "optimizer": optimizer, "scheduler": scheduler}
data = task.make_points()
loader = DataLoader(data, args.batch, sampler=DistributedSampler(data))
if args.resume:
    for name, state in torch.load(args.resume).items():
        parts[name].load_state_dict(state)

for epoch in range(scheduler.last_epoch, task.EPOCHS):
    loader.sampler.set_epoch(epoch)
    for index, (x, y) in enumerate(loader):
        steps.begin(4 * epoch + index // args.accumulation, dist.get_rank())
        (torch.nn.functional.cross_entropy(model(x), y) / args.accumulation).backward()
        if (index + 1) % args.accumulation == 0:
            optimizer.step()
            optimizer.zero_grad()
    scheduler.step()
    if dist.get_rank() == 0:
        checkpoint = {name: part.state_dict() for name, part in parts.items()}
        torch.save(checkpoint, f"out/epoch_{epoch}.pt")
if dist.get_rank() == 0:
    torch.save(model.module.state_dict(), "out/final.pt")
dist.destroy_process_group()
