"""A DDP script that trains a second wrapped module, in several ways. With ``options`` it is ported."""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import shoal

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
FORMS = ["own optimizer", "same optimizer", "accumulated", "critic first", "generator first"]
FORMS += ["rare update", "rare update, one list"]


def build(form):
    torch.manual_seed(0)
    layers = [nn.Linear(4, 40), nn.BatchNorm1d(40), nn.Tanh(), nn.Linear(40, 1)]
    modules = nn.Linear(4, 4), nn.Sequential(*layers)
    model, critic = (DistributedDataParallel(m.double(), init_sync=False) for m in modules)
    groups = [[*model.parameters()], [*critic.parameters()]]
    if form == "same optimizer":
        groups = [groups[0] + groups[1]]
    return model, critic, [torch.optim.SGD(group, lr=0.1, momentum=0.9) for group in groups]


def update(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def train_batch(form, model, critic, optimizers, x, index, fail):
    def train_critic():
        fail("critic")
        update(optimizers[1], (critic(model(x).detach() - x) - 1).square().mean())

    if form.startswith("rare update"):  # As in WGAN, most batches do not train the second module.
        fail("model")
        update(optimizers[0], (model(x) - critic(x).detach()).square().mean())
        if index % 4 == 0:
            update(optimizers[1], (critic(x) - model(x).detach()).square().mean())
        return
    if form == "critic first":
        train_critic()
    fail("model")
    loss = critic(model(x)).square().mean()
    if form.endswith("first"):
        update(optimizers[0], loss)
    else:
        loss.backward()
        for optimizer in optimizers[::-1] if form != "accumulated" or index % 2 else ():
            optimizer.step()
            optimizer.zero_grad()
    if form == "generator first":
        train_critic()


def start_fleet(form, model, critic, optimizers, options):
    if form.endswith("one list"):
        return shoal.init(nn.ModuleList([model, critic]), optimizers, **options)
    fleet = shoal.init(model, optimizers[0], **options)
    if form != "same optimizer":
        fleet.register("critic", critic)
        fleet.register("critic_optimizer", optimizers[1])
    return fleet


def train(form, rank, options=None, *, stop_at=None, fail=lambda fleet, place: None):
    """Return the final weights and buffers of both modules."""
    model, critic, optimizers = build(form)
    loader = DataLoader(X, 3, sampler=DistributedSampler(X, 2, rank, shuffle=False))
    fleet = None if options is None else start_fleet(form, model, critic, optimizers, options)
    for _ in fleet.epochs(2) if fleet else range(2):
        batches = fleet.batches(loader) if fleet else loader
        for i, x in enumerate(batches):
            train_batch(form, model, critic, optimizers, x, i, lambda place: fail(fleet, place))
            if fleet and fleet.step_count + (form == "accumulated") == stop_at:
                fleet.stop()
    if fleet:
        fleet.close()
    return model.state_dict(), critic.state_dict()


def main(form, fatal_place, output):
    def fail(fleet, place):
        if (os.environ["SHOAL_WORKER"], fleet.step_count, place) == ("w0", 5, fatal_place):
            os.kill(os.getpid(), 9)

    shoal.init_process_group()
    result = train(form, dist.get_rank(), {}, fail=fail)
    torch.save(result, f"{output}-{dist.get_rank()}.pt")


if __name__ == "__main__":
    main(*sys.argv[1:])
