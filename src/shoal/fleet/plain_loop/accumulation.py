"""Count the steps in which a plain loop only accumulates, and warn where that goes wrong."""

from __future__ import annotations

import logging

from shoal.fleet.overrides.scheduler_length import TOLERANCE, find_decay_steps
from shoal.fleet.plain_loop.state import PlainState, Stage
from shoal.fleet.training_step import TrainingStep

_log = logging.getLogger(__name__)


class Accumulation:
    """Keeps :class:`~shoal.fleet.plain_loop.state.Counts` up to date.

    Attributes:
        is_count_lost: whether a counter in the script may have missed a retry, a join or a resume.
        warns_about_step_limit: whether the script has set ``max_steps``, and may mean updates by it.
    """

    def __init__(self, state: PlainState) -> None:
        self._state = state
        self._session = state.session
        self._executor = state.executor
        self.is_count_lost = False
        self.warns_about_step_limit = False
        self._has_shifted_updates = False

    def count_step(self, step: TrainingStep, *, has_update: bool) -> None:
        """Call it after a commit, which covers the deferred steps too."""
        counts, deferred = self._state.counts, self._executor.plain.deferred
        counts.steps_without_update += len(deferred)
        counts.pending_samples += sum(plan.global_batch for plan in deferred)
        if has_update:
            if self.warns_about_step_limit and counts.pending_samples:
                self._warn_about_step_limit(step)
            counts.pending_samples = 0
        else:
            counts.steps_without_update += 1
            if self._state.stage is Stage.AVERAGED_PASS:
                counts.pending_samples += step.plan.global_batch
        counts.factors = self._executor.factors
        self._compare_accumulation(has_update=has_update)

    def _compare_accumulation(self, *, has_update: bool) -> None:
        """A counter that has missed an interruption makes the next update early or late."""
        counts = self._state.counts
        counts.pending_steps += len(self._executor.plain.deferred)
        is_due = counts.pending_steps == counts.accumulated_steps
        is_regular = counts.accumulated_steps > 0 and is_due == has_update
        if self.is_count_lost and not is_regular:
            self._has_shifted_updates = True
        if has_update:
            counts.accumulated_steps = counts.pending_steps
            counts.pending_steps = 0
        else:
            counts.pending_steps += 1

    def _warn_about_step_limit(self, step: TrainingStep) -> None:
        limit, counts = self._session.length.max_steps, self._state.counts
        batches = 1 + round(counts.pending_samples / step.plan.global_batch)
        if limit is None or batches == 1:
            return
        # A skipped batch looks like accumulation, but only once.
        steps_without_update = counts.pending_steps + len(self._executor.plain.deferred)
        if steps_without_update != counts.accumulated_steps and 2 * batches <= limit:
            return
        self.warns_about_step_limit = False
        if not self._is_planned(limit // batches):
            _log.warning(
                "In a plain loop, max_steps=%d counts batches. The script accumulates %d of them, so the "
                "run makes %d updates. For %d updates, pass max_steps=%d.",
                limit,
                batches,
                limit // batches,
                limit,
                limit * batches,
            )

    def _is_planned(self, updates: int) -> bool:
        """Whether a schedule ends after that many updates, so that the script has meant batches."""
        decays = map(find_decay_steps, self._executor.rates.finder.list_all())
        return any(abs(steps - updates) <= TOLERANCE * steps for steps in decays if steps)

    def warn_if_shifted(self) -> None:
        if self._has_shifted_updates and self._state.counts.pending_samples:
            _log.warning(
                "The script accumulates gradients, and a counter of its own does not follow the retry, "
                "join or resume that has happened. Updates may then cover other batches, and differ "
                "between workers. Register it, or decide when to update from enumerate() over the batches."
            )

    def end_epoch(self, length: int | None) -> None:
        """Warn if a test for the last batch, against the loader's ``length``, cannot have worked."""
        # Under a sync rule, a worker's share of an epoch need not be its rank's.
        is_whole = not (
            self._state.is_manual or self._session.progress.stopped or self._state.has_own_replica
        )
        if (
            self._state.counts.pending_samples
            and is_whole
            and length not in (None, self._state.counts.index + 1)
        ):
            _log.warning(
                "An epoch ended in an accumulation, after another number of batches than its loader has. "
                "If the script applies the last gradients, it must do so after the loop, under "
                "`if (batches.index + 1) % accumulation:`."
            )

    def ignore_no_sync(self) -> None:
        self._state.counts.ignores_no_sync = True
        _log.warning(
            "optimizer.step() followed a backward pass under no_sync(), so under DDP the workers' weights "
            "would differ. shoal averaged the gradients after any clipping, and averages every pass from "
            "now on. Run an update's last forward and backward pass outside no_sync()."
        )
