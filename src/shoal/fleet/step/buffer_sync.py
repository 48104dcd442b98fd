"""Take a model's buffers through a step. :mod:`.buffers` has the rules and the arithmetic."""

from __future__ import annotations

from itertools import accumulate

from torch import Tensor, nn

from shoal.fleet.step.attempt import StepAttempt
from shoal.fleet.step.buffers import ModelBuffers, RunningStatistics
from shoal.fleet.step.header import HeaderLayout
from shoal.fleet.step.plan import StepPlan
from shoal.fleet.step.reducer import AllReduceCall


class BufferSync:
    """Decides whose updates of the running statistics count, and when the other buffers are sent.

    Args:
        steps_with_peers: False if the worker trains a replica of its own between rounds.

    Attributes:
        are_per_rank: Whether each rank keeps its own buffers, as under DDP's ``broadcast_buffers=False``.
    """

    def __init__(self, model: nn.Module, *, deterministic: bool, steps_with_peers: bool) -> None:
        self.statistics = RunningStatistics(model)
        self.others = ModelBuffers(model, self.statistics)
        self.are_per_rank = False
        self._deterministic = deterministic
        self._steps_with_peers = steps_with_peers
        # The state of the open attempt.
        self._averages_statistics = False
        self._micro_batches_done = 0

    def give_to_ranks(self) -> None:
        """Synchronize no buffer from now on."""
        self.are_per_rank = True

    def begin(self, plan: StepPlan) -> None:
        # A step that is a single forward pass keeps torch's running statistics bit for bit.
        is_single_pass = plan.membership.workers == len(plan.micro_batches) == 1
        keeps_own_result = is_single_pass and not self._deterministic
        self._averages_statistics = bool(self.statistics.size) and not keeps_own_result
        self._micro_batches_done = 0
        if self.statistics.size:
            self.statistics.begin()
        if len(plan.shares) > 1:  # Each virtual rank starts from a copy.
            self.others.start_copying()
        if self.others.slots:
            self.others.begin()

    def end_micro_batch(self, attempt: StepAttempt, samples: int) -> Tensor | None:
        """Return the micro-batch's part of the step's update of the running statistics, if it has one."""
        update = None
        if self._averages_statistics:
            update = self.statistics.end_micro_batch(self._find_share(attempt, samples))
        has_virtual_ranks = len(attempt.plan.shares) > 1
        if self.others.slots and has_virtual_ranks:
            self._end_virtual_rank(attempt.plan.shares)
        return update

    def _find_share(self, attempt: StepAttempt, samples: int) -> float:
        """Return the weight of a micro-batch's update."""
        plan = attempt.plan
        if self.are_per_rank:
            return samples / sum(stop - start for start, stop in plan.micro_batches)
        if self._deterministic:  # The result must not depend on which worker has a micro-batch.
            return samples / attempt.samples
        has_one_batch_each = max(plan.all_shares, default=0) == len(plan.micro_batches) == 1
        if plan.has_ddp_batches and has_one_batch_each:
            return float(attempt.has_rank_zero)
        return samples / attempt.samples

    def _end_virtual_rank(self, shares: tuple[int, ...]) -> None:
        self._micro_batches_done += 1
        done = self._micro_batches_done
        ends = [end for end, share in zip(accumulate(shares), shares, strict=True) if share]
        if done in ends:
            self.others.end_rank(first=done == ends[0], last=done == ends[-1])

    def write(self, header: Tensor, layout: HeaderLayout) -> None:
        """Write this worker's flags and its update into the header's tensor."""
        if self.are_per_rank:
            return
        if self.others.slots and self._steps_with_peers:
            self.others.write(header[layout.buffers])
        if self._averages_statistics:
            self.statistics.write(header[layout.statistics])

    def broadcast(self, attempt: StepAttempt, all_reduce: AllReduceCall) -> None:
        """Give all workers rank 0's values of whatever the summed header shows as changed."""
        assert attempt.sums is not None
        is_source = attempt.has_rank_zero
        if self._averages_statistics and attempt.sums.has_edited_statistics:
            self.statistics.broadcast_base(all_reduce, is_source=is_source)
        if self.others.slots:
            self.others.broadcast(attempt.sums.changed_buffers, all_reduce, is_source=is_source)

    def commit(self, attempt: StepAttempt, header: Tensor, layout: HeaderLayout) -> None:
        """Apply the step's update of the running statistics, given the summed ``header``."""
        if self._averages_statistics and self.are_per_rank:
            self.statistics.commit_own()
        elif self._averages_statistics:
            exact = None if attempt.exact is None else attempt.exact.statistics_update()
            self.statistics.commit(header[layout.statistics], exact)
        elif self.statistics.size:
            self.statistics.commit(None)

    def abort(self) -> None:
        """Restore the values that the step started with."""
        self.statistics.abort()
        self.others.abort()
