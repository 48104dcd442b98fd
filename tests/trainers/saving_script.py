"""``saving_script.py OPTION PATIENCE`` is an unedited Lightning script that saves and stops in rarer ways."""

import json
import sys
import uuid
from pathlib import Path

import torch
from events import reach
from lightning import pytorch as pl
from lightning.pytorch import callbacks, loggers

option, patience = sys.argv[1], int(sys.argv[2])


class Tracker(loggers.Logger):
    """As W&B's and MLflow's loggers do, it begins a run with a new id in each process."""

    name, version, save_dir = "project", uuid.uuid4().hex, "out"

    def log_hyperparams(self, *args, **kwargs):
        pass

    def log_metrics(self, *args, **kwargs):
        pass


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        reach("training_step", self.global_step)
        return self.layer(batch).square().mean()

    def validation_step(self, batch):
        self.log("score", 1.0, sync_dist=True)
        self.log("own", float(0 if self.global_rank else self.current_epoch))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


saver = {
    "tracked": callbacks.ModelCheckpoint(),
    "own": callbacks.ModelCheckpoint("out", "{own}", enable_version_counter=False),
}[option]
stopper = callbacks.EarlyStopping("score", patience=patience)
trainer = pl.Trainer(
    accelerator="cpu",
    devices=2,
    strategy="ddp",
    max_epochs=9,
    logger=Tracker(),
    callbacks=[saver, stopper],
    enable_progress_bar=False,
)
rows = torch.utils.data.DataLoader(torch.ones(8, 2), 2)
trainer.fit(Model(), rows, rows)
if trainer.is_global_zero:
    Path("steps.json").write_text(json.dumps(trainer.global_step))
