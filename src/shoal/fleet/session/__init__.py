"""What one worker's training loop, sync strategy and evaluation share."""

from shoal.fleet.session.member import Lifecycle
from shoal.fleet.session.steps import ScriptPlace
from shoal.fleet.session.worker import Collective, WorkerSession

__all__ = ["Collective", "Lifecycle", "ScriptPlace", "WorkerSession"]
