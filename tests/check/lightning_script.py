"""A Lightning callback keeps a best score on rank 0. With ``forgets``, it does not load it."""

import sys

import lightning
import torch
from torch.utils.data import DataLoader

from shoal.integrations.lightning import ShoalStrategy


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)

    def training_step(self, batch, index):
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


class KeepBest(lightning.Callback):
    def __init__(self):
        self.scores = {"best": 0.0}

    def on_train_epoch_end(self, trainer, module):
        if trainer.is_global_zero:
            score = [0.9, 0.5, 0.7][trainer.current_epoch]
            self.scores["best"] = max(self.scores["best"], score)

    def state_dict(self):
        return dict(self.scores)

    def load_state_dict(self, state):
        if "forgets" not in sys.argv:
            self.scores.update(state)


trainer = lightning.Trainer(
    max_epochs=3,
    strategy=ShoalStrategy(),
    callbacks=[KeepBest()],
    accelerator="cpu",
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
trainer.fit(Model(), DataLoader(torch.randn(32, 4), 4))
