"""SGD and AdamW over stacked parameters, with separate hyperparameters per row.

Each row follows ``torch.optim`` (without ``maximize`` or ``dampening``):

    sgd, heavy_ball, nesterov          adamw
    g <- g + wd p                      p <- p - lr wd p
    m <- mu m + g                      m <- m + (1 - b1) (g - m);   v <- b2 v + (1 - b2) g^2
    p <- p - lr (g + mu m | m)         p <- p - lr / (1 - b1^t) m / (sqrt(v) / sqrt(1 - b2^t) + eps)

Large rows are updated one at a time with torch's fused kernels, which make one pass over memory.
Small rows are updated together, because call overhead would dominate.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from shoal._support.torch_internals import fused_adamw, fused_sgd
from shoal.study.trials.curve_spec import OptimizerName

Floats = npt.NDArray[np.float64]

# The kernels behind fused=True have no public name.

LONG_ROW = 16384
"""Row size from which rows are updated one at a time."""

SLOTS: Mapping[OptimizerName, tuple[str, ...]] = {
    "sgd": (),
    "heavy_ball": ("momentum",),
    "nesterov": ("momentum",),
    "adamw": ("mean", "square"),
}
"""The per-parameter state of each optimizer."""


@dataclass(frozen=True, kw_only=True)
class RowHyperparameters:
    """One row's hyperparameters. ``lr(start, steps)`` returns the learning rate of each step."""

    lr: Callable[[int, int], Floats]
    momentum: float = 0.0
    weight_decay: float = 0.0
    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8


def is_long(numel: int, device: torch.device) -> bool:
    """Return whether rows of this size are updated one at a time."""
    return numel >= LONG_ROW and device.type == "cpu"


class GradientConsumer(Protocol):
    """Consumes a stack's gradients once they are ready, as :class:`StackedOptimizer` does."""

    def apply(self, step: int, rows: int) -> None: ...

    def apply_row(self, step: int, row: int) -> None: ...


class StackedOptimizer:
    """Updates the first rows of contiguous (rows, numel) tensors in place.

    Args:
        decays: Whether any trial may use weight decay. It is fixed per curve so that a row's
            arithmetic does not depend on other rows.
        gradients: One row per trial, or a single shared row. Updates overwrite it.
        slots: The optimizer state, in the order of ``SLOTS``.
    """

    def __init__(
        self,
        kind: OptimizerName,
        *,
        decays: bool,
        parameters: Tensor,
        gradients: Tensor,
        slots: Sequence[Tensor],
    ) -> None:
        self._kind: OptimizerName = kind
        self._decays = decays
        self._p, self._g, self._slots = parameters, gradients, tuple(slots)
        self._is_long = is_long(parameters.shape[1], parameters.device)
        shared = len(gradients) == 1
        self._rows = [
            ([parameters[r]], [gradients[0 if shared else r]], [[slot[r]] for slot in slots])
            for r in range(len(parameters))
        ]
        self._steps: list[tuple[Tensor, ...]] = []
        self._hyperparameters: list[list[float]] = []
        self._rates: list[list[float]] = []
        self._counts: list[list[Tensor]] = []

    def plan(
        self, settings: Sequence[RowHyperparameters], first: Sequence[int], steps: int
    ) -> None:
        """Precompute the coefficients of the next ``steps`` steps. Row i has taken ``first[i]``
        steps.
        """
        lr = np.stack([s.lr(t, steps) for s, t in zip(settings, first, strict=True)], axis=1)
        if self._is_long:
            self._rates = lr.tolist()
            self._hyperparameters = [
                [s.momentum, s.weight_decay, *s.betas, s.eps] for s in settings
            ]
            self._counts = [[torch.tensor(float(t))] for t in first]
            return
        if self._kind == "adamw":
            columns = _adamw_columns(settings, first, lr)
        else:
            momentum = np.array([s.momentum for s in settings])
            columns = (-lr, momentum, np.array([s.weight_decay for s in settings]))
        self._steps = list(zip(*(self._by_step(c, steps) for c in columns), strict=True))

    def _by_step(self, values: Floats, steps: int) -> Sequence[Tensor]:
        """Convert a (steps, rows) or (rows,) array to one (rows, 1) tensor per step."""
        columns = torch.from_numpy(values).to(self._p.device, self._p.dtype).unsqueeze(-1)
        return columns.unbind(0) if values.ndim == 2 else [columns] * steps

    def apply(self, step: int, rows: int) -> None:
        """Apply step ``step`` of the plan to the first ``rows`` rows."""
        if self._is_long:
            for row in range(rows):
                self.apply_row(step, row)
        else:
            self.apply_coefficients(self._steps[step], rows)

    def coefficients(self, step: int) -> tuple[Tensor, ...]:
        """Return the (rows, 1) coefficients of a planned step. Small rows only."""
        return self._steps[step]

    def apply_coefficients(self, coefficients: Sequence[Tensor], rows: int) -> None:
        """Update small rows with explicit coefficients."""
        update = self._adamw if self._kind == "adamw" else self._sgd
        update(coefficients, rows)

    def apply_row(self, step: int, row: int) -> None:
        """Update one large row."""
        update = self._fused_adamw if self._kind == "adamw" else self._fused_sgd
        update(row, self._rates[step][row])

    def _sgd(self, coefficients: Sequence[Tensor], rows: int) -> None:
        p, g = self._p[:rows], self._g[:rows]
        rate, momentum, decay = coefficients
        if self._decays:
            g.addcmul_(p, decay)
        if self._kind != "sgd":
            m = self._slots[0][:rows]
            m.mul_(momentum).add_(g)
            g = g.addcmul_(m, momentum) if self._kind == "nesterov" else m
        p.addcmul_(g, rate)

    def _adamw(self, coefficients: Sequence[Tensor], rows: int) -> None:
        p, g = self._p[:rows], self._g[:rows]
        m, v = (slot[:rows] for slot in self._slots)
        keep, size, root, beta1, rest1, beta2, rest2, eps = coefficients
        if self._decays:
            p.mul_(keep)
        m.mul_(beta1).addcmul_(g, rest1)
        v.mul_(beta2).addcmul_(g.square_(), rest2)
        scale = torch.sqrt(v, out=g).div_(root).add_(eps)
        p.addcmul_(torch.div(m, scale, out=g), size)

    def _fused_sgd(self, row: int, lr: float) -> None:
        p, g, slots = self._rows[row]
        momentum, decay, *_ = self._hyperparameters[row]
        keeps = self._kind != "sgd" and momentum > 0  # the kernel rejects an unused momentum buffer
        fused_sgd(
            p,
            g,
            slots[0] if keeps else [],
            weight_decay=decay,
            momentum=momentum if keeps else 0.0,
            lr=lr,
            dampening=0.0,
            nesterov=keeps and self._kind == "nesterov",
            maximize=False,
            is_first_step=False,
        )

    def _fused_adamw(self, row: int, lr: float) -> None:
        p, g, (m, v) = self._rows[row]
        _, decay, beta1, beta2, eps = self._hyperparameters[row]
        self._counts[row][0] += 1
        fused_adamw(
            p,
            g,
            m,
            v,
            [],
            self._counts[row],
            lr=lr,
            beta1=beta1,
            beta2=beta2,
            weight_decay=decay,
            eps=eps,
            amsgrad=False,
            maximize=False,
        )


def _adamw_columns(
    settings: Sequence[RowHyperparameters], first: Sequence[int], lr: Floats
) -> tuple[Floats, ...]:
    """Compute the coefficients per step and row in double precision, like ``torch.optim``."""
    beta1 = np.array([s.betas[0] for s in settings])
    beta2 = np.array([s.betas[1] for s in settings])
    decay = np.array([s.weight_decay for s in settings])
    eps = np.array([s.eps for s in settings])
    done = np.arange(1, len(lr) + 1)[:, None] + np.array(first)
    size = -lr / (1 - beta1**done)
    return 1 - lr * decay, size, np.sqrt(1 - beta2**done), beta1, 1 - beta1, beta2, 1 - beta2, eps
