"""Predict characters with one attention head, under Accelerate, with AdamW and a linear decay."""

import torch
from small_data import load_text, read_batch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader

from shoal.integrations.accelerate import Accelerator


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(96, 24)
        self.positions = nn.Parameter(torch.randn(7, 24))
        self.projection = nn.Linear(24, 72)
        self.head = nn.Linear(24, 96)

    def forward(self, text):
        x = self.embedding(text[:, :-1]) + self.positions
        query, key, value = self.projection(x).chunk(3, -1)
        x = x + functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        return functional.cross_entropy(self.head(x).flatten(0, 1), text[:, 1:].flatten())


train, validation = load_text(8, 8000, 2000)
accelerator = Accelerator()
model = Attention()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2, fused=True)
loader = DataLoader(train, read_batch(8), shuffle=True)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, len(loader))
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
for _ in accelerator.epochs(1):
    for batch in loader:
        accelerator.backward(model(batch))
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    with torch.no_grad():
        accelerator.log({"val_loss": model(validation)})
accelerator.end_training()
