"""A sync rule in one group: every member holds its state, and one of them takes part in the rounds."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from math import inf
from typing import Any

from shoal.distributed.base import MeetingWorld
from shoal.fleet.groups.link import group_number
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.rounds.parameter_server import ServerSeat
from shoal.fleet.rounds.transport import Carrier
from shoal.sync.base import Event

MEET_STEPS = 64
"""Steps from one meeting to the next under a rule without rounds."""


class GroupRounds(Rounds):
    """One group's part in the rounds of a rule: to the rule a group is one worker, whose number it has.

    What is observed is the committed step, which is equal on all members, and so is the rule's state.
    """

    number = staticmethod(group_number)

    def aside(
        self,
        *,
        flat: FlatWeights,
        beside: AuxiliaryStateView,
        world: MeetingWorld,
        carrier: Carrier,
    ) -> GroupRounds:
        """The same state over weights that are put aside, able to meet others; this one stays as it is."""
        twin = GroupRounds(
            self.rule, flat=flat, beside=beside, world=world, carrier=carrier, wire=self._wire
        )
        twin.score.probe = self.score.probe
        # Its own sums: all members take them over with what comes of the meeting.
        twin._count_from(self._counted())
        twin._state, twin.score.signals = self._state, self.score.signals
        twin.score.losses.extend(self.score.losses)
        twin.seat = ServerSeat(self.seat.value, self.seat.visits)
        return twin

    def begin_as(self, values: Mapping[str, Any]) -> None:
        """Begin with another group's state: the rule's, with nothing of what is a group's own."""
        super().load_state_dict(values)
        self._count_from(values["traffic"])
        self.score.told = inf

    @property
    def is_due(self) -> bool:
        """Whether the group goes to meet the others after the steps counted so far."""
        if self.rule.period is None:
            return self.since >= MEET_STEPS
        return super().is_due

    def round(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """One round; of a rule that has none, only the meeting, in which others may begin."""
        if self.rule.period is not None:
            return super().round(exchange)
        self.lose_round()
        return ()

    def lose_round(self) -> None:
        """The round that was due is over without this group: steps to the next are counted anew."""
        self._state = dataclasses.replace(self._state, since=0)

    def state_dict(self) -> dict[str, Any]:
        """For all members, who share everything."""
        state = None if self._state is None else self.rule.state_dict(self._state)
        return {
            **super().state_dict(),
            "state": state,
            "losses": list(self.score.losses),
            "traffic": self._counted(),
        }

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """The inverse of :meth:`state_dict`: to the bit what another member of the group holds.

        Raises:
            UsageError: its sync rule is another, or has other settings.
        """
        super().load_state_dict(values)
        if values["state"] is not None:
            self._state = self.rule.load_state_dict(values["state"])
        self.score.losses.extend(float(loss) for loss in values["losses"])
        if "traffic" in values:  # a checkpoint may be older than the count
            self._count_from(values["traffic"])
        self._place()

    def _counted(self) -> dict[str, Any]:
        """Bytes of all rounds so far, by link and by kind of transfer."""
        return {"link": dict(self.traffic.payload_bytes), "kind": dict(self.traffic.sent_bytes)}

    def _count_from(self, counted: Mapping[str, Any]) -> None:
        self.traffic.payload_bytes = dict(counted["link"])
        self.traffic.sent_bytes = dict(counted["kind"])
