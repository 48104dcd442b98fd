"""An unedited Lightning tool. Its arguments turn on habits that a failure can expose."""

import glob
import json
import os
import sys
import time
from pathlib import Path

import lightning.pytorch as pl
import torch
from lightning.pytorch.utilities import rank_zero_only

habits = sys.argv[1:]
out = "out"
if "dated" in habits:
    time.sleep(1.1 * int(os.environ["RANK"]))  # Each process gets another name.
    out = time.strftime("out/%H-%M-%S")
if "refuses" in habits and glob.glob(f"{out}/checkpoints/*.ckpt"):
    raise ValueError("The output directory already has a model.")
os.makedirs(out, exist_ok=True)


class History(pl.loggers.Logger):
    name = "history"
    version = 0

    def __init__(self):
        self.errors = []

    def log_hyperparams(self, *args, **kwargs):
        pass

    @rank_zero_only
    def log_metrics(self, metrics, step=None):
        if "error" in metrics:
            self.errors.append(metrics["error"])


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(2, 1))

    def training_step(self, batch, index):
        loss = self.layers(batch).square().mean()
        self.log("loss", loss, sync_dist=True)
        return loss

    def validation_step(self, batch, index):
        self.log("error", float(self.current_epoch), sync_dist=True)  # The first epoch is the best.

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


pl.seed_everything(0)
saver = pl.callbacks.ModelCheckpoint(f"{out}/checkpoints", "model-{epoch}", monitor="error")
history = History()
trainer = pl.Trainer(
    max_epochs=5,
    accelerator="cpu",
    logger=[pl.loggers.CSVLogger(out, "logs"), *([history] if "history" in habits else [])],
    log_every_n_steps=2,
    callbacks=[saver],
    enable_progress_bar=False,
)
data = torch.utils.data.DataLoader(torch.randn(32, 2), batch_size=4)
trainer.fit(model := Model(), data, data)
if trainer.is_global_zero:
    torch.save(model.state_dict(), f"{out}/final.pt")
    Path(out, "best.txt").write_text(os.path.relpath(saver.best_model_path))
    Path(out, "history.json").write_text(json.dumps(history.errors))
