"""An ordinary Lightning script. It validates, keeps the best model, and then tests and predicts."""

import json
import time
from pathlib import Path

import lightning
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import BasePredictionWriter, EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def make_points(count, seed):
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, 8, generator=generator)
    labels = (inputs[:, :3] + torch.randn(count, 3, generator=generator)).argmax(1)
    return TensorDataset(inputs, labels)


class Classifier(lightning.LightningModule):
    def __init__(self, learning_rate):
        super().__init__()
        self.save_hyperparameters()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 3))
        self.losses = []

    def compute_loss(self, batch):
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def training_step(self, batch):
        loss = self.compute_loss(batch)
        self.losses.append(loss.item())
        self.log("loss", loss, on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch):
        self.log("val_loss", self.compute_loss(batch), sync_dist=True)

    def test_step(self, batch):
        self.log("test_loss", self.compute_loss(batch), sync_dist=True)

    def predict_step(self, batch):
        return self.layers(batch[0])

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), self.hparams.learning_rate)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)]


class Writer(BasePredictionWriter):
    def write_on_epoch_end(self, trainer, module, predictions, batch_indices):
        torch.save([predictions, batch_indices], f"out/predictions_{trainer.global_rank}.pt")


lightning.seed_everything(0)
best = ModelCheckpoint("out", "{epoch}-{val_loss:.2f}", monitor="val_loss", save_last=True)
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    devices=2,
    max_epochs=3,
    log_every_n_steps=2,
    callbacks=[best, EarlyStopping("val_loss"), Writer("epoch")],
    logger=[CSVLogger("out", "csv"), TensorBoardLogger("out", "tensorboard")],
    enable_progress_bar=False,
)
model = Classifier(0.05)
trainer.fit(
    model, DataLoader(make_points(37, 0), 4, shuffle=True), DataLoader(make_points(16, 1), 4)
)
(scores,) = trainer.test(model, DataLoader(make_points(23, 2), 4), ckpt_path="best")
trainer.predict(model, DataLoader(make_points(23, 3), 4))
counts = [None] * trainer.world_size
dist.all_gather_object(counts, len(model.losses))
if trainer.is_global_zero:
    result = {"best": Path(best.best_model_path).name, "batches": counts, **scores}
    Path("out/result.json").write_text(json.dumps(result))
# torch can abort if the interpreter ends while Gloo's thread frees the last collective's tensors.
time.sleep(0.5)
