"""A ported DDP script with a schedule, and with registered objects that 0.8.0 stored as pickles.

The runs are stored with this file's names for classes. Do not rename them.
"""

import itertools
from collections import deque
from datetime import UTC, datetime, timedelta

import torch
import torch.distributed as dist
from common import DATA, Regression, after_step, build_optimizer, list_tensors, write_result
from torch.utils.data import DataLoader, DistributedSampler
from value_types import Tally

import shoal


class ReplayBuffer:
    """It has over 512 nested values, among them tensors and objects of another module."""

    def __init__(self):
        self.rows = deque(maxlen=300)

    def add(self, step):
        self.rows.extend((step, index) for index in range(20))
        self.rows.append((step, Tally(step)))


class Linked:
    """Two of its attributes are the same list."""

    def __init__(self):
        self.steps = self.same_steps = []


shoal.init_process_group()
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(Regression())
optimizer = build_optimizer(model)
loader = DataLoader(DATA, 4, sampler=DistributedSampler(DATA))
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 5 * len(loader))
fleet = shoal.init(model, optimizer)
fleet.register("scheduler", scheduler)
state = {
    "buffer": ReplayBuffer(),
    "linked": Linked(),
    "counter": itertools.count(),
    "date": datetime(2026, 1, 1, tzinfo=UTC),
}
fleet.register("state", state)

for epoch in fleet.epochs(4):
    loader.sampler.set_epoch(epoch)
    for batch in fleet.batches(loader):
        model(batch)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        state["buffer"].add(fleet.step_count)
        state["linked"].steps.append(next(state["counter"]))
        state["date"] += timedelta(days=1)
        after_step(fleet.step_count, stop_step=14)
rows = state["buffer"].rows
write_result(
    dist.get_rank(),
    model=list_tensors(model.module),
    lr=optimizer.param_groups[0]["lr"],
    buffer=[rows.maxlen, sum(step for step, _ in rows)],
    tallies=[item.recent[0].item() for _, item in rows if isinstance(item, Tally)],
    linked=state["linked"].same_steps,
    date=state["date"].isoformat(),
)
dist.destroy_process_group()
