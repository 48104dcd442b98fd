"""Choose the moments at which :mod:`shoal.migrate.variables` assigns a stored run's variables.

Their part has no owner, so it waits among the unclaimed ones, and reaches every worker that starts the run.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from shoal.fleet.recovery.rank_state import RankState
from shoal.fleet.recovery.worker_state import WorkerState
from shoal.fleet.state.plain_values import RegisteredValue, ValueState
from shoal.migrate.state_entries import CARRIED, CARRIED_BY_RANK

if TYPE_CHECKING:
    from shoal.migrate.variables import CarriedVariables


class MigratedVariables:
    """Does nothing unless the run's state has such variables."""

    def __init__(self, worker_state: WorkerState, rank_state: RankState) -> None:
        self._worker_state = worker_state
        self._rank_state = rank_state
        self._variables: CarriedVariables | None = None
        self._loop = -1
        self._assigned_loop = -1
        self._begun_epoch = -1

    def begin_loop(self) -> None:
        self._loop += 1

    def follow_loop(self) -> None:
        """Call it before the script runs again: at an epoch's top, and at the end of the loop."""
        if (variables := self._open()) is not None and self._assigned_loop < self._loop:
            self._assigned_loop = self._loop
            self._begun_epoch = self._worker_state.begun_epoch
            variables.assign(self._loop)

    def begin_step(self, *, is_first: bool) -> None:
        """Call it when the script has got a step, or the end of the batches."""
        if (variables := self._open()) is None or not is_first:
            return
        progress = self._worker_state.progress
        has_trained = bool(progress.offset) or progress.completed_epochs < progress.epoch
        has_begun = has_trained or progress.completed_epochs == self._begun_epoch
        # The stored values include what the top of a begun epoch does, which has just run again.
        if has_begun or self._assigned_loop < 0:
            variables.assign(max(0, self._loop))
            variables.assign_epoch(progress.completed_epochs)

    def drop_if_outdated(self) -> None:
        """Call it before a checkpoint or a joiner can get the state."""
        unclaimed = self._worker_state.parts.unclaimed
        if CARRIED in unclaimed and unclaimed[CARRIED]["step"] != self._worker_state.progress.step:
            del unclaimed[CARRIED]
            self._rank_state.unclaimed.pop(CARRIED_BY_RANK, None)
            self._variables = None

    def _open(self) -> CarriedVariables | None:
        self.drop_if_outdated()
        state = self._worker_state
        if self._variables is None and CARRIED in state.parts.unclaimed:
            from shoal.migrate.variables import CarriedVariables, Script

            script = Script(
                model=state.executor.model,
                device=state.device,
                owns=state.executor.rates.script.owns,
                defines=state.executor.rates.script.defines,
                cell=RegisteredValue,
                load_value=self._load_value,
            )
            own = self._rank_state.unclaimed.get(CARRIED_BY_RANK, {})
            self._variables = CarriedVariables(script, state.parts.unclaimed[CARRIED], own)
        return self._variables

    def _load_value(self, own: Any, saved: Mapping[str, Any]) -> Any:
        return ValueState(own, device=self._worker_state.device).load(own, saved)
