"""State that belongs to a rank: a best score on rank 0, a generator, a position in a shard.

Invariant: the worker that has rank r holds rank r's state. Whenever its rank changes, or it is new, it loads
the last record that any worker published under that rank. So:

- A replacement gets its predecessor's state.
- After a shrink, the workers that move down take over the lower ranks' states. Rank 0's always lives on. The
  states of the ranks that no longer exist are kept unchanged, also in checkpoints, until the fleet grows.
- A rank that has never existed starts with the values of the script's set-up.
- A resume at another size is a shrink or a growth.

If a worker dies, its keeper has the record of its last step boundary, and what it did after that is lost. If
the run has committed a step or ended an epoch since, that causes a warning. See
:mod:`shoal.distributed.rank_store`.

In ``fleet.updates``, such state is the position in the data, which must advance with every commit. Peers commit
without a vote, so a worker also publishes before it sends its gradients, under the stamp that the commit would
have. That record counts only if the run has made that step.

An Accelerator's state and a part with ``per_rank="auto"`` do not say which values belong to a rank. Such a part
is shared, and also published here. Records from the same place in the run are compared, and a key in which any
two ranks have differed belongs to the rank from then on.
"""

from __future__ import annotations

import enum
import logging
import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from itertools import groupby
from typing import Any

import torch

from shoal._support.tensors import states_equal
from shoal._support.trees import read_bytes
from shoal.distributed.base import Membership, World
from shoal.distributed.custom_world import name_world
from shoal.distributed.rank_store import (
    BATCHES_END,
    RankRecord,
    RankStore,
    Stamp,
    take_records,
)
from shoal.fleet.recovery.rollback import Rollback
from shoal.fleet.recovery.worker_state import WorkerState
from shoal.fleet.state.parts import Origin, Ownership, Part, save_parts
from shoal.fleet.state.records import RANKS, decode_state, encode_state

_log = logging.getLogger(__name__)

UNKNOWN = "shoal.unknown"
"""The value of a key that a rank has not computed for this record. It is neither compared nor loaded."""
# A peer may wait outside shoal, for example for the checkpoint's file. It then adds an older record.
_CHECKPOINT_PATIENCE_SECONDS = 30.0


class Place(enum.IntEnum):
    """Where a worker is between two commits, in the order of the script."""

    BEFORE_COMMIT = -1
    IN_STEP = 0
    STEP_END = 1
    BATCHES_END = BATCHES_END
    AFTER_BATCHES = 3
    COLLECTIVE = 4


def _is_unknown(value: Any) -> bool:
    return isinstance(value, str) and value == UNKNOWN


class RankTable:
    """The last known record of every rank. It is a shared part, so checkpoints and joiners get it.

    Attributes:
        differing: by part, the keys in which ranks have differed.
    """

    def __init__(self) -> None:
        self.records: dict[int, RankRecord] = {}
        self.differing: dict[str, set[str]] = {}

    def update(self, records: Iterable[RankRecord], wanted: Stamp | None = None) -> None:
        """Take each rank's first record from ``wanted`` on, or else its latest."""
        candidates = [*self.records.values(), *(record for record in records if record.declared)]
        candidates.sort(key=lambda record: (record.rank, record.stamp))
        for rank, group in groupby(candidates, key=lambda record: record.rank):
            history = list(group)
            later = [record for record in history if wanted is not None and record.stamp >= wanted]
            if later:
                history = [record for record in later if record.stamp == later[0].stamp]
            self.records[rank] = history[-1]

    def compare(self, records: Iterable[RankRecord]) -> None:
        """Note the keys that differ between ranks at one place."""
        places: dict[str, dict[int, bytes]] = {}
        for record in records:
            if record.comparable_as:
                places.setdefault(record.comparable_as, {})[record.rank] = record.compared
        for by_rank in places.values():
            versions = set(by_rank.values())
            if len(versions) > 1:
                self._compare_states([decode_state(version) for version in versions])

    def _compare_states(self, states: list[dict[str, dict[str, Any]]]) -> None:
        for name in {name for state in states for name in state}:
            parts = [state.get(name, {}) for state in states]
            for key in {key for part in parts for key in part}:
                known = [part for part in parts if not _is_unknown(part.get(key))]
                if len({encode_state(part[key]) if key in part else b"" for part in known}) > 1:
                    self.differing.setdefault(name, set()).add(key)

    def read(self, record: RankRecord) -> dict[str, Any]:
        """Return the states in a record that belong to its rank, by part."""
        states = decode_state(record.declared)
        for name, values in decode_state(record.compared).items():
            keys = self.differing.get(name, ())
            own = {key: v for key, v in values.items() if key in keys and not _is_unknown(v)}
            if own:
                states[name] = own
        return states

    def state_dict(self) -> dict[str, Any]:
        data = bytearray().join(record.encode() for _, record in sorted(self.records.items()))
        return {
            "records": torch.frombuffer(data, dtype=torch.uint8) if data else None,
            "differing": {name: sorted(keys) for name, keys in sorted(self.differing.items())},
        }

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        if state_dict["records"] is not None:
            self.update(take_records(bytearray(read_bytes(state_dict["records"]))))
        for name, keys in state_dict["differing"].items():
            self.differing.setdefault(name, set()).update(keys)


class RankState:
    """One worker's end of the protocol. It does nothing until some worker has a part of its rank.

    Args:
        is_in_lockstep: whether all workers take every step together. If not, nothing waits for a peer to
            reach a place, and values cannot be compared.

    Attributes:
        held_rank: the rank whose state the parts hold.
        unclaimed: those of that rank's states that have no part here yet.
        publishes_before_commits: whether :meth:`publish_before_commit` does anything.
        is_at_boundary: while the parts are saved, whether that is at a step's end or an epoch's start.
    """

    def __init__(
        self, worker_state: WorkerState, rollback: Rollback, world: World, *, is_in_lockstep: bool
    ) -> None:
        self._worker_state = worker_state
        self._progress = worker_state.progress
        self._rollback = rollback
        self._world = world
        self._is_in_lockstep = is_in_lockstep
        self._table = RankTable()
        self._local_store = RankStore()
        self._membership: Membership | None = None
        self._collected_token: str | None = None
        self._own_parts: list[Part] = []
        self.held_rank: int | None = None
        self.is_at_boundary = False
        self.publishes_before_commits = False
        # This worker's record for a step that it has not committed.
        self._uncommitted: RankRecord | None = None
        self._wants_comparison = False
        self.unclaimed: dict[str, Any] = {}
        self._last: RankRecord | None = None
        # The states that a survivor's parts could not load, and the step at which it took their rank.
        self._not_loaded: dict[str, Any] = {}
        self._taken_at_step = 0
        # The ranks that this worker gave up in a collective between two steps.
        self._interrupted: set[int] = set()
        self._last_kind = ""
        self._followed_step = 0
        self._undone_at: Stamp | None = None
        self._is_unchanged = False
        self._has_handed_over = False
        worker_state.parts.on_added.append(self._add_part)
        worker_state.on_training_begin.append(self._undo_setup)

    @property
    def _store(self) -> RankStore:
        """A world may create its store when it connects, and a custom one has none."""
        return self._world.rank_store or self._local_store

    @property
    def _is_in_use(self) -> bool:
        parts = self._worker_state.parts
        is_known = RANKS in parts or RANKS in parts.unclaimed
        return bool(self._own_parts) or is_known or self._store.is_in_use

    def _add_part(self, part: Part) -> None:
        is_comparable = self._is_in_lockstep and part.ownership is Ownership.RANK_IF_DIFFERENT
        if is_comparable or part.ownership is Ownership.RANK:
            self._own_parts.append(part)
        if part.name in self.unclaimed:
            part.load(self.unclaimed.pop(part.name))

    def _stamp(self, place: Place) -> Stamp:
        return Stamp(self._progress.commits, self._worker_state.executor.progress.step, place)

    # Publishing

    def note_script_runs(self) -> None:
        """Note that the parts may change from now on."""
        self._is_unchanged = False

    def publish(self, place: Place, kind: str = "") -> None:
        """Send this rank's state to its keeper, unless the code that has run will be undone."""
        stamp = self._stamp(place)
        if self._uncommitted is not None and self._uncommitted.stamp.step <= stamp.step:
            self._uncommitted = None
        can_publish = self._worker_state.is_training and not self._rollback.is_pending
        if can_publish and self._membership is not None and (self._own_parts or self.unclaimed):
            self._take_rank()
            # A step begins right after the last one has ended.
            if not (self._is_unchanged and kind == "train"):
                self._publish_record(stamp, kind)
        self._store.set_reached(stamp)
        if self._wants_comparison and place is Place.STEP_END:
            self._wants_comparison = False
            self._collect(stamp, _CHECKPOINT_PATIENCE_SECONDS)

    def publish_before_commit(self) -> None:
        """Send the state that this rank continues from if the peers commit the open step without it."""
        if not (self.publishes_before_commits and self._own_parts) or self.held_rank is None:
            return
        stamp = Stamp(self._progress.commits + 1, self._progress.step + 1, Place.BEFORE_COMMIT)
        compared = save_parts(p for p in self._own_parts if p.ownership is not Ownership.RANK)
        if all(state is not None for state in compared.values()):
            self._uncommitted = replace(self._make_record(stamp, "", compared), comparable_as="")
            self._store.publish(self._uncommitted)

    def _publish_record(self, stamp: Stamp, kind: str) -> None:
        self.is_at_boundary = stamp.place == Place.STEP_END or kind == "train"
        compared = save_parts(p for p in self._own_parts if p.ownership is not Ownership.RANK)
        if any(state is None for state in compared.values()):
            return
        self._last = self._make_record(stamp, kind, compared)
        self._last_kind = kind
        self._store.publish(self._last)
        self._is_unchanged = stamp.place == Place.STEP_END
        self._has_handed_over = False

    def _make_record(self, stamp: Stamp, kind: str, compared: dict[str, Any]) -> RankRecord:
        assert self.held_rank is not None
        declared = save_parts(p for p in self._own_parts if p.ownership is Ownership.RANK)
        last, progress = self._last, self._progress
        if progress.step == self._taken_at_step:
            declared |= self._not_loaded  # A replacement may come before the next step.
        is_first_here = last is None or last.stamp < stamp or self._last_kind not in (kind, "")
        # While a catch-up is due, some workers have not run the loop body.
        is_comparable = is_first_here and not progress.catch_up_due
        place = *stamp, kind, progress.completed_epochs, self._worker_state.begun_epoch
        return RankRecord(
            rank=self.held_rank,
            stamp=stamp,
            completed_epochs=progress.completed_epochs,
            comparable_as="/".join(map(str, place)) if is_comparable else "",
            declared=encode_state(self.unclaimed | declared),
            compared=encode_state(compared),
        )

    def publish_batches_end(self) -> Stamp:
        """Publish after an epoch's last step, and return that place for :meth:`collect_for_checkpoint`."""
        self.publish(Place.BATCHES_END)
        return self._stamp(Place.BATCHES_END)

    def begin_collective(self, kind: str) -> None:
        """Publish, and tell the peers that nothing more comes before :meth:`follow`."""
        self._followed_step = self._progress.step
        self.publish(Place.COLLECTIVE, kind)
        self._store.set_reached(None)

    def hand_over(self, *, has_survivors: bool) -> None:
        """Give the last record to the peers that need it, before this worker ends its loop or leaves."""
        if self._last is not None and not self._has_handed_over:
            self._has_handed_over = True
            self._store.hand_over(to_all=has_survivors)
        self._store.set_reached(None)

    # Journals

    # Collecting

    def request_comparison(self) -> None:
        """Let rank 0 compare the ranks at this step's end, rather than at the next change of members."""
        self._wants_comparison = self.held_rank == 0

    def list_differing(self, name: str) -> frozenset[str]:
        """Return the keys of a part in which this worker knows ranks to have differed."""
        return frozenset(self._table.differing.get(name, ()))

    def follow(self, membership: Membership, *, is_loaded: bool) -> None:
        """Take the state of this worker's rank in a collective's membership.

        Args:
            is_loaded: whether a peer's or a checkpoint's state has just replaced the shared parts.
        """
        self._membership = membership
        stamp = self._stamp(Place.COLLECTIVE)
        self._store.set_reached(stamp)
        if not self._is_in_use:
            return
        if self._collected_token != membership.token:
            self._collected_token = membership.token
            # The last holder of this rank may still be in code that precedes this collective.
            records = self._collect(stamp, math.inf)
            if self._is_in_lockstep:
                self._store.discard_after(stamp.commits)
                records = [record for record in records if record.stamp.commits <= stamp.commits]
            self._table.update(records)
        self._follow_undone_step()
        if is_loaded:
            self._restore_own_values()
        if self._uncommitted is not None and self._uncommitted.stamp.step == stamp.step:
            self._uncommitted = None
            self.held_rank = None  # The peers have committed the step, so load its record.
        if not self._rollback.is_pending:  # Otherwise that would bring back the old rank's state.
            self._take_rank()

    @property
    def is_newly_taken(self) -> bool:
        """Whether this worker has got its rank's state since the last step."""
        return self._taken_at_step == self._progress.step

    def follow_catch_up(self) -> None:
        """Keep this rank's own values after an idle worker has loaded a peer's shared parts."""
        if self._follow_undone_step():
            self._take_rank()
        if any(part.ownership is Ownership.RANK_IF_DIFFERENT for part in self._own_parts):
            self._collect(None, 0.0)
            self._restore_own_values()

    def _follow_undone_step(self) -> bool:
        """Return whether the run has taken back a commit, and if so go back to the records before it."""
        step = self._progress.step
        is_undone = self._is_in_lockstep and step < self._followed_step and self._is_in_use
        self._followed_step = step
        if is_undone:
            self._undone_at = self._stamp(Place.COLLECTIVE)
            records = [*self._table.records.values(), *self._collect(None, 0.0)]
            self._store.discard_after_step(step)
            self._table.records.clear()
            self._table.update(record for record in records if record.stamp.step <= step)
            self.held_rank = None
        return is_undone

    def collect_for_checkpoint(self, place: Stamp | None = None) -> None:
        """Bring the table to ``place``, by default that of this worker's last :meth:`publish`."""
        if self._is_in_use or self._store.check_use():
            wanted = place or self._store.reached or self._stamp(Place.COLLECTIVE)
            records = self._collect(wanted, _CHECKPOINT_PATIENCE_SECONDS)
            self._table.update(records, wanted if self._is_in_lockstep else None)

    def _collect(self, stamp: Stamp | None, patience_seconds: float) -> list[RankRecord]:
        if RANKS not in self._worker_state.parts:
            self._worker_state.parts.add(
                Part.from_object(RANKS, self._table, origin=Origin.PROTOCOL, is_undone=False)
            )
            self._warn_about_custom_world()
        records = self._store.collect(stamp if self._is_in_lockstep else None, patience_seconds)
        if (undone := self._undone_at) is not None:  # Other workers may still hold that step's.
            records = [
                record
                for record in records
                if record.stamp.step <= undone.step or record.stamp.commits > undone.commits
            ]
        self._table.compare(records)
        step = self._progress.step
        return [r for r in records if r.stamp.place != Place.BEFORE_COMMIT or r.stamp.step <= step]

    def _warn_about_custom_world(self) -> None:
        membership = self._membership
        has_peers = membership is not None and membership.workers > len(membership.ranks)
        names = [part.name for part in self._own_parts if part.ownership is Ownership.RANK]
        if names and has_peers and self._store is self._local_store:
            _log.warning(
                "%s has no rank_store, so only the checkpoint's writer keeps its own value of %s.",
                name_world(self._world),
                ", ".join(map(repr, names)),
            )

    # Loading

    def _take_rank(self) -> None:
        assert self._membership is not None
        rank = self._membership.ranks[0]
        if rank == self.held_rank:
            return
        earlier_rank = self.held_rank
        self._note_interruption(earlier_rank, rank)
        self.held_rank = rank
        self._is_unchanged = False
        record = self._table.records.get(rank)
        self._last = record and replace(record, comparable_as="")
        self.unclaimed = {} if record is None else self._table.read(record)
        if record is not None and self.unclaimed:
            self._warn_if_old(record)
        self._not_loaded = {}
        self._taken_at_step = self._progress.step
        for part in self._worker_state.parts:
            if part.name in self.unclaimed:
                part.load(self.unclaimed.pop(part.name))
        if record is not None and earlier_rank is not None:
            self._check_loaded(record, earlier_rank)

    def _check_loaded(self, record: RankRecord, earlier_rank: int) -> None:
        """A worker that was set up for another rank may lack an object, such as rank 0's average."""
        states = self._table.read(record)
        for part in self._own_parts:
            state = states.get(part.name)
            is_declared = part.ownership is Ownership.RANK and part.name in states
            if is_declared and not states_equal(decode_state(encode_state(part.save())), state):
                self._not_loaded[part.name] = state
                _log.warning(
                    "This worker had rank %d, and its %r did not load all of rank %d's state. A "
                    "replacement gets that state only if it comes before the next step. Create the "
                    "object on every rank.",
                    earlier_rank,
                    part.name,
                    record.rank,
                )

    def _note_interruption(self, earlier_rank: int | None, rank: int) -> None:
        """Warn if a rank's state has missed the rest of a loop body, which ran with another's."""
        names = [part.name for part in self._own_parts if part.ownership is Ownership.RANK]
        if names and rank in self._interrupted and self._progress.step == self._taken_at_step:
            _log.warning(
                "This worker had rank %s from a collective after step %d until now. What the script did "
                "meanwhile changed that rank's %s instead of rank %d's.",
                earlier_rank,
                self._progress.step,
                ", ".join(map(repr, names)),
                rank,
            )
        self._interrupted.discard(rank)
        if earlier_rank is not None and self._last_kind not in ("train", ""):
            self._interrupted.add(earlier_rank)

    def _undo_setup(self) -> None:
        """Set-up code may have run over the state that this worker has taken."""
        states = {} if self._last is None else self._table.read(self._last)
        for part in self._own_parts:
            if part.ownership is Ownership.RANK and part.name in states:
                part.load_if_different(states[part.name])

    def _restore_own_values(self) -> None:
        states = {} if self._last is None else self._table.read(self._last)
        for part in self._own_parts:
            if part.ownership is Ownership.RANK_IF_DIFFERENT and part.name in states:
                part.load(states[part.name])

    def _warn_if_old(self, record: RankRecord) -> None:
        progress = self._progress
        if record.stamp.step < progress.step and self._is_in_lockstep:
            age = f"is from step {record.stamp.step}, and the run is at step {progress.step}"
        elif record.stamp.place == Place.BEFORE_COMMIT:
            age = f"is from before the end of update {record.stamp.step - 1}'s loop body"
        elif record.completed_epochs < progress.completed_epochs:
            age = f"is from before the end of epoch {record.completed_epochs}'s loop body"
        else:
            return
        _log.warning(
            "The last copy of rank %d's own state (%s) %s. This worker continues from that copy.",
            record.rank,
            ", ".join(sorted(self.unclaimed)),
            age,
        )
