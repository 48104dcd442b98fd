"""Run the same training recipe in plain PyTorch and with shoal."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

import shoal
from shoal.data import Order
from tests.fleet.small_fleet import OPTIMIZERS, classes, classifier

# The last step of an epoch has 4 samples, so a second worker is idle in it.
SAMPLES, GLOBAL_BATCH, EPOCHS = 20, 8, 3


def cross_entropy(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    return F.cross_entropy(model(x), y)


@dataclass(frozen=True)
class Recipe:
    model: Callable[[], Any] = classifier
    optimizer: Callable[[Any], Any] = lambda model: OPTIMIZERS["heavy_ball"](model.parameters())
    data: Callable[[], Any] = lambda: classes(SAMPLES)
    loss: Callable[[Any, Tensor, Tensor], Tensor] = cross_entropy
    setup: Callable[[Any], object] = lambda model: None
    before_forward: Callable[[Any, Any, int], object] = lambda model, optimizer, step: None
    after_backward: Callable[[Any], object] = lambda model: None

    def build(self) -> tuple[Any, Any]:
        torch.manual_seed(0)
        model = self.model()
        return model, self.optimizer(model)

    def train_plain(self) -> nn.Module:
        (model, optimizer), (x, y), step = self.build(), self.data(), 0
        self.setup(model)
        for epoch in range(EPOCHS):
            order = torch.as_tensor(Order(n=len(x), seed=0, epoch=epoch).take(0, len(x)))
            for rows in order.split(GLOBAL_BATCH):
                self.before_forward(model, optimizer, step)
                model.zero_grad()
                self.loss(model, x[rows], y[rows]).backward()
                self.after_backward(model)
                optimizer.step()
                step += 1
        return model

    def train(
        self, world: Any = None, *, epochs: int = EPOCHS, local_batch: int = 8, **options: Any
    ) -> nn.Module:
        (model, optimizer), data = self.build(), self.data()
        if "sync" not in options:
            options["batch_policy"] = shoal.Constant(GLOBAL_BATCH)
        with shoal.init(model, optimizer, world=world, seed=0, **options) as fleet:
            assert fleet.workers >= 1  # This loads the run's state before the setup code runs.
            self.setup(model)
            for _ in fleet.epochs(epochs):
                for x, y in fleet.batches(data, local_batch=local_batch):
                    self.before_forward(model, optimizer, fleet.step_count)
                    fleet.backward(self.loss(model, x, y), weight=(y >= 0).sum())
                    self.after_backward(model)
                    fleet.step()
        return model


def assert_same_state(actual: Any, expected: Any, tolerance: float = 0.0) -> None:
    torch.testing.assert_close(
        actual.state_dict(), expected.state_dict(), rtol=tolerance, atol=tolerance
    )
