"""An autoencoder under Accelerate, with AdamW and a prepared cosine decay."""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader

from shoal.integrations.accelerate import Accelerator

local_batch, epochs = map(int, sys.argv[1:])
train, validation = (images.flatten(1) for images, _ in torch.load("images.pt"))
accelerator = Accelerator(cpu=True)
encoder = nn.Sequential(nn.Linear(196, 64), nn.GELU(), nn.Linear(64, 8))
decoder = nn.Sequential(nn.Linear(8, 64), nn.GELU(), nn.Linear(64, 196))
network = nn.Sequential(encoder, decoder)
optimizer = torch.optim.AdamW(network.parameters(), lr=0.01)
loader = DataLoader(train, local_batch, shuffle=True)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs * len(loader))
model, optimizer, loader, scheduler = accelerator.prepare(network, optimizer, loader, scheduler)
for _ in accelerator.epochs(epochs):
    for batch in loader:
        accelerator.backward(nn.functional.mse_loss(model(batch), batch))
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
accelerator.print("final loss", nn.functional.mse_loss(network(validation), validation).item())
accelerator.end_training()
