"""Classify Fashion-MNIST from its patches, under Lightning, with Nesterov momentum and a step decay."""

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
            nn.Conv2d(1, 16, 7, 7), nn.GroupNorm(4, 16), nn.SiLU(), nn.Flatten(), nn.Linear(256, 10)
        )

    def training_step(self, batch):
        x, y = batch
        return nn.functional.cross_entropy(self.layers(x), y, label_smoothing=0.05)

    def validation_step(self, batch):
        self.log("val_loss", self.training_step(batch))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.02, momentum=0.9, nesterov=True)
        scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [400, 600], 0.3)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


train, validation = (TensorDataset(*split) for split in load_images(12800, 3000))
trainer = L.Trainer(
    strategy=ShoalStrategy(),
    max_epochs=1,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    num_sanity_val_steps=0,
)
loader = DataLoader(train, read_batch(16), shuffle=True)
trainer.fit(Classifier(), loader, DataLoader(validation, 3000))
