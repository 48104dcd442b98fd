"""Report a state that cannot be stored after the first step, rather than when it is needed."""

from __future__ import annotations

import logging

from shoal.errors import UsageError
from shoal.fleet.session import WorkerSession
from shoal.fleet.step.attempt import CommittedStep

_log = logging.getLogger(__name__)


class StorableCheck:
    """Runs once, in the first step after which a checkpoint or a peer may need the state."""

    def __init__(self, session: WorkerSession) -> None:
        self._session = session
        self._has_run = False

    def __call__(self, _: CommittedStep) -> None:
        session = self._session
        if self._has_run or (session.checkpoints is None and session.member.is_alone):
            return
        self._has_run = True
        try:
            session.worker_state.check_storable()
        except UsageError as error:
            if session.checkpoints is not None:
                raise
            _log.warning("%s Until then, a step with an idle worker fails.", error)
