"""Warn once per run if a change of the global batch can spoil the result."""

from __future__ import annotations

import logging

from shoal.fleet.checks.hold_option import name_hold_option
from shoal.fleet.session import WorkerSession
from shoal.fleet.step.attempt import CommittedStep

_log = logging.getLogger(__name__)

# A worker that is soon replaced costs a run of a fixed number of steps less than this share of its samples.
_TOLERATED_SHARE = 0.02


class BatchChangeCheck:
    """Runs after each step of a script that has no scaling rule of its own.

    The rate follows the batch, but a run whose length is in steps trains fewer samples on fewer workers.
    The rate does not follow in a run that began without the default rule, as with a held batch.

    Every worker notes that the warning is due, and the run's state carries that, so no joiner repeats it.

    Args:
        is_launched: whether ``shoal run`` started this worker, and its options can be advised.
    """

    def __init__(self, session: WorkerSession, *, is_launched: bool) -> None:
        self._session = session
        self._is_launched = is_launched

    def __call__(self, step: CommittedStep) -> None:
        session = self._session
        scaling = session.executor.scaling
        first_batch = scaling.first_batch
        if scaling.has_reported_change or first_batch is None:
            return
        if session.steps.are_local and session.rounds is not None and not session.rounds.reduces:
            return  # An update has one worker's batch, whatever the number of workers.
        is_scaled = scaling.is_imposed or scaling.is_default
        check = self._check_length if is_scaled else self._check_rate
        if message := check(first_batch):
            scaling.has_reported_change = True
            if 0 in step.plan.membership.ranks:
                _log.warning("%s", message)

    def _check_rate(self, first_batch: int) -> str:
        if (batch := self._session.executor.nominal_batch) == first_batch:
            return ""
        return (
            f"The global batch has changed from {first_batch} to {batch}, but the learning rate does not "
            f"follow it, which can spoil the result. {self._advise(first_batch)}."
        )

    def _check_length(self, first_batch: int) -> str:
        session, progress = self._session, self._session.progress
        batch = session.executor.nominal_batch
        if (
            session.length.max_steps is None
            or session.epochs.source is None
            or batch >= first_batch
        ):
            return ""
        by_epochs = (session.length.max_epochs or 0) * (session.epochs.source.length or 0)
        planned = min(
            filter(
                None,
                (session.length.max_steps * first_batch, by_epochs, session.length.max_samples),
            )
        )
        expected = progress.cursor + (session.length.max_steps - progress.step) * batch
        lost = progress.step * first_batch - progress.cursor
        if min(lost, planned - expected) <= _TOLERATED_SHARE * planned:
            return ""
        advice = "Raise the number of steps"
        if hold := name_hold_option(session, session.epochs.source, first_batch):
            advice = f"Hold the batch with {hold}"
        return (
            f"The run ends after {session.length.max_steps:,} steps, so at a global batch of {batch} it will "
            f"train {expected:,} samples instead of {planned:,}. {advice}."
        )

    def _advise(self, first_batch: int) -> str:
        batch, scale = first_batch, "--scaling auto" if self._is_launched else "a rule as scaling="
        if self._is_launched and self._session.executor.scaling.is_first_step_assumed:
            batch = "BATCH"
            scale = "--scaling auto:BATCH (BATCH is the one that the rate is tuned for)"
        source = self._session.epochs.source
        assert source is not None
        if hold := name_hold_option(self._session, source, batch, is_launched=self._is_launched):
            return f"Hold the batch with {hold}, or scale the rate with {scale}"
        return f"Scale the rate with {scale}, or keep the number of workers fixed"
