"""Share the learning rates between the script and shoal.

A step uses ``rate x schedule x multiplier``. Until the script writes a rate or attaches a scheduler,
``rate`` is the optimizer's initial one and ``param_groups`` shows the product. From then on the script
owns ``param_groups``, which holds the product only during ``optimizer.step()``.

A joiner, a resumed run and a retried step repeat code whose effect is already in the state, such as a
``scheduler.step()`` before or after an epoch's batches. The rates are therefore *rewound* to their state
inside the loop over the batches when such a worker gets there. :mod:`shoal.fleet.recovery.rollback` explains
how that relates to undoing the rest of the state.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from torch import Tensor
from torch.optim import Optimizer

from shoal._support.torch_internals import STEPPED_MARK
from shoal.fleet.optim.combined import list_wrapped
from shoal.fleet.optim.schedulers import (
    SchedulerClock,
    SchedulerFinder,
    unwrap_scheduler,
)
from shoal.fleet.script.stack import ScriptStack
from shoal.fleet.state.codec import is_plain
from shoal.fleet.state.script_place import ScriptPlace
from shoal.scaling.recorded import Settings, write_settings

logger = logging.getLogger(__name__)

# The entries of parameter groups and scheduler states that are proportional to the base rate.
_RATE_KEYS = {
    "lr",
    "initial_lr",
    "max_lr",
    "min_lr",
    "base_lrs",
    "max_lrs",
    "base_values",
    "_last_lr",
}


class Pace(Protocol):
    """Moves the schedulers that the script steps itself; see :mod:`shoal.fleet.overrides.scheduler_pace`."""

    @property
    def has_warned(self) -> bool:
        """Whether the run has said that its schedule cannot follow a resize."""
        ...

    def controls(self, scheduler: Any) -> bool:
        """Whether this scheduler follows the samples."""
        ...

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Load a state, which is None if the run has had no pace."""
        ...


class LearningRates:
    """The rates of an optimizer's parameter groups, and the schedulers that change them.

    Attributes:
        is_user_owned: Whether ``param_groups`` holds the script's own rates between steps.
        place: The script's. It is inside the batches from before the quorum that begins them, and until
            :meth:`end_batches`, also after a ``break``.
        script: Where schedulers that the script did not register are looked for.
        imposed: Returns the current step's settings, in place of the script's.
        hides_multiplier: Whether the script gets ``param_groups`` once the scaling rule changes the rate.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self.is_user_owned = "initial_lr" in optimizer.param_groups[0]
        self.place = ScriptPlace.OUTSIDE_BATCHES
        self._base: list[float] = []
        self._shown: list[Any] = []
        self.script = ScriptStack()
        self.finder = SchedulerFinder(self.script, self._hand_over, lambda: self.is_user_owned)
        self.clock: SchedulerClock | None = None
        self.pace: Pace | None = None
        self.imposed: Callable[[], Settings] | None = None
        self.hides_multiplier = False
        self._own_rates: list[float] = []  # which the script goes on to see
        # Each is an epoch with a result of `capture`.
        self._after_batches: tuple[int, dict[str, Any]] | None = None
        self._rewind_to: tuple[int, dict[str, Any]] | None = None
        self._loaded: dict[str, Any] | None = None
        self._add_new_groups()

    def configure(
        self,
        handles: Sequence[Optimizer],
        schedulers: Sequence[Any],
        reference_batch: int,
        model: object,
        *,
        is_user_owned: bool,
    ) -> None:
        """Set the optimizers and wrappers that the script holds, and the schedulers that shoal steps."""
        self.finder.handles = list_wrapped(handles)
        self.finder.model = model
        if is_user_owned:
            self._hand_over()
        if schedulers:
            self.clock = SchedulerClock(schedulers, reference_batch)
            self.finder.named = {f"shoal.{i}": scheduler for i, scheduler in enumerate(schedulers)}

    def track(self, name: str, scheduler: Any) -> bool:
        """Take note of a registered scheduler. Return False if it belongs to another optimizer."""
        scheduler = unwrap_scheduler(scheduler)
        if getattr(scheduler, "optimizer", None) not in self.finder.handles:
            return False
        self.finder.named[name] = scheduler
        self.finder.has_searched = False
        self._hand_over()
        return True

    @property
    def base(self) -> list[float]:
        """Each group's initial rate, or 0 if it has none."""
        self._add_new_groups()
        return self._base

    def _add_new_groups(self) -> None:
        for group in self._optimizer.param_groups[len(self._base) :]:
            self._base.append(float(group.get("initial_lr", group.get("lr")) or 0.0))
            self._shown.append(_read(group))

    def unscaled(self) -> list[float]:
        """Return each group's rate before the schedule and the scaling rule."""
        self._detect_writes()
        if self.is_user_owned:
            return [float(group.get("lr") or 0.0) for group in self._optimizer.param_groups]
        return self._base

    def scale(self, factor: float, multiplier: float) -> list[float]:
        """Write a step's rates into the groups. Pass the result to :meth:`unscale` after the step."""
        if self.hides_multiplier and multiplier != 1:
            self._hand_over()
        # ReduceLROnPlateau leaves no mark, and must never read a scaled rate. Any scheduler must be
        # seen before its first step, so that its changes are known.
        if not self.finder.has_searched:
            self.finder.search()
        rates = self._own_rates = self.unscaled()
        if self.imposed is not None:
            rates = write_settings(self._optimizer.param_groups, self.imposed())
        self._show([rate * factor * multiplier for rate in rates])
        return rates

    def unscale(self, rates: list[float]) -> None:
        if self.is_user_owned:
            self._show(rates if self.imposed is None else self._own_rates)

    def list_scaled(self) -> list[tuple[dict[str, Any], float, float]]:
        """Return each group that shows a scaled rate, with that rate and its initial one."""
        rows = zip(self._optimizer.param_groups, self._shown, self._base, strict=False)
        return [row for row in rows if not self.is_user_owned and row[1] not in (None, row[2])]

    def _show(self, rates: Sequence[float]) -> None:
        for i, group in enumerate(self._optimizer.param_groups):
            write_rate(group, rates[i])
            self._shown[i] = _read(group)

    def _detect_writes(self) -> None:
        self._add_new_groups()
        if not self.is_user_owned:
            groups = self._optimizer.param_groups
            if "initial_lr" in groups[0] or any(map(_is_written, groups, self._shown)):
                self._hand_over()

    def _hand_over(self) -> None:
        if self.is_user_owned:
            return
        self.is_user_owned = True
        self.finder.has_searched = False
        for i, base in enumerate(self.base):
            group, shown = self._optimizer.param_groups[i], self._shown[i]
            if shown == base:
                continue
            if not _is_written(group, shown) and "initial_lr" not in group:
                write_rate(group, base)
            elif _read(group) != base:
                logger.warning(
                    "The script set the lr of parameter group %d to %s while it showed the scaled rate "
                    "%s. The new value is taken as unscaled. If it was computed from the old one, as "
                    'in `lr *= 0.1`, it is now scaled twice: pass scheduler="manual" to shoal.init.',
                    i,
                    _read(group),
                    shown,
                )

    def ignore_reload(self, *_: object) -> None:
        """Do not count it as a write when ``optimizer.load_state_dict`` leaves the rates unchanged."""
        if (current := [_read(group) for group in self._optimizer.param_groups]) == self._shown:
            self._shown = current

    # Schedulers

    def list_objects(self) -> list[Any]:
        """Return the optimizers and schedulers whose state is carried."""
        self._detect_writes()
        if self.is_user_owned:
            self.finder.search()
        return [*self.finder.handles, *self.finder.list_all()]

    def mark_stepped(self) -> None:
        """Avoid torch's warning about the order of calls, after an update that it did not see."""
        for handle in self.finder.handles:
            vars(handle)[STEPPED_MARK] = True

    # Rewinding

    def hold(self, epoch: int, *, searches: bool = True) -> None:
        """Arrange to undo what the rest of the loop body does to the rates. A step's first hold counts.

        Args:
            searches: whether to look for new schedulers, which is too slow for every step.
        """
        if self.place is ScriptPlace.IN_STEP and self._rewind_to is not None:
            return
        if searches or not self.finder.has_searched:
            self.finder.search(is_thorough=True)
        self._rewind_to = epoch, self.capture(searches=searches)

    def drop_hold(self) -> None:
        self._rewind_to = None

    def rewind(self, epoch: int) -> None:
        """Undo repeated changes. Call it before a step and at the end of an epoch's batches."""
        target, self._rewind_to, self._loaded = self._rewind_to, None, None
        if target is not None and target[0] == epoch:
            for name in self.restore(target[1]):
                logger.warning(
                    "The run has a scheduler (%s) that this worker lacks, so its learning rate may "
                    "differ. Create all schedulers before the training loop.",
                    name,
                )

    def end_batches(self, epoch: int | None) -> None:
        """Keep the state for a worker that runs the rest of this epoch's body again."""
        self.place = ScriptPlace.OUTSIDE_BATCHES
        self._after_batches = None if epoch is None else (epoch, self.capture())

    def undo_setup(self) -> None:
        """Load the run's state again, because creating a scheduler overwrites the rates."""
        if self._loaded is not None:
            self.restore(self._loaded)

    # State

    def state_dict(self, epoch: int) -> dict[str, Any]:
        """Return the state. ``epoch`` is the first whose loop body has not ended."""
        self._detect_writes()
        if self.is_user_owned:
            self.finder.search(is_thorough=True)
        now = self.capture()
        in_loop = self._after_batches if self.place is ScriptPlace.OUTSIDE_BATCHES else (epoch, now)
        return {"now": now, "in_loop": self._rewind_to or in_loop, "base": list(self.base)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load a state after the optimizer's. If :attr:`base` differs, the rates change in proportion."""
        ratios = [
            new / old if old else 1.0 for new, old in zip(self.base, state["base"], strict=False)
        ]
        state = self._rescale(state, ratios)
        self._loaded, self._after_batches = state["now"], state["in_loop"]
        self._rewind_to = None if self.place is ScriptPlace.IN_STEP else state["in_loop"]
        self.restore(state["now"])

    def _rescale(self, state: Mapping[str, Any], ratios: Sequence[float]) -> Mapping[str, Any]:
        if all(ratio == 1 for ratio in ratios):
            return state
        state = copy.deepcopy(state)
        for captured in (state["now"], *(state["in_loop"] or ())[1:]):
            for group, ratio in zip(captured["groups"], ratios, strict=False):
                _multiply_rates(group, [ratio])
            for name, saved in captured["schedulers"].items():
                _multiply_rates(saved, [ratios[i] for i in captured["scheduled_groups"][name]])
        return state

    def capture(self, *, searches: bool = True) -> dict[str, Any]:
        """Return a copy of the groups' settings and of the schedulers' states."""
        self._detect_writes()
        if self.is_user_owned and searches:
            self.finder.search()
        schedulers = dict(sorted(self.finder.by_name().items()))
        indices = {id(group): i for i, group in enumerate(self._optimizer.param_groups)}
        return {
            "is_user_owned": self.is_user_owned,
            "groups": [
                {
                    key: copy.deepcopy(v)
                    for key, v in group.items()
                    if key not in ("params", "param_names") and is_plain(v)
                }
                for group in self._optimizer.param_groups
            ],
            "schedulers": {
                name: self.finder.state_of(s).state_dict() for name, s in schedulers.items()
            },
            "scheduled_groups": {
                name: [indices[id(g)] for g in s.optimizer.param_groups if id(g) in indices]
                for name, s in schedulers.items()
            },
            "clock": self.clock and self.clock.state_dict(),
            "pace": self.pace and self.pace.state_dict(),
        }

    def restore(self, state: Mapping[str, Any]) -> list[str]:
        """Load a result of :meth:`capture`, and return the names of the schedulers that are missing."""
        groups = self._optimizer.param_groups
        for group, saved in zip(groups, state["groups"], strict=False):
            for key, value in saved.items():
                if isinstance(value, Tensor) and isinstance(group.get(key), Tensor):
                    group[key].copy_(value)
                else:
                    group[key] = copy.deepcopy(value)
        if self.pace is not None:
            self.pace.load_state_dict(state["pace"])
        if not state["is_user_owned"]:
            self._shown[: len(self.base)] = map(_read, groups)
            if self.is_user_owned or "initial_lr" in groups[0]:
                self._show(self._base)
            return []
        self.is_user_owned = True
        self.mark_stepped()
        if state["schedulers"].keys() - self.finder.by_name().keys():
            self.finder.has_searched = False
            self.finder.search()
        schedulers = self.finder.by_name()
        for name in schedulers.keys() & state["schedulers"].keys():
            self.finder.state_of(schedulers[name]).load_state_dict(state["schedulers"][name])
        if self.clock is not None and state["clock"]:
            self.clock.load_state_dict(state["clock"])
        known = schedulers.keys() | self.finder.ordinary.keys()
        return [name for name in state["schedulers"] if name not in known]


def _read(group: Mapping[str, Any]) -> float | None:
    lr = group.get("lr")
    return float(lr) if isinstance(lr, Tensor) else lr


def _is_written(group: Mapping[str, Any], shown: float | None) -> bool:
    # Identity also detects a write that happens to equal the scaled rate.
    lr = group.get("lr")
    return lr is not shown and not (isinstance(lr, Tensor) and float(lr) == shown)


def write_rate(group: dict[str, Any], rate: float) -> None:
    if isinstance(lr := group.get("lr"), Tensor):
        lr.fill_(rate)
    elif lr is not None:
        group["lr"] = rate


def _multiply(rates: Any, ratios: Sequence[float]) -> Any:
    if isinstance(rates, dict):  # encoded NumPy numbers
        return {**rates, "value": _multiply(rates["value"], ratios)}
    if isinstance(rates, list):
        return [_multiply(rate, [ratio]) for rate, ratio in zip(rates, ratios, strict=False)]
    return None if rates is None else rates * ratios[0]


def _multiply_rates(state: dict[str, Any], ratios: Sequence[float]) -> None:
    """Multiply the rates of a parameter group or a scheduler by one ratio per group."""
    for key in _RATE_KEYS & state.keys():
        state[key] = _multiply(state[key], ratios)
    for nested in state.get("_schedulers", ()):
        _multiply_rates(nested, ratios)
