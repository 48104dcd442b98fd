"""A residual MLP with 17 MB of gradients, whose step takes a CPU core over 100 ms."""

import torch
from torch import nn
from torch.nn import functional

import shoal


class Residual(nn.Linear):
    def forward(self, x):
        return x + super().forward(x).relu() / 4


generator = torch.Generator().manual_seed(0)
inputs = torch.randn(65536, 32, generator=generator)
targets = (inputs @ torch.randn(32, 32, generator=generator) / 4).sin()
blocks = (Residual(512, 512) for _ in range(16))
model = nn.Sequential(nn.Linear(32, 512), *blocks, nn.Linear(512, 32))
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-4, fused=True)
fleet = shoal.init(model, optimizer, schedule=shoal.schedules.cosine(warmup_samples=2048))
for x, y in fleet.steps((inputs, targets), local_batch=512, max_steps=64):
    fleet.backward(functional.mse_loss(model(x), y))
    fleet.step()
