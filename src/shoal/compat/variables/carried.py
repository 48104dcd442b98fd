"""``carry_variables=True``: the changes that the search finds, as parts of the run's state.

One shared part holds every change. A second part holds the small ones again, for each rank. That gives a
replacement its predecessor's best score or generator, and undoes a step that is retried.

An entry's key is its location. One whose baseline does not exist yet, such as a variable of a function that
runs once per epoch, waits until it does.
"""

from __future__ import annotations

import itertools
import logging
import math
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from torch import nn
from torch.utils.data import Dataset

from shoal._support.warning_log import EVENT
from shoal.compat.variables.carried_v1 import VariablesV1
from shoal.compat.variables.encoding import Decoder, Encoder, NotCarried, RecordedTensors, TooLarge
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.errors import UsageError
from shoal.fleet.session import WorkerSession
from shoal.fleet.state.plain_values import KEPT
from shoal.fleet.variables import objects
from shoal.fleet.variables.library_attributes import is_library_setting
from shoal.fleet.variables.objects import MISSING, Kind, is_scalar
from shoal.fleet.variables.report import join_names
from shoal.fleet.variables.search import Baseline, Change, Record
from shoal.fleet.variables.tracker import EPOCH_PREFIX, LOOP_PREFIX, ChangeTracker

_log = logging.getLogger(__name__)

SMALL_BYTES = 2**16
_CHANGED_KEYS = "changed"
# Before each step, this many unchanged objects near the script's variables are checked for a first change.
_WATCHED_OBJECTS = 16
_FIRST_CONTENTS = 256

Entries = dict[str, Any]


class CarriedVariables:
    """Saves and loads what :class:`ChangeTracker` finds.

    Attributes:
        is_in_step: whether the script is in its loop body. It then still uses the step's ``loss`` and
            ``batch``, so undoing a failed step waits until the body has ended.
        has_counter: whether an integer is carried.
    """

    def __init__(self, session: WorkerSession, tracker: ChangeTracker, *, is_strict: bool) -> None:
        self._session = session
        self._is_strict = is_strict
        self._tracker = tracker
        self._worker = uuid.uuid4().hex
        self.is_in_step = False
        self.has_counter = False
        self._has_trained = False
        self._tensors = RecordedTensors(())
        self._decoder: Decoder | None = None
        self._v1 = VariablesV1(session)
        self._watched: dict[Record, Baseline] = {}
        self._changed: dict[Record, Baseline] = {}
        self._first_contents: dict[Record, Any] = {}
        self._was_search_complete = False
        self._large: set[str] = set()
        self._unequal: set[str] = set()
        self._subjects: dict[str, str] = {}
        self._reported: set[str] = set()
        self._waiting: Entries = {}
        # What a function's variables held last, for a checkpoint after it has returned.
        self._last_entries: Entries = {}
        self._large_before_step: list[tuple[Baseline, Change, int]] = []
        self._deferred: list[Callable[[], None]] = []

    # The course of training

    def add_baseline(self, baseline: Baseline) -> None:
        """Prepare to undo the first changes of a new baseline, and load the entries that wait for it."""
        current = self._tracker.baselines
        self._watched = {r: b for r, b in self._watched.items() if b in current}
        self._changed = {r: b for r, b in self._changed.items() if b in current}
        records = [record for record in baseline.records if record.is_compared]
        scopes = [r for r in records if r.scope and (r.scope.line or not r.name)]
        holders = (
            record
            for record in records
            if not record.scope and record.kind in (Kind.INSTANCE, Kind.DICT, Kind.COLLECTION)
            if len(record.fields) <= 64 and _is_small(record.get())
            if not self._tracker.is_in_registered(record)
        )
        watched = [*scopes, *itertools.islice(holders, _WATCHED_OBJECTS)]
        self._watched |= dict.fromkeys(watched, baseline)
        if baseline is not self._tracker.epoch_baseline:
            self._tensors = RecordedTensors(r for each in current for r in each.records)
        self._keep_first_contents(baseline, records)
        waiting = self._waiting
        self._waiting = {}
        self._load_entries(waiting)
        if baseline is self._tracker.epoch_baseline:
            self._waiting = {k: v for k, v in self._waiting.items() if k.startswith(LOOP_PREFIX)}
            self._v1.load_epoch_variables(self._tracker.epoch)
            self._v1.waiting = None

    def _keep_first_contents(self, baseline: Baseline, records: list[Record]) -> None:
        current = {record for each in self._tracker.baselines for record in each.roots.values()}
        self._first_contents = {
            record: node
            for record, node in self._first_contents.items()
            if [*record.list_ancestors()][-1] in current
        }
        encoder = Encoder(self._tensors, lambda _: False)
        with_content = (record for record in records if record.digest is not None)
        for record in itertools.islice(with_content, _FIRST_CONTENTS):
            try:
                node = encoder.encode(
                    baseline, record.key, record.get(), is_content=True, limit=SMALL_BYTES
                )
            except (NotCarried, TooLarge):
                continue
            self._first_contents[record] = copy_to_host(node, copy=lambda t: t.clone())
            if (
                record.kind is Kind.TENSOR
                and record.get().untyped_storage().nbytes() <= SMALL_BYTES
            ):
                record.keep_alive()

    def end_body(self) -> None:
        """Call this when the script asks for the next step."""
        self._has_trained |= self.is_in_step
        self.is_in_step = False
        deferred = self._deferred
        self._deferred = []
        for load in deferred:
            load()
        self._last_entries = {}  # They would keep replaced tensors alive.
        self._large_before_step = []

    def begin_body(self) -> None:
        self.is_in_step = True
        self._decoder = None

    def end_batches(self) -> None:
        """Keep the variables of the function that has looped over the batches, which is about to return."""
        if (baseline := self._tracker.epoch_baseline) is not None:
            changes = self._tracker.compare_epoch()
            self._last_entries = self._encode([(baseline, change) for change in changes])

    def search(self) -> None:
        """Find the changes that :meth:`save_small` follows from now on, and name the new ones."""
        carried = self._encode_all()
        names = [self._subjects[key] for key in carried]
        if new := [name for name in dict.fromkeys(names) if name not in self._reported]:
            self._reported.update(new)
            _log.warning(
                "carry_variables=True adds to the run's state: %s.", join_names(new), extra=EVENT
            )

    # Saving

    def _encode_all(self) -> Entries:
        found = self._tracker.compare()
        self._changed = {change.record: baseline for baseline, change in found}
        self._tensors = RecordedTensors(r for each in self._tracker.baselines for r in each.records)
        self._large = set()
        entries = self._encode(found)
        self._settle_large(found)
        return entries

    def _encode(self, found: list[tuple[Baseline, Change]], limit: float = math.inf) -> Entries:
        """Return the entries of the changes that can be carried, and note which are large."""
        encoder = Encoder(self._tensors, self._tracker.is_covered if limit == math.inf else _never)
        entries: Entries = {}
        weights: Counter[str] = Counter()
        weight_keys: list[str] = []
        for baseline, change in found:
            key = change.key
            if key not in self._subjects:
                self._subjects[key] = change.subject
            try:
                entries[key] = self._encode_change(encoder, baseline, change, limit)
            except TooLarge:
                self._large.add(key)
                continue
            except NotCarried as error:
                self._large.add(key)
                if not is_library_setting(change, baseline.stack):
                    self._warn_not_carried(change.subject, str(error))
                continue
            self.has_counter |= type(change.value) is int
            if encoder.size > SMALL_BYTES or not self._large.isdisjoint(encoder.aliased):
                self._large.add(key)
            if change.field is None and _is_weight(change.record):
                weights[self._subjects[key]] += encoder.size + SMALL_BYTES // 64
                weight_keys.append(key)
        # A model's copy is large as a whole, although many of its tensors are small.
        self._large.update(k for k in weight_keys if weights[self._subjects[k]] > SMALL_BYTES)
        return entries

    def _settle_large(self, found: list[tuple[Baseline, Change]]) -> None:
        """Handle the large values that differ between workers, and so cannot follow their rank.

        If one belongs to a data set, all changes of that data set count as large. Its cache would otherwise
        come from one worker, and the small index of that cache from another.
        """
        if not (mixed := self._large & self._unequal):
            return
        datasets = {change.key: _find_dataset(change.record) for _, change in found}
        affected = {datasets.get(key) for key in mixed} - {None}
        self._large.update(key for key, dataset in datasets.items() if dataset in affected)
        self._warn_about_unequal()

    def _encode_change(
        self, encoder: Encoder, baseline: Baseline, change: Change, limit: float
    ) -> dict[str, Any]:
        if self._tracker.is_timer(change):
            raise NotCarried("a reading of this machine's clock")
        if change.field is None and any(
            each.kind is Kind.ITERATOR for each in list(change.record.list_ancestors())[1:]
        ):
            raise NotCarried("an iterator")
        is_content = change.field is None
        node = encoder.encode(
            baseline, change.key, change.value, is_content=is_content, limit=limit
        )
        if change.field is not None:
            return {"field": list(change.field), "value": node}
        if change.record.kind is Kind.RANDOM:
            return {"content": node, "first": repr(change.record.digest)}
        return {"content": node}

    def _warn_not_carried(self, name: str, reason: str) -> None:
        message = (
            f"carry_variables=True cannot carry {name}, which is or holds {reason}. If training depends "
            "on it, pass fleet.register() a save= and a load= function for it. Otherwise add "
            f"fleet.ignore_state({name!r})."
        )
        if self._is_strict:
            raise UsageError(message)
        if f"not {name}" not in self._reported:
            self._reported.add(f"not {name}")
            _log.warning("%s", message)

    def save(self) -> dict[str, Any]:
        """Return every change. The replica check skips those that are known to differ between workers."""
        entries = self._encode_all()
        if self._deferred:
            entries = self._save_undone(entries)
        if self._tracker.has_returned_function:
            entries = self._last_entries | entries
        self._last_entries = entries
        if self._session.member.is_alone:
            self._unequal.clear()
        entries = self._waiting | entries
        uncompared = [
            key
            for key in entries
            if key in self._unequal or (key.startswith(EPOCH_PREFIX) and key not in self._large)
        ]
        details = {
            "order": list(entries),
            "entries": {key: entries.pop(key) for key in uncompared},
            "unequal": sorted(self._unequal),
            "worker": self._worker,
            "epoch": self._session.epochs.current,
            "v1": self._v1.waiting,
        }
        return {"entries": entries, KEPT: details}

    def _save_undone(self, entries: Entries) -> Entries:
        """Return the entries as they will be when the failed step has been undone."""
        present = self._clone({k: v for k, v in entries.items() if k not in self._large})
        large = self._list_large(self._list_watched_changes())
        for load in self._deferred:
            load()
        undone = self._encode_all()
        undone |= self._clone({k: v for k, v in undone.items() if k not in self._large})
        self._restore_large([each for each in large if each[1].field is not None])
        self._load_entries(present)
        return undone

    def save_small(self) -> Entries:
        """Return the small changes of the watched objects. This runs before each step."""
        self._was_search_complete = not self._has_trained
        if self._was_search_complete:
            self._encode_all()
        found = self._list_watched_changes()
        entries = self._encode([f for f in found if f[1].key not in self._large], SMALL_BYTES)
        self._settle_large(found)
        entries = {key: entry for key, entry in entries.items() if key not in self._large}
        if not (self.is_in_step or self._session.member.is_alone):
            self._large_before_step = self._list_large(found)
        waiting = {k: v for k, v in self._waiting.items() if is_scalar(v.get("value", MISSING))}
        # The roots say where this worker has looked.
        roots = [root for baseline in self._tracker.baselines for root in baseline.roots]
        keys = [*roots, *waiting, *(change.key for _, change in found)]
        return {**waiting, **entries, _CHANGED_KEYS: " ".join(map(repr, keys))}

    def _list_watched_changes(self) -> list[tuple[Baseline, Change]]:
        # Changed records come first and in the search's order, so that aliases get the same labels.
        return [
            (baseline, change)
            for record, baseline in (self._changed | self._watched).items()
            for change in baseline.compare_record(record, reads_content=record in self._watched)
            if self._tracker.is_relevant(change)
        ]

    def _list_large(
        self, found: list[tuple[Baseline, Change]]
    ) -> list[tuple[Baseline, Change, int]]:
        """A large value is not copied. Undoing a step assigns it again, and shortens it if it is a list."""
        return [
            (baseline, change, len(change.value) if type(change.value) is list else 0)
            for baseline, change in found
            if change.key in self._large and (change.field or type(change.value) is list)
        ]

    def _restore_large(self, large: list[tuple[Baseline, Change, int]]) -> None:
        for baseline, change, length in large:
            if change.field is not None and change.record.get() is not MISSING:
                baseline.write(change.record, change.field, change.value)
            if length:
                del change.value[length:]

    def note_unequal(self, entry: str) -> None:
        """Handle an entry of :meth:`save` that differs between workers. All of them call this."""
        key = entry.split(".")[1] if entry.startswith("entries.") else ""
        if not key or key in self._unequal:
            return
        self._unequal.add(key)
        self._warn_about_unequal()

    def _warn_about_unequal(self) -> None:
        """A value may grow large long after it has first differed."""
        for key in sorted(self._large & self._unequal):
            name = self._subjects[key]
            if self._reported.isdisjoint((f"unequal {name}", f"not {name}")):
                self._reported.add(f"unequal {name}")
                _log.warning(
                    "%s differs between workers, and is too large for carry_variables=True to keep for "
                    "each rank. A replacement gets another worker's value. To keep each rank's own, add "
                    "fleet.register(%r, %s, per_rank=True).",
                    *(name, name, name),
                )

    # Loading

    def load(self, state: Mapping[str, Any]) -> None:
        # Undoing a failed step afterwards would bring back older values.
        self._deferred = []
        self._large_before_step = []
        if "entries" not in state:
            self._v1.load(state, self._tracker.epoch)
            return
        details = state[KEPT]
        self._v1.waiting = details["v1"]
        both = state["entries"] | details["entries"]
        entries = {key: both[key] for key in details["order"]}
        self._unequal = set(details["unequal"])
        own: set[str] = set()
        if details["worker"] != self._worker:
            own = {key for key in self._unequal if self._keeps_own(key, entries.get(key))}
        own |= self._list_epoch_variables(entries, details["epoch"])
        self._waiting = {}
        self._decoder = None
        self._reset(self._tracker.compare(), lambda key: key in entries or key in own)
        self._load_entries({key: entry for key, entry in entries.items() if key not in own})
        self._v1.load_epoch_variables(self._tracker.epoch)

    def _keeps_own(self, key: str, entry: Any) -> bool:
        """Whether another worker's value is worse than this worker's, where they are known to differ."""
        if self._has_trained:
            return True
        _, record = self._tracker.resolve(key.rpartition("/")[0])
        # A generator that the script seeds for each worker has to stay different.
        return bool(
            record and entry and entry.get("first", None) not in (None, repr(record.digest))
        )

    def _list_epoch_variables(self, entries: Entries, epoch: int | None) -> set[str]:
        """Return the variables that hold the epoch, while this worker still runs an earlier epoch's body."""
        current = self._session.epochs.current
        if current is None or epoch is None or current == epoch:
            return set()
        return {
            change.key
            for _, change in self._tracker.compare()
            if type(change.value) is int and change.value == current
            if entries.get(change.key, {}).get("value") == epoch
        }

    def load_small(self, entries: Mapping[str, Any]) -> None:
        """Load some or all entries of :meth:`save_small`."""
        copied = self._clone(dict(entries))
        if not self.is_in_step:
            self._load_small(copied, is_complete=False)
            return
        large, is_complete = self._large_before_step, self._was_search_complete

        def undo() -> None:
            self._restore_large(large)
            self._load_small(copied, is_complete=is_complete)

        self._deferred.append(undo)

    def _load_small(self, entries: Entries, *, is_complete: bool) -> None:
        if (changed := entries.get(_CHANGED_KEYS)) is not None:

            def may_have_changed(key: str) -> bool:
                """Only where the saving worker has looked does a missing key mean an unchanged value."""
                return repr(key) in changed or repr(key.partition("/")[0]) not in changed

            found = self._tracker.compare()
            found = [pair for pair in found if is_complete or pair[1].record in self._watched]
            self._reset(found, may_have_changed)
            self._waiting = {
                key: entry
                for key, entry in self._waiting.items()
                if may_have_changed(key) or not is_scalar(entry.get("value", MISSING))
            }
        self._load_entries({key: entry for key, entry in entries.items() if key != _CHANGED_KEYS})

    def _reset(
        self, found: Iterable[tuple[Baseline, Change]], has_changed: Callable[[str], bool]
    ) -> None:
        """Give their first values to the locations that have changed here, but not in a loaded state."""
        for baseline, change in found:
            if has_changed(change.key) or f"not {change.subject}" in self._reported:
                continue
            if change.field is None:
                if (node := self._first_contents.get(change.record)) is not None:
                    self._load_entries({change.key: {"content": node}})
                continue
            first = change.first.get() if type(change.first) is Record else change.first
            is_lost = first is MISSING and change.first is not MISSING
            if not (is_lost or self._tracker.is_timer(change)):
                baseline.write(change.record, change.field, first)

    def _load_entries(self, entries: Entries) -> None:
        if self._decoder is None:
            self._decoder = Decoder(self._session.device)
        # Assigning a field may drop the last reference to an object that a later entry refers to.
        baselines = self._tracker.baselines if entries else ()
        alive = [record.get() for baseline in baselines for record in baseline.records]
        lacking: list[str] = []
        for key, entry in entries.items():
            holder = key.rpartition("/")[0]
            baseline, record = self._tracker.resolve(holder)
            if baseline is None and key.startswith((EPOCH_PREFIX, LOOP_PREFIX)):
                self._waiting[key] = self._clone(entry)
            elif (
                baseline is None
                or record is None
                or record.get() is MISSING
                or not self._load_entry(baseline, record, entry)
            ):
                lacking.append(key)
        del alive
        # What only some ranks have is expected to be missing on the others.
        names = [_describe(key) for key in lacking if key not in self._unequal]
        if new := [name for name in names if f"lacks {name}" not in self._reported]:
            self._reported.update(f"lacks {name}" for name in new)
            _log.warning("The run's state has %s, which this worker lacks.", join_names(new))

    def _load_entry(self, baseline: Baseline, record: Record, entry: Mapping[str, Any]) -> bool:
        """Return False if the location does not exist."""
        assert self._decoder is not None
        self._decoder.begin(baseline, self._tensors)
        field = tuple(entry["field"]) if "field" in entry else None
        if field and field[0] in ("variable", "cell") and field not in record.fields:
            return False
        change = Change(record, field, MISSING)
        if self._tracker.is_ignored(change):
            return True
        try:
            if field is None:
                self._load_content(baseline, record, entry["content"])
            else:
                own = baseline.read(record).get(field, MISSING)
                baseline.write(record, field, self._decoder.decode(entry["value"], own))
                self.has_counter |= type(entry["value"]) is int
        except NotCarried as error:
            self._warn_not_carried(change.subject, str(error))
        except (AttributeError, KeyError, RuntimeError, TypeError, ValueError) as error:
            # The script may have been edited since the checkpoint.
            self._warn_not_carried(change.subject, f"a value that does not fit ({error})")
        self._changed.setdefault(record, baseline)
        return True

    def _load_content(self, baseline: Baseline, record: Record, node: dict[str, Any]) -> None:
        assert self._decoder is not None
        value = record.get()
        count = objects.read_count(value)
        if count and record.parent and (ahead := count[0] // count[1] - node["position"]) > 0:
            # A counter cannot go back, so its variable gets a new one.
            for field, item in baseline.read(record.parent).items():
                if item is value:
                    earlier = itertools.count(count[0] - ahead * count[1], count[1])
                    baseline.write(record.parent, field, earlier)
            return
        self._decoder.load_content(value, node)
        record.has_changed = True

    @staticmethod
    def _clone(state: Any) -> Any:
        return copy_to_host(state, copy=lambda tensor: tensor.clone())


def _never(_: Any) -> bool:
    return False


def _is_small(value: Any) -> bool:
    return objects.layout_of(value).container is None or objects.count_items(value) <= 64


def _find_dataset(record: Record) -> Record | None:
    """Return the innermost data set that a record belongs to."""
    ancestors = record.list_ancestors()
    return next(
        (each for each in ancestors if Dataset in objects.list_bases(type(each.get()))), None
    )


def _is_weight(record: Record) -> bool:
    """Whether a record is a tensor other than a buffer, which a forward pass may change."""
    is_in_module = record.parent is not None and record.parent.kind is Kind.MODULE
    return record.kind is Kind.TENSOR and (type(record.get()) is nn.Parameter or not is_in_module)


def _describe(key: str) -> str:
    """Return a readable name for a location that has no record here."""
    name = ".".join(key.strip("/").split("/")[1:]).replace(".[", "[")
    return name.replace("%2E", ".").replace("%2F", "/").replace("%25", "%")
