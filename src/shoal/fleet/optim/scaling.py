"""A run's scaling rule and its state, and the first step, whose batch the script's rate is for."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields, is_dataclass, replace
from typing import Any

from shoal.errors import UsageError
from shoal.scaling.base import Rule


@dataclass(frozen=True)
class FirstStep:
    """The size of a run's first step.

    Attributes:
        is_assumed: The run began with 0.5 or earlier, whose checkpoints have only their own workers. Those
            stand for the first step's, and ``global_batch`` is None until the next step.
    """

    workers: int
    global_batch: int | None
    is_assumed: bool = False


class RateScaling:
    """Holds the rule. Joiners and resumes get its state, so all workers have one reference batch.

    Attributes:
        state: The rule's, or None before its first update.
        is_imposed: The rule is that of ``shoal run --scaling``, which a resume may add or change.
        takes_first_batch: The rule's reference batch is the global batch of :attr:`first_step`.
        sees_accumulation: The rule sees all batches that a plain loop accumulates, and not only a step's.
        has_reported_change: The run has warned that its batch changes while its rate does not.
    """

    def __init__(self, rule: Rule[Any], first_step: FirstStep | None = None) -> None:
        self.rule = rule
        self.state: Any = None
        self.first_step = first_step
        self.is_imposed = False
        self.takes_first_batch = False
        self.sees_accumulation = True
        self.has_reported_change = False

    @property
    def first_batch(self) -> int | None:
        return None if self.first_step is None else self.first_step.global_batch

    @property
    def is_first_step_assumed(self) -> bool:
        return self.first_step is not None and self.first_step.is_assumed

    def begin_step(self, global_batch: int) -> None:
        """Prepare an attempt. If the first one fails, the next may have another batch."""
        if self.takes_first_batch and self.is_first_step_assumed:
            raise UsageError(
                "This run began with shoal 0.5 or earlier, whose checkpoints lack the first step's batch. "
                "Give the global batch that the script's rate is tuned for, as in --scaling auto:BATCH."
            )
        self._set_reference(self.first_batch or global_batch)

    def commit_step(self, global_batch: int, workers: int) -> None:
        if self.first_batch is None:
            self.first_step = FirstStep(workers, global_batch, self.is_first_step_assumed)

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
        }

    def load_state_dict(self, saved: Mapping[str, Any], *, workers: int) -> None:
        """Load a state. A rule other than the saved one starts at its target.

        Args:
            workers: those of the saved step, which stand for the first step's if that is not stored.
        """
        if "first_step" in saved:
            self.first_step = saved["first_step"] and FirstStep(**saved["first_step"])
        elif workers:
            self.first_step = FirstStep(workers, None, is_assumed=True)
        self.has_reported_change = saved.get("has_reported_change", False)
        self._set_reference(self.first_batch)
        is_same = (self.rule.name, read_settings(self.rule)) == (saved["name"], saved["settings"])
        values = saved["state"] if is_same else None
        self.state = None if values is None else self.rule.from_dict(values)


def read_settings(rule: Any) -> dict[str, Any]:
    """Return a scaling rule's fields."""
    return {f.name: getattr(rule, f.name) for f in fields(rule)} if is_dataclass(rule) else {}
