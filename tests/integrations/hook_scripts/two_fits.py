"""An unedited Lightning script that fits two models up to a step inside an epoch, and saves their histories."""

import json
import uuid
from pathlib import Path

import disturbance
import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader


class Model(pl.LightningModule):
    def __init__(self, name):
        super().__init__()
        self.name = name
        self.layer = torch.nn.Linear(3, 1)
        self.trajectory = []
        self.epoch_ends = 0
        self.validated_at = []

    def training_step(self, batch, _):
        disturbance.reach(self.name, self.global_step)
        loss = self.layer(batch).square().mean()
        self.trajectory.append([self.global_step, loss.item()])
        self.log("loss", loss, sync_dist=True)
        return loss

    def validation_step(self, batch, _):
        self.log("score", self.layer(batch).square().mean(), sync_dist=True)

    def on_validation_epoch_end(self):
        self.validated_at.append(self.global_step)  # first in the sanity check

    def on_train_epoch_end(self):
        self.epoch_ends += 1

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


if __name__ == "__main__":
    pl.seed_everything(0, verbose=False)
    rows, models = torch.randn(24, 3), [Model("first"), Model("second")]
    for model in models:
        quiet = {"enable_progress_bar": False, "enable_model_summary": False, "logger": False}
        name = uuid.uuid4().hex + "-{step}"  # Each process makes another.
        saver = pl.callbacks.ModelCheckpoint(model.name, name, save_top_k=-1, every_n_train_steps=1)
        trainer = pl.Trainer(max_steps=5, accelerator="cpu", callbacks=[saver], **quiet)
        trainer.fit(model, DataLoader(rows, 4), DataLoader(rows[:8], 4))
        model.loss = trainer.callback_metrics["loss"].item()
    if trainer.is_global_zero:
        results = [
            [model.trajectory, model.epoch_ends, model.loss, model.validated_at] for model in models
        ]
        Path("results.json").write_text(json.dumps(results))
