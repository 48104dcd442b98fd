"""An unedited Lightning script whose epochs are slices of one endless iterator with random draws."""

import itertools

import disturbance
import lightning.pytorch as pl
import numpy as np
import torch


class Slices:
    def __init__(self):
        self.batches = (torch.full((2, 1), n + np.random.rand()) / 20 for n in itertools.count())

    def __iter__(self):
        yield from itertools.islice(self.batches, 3)


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch, _):
        disturbance.reach("training_step", self.global_step)
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05)


if __name__ == "__main__":
    pl.seed_everything(0, verbose=False)
    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "logger": False}
    trainer = pl.Trainer(max_epochs=4, accelerator="cpu", enable_checkpointing=False, **quiet)
    model = Model()
    trainer.fit(model, Slices())
    if trainer.is_global_zero:
        torch.save(model.state_dict(), "model.pt")
