"""Give each worker the attributes of its ranks, and finish the hooks of a lost rank 0.

All workers pass the same *marks*: a step's commit, the end of each hook after it, the end of the step, and the
start of an epoch. At each, a worker adds its edits to its rank's journal. Invariants:

- The primary has rank 0's attributes. A new one loads that rank's journal, which ends at some mark. From
  there on it applies its own edits, and calls the hooks again, now as rank 0. What else they change is undone.
  So each hook takes effect once, except that one in which rank 0 dies is repeated from its start.
- An attribute that training batches change has one value for each rank of the first size. A worker that trains
  for further ranks *hosts* their values, and puts them in place for those batches.
- Any other attribute of another rank is a peer's, as is a large one. Those arrive with the shared state.

A step that commits shows that rank 0 has passed all marks of the one before, so only one step's are kept.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

from shoal.data.randomness import GlobalRandomState
from shoal.distributed.rank_store import take_records
from shoal.fleet.recovery.rank_state import decode_state, encode_state
from shoal.fleet.session import WorkerSession
from shoal.fleet.state.codec import bytes_to_tensor
from shoal.fleet.state.parts import Origin, Part
from shoal.frameworks.start import read_start_rank
from shoal.integrations.shared.batch_counter import BatchCounter
from shoal.integrations.shared.script_state.attributes import (
    HOSTED,
    ScriptAttributes,
    Values,
    is_hosted,
)
from shoal.integrations.shared.script_state.journal import (
    JournalReader,
    JournalWriter,
    apply_entry,
    encode_entry,
)
from shoal.integrations.shared.script_state.snapshots import Edit
from shoal.integrations.shared.workers import Workers

_log = logging.getLogger(__name__)

_PART_NAME = "shoal.script_state"
_THOROUGH_EVERY_STEPS = 256


class Script(Protocol):
    """What this needs of a framework's trainer."""

    @property
    def hosts_ranks(self) -> bool:
        """Whether the adapter encloses another rank's batches in :meth:`RankAttributes.hosting`."""
        ...

    def list_objects(self) -> Mapping[str, object]:
        """Return the objects whose attributes travel, by a name that is equal on all workers."""
        ...

    def note_place(self, *, is_rare: bool) -> Callable[[], AbstractContextManager[object]]:
        """Return a function that later shows a repeated hook the trainer as it is now."""
        ...

    def report_totals(self) -> Any:
        """Return the state of this worker's share of the epoch's means, or None."""
        ...


@dataclass(frozen=True)
class _Passed:
    """What a worker other than the primary has done up to a mark: its edits, or else a hook's call."""

    mark: str | None
    entry: bytes | None = None
    call: Callable[[], object] | None = None


class RankAttributes:
    """One worker's end of the protocol. It does nothing before :meth:`begin` and after :meth:`end`.

    Attributes:
        totals: the shares of this epoch's means that workers have left behind, by their ``Workers.name``.
    """

    _script: Script

    def __init__(self, session: WorkerSession, workers: Workers, counter: BatchCounter) -> None:
        self.is_attached = False
        self._session = session
        self._workers = workers
        self._counter = counter
        self._attributes: ScriptAttributes | None = None
        self.totals: dict[str, Any] = {}
        self._hosted: dict[str, dict[str, Any]] = {}
        self._batch_keys: set[str] = set()
        self._first_keys: set[str] = set()
        self._ranks: Sequence[int] = ()
        self._token: str | None = None
        self._journal: JournalWriter | None = None
        self._passed: list[_Passed] = []
        self._mark_counts: Counter[str] = Counter()
        self._is_at_boundary = True
        self._is_in_batches = False
        self._is_hosting = False
        self._waiting: list[tuple[str, Callable[[], object]]] = []
        self._received: dict[str, Any] = {}
        self._received_at_step = -1
        # Values of objects that this worker lacks, such as a callback that only rank 0 has.
        self._unclaimed = Values()

    def attach(self, script: Script) -> None:
        """Call this before the fleet joins. Without it, nothing travels."""
        self._script = script
        self.is_attached = True
        self._workers.after_rank_change = self.follow
        self._session.rank_state.keeps_journals = True
        self._session.on_leave.append(self._leave_totals)
        options: dict[str, Any] = {"is_compared": False, "is_undone": False}
        self._session.worker_state.parts.add(
            Part(_PART_NAME, self._save, self._load, origin=Origin.PROTOCOL, **options)
        )

    @contextmanager
    def running_at_first_start(self) -> Iterator[None]:
        """Enclose code that a later worker skips, such as a sanity check, so that its changes travel."""
        if not self.is_attached:
            yield
            return
        session = self._session
        before = ScriptAttributes(
            self._script.list_objects(), session.executor.model, session.device
        )
        yield
        self._first_keys.update(edit.path[0] for edit in before.scan(is_thorough=True))

    def begin(self) -> None:
        """Call this after the hooks of the training's start."""
        if not self.is_attached:
            return
        objects = {**self._script.list_objects(), HOSTED: self._hosted}
        attributes = ScriptAttributes(objects, self._session.executor.model, self._session.device)
        attributes.mark_changed(self._first_keys)
        self._attributes = attributes
        self._unclaimed = attributes.load(attributes.open(self._received.get("values", {})))
        self._received = self._received | {"values": {}}
        self._workers.follow()
        if self._session.member.has_left and (rank := read_start_rank()):
            # It passes through a finished fleet, and so far has the last primary's values.
            attributes.load(self._find_batch_values(rank, self._read_journals()))

    def end(self) -> None:
        """Call this after the last checkpoint."""
        self._attributes = None
        self._passed = []
        self._hosted.clear()

    @property
    def _step(self) -> int:
        return self._session.progress.step

    @property
    def _is_primary(self) -> bool:
        return 0 in self._ranks

    @property
    def _repeats_hooks(self) -> bool:
        """A shard cannot run a hook alone, and under a sync rule the workers pass different marks."""
        return self._session.has_equal_replicas

    def _describe_place(self) -> list[int]:
        position = self._counter.position
        return [self._step, position.epoch, position.has_ended]

    # The shared part

    def _save(self) -> dict[str, Any]:
        attributes, session = self._attributes, self._session
        if attributes is None:
            state = dict(self._received)
        else:
            if not session.steps.in_step:
                self._mark(None, is_thorough=True)
            changed = attributes.read_changed()
            changed = changed.select([key for key in changed.values if not is_hosted(key)])
            state = {
                "values": attributes.save(self._unclaimed) | attributes.save(changed),
                # The others are as this worker has received them, and may be out of date.
                "current": sorted(changed.values if self._is_primary else attributes.changed_here),
            }
        state |= {"totals": self.totals, "batch_keys": sorted(self._batch_keys), "journals": None}
        if session.saver.is_saving_checkpoint:
            records = session.rank_state.read_journals().list_records(generations=1)
            state["journals"] = bytes_to_tensor(b"".join(record.encode() for record in records))
        return state

    def _load(self, state: dict[str, Any]) -> None:
        self.totals |= state["totals"]
        self._batch_keys.update(state["batch_keys"])
        if state["journals"] is not None:
            records = take_records(bytearray(state["journals"].numpy()))
            self._session.rank_state.restore_journals(records)
        self._received_at_step = self._step
        attributes = self._attributes
        if attributes is None:
            self._received = {
                "values": state.get("values", {}),
                "current": state.get("current", []),
            }
            return
        # This worker was idle or has missed a commit, so it takes what the peer's hooks have done.
        current = {key: state["values"][key] for key in state["current"] if key in state["values"]}
        self._received = {"current": list(current)}
        attributes.load(attributes.open(current))
        self._passed = []
        self._is_at_boundary = True
        self._begin_journal()

    # Marks

    def begin_step(self) -> None:
        """Call this when a step has opened, after ``Workers.follow``."""
        if self._journal is not None and self._journal.is_full:
            self._begin_journal()
        self._is_at_boundary = False
        self._is_in_batches = True

    def announce_step(self) -> None:
        """Call this before the backward pass that sends the gradients, after which the peers commit alone."""
        attributes = self._attributes
        if (
            attributes is None
            or self._journal is None
            or not (self._is_primary and self._batch_keys)
        ):
            return
        if edits := attributes.preview(self._batch_keys):
            fields = {"step": self._step + 1, "place": None, "marks": []}
            self._journal.append(encode_entry(attributes, edits, is_preview=True, **fields))

    def commit_step(self) -> None:
        self._passed = []
        self._mark_counts.clear()
        self.keep_batches("commit")

    def abort_step(self) -> None:
        self.undo_batches()
        self._is_at_boundary = True

    def begin_batches(self) -> None:
        """Begin a pass over batches that may have to be repeated, as an evaluation's."""
        self._mark(None)
        self._is_at_boundary = False
        self._is_in_batches = True

    def keep_batches(self, name: str) -> None:
        """Keep what the batches have changed, and make the calls that have waited for that."""
        self._is_in_batches = False
        self._mark(name, is_thorough=name != "commit")
        waiting, self._waiting = self._waiting, []
        for hook_name, call in waiting:
            self.run_hook(hook_name, call, is_rare=False)

    def undo_batches(self) -> None:
        self._is_in_batches = False
        self._waiting = []
        if self._attributes is not None:
            self._attributes.undo()

    def prepare_undo(self) -> Callable[[], None]:
        """Return a function that takes back what a batch changes from now on."""
        return (lambda: None) if self._attributes is None else self._attributes.prepare_undo()

    def write_row(self, name: str, write: Callable[[], object]) -> None:
        """Add a row to a log once: for a batch only when that is kept, and not for a hosted rank's."""
        if not self._is_in_batches or self._attributes is None:
            self.run_hook(name, write, is_rare=False)
        elif not self._is_hosting:
            self._waiting.append((name, write))

    def reach_boundary(self, *, is_between_epochs: bool = False) -> None:
        """Call this after the last hook of a step, of an epoch's end, and of an epoch's start."""
        step = self._step
        is_review = step & (step - 1) == 0 or step % _THOROUGH_EVERY_STEPS == 0
        self._is_at_boundary = True
        self._mark("boundary", is_thorough=is_between_epochs or is_review)

    def run_hook[T](self, name: str, call: Callable[[], T], *, is_rare: bool) -> T:
        """Make a call whose effect on rank 0 must not be lost.

        Args:
            is_rare: whether it does not run in every step, and so may change large values.
        """
        if self._attributes is None or self._workers.is_in_hook or self._is_in_batches:
            return call()
        is_kept = self._repeats_hooks and not self._is_primary
        if is_kept:
            self._mark(None, is_thorough=False)
            repeat = partial(_call_at, self._script.note_place(is_rare=is_rare), call)
        else:
            repeat = None
        self._is_at_boundary = False
        with self._workers.running_hook():
            result = call()
        self._mark(name, is_thorough=is_rare, is_hook=True, repeat=repeat)
        self._workers.follow_if_changed()
        return result

    def _mark(
        self,
        name: str | None,
        *,
        is_thorough: bool = False,
        is_hook: bool = False,
        repeat: Callable[[], object] | None = None,
    ) -> None:
        attributes = self._attributes
        if attributes is None:
            return
        edits = attributes.scan(is_thorough=is_thorough)
        keys = {edit.path[0] for edit in edits if not is_hosted(edit.path[0])}
        has_new_keys = name == "commit" and not keys <= self._batch_keys
        if name == "commit":
            self._batch_keys |= keys
        elif self._hosted and (reset := keys & self._batch_keys):
            edits += self._reset_hosted(reset)
        mark = None
        if name == "boundary":
            mark = str(self._describe_place())
        elif name is not None:
            self._mark_counts[name] += 1
            mark = f"{name} {self._mark_counts[name]}"
        # Without an entry, nobody could tell that the values are still those of this place.
        has_values = attributes.has_changes if self._is_primary else bool(self._batch_keys)
        is_due = (name == "boundary" and has_values) or (is_hook and self._is_primary)
        marks = [mark] if mark else []
        entry = self._encode(edits, marks=marks) if edits or is_due else None
        if has_new_keys and not self._is_primary:
            self._begin_journal()
        elif entry is not None and self._journal is not None:
            own = self._select_journaled(edits)
            if own or is_due:
                self._journal.append(
                    entry if len(own) == len(edits) else self._encode(own, marks=marks)
                )
        if self._repeats_hooks and not self._is_primary and (edits or mark):
            self._passed.append(_Passed(mark, None if repeat else entry, repeat))

    def _select_journaled(self, edits: list[Edit]) -> list[Edit]:
        """Of a rank other than 0, only what its batches change is ever loaded."""
        if self._is_primary:
            return edits
        return [
            each for each in edits if each.path[0] in self._batch_keys or is_hosted(each.path[0])
        ]

    def _encode(self, edits: Sequence[Edit], **fields: Any) -> bytes:
        assert self._attributes is not None
        place = self._describe_place() if self._is_at_boundary else None
        return encode_entry(self._attributes, edits, step=self._step, place=place, **fields)

    def _begin_journal(self) -> None:
        assert self._attributes is not None
        self._journal = None
        if self._ranks:
            edits = self._attributes.list_whole()
            kept = self._unclaimed.kept
            edits += [Edit("set", (k,), (v, kept[k])) for k, v in self._unclaimed.values.items()]
            edits = self._select_journaled(edits)
            # A worker that takes over must not repeat what rank 0 has done in this step so far.
            counts = self._mark_counts.items()
            marks = [f"{name} {n + 1}" for name, count in counts for n in range(count)]
            if self._is_at_boundary:
                marks.append(str(self._describe_place()))
            entry = self._encode(edits, marks=marks, ranks=list(self._ranks), totals=self.totals)
            self._journal = JournalWriter(self._session.rank_state, self._ranks[0], entry)

    def _leave_totals(self) -> None:
        if self._attributes is None or self._journal is None:
            return
        self._mark(None, is_thorough=True)
        if (totals := self._script.report_totals()) is not None:
            self.totals[self._workers.name] = totals
            self._journal.append(self._encode([], marks=[], totals=self.totals))

    @contextmanager
    def keeping(self) -> Iterator[None]:
        """Enclose code that repeats, such as a load hook. It leaves the changed attributes as they are."""
        attributes = self._attributes
        if attributes is None or not attributes.has_changes or self._is_in_batches:
            yield
            return
        if not self._workers.is_in_hook:
            self._mark(None)
        with attributes.keeping():
            yield

    # Hosted ranks

    @contextmanager
    def hosting(self, index: int) -> Iterator[None]:
        """Enclose a batch of the ``index``-th rank that this worker trains for, counted from 0."""
        attributes = self._attributes
        if attributes is None or not self._ranks:
            yield
            return
        # With accumulation, a worker may also have some batches of a rank that another one hosts.
        name = str(self._ranks[index]) if index < len(self._ranks) else "further batches"
        values = self._hosted.setdefault(name, {})
        for key in [key for key in values if not attributes.is_tracked(key)]:
            del values[key]
        keys = [key for key in attributes.list_unscanned() if not is_hosted(key)]
        values.update(attributes.copy(key for key in keys if key not in values))
        summaries = attributes.summarize_large(self._batch_keys)
        self._is_hosting = True
        try:
            with attributes.exchanging(values, keys):
                yield
        finally:
            self._is_hosting = False
        for key, _ in attributes.summarize_large(summaries).items() - summaries.items():
            _log.warning(
                "Training batches change %s, which is too large to be kept for each rank. On fewer workers "
                "it gets several ranks' batches, so the result can differ. To wait for a lost worker's "
                "replacement instead, pass --workers %d:%d.",
                key,
                *[self._counter.planned_workers] * 2,
            )

    def _reset_hosted(self, keys: set[str]) -> list[Edit]:
        """A hook has changed values that batches change too, as when it clears a list of losses."""
        assert self._attributes is not None
        for values in self._hosted.values():
            values.update(self._attributes.copy(keys & values.keys()))
        return self._attributes.scan(is_thorough=True)

    def list_hosted(self) -> list[dict[str, Any]]:
        """Return each hosted rank's values as they are now, for :meth:`run_with`."""
        return [dict(values) for values in self._hosted.values() if values and self._repeats_hooks]

    def run_with(self, hosted: Sequence[dict[str, Any]], call: Callable[[], object]) -> None:
        """Make a call with each of these ranks' values. Only what it logs remains."""
        attributes = self._attributes
        assert attributes is not None
        with attributes.keeping(only_large=True), self._undoing():
            for values in hosted:
                with attributes.exchanging(values):
                    call()
                attributes.undo()
        attributes.undo()  # The load hooks have run since.

    @contextmanager
    def _undoing(self) -> Iterator[None]:
        """Run the script's code alone, and take back what it does to the run's state."""
        rollback, random_state = self._session.rollback, GlobalRandomState()
        is_undone_anyway = rollback.is_pending
        with self._workers.running_hook(), self._workers.working_alone():
            if not is_undone_anyway:
                rollback.copy_all()
            with self._workers.keeping_rates():
                yield
            if not is_undone_anyway:
                rollback.undo_repeat()
        random_state.restore()

    # Changes of membership

    def _list_ranks(self) -> Sequence[int]:
        rank, planned = self._workers.rank, self._counter.planned_workers
        if not self._workers.step_together:
            return [0] if rank == 0 else []
        if not self._script.hosts_ranks:
            return [rank]
        each, extra = divmod(planned, min(planned, self._session.progress.workers))
        first = rank * each + min(rank, extra)
        return range(first, min(planned, first + each + (rank < extra)))

    def follow(self) -> None:
        """Take the attributes of this worker's ranks. Only rank 0's are taken between two marks."""
        attributes, membership = self._attributes, self._session.membership
        if attributes is None or membership is None or self._is_in_batches:
            return
        if self._session.member.has_left:
            return
        ranks, token = self._list_ranks(), membership.token
        is_new_primary = 0 in ranks and not self._is_primary
        if token == self._token and not is_new_primary:
            return
        journals = self._read_journals()
        self._collect_totals(journals)
        if not (self._is_at_boundary or is_new_primary):
            return
        self._token = token
        self._mark(None, is_thorough=True)
        self._journal = None
        if list(ranks) != list(self._ranks):
            self._change_ranks(ranks, journals)
        self._begin_journal()

    def _read_journals(self) -> list[JournalReader]:
        last_step = self._step if self._workers.step_together else math.inf
        found = self._session.rank_state.read_journals().list_newest_first()
        return [JournalReader(records, last_step) for records in found]

    def _change_ranks(self, ranks: Sequence[int], journals: Sequence[JournalReader]) -> None:
        attributes, was_primary = self._attributes, self._is_primary
        assert attributes is not None
        others = {rank: self._find_batch_values(rank, journals) for rank in ranks if rank}
        has_other_own = list(ranks[:1]) != list(self._ranks[:1])
        self._ranks = ranks
        if self._is_primary and not was_primary:
            if journal := next((each for each in journals if 0 in each.first["ranks"]), None):
                self._take_rank_zero(journal)
        elif ranks and has_other_own:
            attributes.load(others[ranks[0]])
        if was_primary and not self._is_primary:
            attributes.changed_here.clear()  # From now on, those may be rank 0's alone.
        self._passed = []
        self._hosted.clear()
        self._hosted.update({str(rank): others[rank].values for rank in ranks[1:]})
        attributes.scan(is_thorough=True)

    def _take_rank_zero(self, journal: JournalReader) -> None:
        attributes = self._attributes
        assert attributes is not None
        found = journal.read_values(attributes)
        found = found.select([key for key in found.values if not is_hosted(key)])
        self._warn_about_lost(found.untracked)
        # The lost machine had entries in flight, or the worker that kept them is lost too.
        is_old = self._workers.step_together and journal.last["step"] < self._step - 1
        if is_old:
            found = found.select(found.values.keys() - attributes.changed_here)
            age = f"is as it was at step {journal.last['step']}, since later changes did not arrive"
            self._warn_about_lost(dict.fromkeys(found.values, age))
        elif self._repeats_hooks:
            entries = (each for each in journal.list_entries() if each["step"] == self._step)
            done = {mark for entry in entries for mark in entry["marks"]}
            last = max((i for i, each in enumerate(self._passed) if each.mark in done), default=-1)
            missed = self._passed[last + 1 :]
            if missed and journal.last.get("is_preview"):
                missed[0] = _drop_edits(missed[0], {key for key, _ in journal.last["edits"]})
            found = self._catch_up(found, missed)
        self._unclaimed = attributes.load(found)

    def _catch_up(self, found: Values, missed: Sequence[_Passed]) -> Values:
        """Return rank 0's values after it had passed these marks too.

        They start as ``found``. An attribute that only this worker has changed starts as before training.
        """
        attributes = self._attributes
        assert attributes is not None
        if not missed:
            return found
        own = attributes.copy_changed()
        own = own.select([key for key in own.values if not is_hosted(key)])
        unchanged = own.values.keys() - found.values.keys() - found.untracked.keys()
        initial, absent = attributes.copy_initial(unchanged)
        found = initial | found
        has_hooks = any(each.call is not None for each in missed)
        with ExitStack() as stack:
            if has_hooks:
                stack.enter_context(attributes.keeping(only_large=True))
                stack.enter_context(self._undoing())
            for each in missed:
                if each.call is not None:
                    attributes.remove(absent - found.values.keys())
                    unclaimed = attributes.load(found)
                    _repeat_hook(each)
                    attributes.scan(is_thorough=True)
                    found = unclaimed | attributes.copy_changed()
                elif each.entry is not None:
                    apply_entry(attributes, decode_state(each.entry), found)
        found = own | found  # Its own value takes the place of one that its edits did not fit.
        return found.select([key for key in found.values if not is_hosted(key)])

    def _warn_about_lost(self, reasons: Mapping[str, str]) -> None:
        """Name what rank 0 had, unless this worker has a value of its own or of a peer that is as new."""
        assert self._attributes is not None
        replaced = self._attributes.changed_here | self._batch_keys
        if self._received_at_step == self._step:
            replaced |= set(self._received.get("current", ()))
        for key, reason in reasons.items():
            if key not in replaced and not (
                is_hosted(key) or self._attributes.has_own_resource(key)
            ):
                _log.warning(
                    "Training has changed %s on rank 0, and the new rank 0 lacks that change: it %s. "
                    "Files that the script makes from it can differ from an undisturbed run's.",
                    key,
                    reason,
                )

    def _collect_totals(self, journals: Sequence[JournalReader]) -> None:
        for journal in journals:
            self.totals |= journal.first["totals"] | journal.last.get("totals", {})
        epoch = self._counter.position.epoch
        self.totals = {name: each for name, each in self.totals.items() if each["epoch"] >= epoch}

    def _find_batch_values(self, rank: int, journals: Sequence[JournalReader]) -> Values:
        """Return what a rank's batches have left, or nothing if that has been lost."""
        attributes = self._attributes
        assert attributes is not None
        if rank in self._ranks[:1]:
            return Values(attributes.copy(self._batch_keys))
        if rank in self._ranks:
            return Values(self._hosted.get(str(rank), {}))
        for journal in journals:
            ranks = journal.first["ranks"]
            if rank in ranks and journal.last["place"] == self._describe_place():
                found = journal.read_values(attributes)
                if rank == ranks[0]:
                    return found.select(self._batch_keys)
                return Values(found.values.get(f"{HOSTED}.{rank}", {}))
        return Values()


def _drop_edits(passed: _Passed, keys: set[str]) -> _Passed:
    if passed.entry is None:
        return passed
    edits = [(key, edit) for key, edit in decode_state(passed.entry)["edits"] if key not in keys]
    return replace(passed, entry=encode_state({"edits": edits}))


def _repeat_hook(passed: _Passed) -> None:
    """This worker has completed the hook under its own rank, so the run can go on without the repeat."""
    assert passed.call is not None and passed.mark is not None
    try:
        passed.call()
    except Exception as error:
        _log.warning(
            "Rank 0 was lost in %s, which raised %r when the new rank 0 ran it again. What that hook "
            "writes on rank 0 is missing this once.",
            passed.mark.rpartition(" ")[0],
            error,
        )


def _call_at(
    place: Callable[[], AbstractContextManager[object]], call: Callable[[], object]
) -> None:
    with place():
        call()
