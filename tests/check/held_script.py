"""A plain DDP loop with Adam. Its arguments add what may depend on the number of workers."""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import shoal

features = set(sys.argv[1:])
shoal.init_process_group()
torch.manual_seed(0)
data = TensorDataset(torch.randn(160, 6, 3), torch.arange(6) < torch.randint(1, 7, (160, 1)))
loader = DataLoader(data, 4, sampler=DistributedSampler(data))
layers = [nn.Linear(3, 8), nn.Tanh()]
layers += [nn.Dropout()] * ("dropout" in features) + [nn.BatchNorm1d(6)] * (
    "batch_norm" in features
)
# The last bias has no gradient but rounding noise, because the softmax ignores it.
model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers, nn.Linear(8, 1)))
optimizer = torch.optim.Adam(model.parameters(), 0.01)
workers = dist.get_world_size()
is_first = "best" in features and dist.get_rank() == 0
fleet = shoal.init(model, optimizer)
for _ in fleet.epochs(1):
    for index, (x, mask) in enumerate(fleet.batches(loader), 1):
        losses = -model(x).squeeze(2).log_softmax(1) * mask
        loss = losses.sum() * workers if "stored_size" in features else losses.mean()
        if "token_mean" in features:
            dist.all_reduce(tokens := mask.sum())
            loss = losses.sum() * dist.get_world_size() / tokens
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if is_first and index % 5 == 0:
            torch.save(model.state_dict(), "best.pt")
