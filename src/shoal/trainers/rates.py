"""Give a trainer's updates the rates of ``--scaling``, ``--lr-factor`` and ``--schedule``.

The optimizers' groups hold those only during an update, so the script's schedulers never see them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from shoal._support.worker_env import worker_env
from shoal.errors import UsageError
from shoal.fleet.optim.combined import unwrap_optimizer
from shoal.fleet.optim.optimizer import read_momentum, scale_momentum
from shoal.fleet.optim.rates import write_rate
from shoal.fleet.overrides.imposed_scaling import ImposedScaling
from shoal.fleet.overrides.run_overrides import extend_one_cycle
from shoal.scaling import Rule, SquareRoot, Unscaled
from shoal.scaling.base import At
from shoal.scaling.recorded import (
    RecordedSchedule,
    list_default_lrs,
    may_follow_workers,
    write_settings,
)
from shoal.scaling.registry import check_optimizer
from shoal.trainers.options import TrainerOptions
from shoal.trainers.progress import SampleProgress


def choose_rule(options: TrainerOptions, optimizers: Sequence[Any], batch: int) -> Rule[Any]:
    """Return the scaling rule. Unless the user says otherwise, the script's rate is for ``batch``."""
    text, own = options.overrides.scaling, options.scaling
    optimizers = list(map(unwrap_optimizer, optimizers))
    if text is None and own is not None and not options.overrides.schedule:
        for optimizer in optimizers:
            check_optimizer(own, optimizer)
        return own
    if text is None and options.growth is not None:
        return SquareRoot(reference_batch=batch)
    if text is None and (options.overrides.schedule or options.sync or not options.follows_workers):
        return Unscaled()
    imposed = ImposedScaling(text, own or Unscaled(), optimizers)
    imposed.set_default_reference(batch)
    return imposed.rule


class ScaledRates:
    """The rates of one training.

    Args:
        stored: The :meth:`state_dict` of the checkpoint, if there is one. Another rule starts at its target.
    """

    def __init__(
        self,
        options: TrainerOptions,
        optimizers: Sequence[Any],
        reference_batch: int,
        stored: dict[str, Any] | None,
    ) -> None:
        overrides = options.overrides
        self._rule = rule = choose_rule(options, optimizers, reference_batch)
        self.rule_name = rule.name
        self._factor = overrides.lr_factor or 1.0
        self._schedule: RecordedSchedule | None = None
        if overrides.schedule:
            self._schedule = RecordedSchedule.from_dict(overrides.schedule)
            _check_default_lrs(self._schedule, optimizers)
            extend_one_cycle()
        self._at: At | None = None
        self._share = 0.0
        # The rule's state before and in the step of `_at`.
        self._committed: Any = None
        self._advanced: Any = None
        if stored is not None and stored["rule"] == repr(rule):
            self._at, self._share = At(**stored["at"]), stored["share"]
            self._committed, self._advanced = map(rule.from_dict, stored["states"])

    def continue_converted(self, stored: dict[str, Any] | None) -> None:
        if stored and stored["name"] == self._rule.name:
            self._committed = self._rule.from_dict(stored["state"])

    def state_dict(self) -> dict[str, Any] | None:
        if self._at is None:
            return None
        states = [self._rule.to_dict(each) for each in (self._committed, self._advanced)]
        return {
            "rule": repr(self._rule),
            "at": vars(self._at),
            "share": self._share,
            "states": states,
        }

    def plan_step(
        self, progress: SampleProgress, place: tuple[int, int, int], batch: int, optimizer: Any
    ) -> None:
        """Choose the rates of the step at ``place``: its number, epoch and index. It may be repeated."""
        rule, (step, epoch, index) = self._rule, place
        at = At(
            step=step,
            samples=progress.count_samples(*place),
            global_batch=batch,
            momentum=read_momentum(optimizer),
            epoch_samples=max(1, progress.count_samples(0, 1, 0)),
        )
        if self._schedule:
            ends = (
                progress.measure_share(*place),
                progress.measure_share(step + 1, epoch, index + 1),
            )
            self._share = sum(ends) / 2
        if self._at is None:
            self._committed = rule.init(at) if self._committed is None else self._committed
        elif self._at.step != at.step:
            self._committed = rule.commit(self._advanced, self._at, None)
        self._advanced = rule.advance(self._committed, at)
        self._at = at

    @property
    def _multiplier(self) -> float:
        if self._at is None:
            return self._factor
        return self._factor * self._rule.multiplier(self._advanced, self._at)

    def scale(self, rate: float) -> float:
        """Return the first group's rate in the planned step, given the script's."""
        if self._schedule:
            rate = self._schedule.at_share(self._share)[0]["lr"]
        return rate * self._multiplier

    @contextmanager
    def showing(self, optimizers: Sequence[Any]) -> Iterator[None]:
        """Put the planned step's rates into the groups for the block."""
        groups = [group for each in optimizers for group in each.param_groups]
        rates = own = [float(group.get("lr") or 0.0) for group in groups]
        if self._schedule:
            rates = write_settings(groups, self._schedule.at_share(self._share))
        for group, rate in zip(groups, rates, strict=True):
            write_rate(group, rate * self._multiplier)
        try:
            yield
        finally:
            for group, rate in zip(groups, own, strict=True):
                write_rate(group, rate)

    def correct_momentum(self, optimizer: Any) -> None:
        """Call it once per step, just before the update."""
        if self._at is not None:
            scale_momentum(optimizer, self._rule.momentum_factor(self._advanced, self._at))


def _check_default_lrs(schedule: RecordedSchedule, optimizers: Sequence[Any]) -> None:
    """A script's rate may follow its world size, but a user who edits it expects an effect."""
    own, recorded = list_default_lrs(list(map(unwrap_optimizer, optimizers))), schedule.default_lrs
    if recorded is not None and not may_follow_workers(own, recorded, worker_env.first_size or 1):
        raise UsageError(
            f"The schedule replaces the rates of a script with lr {recorded}, but this one has {own}. "
            "Change the rate with --lr-factor, or run `shoal advise` on this script."
        )
