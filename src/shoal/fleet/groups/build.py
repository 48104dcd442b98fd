"""Put together what a worker of a group needs, for :func:`shoal.init`."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from shoal.distributed.base import World
from shoal.distributed.single import SingleWorld
from shoal.errors import UsageError
from shoal.fleet.checkpoint import Checkpointer
from shoal.fleet.groups.link import GroupLink
from shoal.fleet.groups.replica import GroupReplica
from shoal.fleet.groups.representative import Delegate
from shoal.fleet.groups.rounds import GroupRounds
from shoal.fleet.groups.sent import SentToGroups
from shoal.fleet.progress import EvaluationState, TrainingProgress
from shoal.fleet.rounds.build import RoundOptions
from shoal.fleet.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.step.executor import StepExecutor
from shoal.fleet.strategies.hierarchical import GroupLoop
from shoal.scaling import Rule
from shoal.sync import AllReduce
from shoal.sync.base import SyncRule


@dataclass(frozen=True, kw_only=True)
class GroupParts:
    """What :func:`shoal.init` goes on with."""

    replica: GroupReplica
    rounds: GroupRounds
    make_loop: Callable[..., GroupLoop]


def check_between_groups(rule: SyncRule[Any], options: RoundOptions) -> None:
    """Refuse what cannot act between groups.

    Raises:
        UsageError: a rule, or a way of holding its rounds, that takes workers for what groups are here.
    """
    kind = type(rule).__name__
    if isinstance(rule, AllReduce):
        raise UsageError(
            "sync = AllReduce() in a run with groups; inside a group gradients are averaged anyhow, and "
            "between groups a sync rule acts; pass shoal.init(sync=shoal.sync.Leader(...)), or drop --groups"
        )
    groups = rule.capabilities.groups
    if groups != 1:
        raise UsageError(
            f"sync = {kind}(groups={groups}) in a run with groups; to the rule a group of the run is one "
            f"worker, and groups of groups there are not; write {kind}(groups=1)"
        )
    if options.shards != "shared":
        raise UsageError(
            f"shards = {options.shards!r} in a run with groups, each of which has its part of an epoch's order "
            "anyhow; leave the argument out"
        )
    if options.trigger != "fixed":
        raise UsageError(
            f"trigger = {options.trigger!r} in a run with groups; they meet after the rule's steps of each; "
            "leave trigger at 'fixed'"
        )
    if options.lost != "again":
        raise UsageError(
            f"lost = {options.lost!r} in a run with groups; a group trains every sample of its part itself, "
            "whoever of it is lost; leave the argument out"
        )
    if rule.exchanges_between_rounds or not rule.capabilities.supports_groups:
        raise UsageError(
            f"sync = {rule!r} in a run with groups, where a rule acts in its rounds and not in every step; "
            "use Leader, LocalSGD, SlowMo, DiLoCo without fragments and delay, or EASGD"
        )


def group_parts(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    *,
    rule: SyncRule[Any],
    scaling: Rule[Any],
    world: World,
    link: GroupLink,
    options: RoundOptions,
    seed: int,
    checkpoints: Checkpointer | None,
) -> GroupParts:
    """The replica, the rule and the loop of a worker.

    Raises:
        UsageError: a combination that cannot be used, with the fix.
    """
    check_between_groups(rule, options)
    flat = FlatWeights(model)
    progress = TrainingProgress(seed=seed)
    stepper = StepExecutor(
        model,
        optimizer,
        world=world,
        rule=scaling,
        progress=progress,
        sync=AllReduce(),
        deterministic=False,
    )
    sent = SentToGroups()
    # This one counts and holds the state; whoever goes to meet other groups makes one that can.
    rounds = GroupRounds(
        rule,
        flat=flat,
        beside=AuxiliaryStateView(flat, optimizer, stepper.norm, stepper.buffers),
        world=SingleWorld(),
        carrier=sent,
        wire="bf16" if options.wire == "bf16" else "full",
    )
    replica = GroupReplica(
        stepper, progress=progress, evaluation=EvaluationState(), checkpoints=checkpoints
    )
    replica.fleet_trained = link.fleet_trained
    delegate = Delegate(link, rounds, replica, str(flat.flat.device), sent)
    make_loop = functools.partial(GroupLoop, rounds=rounds, delegate=delegate, link=link)
    return GroupParts(replica=replica, rounds=rounds, make_loop=make_loop)
