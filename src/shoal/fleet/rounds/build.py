"""Put together what a fleet with differing replicas needs, for :func:`shoal.init`."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from shoal.distributed.base import MeetingWorld, World
from shoal.distributed.single import SingleWorld
from shoal.distributed.static import StaticWorld
from shoal.errors import UsageError
from shoal.fleet.checkpoint import Checkpointer
from shoal.fleet.loop import Loop
from shoal.fleet.progress import EvaluationState, TrainingProgress
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.rounds.http_transport import HttpCarrier
from shoal.fleet.rounds.replica import RoundReplica
from shoal.fleet.rounds.transport import Carrier, ChainCarrier
from shoal.fleet.rounds.trigger import Fixed, TotalCount, Trigger, check_trigger
from shoal.fleet.step.local import LocalProgress, LocalStepExecutor
from shoal.fleet.strategies.periodic import RoundLoop
from shoal.scaling import Rule
from shoal.sync.base import SyncRule


@dataclass(frozen=True, kw_only=True)
class RoundOptions:
    """How rounds are held.

    Args:
        trigger: ``"fixed"``, ``"total-count"`` or ``"background"``.
        wire: ``"full"`` or ``"bf16"``.
        lost: what becomes of samples dealt to a worker that was lost before its next meeting: ``"again"`` or
            ``"discard"``.
        shards: ``"shared"``, or ``"fixed"``: each worker has its own part of the data.
    """

    trigger: str = "fixed"
    wire: str = "full"
    lost: str = "again"
    shards: str = "shared"

    def __post_init__(self) -> None:
        for name, known in (
            ("wire", ("full", "bf16")),
            ("lost", ("discard", "again")),
            ("shards", ("shared", "fixed")),
        ):
            value = getattr(self, name)
            if value not in known:
                raise UsageError(
                    f"{name} = {value!r}; known are {' and '.join(map(repr, known))}; choose one"
                )
        if self.shards == "fixed" and self.trigger != "fixed":
            raise UsageError(
                f"shards = 'fixed' with trigger = {self.trigger!r}; quick workers would be through with their "
                "parts long before slow ones; use trigger='fixed'"
            )


@dataclass(frozen=True, kw_only=True)
class RoundParts:
    """What :func:`shoal.init` goes on with."""

    replica: RoundReplica
    rounds: Rounds
    make_loop: Callable[..., Loop]


def round_parts(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    *,
    rule: SyncRule[Any],
    scaling: Rule[Any],
    world: World,
    options: RoundOptions,
    seed: int,
    checkpoints: Checkpointer | None,
) -> RoundParts:
    """The replica, the rounds and the loop of a worker.

    Raises:
        UsageError: a combination that cannot be used, with the fix.
    """
    check_trigger(options.trigger, rule)
    meeting_world = _meets(world, rule)
    flat = FlatWeights(model)
    progress = TrainingProgress(seed=seed)
    stepper = LocalStepExecutor(model, optimizer, rule=scaling, clock=LocalProgress(progress))
    rounds = Rounds(
        rule,
        flat=flat,
        beside=AuxiliaryStateView(flat, optimizer, stepper.norm, stepper.buffers),
        world=meeting_world,
        carrier=_carrier(meeting_world),
        wire="bf16" if options.wire == "bf16" else "full",
    )
    replica = RoundReplica(
        stepper, progress=progress, evaluation=EvaluationState(), checkpoints=checkpoints
    )
    replica.rounds = rounds
    rounds.shards = options.shards
    make_loop = functools.partial(
        RoundLoop,
        rounds=rounds,
        trigger=_trigger(options.trigger, meeting_world),
        lost="again" if options.lost == "again" else "discard",
    )
    if options.trigger == "background" and not isinstance(meeting_world, SingleWorld):
        make_loop = _background(rounds, meeting_world, make_loop)
    return RoundParts(replica=replica, rounds=rounds, make_loop=make_loop)


def _meets(world: World, rule: SyncRule[Any]) -> MeetingWorld:
    if isinstance(world, SingleWorld | StaticWorld) or hasattr(world, "adjourn"):
        return world  # pyright: ignore[reportReturnType] - these have its methods
    raise UsageError(
        f"sync = {type(rule).__name__} in {type(world).__name__}, whose workers share one replica; use "
        "`shoal simulate` for virtual workers under this rule, or AllReduce() here"
    )


def _carrier(world: MeetingWorld) -> Carrier:
    if isinstance(world, SingleWorld | StaticWorld):
        return ChainCarrier(world)
    from shoal.distributed.elastic.world import ElasticWorld

    assert isinstance(world, ElasticWorld)
    return HttpCarrier(
        world.advertise, world.secret, idle_seconds=world.timing.transfer_idle_seconds
    )


def _trigger(name: str, world: MeetingWorld) -> Trigger:
    if name == "fixed" or isinstance(world, SingleWorld):
        return TotalCount(None) if name == "total-count" else Fixed()
    if isinstance(world, StaticWorld):
        raise UsageError(
            f"trigger = {name!r} in a fleet of fixed size, which has no board for workers that do not meet; "
            "start the workers with `shoal run`, or use trigger='fixed'"
        )
    if name == "total-count":
        from shoal.distributed.elastic.world import ElasticWorld

        assert isinstance(world, ElasticWorld)
        board = world.board
        return TotalCount(board)
    return Fixed()


def _background(
    rounds: Rounds, world: MeetingWorld, loop: functools.partial[RoundLoop]
) -> Callable[..., Loop]:
    """The loop of background rounds, with what a worker does in its own, and the board."""
    from shoal.distributed.elastic.world import ElasticWorld
    from shoal.fleet.rounds.parameter_server_client import Visitor
    from shoal.fleet.rounds.snapshots import Follower
    from shoal.fleet.strategies.asynchronous import BackgroundLoop
    from shoal.transfer.client import BackgroundFetcher

    assert isinstance(world, ElasticWorld)
    if rounds.rule.statistics_policy == "mean":
        raise UsageError(
            "trigger = 'background' with statistics_policy = 'mean', which is of all workers together; use "
            "'own' or 'leader'"
        )
    if rounds.rule.capabilities.groups > 1:
        raise UsageError(
            f"trigger = 'background' with sync = {rounds.rule!r}; there every worker follows the best of all; "
            "write Leader(groups=1), or use trigger='total-count'"
        )
    carrier = rounds.carrier
    assert isinstance(carrier, HttpCarrier)
    idle = world.timing.transfer_idle_seconds
    if rounds.rule.center_at == "server":
        own = Visitor(rounds, carrier, world.board, world.name, world.secret, idle_seconds=idle)
    else:
        puller = BackgroundFetcher(world.secret, idle_seconds=idle)
        own = Follower(rounds, world.board, carrier.server, puller, world.name, carrier.count)
    return functools.partial(BackgroundLoop, board=world.board, own=own, **loop.keywords)
