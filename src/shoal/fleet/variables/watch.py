"""Watch the script's variables during a run, and report those that training changes.

The variables are compared at steps 1, 2, 4, ..., after epochs and at the end, so the cost falls as the run
goes on. Every worker compares its own, since only one rank may change a variable.
"""

from __future__ import annotations

import copy
import logging
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal

from torch import nn

from shoal._support.warning_log import caveats
from shoal.data.loaders import LoaderSettings, list_random_state
from shoal.errors import UsageError
from shoal.fleet.session import WorkerSession
from shoal.fleet.state.functions import FunctionState
from shoal.fleet.variables import report
from shoal.fleet.variables.coverage import SavedLeaves
from shoal.fleet.variables.library_attributes import is_library_setting
from shoal.fleet.variables.objects import MISSING, Kind
from shoal.fleet.variables.search import MAX_RECORDS, Baseline, Change, Record
from shoal.fleet.variables.second_loaders import SecondLoaders
from shoal.fleet.variables.tracker import ChangeTracker

_log = logging.getLogger(__name__)

UnregisteredState = Literal["warn", "error", "ignore"]
_EVERY_STEPS = 1024
# The first epochs are always followed by a comparison. Later ones are if this many steps have passed.
_FIRST_EPOCHS = 4
_MIN_STEPS_BETWEEN = 256
# A location counts as saved once the save hooks have stored its value this often. Once may be chance.
_HOOK_MATCHES = 2
# `shoal check` trains about this much, so a change that begins later cannot be left to it.
_CHECKED_STEPS = 16
_CHECKED_EPOCHS = 3


def _has_extra_state(module: nn.Module) -> bool:
    """Whether torch both saves and loads a module's extra state."""
    names = "get_extra_state", "set_extra_state"
    return all(getattr(type(module), name) is not getattr(nn.Module, name) for name in names)


@dataclass(frozen=True)
class Variable:
    """The present value of a location.

    Attributes:
        value: ``MISSING`` if the holder has no such attribute or item.
        holder: the name of the object that has it as an attribute or item, or else "".
        is_in_epoch: whether the script sets it again for each epoch.
        wraps_state: whether its tensors are the run's own, as in a checkpoint that is about to be saved.
    """

    value: Any
    holder: str
    is_in_epoch: bool
    wraps_state: bool = False


class ScriptVariables:
    """One worker's watch over the script's variables."""

    def __init__(self, session: WorkerSession, *, unregistered: UnregisteredState) -> None:
        self._session = session
        self._unregistered = unregistered
        self._stack = copy.copy(session.executor.rates.script)
        self._stack.skips_installed = True
        self._tracker = ChangeTracker(session, self._stack)
        self._saved = SavedLeaves({})
        self._reported: set[str] = set()
        self._noted: set[str] = set()
        self._batch_index = -1
        self._index_matches: dict[str, set[int]] = {}
        self._running_totals: set[str] = set()
        self._hook_matches: Counter[str] = Counter()
        self._loaders = SecondLoaders(self._stack, self._tracker.ignored)
        self._steps = 0
        self._has_missed_steps = False
        self._epochs = 0
        self._compared_step = 0

    def ignore(self, names: Iterable[str]) -> None:
        self._tracker.ignored.update(names)

    def is_new_in_loop(self, loader: object, data: LoaderSettings) -> bool:
        """Whether the script has created a loader, with its samplers and generators, inside its loop."""
        return self._tracker.are_new_in_loop([loader, *list_random_state(data)])

    # The course of training

    def begin_loop(self) -> None:
        is_first = not self._tracker.baselines
        baseline = self._tracker.begin_loop()
        if not baseline.is_complete and self._unregistered != "ignore":
            _log.warning(
                "The script's variables lead to more than %d objects. shoal does not notice when "
                "training changes the most deeply nested ones.",
                MAX_RECORDS,
            )
        if is_first and self._unregistered != "ignore":
            self._saved = SavedLeaves(self._save_undeclared())

    def begin_epoch(self) -> None:
        epoch = self._epochs
        self._epochs += 1
        is_due = epoch <= _FIRST_EPOCHS or epoch & (epoch - 1) == 0
        if epoch and (is_due or self._steps >= self._compared_step + _MIN_STEPS_BETWEEN):
            self._compare()

    def before_step(self, data: LoaderSettings, *, begins_batches: bool) -> None:
        """Call this when the script asks for a step."""
        if not self._tracker.baselines:
            self.begin_loop()
        self._loaders.check_step()
        if begins_batches:
            self._begin_batches(data)
        elif self._steps & (self._steps - 1) == 0 or self._steps % _EVERY_STEPS == 0:
            self._compare(is_mid_epoch=True)

    def _begin_batches(self, data: LoaderSettings) -> None:
        if self._tracker.epoch is None and self._unregistered != "ignore":
            self._loaders.search_zips(data.dataset, is_thorough=self._session.progress.offset > 0)
        self._tracker.begin_batches(data)

    def after_step_begins(self, *, has_step: bool) -> None:
        """Call this when the script has got its step, or the end of the batches."""
        if not self._steps:
            self._has_missed_steps = self._session.progress.step > 0
        self._steps += has_step
        if not has_step and self._epochs <= 1:
            self._compare()  # The function that loops over the batches is about to return.

    def note_batch(self, index: int) -> None:
        """Call this with the number that ``enumerate`` gives the batch."""
        self._batch_index = index

    def end_loop(self) -> None:
        self._compare()
        self._tracker.end_loop()

    # Reporting

    def _compare(self, *, is_mid_epoch: bool = False) -> None:
        self._compared_step = self._steps
        if self._unregistered == "ignore":
            return
        findings = self._loaders.complete(self._list_findings(is_mid_epoch))
        new: dict[str, report.Finding] = {}
        for finding in sorted(findings, key=lambda finding: finding.likelihood):
            if finding.name not in self._reported:
                new.setdefault(finding.name, finding)
        if new and self._unregistered == "error":
            raise UsageError("\n".join(report.write_warnings(list(new.values()))))
        likely = [
            each for each in new.values() if each.likelihood is not report.Likelihood.UNLIKELY
        ]
        self._reported.update(each.name for each in likely)
        for message in report.write_warnings(likely):
            _log.warning("%s", message)
        unlikely = sorted(new.keys() - self._reported - self._noted)
        self._noted.update(unlikely)
        for message in report.write_caveats(unlikely):
            caveats.info("%s", message)

    def _list_findings(self, is_mid_epoch: bool) -> list[report.Finding]:
        tracker = self._tracker
        found = [each for each in tracker.compare() if not is_library_setting(each[1], self._stack)]
        changes = [change for _, change in found]
        # If such a total affects training, the few steps of `shoal check` show that. A best score may also
        # begin at zero, but changes later.
        if is_mid_epoch and self._steps == 1:
            self._running_totals = {each.key for each in changes if report.is_running_total(each)}
        unsettled = {
            id(change) for baseline, change in found if not self._is_settled(baseline, change)
        }
        if unsettled:
            changes = self._saved.remove_saved(changes, self._save_undeclared())
            changes = self._remove_saved_by_hooks(changes, unsettled)
        unsaved = set(map(id, changes))
        partly_saved = {change.whole for _, change in found if id(change) not in unsaved}
        is_late = self._epochs > _CHECKED_EPOCHS or (is_mid_epoch and self._steps > _CHECKED_STEPS)
        findings: list[report.Finding] = []
        for baseline, change in found:
            if id(change) not in unsaved or id(change) not in unsettled:
                continue
            finding = report.describe(
                change,
                is_derived=self._is_derived(baseline, change),
                is_in_epoch=baseline is tracker.epoch_baseline,
                is_partly_saved=change.whole in partly_saved
                or tracker.is_in_registered(change.record),
                is_per_rank=tracker.is_in_rank_part(change.record),
            )
            if tracker.wraps_state(change):
                finding = replace(finding, line="", advice=report.WRAPS_STATE)
            is_harmless = tracker.is_timer(change) or tracker.is_epoch_number(change)
            is_unchecked = is_late and finding.name not in self._noted
            if not is_harmless and (is_unchecked or self._has_lost_total(baseline, change)):
                finding = replace(
                    finding, likelihood=min(finding.likelihood, report.Likelihood.OTHER)
                )
            findings.append(finding)
        return findings

    def _has_lost_total(self, baseline: Baseline, change: Change) -> bool:
        """Whether a sum or a list over the whole run has started again in this joined or resumed worker."""
        if not self._has_missed_steps or baseline is self._tracker.epoch_baseline:
            return False
        is_list = change.field is None and change.record.kind is Kind.COLLECTION
        return is_list or change.key in self._running_totals

    def _is_settled(self, baseline: Baseline, change: Change) -> bool:
        """Whether a change has had its warning, or still looks as harmless as when it was first found."""
        if change.subject in self._reported:
            return True
        if change.subject not in self._noted:
            return False
        is_in_epoch = baseline is self._tracker.epoch_baseline
        likelihood = report.rank(
            change, is_derived=self._is_derived(baseline, change), is_in_epoch=is_in_epoch
        )
        return likelihood is report.Likelihood.UNLIKELY

    def _remove_saved_by_hooks(self, changes: list[Change], unsettled: set[int]) -> list[Change]:
        """Return the changes that a framework's save hooks do not store.

        The hooks may be slow, so they run only for a location that is not settled yet.
        """
        changes = [each for each in changes if self._hook_matches[each.key] < _HOOK_MATCHES]
        if unsettled.isdisjoint(map(id, changes)):
            return changes
        parts = self._session.worker_state.parts
        results = {part.name: part.read_hook_results() for part in parts if part.read_hook_results}
        unsaved = SavedLeaves({}).remove_saved(changes, results)
        self._hook_matches.update({each.key for each in changes} - {each.key for each in unsaved})
        return unsaved

    def _is_derived(self, baseline: Baseline, change: Change) -> bool:
        is_alias = change.field is not None and baseline.find(change.value) is not None
        if change.key in self._running_totals or self._is_loop_index(change):
            return True
        return is_alias or self._tracker.is_timer(change) or self._tracker.is_epoch_number(change)

    def _is_loop_index(self, change: Change) -> bool:
        """Set-up may have used the index's name. A count of the batches is ahead, unless it began at -1."""
        if change.record.scope is None or type(change.value) is not int or change.first == -1:
            return False
        # After a resize, ``enumerate`` and the batch's index can differ, so two matches settle it.
        matches = self._index_matches.setdefault(change.key, set())
        if len(matches) < 2 and change.value == self._batch_index:
            matches.add(change.value)
            return True
        return len(matches) == 2

    def _save_undeclared(self) -> dict[str, Any]:
        """Return the states that do not say which of the script's objects they cover."""
        states = {
            part.name: part.source.save()
            for part in self._session.worker_state.parts
            if isinstance(part.source, FunctionState)
        }
        for name, module in self._session.executor.model.named_modules():
            if _has_extra_state(module):
                states[f"model.{name}"] = module.get_extra_state()
        return states

    # For other checks

    def list_state(self, also: Mapping[str, str]) -> dict[str, Variable]:
        """Return what training has changed and no other part holds, by name, without a copy.

        A name is a location, such as ``ema.module.weight``, ``self.best`` or ``helper.global_step``. Timers,
        libraries' settings and the names of ``ignore_state`` are left out.

        Args:
            also: the holders of names to return even if they are unchanged or missing here.
        """
        tracker = self._tracker
        state: dict[str, Variable] = {}
        if also:
            for baseline in tracker.baselines:
                for record in baseline.records:
                    if record.is_compared and record.get() is not MISSING:
                        state |= self._read_wanted(baseline, record, also)
        for baseline, change in tracker.compare():
            if tracker.is_timer(change) or is_library_setting(change, self._stack):
                state.pop(change.name, None)
                continue
            has_holder = change.field is not None and change.record.scope is None
            holder = change.record.name if has_holder else ""
            state[change.name] = Variable(
                change.value,
                holder,
                baseline is tracker.epoch_baseline,
                tracker.wraps_state(change),
            )
        return state

    def _read_wanted(
        self, baseline: Baseline, record: Record, wanted: Mapping[str, str]
    ) -> dict[str, Variable]:
        values: dict[str, Any] = {}
        if record.scope is None:
            if record.name in wanted:
                values[record.name] = record.get()
            values |= {name: MISSING for name, holder in wanted.items() if holder == record.name}
        for field, value in baseline.read(record).items():
            is_recorded = record.scope is None or field in record.fields
            if is_recorded and (name := record.name_field(field)) in wanted:
                values[name] = value
        is_in_epoch = baseline is self._tracker.epoch_baseline
        return {name: Variable(value, wanted[name], is_in_epoch) for name, value in values.items()}

    def is_covered(self, value: Any) -> bool:
        """Whether the run's state holds an object. Call this right after :meth:`list_state`."""
        return self._tracker.is_covered(value)

    def take_baseline(self) -> Baseline:
        """Record the present values, for :meth:`list_changes`."""
        return self._tracker.take_baseline()

    def list_changes(self, baseline: Baseline) -> list[Change]:
        """Return what has changed since :meth:`take_baseline`, other than timers."""
        changes = (change for _, change in self._tracker.compare([baseline]))
        return [change for change in changes if not self._tracker.is_timer(change)]
