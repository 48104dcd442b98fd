"""A run's phase and its supervisor's stage, with all their transitions.

The two are separate, because a run can finish or stop while its supervisor hands over or closes.
"""

from __future__ import annotations

import enum
import math
from typing import Any


class Phase(enum.Enum):
    """How far the run has come."""

    TRAINING = enum.auto()
    """Workers start, train and are replaced."""
    FINISHED = enum.auto()
    """Training is complete. The scripts run their final code, which may create another fleet."""
    STOPPING = enum.auto()
    """All workers were asked to leave before training was complete."""
    FINISHED_AND_STOPPING = enum.auto()
    """Training is complete and all workers were asked to leave, in either order."""


class SupervisorStage(enum.Enum):
    """How far this supervisor is from giving up the run."""

    SERVING = enum.auto()
    """It means to supervise the run until its end."""
    HANDING_OVER = enum.auto()
    """Its local workers leave, so that another machine takes over. The others train on."""
    HANDED_OVER = enum.auto()
    """Its journals are complete, and further rows must go to its successor."""
    CLOSED = enum.auto()
    """Its journals are complete, and the run ends with it."""


class Transition(enum.Enum):
    """What can change the phase or the stage."""

    FINISH = enum.auto()
    """The current fleet has completed its training."""
    NEXT_FLEET = enum.auto()
    """The script trains another model."""
    STOP = enum.auto()
    """A signal, a notice or a failure stops the run."""
    HAND_OVER = enum.auto()
    """This machine has a notice, and another can take over."""
    CANCEL_HAND_OVER = enum.auto()
    """The run is ending, so nothing is left to hand over."""
    CLOSE = enum.auto()
    """The supervisor's loop has ended."""


# A pair that is not listed changes nothing, since reports repeat and arrive in any order.
_NEXT_PHASE = {
    (Phase.TRAINING, Transition.FINISH): Phase.FINISHED,
    (Phase.TRAINING, Transition.STOP): Phase.STOPPING,
    (Phase.FINISHED, Transition.NEXT_FLEET): Phase.TRAINING,
    (Phase.FINISHED, Transition.STOP): Phase.FINISHED_AND_STOPPING,
    (Phase.STOPPING, Transition.FINISH): Phase.FINISHED_AND_STOPPING,
    (Phase.FINISHED_AND_STOPPING, Transition.NEXT_FLEET): Phase.STOPPING,
}
_NEXT_STAGE = {
    (SupervisorStage.SERVING, Transition.HAND_OVER): SupervisorStage.HANDING_OVER,
    (SupervisorStage.SERVING, Transition.CLOSE): SupervisorStage.CLOSED,
    (SupervisorStage.HANDING_OVER, Transition.CANCEL_HAND_OVER): SupervisorStage.SERVING,
    (SupervisorStage.HANDING_OVER, Transition.CLOSE): SupervisorStage.HANDED_OVER,
}


class RunState:
    """What a supervisor knows about the run as a whole.

    Attributes:
        awaits_checkpoints: The newest ones may be on other machines.
        adopted_at: When this supervisor took over its predecessor's workers.
        ever_committed: A worker has committed something, so the run's directory must be kept.
        fleet: Which of the fleets that the script creates in turn is the current one.
        first_step: The workers, the global batch and the seed of the current fleet's first step.
        planned_workers: The size that this launch asks for on all machines together.
        chosen_sync: The settings that it has chosen for its sync rule, or None if it has yet to.
        awaits_rank_zero: Workers that need a rank 0 wait for its replacement.
        final_step: The step after which a primary was allowed to run the final code.
        target_at_finish: The local workers with which a next fleet starts.
    """

    def __init__(self) -> None:
        self._phase = Phase.TRAINING
        self._stage = SupervisorStage.SERVING
        self.awaits_checkpoints = False
        self.adopted_at = -math.inf
        self.ever_committed = False
        self.fleet = 0
        self.first_step: dict[str, Any] | None = None
        self.planned_workers = 0
        self.chosen_sync: dict[str, Any] | None = None
        self.awaits_rank_zero = True
        self.final_step: int | None = None
        self.target_at_finish = 0

    def forget_fleet(self) -> None:
        """Let the script's next fleet have a first step and sync settings of its own."""
        self.first_step = None
        self.chosen_sync = None

    def apply(self, transition: Transition) -> None:
        """Change the phase or the stage. The caller holds the registry's lock."""
        self._phase = _NEXT_PHASE.get((self._phase, transition), self._phase)
        self._stage = _NEXT_STAGE.get((self._stage, transition), self._stage)

    @property
    def finished(self) -> bool:
        return self._phase in (Phase.FINISHED, Phase.FINISHED_AND_STOPPING)

    @property
    def stopping(self) -> bool:
        return self._phase in (Phase.STOPPING, Phase.FINISHED_AND_STOPPING)

    @property
    def is_ending(self) -> bool:
        return self._phase is not Phase.TRAINING

    @property
    def is_handing_over(self) -> bool:
        return self._stage in (SupervisorStage.HANDING_OVER, SupervisorStage.HANDED_OVER)

    @property
    def is_closed(self) -> bool:
        return self._stage in (SupervisorStage.HANDED_OVER, SupervisorStage.CLOSED)
