"""Hold back what a loop body does outside the run's state, such as logging, until its step is committed."""

from __future__ import annotations

from collections.abc import Callable

from shoal.fleet.state.progress import TrainingProgress

Action = Callable[[], None]


class CommitActions:
    """The actions of the open step. A retry runs the body again, so those of a failed attempt are dropped."""

    def __init__(self, progress: TrainingProgress) -> None:
        self._progress = progress
        self._actions: list[Action] = []
        self._step = 0

    def add(self, action: Action) -> None:
        self._actions.append(action)

    def run(self) -> None:
        actions = self._actions
        self._actions = []
        for action in actions:
            action()

    def settle(self) -> None:
        """Before a new step, drop what a failed one has left, unless the peers have committed it."""
        if self._progress.step > self._step:
            self.run()
        self._actions = []
        self._step = self._progress.step

    def list_waiting(self) -> list[Action]:
        return list(self._actions)

    def restore(self, actions: list[Action]) -> None:
        """Keep the result of :meth:`list_waiting` for a retry that does not run the body again."""
        self._actions = actions
