"""What :mod:`shoal.ports` may use of a fleet besides its public methods.

These are not on :class:`~shoal.Fleet`, because a public name is permanent. No port reads a private
attribute of a fleet: what one needs is added here.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shoal.fleet.default_group.peers import FleetPeers
from shoal.fleet.fleet import Fleet


class AdapterInterface:
    """A view of one fleet. It has no state of its own.

    Attributes:
        strategy: Names the members, and builds the output model of a sync rule.
        session: The worker's components. A port reads them and calls their methods.
        progress: The run's position. Unlike ``fleet.step_count``, reading it never joins the fleet.
        held_batch: Warns about code that a held batch makes run more often than under DDP.
    """

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self.strategy: Final = fleet._strategy
        self.session: Final = fleet._session
        self.progress: Final = fleet._progress
        self.held_batch: Final = fleet._held_batch

    @property
    def is_closed(self) -> bool:
        return self._fleet._closed

    def postpone_join(self) -> None:
        """Keep ``step_count`` and ``epoch`` from joining, so that a framework can load a checkpoint first."""
        self._fleet._joins_when_read = False

    def open_collectives(self, is_local: Callable[[], bool]) -> FleetPeers:
        """Return collectives for the framework's own calls, which work inside a step and between steps.

        Args:
            is_local: Tells when the script's own ``torch.distributed`` calls must stay on this worker.
        """
        self._fleet._peers.is_local = is_local
        peers = FleetPeers(self._fleet._loop)
        peers.enable()
        return peers

    def undo_rest_of_step(self) -> None:
        """After a failed step, take back what the rest of the script's loop body does to the state."""
        self._fleet._loop.undo_rest_of_step()
