"""Apply a sync rule to one replica, which is a worker's or a group's.

Invariant: ``coverage`` changes together with the weights. A step adds its positions, a round takes the
union, and loading a state, the center or a leader replaces it. A round computes into new tensors and
applies them only after every peer has confirmed, so a peer that dies during it changes neither.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields, replace
from math import inf
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch import Tensor

from shoal.data.coverage import EMPTY, Coverage
from shoal.distributed.base import SyncPoint, SyncPointWorld
from shoal.errors import DivergedError, UsageError
from shoal.fleet.sync.rounds.choice import RuleChoice
from shoal.fleet.sync.rounds.collectives import MessageGather
from shoal.fleet.sync.rounds.exchange import FleetExchange, worker_number
from shoal.fleet.sync.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.sync.rounds.messages import ReplicaReport
from shoal.fleet.sync.rounds.parameter_server import ParameterServer
from shoal.fleet.sync.rounds.score import WorkerScore, drop_explained_lock_in
from shoal.fleet.sync.rounds.totals import RoundTotals
from shoal.fleet.sync.rounds.transport import BroadcastTransport, LeaderLost
from shoal.sync.base import Event, Exchange, Outcome, Signals, SyncRule
from shoal.sync.conflicts import Feature, check_features, list_features
from shoal.sync.last_round import without_outer_step
from shoal.sync.leader import Leader
from shoal.sync.policies import AuxiliaryState, apply_policies
from shoal.sync.scoring import finite_rows
from shoal.sync.stacked import Stacked
from shoal.sync.states import ON_WEIGHTS_DEVICE, remap_rows
from shoal.sync.traffic import TrafficLog
from shoal.sync.wire import Wire

if TYPE_CHECKING:
    from shoal.fleet.sync.rounds.center_join import CenterJoin

DEFAULT_PERIOD_STEPS = 64
"""The steps between sync points under a rule that has no rounds."""

_LEADERS_TRIED = 2
_CENTER_AFTER_PERIODS = 4


class SyncDriver:
    """Holds a sync rule's state and applies its results to the weights, momentum and buffers."""

    def __init__(
        self,
        rule: SyncRule[Any],
        *,
        flat: FlatWeights,
        auxiliary: AuxiliaryStateView,
        world: SyncPointWorld,
        transport: BroadcastTransport,
        wire: Wire,
    ) -> None:
        self.choice = RuleChoice(rule)
        self.totals = RoundTotals()
        self.flat = flat
        self.transport = transport
        self.coverage = EMPTY
        """The positions that this replica accounts for."""
        self.prepared = EMPTY
        """Under a rule that overlaps, the coverage when it prepared its messages for the next round."""
        self.early: MessageGather | None = None
        """The transfer of those messages."""
        self.center_join: CenterJoin | None = None
        """Lets workers join from the center, under a rule whose messages determine it."""
        self.trains_on: Callable[[], bool] = lambda: False
        """Returns whether more steps are certain to follow."""
        self.dropped = EMPTY
        """The positions whose updates were not finite, until a sync point has discarded them."""
        self.score = WorkerScore(rule, flat, auxiliary)
        self.shards = "shared"
        self.features = list_features(rule)
        """What the run uses, for conflicts that show only during training."""
        self._may_reduce = rule.reduces_gradients
        self._warmup_steps = rule.capabilities.warmup_steps
        self.traffic = TrafficLog(nodes={}, is_listed=False)
        self.leader = LeaderTracker()
        self.server_variable: Callable[[FleetExchange], Tensor] | None = None
        """Broadcasts the center at a sync point, when the parameter server is asynchronous."""
        self.auxiliary = auxiliary
        self._world = world
        self.wire: Wire = wire
        self.server_state = ParameterServer()
        self.state: Any = None
        """The rule's, from the first sync point on."""
        self._last_exchange: Exchange = Stacked(1)
        self._awaits_admission = False

    @property
    def rule(self) -> SyncRule[Any]:
        """The run's rule."""
        return self.choice.rule

    @property
    def steps(self) -> int:
        """Optimizer steps counted by the rule."""
        return self.state.steps if self.state is not None else 0

    @property
    def since(self) -> int:
        """Steps since the last round."""
        return self.state.since if self.state is not None else 0

    @property
    def default_output(self) -> Literal["leader", "mean", "near", "center", "own"]:
        """The default output model.

        The center lacks up to two periods, so it stands in neither for a final model nor for an early one.
        """
        if isinstance(self.rule, Leader) and self.rule.output is not None:
            return self.rule.output
        declared = self.rule.capabilities
        is_recent = self.steps >= _CENTER_AFTER_PERIODS * (self.rule.period or 1)
        is_center = declared.evaluates_center and is_recent and self.trains_on()
        return "center" if is_center else declared.default_output

    @property
    def keeps_leader(self) -> bool:
        """Whether checkpoints and joiners get the leader, whatever model the run evaluates."""
        return self.rule.capabilities.default_output == "leader"

    @property
    def averages(self) -> bool:
        """Whether a worker's updates reach the output model only through later rounds."""
        return self.rule.period is not None and not self.keeps_leader

    @property
    def has_shared_state(self) -> bool:
        """Whether a worker that misses a round keeps a center or reference that differs from its peers'."""
        return self.rule.center_at == "state" or (self.averages and self.wire != "full")

    @property
    def is_due(self) -> bool:
        """Whether a round is due."""
        return self.state is not None and self.rule.is_due(self.state)

    @property
    def verifies(self) -> bool:
        """Whether followers score a leader themselves."""
        return self.score.probe is not None and self.rule.capabilities.verify

    @property
    def reduces(self) -> bool:
        """Whether the rule exchanges gradients in the next step."""
        if not self._may_reduce or self.state is None:
            return False
        return (
            self.rule.period is None
            or self._warmup_steps is None
            or self.steps < self._warmup_steps
        )

    @property
    def can_run_early(self) -> bool:
        """Whether the rule has rounds that do not depend on all members being at the same step."""
        return self.rule.period is not None and not self.rule.needs_lockstep

    @torch.no_grad()
    def before_step(self) -> None:
        """Move the weights to where the rule takes the next gradient."""
        if self.state is not None:
            x, self.state = self.rule.before_step(self.state, self.flat.x)
            self.flat.write(x)

    def observe(self, *, lr: float, loss: float, samples: int) -> None:
        """Count one optimizer step, which may have had no samples."""
        signals = self.score.observe(lr=lr, loss=loss, samples=samples)
        self.state = self.rule.observe(self.state, signals)

    @torch.no_grad()
    def rest(self) -> None:
        """Finish a step that has no round."""
        outcome = self.rule.rest(self.state, self.flat.x, self._last_exchange)
        self.apply_outcome(outcome, self.follow_pulls(outcome, self._last_exchange))
        if self.rule.period is None:
            # Without rounds, the snapshot would never be refreshed.
            self.leader.snapshot = None

    @torch.no_grad()
    def add_parameters(self, indices: Iterable[int]) -> None:
        """Start exchanging parameters that have been frozen, and therefore equal, on all workers.

        Their part of the rule's state starts as at the beginning of a run, so this needs no peer.
        """
        flat = self.flat
        old = self.flat.indices
        if not (added := set(indices).difference(old)):
            return
        context = f"Parameter {flat.name_of(min(added))} was frozen at shoal.init. "
        check_features({Feature.UNFREEZING, *self.features}, context)
        sizes = [p.numel() for p in flat.parameters]
        flat.select(sorted({*old, *added}))
        places = [place for place, i in enumerate(flat.indices) if i not in added]

        def widen(value: Tensor, initial: Tensor) -> Tensor:
            wide = initial.to(value, copy=True)
            parts = wide.split([p.numel() for p in flat.parameters], dim=-1)
            for place, part in zip(places, value.split(sizes, dim=-1), strict=True):
                parts[place].copy_(part)
            return wide

        fresh = self.rule.init(flat.x, Stacked(1), flat.layout)
        for entry in fields(self.state):
            value = getattr(self.state, entry.name)
            initial = getattr(fresh, entry.name)
            if isinstance(value, Tensor) and value.shape[1:] == (sum(sizes),):
                initial = flat.x if initial is None else initial  # an earlier copy of the weights
                if initial.shape != value.shape:
                    self.state = replace(self.state, **{entry.name: widen(value, initial)})
        if self.server_state.value is not None:
            self.server_state.value = widen(self.server_state.value, flat.x)
        if (leader := self.leader.snapshot) is not None:
            self.leader.snapshot = replace(leader, row=widen(leader.row, flat.flat))
        slow = [(name.partition("."), v) for name, v in self.auxiliary.state_dict().items()]
        self.auxiliary.load_state_dict({f"{places[int(n)]}.{key}": v for (n, _, key), v in slow})

    number = staticmethod(worker_number)
    """Maps a participant's name to its number in ``Exchange.members``."""

    def report(self, *, has_ended: bool = False, ends_run: bool = False) -> ReplicaReport:
        """Score this replica and describe it for a sync point."""
        early = self.early
        is_sent = early and self.state and early.holds(self.rule.next_messages(self.state))
        return ReplicaReport(
            coverage=self.coverage,
            prepared=self.prepared,
            early=early.key if early and is_sent else "",
            score=self.score.report(self.state, shards=self.shards),
            noise=self.score.noise if self.rule.capabilities.follows_leader else None,
            since=self.since,
            choice=self.choice.encode(),
            has_ended=has_ended,
            ends_run=ends_run,
            lr=self.score.signals.lr,
            address=self.transport.address,
            server_version=-1 if self.server_state.value is None else self.server_state.version,
            server_coverage=self.server_state.coverage,
            buffers=tuple(self.auxiliary.buffer_names()) if self.sends_momentum else (),
            size=self.flat.initial_size,
            unfrozen=format(sum(1 << i for i in self.flat.unfrozen), "x"),
        )

    def exchange(self, sync_point: SyncPoint, joiners: frozenset[str], key: str) -> FleetExchange:
        """Create the exchange for a sync point, and adopt the peers' settings and layout of weights."""
        self.transport.begin_sync()
        exchange = FleetExchange(
            self._world,
            sync_point,
            transport=self.transport,
            server_state=self.server_state,
            joiners=joiners,
            wire=self.wire,
            traffic=self.traffic,
            key=key,
            groups=self.rule.capabilities.groups,
            number=self.number,
        )
        self.choice.agree(report.choice for report in exchange.known.values())
        is_new = sync_point.membership.names[exchange.ranks[0]] in joiners
        for name, report in exchange.known.items():
            if is_new and report.size != self.flat.initial_size:
                raise UsageError(
                    f"The model has {self.flat.initial_size:,} trainable parameters here and {report.size} on "
                    f"{name}. Start all workers with the same script."
                )
            if mask := int(report.unfrozen, 16):
                self.add_parameters(i for i in range(mask.bit_length()) if mask >> i & 1)
        self.auxiliary.expect(name for one in exchange.reports.values() for name in one.buffers)
        return exchange

    @torch.no_grad()
    def admit(self, exchange: FleetExchange, joiners: frozenset[str], *, is_new: bool) -> None:
        """Initialize the rule, or admit ``joiners``. ``is_new`` says whether this worker is one."""
        # A copy of a worker would push that worker's updates again. It must restart from the server
        # even if a failure has cut short the sync point at which it was a joiner.
        is_new |= self._awaits_admission and self.rule.center_at == "server"
        if self.state is None:
            self.state = self.rule.init(self.flat.x, exchange, self.flat.layout)
            exchange.confirm()
            exchange.commit()
        elif joiners or is_new:
            exchange.is_admitting = True
            before = self.flat.x
            x, self.state = self.rule.welcome(self.state, before, [0] * is_new, exchange)
            if is_new and x is not before and self.rule.center_at == "server":
                self.coverage = self.server_state.coverage
            self.flat.write(x)
            self.score.weights_changed()
            exchange.is_admitting = False
        self._awaits_admission = False
        self._last_exchange = exchange

    @torch.no_grad()
    def round(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """Run a synchronous round and return its events. A failed round changes nothing.

        If no training follows, the round only averages. The reports decide that, so all members agree.

        Raises:
            ExchangeFailed: A peer failed.
            DivergedError: No worker can lead, or the round produced non-finite weights.
        """
        signals = self.score.round_signals()
        signals = replace(
            signals,
            lr=exchange.common_lr(signals.lr),
            gives_x=self._can_overwrite_weights(exchange),
        )
        exchange.early = self.early
        reports = exchange.known.values()
        is_last = any(one.ends_run for one in reports) or all(one.has_ended for one in reports)
        rule = without_outer_step(self.rule) if is_last else self.rule
        with self.totals.counting_bytes(self.traffic):
            outcome, aux_state = self._attempt(rule, exchange, signals)
            exchange.confirm()
        if not self.rule.capabilities.recovers_nonfinite and not bool(finite_rows(outcome.x).all()):
            raise DivergedError(
                f"The weights are not finite after the round of {self.rule.name} at step {self.steps}, "
                "because one worker diverged. Resume from the last checkpoint with a smaller lr and "
                "keep_lr=False, or use LeaderGated or Leader, which replace such a worker."
            )
        exchange.commit()
        self._merge_coverage(exchange)
        _record_leader(self, outcome, exchange)
        self.apply_outcome(outcome, aux_state)
        self.totals.count += outcome.is_round
        if self.center_join is not None and is_last:  # A joiner would replay it with an outer step.
            self.center_join.withdraw()
        elif self.center_join is not None and exchange.gathered is not None:
            self.center_join.publish(self.state, exchange.gathered, self.list_merged(exchange))
        if self.rule.capabilities.overlaps:
            self.prepared = self.coverage
            self.early = exchange.send_early(self.rule.next_messages(self.state))
        steps = {self.number(name): report.since for name, report in exchange.reports.items()}
        noise = {self.number(name): report.noise for name, report in exchange.reports.items()}
        return drop_explained_lock_in(outcome.events, steps, noise, shards=self.shards)

    def list_merged(self, exchange: FleetExchange) -> Coverage:
        """Return the positions that survive any departure after a round."""
        if self.rule.capabilities.overlaps:
            return Coverage.union(report.prepared for report in exchange.known.values())
        return exchange.coverage

    def _merge_coverage(self, exchange: FleetExchange) -> None:
        if self.rule.center_at != "server":
            self.coverage |= self.list_merged(exchange)
            return
        # Rank 0 serves the ranks in turn, so each of the others pulls only the pushes before its own.
        (rank,) = exchange.ranks
        known = exchange.known
        earlier = [known[name].coverage for name in list(exchange.reports)[:rank] if name in known]
        served = [report.server_coverage for report in known.values()]
        self.coverage = Coverage.union([self.coverage, *earlier, *served])
        self.server_state.coverage = self.coverage if rank else self.coverage | exchange.coverage

    @torch.no_grad()
    def reduce(self, exchange: FleetExchange, gradients: Tensor, samples: float) -> Tensor:
        """Exchange ``[1, d]`` gradients through the rule."""
        counts = torch.tensor([float(samples)], dtype=torch.float64)
        signals = replace(self.score.signals, counts=counts)
        reduced, state = self.rule.reduce_gradients(self.state, gradients, exchange, signals)
        exchange.confirm()
        if state is not self.state and bool(finite_rows(reduced).all()):  # fp16 may overflow
            self.state = state
        return reduced

    @property
    def sends_momentum(self) -> bool:
        """Whether followers need the leader's momentum."""
        return self.rule.momentum_policy == "interpolate"

    def reset_period(self) -> None:
        """Restart the count of steps until the next round."""
        self.state = replace(self.state, since=0)

    @property
    def local_center(self) -> Tensor:
        """The center of a rule whose state holds it."""
        center = self.rule.center(self.state)
        assert center is not None, "the rule says that its state has one"
        return center

    def state_dict(self) -> dict[str, Any]:
        """Return the state for checkpoints and joiners, without per-worker values such as losses."""
        state = None
        if self.state is not None:
            state = self.rule.state_dict(remap_rows(self.state, [0], joined=[0]))
        return {
            **self._describe(),
            "choice": self.choice.state_dict(),
            "totals": self.totals.state_dict(),
            "state": state,
            "coverage": (self.leader.snapshot or self).coverage.encode(),
            "server": self.server_state.state_dict(),
            "unfrozen": self.flat.unfrozen,
            "slow": self.auxiliary.state_dict(),
        }

    def _describe(self) -> dict[str, Any]:
        """Return what must be the same in every worker's state."""
        return {"rule": self.rule.name, "settings": self.rule.settings(), "wire": self.wire}

    def take_settings(self, values: Mapping[str, Any]) -> None:
        """Take the settings that a state has chosen. Raise UsageError if any others differ."""
        if values["rule"] == self.rule.name:
            self.choice.load_state_dict(values["choice"])
        for name, own in self._describe().items():
            if values[name] != own:
                raise UsageError(
                    f"This worker has sync {name} {own}, but the fleet has {values[name]}. Start it with "
                    "the run's original script and arguments."
                )

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Load a state that passes :meth:`take_settings`."""
        self.take_settings(values)
        self.totals.load_state_dict(values["totals"])
        indices = sorted({*self.flat.initial_indices, *values["unfrozen"]})
        if indices != self.flat.indices:
            self.flat.select(indices)
        if self.center_join is not None:
            self.center_join.withdraw()
        self.leader.snapshot = None
        self.coverage = Coverage.decode(values["coverage"])
        self.dropped = self.prepared = EMPTY
        self._awaits_admission = True
        self.state = None
        if values["state"] is not None:
            state = self.rule.load_state_dict(values["state"])
            self.state = remap_rows(state, [0], joined=[0])
        self.server_state.load_state_dict(values["server"])
        self.auxiliary.load_state_dict(values["slow"])
        self._move_to_device()
        self.score.reset()

    def read_row_state(self) -> dict[str, Tensor]:
        """Return what the rule keeps for this replica alone, which :meth:`state_dict` may leave out."""
        names = (entry.name for entry in fields(self.state) if "rows" in entry.metadata)
        return {name: value for name in names if (value := getattr(self.state, name)) is not None}

    def load_row_state(self, values: Mapping[str, Tensor]) -> None:
        """After :meth:`load_state_dict`, continue as that replica and not as a joiner."""
        self.state = replace(self.state, **values)
        self._move_to_device()
        self._awaits_admission = False

    def _move_to_device(self) -> None:
        """Move loaded tensors from the CPU to the weights' device where needed."""
        device = self.flat.flat.device
        size = self.flat.flat.numel()
        if self.server_state.value is not None:
            self.server_state.value = self.server_state.value.to(device)
        if self.state is not None and device.type != "cpu":
            moved = {
                entry.name: value.to(device)
                for entry in fields(self.state)
                if isinstance(value := getattr(self.state, entry.name), Tensor)
                and (
                    ON_WEIGHTS_DEVICE.items() <= entry.metadata.items()
                    or value.shape[1:] == (size,)
                )
            }
            self.state = replace(self.state, **moved)

    def _can_overwrite_weights(self, exchange: FleetExchange) -> bool:
        """A round may work in place only if nothing can fail after the leader's weights arrive."""
        travels = self.auxiliary.read().statistics and self.rule.statistics_policy != "own"
        is_known = all(one.score not in (None, inf) for one in exchange.reports.values())
        return self.flat.allows_in_place and is_known and not travels and not self.sends_momentum

    def _attempt(
        self, rule: SyncRule[Any], exchange: FleetExchange, signals: Signals
    ) -> tuple[Outcome[Any], AuxiliaryState | None]:
        """Run a round, retrying once with the next best worker if the leader fails.

        If that fails too, the others have probably received the first leader and moved on, so skip the
        round.
        """
        while True:
            try:
                outcome = rule.exchange_round(self.state, self.flat.x, exchange, signals)
                return outcome, self.follow_pulls(outcome, exchange)
            except LeaderLost as error:
                if self.verifies or self.rule.center_at == "state":
                    # Votes and means need all workers, so the whole sync point must be retried.
                    raise
                exchange.lost.add(error.rank)
                if len(exchange.lost) >= min(_LEADERS_TRIED, exchange.workers - 1):
                    state = replace(self.state, since=0)
                    event = Event(kind="lost_round", step=self.steps)
                    return Outcome(x=self.flat.x, state=state, events=(event,)), None

    def follow_pulls(self, outcome: Outcome[Any], exchange: Exchange) -> AuxiliaryState | None:
        """Return the momentum and statistics that follow an outcome's pulls, if it has any."""
        if not outcome.pulls:
            return None
        return apply_policies(self.rule, outcome, self.auxiliary.read(), exchange)

    def apply_outcome(self, outcome: Outcome[Any], aux_state: AuxiliaryState | None) -> None:
        """Change the replica. Nothing may fail after this."""
        self.flat.write(outcome.x)
        self.score.weights_changed()
        self.state = outcome.state
        if aux_state is not None:
            self.auxiliary.take(aux_state)


@dataclass(frozen=True, kw_only=True, eq=False)
class LeaderSnapshot:
    """A read-only copy of the leader's model.

    Attributes:
        worker: The leader's worker number.
        is_own: Whether this worker is the leader.
        row: ``[d]`` weights.
        statistics: Buffers by name, or None if they have not been broadcast.
        coverage: The positions that the workers had reported when it was taken.
    """

    worker: int
    is_own: bool
    row: Tensor
    statistics: Mapping[str, Tensor] | None = None
    coverage: Coverage = EMPTY

    def auxiliary_state(self, own: AuxiliaryState) -> AuxiliaryState:
        """Return the auxiliary state for these weights. A follower's momentum is zeroed."""
        statistics = own.statistics if self.statistics is None else self.statistics
        momentum = own.momentum
        if not self.is_own:
            momentum = {name: torch.zeros_like(buffer) for name, buffer in momentum.items()}
        return replace(own, momentum=momentum, statistics=statistics)


@dataclass
class LeaderTracker:
    """What a replica knows of the latest leader.

    Attributes:
        snapshot: Its model. If None, checkpoints and joiners get this replica's.
        exchange: The last one that has set ``snapshot``.
        has_led_own_round: Whether this replica led its latest background round.
    """

    snapshot: LeaderSnapshot | None = None
    exchange: FleetExchange | None = None
    has_led_own_round: bool = False


def keep_leader(rounds: SyncDriver, found: LeaderSnapshot | None, exchange: FleetExchange) -> None:
    """Keep the snapshot, if checkpoints hold the leader and there are several workers."""
    rounds.leader.snapshot = None
    rounds.leader.exchange = exchange
    if found and rounds.keeps_leader and exchange.workers > 1:
        # This replica may have moved toward the leader, even if the sync point fails later.
        rounds.coverage |= exchange.coverage
        rounds.leader.snapshot = replace(found, coverage=rounds.coverage)


def _record_leader(rounds: SyncDriver, outcome: Outcome[Any], exchange: FleetExchange) -> None:
    """Keep the leader's weights after a round, if this worker received and accepted them."""
    if exchange.workers == 1:
        keep_leader(rounds, None, exchange)
    if (worker := outcome.leader) is None:
        return
    is_own = worker == exchange.members[exchange.ranks[0]]
    row = None if outcome.is_leader_refused else exchange.received.get(worker)
    exchange.received.clear()
    if (center := rounds.rule.center(outcome.state)) is not None:
        row = center[0]
    elif is_own and row is None:
        row = read_published_row(rounds)
    leader_snapshot = None if row is None else LeaderSnapshot(worker=worker, is_own=is_own, row=row)
    keep_leader(rounds, leader_snapshot, exchange)


def read_published_row(rounds: SyncDriver) -> Tensor:
    """Return this replica's ``[d]`` weights as it has sent them, without a copy if the transport has one."""
    held = rounds.transport.passed
    own = rounds.flat.flat
    return own.clone() if held is None or held.dtype != own.dtype else held.to(own)
