"""The settings that suit a run's length.

The papers' values are for very long runs. A key that is left out of a rule's class or of ``--sync`` follows
this formula instead, for U planned updates on each of N workers::

    sync_every     = U / 320, at least 16 and at most the paper's; U / 12 if that is less
    rounds         = U / sync_every
    A              = min(sqrt(N + 1), rounds / 6), from 1 to 10 / 3
    outer_lr       = 1
    outer_momentum = 1 - 1 / A
    pull           = 0.5
    output         = "near", unless a pull is given

An outer step moves A = outer_lr / (1 - outer_momentum) times as far as the workers' mean. The mean of more
workers is less noisy, which allows a longer step. But the momentum lasts A rounds, and must have faded when
the run ends. ``benchmarks/sync/gain`` measures the result.

While the rate is high, the leader is as noisy as one worker, and a mean of the replicas is not. This pull
keeps them close enough to average, which a weaker one need not.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

AUTO: Any = "auto"
"""The default of a setting that the formula chooses."""
PAPER_SETTINGS: dict[str, dict[str, Any]] = {
    "leader": {"sync_every": 64, "pull": 0.1, "global_pull": 0.1, "output": None},
    "leader_gated": {"sync_every": 64, "outer_lr": 0.7, "outer_momentum": 0.9},
    "diloco": {"sync_every": 500, "outer_lr": 0.7, "outer_momentum": 0.9},
    "sparse_loco": {"sync_every": 16, "outer_lr": 1.0, "outer_momentum": 0.5},
    "local_sgd": {"sync_every": 64},
}
"""The rules for which the formula chooses, with the values of the keys for which a run has no choice."""
FEWEST_ROUNDS = 12
"""A short run gets a period that leaves it this many rounds."""

_USUAL_PERIOD = 16
_MOST_ROUNDS = 320
_ROUNDS_PER_AMPLIFICATION = 6
_MAX_AMPLIFICATION = 10 / 3
_PULL = 0.5


def choose_settings(
    name: str, given: Mapping[str, Any], *, updates: int | None, workers: int
) -> dict[str, Any]:
    """Return the settings that the formula adds to the ``given`` ones of the rule ``name``.

    Args:
        updates: Those of each worker in the whole run. None gets the settings of the shortest run that has
            the usual period, which are safe in any longer one.

    Example:
        >>> choose_settings("diloco", {}, updates=1000, workers=8)
        {'sync_every': 16, 'outer_lr': 1.0, 'outer_momentum': 0.67}
        >>> choose_settings("leader", {"sync_every": 32}, updates=1000, workers=8)
        {'pull': 0.5, 'output': 'near'}
    """
    if name not in PAPER_SETTINGS:
        return {}
    chosen: dict[str, Any] = {"sync_every": _choose_period(name, given, updates)}
    if name == "leader":
        chosen["pull"] = _PULL
        if given.get("groups", 1) != 1:
            chosen["global_pull"] = _PULL
        if "pull" not in given and "global_pull" not in given:
            chosen["output"] = "near"
    elif name != "local_sgd":
        period = read_count(given, "sync_every") or chosen["sync_every"]
        rounds = FEWEST_ROUNDS if updates is None else updates // period
        limits = math.sqrt(workers + 1), rounds / _ROUNDS_PER_AMPLIFICATION, _MAX_AMPLIFICATION
        chosen |= _choose_outer_step(given, max(1, min(limits)))
    return {key: value for key, value in chosen.items() if key not in given}


def read_count(given: Mapping[str, Any], key: str) -> int:
    """Return 0 for a value that is missing or invalid. The rule's class reports the second case."""
    value = given.get(key)
    return value if isinstance(value, int) and value > 0 else 0


def _choose_period(name: str, given: Mapping[str, Any], updates: int | None) -> int:
    period = _USUAL_PERIOD
    if updates is not None:
        updates -= read_count(given, "warmup_steps")
        longest = PAPER_SETTINGS[name]["sync_every"]
        period = min(max(period, updates // _MOST_ROUNDS), longest)
        period = max(1, min(period, updates // FEWEST_ROUNDS))
    if global_period := read_count(given, "global_sync_every"):
        return max(one for one in range(1, period + 1) if global_period % one == 0)
    fragments = read_count(given, "fragments") or 1
    return fragments * max(period // fragments, read_count(given, "delay") + 1)


def _choose_outer_step(given: Mapping[str, Any], amplification: float) -> dict[str, float]:
    """If one of the two keys is given, the other one is lowered so that the amplification is not exceeded.

    It is never raised, since a user who lowers one key wants a shorter outer step.
    """
    lr, momentum = given.get("outer_lr", 1.0), given.get("outer_momentum")
    if isinstance(momentum, int | float) and 0 <= momentum < 1:
        return {"outer_lr": min(1.0, float(f"{amplification * (1 - momentum):.2g}"))}
    lr = max(lr, 1.0) if isinstance(lr, int | float) else 1.0
    return {"outer_lr": 1.0, "outer_momentum": round(max(0.0, 1 - lr / amplification), 2)}
