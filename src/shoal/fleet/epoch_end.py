"""Let the *end* of an epoch's body, the code after its batches, take effect once on a healed worker.

A worker that alone sees a step or an evaluation fail gets the state of peers that have gone on. It still has
to run the code up to the place where they wait, so that code is undone when it gets there. If they wait in
the next epoch's body, :mod:`shoal.fleet.loop` undoes this code together with that epoch's top.
"""

from __future__ import annotations

import enum
import logging

from shoal.fleet.replica import Replica
from shoal.fleet.rollback import Rollback

_log = logging.getLogger(__name__)


class _PeersPlace(enum.Enum):
    NEXT_COLLECTIVE = enum.auto()
    AFTER_BODY = enum.auto()
    """They stop, leave or have ended the loop."""
    AFTER_BREAK = enum.auto()
    """They may have skipped some of the body, so their state counts only if this worker ends its loop too."""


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
        elif kind == "evaluate":
            self._peers = _PeersPlace.NEXT_COLLECTIVE
        elif kind == "end" and self._progress.stopped:  # A stopped epoch stays incomplete.
            self._peers = _PeersPlace.AFTER_BODY
        elif kind == "end" or (kind == "train" and self._progress.epoch > epoch):
            self._peers = _PeersPlace.AFTER_BREAK
        else:
            return
        rates_of = None if are_rates_rewound and self._epoch == epoch else epoch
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

    @property
    def _is_repeated(self) -> bool:
        return self._epoch is not None and self._rollback.is_pending

    def warn_if_stop_may_be_early(self) -> None:
        """A request to stop is not undone, because the script may decide on one rank only."""
        are_peers_ending = self._peers in (_PeersPlace.AFTER_BODY, _PeersPlace.AFTER_BREAK)
        if self._is_repeated and self._replica.expected_kind and not are_peers_ending:
            _log.warning(
                "This worker called fleet.stop() after epoch %d's batches, with the state of a peer "
                "that had already run that code. If the decision uses a counter, such as a patience, "
                "this epoch was counted twice and the run may stop too early.",
                self._epoch,
            )

    def leave(self, *, ends_loop: bool) -> None:
        """End the body. If it ``ends_loop``, no later epoch can undo the loop's copy, so this does."""
        is_repeated = self._is_repeated
        self._epoch = None
        if not is_repeated:  # This can run at interpreter exit, without the module's globals.
            self.discard()
            return
        is_last_chance = ends_loop and self._peers is not _PeersPlace.NEXT_COLLECTIVE
        if self._peers is _PeersPlace.AFTER_BODY or (
            is_last_chance and self._replica.expected_kind
        ):
            self._undo()
            return
        if self._peers is _PeersPlace.AFTER_BREAK:
            _log.warning(
                "After a failed exchange, this worker got the state of a peer that had left the loop "
                "with `break`. The code after epoch %d's batches may have taken effect twice.",
                self._progress.completed_epochs,
            )
        self.discard()

    def _undo(self) -> None:
        self._peers = None
        self._rollback.undo_repeat()
        self._replica.executor.rates.rewind(self._progress.completed_epochs)
