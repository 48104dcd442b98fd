"""Find the settings that give a rule too few rounds in a run, and better ones."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from shoal.sync.base import SyncRule
from shoal.sync.defaults import FEWEST_ROUNDS, PAPER_SETTINGS, choose_settings, read_count
from shoal.sync.lookahead import Lookahead
from shoal.sync.registry import RULES

# Below these, a rule gains little or nothing over one worker.
_NEEDED_ROUNDS = 4
_NEEDED_TOTAL_PULL = 5
_NEEDED_ROUNDS_PER_AMPLIFICATION = 5
_NEEDED_ROUNDS_PER_SQUARED_AMPLIFICATION = 1.5  # A momentum of 0.9 still does harm at 78 rounds.
_MOMENTUM_KEYS = ("outer_momentum", "slow_momentum", "block_momentum")


@dataclass(frozen=True)
class Shortfall:
    """Why a run has too few rounds for its rule, in whole sentences, and the settings that fix that."""

    problem: str
    better: dict[str, Any]


def find_shortfall(rule: SyncRule[Any], *, updates: int, workers: int) -> Shortfall | None:
    """Return what keeps ``rule`` from gaining much over one worker, if other settings would do better.

    Example:
        >>> from shoal.sync import DiLoCo
        >>> find_shortfall(DiLoCo(sync_every=500), updates=1000, workers=3).better
        {'sync_every': 16, 'outer_lr': 1.0, 'outer_momentum': 0.5}
    """
    settings = rule.settings()
    # Lookahead's rounds involve no other worker. A user's rule may mean anything by its settings.
    has_period = type(rule) in RULES.values() and "sync_every" in settings
    if not has_period or isinstance(rule, Lookahead):
        return None
    periodic_updates = updates - read_count(settings, "warmup_steps")
    if periodic_updates <= 0 or (problem := _describe_problem(settings, periodic_updates)) is None:
        return None
    kept = {key: settings[key] for key in ("groups", "fragments", "delay") if key in settings}
    better = choose_settings(rule.name, kept, updates=periodic_updates, workers=workers)
    better.pop("output", None)  # It does not depend on the rounds.
    if getattr(rule, "global_sync_every", None) is not None:
        better["global_sync_every"] = 2 * better["sync_every"]
    if rule.name not in PAPER_SETTINGS:
        rounds = max(FEWEST_ROUNDS, _count_momentum_rounds(settings))
        better = {"sync_every": max(1, periodic_updates // rounds)}
    if _describe_problem(settings | better, periodic_updates) is not None:
        return None  # The run is too short for any setting.
    return Shortfall(problem, better)


def _count_momentum_rounds(settings: Mapping[str, Any]) -> int:
    """Count the rounds that the rule's outer momentum needs."""
    momentum = next((settings[key] for key in _MOMENTUM_KEYS if key in settings), 0)
    if not momentum:
        return 0
    amplification = 1 / (1 - momentum)
    linear = _NEEDED_ROUNDS_PER_AMPLIFICATION * amplification
    return round(max(linear, _NEEDED_ROUNDS_PER_SQUARED_AMPLIFICATION * amplification**2))


def _describe_problem(settings: Mapping[str, Any], updates: int) -> str | None:
    period = settings["sync_every"]
    rounds = updates // period
    count = f"{rounds:,} round{'s' * (rounds != 1)}" if rounds else "no round"
    start = f"With sync_every={period}, the run's {updates:,} updates allow {count}"
    needed = _count_momentum_rounds(settings)
    if 0 < rounds < needed:
        return (
            f"{start}, but this outer momentum needs about {needed:,}. The model may end worse than "
            "one worker's."
        )
    if rounds < _NEEDED_ROUNDS:
        return f"{start}, so the workers mostly train apart."
    # LeaderGated's pull concerns only the workers that it excludes.
    pull = settings["pull"] if "global_pull" in settings else 0
    if 0 < pull * rounds < _NEEDED_TOTAL_PULL:
        return (
            f"{start}, too few for pull={pull:g}. The model will be about as good as one worker's."
        )
    if settings.get("groups", 1) != 1:
        global_period = settings["global_sync_every"]
        if updates // global_period < _NEEDED_ROUNDS:
            return (
                f"With global_sync_every={global_period}, the run's {updates:,} updates allow too few "
                "rounds between the groups, so they mostly train apart."
            )
    return None
