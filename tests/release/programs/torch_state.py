"""Train with the torch objects that scripts keep beside their model: schedulers, scalers and meters.

The runs are stored with this file's names for functions and variables. Do not rename them.
"""

import copy
import random
import sys

import torch
import torch.distributed as dist
from common import DATA, Regression, after_step, build_optimizer, list_tensors, write_result
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, DistributedSampler

import shoal


def add_frozen_table(module):
    """It is large enough to be stored in a file of its own."""
    table = torch.arange(2**15).remainder(7).float()
    module.register_parameter("table", nn.Parameter(table, requires_grad=False))


def score(model, batch):
    return {"loss": (model(batch)["loss"] * len(batch), len(batch))}


class SlowWeights(torch.optim.SGD):
    """Keeps a number and tensors outside its ``state_dict``."""

    def __init__(self, parameters):
        super().__init__(parameters, lr=0.02, momentum=0.5)
        self.calls = 0
        self.slow = [p.detach().clone() for p in self.param_groups[0]["params"]]

    @torch.no_grad()
    def step(self):
        super().step()
        self.calls += 1
        if self.calls % 5 == 0:
            for slow, fast in zip(self.slow, self.param_groups[0]["params"], strict=True):
                fast.copy_(slow.lerp_(fast, 0.5))


def implicit():
    """A plain loop, with only what shoal carries without being asked. It stops in an accumulation."""
    model = Regression()
    model.scale = 1.0
    model.generator = random.Random(3)
    optimizer = SlowWeights(model.parameters())
    phases = [
        lr_scheduler.LambdaLR(optimizer, lambda step: (step + 1) / 4),
        lr_scheduler.MultiStepLR(optimizer, [1, 4, 4], gamma=0.8),
    ]
    scheduler = lr_scheduler.SequentialLR(optimizer, phases, milestones=[3])
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=3)
    fleet = shoal.init(model, optimizer)
    for epoch in fleet.epochs(3):
        if epoch == 1:
            model.layers[1].eval()
            model.layers[0].bias.requires_grad_(False)
        for i, batch in enumerate(fleet.batches(DataLoader(DATA, 4, shuffle=True))):
            scaler.scale(model(batch)["loss"] * model.scale).backward()
            if i % 4 == 3:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
                scheduler.step()
                model.scale *= 0.9 + model.generator.random() / 10
            after_step(fleet.step_count, stop_step=17)
    write_result(
        fleet.rank,
        model=list_tensors(model),
        scale=model.scale,
        is_training=model.layers[1].training,
        calls=optimizer.calls,
        lr=scheduler.get_last_lr(),
        scaler=scaler.state_dict(),
    )


def validated(stop_step=16):
    """Validates before the loop and on both sides of each epoch's batches."""
    model = Regression()
    optimizer = build_optimizer(model)
    decay = lr_scheduler.ExponentialLR(optimizer, 0.99)
    plateau = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.9)
    fleet = shoal.init(model, optimizer, scheduler=decay, scheduler_steps=36)
    fleet.register("plateau", plateau)
    scores = fleet.register("scores", [])
    best = fleet.register("best", float("inf"), per_rank=True)
    for _ in fleet.epochs(3):
        scores.append(fleet.evaluate(DATA, score)["loss"])
        plateau.step(scores[-1])
        for batch in fleet.batches(DATA, local_batch=4):
            fleet.backward(model(batch)["loss"])
            fleet.step()
            after_step(fleet.step_count, stop_step)
        scores.append(fleet.evaluate(DATA[:32], score)["loss"])
        if fleet.is_primary and fleet.step_count < 30:
            best.value = min(best.value, scores[-1])
    result = {"scores": scores, "best": best.value, "lr": optimizer.param_groups[0]["lr"]}
    write_result(fleet.rank, model=list_tensors(model), **result)


def epoch_end():
    validated(stop_step=24)


def second_model():
    """Registers a second DDP model with all its objects. Each rank has its own buffers and meter."""
    import torchmetrics

    shoal.init_process_group()
    dist.init_process_group("gloo")
    model = Regression()
    model.layers.insert(0, nn.BatchNorm1d(4))
    critic = nn.Linear(4, 1)
    average = copy.deepcopy(critic).requires_grad_(False)
    add_frozen_table(average)
    model = DistributedDataParallel(model, broadcast_buffers=False)
    critic = DistributedDataParallel(critic)
    optimizer = build_optimizer(model)
    fleet = shoal.init(model, optimizer)
    fleet.register("critic", critic)
    adam = fleet.register("adam", torch.optim.Adam(critic.parameters(), lr=0.01))
    cycle = fleet.register("cycle", lr_scheduler.OneCycleLR(adam, 0.05, total_steps=40))
    scaler = fleet.register("scaler", torch.amp.GradScaler("cpu", 4.0, growth_interval=5))
    fleet.register("average", average)
    meter = torchmetrics.MeanMetric(sync_on_compute=False)
    fleet.register("meter", meter, per_rank=True)
    noise = fleet.register("noise", torch.Generator().manual_seed(fleet.rank), per_rank=True)
    for _ in fleet.epochs(3):
        for batch in fleet.batches(DataLoader(DATA, 4, sampler=DistributedSampler(DATA))):
            noisy = batch + torch.randint(4, batch.shape, generator=noise) / 16
            scaler.scale((critic(noisy) - batch[:, :1]).square().mean()).backward()
            scaler.step(adam)
            scaler.update()
            adam.zero_grad()
            cycle.step()
            loss = model(noisy)["loss"]
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            average.weight.lerp_(critic.module.weight.detach(), 0.05)
            meter.update(loss.detach())
            after_step(fleet.step_count)
    write_result(
        fleet.rank,
        model=list_tensors(model),
        critic=list_tensors(critic),
        average=list_tensors(average),
        meter=[meter.compute().item(), meter.update_count],
        lr=cycle.get_last_lr(),
        scaler=scaler.state_dict(),
    )


def ported(is_wrapped):
    """Has every kind of state that a checkpoint stores under the name of a parameter or a module."""
    shoal.init_process_group()
    dist.init_process_group("gloo")
    module = Regression()
    module.layers[1].scale = 1.0
    module.register_buffer("updates", torch.tensor(0))
    add_frozen_table(module)
    model = DistributedDataParallel(module) if is_wrapped else module
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    scheduler = lr_scheduler.StepLR(optimizer, step_size=5, gamma=0.8)
    sampler = DistributedSampler(DATA)
    loader = DataLoader(DATA, 8 // dist.get_world_size(), sampler=sampler)
    fleet = shoal.init(model, optimizer)
    for epoch in fleet.epochs(3):
        sampler.set_epoch(epoch)
        for batch in fleet.batches(loader):
            (model(batch)["loss"] * module.layers[1].scale).backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            module.layers[1].scale *= 0.95
            module.updates += 1
            if fleet.step_count == 3:
                module.layers[0].bias.requires_grad_(False)
            after_step(fleet.step_count)
    result = {"scale": module.layers[1].scale, "lr": scheduler.get_last_lr()}
    write_result(fleet.rank, model=list_tensors(module), **result)


def wrapped():
    ported(is_wrapped=True)


def unwrapped():
    ported(is_wrapped=False)


def sharded():
    """An FSDP2 model with tied and frozen weights, and a sharded average."""
    from torch.distributed.fsdp import fully_shard

    shoal.init_process_group()
    dist.init_process_group("gloo")
    model = Regression()
    # Three rows do not divide between two shards.
    model.layers.insert(2, nn.Sequential(nn.Linear(3, 3), nn.Tanh(), nn.Linear(3, 3)))
    model.layers[2][2].weight = model.layers[2][0].weight
    model.register_buffer("updates", torch.tensor(0))
    add_frozen_table(model)
    for index in (0, 2, 3):
        fully_shard(model.layers[index])
    fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    scheduler = lr_scheduler.StepLR(optimizer, step_size=5, gamma=0.8)
    fleet = shoal.init(model, optimizer, batch_policy="constant:8")
    weight = model.layers[0].weight
    average = fleet.register("average", {"weight": weight.detach().clone(), "steps": []})
    total = {"weight": torch.zeros_like(weight)}
    fleet.register("total", save=lambda: total, load=total.update)
    own = fleet.register("own", [fleet.rank], per_rank=True)
    for _ in fleet.epochs(3):
        for batch in fleet.batches(DATA, local_batch=2):
            fleet.backward(model(batch)["loss"])
            if fleet.step():
                scheduler.step()
                model.updates += 1
                average["weight"].lerp_(weight.detach(), 0.05)
                average["steps"].append(fleet.step_count)
                total["weight"] += weight.detach()
                own[0] += fleet.rank + 1
                after_step(fleet.step_count)
    write_result(
        fleet.rank,
        model=list_tensors(model),
        registered=list_tensors({"average": average["weight"], "total": total["weight"]}),
        steps=average["steps"],
        own=own,
        lr=scheduler.get_last_lr(),
    )


def growing():
    """The command line makes its batch grow."""
    model = Regression()
    optimizer = build_optimizer(model)
    fleet = shoal.init(model, optimizer, schedule=shoal.schedules.cosine())
    steps = fleet.register("steps", [])
    for _ in fleet.epochs(4):
        for batch in fleet.batches(DATA, local_batch=4):
            fleet.backward(model(batch)["loss"])
            if fleet.step():
                steps.append([fleet.samples_seen, fleet.lr])
                after_step(fleet.step_count)
    write_result(fleet.rank, model=list_tensors(model), steps=steps)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
