"""A run's scaling rule and its state, and the first step, which fixes the reference batch."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, fields, is_dataclass, replace
from typing import Any

from shoal.distributed.base import Membership
from shoal.errors import UsageError
from shoal.fleet.callbacks import Callbacks
from shoal.fleet.optim.reference_batch import ReferenceBatch
from shoal.scaling.base import Rule
from shoal.scaling.unscaled import Unscaled


@dataclass(frozen=True)
class FirstStep:
    """The size of a run's first step.

    Attributes:
        is_assumed: The run has not stored that size. The workers of a checkpoint stand for the first step's,
            and ``global_batch`` is None until the next step.
        planned_batch: The batch that it would have had, if some of the planned workers were missing.
    """

    workers: int
    global_batch: int | None
    is_assumed: bool = False
    planned_batch: int | None = None


class RateScaling:
    """Holds the rule. Joiners and resumes get its state, so all workers have one reference batch.

    Args:
        planned_workers: The size that the command asks for on all machines, or 0 if there is no command.

    Attributes:
        state: The rule's, or None before its first update.
        is_imposed: The rule is that of ``shoal run --scaling``, which a resume may add or change.
        is_default: Neither the script nor the command has chosen the rule.
        setup_workers: The world size that the script's set-up has read, or 0. Its rate or its batch may
            follow from that, so the default rule starts from that size. All workers take rank 0's.
        takes_first_batch: The rule's reference batch is the one that :attr:`first_step` was planned with.
        sees_accumulation: The rule sees all batches that a plain loop accumulates, and not only a step's.
        has_reported_change: The run has warned that its batch changes while its rate does not.
        on_default_dropped: Called by :meth:`drop_default`.
    """

    def __init__(
        self, rule: Rule[Any], first_step: FirstStep | None = None, planned_workers: int = 0
    ) -> None:
        self.rule = rule
        self.state: Any = None
        self.first_step = first_step
        self.is_imposed = False
        self.is_default = False
        self.setup_workers = 0
        self.takes_first_batch = False
        self.sees_accumulation = True
        self.has_reported_change = False
        self.on_default_dropped: Callbacks[[]] = Callbacks()
        self._planned_workers = planned_workers
        self._planned_batch: int | None = None
        # The default rule's, as of the last commit and in the open step.
        self._reference: ReferenceBatch | None = None
        self._step_reference: ReferenceBatch | None = None

    @property
    def first_batch(self) -> int | None:
        return None if self.first_step is None else self.first_step.global_batch

    @property
    def is_first_step_assumed(self) -> bool:
        return self.first_step is not None and self.first_step.is_assumed

    def drop_default(self) -> None:
        """Leave the rate unscaled for the rest of the run."""
        self.rule = Unscaled()
        self.state = None
        self.is_default = False
        self.takes_first_batch = False
        self.sees_accumulation = True
        self._reference = None
        self._step_reference = None
        self.on_default_dropped.call()

    def plan_step(
        self, membership: Membership, find_batch: Callable[[int], int], *, is_batch_known: bool
    ) -> None:
        """Call it before :meth:`begin_step`, if all workers share the step's gradient.

        Args:
            find_batch: returns the global batch of a number of workers.
            is_batch_known: False if the script draws its own batches and has not given their size.
        """
        workers = membership.workers
        if self.first_batch is None:
            is_short = workers < self._planned_workers
            self._planned_batch = find_batch(self._planned_workers) if is_short else None
        if self.is_default:
            reference = self._reference or self._start_reference(workers, find_batch)
            self._step_reference = reference.at_step(
                workers,
                find_batch,
                has_other_machines=membership.has_other_machines,
                is_batch_known=is_batch_known,
            )

    def _start_reference(self, workers: int, find_batch: Callable[[int], int]) -> ReferenceBatch:
        reference = ReferenceBatch(
            samples=self._find_first_reference() or find_batch(workers),
            workers=workers,
            global_batch=find_batch(workers),
        )
        if 0 < self.setup_workers < self._planned_workers:
            samples = find_batch(self.setup_workers)
            return replace(reference, samples=samples, awaited_workers=self._planned_workers)
        return reference

    def begin_step(self, global_batch: int) -> None:
        """Prepare an attempt. If the first one fails, the next may have another batch."""
        if self.takes_first_batch and self.is_first_step_assumed:
            raise UsageError(
                "This run's checkpoints lack the first step's batch. "
                "Give the global batch that the script's rate is tuned for, as in --scaling auto:BATCH."
            )
        if self._step_reference is None:
            self._set_reference(self._find_first_reference() or global_batch)
        else:
            earlier = self.rule
            self._set_reference(self._step_reference.samples)
            if self.rule is not earlier:  # A ramp was for the earlier reference.
                self.state = None

    def commit_step(self, global_batch: int, workers: int) -> None:
        if self.first_batch is None:
            self.first_step = FirstStep(
                workers, global_batch, self.is_first_step_assumed, self._planned_batch
            )

    def count_steps(self, steps: int, *, ends_update: bool) -> None:
        """Call it at a commit, with the steps that it covers."""
        if self._step_reference is not None:
            self._reference = self._step_reference.after_steps(steps, ends_update=ends_update)
            self._step_reference = None

    def _find_first_reference(self) -> int | None:
        if self.first_step is None:
            return self._planned_batch
        return self.first_step.planned_batch or self.first_step.global_batch

    def _set_reference(self, global_batch: int | None) -> None:
        rule: Any = self.rule
        if self.takes_first_batch and global_batch not in (None, rule.reference_batch):
            self.rule = replace(rule, reference_batch=global_batch)

    def state_dict(self) -> dict[str, Any]:
        return {
            "name": self.rule.name,
            "settings": read_settings(self.rule),
            "state": None if self.state is None else self.rule.to_dict(self.state),
            "first_step": self.first_step and asdict(self.first_step),
            "has_reported_change": self.has_reported_change,
            "is_default": self.is_default,
            "setup_workers": self.setup_workers,
            "reference": self._reference and asdict(self._reference),
        }

    def load_state_dict(self, saved: Mapping[str, Any], *, from_peer: bool) -> None:
        """Load a state. A rule other than the saved one starts at its target."""
        self.first_step = saved["first_step"] and FirstStep(**saved["first_step"])
        self.has_reported_change = saved["has_reported_change"]
        if from_peer:
            self.setup_workers = saved["setup_workers"]
        if self.is_default and not saved["is_default"]:
            self.drop_default()
        self._step_reference = None
        self._reference = None
        if self.is_default and saved["reference"]:
            self._reference = ReferenceBatch(**saved["reference"])
            if not from_peer:
                self._reference = self._reference.after_resume()
        self._set_reference(
            saved["settings"]["reference_batch"]
            if self.is_default
            else self._find_first_reference()
        )
        is_same = (self.rule.name, read_settings(self.rule)) == (saved["name"], saved["settings"])
        values = saved["state"] if is_same else None
        self.state = None if values is None else self.rule.from_dict(values)


def read_settings(rule: Any) -> dict[str, Any]:
    """Return a scaling rule's fields."""
    return {f.name: getattr(rule, f.name) for f in fields(rule)} if is_dataclass(rule) else {}
