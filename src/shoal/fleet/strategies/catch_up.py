"""Under a sync rule, give the workers that have missed a run of the loop body a peer's registered objects.

A sync point finds out who is stale. The catch-up follows once the loop body has ended, and commits nothing.
After a failure, the next sync point reports the stale workers again.
"""

from __future__ import annotations

import torch

from shoal.errors import ExchangeFailed
from shoal.fleet.checks import consistency
from shoal.fleet.session import WorkerSession
from shoal.fleet.state.progress import GatherMessage, MessageKind
from shoal.fleet.strategies.pace import Pace
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.messages import Quorum


class CatchUp:
    """One worker's side of it.

    Attributes:
        is_stale: Whether this worker has missed a run of the loop body.
    """

    def __init__(self, session: WorkerSession, rounds: SyncDriver, pace: Pace) -> None:
        self._session = session
        self._rounds = rounds
        self._pace = pace
        self.is_stale = False
        self._is_due = False

    def plan(self, quorum: Quorum) -> None:
        """Find the stale workers in a sync point's reports."""
        known = quorum.known
        if not any(report.has_loop_state for report in known.values()):
            return
        stale = {name for name, report in known.items() if report.is_stale}
        behind: set[str] = set()
        if self._pace.has_equal_step_counts:  # a worker that came early skips to its peers' step
            # Not progress.step, which is one ahead of the reports under a rule that reduces gradients.
            newest = max(report.step for report in known.values())
            behind = {name for name, report in known.items() if report.step < newest}
        if any(report.in_step for report in known.values()):
            behind |= quorum.joiners  # their state was taken before the rest of the loop body ran
        staying = set(quorum.staying)
        # If every worker has missed something, those with the most steps are the best source.
        stale = stale | behind if staying - stale - behind else behind
        self._is_due = bool(staying & stale and staying - stale)
        self.is_stale = self._is_due and quorum.me in stale

    def run(self, *, evaluates: bool = False) -> None:
        """Run the planned catch-up, if any. It also sends the weights if the replicas are equal.

        Args:
            evaluates: This worker's script has asked for an output model, so a sync point comes next.
        """
        session = self._session
        worker_state = session.worker_state
        is_due = self._is_due
        self._is_due = False
        if not is_due or session.world.left:
            return
        session.begin("catch_up")
        kind = MessageKind.STALE if self.is_stale else MessageKind.READY
        place = b"evaluates" if evaluates else b"unfinished" if session.steps.in_step else b""
        own = GatherMessage(kind, payload=place)
        try:
            messages, flags = consistency.gather_messages(session, [own])
            consistency.update_stale_workers(
                session,
                [message.kind == MessageKind.STALE for message in messages],
                lambda: worker_state.loop_state(with_weights=self._rounds.reduces),
                worker_state.load_loop_state,
            )
        except ExchangeFailed:
            session.world.finish_step(None)
        else:
            self.is_stale &= any(message.payload for message in messages)
            is_awaited = any(message.payload == b"evaluates" for message in messages)
            lease = self._pace.lease
            has_missed_request = is_awaited and not session.steps.in_step
            if has_missed_request and lease and self._pace.has_equal_step_counts:
                # This worker did not run that step's code. If it trained on, its peers would skip steps.
                lease.steps = lease.done
            # Membership changes only at sync points.
            session.world.finish_step(torch.zeros_like(flags))
        session.exit_collective()
