"""An ordinary DDP or FSDP2 loop that never waits for the GPU, and its port."""

import argparse
import os

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import shoal
from benchmarks.gpu.scripts import models, probe

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("model")
parser.add_argument("--shard", action="store_true")
parser.add_argument("--compile", action="store_true")
arguments = parser.parse_args()
plan = probe.read_plan()
step_probe = probe.Probe(plan)


def fail_in_rounds(rule: type[shoal.sync.SyncRule]) -> None:
    exchange_round = rule.exchange_round

    def exchange_or_fail(*values: object) -> object:
        step_probe.fail_if_due()
        return exchange_round(*values)

    rule.exchange_round = exchange_or_fail


def evaluate() -> float:
    with torch.no_grad():
        return task.compute_loss(task.model, torch.arange(512, device=device)).item()


if plan.fails_in_rounds:
    fail_in_rounds(shoal.sync.Leader)
    fail_in_rounds(shoal.sync.DiLoCo)

device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
if plan.is_ported:
    shoal.init_process_group()
dist.init_process_group("nccl", device_id=device)
task = models.build_task(arguments.model, is_tiny=plan.is_tiny)
is_compared = not (plan.block_steps or plan.notes_steps)
if is_compared:
    first_weights = probe.flatten(task.model.parameters())
    first_loss = evaluate()
if arguments.shard:
    fully_shard(task.model[2])
    model = fully_shard(task.model)
else:
    model = torch.nn.parallel.DistributedDataParallel(task.model, gradient_as_bucket_view=True)
optimizer = task.create_optimizer(model.parameters())
if arguments.compile:
    model = torch.compile(model, backend="aot_eager" if plan.is_tiny else "inductor")
data = range(plan.samples)
loader = DataLoader(data, plan.local_batch, sampler=DistributedSampler(data), pin_memory=True)


def train_step(step: int, indices: torch.Tensor) -> None:
    step_probe.begin_step(step)
    task.compute_loss(model, indices.to(device, non_blocking=True)).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()


if plan.is_ported:
    fleet = shoal.init(model, optimizer)
    fleet.ignore_state("step_probe")
    for _ in fleet.epochs(1):
        for indices in fleet.batches(loader):
            train_step(fleet.step_count, indices)
else:
    is_resumed = os.path.exists("last.pt")
    if is_resumed:
        saved = torch.load("last.pt", mmap=True, map_location="cpu")
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
    for step, indices in enumerate(loader, plan.save_step if is_resumed else 0):
        if step == plan.save_step and not is_resumed and dist.get_rank() == 0:
            torch.save(
                {"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "last.pt"
            )
        train_step(step, indices)

if is_compared:
    last_weights = probe.flatten(task.model.parameters())
    last_loss = evaluate()
    if dist.get_rank() == 0:
        probe.save_change(first_weights, last_weights)
        probe.note(loss_fall=first_loss - last_loss)
dist.destroy_process_group()
