"""Let the *end* of an epoch's body, the code after its batches, take effect once on a healed worker.

A worker that alone sees a step or an evaluation fail gets the state of peers that have gone on. It still has
to run the code up to the place where they wait, so that code is undone when it gets there. If they wait in
the next epoch's body, :mod:`shoal.fleet.loop` undoes this code together with that epoch's top.
"""

from __future__ import annotations

import enum

from shoal.fleet.replica import Replica
from shoal.fleet.rollback import Rollback


class _PeersPlace(enum.Enum):
    NEXT_COLLECTIVE = enum.auto()
    AFTER_BODY = enum.auto()
    """They stop, leave or have ended the loop."""


class EpochEnd:
    """One worker's pass through the code after an epoch's batches."""

    def __init__(self, replica: Replica, rollback: Rollback) -> None:
        self._replica = replica
        self._rollback = rollback
        self._progress = replica.progress
        self._epoch: int | None = None
        self._peers: _PeersPlace | None = None

    def enter(self, epoch: int | None) -> None:
        self._epoch = epoch
        self.follow_loaded_state(are_rates_rewound=True)

    def follow_loaded_state(self, *, are_rates_rewound: bool = False) -> None:
        """Copy a state whose source is ahead of this worker, unless the loop has copied it.

        Args:
            are_rates_rewound: whether peers in the same body gave the rates of the batches' end.
        """
        kind = self._replica.expected_kind
        if self._epoch is None or not kind or self._rollback.is_pending:
            return
        epoch = self._progress.completed_epochs
        if self._epoch < epoch:
            self._peers = _PeersPlace.AFTER_BODY
            rates_of = epoch
        elif kind == "evaluate":
            self._peers = _PeersPlace.NEXT_COLLECTIVE
            rates_of = None if are_rates_rewound else epoch
        else:
            return
        self._rollback.copy_all(with_rates_of=rates_of, is_loaded=True)
        self._rollback.keep_rank_changes()

    def discard(self) -> None:
        """Forget the copy, because the state has moved past it."""
        if self._peers is not None:
            self._peers = None
            self._rollback.discard()
            self._replica.executor.rates.drop_hold()

    def reach_collective(self) -> None:
        if self._peers is _PeersPlace.NEXT_COLLECTIVE and self._replica.expected_kind:
            self._undo()

    def leave(self) -> None:
        self._epoch = None
        if self._peers is None:  # This can run at interpreter exit, without the module's globals.
            return
        if self._peers is _PeersPlace.AFTER_BODY:
            self._undo()
        else:
            self.discard()

    def _undo(self) -> None:
        self._peers = None
        self._rollback.undo_repeat()
        self._replica.executor.rates.rewind(self._progress.completed_epochs)
