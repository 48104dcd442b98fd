"""Remove fixed noise from pooled Fashion-MNIST images, under Lightning and Adam at a constant rate."""

import lightning as L
import torch
from small_data import load_images, read_batch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from shoal.integrations.lightning import ShoalStrategy


class Denoiser(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(49, 96), nn.ReLU(), nn.Linear(96, 49))

    def training_step(self, batch):
        noisy, clean = batch
        return nn.functional.mse_loss(self.layers(noisy), clean)

    def validation_step(self, batch):
        self.log("val_loss", self.training_step(batch))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=2e-3)


def add_noise(images):
    clean = nn.functional.avg_pool2d(images, 4).flatten(1)
    noise = torch.randn(clean.shape, generator=torch.Generator().manual_seed(len(images)))
    return TensorDataset(clean + 0.3 * noise, clean)


train, validation = (add_noise(images) for images, _ in load_images(8192, 2000))
trainer = L.Trainer(
    strategy=ShoalStrategy(),
    max_epochs=3,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    num_sanity_val_steps=0,
)
loader = DataLoader(train, read_batch(64), shuffle=True)
trainer.fit(Denoiser(), loader, DataLoader(validation, 2000))
