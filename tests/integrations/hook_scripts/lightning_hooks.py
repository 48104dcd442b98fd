"""An unedited Lightning script that gathers and pickles in every hook, and tests and predicts afterwards.

``devices=N`` is the Trainer's argument. With ``kill``, rank 1 dies in its prediction.
"""

import json
import os
import pickle
import signal
import sys
import warnings
from itertools import chain
from pathlib import Path

import lightning.pytorch as pl
import observations
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader
from torchmetrics import MeanSquaredError, SumMetric

HOOKS = [
    name
    for name in vars(pl.Callback)
    if name.startswith(
        ("on_fit", "on_train", "on_validation", "on_test", "on_predict", "on_sanity")
    )
] + ["on_before_optimizer_step"]
SEEN = set()
ROWS = torch.arange(23.0)[:, None]


class Model(pl.LightningModule):
    def __init__(self, metric):
        super().__init__()
        self.save_hyperparameters(logger=False)
        self.layer = torch.nn.Linear(1, 1)
        self.metric = metric
        self.tested = SumMetric()

    def training_step(self, batch, _):
        self.metric.update(self.layer(batch).detach(), batch)
        return self.layer(batch).square().mean()

    def validation_step(self, batch, _):
        self.log("val", batch.mean())

    def test_step(self, batch, _):
        self.tested.update(len(batch))
        self.log("tested", self.tested)
        self.log("mean", batch.mean(), sync_dist=True)

    def predict_step(self, batch, index):
        if "kill" in sys.argv and self.global_rank == 1 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return batch.flatten().tolist()

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=1e-3)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1)]


def observe(place, trainer):
    module = trainer.lightning_module

    def gather(own):
        counts = torch.bincount(torch.tensor(own, dtype=torch.long), minlength=24)
        total = module.all_gather(counts).view(-1, 24).sum(0)
        assert total.tolist() == trainer.strategy.reduce(counts, reduce_op="sum").tolist()
        if trainer.world_size > 1:  # At most one rank has the first item.
            assert trainer.strategy.reduce_boolean_decision(0 in own, all=False) == bool(total[0])
        return torch.repeat_interleave(total).tolist()

    def gather_objects(own):
        parts = [None] * dist.get_world_size()
        dist.all_gather_object(parts, own)
        return [*chain(*parts)]

    observations.observe_shares(place, "trainer", trainer.global_rank, trainer.world_size, gather)
    rank, size = dist.get_rank(), dist.get_world_size()
    observations.observe_shares(place, "dist", rank, size, gather_objects)
    if trainer.is_global_zero:
        observations.observe_copies(
            place,
            module=module,
            trainer=trainer,
            callbacks=trainer.callbacks,
            optimizers=trainer.optimizers,
            schedulers=trainer.lr_scheduler_configs,
            loaders=[trainer.train_dataloader, trainer.val_dataloaders],
        )


class Observer(pl.Callback):
    """It has the hooks of :func:`add_hook`."""


def add_hook(name):
    def hook(self, trainer, *args, **kwargs):
        place = f"{name} in the sanity check" if trainer.sanity_checking else name
        if place not in SEEN and "kill" not in sys.argv:
            SEEN.add(place)
            observe(place, trainer)

    hook.__name__ = name
    setattr(Observer, name, hook)


class Writer(pl.callbacks.BasePredictionWriter):
    def write_on_epoch_end(self, trainer, module, predictions, indices):
        Path(f"part-{trainer.global_rank}.json").write_text(json.dumps([*chain(*predictions)]))


def main():
    warnings.filterwarnings("ignore", module="(lightning|torch)")
    for name in HOOKS:
        add_hook(name)
    devices = next(int(word[8:]) for word in sys.argv if word.startswith("devices="))
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=devices,
        max_epochs=2,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[Observer(), Writer("epoch")],
    )
    model = Model(MeanSquaredError())
    trainer.fit(model, DataLoader(ROWS[:16], 4), DataLoader(ROWS[:8], 2))
    observe("after fit", trainer)
    (scores,) = trainer.test(model, DataLoader(ROWS[:18], 2), verbose=False)
    trainer.predict(model, DataLoader(ROWS, 4), return_predictions=False)
    trainer.save_checkpoint("final.ckpt")
    if devices > 1:  # Every rank may read it now.
        Model.load_from_checkpoint("final.ckpt", weights_only=False)
    observe("after predict", trainer)
    if trainer.is_global_zero:
        Path("scores.json").write_text(json.dumps(scores))
        loaded = pickle.loads(pickle.dumps(trainer))
        Path("strategy").write_text(type(loaded.strategy).__name__)
    observations.write()


if __name__ == "__main__":
    main()
