"""Apply a sync rule to one worker's model, and track the leader's model.

The worker that writes a checkpoint or serves a joiner may be a bad one. Under a leader rule, it therefore
hands out the leader's weights and statistics instead of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields, replace
from math import inf, isfinite, nan
from typing import Any, Literal

import torch
from torch import Tensor

from shoal.distributed.base import SyncPoint, SyncPointWorld
from shoal.errors import DivergedError, UsageError
from shoal.fleet.rounds.exchange import FleetExchange, SnapshotExchange, check_shapes, worker_number
from shoal.fleet.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.rounds.parameter_server import ParameterServer
from shoal.fleet.rounds.score import WorkerScore
from shoal.fleet.rounds.transport import BroadcastTransport, LeaderLost
from shoal.sync.asynchronous import sync_with_server
from shoal.sync.base import Event, Exchange, Outcome, Pull, Signals, SyncRule
from shoal.sync.policies import AuxiliaryState, apply_policies, merge_statistics
from shoal.sync.powersgd import PowerSGD
from shoal.sync.scoring import accepts_leader, choose_leader, finite_rows
from shoal.sync.stacked import Stacked, Wire
from shoal.sync.states import ON_WEIGHTS_DEVICE, remap_rows
from shoal.sync.traffic import TrafficLog

_LEADERS_TRIED = 2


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
        self.rule, self.flat, self.transport = rule, flat, transport
        self.score = WorkerScore(rule, flat, auxiliary)
        self.shards = "shared"
        self.can_add_parameters = False
        """Whether weights travel only at sync points, where all workers agree on their layout."""
        self._initial_indices, self._initial_size = set(flat.indices), flat.flat.numel()
        self._may_reduce = rule.reduces_gradients
        self._warmup_steps = rule.capabilities.warmup_steps
        self.traffic = TrafficLog(nodes={}, is_listed=False)
        self.leader_snapshot: LeaderSnapshot | None = None
        """The latest leader's model. If None, snapshots hold this worker's."""
        self.is_async_leader = False
        """Whether this worker led its latest asynchronous round."""
        self._leader_exchange: FleetExchange | None = None
        self.server_variable: Callable[[FleetExchange], Tensor] | None = None
        """Broadcasts the center at a sync point, when the parameter server is asynchronous."""
        self.auxiliary, self._world = auxiliary, world
        self._wire: Wire = wire
        self.server_state = ParameterServer()
        self._state: Any = None
        self._last_exchange: Exchange = Stacked(1)

    @property
    def steps(self) -> int:
        """Optimizer steps counted by the rule."""
        return self._state.steps if self._state is not None else 0

    @property
    def since(self) -> int:
        """Steps since the last round."""
        return self._state.since if self._state is not None else 0

    @property
    def default_output(self) -> Literal["leader", "mean"]:
        """The default output model."""
        return self.rule.capabilities.default_output

    @property
    def is_due(self) -> bool:
        """Whether a round is due."""
        return self._state is not None and self.rule.is_due(self._state)

    @property
    def verifies(self) -> bool:
        """Whether followers score a leader themselves."""
        return self.score.probe is not None and self.rule.capabilities.verify

    @property
    def reduces(self) -> bool:
        """Whether the rule exchanges gradients in the next step."""
        if not self._may_reduce or self._state is None:
            return False
        return (
            self.rule.period is None
            or self._warmup_steps is None
            or self.steps < self._warmup_steps
        )

    @property
    def steps_to_round(self) -> int | None:
        """Steps until the next exchange, or None if there will be none."""
        period = self.rule.period
        if self.reduces:
            return 1
        if period is None:
            return None
        state, steps = self._state, 0
        while steps < period and not self.rule.is_due(state):
            state, steps = self.rule.observe(state, Signals()), steps + 1
        return max(1, steps)

    @torch.no_grad()
    def before_step(self) -> None:
        """Move the weights to where the rule takes the next gradient."""
        if self._state is not None:
            x, self._state = self.rule.before_step(self._state, self.flat.x)
            self.flat.write(x)

    def observe(self, *, lr: float, loss: float, samples: int) -> None:
        """Count one optimizer step, which may have had no samples."""
        signals = self.score.observe(lr=lr, loss=loss, samples=samples)
        self._state = self.rule.observe(self._state, signals)

    @torch.no_grad()
    def rest(self) -> None:
        """Finish a step that has no round."""
        outcome = self.rule.rest(self._state, self.flat.x, self._last_exchange)
        self._apply_outcome(outcome, self._apply_policies(outcome, self._last_exchange))
        if self.rule.period is None:
            # Without rounds, the snapshot would never be refreshed.
            self.leader_snapshot = None

    @torch.no_grad()
    def add_parameters(self, indices: Iterable[int]) -> None:
        """Start exchanging parameters that have been frozen, and therefore equal, on all workers.

        Their part of the rule's state starts as at the beginning of a run, so this needs no peer.
        """
        flat, old = self.flat, self.flat.indices
        if not (added := set(indices).difference(old)):
            return
        is_partitioned = isinstance(self.rule, PowerSGD) or self.rule.capabilities.fragments > 1
        if is_partitioned or not self.can_add_parameters:
            raise UsageError(
                f"Parameter {flat.name_of(min(added))} was frozen at shoal.init. With PowerSGD, "
                "fragments, trigger='background' or --groups, the exchanged parameters are fixed there. "
                "To unfreeze it during the run, freeze it just after shoal.init instead of before."
            )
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
        for entry in fields(self._state):
            value, initial = getattr(self._state, entry.name), getattr(fresh, entry.name)
            if isinstance(value, Tensor) and value.shape[1:] == (sum(sizes),):
                initial = flat.x if initial is None else initial  # an earlier copy of the weights
                if initial.shape != value.shape:
                    self._state = replace(self._state, **{entry.name: widen(value, initial)})
        if self.server_state.value is not None:
            self.server_state.value = widen(self.server_state.value, flat.x)
        if (leader := self.leader_snapshot) is not None:
            self.leader_snapshot = replace(leader, row=widen(leader.row, flat.flat))
        slow = [(name.partition("."), v) for name, v in self.auxiliary.state_dict().items()]
        self.auxiliary.load_state_dict({f"{places[int(n)]}.{key}": v for (n, _, key), v in slow})

    def _unfrozen(self) -> list[int]:
        return [i for i in self.flat.indices if i not in self._initial_indices]

    number = staticmethod(worker_number)
    """Maps a participant's name to its number in ``Exchange.members``."""

    def metadata(self) -> dict[str, object]:
        """Return this worker's metadata for a sync point."""
        exchanges_momentum = self.rule.momentum_policy == "interpolate"
        return {
            "score": self.score.report(self._state, shards=self.shards),
            "buffers": self.auxiliary.buffer_names() if exchanges_momentum else [],
            "since": self.since,
            "lr": self.score.signals.lr,
            "visits": self.server_state.version if self.server_state.value is not None else -1,
            "weights": self.transport.address,
            "numbers": self._initial_size,
            "unfrozen": format(sum(1 << i for i in self._unfrozen()), "x"),
        }

    def exchange(self, sync_point: SyncPoint, joiners: frozenset[str], key: str) -> FleetExchange:
        """Create the exchange for a sync point."""
        check_shapes(sync_point, joiners, self._initial_size)
        for name in sync_point.notes.keys() - joiners:
            if mask := int(str(sync_point.notes[name].get("unfrozen", 0)), 16):
                self.add_parameters(i for i in range(mask.bit_length()) if mask >> i & 1)
        buffers = [note.get("buffers") for note in sync_point.notes.values()]
        self.auxiliary.expect(
            str(name) for reported in buffers if isinstance(reported, list) for name in reported
        )
        self.transport.begin_sync()
        return FleetExchange(
            self._world,
            sync_point,
            transport=self.transport,
            server_state=self.server_state,
            joiners=joiners,
            wire=self._wire,
            traffic=self.traffic,
            key=key,
            groups=self.rule.capabilities.groups,
            number=self.number,
        )

    @torch.no_grad()
    def admit(self, exchange: FleetExchange, joiners: frozenset[str], *, is_new: bool) -> None:
        """Initialize the rule, or admit ``joiners``. ``is_new`` says whether this worker is one."""
        if self._state is None:
            self._state = self.rule.init(self.flat.x, exchange, self.flat.layout)
            exchange.confirm()
            exchange.commit()
        elif joiners:
            exchange.is_admitting = True
            rows = [0] if is_new else []
            x, self._state = self.rule.welcome(self._state, self.flat.x, rows, exchange)
            self.flat.write(x)
            self.score.weights_changed()
            exchange.is_admitting = False
        self._last_exchange = exchange

    @torch.no_grad()
    def round(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """Run a synchronous round and return its events. A failed round changes nothing.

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
        outcome, aux_state = self._attempt(exchange, signals)
        exchange.confirm()
        if not self.rule.capabilities.recovers_nonfinite and not bool(finite_rows(outcome.x).all()):
            raise DivergedError(
                f"The weights are not finite after the round of {self.rule.name} at step {self.steps}, "
                "because one worker diverged. Resume from the last checkpoint with a smaller lr and "
                "keep_lr=False, or use LeaderGated or Leader, which replace such a worker."
            )
        exchange.commit()
        _record_leader(self, outcome, exchange)
        self._apply_outcome(outcome, aux_state)
        return outcome.events

    @torch.no_grad()
    def reduce(self, exchange: FleetExchange, gradients: Tensor, samples: float) -> Tensor:
        """Exchange ``[1, d]`` gradients through the rule."""
        counts = torch.tensor([float(samples)], dtype=torch.float64)
        signals = replace(self.score.signals, counts=counts)
        reduced, state = self.rule.reduce_gradients(self._state, gradients, exchange, signals)
        exchange.confirm()
        if state is not self._state and bool(finite_rows(reduced).all()):  # fp16 may overflow
            self._state = state
        return reduced

    @property
    def wire_name(self) -> str:
        """The wire format as the weight server names it."""
        return "bf16" if self._wire == "bf16" else "fp32"

    @property
    def sends_momentum(self) -> bool:
        """Whether followers need the leader's momentum."""
        return self.rule.momentum_policy == "interpolate"

    def reset_period(self) -> None:
        """Restart the count of steps until the next round."""
        self._state = replace(self._state, since=0)

    @torch.no_grad()
    def run_snapshot_round(self, exchange: SnapshotExchange) -> tuple[Event, ...]:
        """Run an asynchronous round against a downloaded snapshot, without restarting the period."""
        # The snapshot has fully arrived, so the round can work in place.
        signals = replace(self.score.round_signals(), gives_x=self.flat.allows_in_place)
        outcome = self.rule.exchange_round(self._state, self.flat.x, exchange, signals)
        aux_state = None
        if outcome.pulls:
            momentum, statistics = self.auxiliary.part_names(momentum=self.sends_momentum)
            exchange.expect([*momentum, *statistics])
            aux_state = apply_policies(self.rule, outcome, self.auxiliary.read(), exchange)
        is_refused = any(event.kind == "refused" for event in outcome.events)
        self.leader_snapshot = None if is_refused else _downloaded_leader(self, exchange)
        self.is_async_leader = exchange.row is None
        since = self._state.since
        outcome = replace(outcome, state=replace(outcome.state, since=since))
        self._apply_outcome(outcome, aux_state)
        return outcome.events

    @torch.no_grad()
    def run_server_round(self, exchange: Exchange) -> tuple[Event, ...]:
        """Run an asynchronous round with the parameter server. A failed round changes nothing."""
        outcome = sync_with_server(
            self.rule, self._state, self.flat.x, exchange, self.score.signals
        )
        self._apply_outcome(outcome, self._apply_policies(outcome, exchange))
        return outcome.events

    def center(self, exchange: FleetExchange) -> Tensor:
        """Return the rule's ``[1, d]`` center variable. This is a collective call."""
        if self.rule.center_at == "server":
            return (self.server_variable or FleetExchange.server_variable)(exchange)
        center = self.rule.center(self._state)
        assert center is not None, "the rule says that its state has one"
        return center

    def leader_from(self, exchange: FleetExchange) -> LeaderSnapshot | None:
        """Return the leader snapshot if it was taken during this exchange."""
        return self.leader_snapshot if self._leader_exchange is exchange else None

    def set_leader(self, leader_snapshot: LeaderSnapshot | None, exchange: FleetExchange) -> None:
        """Keep the leader snapshot, if the leader is the output model and there are several workers."""
        should_keep = self.default_output == "leader" and exchange.workers > 1
        self.leader_snapshot, self._leader_exchange = (
            leader_snapshot if should_keep else None,
            exchange,
        )

    def state_dict(self) -> dict[str, Any]:
        """Return the state for checkpoints and joiners, without per-worker values such as losses."""
        state = None
        if self._state is not None:
            state = self.rule.state_dict(remap_rows(self._state, [0], joined=[0]))
        return {
            "rule": self.rule.name,
            "settings": self.rule.settings(),
            "wire": self._wire,
            "state": state,
            "server": self.server_state.state_dict(),
            "unfrozen": self._unfrozen(),
            "slow": self.auxiliary.state_dict(),
        }

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Load a state, raising UsageError if its rule, settings or wire format differ."""
        for name, own in (
            ("rule", self.rule.name),
            ("settings", self.rule.settings()),
            ("wire", self._wire),
        ):
            if values[name] != own:
                raise UsageError(
                    f"This worker has sync {name} {own}, but the fleet has {values[name]}. Start it with "
                    "the run's original script and arguments."
                )
        indices = sorted({*self._initial_indices, *values.get("unfrozen", ())})
        if indices != self.flat.indices:
            self.flat.select(indices)
            self.leader_snapshot = None
        self._state = None
        if values["state"] is not None:
            state = self.rule.load_state_dict(values["state"])
            self._state = remap_rows(state, [0], joined=[0])
        self.server_state.load_state_dict(values["server"])
        self.auxiliary.load_state_dict(values["slow"])
        self._move_to_device()
        self.score.reset()

    def own_score(self) -> float:
        """Return this worker's score for choosing the output model."""
        return self.score.for_output_model(shards=self.shards)

    def _move_to_device(self) -> None:
        """Move loaded tensors from the CPU to the weights' device where needed."""
        device, size = self.flat.flat.device, self.flat.flat.numel()
        if self.server_state.value is not None:
            self.server_state.value = self.server_state.value.to(device)
        if self._state is not None and device.type != "cpu":
            moved = {
                entry.name: value.to(device)
                for entry in fields(self._state)
                if isinstance(value := getattr(self._state, entry.name), Tensor)
                and (
                    ON_WEIGHTS_DEVICE.items() <= entry.metadata.items()
                    or value.shape[1:] == (size,)
                )
            }
            self._state = replace(self._state, **moved)

    def _can_overwrite_weights(self, exchange: FleetExchange) -> bool:
        """A round may work in place only if nothing can fail after the leader's weights arrive."""
        travels = self.auxiliary.read().statistics and self.rule.statistics_policy != "own"
        reported = [note.get("score") for note in exchange.sync_point.notes.values()]
        is_known = all(isinstance(score, int | float) and score != inf for score in reported)
        return self.flat.allows_in_place and is_known and not travels and not self.sends_momentum

    def _attempt(
        self, exchange: FleetExchange, signals: Signals
    ) -> tuple[Outcome[Any], AuxiliaryState | None]:
        """Run a round, retrying once with the next best worker if the leader fails.

        If that fails too, the others have probably received the first leader and moved on, so skip the
        round.
        """
        while True:
            try:
                outcome = self.rule.exchange_round(self._state, self.flat.x, exchange, signals)
                return outcome, self._apply_policies(outcome, exchange)
            except LeaderLost as error:
                if self.verifies or self.rule.center_at == "state":
                    # Votes and means need all workers, so the whole sync point must be retried.
                    raise
                exchange.lost.add(error.rank)
                if len(exchange.lost) >= min(_LEADERS_TRIED, exchange.workers - 1):
                    state = replace(self._state, since=0)
                    event = Event(kind="lost_round", step=self.steps)
                    return Outcome(x=self.flat.x, state=state, events=(event,)), None

    def _apply_policies(self, outcome: Outcome[Any], exchange: Exchange) -> AuxiliaryState | None:
        if not outcome.pulls:
            return None
        return apply_policies(self.rule, outcome, self.auxiliary.read(), exchange)

    def _apply_outcome(self, outcome: Outcome[Any], aux_state: AuxiliaryState | None) -> None:
        self.flat.write(outcome.x)
        self.score.weights_changed()
        self._state = outcome.state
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
    """

    worker: int
    is_own: bool
    row: Tensor
    statistics: Mapping[str, Tensor] | None = None

    def auxiliary_state(self, own: AuxiliaryState) -> AuxiliaryState:
        """Return the auxiliary state for these weights. A follower's momentum is zeroed."""
        statistics = own.statistics if self.statistics is None else self.statistics
        momentum = own.momentum
        if not self.is_own:
            momentum = {name: torch.zeros_like(buffer) for name, buffer in momentum.items()}
        return replace(own, momentum=momentum, statistics=statistics)


@torch.no_grad()
def broadcast_leader(rounds: SyncDriver, exchange: FleetExchange, *, step: int) -> LeaderSnapshot:
    """Choose the leader and broadcast whatever workers lack of its model. This is a collective call.

    With ``verify``, a leader that most followers reject is skipped.

    Raises:
        DivergedError: No worker has a finite score and finite weights.
        ExchangeFailed: A peer failed.
    """
    found = rounds.leader_from(exchange)
    if not _is_common(found, exchange) or found is None:
        found = _elect_and_broadcast(rounds, exchange, step=step)
    if found.statistics is None:
        sources = (exchange.members.index(found.worker),) * exchange.workers
        pull = Pull(toward="workers", fraction=1.0, rows=(0,), sources=sources)
        own = rounds.auxiliary.read().statistics
        found = replace(found, statistics=merge_statistics("leader", own, pull, exchange))
    rounds.set_leader(found, exchange)
    return found


@torch.no_grad()
def load_leader(rounds: SyncDriver, leader_snapshot: LeaderSnapshot) -> None:
    """Replace this worker's model with the leader's, with zero momentum."""
    rounds.flat.write(leader_snapshot.row.unsqueeze(0))
    rounds.auxiliary.take(leader_snapshot.auxiliary_state(rounds.auxiliary.read()))


def _record_leader(rounds: SyncDriver, outcome: Outcome[Any], exchange: FleetExchange) -> None:
    """Keep the leader's weights after a round, if this worker received and accepted them."""
    found = [event for event in outcome.events if event.kind == "round"]
    if exchange.workers == 1:
        rounds.set_leader(None, exchange)
    if not found or "leader" not in found[-1].values:
        return
    worker = int(str(found[-1].values["leader"]))
    is_own = worker == exchange.members[exchange.ranks[0]]
    refused = [e.values["leader"] for e in outcome.events if e.kind == "refused"]
    row = exchange.received.get(worker) if worker not in refused else None
    exchange.received.clear()
    if (center := rounds.rule.center(outcome.state)) is not None:
        row = center[0]
    elif is_own:
        row = _published_row(rounds)
    leader_snapshot = None if row is None else LeaderSnapshot(worker=worker, is_own=is_own, row=row)
    rounds.set_leader(leader_snapshot, exchange)


def _published_row(rounds: SyncDriver) -> Tensor:
    held = rounds.transport.passed
    return rounds.flat.flat.clone() if held is None else held.to(rounds.flat.flat)


def _is_common(found: LeaderSnapshot | None, exchange: FleetExchange) -> bool:
    """Return whether all workers hold a snapshot of the same leader."""
    reported = [inf, inf] if found is None else [float(found.worker), -float(found.worker)]
    seen = exchange.largest(torch.tensor([reported], dtype=torch.float64))[0].tolist()
    return seen[0] == -seen[1]


def _elect_and_broadcast(
    rounds: SyncDriver, exchange: FleetExchange, *, step: int
) -> LeaderSnapshot:
    scores = exchange.scores([rounds.own_score()])
    refused: list[tuple[int, LeaderSnapshot]] = []
    while not refused or any(map(isfinite, scores)):
        rank = choose_leader(scores, step=step)
        row = exchange.from_workers(rounds.flat.x, (rank,) * exchange.workers)[0]
        is_own = rank == exchange.ranks[0]
        row = _published_row(rounds) if is_own else row
        found = LeaderSnapshot(worker=exchange.members[rank], is_own=is_own, row=row)
        refusals = _count_rejections(rounds, exchange, row, rank) if rounds.verifies else 0
        if 2 * refusals <= exchange.workers - 1:
            return found
        refused.append((refusals, found))
        scores[rank] = nan
    return min(refused, key=lambda one: one[0])[1]


def _count_rejections(rounds: SyncDriver, exchange: FleetExchange, row: Tensor, rank: int) -> int:
    assert rounds.score.probe is not None
    refuses = False
    if rank != exchange.ranks[0]:
        judged = rounds.score.probe.judge(torch.stack([row, rounds.flat.x[0]]))
        refuses = not accepts_leader(*judged)
    share = exchange.mean(torch.tensor([[float(refuses)]]))
    return round(float(share) * exchange.workers)


def _downloaded_leader(rounds: SyncDriver, exchange: SnapshotExchange) -> LeaderSnapshot | None:
    """Return the downloaded leader snapshot, or None if this worker leads."""
    row = exchange.row
    if row is None:
        return None
    _, statistics = rounds.auxiliary.part_names(momentum=False)
    exchange.expect(statistics)
    sources = (exchange.leader,) * exchange.workers
    pull = Pull(toward="workers", fraction=1.0, rows=(0,), sources=sources)
    return LeaderSnapshot(
        worker=exchange.members[exchange.leader],
        is_own=False,
        row=row.to(rounds.flat.flat),
        statistics=merge_statistics("leader", rounds.auxiliary.read().statistics, pull, exchange),
    )
