"""Run a sync rule between groups. Every member holds the rule's state.

A round's results are staged until all members have them, so a worker that heals meanwhile receives the
last committed state.
"""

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
"""Steps between inter-group syncs for a rule without rounds."""


class GroupRounds(Rounds):
    """Presents a group to the rule as one worker. Members observe the same steps, so they agree."""

    number = staticmethod(group_number)

    def aside(
        self,
        *,
        flat: FlatWeights,
        beside: AuxiliaryStateView,
        world: MeetingWorld,
        carrier: Carrier,
    ) -> GroupRounds:
        """Return a copy that works on staged weights and can reach the other groups."""
        twin = GroupRounds(
            self.rule, flat=flat, beside=beside, world=world, carrier=carrier, wire=self._wire
        )
        twin.score.probe = self.score.probe
        # The copy counts traffic separately. Members adopt its counts with the result.
        twin._count_from(self._counted())
        twin._state, twin.score.signals = self._state, self.score.signals
        twin.score.losses.extend(self.score.losses)
        twin.seat = ServerSeat(self.seat.value, self.seat.visits)
        return twin

    def begin_as(self, values: Mapping[str, Any]) -> None:
        """Load another group's rule state, without its per-worker values."""
        super().load_state_dict(values)
        self._count_from(values["traffic"])
        self.score.reported = inf

    @property
    def is_due(self) -> bool:
        """Whether an inter-group sync is due."""
        if self.rule.period is None:
            return self.since >= MEET_STEPS
        return super().is_due

    def round(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """Run a round. For a rule without rounds, the sync only lets new groups join."""
        if self.rule.period is not None:
            return super().round(exchange)
        self.lose_round()
        return ()

    def lose_round(self) -> None:
        """Skip the round that was due and restart the period."""
        self._state = dataclasses.replace(self._state, since=0)

    def state_dict(self) -> dict[str, Any]:
        """Return the complete state, which all members share."""
        state = None if self._state is None else self.rule.state_dict(self._state)
        return {
            **super().state_dict(),
            "state": state,
            "losses": list(self.score.losses),
            "traffic": self._counted(),
        }

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Load another member's state exactly, raising UsageError if its rule differs."""
        super().load_state_dict(values)
        if values["state"] is not None:
            self._state = self.rule.load_state_dict(values["state"])
        self.score.losses.extend(float(loss) for loss in values["losses"])
        # Older checkpoints have no traffic counts.
        if "traffic" in values:
            self._count_from(values["traffic"])
        self._place()

    def _counted(self) -> dict[str, Any]:
        return {"link": dict(self.traffic.payload_bytes), "kind": dict(self.traffic.sent_bytes)}

    def _count_from(self, counted: Mapping[str, Any]) -> None:
        self.traffic.payload_bytes = dict(counted["link"])
        self.traffic.sent_bytes = dict(counted["kind"])
