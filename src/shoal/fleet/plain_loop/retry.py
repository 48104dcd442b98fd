"""Retry a failed step inside the script's ``loss.backward()``, so that its loop body runs once.

A plain loop cannot know that its step has failed, so it goes on to log the step, and logs it again in the
retry. At a fixed size the retry has the same batches on the same weights, and a survivor's gradient is
still valid. The survivor therefore waits for the replacement, sends that gradient again, and returns from
``backward()`` as if nothing had happened.

The replacement runs the loop body from its top, so it must get the state from before the step. The survivor
undoes what its body has done so far, as for any failed step, and redoes it after the quorum.

If the quorum has other workers, or shows that the peers have committed the step, the rest of the body runs
and is undone as usual. Peers may be retrying in place meanwhile, so that code makes its collectives alone.
"""

from __future__ import annotations

from torch import Tensor

from shoal.fleet.loop import TrainingLoop
from shoal.fleet.recovery.worker_state import PLAIN_LOOP
from shoal.fleet.state.staging import unstage
from shoal.fleet.training_step import TrainingStep


def can_retry_in_place(loop: TrainingLoop, step: TrainingStep) -> bool:
    """Whether a failed step would be repeated with the same gradients. All workers get the same answer."""
    session = loop.session
    executor = session.executor
    workers = step.plan.membership.workers
    # With fewer than its minimum, the world waits for a replacement instead of splitting the step anew.
    awaits_replacement = (session.world.min_workers or 1) >= workers > 1
    return (
        awaits_replacement
        and set(step.plan.all_shares) == {1}  # The reducer keeps the gradients of one pass.
        and not executor.plain.retains_graph  # A second pass may follow.
        and not executor.plain.depends_on_peers
    )


def retry_in_place(loop: TrainingLoop, failed: TrainingStep, loss: Tensor) -> TrainingStep | None:
    """End a step whose exchange has failed, and send its gradients in a new attempt.

    Returns:
        That attempt, which may have failed too. None if the step cannot be repeated as it was.
    """
    session = loop.session
    executor = session.executor
    contribution = executor.plain.take_contribution()
    rates = executor.rates.capture()
    # Keep what the body has done so far. The loop's own part holds the failed exchange's `p.grad`.
    parts = session.rollback.copy_parts(lambda part: part.name != PLAIN_LOOP)
    failed.commit()  # It returns False, and restores the state from before the step.
    step = loop.reopen_step()
    # The failed commit has put back the earlier gradients. A new pass and an undo need them set aside.
    executor.reducer.set_aside()
    if step is None:
        return None
    next(step.micro_batches)  # A step accepts a backward pass only for a fetched batch.
    session.worker_state.load_changed_parts(unstage(parts))
    executor.rates.restore(rates)
    executor.plain.repeat_contribution(contribution)
    session.rank_state.publish_before_commit()
    step.backward(loss.detach().requires_grad_())  # Only the loss's value is used.
    return step
