"""A linear regression for ``shoal advise``, with a seed and a rate that warms up and decays."""

import torch

import shoal

torch.manual_seed(0)
x = torch.randint(-32, 32, (640, 16), generator=torch.Generator().manual_seed(1)) / 16
y = x.sum(1) + torch.randint(-8, 8, (640,), generator=torch.Generator().manual_seed(2)) / 16
model = torch.nn.Linear(16, 1)
torch.nn.init.zeros_(model.weight)
torch.nn.init.zeros_(model.bias)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: min((n + 1) / 16, 1 - n / 200))
fleet = shoal.init(model, optimizer)


def loss(model, batch):
    return (model(batch[0])[:, 0] - batch[1]).square().mean()


def score(model, batch):
    return {"loss": (loss(model, batch) * len(batch[1]), len(batch[1]))}


for _ in fleet.epochs(3):
    for batch in fleet.batches((x[128:], y[128:]), local_batch=8):
        fleet.backward(loss(model, batch))
        if fleet.step():
            scheduler.step()
    fleet.evaluate((x[:128], y[:128]), score)
