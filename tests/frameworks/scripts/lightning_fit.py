import argparse
from pathlib import Path

import lightning
import steps
import task
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = task.make_classifier()

    def training_step(self, batch):
        steps.begin(self.global_step, self.global_rank)
        return torch.nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def validation_step(self, batch):
        loss = torch.nn.functional.cross_entropy(self.layers(batch[0]), batch[1])
        self.log("val_loss", loss, sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.03)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)]


parser = argparse.ArgumentParser()
parser.add_argument("--devices", type=int, default=1)
parser.add_argument("--accumulate_grad_batches", type=int, default=1)
parser.add_argument("--ckpt_path")
args = parser.parse_args()

best = ModelCheckpoint("out/best", monitor="val_loss", save_top_k=2)
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    devices=args.devices,
    accumulate_grad_batches=args.accumulate_grad_batches,
    max_epochs=task.EPOCHS,
    callbacks=[best, ModelCheckpoint("out", save_last=True)],
    logger=CSVLogger("logs"),
    enable_progress_bar=False,
    enable_model_summary=False,
)
model = Classifier()
loaders = DataLoader(task.make_points(), 4, shuffle=True), DataLoader(task.make_points(32, 1), 8)
trainer.fit(model, *loaders, ckpt_path=args.ckpt_path)
if trainer.is_global_zero:
    torch.save(model.state_dict(), "out/final.pt")
    Path("out/best.txt").write_text(Path(best.best_model_path).name)
