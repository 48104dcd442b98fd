"""Run the backward pass of a micro-batch, and count it in the step's header.

Each micro-batch's gradient is weighted by its share of the step's samples, so the sum over all workers is the
global mean. If the script weights by something else, such as tokens, the exchange corrects that sum.
"""

from __future__ import annotations

import math
from contextlib import nullcontext

import torch
from torch import Tensor

from shoal.fleet.optim.scaling import RateScaling
from shoal.fleet.step.attempt import StepAttempt
from shoal.fleet.step.buffer_sync import BufferSync
from shoal.fleet.step.device import Download, walk_graph
from shoal.fleet.step.gradient_norms import measure_squared_norm
from shoal.fleet.step.norm import BatchNormSynchronizer
from shoal.fleet.step.other_modules import OtherModules
from shoal.fleet.step.reducer import GradientReducer
from shoal.fleet.step.replica import Replica


class BackwardPasses:
    """Fills the reducer's buckets, which leave as soon as they are full in a step's last pass.

    Args:
        steps_with_peers: False if the worker trains a replica of its own between rounds.
    """

    def __init__(
        self,
        *,
        reducer: GradientReducer,
        replica: Replica,
        other_modules: OtherModules,
        buffers: BufferSync,
        norm_sync: BatchNormSynchronizer | None,
        scaling: RateScaling,
        steps_with_peers: bool,
    ) -> None:
        self._reducer = reducer
        self._replica = replica
        self._other_modules = other_modules
        self._buffers = buffers
        self._norm_sync = norm_sync
        self._scaling = scaling
        self._steps_with_peers = steps_with_peers
        self._grad_output: tuple[tuple[float, torch.dtype, torch.device], Tensor] | None = None

    def run(
        self,
        attempt: StepAttempt,
        loss: Tensor,
        *,
        samples: int,
        weight: float,
        summed: bool,
        last: bool,
        retains_graph: bool,
    ) -> None:
        """Run one micro-batch's pass, with the arguments of ``StepExecutor.backward``."""
        header = attempt.header
        if attempt.loss_factor is None:
            scale = attempt.find_plain_scale(self._replica.replica_size)
        else:
            scale = attempt.loss_factor
            loss = loss.float()  # The scale alone can exceed the range of float16.

        value = self._read_loss(attempt, loss, weight=weight, summed=summed)
        is_finite = math.isfinite(value)
        # A mean over no items is NaN, and not an error. A finite sum counts even without items.
        is_empty = weight == 0 and not (summed and is_finite)
        header.samples += samples
        header.add_weight(weight)
        if is_empty:
            self._buffers.statistics.discard_nonfinite()
        else:
            header.loss += value if summed else value * weight
            if not is_finite:
                header.nonfinite_losses += 1

        factor = (1.0 if summed else weight) / attempt.samples * scale
        factor *= self._replica.replica_size  # FSDP divides by this, to average over the replica.
        is_muted = is_empty or not is_finite
        if self._replica.needs_every_pass:
            is_skipped = False
        elif attempt.has_script_calls:
            # The peers' backward passes may wait for this one's collectives, so it runs if it can.
            # An empty batch's NaN cannot be muted. `StepCollectives` then adds zeros for this worker.
            is_skipped = (is_empty and not is_finite) or not loss.requires_grad
        else:
            is_skipped = is_muted
        # In a plain loop, p.grad may hold earlier gradients, which would look like filled-in zeros.
        self._replica.fill_unused(not (attempt.style.is_plain or self._reducer.is_released))

        before = self._copy_buckets() if self._scaling.rule.needs_noise else None
        measuring = nullcontext()
        if attempt.meter is not None:
            measuring = attempt.meter.watching(weight, weight / attempt.samples * scale)
        workers = attempt.plan.membership.workers
        with measuring, self._replica.backward_pass(workers, is_muted=is_muted):
            if attempt.repeated is not None:
                with self._reducer.collecting(last=False):
                    self._reducer.add_gradients(attempt.repeated)
            else:
                self._backward(
                    loss, factor, is_skipped=is_skipped, last=last, retains_graph=retains_graph
                )

        statistics_update = self._buffers.end_micro_batch(attempt, samples)
        if before is not None:
            self._add_squared_gradient(attempt, before, samples=samples, weight=weight, scale=scale)
        if attempt.exact is not None and not attempt.exact.add_micro_batch(statistics_update):
            if attempt.loss_factor is None:
                header.nonfinite_losses += 1  # This ends the run.
            else:
                header.overflows += 1  # This only lowers the scale.

    def run_locally(
        self, attempt: StepAttempt, loss: Tensor, *, weight: float, retains_graph: bool
    ) -> None:
        """Add the gradient of a plain loop's batch to ``p.grad``, for a later pass to send."""
        plan = attempt.plan
        scale = attempt.find_plain_scale(self._replica.replica_size)
        factor = weight / attempt.samples * scale * self._replica.replica_size
        gradient = self._make_grad_output(loss, factor)
        attempt.meter = None  # It would take the accumulated sum for one micro-batch's gradient.
        backward_pass = self._replica.backward_pass(
            plan.membership.workers, is_muted=bool(plan.fillers)
        )
        with self._reducer.bypassed(), backward_pass:
            loss.backward(gradient, retain_graph=retains_graph)

    def _read_loss(
        self, attempt: StepAttempt, loss: Tensor, *, weight: float, summed: bool
    ) -> float:
        """Return the loss, or 0 if it is left on its GPU. Reading it would make the host wait there.

        Backward then runs even if the loss is not finite, and the summed header prevents the commit.
        """
        stays_on_device = loss.is_cuda and weight and loss.requires_grad and attempt.may_defer_loss
        if not stays_on_device:
            return float(loss.detach())
        value = loss.detach().double()
        added = torch.stack([value * (1.0 if summed else weight), (~value.isfinite()).double()])
        attempt.device_loss = added if attempt.device_loss is None else attempt.device_loss + added
        if not self._steps_with_peers and attempt.loss_factor is None:
            # Queued before backward, so reading this copy waits only for the forward pass.
            attempt.loss_download = Download(attempt.device_loss)
        return 0.0

    def _backward(
        self, loss: Tensor, factor: float, *, is_skipped: bool, last: bool, retains_graph: bool
    ) -> None:
        others = self._other_modules.collecting() if self._other_modules.called else nullcontext()
        with self._reducer.collecting(last=last and not is_skipped), others:
            if not is_skipped:
                loss.backward(self._make_grad_output(loss, factor), retain_graph=retains_graph)
            if self._norm_sync is not None:
                self._norm_sync.end_micro_batch(skipped=is_skipped)
            if is_skipped:
                # The parameters count as used, so the optimizer still applies its momentum and decay.
                leaves = {node.variable for node in walk_graph(loss) if hasattr(node, "variable")}
                self._reducer.add_zeros(leaves)

    def _make_grad_output(self, loss: Tensor, factor: float) -> Tensor | None:
        """Scale the gradient without adding a node to the graph. Most steps reuse the tensor."""
        if factor == 1.0:
            return None
        key = (factor, loss.dtype, loss.device)
        if self._grad_output is None or self._grad_output[0] != key:
            self._grad_output = (key, torch.full_like(loss, factor, requires_grad=False))
        return self._grad_output[1]

    def _copy_buckets(self) -> Tensor:
        parts = [bucket.flat[: bucket.size].float() for bucket in self._reducer.buckets]
        return torch.cat(parts) if parts else torch.zeros(0)

    def _add_squared_gradient(
        self, attempt: StepAttempt, before: Tensor, *, samples: int, weight: float, scale: float
    ) -> None:
        """Count a micro-batch's gradient, which has entered the sum times scale * weight / attempt.samples."""
        in_buckets = float(torch.linalg.vector_norm(self._copy_buckets() - before))
        elsewhere = measure_squared_norm(self._reducer.last_unbucketed.values()) ** 0.5
        if weight:
            own_norm = math.hypot(in_buckets, elsewhere) / scale * attempt.samples / weight
            attempt.header.squared_gradients += samples * own_norm**2
        attempt.header.micro_batches += 1
