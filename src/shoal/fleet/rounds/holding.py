"""The rule's rounds, held in those meetings in which one is due."""

from __future__ import annotations

import math

from shoal.errors import DivergedError
from shoal.fleet.recorder import RunRecorder
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.sync_point import Meetings, whole
from shoal.fleet.rounds.telling import tell_round
from shoal.fleet.rounds.trigger import Trigger
from shoal.fleet.socket_meter import SocketMeter


class RoundHolder:
    """Holds one worker's part of them.

    Args:
        rounds: the sync rule in this process.
        meetings: of this worker.
        trigger: when a round falls due.
        recorder: is told what came of it.

    Attributes:
        meter: of what this worker sends.
        workers: that took part in the last round; 0 before the first.
    """

    def __init__(
        self, rounds: Rounds, meetings: Meetings, trigger: Trigger, recorder: RunRecorder
    ) -> None:
        self._rounds, self._meetings = rounds, meetings
        self._trigger, self._recorder = trigger, recorder
        self.meter = SocketMeter(meetings.world, rounds)
        self.workers = 0
        # Steps with samples since the last meeting, and how many of them had a finite loss.
        self._tried = self._finite = 0

    @property
    def is_ill(self) -> bool:
        """Whether no loss since the last meeting was finite."""
        return self._tried > 0 == self._finite

    def stepped(self, *, loss: float, samples: int) -> None:
        """This worker has made a step."""
        self._tried += samples > 0
        self._finite += samples > 0 and math.isfinite(loss)

    def begin_period(self) -> None:
        """A meeting is over."""
        self._tried = self._finite = 0

    def check(self, *, step: int) -> None:
        """Make sure that somebody is fit to go on from.

        Raises:
            DivergedError: no worker had a finite loss since the last meeting.
        """
        notes, known = self._meetings.present.notes, self._meetings.known
        if known and all(notes[name].get("ill") for name in known):
            raise DivergedError(
                f"loss = not finite at step {step}, in all steps since the last meeting of all "
                f"{len(known)} workers; nobody is left to go on from, and the last good checkpoint is kept; "
                "resume from it with a longer warm-up, or a smaller lr and keep_lr=False"
            )

    def hold(self, exchange: FleetExchange, *, step: int) -> None:
        """The round, if one is due here and now.

        Raises:
            DivergedError: as :meth:`check`.
            ExchangeFailed: somebody was lost in it; nothing has changed.
        """
        self.check(step=step)
        notes, known = self._meetings.present.notes, self._meetings.known
        since = [whole(notes[name], "since") for name in known]
        if not self._trigger.is_due(self._rounds, since, self.workers):
            return
        before = dict(self._rounds.traffic.payload_bytes)
        events = self._rounds.round(exchange)
        self.workers = exchange.workers
        self.meter.look()
        membership = self._meetings.present.membership
        tell_round(
            self._recorder,
            events,
            dict(zip(exchange.members, membership.names, strict=True)),
            payload={
                link: size - before[link]
                for link, size in self._rounds.traffic.payload_bytes.items()
            },
            is_primary=membership.ranks[0] == 0,
        )
