"""Train stacked models with ``vmap(grad(functional_call))``.

In-place buffer updates, such as running statistics, are applied to the stack. Dropout and
data-dependent branches raise. Silent differences, such as a buffer reassigned in ``forward``, are
caught by verification against eager training.
"""

from __future__ import annotations

import warnings
from typing import cast

from torch import Tensor
from torch.func import functional_call, grad_and_value, vmap

from shoal._support.torch_internals import copy_all
from shoal.study.engines.parameter_stack import ParameterStack, RowLayout
from shoal.study.engines.stacked import StackedStep
from shoal.study.engines.task import BatchTask


class VmapProgram:
    """Computes the gradients of all rows with ``torch.func``."""

    shares_gradients = False

    def __init__(self, task: BatchTask, layout: RowLayout) -> None:
        self._task = task
        model = task.initial(0)
        # Attention, for example, has no batching rule. The result is still correct.
        warnings.filterwarnings("ignore", "There is a performance drop", UserWarning, r"torch\.")

        def loss(
            trained: dict[str, Tensor], others: dict[str, Tensor], x: Tensor, y: Tensor
        ) -> Tensor:
            return task.mean_loss(functional_call(model, (trained, others), (x,)), y)

        self._each = vmap(grad_and_value(loss), in_dims=(0, 0, 0, 0), randomness="error")
        self._names = list(layout.slices)

    def step(self, call: StackedStep) -> None:
        task, stack, rows = self._task, call.stack, call.rows
        x = task.inputs.index_select(0, call.samples)
        y = task.targets.index_select(0, call.samples)
        gradients, values = self._each(
            {n: v[:rows] for n, v in stack.parameter_views.items()},
            {n: v[:rows] for n, v in stack.buffers.items()},
            x.view(rows, task.global_batch, *x.shape[1:]),
            y.view(rows, task.global_batch, *y.shape[1:]),
        )
        written = [stack.gradient_views[name][:rows] for name in self._names]
        copy_all(written, [cast(dict[str, Tensor], gradients)[name] for name in self._names])
        call.losses.copy_(values)
        call.update.apply(call.number, rows)

    def outputs(self, stack: ParameterStack, rows: int, inputs: Tensor) -> Tensor | None:
        """Return None, because evaluating one model at a time is faster."""
        return None
