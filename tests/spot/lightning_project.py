"""An ordinary Lightning script with default paths. Its best model is an early one, which it tests and saves."""

import json
import os
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def load(count, seed, sign=1.0, **options):
    inputs = torch.randn(count, 8, generator=torch.Generator().manual_seed(seed))
    return DataLoader(TensorDataset(inputs, sign * inputs[:, :3]), 2, **options)


class Regressor(lightning.LightningModule):
    def __init__(self, width):
        super().__init__()
        self.save_hyperparameters()
        self.layers = nn.Sequential(nn.Linear(8, width), nn.Tanh(), nn.Linear(width, 3))

    def compute_loss(self, batch):
        return nn.functional.mse_loss(self.layers(batch[0]), batch[1])

    def training_step(self, batch):
        self.log("loss", loss := self.compute_loss(batch))
        return loss

    def validation_step(self, batch):
        self.log("val_loss", self.compute_loss(batch), sync_dist=True)

    def test_step(self, batch):
        self.log("test_loss", self.compute_loss(batch), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=2e-4, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


lightning.seed_everything(0)
Path("csv").mkdir(exist_ok=True)
Path("csv", "labels.json").write_text('["x", "y", "z"]')  # Its set-up writes a part of the model.
best = ModelCheckpoint(monitor="val_loss", save_top_k=2)
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=int(os.environ["WORLD_SIZE"]),
    strategy="ddp",
    max_epochs=6,
    accumulate_grad_batches=2,
    log_every_n_steps=1,
    callbacks=[best, ModelCheckpoint(filename="latest-{step}", save_last=True)],
    logger=[TensorBoardLogger("."), CSVLogger("csv")],
    enable_progress_bar=False,
)
model = Regressor(4096)
# Training moves away from the validation labels.
trainer.fit(model, load(96, 0, shuffle=True), load(12, 1, sign=-1.0))
trainer.save_checkpoint("final.ckpt")
(scores,) = trainer.test(model, load(12, 2), ckpt_path=best.best_model_path)
if trainer.is_global_zero:
    Path("scores.json").write_text(json.dumps({"best": Path(best.best_model_path).name, **scores}))
