"""Fit a sync rule to the run's planned length, and tell the user what it trains with."""

from __future__ import annotations

import logging
from typing import Any

from shoal.distributed.control.overrides import RunOverrides
from shoal.fleet.session import WorkerSession
from shoal.fleet.session.length import count_own_steps
from shoal.fleet.sync.rounds.driver import SyncDriver

_log = logging.getLogger(__name__)


class RoundPlanner:
    """Chooses the keys that the rule leaves out, and warns if given ones allow too few rounds."""

    def __init__(self, session: WorkerSession, rounds: SyncDriver) -> None:
        self._session = session
        self._rounds = rounds
        self._option = RunOverrides.from_environment().sync
        self._has_updated = False
        self._described: dict[str, Any] | None = None
        self._describe_rule()

    def plan(self, *, replicas: int, global_batch: int, accumulation: int) -> None:
        """Set the provisional rule, from what all workers know at a sync point."""
        if not self._rounds.choice.is_made:
            updates = self._count_updates(global_batch, accumulation)
            self._rounds.choice.plan(updates=updates, workers=replicas, is_final=False)
        self._describe_rule()

    def follow_update(
        self, *, replicas: int, global_batch: int, accumulation: int, is_primary: bool
    ) -> None:
        """Make the choice after the run's first update, and report it whenever it is new to this worker.

        Args:
            replicas: The workers, or the groups.
            accumulation: The steps of the fleet that make one update.
        """
        choice = self._rounds.choice
        if self._has_updated and choice.settings == self._described:
            return
        updates = self._count_updates(global_batch, accumulation)
        is_new_choice = not choice.is_made
        choice.plan(updates=updates, workers=replicas, is_final=True)
        self._described = choice.settings
        if self._describe_rule():
            self._session.steps.describe()
        if is_primary and choice.settings:
            unit = "worker" if self._session.steps.are_local else "group"
            text = choice.describe(self._option, updates, replicas, unit=unit, is_new=is_new_choice)
            self._session.recorder.notify({"kind": "note", "text": text}, text)
        # A resumed run can no longer change its rule.
        is_start = not self._has_updated and self._rounds.steps <= 1
        self._has_updated = True
        if (
            is_primary
            and is_start
            and (text := choice.describe_shortfall(self._option, updates, replicas))
        ):
            _log.warning("%s", text)

    def _count_updates(self, global_batch: int, accumulation: int) -> int | None:
        session = self._session
        steps = count_own_steps(session.length, session.epochs.source, global_batch)
        return max(1, steps // accumulation) if steps else None

    def _describe_rule(self) -> bool:
        """Put the rule into the run's description, and return whether that has changed."""
        choice, settings = self._rounds.choice, self._session.settings
        before = dict(settings)
        settings["sync"] = repr(choice.rule)
        if choice.has_keys:
            settings["chosen_sync"] = choice.settings if choice.is_made else None
        return settings != before
