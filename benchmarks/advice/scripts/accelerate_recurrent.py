"""Predict characters with a GRU, under Accelerate, with AdamW, clipping and a cosine decay."""

import torch
from small_data import load_text, read_batch
from torch import nn
from torch.utils.data import DataLoader

from shoal.integrations.accelerate import Accelerator


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(96, 16)
        self.gru = nn.GRU(16, 48, batch_first=True)
        self.head = nn.Linear(48, 96)

    def forward(self, text):
        states, _ = self.gru(self.embedding(text[:, :-1]))
        return nn.functional.cross_entropy(self.head(states).flatten(0, 1), text[:, 1:].flatten())


train, validation = load_text(6, 8192, 3000)
accelerator = Accelerator()
model = Recurrent()
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3, fused=True)
loader = DataLoader(train, read_batch(8), shuffle=True)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(loader))
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
for _ in accelerator.epochs(1):
    for batch in loader:
        accelerator.backward(model(batch))
        if accelerator.sync_gradients:
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    with torch.no_grad():
        accelerator.log({"val_loss": model(validation)})
accelerator.end_training()
