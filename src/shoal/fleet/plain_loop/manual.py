"""The steps of a plain loop with several averaged passes or updates, as for SAM, a GAN or a closure.

A loop becomes manual with a second averaged pass for a batch, a closure, or a step of several of the loader's
batches. Every step then starts with a copy of the state, each backward pass that is not local ends with a
collective that averages ``p.grad``, and the commit follows its last batch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor

from shoal.errors import UsageError
from shoal.fleet.default_group.peers import FleetPeers
from shoal.fleet.plain_loop.accumulation import Accumulation
from shoal.fleet.plain_loop.state import PlainState, refuse
from shoal.fleet.plain_loop.undo import BatchUndo
from shoal.fleet.step.other_modules import average_gradients, broadcast_buffers
from shoal.fleet.training_step import StepState


class ManualSteps:
    """Runs the batches of :attr:`LoopStyle.MANUAL <shoal.fleet.step.loop_style.LoopStyle>`."""

    def __init__(
        self, state: PlainState, undo: BatchUndo, accumulation: Accumulation, peers: FleetPeers
    ) -> None:
        self._state = state
        self._loop = state.loop
        self._session = state.session
        self._executor = state.executor
        self._undo = undo
        self._accumulation = accumulation
        self._peers = peers
        self._is_copied_in_step = False

    def check_possible(self, reason: str) -> None:
        if self._session.steps.are_local and not self._state.has_own_replica:
            raise UsageError(
                f"A plain loop with {reason} does not work under a sync rule that exchanges gradients. "
                "Use one that exchanges only weights, such as --sync diloco, or all-reduce."
            )
        if self._executor.collectives is None and not self._state.has_own_replica:
            raise UsageError(
                f"A plain loop with {reason} needs shoal.init_process_group() at the top of the script. "
                "Wrap a second model in DistributedDataParallel. Otherwise see docs/loops.md."
            )

    def take_over_step(self) -> None:
        """Switch in the middle of a batch. The reducer keeps its buckets until the step has ended."""
        self._executor.reducer.close()
        self.begin_step()
        self._is_copied_in_step = not self._undo.is_due

    def forget_copy(self) -> None:
        self._is_copied_in_step = False

    def undo_passes(self) -> None:
        """Restore a copy from the middle of the step first, so that the earlier ones count."""
        if self._is_copied_in_step:
            self._is_copied_in_step = False
            with self._executor.buffers.preserved():
                self._session.rollback.undo_repeat()
            self._executor.reducer.set_aside()

    def begin_step(self) -> None:
        executor = self._executor
        assert self._loop.step is not None
        if self._session.length.growth is not None:
            raise UsageError(
                "A plain loop with several backward passes per step makes its own updates, so its batch "
                "cannot grow. Omit the batch growth, or call fleet.backward(loss) and fleet.step() in a "
                "loop over fleet.batches() or fleet.steps()."
            )
        shares = set(self._loop.step.plan.all_shares) - {0}
        if len(shares) > 1 or max(shares, default=0) > self._state.batches_per_step:
            raise UsageError(
                "In a plain loop with several backward passes per step, every worker needs the batches of "
                "one local_batch. Use the batch policy split:N or none, and give the loader drop_last=True."
            )
        if self._state.scales_whole_updates or executor.factors[0] != 1 or executor.rates.imposed:
            raise UsageError(
                "A plain loop with several backward passes per step sets its own rates. Remove scaling= "
                "and schedule= from shoal.init. `shoal run --scaling` works with such a loop."
            )
        executor.stop_measuring_noise()
        if self._state.open_step is not None and self._state.has_peers and not self._undo.is_due:
            self._undo.copy_state(self._state.read_gradients())

    def backward(self, loss: Tensor, retains_graph: bool, inputs: Any, *, is_local: bool) -> None:
        self._session.steps.on_backward.call(loss)
        weighted = loss if self._state.relative_size == 1 else loss * self._state.relative_size
        if self._executor.sharded is None:
            weighted.backward(retain_graph=retains_graph, inputs=inputs)
        else:
            self._backward_sharded(weighted, retains_graph, inputs)
        self._state.add_loss(loss)
        self._state.has_local_gradients = True
        if not is_local:
            self._average()

    def _backward_sharded(self, loss: Tensor, retains_graph: bool, inputs: Any) -> None:
        """Weight a manual pass so that the mean over all workers is that over those without a filler."""
        step = self._state.open_step
        if step is None:
            refuse("on a sharded model after the batch's optimizer.step()", "or add the losses")
        shares = step.plan.counted_shares
        index = min(step.backward_calls, len(step) - 1)
        weight = len(shares) / sum(share > index for share in shares)
        with self._executor.plain.sharded_pass(is_muted=index >= len(step) - step.plan.fillers):
            (loss * weight).backward(retain_graph=retains_graph, inputs=inputs)

    def _average(self) -> None:
        self._state.has_local_gradients = False
        if self._executor.sharded is not None:
            self._average_shards()
        elif self._state.has_peers:
            average_gradients(self._executor.model, self._peers.average)

    def _average_shards(self) -> None:
        """The gather also shows that no worker has aborted the step, for which the sums would wait."""
        executor = self._executor
        assert executor.sharded is not None and executor.collectives is not None
        workers = self._loop.strategy.membership.workers
        is_used = bytes(parameter.grad is not None for parameter in self._state.parameters)
        if rows := executor.collectives.gather("an average of gradients", is_used, workers):
            used = (
                p for p, *flags in zip(self._state.parameters, *rows, strict=True) if any(flags)
            )
            executor.sharded.average_gradients(used, workers)

    def update(self, update: Callable[[], Any]) -> Any:
        if self._state.has_own_replica:
            return update()
        collectives = self._executor.collectives
        assert collectives is not None
        if self._state.has_local_gradients:
            self._average()
            self._accumulation.ignore_no_sync()
        calls = collectives.calls
        result = update()
        if collectives.calls > calls:  # State that is split by rank would not be shared.
            refuse("twice in a step if optimizer.step() has collectives", "or add the losses")
        return result

    def end_batch(self) -> None:
        loss = self._state.unreported_loss
        self._state.unreported_loss = None
        executor = self._executor
        if self._state.has_local_gradients and self._state.is_last_batch:
            self._average()
        if self._state.open_step is not None and self._state.has_peers:
            self._broadcast_other_buffers()
        self._undo.publish_before_commit()
        if (step := self._state.open_step) is not None and step.state is StepState.ACCUMULATING:
            self._state.pass_batch(step, loss)
        if step is not None and step.state is StepState.REDUCED:
            is_first = not executor.reducer.is_released
            if not self._state.has_tried_update:
                executor.plain.await_update()
            if step.commit():
                self._state.counts.extra_batches += len(step) - 1
                self._state.counts.steps_without_update += len(executor.plain.deferred)
            else:
                if is_first and not self._undo.is_due:
                    self._undo.warn_about_repeat("before its second backward pass or its closure")
                self._session.rollback.undo_repeat()
                self._loop.undo_rest_of_step()
        if self._state.open_step is None:
            executor.reducer.release()

    def _broadcast_other_buffers(self) -> None:
        """A forward pass changes a second wrapper's buffers, even if no backward pass follows it."""
        rank, _ = self._peers.position()
        for wrapper in self._executor.other_modules.called:
            broadcast_buffers(wrapper, self._peers.gather, is_source=rank == 0)
