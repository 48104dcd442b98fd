"""Classify digits with Lightning. Only the import and ``strategy=`` are specific to shoal.

pip install 'shoal[lightning,examples]'
shoal run --workers 2 examples/lightning_digits.py
"""

import argparse

import lightning as L
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

from shoal.integrations.lightning import ShoalStrategy


class DigitClassifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(64, 128), nn.GELU(), nn.Linear(128, 10))

    def training_step(self, batch):
        images, labels = batch
        loss = nn.functional.cross_entropy(self.net(images), labels)
        self.log("train_loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch):
        images, labels = batch
        loss = nn.functional.cross_entropy(self.net(images), labels)
        self.log("val_loss", loss, prog_bar=True, sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.3, total_steps=steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--epochs", type=int, default=20)
    parser.add_argument("--out", default="runs/lightning")
    args = parser.parse_args()

    L.seed_everything(0)
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    train_set, validation_set = random_split(TensorDataset(images.float() / 16, labels), [0.8, 0.2])
    trainer = L.Trainer(
        # The workers share a step's 4 batches.
        strategy=ShoalStrategy(batch_policy="constant:128"),
        gradient_clip_val=1.0,
        max_epochs=args.epochs,
        log_every_n_steps=10,
        logger=CSVLogger(args.out),
        callbacks=[EarlyStopping("val_loss"), ModelCheckpoint(filename="best", monitor="val_loss")],
    )
    trainer.fit(
        DigitClassifier(),
        DataLoader(train_set, batch_size=32, shuffle=True),
        DataLoader(validation_set, batch_size=256),
    )


if __name__ == "__main__":
    main()
