"""Take optimizer steps under the rules of :mod:`shoal.scaling` without a fleet."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from shoal.papers.reproduce.paper import Settings
from shoal.papers.reproduce.problems.digits_mlp import StackedMLP, losses
from shoal.scaling.base import At, GradientNoise, Rule
from shoal.scaling.learning_rate import LearningRate, StepRate
from shoal.scaling.schedules import Schedule
from shoal.study.engines.optimizers import StackedOptimizer


def create_sgd(model: nn.Module, settings: Settings) -> torch.optim.SGD:
    options = {key: settings[key] for key in ("lr", "momentum", "weight_decay")}
    return torch.optim.SGD(model.parameters(), **options)


class RateScheduler:
    """Tracks the step count, sample count and rule state of a run that starts at ``batch``."""

    def __init__(
        self, rule: Rule[Any], schedule: Schedule, momentum: float, epoch_samples: int, batch: int
    ) -> None:
        self._rate = LearningRate(rule=rule, schedule=schedule)
        self._constants = partial(At, momentum=momentum, epoch_samples=epoch_samples)
        self.step = 0
        self.samples = 0
        self._state = rule.init(self._at(batch))

    def _at(self, global_batch: int) -> At:
        return self._constants(step=self.step, samples=self.samples, global_batch=global_batch)

    @property
    def progress(self) -> float:
        """The schedule position in samples."""
        # Progress does not depend on the next batch size.
        return self._rate.rule.progress(self._state, self._at(1))

    def next(self, global_batch: int) -> StepRate[Any]:
        """Compute the next step's rate without changing any state."""
        return self._rate.before_step(self._state, self._at(global_batch))

    def commit(
        self,
        rate: StepRate[Any],
        global_batch: int,
        *,
        samples: int | None = None,
        noise: GradientNoise | None = None,
    ) -> None:
        """Commit a step. Pass ``samples`` if the batch was smaller than the nominal ``global_batch``."""
        self._state = self._rate.rule.commit(rate.state, self._at(global_batch), noise)
        self.step += 1
        self.samples += global_batch if samples is None else samples

    def take_step(
        self,
        optimizer: torch.optim.Optimizer,
        loss: Tensor,
        base_lr: float,
        global_batch: int,
        samples: int | None = None,
    ) -> None:
        """Backpropagate ``loss``, step SGD at the scaled learning rate, and commit."""
        rate = self.next(global_batch)
        optimizer.zero_grad()
        loss.backward()
        for group in optimizer.param_groups:
            group["lr"] = rate.lr(base_lr)
        if rate.momentum_factor != 1.0:
            for state in optimizer.state.values():
                if state.get("momentum_buffer") is not None:
                    state["momentum_buffer"].mul_(rate.momentum_factor)
        optimizer.step()
        self.commit(rate, global_batch, samples=samples)


class NoiseMeasuringStepper:
    """Steps stacked models under a noise-based rule, with a separate scheduler for each model."""

    def __init__(
        self, model: StackedMLP, schedulers: list[RateScheduler], settings: Settings
    ) -> None:
        self._model = model
        self._schedulers = schedulers
        self._lr = settings["lr"]
        self._worker_samples = settings["local_batch"]
        self._numbers = [torch.tensor([[settings[key]]]) for key in ("momentum", "weight_decay")]
        self._parameters = dict(model.named_parameters())
        self._gradients = {name: torch.zeros_like(p) for name, p in self._parameters.items()}
        runs = len(schedulers)
        self._updates = [
            StackedOptimizer(
                "heavy_ball",
                decays=True,
                parameters=parameter.detach().view(runs, -1),
                gradients=self._gradients[name].view(runs, -1),
                slots=[torch.zeros_like(parameter).view(runs, -1)],
            )
            for name, parameter in self._parameters.items()
        ]

    def take_step(self, inputs: Tensor, labels: Tensor) -> Tensor:
        """Step on inputs of shape (runs, samples, pixels) and return each run's loss before the update."""
        batch = labels.shape[1]
        rates = [scheduler.next(batch) for scheduler in self._schedulers]
        assert all(rate.momentum_factor == 1.0 for rate in rates), "buffer scaling is unsupported"
        each, noise = self._measure(inputs, labels)
        sizes = torch.tensor([[-rate.lr(self._lr)] for rate in rates])
        for update in self._updates:
            update.apply_coefficients((sizes, *self._numbers), len(rates))
        for scheduler, rate, seen in zip(self._schedulers, rates, noise, strict=True):
            scheduler.commit(rate, batch, noise=seen)
        return each

    def _measure(self, inputs: Tensor, labels: Tensor) -> tuple[Tensor, list[GradientNoise]]:
        """Compute gradients and noise statistics in one backward pass, with a weight copy per worker."""
        runs, samples = labels.shape
        workers = samples // self._worker_samples
        copies = {
            name: p.detach().repeat_interleave(workers, dim=0).requires_grad_()
            for name, p in self._parameters.items()
        }
        pieces = inputs.reshape(runs * workers, self._worker_samples, -1)
        logits = torch.func.functional_call(self._model, copies, (pieces,))
        each = losses(logits, labels.reshape(runs * workers, -1))
        found = torch.autograd.grad(each.sum(), list(copies.values()))
        squares = torch.zeros(runs)
        mean_squares = torch.zeros(runs)
        for name, gradients in zip(copies, found, strict=True):
            by_worker = gradients.view(runs, workers, -1)
            mean = torch.mean(by_worker, dim=1, out=self._gradients[name].view(runs, -1))
            squares += by_worker.square().sum((1, 2))
            mean_squares += mean.square().sum(1)
        noise = [
            GradientNoise(
                weighted_squares=self._worker_samples * square,
                pieces=workers,
                samples=samples,
                mean_square=mean_square,
            )
            for square, mean_square in zip(squares.tolist(), mean_squares.tolist(), strict=True)
        ]
        return each.detach().view(runs, workers).mean(1), noise
