"""Classify Fashion-MNIST with a GRU over strips of four rows, under Lightning and OneCycleLR."""

import lightning as L
import torch
from small_data import load_images
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from shoal.integrations.lightning import ShoalStrategy


class Reader(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.gru = nn.GRU(112, 32, batch_first=True)
        self.head = nn.Linear(32, 10)

    def training_step(self, batch):
        images, labels = batch
        _, state = self.gru(images.view(-1, 7, 112))
        return nn.functional.cross_entropy(self.head(state[0]), labels)

    def validation_step(self, batch):
        self.log("val_loss", self.training_step(batch))

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters())
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


train, validation = (TensorDataset(*split) for split in load_images(10240, 2000))
trainer = L.Trainer(
    strategy=ShoalStrategy(),
    max_epochs=1,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    num_sanity_val_steps=0,
)
trainer.fit(Reader(), DataLoader(train, 32, shuffle=True), DataLoader(validation, 1000))
