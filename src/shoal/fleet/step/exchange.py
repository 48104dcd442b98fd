"""A step's communication: send the gradients and the header, wait for their sums, and vote.

A lost peer never raises here. It sets the attempt's ``sums`` to None, which means that the exchange has
failed on this worker. A step with ``sums`` can still be aborted, by a worker's request or a loss that is not
finite. All workers then know that, and the joins, leaves and stops in the header take effect.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress

import torch
from torch import Tensor

from shoal.distributed.base import World
from shoal.errors import ExchangeFailed
from shoal.fleet.callbacks import Callbacks
from shoal.fleet.optim.scaling import RateScaling
from shoal.fleet.step.attempt import StepAttempt
from shoal.fleet.step.buffer_sync import BufferSync
from shoal.fleet.step.checksum import checksums_agree
from shoal.fleet.step.compression import Compression, hook_dtypes
from shoal.fleet.step.device import upload
from shoal.fleet.step.gradient_norms import list_norms, measure_squared_norm
from shoal.fleet.step.header import MAX_EXACT_INTEGER, HeaderLayout, StepHeader
from shoal.fleet.step.norm import BatchNormSynchronizer
from shoal.fleet.step.other_modules import OtherModules, broadcast_buffers
from shoal.fleet.step.reducer import GradientReducer
from shoal.fleet.step.replica import Replica

# A machine's notice can be as short as 30 s.
_MAX_LEAVE_DELAY_SECONDS = 20.0
_LARGEST_FLOAT32 = torch.finfo(torch.float32).max


class GradientExchange:
    """One worker's end of a step's all-reduce.

    Args:
        wire_dtype: That of the gradients on the wire, if it is not their own.
        on_wait: Called with True before this worker waits for peers, and with False afterwards.
        on_unfrozen: Called with the parameters that were frozen at first and now have a gradient.
    """

    def __init__(
        self,
        world: World,
        *,
        layout: HeaderLayout,
        reducer: GradientReducer,
        replica: Replica,
        other_modules: OtherModules,
        buffers: BufferSync,
        norm_sync: BatchNormSynchronizer | None,
        scaling: RateScaling,
        wire_dtype: torch.dtype | None,
        on_wait: Callable[[bool], None],
        on_unfrozen: Callbacks[[list[int]]],
    ) -> None:
        self._world = world
        self._layout = layout
        self._reducer = reducer
        self._replica = replica
        self._other_modules = other_modules
        self._buffers = buffers
        self._norm_sync = norm_sync
        self._scaling = scaling
        self._wire_dtype = wire_dtype
        self._on_wait = on_wait
        self._on_unfrozen = on_unfrozen
        self._frozen_at_init = [i for i, p in enumerate(reducer.parameters) if not p.requires_grad]
        self._leave_due_at = math.inf

    # Sending

    def prepare(self, attempt: StepAttempt) -> None:
        """Get the buckets ready, just before their first use. Idempotent.

        At the start of the attempt, a plain loop has yet to show itself and to clear its gradients.
        """
        self._reducer.claim_buckets()
        self._reducer.compression = None
        wants_compression = (self._wire_dtype or hook_dtypes) and attempt.exact is None
        if not (wants_compression and attempt.has_peers):
            return
        has_other_replicas = attempt.plan.membership.workers > self._replica.replica_size
        if has_other_replicas:
            scale = attempt.find_plain_scale(self._replica.replica_size) or 1.0
            self._reducer.compression = Compression(self._wire_dtype, scale)

    def launch(self, attempt: StepAttempt, *, abort: bool) -> None:
        """Send the buckets that backward has not sent, and the header. With ``abort``, all workers abort."""
        reducer = self._reducer
        if self._norm_sync is not None:
            self._norm_sync.end()
        if attempt.collectives is not None:
            abort = attempt.collectives.end_backward(abort=abort)
        self._replica.end_backward(abort=abort)
        if self._replica.fills_unused:
            reducer.limit_usage(self._replica.used_parameters)

        attempt.header.aborts = float(abort)
        attempt.header.urgent_leaves = float(self.is_leave_urgent())
        attempt.header.usage = reducer.usage
        tensor = reducer.header
        reducer.write_header(self._layout.encode(attempt.header))
        if attempt.device_loss is not None:
            tensor[self._layout.loss].add_(attempt.device_loss)
        self._buffers.write(tensor, self._layout)
        # A worker announces its own leave in an aborted step, so that one always has the flags.
        if attempt.flag_slots and (abort or not attempt.defers_world_flags):
            self._write_world_flags(tensor[self._layout.world_flags], attempt.flag_slots)

        if attempt.exact is not None:
            attempt.exact.send()
        reducer.send_rest()

    def _write_world_flags(self, slots: Tensor, count: int) -> None:
        if slots.is_cpu:
            self._world.write_flags(slots)
            return
        flags = torch.zeros(count)  # Each single write to a GPU would be a kernel.
        self._world.write_flags(flags)
        upload(flags, slots)

    def is_leave_urgent(self) -> bool:
        """Whether the run is stopping, or this worker has delayed its leave for long enough."""
        if not self._world.wants_to_leave:
            return False
        now = time.monotonic()
        self._leave_due_at = min(self._leave_due_at, now + _MAX_LEAVE_DELAY_SECONDS)
        return now >= self._leave_due_at or self._world.is_run_stopping

    # Receiving

    def reduce(self, attempt: StepAttempt) -> bool:
        """Wait for the sums. Return True if the step can commit, with the global mean in ``p.grad``."""
        reducer = self._reducer
        if not self._wait_for_sums(attempt):
            # The loop may still touch p.grad before it learns that the step is aborted.
            reducer.publish(reducer.usage)
            return False
        sums = attempt.sums
        assert sums is not None
        is_countable = attempt.samples < MAX_EXACT_INTEGER
        assert not is_countable or sums.samples == attempt.samples, "each sample counts once"

        if attempt.loss_factor is not None:
            attempt.has_overflowed = self._unscale(attempt, sums, attempt.loss_factor)
        # The passes have divided by the step's samples, because its total weight was not known yet.
        divisor = attempt.summed_weight * attempt.find_plain_scale(self._replica.replica_size)
        if 0 < divisor < math.inf and divisor != attempt.samples:
            for gradient in reducer.gradients():
                gradient.mul_(attempt.samples / divisor)
        if self._scaling.rule.needs_noise:
            # The scaling rule needs the gradient before any clipping.
            attempt.mean_square = measure_squared_norm(reducer.gradients())

        reducer.publish(sums.usage)
        if self._replica.fills_unused:
            reducer.drop_unused(sums.usage)
        if attempt.meter is not None:
            attempt.noise = attempt.meter.finish(attempt.summed_weight)
        if self._on_unfrozen and (unfrozen := [i for i in self._frozen_at_init if sums.usage[i]]):
            self._on_unfrozen.call(unfrozen)
        if attempt.plan.has_idle_workers and attempt.has_peers and attempt.has_rank_zero:
            # Idle workers do not run the script's clipping, so they get its result from rank 0.
            attempt.unedited = reducer.clone_gradients()
        return True

    def _wait_for_sums(self, attempt: StepAttempt) -> bool:
        """Set the attempt's ``sums`` unless a peer is lost, and return whether they allow a commit."""
        if attempt.has_peers:
            self._on_wait(True)
        try:
            self._reducer.wait()
            if self._norm_sync is not None and self._norm_sync.failed:
                return False
            sums = self._read_header(attempt)
            attempt.sums = sums
            if sums.aborts or sums.nonfinite_losses:
                return False
            if attempt.has_peers:
                if not checksums_agree(sums.data_checksum, attempt.plan.membership.workers):
                    # A worker that has ended an accumulation early differs without any fault.
                    attempt.has_different_data = not sums.early_ends
                    return False
                self._reducer.reduce_unbucketed(sums.usage)
            if attempt.exact is not None:
                attempt.exact.write_back()
        except ExchangeFailed:
            attempt.sums = None
            return False
        finally:
            if attempt.has_peers:
                self._on_wait(False)
        return True

    def _read_header(self, attempt: StepAttempt) -> StepHeader:
        """Return the summed header. On a GPU, this is the step's one wait for the device."""
        if attempt.loss_download is not None:
            # Without peers, the sum is this worker's own header, of which the GPU has only the loss.
            own = self._layout.encode(attempt.header)
            parts = zip(own[self._layout.loss], attempt.loss_download.read(), strict=True)
            own[self._layout.loss] = [on_host + on_device for on_host, on_device in parts]
            rounded = torch.tensor(own, dtype=torch.float32, device="cpu")
            return self._layout.decode(rounded.tolist())
        header = self._layout.select_for_host(self._reducer.header)
        if attempt.loss_factor is None:
            return self._layout.decode(header.tolist())
        # The same read fetches the norms that show an overflow.
        norms = list_norms(self._reducer.gradients())
        values = torch.cat([header.double(), *(norm[None] for norm in norms)]).tolist()
        attempt.bucket_norm = math.hypot(*values[len(header) :])
        return self._layout.decode(values[: len(header)])

    def _unscale(self, attempt: StepAttempt, sums: StepHeader, scale: float) -> bool:
        """Divide the gradients by the loss scale, and return whether they have overflowed."""
        unscaled = [gradient.div_(scale) for gradient in self._reducer.gradients()]
        if sums.overflows:
            return True
        were_summed_after_header = attempt.exact is not None or self._reducer.unbucketed
        if were_summed_after_header:
            return not math.isfinite(measure_squared_norm(unscaled))
        norm = attempt.bucket_norm / scale
        return math.isnan(norm) or norm > _LARGEST_FLOAT32

    def reduce_other_modules(self, attempt: StepAttempt) -> bool:
        """Sum the gradients of the script's other DDP wrappers. Return False if a peer was lost.

        Only the workers that have a batch have called those wrappers, so this uses the script's collectives.
        """
        collectives = attempt.collectives if attempt.has_peers else None
        workers = sum(share > 0 for share in attempt.plan.all_shares)
        if attempt.loss_factor is None:
            divisor = attempt.summed_weight * attempt.find_plain_scale(self._replica.replica_size)
        else:
            divisor = attempt.summed_weight * attempt.loss_factor
        factor = attempt.samples / divisor if 0 < divisor < math.inf else 1.0

        def reduce(shares: Tensor) -> Tensor:
            values = shares.to(torch.promote_types(shares.dtype, torch.float32))
            total = None
            if collectives is not None:
                total = collectives.sum("a DDP wrapper's gradients", values, workers)
            if total is None:  # This worker is alone, or the step will be retried.
                total = values
            return (total * factor).to(shares)

        def gather(call: str, payload: bytes) -> list[bytes]:
            if collectives is None:
                return []
            return collectives.gather(call, payload, workers) or []

        gradients = self._other_modules.publish(reduce)
        for wrapper in self._other_modules.called:
            broadcast_buffers(wrapper, gather, is_source=attempt.has_rank_zero)
        if collectives is not None and collectives.is_aborted:
            attempt.sums = None
            return False
        if attempt.loss_factor is not None and not attempt.has_overflowed:
            attempt.has_overflowed = not math.isfinite(measure_squared_norm(gradients))
        return True

    def wait_for_abort(self, attempt: StepAttempt) -> None:
        """After a launch with ``abort``, read the summed header and leave the gradients as they are."""
        with suppress(ExchangeFailed):
            self._reducer.wait()
            header = self._layout.select_for_host(self._reducer.header)
            attempt.sums = self._layout.decode(header.tolist())

    # Before the commit

    def broadcast_changes(self, attempt: StepAttempt) -> bool:
        """Give all workers rank 0's changed buffers, and idle ones its edits of the gradients.

        Returns:
            False if a peer was lost.
        """
        try:
            if attempt.collectives is not None:
                attempt.collectives.end_update()
            if attempt.plan.has_idle_workers and attempt.has_peers:
                self._reducer.broadcast_edits(attempt.unedited)
            self._buffers.broadcast(attempt, self._world.all_reduce)
        except ExchangeFailed:
            attempt.sums = None
            return False
        return True

    def vote(self, attempt: StepAttempt, *, can_commit: bool) -> None:
        """If the step needs it, make the attempt's ``sums`` count on all survivors or on none.

        An aborted step votes too, since it may carry a stop. Shards always vote, because a worker that
        is one commit behind may find no peer with its shard to heal it.
        """
        if attempt.sums is None:
            return
        if attempt.sums.vote_requests or self._replica.replica_size > 1:
            try:
                self._replica.vote(can_commit=can_commit)
            except ExchangeFailed:
                attempt.sums = None

    def read_world_flags(self, attempt: StepAttempt, *, can_commit: bool) -> Tensor | None:
        """Return the argument of ``World.finish_step``."""
        if attempt.sums is None:
            return None
        flags = torch.tensor(attempt.sums.world_flags)
        if can_commit and attempt.ignores_world_flags and not attempt.sums.urgent_leaves:
            flags.zero_()  # The workers write them again in the next step.
        return flags
