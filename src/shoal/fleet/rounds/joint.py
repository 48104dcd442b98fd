"""Steps whose gradients a rule exchanges: all workers meet between backward and the update."""

from __future__ import annotations

import torch

from shoal.errors import DivergedError
from shoal.fleet.progress import TrainingProgress
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.sync_point import Meetings


class JointSteps:
    """One worker's part in them.

    Args:
        rounds: the sync rule in this process.
        meetings: of this worker.
        progress: the fleet's.
    """

    def __init__(self, rounds: Rounds, meetings: Meetings, progress: TrainingProgress) -> None:
        self._rounds, self._meetings, self._progress = rounds, meetings, progress
        self._is_open = False

    def reduce(self, loss: float, samples: float) -> bool:
        """Give the optimizer what the rule makes of all gradients; the meeting stays open.

        Returns:
            False: the others have gone on without this worker; the step is given up.

        Raises:
            DivergedError: it is not finite.
        """
        flat = self._rounds.flat
        gradients = flat.gradients()
        if loss != loss:
            gradients.fill_(loss)
        lineage = self._progress.lineage

        def act(exchange: FleetExchange) -> torch.Tensor:
            nonlocal samples
            if self._progress.lineage != lineage:
                # Healed: these gradients are of weights that are gone.
                gradients.zero_()
                samples = 0
            return self._rounds.reduce(exchange, gradients, samples)

        reduced = self._meetings.hold("train", act)
        if reduced is None:
            return False
        if not bool(torch.isfinite(reduced).all()):
            raise DivergedError(
                f"gradients = not finite at step {self._progress.step} on some worker; all have stopped "
                "before the update; resume from the last checkpoint with a smaller lr and keep_lr=False"
            )
        flat.write_gradients(reduced)
        self._is_open = True
        return True

    def ends(self) -> bool:
        """Whether the step that is made now has such a meeting, which is to be concluded."""
        was_open, self._is_open = self._is_open, False
        return was_open
