"""Choose the strategy for a sync rule and a world, and build its parts.

Rounds, groups and their strategies are imported on use, so an all-reduce run does not load them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import nn

from shoal.distributed.base import SyncPointWorld, World, has_sync_points
from shoal.distributed.single import SingleWorld
from shoal.distributed.static import StaticWorld
from shoal.distributed.transfer.client import BackgroundFetcher
from shoal.errors import UsageError
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from shoal.fleet.optim.scaling import RateScaling
from shoal.fleet.recovery.worker_state import StateSettings, WorkerState
from shoal.fleet.session import WorkerSession
from shoal.fleet.state.progress import EvaluationState, TrainingProgress
from shoal.fleet.step.executor import StepExecutor, StepSettings
from shoal.fleet.strategies.all_reduce import AllReduceStrategy
from shoal.fleet.strategies.base import SyncStrategy
from shoal.sync import AllReduce, SyncRule
from shoal.sync.conflicts import Feature, check_features, list_features

if TYPE_CHECKING:
    from shoal.distributed.elastic.world import ElasticWorld
    from shoal.fleet.sync.groups.link import GroupLink
    from shoal.fleet.sync.rounds.async_leader import AsyncRounds
    from shoal.fleet.sync.rounds.driver import SyncDriver
    from shoal.fleet.sync.rounds.flat import FlatWeights
    from shoal.fleet.sync.rounds.transport import BroadcastTransport


@dataclass(frozen=True, kw_only=True)
class RoundOptions:
    """The arguments of :func:`shoal.init` that apply where replicas differ, and ``wire``."""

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

    def check(
        self, rule: SyncRule[Any], world: World, *, has_groups: bool, also: Iterable[Feature] = ()
    ) -> None:
        """Refuse these options if they conflict with the rule, the world or the features ``also``."""
        is_all_reduce = isinstance(rule, AllReduce)
        # All-reduce has no rounds for a trigger to apply to.
        used = {Feature.ALL_REDUCE} if is_all_reduce else list_features(rule, self.trigger)
        if Feature.BACKGROUND in used:
            from shoal.sync.asynchronous import check_supports_async

            check_supports_async(rule)
        flags = {
            Feature.GROUPS: has_groups,
            Feature.LOCAL_STEPS: not (is_all_reduce or has_groups),
            Feature.FIXED_SHARDS: self.shards == "fixed",
            Feature.TORCHRUN: isinstance(world, StaticWorld),
            Feature.VIRTUAL_WORLD: not has_sync_points(world),
        }
        used |= {*also, *(feature for feature, is_used in flags.items() if is_used)}
        if isinstance(world, SingleWorld):  # one worker's statistics are their own mean
            used.discard(Feature.MEAN_STATISTICS)
        check_features(used, f"{type(rule).__name__}: ")


@dataclass(frozen=True, kw_only=True)
class StrategyFactory:
    """Build a worker's executor, replica, session and strategy."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    rule: SyncRule[Any]
    scaling: RateScaling
    options: RoundOptions
    world: World
    progress: TrainingProgress
    checkpoints: Checkpointer | None
    step_settings: StepSettings
    state_settings: StateSettings
    on_wait: Callable[[bool], None]
    make_session: Callable[[WorkerState, SyncDriver | None], WorkerSession]

    def build(self) -> SyncStrategy:
        link = self.world.supervisor_client
        if link is not None and link.groups > 1:
            return self._without_chosen_output()._hierarchical(cast("GroupLink", link))
        if not isinstance(self.rule, AllReduce):
            return self._local_steps()
        wire_dtype = torch.bfloat16 if self.options.wire == "bf16" else None
        worker_state = self._worker_state(WorkerState, self._executor(self.rule, wire_dtype))
        return AllReduceStrategy(self.make_session(worker_state, None))

    def _executor(self, sync: AllReduce, wire_dtype: torch.dtype | None = None) -> StepExecutor:
        return StepExecutor(
            self.model,
            self.optimizer,
            world=self.world,
            scaling=self.scaling,
            progress=self.progress,
            settings=replace(self.step_settings, sync=sync, wire_dtype=wire_dtype),
            on_wait=self.on_wait,
        )

    def _worker_state[StateT: WorkerState](
        self, kind: type[StateT], executor: StepExecutor
    ) -> StateT:
        return kind(
            executor,
            progress=self.progress,
            evaluation=EvaluationState(),
            checkpoints=self.checkpoints,
            settings=self.state_settings,
        )

    def _driver[DriverT: SyncDriver](
        self,
        kind: type[DriverT],
        flat: FlatWeights,
        executor: StepExecutor,
        world: SyncPointWorld,
        transport: BroadcastTransport,
    ) -> DriverT:
        from shoal.fleet.sync.rounds.flat import AuxiliaryStateView

        auxiliary = AuxiliaryStateView(flat, self.optimizer, executor.norm, executor.buffers)
        wire = "bf16" if self.options.wire == "bf16" else "full"
        driver = kind(
            self.rule, flat=flat, auxiliary=auxiliary, world=world, transport=transport, wire=wire
        )
        supervisor = self.world.supervisor_client
        if supervisor is not None and (chosen := supervisor.state.chosen_sync) is not None:
            driver.choice.take(chosen)
        executor.on_unfrozen.append(driver.add_parameters)
        return driver

    def _averages_on_device(self) -> bool:
        """Whether rounds all-reduce the model. Other rules and bfloat16 means send it from the host."""
        rule = self.rule
        only_sends = rule.capabilities.supports_async or rule.center_at == "server"
        return not only_sends and self.options.wire != "bf16"

    def _local_steps(self) -> SyncStrategy:
        from shoal.fleet.step.local import LocalProgress, LocalStepExecutor
        from shoal.fleet.strategies.asynchronous import BackgroundPace
        from shoal.fleet.strategies.free_samples import FreeSamples
        from shoal.fleet.strategies.pace import SynchronousPace, WorkerParts
        from shoal.fleet.strategies.periodic import PeriodicStrategy
        from shoal.fleet.sync.rounds.accumulation import UpdateCounter
        from shoal.fleet.sync.rounds.center_join import CenterJoin
        from shoal.fleet.sync.rounds.driver import SyncDriver
        from shoal.fleet.sync.rounds.events import RoundLog
        from shoal.fleet.sync.rounds.flat import FlatWeights
        from shoal.fleet.sync.rounds.transport import ChainTransport, HttpTransport
        from shoal.fleet.sync.rounds.trigger import FixedTrigger, TotalCountTrigger
        from shoal.fleet.sync.rounds.worker_state import RoundWorkerState
        from shoal.sync.sparse_loco import SparseLoCo

        options = self.options
        world = cast(SyncPointWorld, self.world)
        elastic = cast("ElasticWorld", world) if world.supervisor_client is not None else None
        flat = FlatWeights(self.model)
        clock = LocalProgress(self.progress)
        executor = LocalStepExecutor(
            self.model,
            self.optimizer,
            scaling=self.scaling,
            clock=clock,
            settings=self.step_settings,
            on_wait=self.on_wait,
        )
        if elastic is None:
            transport = ChainTransport(world)
        else:
            elastic.reduce_over_sockets()
            if not self._averages_on_device():
                elastic.reduce_on_host()
            idle = elastic.timing.transfer_idle_seconds
            transport = HttpTransport(elastic.advertise, elastic.secret, idle_seconds=idle)
        worker_state = self._worker_state(RoundWorkerState, executor)
        rounds = self._driver(SyncDriver, flat, executor, world, transport)
        if elastic and isinstance(transport, HttpTransport) and isinstance(self.rule, SparseLoCo):
            rounds.center_join = CenterJoin(rounds.choice, elastic, transport.server)
        worker_state.rounds = rounds
        rounds.shards = options.shards
        session = self.make_session(worker_state, rounds)
        lost = "again" if options.lost == "again" else "discard"
        parts = WorkerParts(
            session=session,
            executor=executor,
            rounds=rounds,
            samples=FreeSamples(session, rounds, lost=lost),
            updates=UpdateCounter(rounds, executor),
            log=RoundLog(session.recorder, rounds, world, unit="worker"),
        )
        if options.trigger == "background" and elastic is not None:
            rounds.features.add(Feature.BACKGROUND)
            own = _async_rounds(rounds, elastic)
            return PeriodicStrategy(parts, BackgroundPace(parts, elastic, own))
        if options.trigger == "total-count":
            trigger = TotalCountTrigger(None if elastic is None else elastic.coordination)
        else:  # the store is only needed to end a long period early
            trigger = FixedTrigger(lambda: None if elastic is None else elastic.link.coordination)
        return PeriodicStrategy(parts, SynchronousPace(parts, trigger))

    def _without_chosen_output(self) -> StrategyFactory:
        """A group's module keeps its own model, so evaluations score that unless the user names another."""
        from shoal.sync.leader import Leader

        rule = self.rule
        if not (isinstance(rule, Leader) and "output" in rule.left_out):
            return self
        return replace(self, rule=type(rule)(**rule.given, output=None))

    def _hierarchical(self, link: GroupLink) -> SyncStrategy:
        from shoal.fleet.strategies.hierarchical import HierarchicalStrategy
        from shoal.fleet.sync.groups.driver import GroupSyncDriver
        from shoal.fleet.sync.groups.representative import GroupRepresentative
        from shoal.fleet.sync.groups.samples import GroupSamples
        from shoal.fleet.sync.groups.trigger import GroupTrigger
        from shoal.fleet.sync.groups.worker_state import GroupWorkerState
        from shoal.fleet.sync.rounds.flat import FlatWeights
        from shoal.fleet.sync.rounds.transport import ChainTransport

        flat = FlatWeights(self.model)
        executor = self._executor(AllReduce())
        sent = ChainTransport(SingleWorld())  # only totals the bytes of the inter-group connections
        # This driver only holds the rule's state. The representative makes one that communicates.
        rounds = self._driver(GroupSyncDriver, flat, executor, SingleWorld(), sent)
        worker_state = self._worker_state(GroupWorkerState, executor)
        worker_state.fleet_trained = link.fleet_trained
        rounds.shards = self.options.shards
        rounds.features.add(Feature.GROUPS)
        trigger = self.options.trigger
        store = None
        if trigger == "background":
            rounds.features.add(Feature.BACKGROUND)
            store = cast("ElasticWorld", self.world).coordination
        device = str(flat.flat.device)
        representative = GroupRepresentative(link, rounds, worker_state, device, sent, store)
        retrains = self.options.lost == "again"
        samples = GroupSamples(
            rounds, self.progress, group=link.group, groups=link.groups, retrains=retrains
        )
        session = self.make_session(worker_state, rounds)
        return HierarchicalStrategy(
            session,
            rounds=rounds,
            representative=representative,
            link=link,
            samples=samples,
            trigger=GroupTrigger(trigger, rounds, lambda: link.coordination),
        )


def _async_rounds(rounds: SyncDriver, world: ElasticWorld) -> AsyncRounds:
    from shoal.fleet.sync.rounds.async_leader import AsyncLeaderFollower
    from shoal.fleet.sync.rounds.parameter_server_client import ParameterServerClient
    from shoal.fleet.sync.rounds.transport import HttpTransport

    transport = rounds.transport
    idle = world.timing.transfer_idle_seconds
    assert isinstance(transport, HttpTransport)
    if rounds.rule.center_at == "server":
        return ParameterServerClient(
            rounds, transport, world.coordination, world.name, world.secret, idle_seconds=idle
        )
    fetcher = BackgroundFetcher(world.secret, idle_seconds=idle)
    return AsyncLeaderFollower(
        rounds, world.coordination, transport.server, fetcher, world.name, transport.count
    )
