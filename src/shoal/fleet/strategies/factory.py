"""Choose the strategy for a sync rule and a world, and build its parts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar, cast

import torch
from torch import nn

from shoal.distributed.base import SyncPointWorld, World
from shoal.distributed.single import SingleWorld
from shoal.distributed.static import StaticWorld
from shoal.errors import UsageError
from shoal.fleet.checkpoint import Checkpointer
from shoal.fleet.groups.link import GroupLink, group_link
from shoal.fleet.progress import EvaluationState, TrainingProgress
from shoal.fleet.replica import Replica
from shoal.fleet.rounds.async_leader import AsyncLeaderFollower
from shoal.fleet.rounds.driver import SyncDriver
from shoal.fleet.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.rounds.parameter_server_client import ParameterServerClient
from shoal.fleet.rounds.replica import RoundReplica
from shoal.fleet.rounds.transport import BroadcastTransport, ChainTransport, HttpTransport
from shoal.fleet.rounds.trigger import FixedTrigger, TotalCountTrigger, check_trigger
from shoal.fleet.session import WorkerSession
from shoal.fleet.step.executor import StepExecutor
from shoal.fleet.step.local import LocalProgress, LocalStepExecutor
from shoal.fleet.strategies.all_reduce import AllReduceStrategy
from shoal.fleet.strategies.asynchronous import AsyncRounds, AsyncStrategy
from shoal.fleet.strategies.base import SyncStrategy
from shoal.fleet.strategies.periodic import PeriodicStrategy
from shoal.scaling import Rule
from shoal.sync import AllReduce, SyncRule
from shoal.transfer.client import BackgroundFetcher

if TYPE_CHECKING:
    from shoal.distributed.elastic.world import ElasticWorld

ReplicaT = TypeVar("ReplicaT", bound=Replica)
DriverT = TypeVar("DriverT", bound=SyncDriver)


@dataclass(frozen=True, kw_only=True)
class RoundOptions:
    """The arguments of :func:`shoal.init` that apply where replicas differ."""

    trigger: str = "fixed"
    wire: str = "full"
    lost: str = "again"
    shards: str = "shared"

    def __post_init__(self) -> None:
        choices = {
            "wire": ("full", "bf16"),
            "lost": ("again", "discard"),
            "shards": ("shared", "fixed"),
        }
        for name, (first, second) in choices.items():
            if (value := getattr(self, name)) not in (first, second):
                raise UsageError(f"{name} must be {first!r} or {second!r}, got {value!r}.")
        if self.shards == "fixed" and self.trigger != "fixed":
            raise UsageError(
                f"shards='fixed' does not work with trigger={self.trigger!r}, because fast workers would "
                "finish their shards long before slow ones. Use trigger='fixed'."
            )


@dataclass(frozen=True, kw_only=True)
class StrategyFactory:
    """Build a worker's executor, replica, session and strategy."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    rule: SyncRule[Any]
    scaling: Rule[Any]
    options: RoundOptions
    deterministic: bool
    world: World
    progress: TrainingProgress
    checkpoints: Checkpointer | None
    make_session: Callable[[Replica], WorkerSession]

    def build(self) -> SyncStrategy:
        if (link := group_link(self.world)) is not None:
            return self._hierarchical(link)
        if not isinstance(self.rule, AllReduce):
            return self._local_steps()
        if self.options.shards == "fixed":
            raise UsageError(
                "shards='fixed' does not work with sync=AllReduce(), whose workers share each step's "
                "samples. Use a rule such as Leader(), or omit shards."
            )
        replica = self._replica(Replica, self._executor(self.rule))
        return AllReduceStrategy(self.make_session(replica))

    def _executor(self, sync: AllReduce) -> StepExecutor:
        return StepExecutor(
            self.model,
            self.optimizer,
            world=self.world,
            rule=self.scaling,
            progress=self.progress,
            sync=sync,
            deterministic=self.deterministic,
        )

    def _replica(self, kind: type[ReplicaT], executor: StepExecutor) -> ReplicaT:
        return kind(
            executor,
            progress=self.progress,
            evaluation=EvaluationState(),
            checkpoints=self.checkpoints,
        )

    def _driver(
        self,
        kind: type[DriverT],
        flat: FlatWeights,
        executor: StepExecutor,
        world: SyncPointWorld,
        transport: BroadcastTransport,
    ) -> DriverT:
        auxiliary = AuxiliaryStateView(flat, self.optimizer, executor.norm, executor.buffers)
        wire = "bf16" if self.options.wire == "bf16" else "full"
        return kind(
            self.rule, flat=flat, auxiliary=auxiliary, world=world, transport=transport, wire=wire
        )

    def _local_steps(self) -> SyncStrategy:
        options = self.options
        check_local_steps(self.rule, options, self.world)
        world = cast(SyncPointWorld, self.world)
        elastic = (
            None if isinstance(world, SingleWorld | StaticWorld) else cast("ElasticWorld", world)
        )
        flat = FlatWeights(self.model)
        clock = LocalProgress(self.progress)
        executor = LocalStepExecutor(self.model, self.optimizer, rule=self.scaling, clock=clock)
        if elastic is None:
            transport = ChainTransport(world)
        else:
            idle = elastic.timing.transfer_idle_seconds
            transport = HttpTransport(elastic.advertise, elastic.secret, idle_seconds=idle)
        replica = self._replica(RoundReplica, executor)
        replica.rounds = rounds = self._driver(SyncDriver, flat, executor, world, transport)
        rounds.shards = options.shards
        session = self.make_session(replica)
        lost = "again" if options.lost == "again" else "discard"
        trigger = (
            TotalCountTrigger(elastic and elastic.coordination)
            if options.trigger == "total-count"
            else FixedTrigger()
        )
        if options.trigger == "background" and elastic is not None:
            own = _async_rounds(rounds, elastic)
            return AsyncStrategy(session, rounds=rounds, trigger=trigger, lost=lost, own=own)
        return PeriodicStrategy(session, rounds=rounds, trigger=trigger, lost=lost)

    def _hierarchical(self, link: GroupLink) -> SyncStrategy:
        # These modules need torchft, which some platforms lack.
        from shoal.fleet.groups.driver import GroupSyncDriver
        from shoal.fleet.groups.replica import GroupReplica
        from shoal.fleet.groups.representative import GroupRepresentative, InterGroupTraffic
        from shoal.fleet.strategies.hierarchical import HierarchicalStrategy

        check_between_groups(self.rule, self.options)
        flat = FlatWeights(self.model)
        executor, sent = self._executor(AllReduce()), InterGroupTraffic()
        # This driver only holds the rule's state. The representative makes one that communicates.
        rounds = self._driver(GroupSyncDriver, flat, executor, SingleWorld(), sent)
        replica = self._replica(GroupReplica, executor)
        replica.fleet_trained = link.fleet_trained
        representative = GroupRepresentative(link, rounds, replica, str(flat.flat.device), sent)
        session = self.make_session(replica)
        return HierarchicalStrategy(
            session, rounds=rounds, representative=representative, link=link
        )


def _async_rounds(rounds: SyncDriver, world: ElasticWorld) -> AsyncRounds:
    transport, idle = rounds.transport, world.timing.transfer_idle_seconds
    assert isinstance(transport, HttpTransport)
    if rounds.rule.center_at == "server":
        return ParameterServerClient(
            rounds, transport, world.coordination, world.name, world.secret, idle_seconds=idle
        )
    fetcher = BackgroundFetcher(world.secret, idle_seconds=idle)
    return AsyncLeaderFollower(
        rounds, world.coordination, transport.server, fetcher, world.name, transport.count
    )


def check_local_steps(rule: SyncRule[Any], options: RoundOptions, world: World) -> None:
    """Refuse a rule or trigger that cannot run in ``world``."""
    check_trigger(options.trigger, rule)
    if not hasattr(world, "adjourn"):
        raise UsageError(
            f"{type(rule).__name__} cannot run in a {type(world).__name__}, whose workers share one "
            "replica. Use `shoal simulate`, or sync=AllReduce()."
        )
    if options.trigger != "fixed" and isinstance(world, StaticWorld):
        raise UsageError(
            f"trigger={options.trigger!r} needs the launcher's coordination store. Start the workers with "
            "`shoal run`, or use trigger='fixed'."
        )
    if options.trigger != "background" or isinstance(world, SingleWorld):
        return
    if rule.statistics_policy == "mean":
        raise UsageError(
            "statistics_policy='mean' needs all workers at once, so it does not work with "
            "trigger='background'. Use 'own' or 'leader'."
        )
    if rule.capabilities.groups > 1:
        raise UsageError(
            f"With trigger='background' every worker follows the global leader, but {rule!r} has groups. "
            "Pass groups=1, or use trigger='total-count'."
        )


def check_between_groups(rule: SyncRule[Any], options: RoundOptions) -> None:
    """Refuse a rule or option that cannot act between groups."""
    name = type(rule).__name__
    if isinstance(rule, AllReduce):
        raise UsageError(
            "--groups needs a sync rule to act between the groups, but sync is AllReduce(). Pass "
            "shoal.init(sync=shoal.sync.Leader(...)), or drop --groups."
        )
    if rule.capabilities.groups != 1:
        raise UsageError(
            f"{name}(groups={rule.capabilities.groups}) does not work with --groups, because groups cannot "
            f"be nested. Write {name}(groups=1)."
        )
    for option in ("shards", "trigger", "lost"):
        if (value := getattr(options, option)) != getattr(RoundOptions, option):
            raise UsageError(
                f"{option}={value!r} does not work with --groups: each group trains all of its own part of "
                f"an epoch and synchronizes after a fixed number of steps. Omit {option}."
            )
    if rule.exchanges_between_rounds or not rule.capabilities.supports_groups:
        raise UsageError(
            f"{rule!r} acts in every step, so it does not work with --groups. Use Leader, LocalSGD, "
            "SlowMo, EASGD, or DiLoCo without fragments and delay."
        )
