"""Run a sync rule between groups. Every member holds the rule's state.

A round's results are staged until all members have them, so a worker that heals meanwhile receives the
last committed state.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Mapping
from math import inf
from typing import Any

from torch import Tensor

from shoal.data.coverage import Coverage
from shoal.distributed.base import SyncPointWorld
from shoal.fleet.sync.groups.link import group_number
from shoal.fleet.sync.rounds.driver import DEFAULT_PERIOD_STEPS, SyncDriver
from shoal.fleet.sync.rounds.exchange import FleetExchange
from shoal.fleet.sync.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.sync.rounds.transport import BroadcastTransport
from shoal.sync.base import Event
from shoal.sync.policies import AuxiliaryState


class GroupSyncDriver(SyncDriver):
    """Presents a group to the rule as one worker. Members observe the same steps, so they agree."""

    number = staticmethod(group_number)

    def stage(
        self,
        *,
        flat: FlatWeights,
        auxiliary: AuxiliaryStateView,
        world: SyncPointWorld,
        transport: BroadcastTransport,
    ) -> GroupSyncDriver:
        """Return a copy that works on staged weights and can reach the other groups."""
        staged = GroupSyncDriver(
            self.rule,
            flat=flat,
            auxiliary=auxiliary,
            world=world,
            transport=transport,
            wire=self.wire,
        )
        staged.choice = copy.copy(self.choice)
        staged.totals = copy.copy(self.totals)
        staged.score.probe = self.score.probe
        # The copy counts traffic separately. Members adopt its counts with the result.
        staged._count_from(self._counted())
        staged.state = self.state
        staged.coverage = self.coverage
        staged.prepared = self.prepared
        staged.shards = self.shards
        staged.score.signals = self.score.signals
        staged.score.losses.extend(self.score.losses)
        staged.server_state = copy.copy(self.server_state)
        return staged

    def load_other_group(self, values: Mapping[str, Any]) -> None:
        """Load another group's rule state, without its per-worker values."""
        super().load_state_dict(values)
        self._count_from(values["traffic"])
        self.score.reported = inf

    def add_parameters(self, indices: Iterable[int]) -> None:
        """Also accept parameters before the group's entry, when the rule has no state yet."""
        if self.state is None:
            self.flat.select(sorted({*self.flat.indices, *indices}))
        else:
            super().add_parameters(indices)

    @property
    def is_due(self) -> bool:
        """Whether an inter-group sync is due."""
        if self.rule.period is None:
            return self.since >= DEFAULT_PERIOD_STEPS
        return super().is_due

    def round(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """Run a round. For a rule without rounds, the sync only lets new groups join."""
        if self.rule.period is not None:
            return super().round(exchange)
        self.reset_period()
        return ()

    def state_dict(self) -> dict[str, Any]:
        """Return the complete state, which all members share."""
        state = None if self.state is None else self.rule.state_dict(self.state)
        return {
            **super().state_dict(),
            "state": state,
            "coverage": self.coverage.encode(),
            "prepared": self.prepared.encode(),
            "losses": list(self.score.losses),
            "traffic": self._counted(),
        }

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Load another member's state exactly, raising UsageError if its rule differs."""
        super().load_state_dict(values)
        if values["state"] is not None:
            self.state = self.rule.load_state_dict(values["state"])
        self.prepared = Coverage.decode(values["prepared"])
        self.score.losses.extend(float(loss) for loss in values["losses"])
        self._count_from(values["traffic"])
        self._move_to_device()

    def _counted(self) -> dict[str, Any]:
        return {"link": dict(self.traffic.payload_bytes), "kind": dict(self.traffic.sent_bytes)}

    def _count_from(self, counted: Mapping[str, Any]) -> None:
        self.traffic.payload_bytes = dict(counted["link"])
        self.traffic.sent_bytes = dict(counted["kind"])


class StagedAuxiliaryView(AuxiliaryStateView):
    """Reads the worker's momentum and buffers, but stages writes in ``after``."""

    def __init__(self, auxiliary: AuxiliaryStateView) -> None:
        self._real = auxiliary
        self.after: AuxiliaryState | None = None

    @property
    def has_norm(self) -> bool:
        """Whether the model has BatchNorm statistics."""
        return self._real.has_norm

    def read(self) -> AuxiliaryState:
        """Return the staged state if any, otherwise the worker's."""
        return self._real.read() if self.after is None else self.after

    def take(self, aux_state: AuxiliaryState) -> None:
        """Stage a new state."""
        self.after = aux_state

    def buffer_names(self) -> list[str]:
        """Return the names of the optimizer's buffers."""
        return self._real.buffer_names()

    def expect(self, names: Iterable[str]) -> None:
        """See :class:`~shoal.fleet.sync.rounds.flat.AuxiliaryStateView`."""
        self._real.expect(names)

    def state_dict(self) -> dict[str, Tensor]:
        """Return the slow momentum."""
        return dict(self.read().slow_momentum)

    def load_state_dict(self, values: Mapping[str, Tensor]) -> None:
        """Do nothing, because the worker already holds the slow momentum."""
