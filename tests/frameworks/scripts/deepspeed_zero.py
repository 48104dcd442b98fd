import argparse
import os

import deepspeed
import steps
import task
import torch
from torch.utils.data import DataLoader, DistributedSampler

parser = argparse.ArgumentParser()
parser.add_argument("--local_rank", type=int, required=True)
parser.add_argument("--accumulation", type=int, default=1)
parser.add_argument("--resume", action="store_true")
args = parser.parse_args()
assert args.local_rank == int(os.environ["LOCAL_RANK"])

deepspeed.ops.__compatible_ops__ = {}  # Its shared-memory kernel would take a minute to compile.
model = task.make_classifier()
groups = [{"params": [p for p in model.parameters() if p.ndim == ndim]} for ndim in (1, 2)]
config = {
    "train_micro_batch_size_per_gpu": 4,
    "gradient_accumulation_steps": args.accumulation,
    "zero_optimization": {"stage": 2, "reduce_bucket_size": 10_000},
}
engine, *_ = deepspeed.initialize(
    model=model, optimizer=torch.optim.AdamW(groups, 0.03), config=config
)
data = task.make_points()
loader = DataLoader(data, 4, sampler=DistributedSampler(data))
if args.resume:
    engine.load_checkpoint("out")

for epoch in range(engine.global_steps // 4, task.EPOCHS):
    loader.sampler.set_epoch(epoch)
    for x, y in loader:
        steps.begin(engine.global_steps, engine.global_rank)
        engine.backward(torch.nn.functional.cross_entropy(engine(x), y))
        engine.step()
    engine.save_checkpoint("out")
if engine.global_rank == 0:
    torch.save(model.state_dict(), "out/final.pt")
torch.distributed.destroy_process_group()
