"""A character LSTM under DDP, with AdamW, clipping and a rate that the loop writes in each epoch."""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import shoal


class LanguageModel(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(96, 16)
        self.lstm = nn.LSTM(16, 32, batch_first=True)
        self.head = nn.Linear(32, 96)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        states, _ = self.lstm(self.embedding(text[:, :-1]))
        return nn.functional.cross_entropy(self.head(states).flatten(0, 1), text[:, 1:].flatten())


local_batch, epochs = map(int, sys.argv[1:])
shoal.init_process_group()
dist.init_process_group("gloo")
train, validation = torch.load("text.pt")
model = network = LanguageModel()
if dist.get_world_size() > 1:
    model = nn.parallel.DistributedDataParallel(network)
sampler = DistributedSampler(train)
loader = DataLoader(train, local_batch, sampler=sampler)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.03)
fleet = shoal.init(model, optimizer)
for epoch in fleet.epochs(epochs):
    sampler.set_epoch(epoch)
    for group in optimizer.param_groups:
        group["lr"] = 0.03 * (1 - epoch / epochs)
    for batch in fleet.batches(loader):
        model(batch).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
if dist.get_rank() == 0:
    print("final loss", network(validation).item())
dist.destroy_process_group()
