"""Stacked runs under a rule that follows the gradient noise it measures: each has a pace of its own."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from shoal.engines.update import RowUpdate
from shoal.reproduce.dynamic.pace import Pace
from shoal.reproduce.problems.digits_mlp import StackedMLP, losses
from shoal.scaling.base import GradientNoise


class MeasuredRuns:
    """Takes the steps of all runs, and tells each run's rule what its workers' gradients were.

    Args:
        model: one model for each run.
        paces: one for each run.
        worker_samples: samples of one worker's gradient, >= 1.
        momentum: of SGD in buffer form.
        weight_decay: of SGD, coupled.
    """

    def __init__(
        self,
        model: StackedMLP,
        paces: Sequence[Pace],
        *,
        worker_samples: int,
        momentum: float,
        weight_decay: float,
    ) -> None:
        self._model, self._paces = model, paces
        self._worker_samples = worker_samples
        self._numbers = torch.tensor([[momentum], [weight_decay]]).unsqueeze(1).unbind(0)
        self._parameters = dict(model.named_parameters())
        self._gradients = {name: torch.zeros_like(p) for name, p in self._parameters.items()}
        runs = len(paces)
        self._updates = [
            RowUpdate(
                "heavy_ball",
                decays=True,
                parameters=parameter.detach().view(runs, -1),
                gradients=self._gradients[name].view(runs, -1),
                slots=[torch.zeros_like(parameter).view(runs, -1)],
            )
            for name, parameter in self._parameters.items()
        ]

    def take_step(self, inputs: Tensor, labels: Tensor, *, base_lr: float) -> Tensor:
        """One optimizer step of every run.

        Args:
            inputs: shape (runs, samples, pixels); whole workers.
            labels: shape (runs, samples).
            base_lr: learning rate at the reference batch and schedule factor 1.

        Returns:
            Each run's mean loss before the update, shape (runs,).
        """
        batch = labels.shape[1]
        rates = [pace.next(batch) for pace in self._paces]
        assert all(rate.momentum_factor == 1.0 for rate in rates), "it leaves the buffers alone"
        each, noise = self._measure(inputs, labels)
        sizes = torch.tensor([[-rate.lr(base_lr)] for rate in rates])
        for update in self._updates:
            update.apply_numbers((sizes, *self._numbers), len(rates))
        for pace, rate, seen in zip(self._paces, rates, noise, strict=True):
            pace.commit(rate, batch, noise=seen)
        return each

    def _measure(self, inputs: Tensor, labels: Tensor) -> tuple[Tensor, list[GradientNoise]]:
        """Write the runs' gradients; their losses, and the squares of theirs and their workers' gradients.

        One backward gives every worker's gradient: each has its own copy of its run's weights.
        """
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
