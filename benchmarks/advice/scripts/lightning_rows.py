"""Classify Fashion-MNIST from embeddings of its rows, under Lightning, with AdamW at a constant rate."""

import lightning as L
import torch
from small_data import load_images, read_batch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from shoal.integrations.lightning import ShoalStrategy


class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(28, 12), nn.GELU(), nn.Flatten(), nn.Dropout(0.1), nn.Linear(336, 10)
        )

    def training_step(self, batch):
        x, y = batch
        return nn.functional.cross_entropy(self.layers(x), y)

    def validation_step(self, batch):
        self.log("val_loss", self.training_step(batch))

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-3)


train, validation = (TensorDataset(*split) for split in load_images(16384, 3000))
trainer = L.Trainer(
    strategy=ShoalStrategy(),
    max_epochs=2,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    num_sanity_val_steps=0,
)
loader = DataLoader(train, read_batch(32), shuffle=True)
trainer.fit(Classifier(), loader, DataLoader(validation, 3000))
