"""``lightning_script.py OPTION...`` is an unedited script, whose files depend on all that it keeps."""

import copy
import itertools
import json
import os
import random
import sys
from pathlib import Path

import numpy as np
import torch
from events import reach
from lightning import pytorch as pl
from lightning.pytorch import callbacks, loggers
from torch import nn
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    Subset,
    TensorDataset,
    WeightedRandomSampler,
)
from torchmetrics import MeanMetric

options = set(sys.argv[1:])
is_random = "steady" not in options


def make_rows(count):
    x = torch.randn(count, 4, generator=torch.Generator().manual_seed(count))
    rows = Rows(torch.arange(count), x, x.sum(1, keepdim=True))
    rows.transforms = [Scale()] * ("transform" in options)
    return rows


class Scale:
    def __init__(self):
        self.generator = random.Random(0)

    def __call__(self, x):
        return x * self.generator.uniform(0.9, 1.1)


class Rows(TensorDataset):
    def __getitem__(self, index):
        number, x, y = super().__getitem__(index)
        for transform in self.transforms:
            x = transform(x)
        return number, x + 0.1 * torch.randn(4) if "noise" in options else x, y


class Stream(IterableDataset):
    def __iter__(self):
        rows = make_rows(32)
        return (rows[index] for index in range(int(os.environ["RANK"]), 32, 2))


class EndlessLoader:
    """Each epoch takes the next batches, of which it drops some at random."""

    def __init__(self):
        self.batches = itertools.cycle(DataLoader(make_rows(26), 2))

    def __iter__(self):
        yield from itertools.islice((each for each in self.batches if random.random() < 0.7), 8)


class CountingLoader:
    """It is its own iterator, and shifts its order in each epoch."""

    def __init__(self):
        self.epoch = self.count = 0

    def __len__(self):
        return 8

    def __iter__(self):
        self.epoch, self.count = self.epoch + 1, 0
        return self

    def __next__(self):
        if self.count == len(self):
            raise StopIteration
        self.count += 1
        start = self.epoch + 2 * self.count + int(os.environ["RANK"])
        return make_rows(27)[start : start + 2]


class Model(pl.LightningModule):
    def __init__(self, width=8):
        super().__init__()
        self.save_hyperparameters()
        self.base = nn.Linear(4, width)
        self.norm = nn.BatchNorm1d(width) if is_random else nn.Identity()
        self.dropout = nn.Dropout(0.2 * is_random)
        self.head = nn.Linear(width, 1)
        if "sharded" in options:
            self.norm = nn.Sequential(
                *(nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in "ab")
            )
        if "teacher" in options:
            self.register_buffer("teacher", torch.zeros(width, 4))
        self.mean = MeanMetric()
        self.losses = []
        self.val_losses = []

    def compute_loss(self, batch):
        return (self.head(self.dropout(self.norm(self.base(batch[1])))) - batch[2]).square().mean()

    def train_dataloader(self):
        if "endless" in options:
            return EndlessLoader()
        if "counting" in options:
            return counting_loader
        if "stream" in options:
            return DataLoader(Stream(), 2)
        rows = make_rows(27 + self.current_epoch % 2 if "reload" in options else 27)
        sampler = (
            WeightedRandomSampler(torch.arange(1.0, 28), 27) if "weighted" in options else None
        )
        processes = {"num_workers": 1, "multiprocessing_context": "fork"}
        more = processes if "workers" in options else {}
        if "curriculum" in options:
            rows = self.rows = Subset(rows, list(range(27)))
        batch = 1 if "shrinking" in options and self.current_epoch > 1 else 2
        return DataLoader(rows, batch, shuffle=sampler is None, sampler=sampler, **more)

    def training_step(self, batch):
        rate = self.trainer.optimizers[0].param_groups[0]["lr"]
        with open(".samples", "a") as file:
            file.write(json.dumps([count_steps(), rate, batch[0].tolist()]) + "\n")
        loss = self.compute_loss(batch)
        self.mean.update(loss)
        self.losses.append(loss.detach())
        self.log("last_loss", loss)
        self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        self.log("mean", self.mean, on_step=False, on_epoch=True)
        return {"loss": loss, "first": batch[0][0]}

    def on_train_epoch_start(self):
        if "curriculum" in options:
            self.rows.indices = [(index + self.current_epoch) % 20 for index in range(27)]

    def on_train_batch_end(self, *_):
        if "teacher" in options:
            self.teacher.lerp_(self.base.weight.detach(), 0.1)

    def on_train_epoch_end(self):
        if is_random:
            self.log("listed", torch.stack(self.losses).mean(), sync_dist=True)
        self.losses.clear()

    def validation_step(self, batch):
        loss = self.compute_loss(batch)
        if "late" in options:
            self.val_losses.append(loss)
        else:
            self.log("val_loss", loss, sync_dist="unsynced" not in options)
        if "plateau" in options:  # It improves only on rank 0.
            self.log("rank_score", float(self.global_rank or -self.current_epoch))

    def on_validation_epoch_end(self):
        if "late" in options:
            loss = torch.stack(self.val_losses).mean()
            self.log("val_loss", loss if "unsynced" in options else self.all_gather(loss).mean())
            self.val_losses.clear()

    def test_step(self, batch):
        self.log("test_loss", self.compute_loss(batch), sync_dist=True)

    def configure_optimizers(self):
        trained = self.head if "unfreeze" in options else self
        optimizer = torch.optim.AdamW(trained.parameters(), 0.02)
        if "swa" in options:
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)]
        if "plateau" in options:
            patience = 0 if "impatient" in options else 99
            self.plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=patience)
            return [optimizer], [{"scheduler": self.plateau, "monitor": "rank_score"}]
        steps = 16 if {"stream", "endless"} & options else self.trainer.estimated_stepping_batches
        steps *= self.trainer.world_size if "sized" in options else 1
        decay = np.cos if "numpy" in options else lambda share: 1 - share
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: decay(n / (steps + 1)))
        return [optimizer], [{"scheduler": schedule, "interval": "step"}] * (
            "unfreeze" not in options
        )


class ManualModel(Model):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        """It adds two batches' gradients for the base, and only then clears them."""
        head, base = self.optimizers()
        head.zero_grad()
        self.manual_backward(super().training_step(batch)["loss"])
        head.step()
        if batch_idx % 2:
            base.step()
            base.zero_grad()

    def configure_optimizers(self):
        return [torch.optim.AdamW(layer.parameters(), 0.02) for layer in (self.head, self.base)]


class Notes(pl.Callback):
    """Keeps values that differ between the ranks, and a log."""

    def __init__(self):
        self.draws, self.events = [], []

    def note(self, hook, trainer, outputs=None, *_):
        self.events.append(f"{hook} {trainer.global_step}")
        if trainer.is_global_zero:
            with open("events.csv", "a") as file:
                print(hook, trainer.global_step, sep=",", file=file)
        if hook == "on_train_batch_end" and is_random:
            self.draws.append([torch.rand(1).item(), *(each.item() for each in outputs.values())])
        if hook == "on_train_epoch_start" and trainer.current_epoch == 1:
            model.dropout.p *= 2
            if "unfreeze" in options:
                trainer.optimizers[0].add_param_group({"params": model.base.parameters()})


class Disturb(pl.Callback):
    def note(self, hook, trainer, *_):
        reach(hook, count_steps())


def forward_to_note(hook):
    return lambda self, trainer, module, *values: self.note(hook, trainer, *values)


for kind in (Notes, Disturb):
    for name in vars(pl.Callback):
        if name.startswith("on_") and name != "on_exception":
            setattr(kind, name, forward_to_note(name))


def count_steps():
    return steps_before + trainer.global_step


def make_trainer(name, epochs):
    best = callbacks.ModelCheckpoint(monitor="val_loss", save_top_k=2, save_last=True)
    others = {
        "swa": lambda: callbacks.StochasticWeightAveraging(0.01, 2, annealing_epochs=2),
        "average": lambda: callbacks.EMAWeightAveraging(decay=0.8),
        "prune": lambda: callbacks.ModelPruning("l1_unstructured", amount=0.1, verbose=False),
    }
    devices = {} if "single" in options else {"devices": 2, "strategy": "ddp"}
    # A restart's set-up does not see the other ranks' directories, so each takes the first number.
    number = 0 if any(Path().glob(".done*")) else os.environ.get("RANK")
    if "numbered" in options:
        os.makedirs(f"out/v{number}", exist_ok=True)
    return pl.Trainer(
        default_root_dir=f"out/v{number}" if "numbered" in options else None,
        accelerator="cpu",
        **devices,
        max_epochs=epochs,
        accumulate_grad_batches=1 if "manual" in options else 2,
        gradient_clip_val=None if "manual" in options else 1.0,
        val_check_interval=4 if "often" in options else 1.0,
        reload_dataloaders_every_n_epochs=int("reload" in options),
        log_every_n_steps=2,
        logger=[loggers.CSVLogger("out", name), loggers.TensorBoardLogger("out", f"{name} events")],
        callbacks=[notes, Disturb(), best, callbacks.EarlyStopping("val_loss", patience=9)]
        + [make() for option, make in others.items() if option in options],
        enable_progress_bar="bar" in options,
        enable_model_summary=False,
    )


if __name__ == "__main__":
    pl.seed_everything(0, verbose=False)
    model = ManualModel() if "manual" in options else Model()
    notes, steps_before, counting_loader = Notes(), 0, CountingLoader()
    epochs = int(Path(".epochs").read_text()) if Path(".epochs").exists() else 4
    epochs = 9 if "long" in options else epochs
    start = Path(".start").read_text() if Path(".start").exists() else None
    scores = []
    for name in ["first", "second"] if "twice" in options else ["only"]:
        trainer = make_trainer(name, 2 if "twice" in options else epochs)
        if "copied" in options:
            trainer = copy.deepcopy(trainer)
        trainer.fit(model, val_dataloaders=DataLoader(make_rows(8), 2), ckpt_path=start)
        if "sharded" not in options:
            torch.save(model.state_dict(), f"out/{name}-{trainer.global_rank}.pt")
        best = None if {"prune", "numpy"} & options else "best"
        scores += trainer.test(model, DataLoader(make_rows(12), 3), best, verbose=False)
        reach("ending", count_steps())
        steps_before += trainer.global_step
    kept = {"draws": notes.draws, "events": notes.events, "scores": scores}
    if "plateau" in options:
        kept["plateau"] = model.plateau.state_dict()
    Path(f"out/notes-{trainer.global_rank}.json").write_text(json.dumps(kept))
    trainer.strategy.barrier()
