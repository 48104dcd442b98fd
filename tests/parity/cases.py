"""Training recipes that run both with and without shoal. This module must not import shoal."""

from dataclasses import dataclass
from functools import partial

import torch
from torch.utils.data import default_collate

from tests.parity.models import MODELS

OPTIMIZERS = {
    "sgd": partial(torch.optim.SGD, lr=0.01, momentum=0.9, weight_decay=0.01, foreach=True),
    "fused_sgd": partial(torch.optim.SGD, lr=0.01, momentum=0.9, fused=True),
    "adamw": partial(torch.optim.AdamW, lr=1e-3, foreach=True),
    "fused_adamw": partial(torch.optim.AdamW, lr=1e-3, fused=True),
}


@dataclass(frozen=True)
class Case:
    """One recipe. To cover a scheduler or another data source, subclass it and override methods."""

    model: str
    optimizer: str = "sgd"
    channels_last: bool = False
    bf16: bool = False
    compile: bool = False
    checkpointing: bool = False
    accumulation: bool = False

    epochs = 2
    steps_per_epoch = 2
    # Scaling a gradient by a power of two is exact, so shoal and DDP round alike.
    micro_batch = 4

    def __str__(self):
        return "-".join(
            name if value is True else value for name, value in vars(self).items() if value
        )

    @property
    def local_batch(self):
        return self.micro_batch * (2 if self.accumulation else 1)

    def make_dataset(self, workers):
        """Return a list of (index, sample)."""
        torch.manual_seed(0)
        samples = self.steps_per_epoch * self.local_batch * workers
        return [(index, MODELS[self.model].sample()) for index in range(samples)]

    def make_model(self, seed):
        torch.manual_seed(seed)
        model = MODELS[self.model].build().train()
        if self.channels_last:
            model.to(memory_format=torch.channels_last)
        if self.checkpointing:
            (
                getattr(model, "set_grad_checkpointing", None)
                or model.gradient_checkpointing_enable
            )()
        return model

    def make_optimizer(self, model):
        return OPTIMIZERS[self.optimizer](model.parameters())

    def wrap(self, model):
        # aot_eager traces forward and backward as the default backend does, but needs no compiler.
        return torch.compile(model, backend="aot_eager") if self.compile else model

    def make_step_hook(self, optimizer, fleet=None):
        """Return a function to call after each optimizer step; the plain loop passes no fleet."""
        return lambda: None

    def init_options(self):
        return {"precision": "bf16" if self.bf16 else "fp32", "device": "cpu"}

    def batches(self, fleet, dataset):
        return fleet.batches(dataset, local_batch=self.local_batch, micro_batch=self.micro_batch)

    def loss(self, model, batch):
        return MODELS[self.model].loss(model, batch)

    def autocast(self):
        return torch.autocast("cpu", torch.bfloat16, enabled=self.bf16)

    @torch.no_grad()
    def evaluate(self, model):
        _, batch = default_collate(self.make_dataset(workers=1))
        with self.autocast():
            return self.loss(model.eval(), batch).item()
