"""The sync rules, triggers, groups and kinds of data that cannot be used together.

This table produces the errors of real runs and of the simulator, and ``docs/combinations.md``.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from shoal.errors import UsageError
from shoal.sync.base import SyncRule


class Feature(enum.Enum):
    """Something that a run can use. The value names it in errors."""

    ALL_REDUCE = "sync=AllReduce()"
    LOCAL_STEPS = "a sync rule without --groups"
    TOTAL_COUNT = "trigger='total-count'"
    BACKGROUND = "trigger='background'"
    GROUPS = "--groups"
    FIXED_SHARDS = "shards='fixed'"
    TORCHRUN = "torchrun"
    VIRTUAL_WORLD = "a world whose workers share one replica"
    COLLECTIVE_RULE = "a rule that needs all workers in a round"
    LOCKSTEP_RULE = "a rule that acts between rounds"
    EVERY_STEP_RULE = "a rule that communicates between rounds or looks ahead"
    SERVER_RULE = "a parameter server in the background"
    PARTITIONED_RULE = "PowerSGD, DiLoCo fragments or overlapped rounds"
    MEAN_STATISTICS = "statistics_policy='mean'"
    DETERMINISTIC = "deterministic=True"
    SYNC_BATCH_NORM = "batch_norm='sync'"
    ADVISED = "batch_policy='advised'"
    OWN_ORDER = "a sampler, a stream or shuffle=False"
    UNFREEZING = "unfreezing a parameter that was frozen at shoal.init"
    EARLY_OUTPUT = "which= before the end of fleet.epochs()"


@dataclass(frozen=True)
class Conflict:
    """A feature, the ``others`` that rule it out, and why.

    Attributes:
        is_inherent: Whether the combination has no meaning, as opposed to no implementation.
    """

    feature: Feature
    others: tuple[Feature, ...]
    reason: str
    advice: str
    is_inherent: bool = True


_F = Feature
CONFLICTS = (
    Conflict(
        _F.ALL_REDUCE,
        (_F.GROUPS,),
        "--groups needs a sync rule to act between the groups",
        "Pass shoal.init(sync=shoal.sync.Leader(...)), or drop --groups.",
    ),
    Conflict(
        _F.FIXED_SHARDS,
        (_F.ALL_REDUCE,),
        "the workers share each step's samples",
        "Use a rule such as Leader(), or omit shards.",
    ),
    Conflict(
        _F.FIXED_SHARDS,
        (_F.TOTAL_COUNT, _F.BACKGROUND),
        "fast workers would finish their shards long before slow ones",
        "Use trigger='fixed'.",
    ),
    Conflict(
        _F.OWN_ORDER,
        (_F.FIXED_SHARDS,),
        "fixed shards order the samples themselves",
        "Use shards='shared'.",
    ),
    Conflict(
        _F.COLLECTIVE_RULE,
        (_F.BACKGROUND,),
        "a worker runs a background round alone",
        "Use trigger='fixed', or one of Leader, EAMSGD, Downpour and asynchronous EASGD. A custom rule can "
        "declare RuleCapabilities(supports_async=True).",
    ),
    Conflict(
        _F.MEAN_STATISTICS,
        (_F.BACKGROUND,),
        "a mean needs all workers at once",
        "Use 'own' or 'leader'.",
    ),
    Conflict(
        _F.LOCKSTEP_RULE,
        (_F.TOTAL_COUNT,),
        "the rule needs all workers to make the same number of steps",
        "Use trigger='fixed'.",
    ),
    Conflict(
        _F.DETERMINISTIC,
        (_F.LOCAL_STEPS, _F.GROUPS),
        "it makes the sum of all gradients exact, and a sync rule has no such sum",
        "Use sync=AllReduce().",
    ),
    Conflict(
        _F.SYNC_BATCH_NORM,
        (_F.LOCAL_STEPS,),
        "it needs workers that step together",
        "Use 'worker' or 'ghost:N'.",
    ),
    Conflict(
        _F.ADVISED,
        (_F.LOCAL_STEPS, _F.GROUPS),
        "a study measures all-reduce training",
        "Omit the sync rule, or choose another batch policy.",
    ),
    Conflict(
        _F.EVERY_STEP_RULE,
        (_F.GROUPS,),
        "groups communicate only in rounds",
        "Use SparseLoCo, Leader, LocalSGD, SlowMo, EASGD, or DiLoCo without fragments and delay.",
        is_inherent=False,
    ),
    Conflict(
        _F.SERVER_RULE,
        (_F.GROUPS,),
        "the server cannot move between groups",
        "Use trigger='fixed', or Leader.",
        is_inherent=False,
    ),
    Conflict(
        _F.EARLY_OUTPUT,
        (_F.GROUPS,),
        "groups exchange output models only at the end",
        "Omit `which` to evaluate this group's model.",
        is_inherent=False,
    ),
    Conflict(
        _F.UNFREEZING,
        (_F.PARTITIONED_RULE, _F.BACKGROUND),
        "the exchanged parameters are fixed at shoal.init",
        "Freeze it just after shoal.init instead of before.",
        is_inherent=False,
    ),
    Conflict(
        _F.TORCHRUN,
        (_F.TOTAL_COUNT, _F.BACKGROUND),
        "these triggers need the launcher's coordination store",
        "Start the workers with `shoal run`, or use trigger='fixed'.",
        is_inherent=False,
    ),
    Conflict(
        _F.VIRTUAL_WORLD,
        (_F.LOCAL_STEPS,),
        "a sync rule needs a replica for each worker",
        "Use `shoal simulate`, or sync=AllReduce().",
        is_inherent=False,
    ),
)
_TRIGGERS = {"fixed": (), "total-count": (_F.TOTAL_COUNT,), "background": (_F.BACKGROUND,)}


def check_features(features: Iterable[Feature], context: str = "") -> None:
    """Raise UsageError for the first conflict among the features. ``context`` starts its message."""
    used = set(features)
    for conflict in CONFLICTS:
        for other in conflict.others:
            if conflict.feature in used and other in used:
                raise UsageError(
                    f"{context}Cannot combine {conflict.feature.value} with {other.value}, because "
                    f"{conflict.reason}. {conflict.advice}"
                )


def list_features(rule: SyncRule[Any], trigger: str = "fixed") -> set[Feature]:
    """Return the features that a rule and a trigger use.

    Raises:
        UsageError: The trigger is unknown.
    """
    if trigger not in _TRIGGERS:
        raise UsageError(
            f"trigger must be 'fixed', 'total-count' or 'background', got {trigger!r}."
        )
    declared, has_server = rule.capabilities, rule.center_at == "server"
    found = {
        _F.COLLECTIVE_RULE: not (declared.supports_async or has_server),
        _F.LOCKSTEP_RULE: rule.needs_lockstep,
        _F.EVERY_STEP_RULE: rule.exchanges_between_rounds or not declared.supports_groups,
        _F.SERVER_RULE: has_server and trigger == "background",
        _F.PARTITIONED_RULE: rule.name == "powersgd" or declared.fragments > 1 or declared.overlaps,
        _F.MEAN_STATISTICS: rule.statistics_policy == "mean",
    }
    return {*_TRIGGERS[trigger], *(feature for feature, is_used in found.items() if is_used)}
