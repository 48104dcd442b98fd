"""Train stacked MLPs and CNNs with explicit gradients and preallocated buffers.

Linear activations have shape (trials, samples, features), and gradients are written directly into
the optimizer's buffer. Images have shape (samples, trials * channels, height, width), so one
grouped convolution serves all trials. They use channels-last memory, which is two to three times
faster on CPUs.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from shoal.engines.block import Block, Layout, NotStackable
from shoal.engines.chain import Convolution, Flatten, Linear, chain_of
from shoal.engines.layer_steps import Step, step_of
from shoal.engines.stack import Call
from shoal.engines.task import BatchTask
from shoal.engines.update import is_long
from shoal.workloads.study_workload import cross_entropy


class LayersProgram:
    """Trains up to ``rows`` copies of a sequential model without autograd.

    Raises:
        NotStackable: The model is unsupported, does not fit the data, or has frozen parameters.
    """

    def __init__(self, task: BatchTask, layout: Layout, rows: int) -> None:
        self._task, self._layout = task, layout
        self.takes_turns = is_long(layout.numbers, layout.device)
        chain = chain_of(task.initial(0))
        if isinstance(chain[0], Flatten | Linear):
            chain = [layer for layer in chain if not isinstance(layer, Flatten)]
        self._chain = chain
        self._check()
        self._inputs = self._prepared(task.inputs)
        self._x = torch.empty(
            (rows * task.global_batch, *self._inputs.shape[1:]),
            dtype=layout.dtype,
            device=layout.device,
        )
        self._y = torch.empty(
            (rows * task.global_batch, *task.targets.shape[1:]),
            dtype=task.targets.dtype,
            device=layout.device,
        )
        self._plans: dict[tuple[int, int], _Plan] = {}
        closed = task.workload.loss is cross_entropy and task.targets.dtype == torch.int64
        self._top: Callable[[_Plan, Tensor, Tensor], Tensor] = (
            self._cross_entropy if closed and task.targets.dim() == 1 else self._any_loss
        )

    def _check(self) -> None:
        layout, task, first = self._layout, self._task, self._chain[0]
        layers = [layer for layer in self._chain if isinstance(layer, Linear | Convolution)]
        used = {name for layer in layers for name in (layer.weight, layer.bias) if name}
        if used != set(layout.places) or layout.buffers or layout.frozen:
            raise NotStackable("it has buffers, frozen parameters or parameters outside its layers")
        if task.inputs.dtype != layout.dtype:
            raise NotStackable(f"its inputs are {task.inputs.dtype}, its weights {layout.dtype}")
        if isinstance(first, Linear) and task.inputs[0].numel() != first.inputs:
            raise NotStackable("its first layer's input size differs from the sample size")
        if not isinstance(first, Linear) and task.inputs.dim() != 4:
            raise NotStackable("its first layer takes images, which the data does not have")

    @property
    def _has_images(self) -> bool:
        return not isinstance(self._chain[0], Linear)

    def _prepared(self, inputs: Tensor) -> Tensor:
        return inputs if self._has_images else inputs.flatten(1)

    def step(self, call: Call) -> None:
        """Run one step. Large rows are updated right after their gradient, while it is in the
        cache.
        """
        block, rows, update = call.block, call.rows, call.update
        plan = self._plans.get((id(block), rows))
        if plan is None:
            plan = self._plans[id(block), rows] = self._bind(block, rows)
        torch.index_select(self._inputs, 0, call.samples, out=plan.x)
        torch.index_select(self._task.targets, 0, call.samples, out=plan.y)
        h = plan.first
        if self._has_images:
            # (trials, samples, ...) to (samples, height, width, trials, channels) in memory.
            h = h.permute(1, 3, 4, 0, 2).contiguous().flatten(3).permute(0, 3, 1, 2)
        for step in plan.steps:
            h = step.forward(h)
        d = self._top(plan, h, call.losses)
        for step in reversed(plan.steps):
            d = step.backward(d)
        if not self.takes_turns:
            update.apply(call.number, rows)
            return
        for row in range(rows):
            for step in plan.steps:
                step.write_row(row)
            update.apply_row(call.number, row)

    @torch.no_grad()
    def outputs(self, block: Block, rows: int, inputs: Tensor) -> Tensor | None:
        """Batch the forward pass of small MLPs. Return None for other models."""
        if self.takes_turns or self._has_images:
            return None
        h = inputs.flatten(1).t().expand(rows, -1, -1)
        for layer in self._chain:
            assert isinstance(layer, Linear)
            weight = block.parameter_views[layer.weight][:rows]
            if layer.bias is None:
                h = torch.bmm(weight, h)
            else:
                h = torch.baddbmm(block.parameter_views[layer.bias][:rows, :, None], weight, h)
            if layer.relu:
                h.relu_()
        return h.transpose(1, 2)

    def _bind(self, block: Block, rows: int) -> _Plan:
        batch = self._task.global_batch
        x = self._x[: rows * batch]
        first = x.view(rows, batch, *x.shape[1:])
        steps = [
            step_of(layer, block, rows, batch, is_first=number == 0, takes_turns=self.takes_turns)
            for number, layer in enumerate(self._chain)
        ]
        return _Plan(steps=steps, x=x, first=first, y=self._y[: rows * batch])

    def _cross_entropy(self, plan: _Plan, logits: Tensor, losses: Tensor) -> Tensor:
        """Return the gradient of the mean cross entropy: (softmax - one_hot) / batch."""
        rows, batch, _ = logits.shape
        wanted = plan.y.view(rows, batch, 1)
        log = torch.log_softmax(logits, 2)
        picked = log.gather(2, wanted)
        torch.mean(picked, (1, 2), out=losses).neg_()
        d = log.exp_()
        d.scatter_(2, wanted, d.gather(2, wanted).sub_(1))
        return d.div_(batch)

    def _any_loss(self, plan: _Plan, outputs: Tensor, losses: Tensor) -> Tensor:
        """Differentiate a custom loss with autograd, as far as the model's outputs."""
        rows, batch, features = outputs.shape
        with torch.enable_grad():
            leaf = outputs.detach().view(rows * batch, features).requires_grad_()
            each = self._task.workload.loss(leaf, plan.y)
            (d,) = torch.autograd.grad(each.sum() / batch, leaf)
        torch.mean(each.detach().view(rows, batch), 1, out=losses)
        return d.view(rows, batch, features)


@dataclass(kw_only=True)
class _Plan:
    steps: list[Step]
    x: Tensor
    first: Tensor
    y: Tensor
