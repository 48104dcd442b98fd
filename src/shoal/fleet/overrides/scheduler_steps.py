"""Decide how far the script's own ``scheduler.step()`` moves a scheduler."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from shoal._support.patches import Patch

_STEP = Patch(
    "`step` of a scheduler's class",
    active="Under `--scaling`, its default or a sync rule, if the script steps such a scheduler itself",
    purpose="The schedule follows the samples, and keeps its last rate once it has ended.",
)

CountSteps = Callable[[Any, bool], int]
"""Takes the scheduler, and whether the call has arguments. Returns how often to make the call."""

# An attribute of the scheduler would become part of its state_dict.
_rules: WeakKeyDictionary[Any, CountSteps] = WeakKeyDictionary()
_patched: WeakSet[type] = WeakSet()


def control_steps(scheduler: Any, count_steps: CountSteps) -> None:
    """Let ``count_steps`` decide each ``scheduler.step()``. It must not refer to the scheduler."""
    _rules[scheduler] = count_steps
    kind = type(scheduler)
    if kind in _patched:
        return
    step = kind.step

    @wraps(step)
    def controlled_step(own: Any, *args: Any, **kwargs: Any) -> Any:
        # Without its rule, a subclass's call of super().step() counts once.
        if (rule := _rules.pop(own, None)) is None:
            return step(own, *args, **kwargs)
        try:
            result = None
            for _ in range(rule(own, bool(args or kwargs))):
                result = step(own, *args, **kwargs)
            return result
        finally:
            _rules[own] = rule

    _patched.add(kind)
    _STEP.track(lambda: _patched.discard(kind))
    _STEP.set(kind, "step", controlled_step)


def limit_steps(scheduler: Any, limit: int) -> None:
    """Make ``scheduler.step()`` do nothing once ``last_epoch`` has reached ``limit``.

    Under a sync rule, a worker can make more updates than it would under DDP: it may be faster than its peers,
    and it trains a lost worker's samples again. Past its end, a cosine would rise, and ``OneCycleLR`` raises.
    """
    control_steps(scheduler, lambda own, _: int(own.last_epoch < limit))


def release_steps(scheduler: Any) -> None:
    _rules.pop(scheduler, None)
