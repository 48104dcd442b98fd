"""Apply a sync rule to one worker's model, and track the leader's model.

The worker that writes a checkpoint or serves a joiner may be a bad one. Under a leader rule, it therefore
hands out the leader's weights and statistics instead of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import fields, replace
from math import inf
from typing import Any, Literal

import torch
from torch import Tensor

from shoal.distributed.base import Meeting, MeetingWorld
from shoal.errors import DivergedError, UsageError
from shoal.fleet.rounds.exchange import FleetExchange, check_shapes
from shoal.fleet.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.rounds.late import LateExchange
from shoal.fleet.rounds.leading import Led, arrived, note_leader
from shoal.fleet.rounds.names import worker_number
from shoal.fleet.rounds.parameter_server import ServerSeat
from shoal.fleet.rounds.score import WorkerScore
from shoal.fleet.rounds.transport import Carrier, LeaderLost
from shoal.sync.asynchronous import sync_with_server
from shoal.sync.base import Event, Exchange, Outcome, Signals, SyncRule
from shoal.sync.policies import AuxiliaryState, apply_policies
from shoal.sync.scoring import finite_rows
from shoal.sync.stacked import Stacked, Wire
from shoal.sync.states import BESIDE_WEIGHTS, reseat
from shoal.sync.traffic import TrafficLog

_LEADERS_TRIED = 2


class Rounds:
    """Holds a sync rule's state and applies its results to the weights, momentum and buffers."""

    def __init__(
        self,
        rule: SyncRule[Any],
        *,
        flat: FlatWeights,
        beside: AuxiliaryStateView,
        world: MeetingWorld,
        carrier: Carrier,
        wire: Wire,
    ) -> None:
        self.rule, self.flat, self.carrier = rule, flat, carrier
        self.score = WorkerScore(rule, flat, beside)
        self.shards = "shared"
        self._may_reduce = rule.reduces_gradients
        self._warmup_steps = rule.capabilities.warmup_steps
        self.traffic = TrafficLog(nodes={}, is_listed=False)
        self.led: Led | None = None
        """The latest leader's model. If None, snapshots hold this worker's."""
        self._led_in: FleetExchange | None = None
        self.server_variable: Callable[[FleetExchange], Tensor] | None = None
        """Broadcasts the center at a sync point, when the parameter server is asynchronous."""
        self.beside, self._world = beside, world
        self._wire: Wire = wire
        self.seat = ServerSeat()
        self._state: Any = None
        self._quiet: Exchange = Stacked(1)

    @property
    def steps(self) -> int:
        """Optimizer steps counted by the rule."""
        return self._state.steps if self._state is not None else 0

    @property
    def since(self) -> int:
        """Steps since the last round."""
        return self._state.since if self._state is not None else 0

    @property
    def delivers(self) -> Literal["leader", "mean"]:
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
        outcome = self.rule.rest(self._state, self.flat.x, self._quiet)
        self._take(outcome, self._carried(outcome, self._quiet))
        if self.rule.period is None:
            # Without rounds, the snapshot would never be refreshed.
            self.led = None

    number = staticmethod(worker_number)
    """Maps a participant's name to its number in ``Exchange.members``."""

    def note(self) -> dict[str, object]:
        """Return this worker's metadata for a sync point."""
        exchanges_momentum = self.rule.momentum_policy == "interpolate"
        return {
            "score": self.score.report(self._state, shards=self.shards),
            "buffers": self.beside.buffer_names() if exchanges_momentum else [],
            "since": self.since,
            "lr": self.score.signals.lr,
            "visits": self.seat.visits if self.seat.value is not None else -1,
            "weights": self.carrier.address,
            "numbers": self.flat.flat.numel(),
        }

    def exchange(self, meeting: Meeting, newcomers: frozenset[str], key: str) -> FleetExchange:
        """Create the exchange for a sync point."""
        check_shapes(meeting, newcomers, self.flat.flat.numel())
        buffers = [note.get("buffers") for note in meeting.notes.values()]
        self.beside.expect(str(name) for told in buffers if isinstance(told, list) for name in told)
        self.carrier.begin_meeting()
        return FleetExchange(
            self._world,
            meeting,
            carrier=self.carrier,
            seat=self.seat,
            newcomers=newcomers,
            wire=self._wire,
            traffic=self.traffic,
            key=key,
            groups=self.rule.capabilities.groups,
            number=self.number,
        )

    @torch.no_grad()
    def settle_in(
        self, exchange: FleetExchange, newcomers: frozenset[str], *, is_new: bool
    ) -> None:
        """Initialize the rule, or admit ``newcomers``. ``is_new`` says whether this worker is one."""
        if self._state is None:
            self._state = self.rule.init(self.flat.x, exchange, self.flat.layout)
            exchange.confirm()
            exchange.commit()
        elif newcomers:
            exchange.is_welcoming = True
            rows = [0] if is_new else []
            x, self._state = self.rule.welcome(self._state, self.flat.x, rows, exchange)
            self.flat.write(x)
            self.score.weights_changed()
            exchange.is_welcoming = False
        self._quiet = exchange

    @torch.no_grad()
    def round(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """Run a synchronous round and return its events. A failed round changes nothing.

        Raises:
            ExchangeFailed: A peer failed.
            DivergedError: No worker can lead, or the round produced non-finite weights.
        """
        signals = self.score.round_signals()
        signals = replace(
            signals, lr=exchange.common_lr(signals.lr), gives_x=self._gives_x(exchange)
        )
        outcome, carried = self._attempt(exchange, signals)
        exchange.confirm()
        if not self.rule.capabilities.recovers_nonfinite and not bool(finite_rows(outcome.x).all()):
            raise DivergedError(
                f"The weights are not finite after the round of {self.rule.name} at step {self.steps}, "
                "because one worker diverged. Resume from the last checkpoint with a smaller lr and "
                "keep_lr=False, or use Leader, which replaces such a worker."
            )
        exchange.commit()
        note_leader(self, outcome, exchange)
        self._take(outcome, carried)
        return outcome.events

    @torch.no_grad()
    def reduce(self, exchange: FleetExchange, gradients: Tensor, samples: float) -> Tensor:
        """Exchange ``[1, d]`` gradients through the rule."""
        counts = torch.tensor([float(samples)], dtype=torch.float64)
        signals = replace(self.score.signals, counts=counts)
        reduced, state = self.rule.reduce_gradients(self._state, gradients, exchange, signals)
        exchange.confirm()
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
    def late_round(self, exchange: LateExchange) -> tuple[Event, ...]:
        """Run an asynchronous round against a downloaded snapshot, without restarting the period."""
        # The snapshot has fully arrived, so the round can work in place.
        signals = replace(self.score.round_signals(), gives_x=self.flat.allows_in_place)
        outcome = self.rule.exchange_round(self._state, self.flat.x, exchange, signals)
        carried = None
        if outcome.pulls:
            momentum, statistics = self.beside.part_names(momentum=self.sends_momentum)
            exchange.expect([*momentum, *statistics])
            carried = apply_policies(self.rule, outcome, self.beside.carried(), exchange)
        is_refused = any(event.kind == "refused" for event in outcome.events)
        self.led = None if is_refused else arrived(self, exchange)
        since = self._state.since
        outcome = replace(outcome, state=replace(outcome.state, since=since))
        self._take(outcome, carried)
        return outcome.events

    @torch.no_grad()
    def visit(self, exchange: Exchange) -> tuple[Event, ...]:
        """Run an asynchronous round with the parameter server. A failed round changes nothing."""
        outcome = sync_with_server(
            self.rule, self._state, self.flat.x, exchange, self.score.signals
        )
        self._take(outcome, self._carried(outcome, exchange))
        return outcome.events

    def center(self, exchange: FleetExchange) -> Tensor:
        """Return the rule's ``[1, d]`` center variable. This is a collective call."""
        if self.rule.center_at == "server":
            return (self.server_variable or FleetExchange.server_variable)(exchange)
        center = self.rule.center(self._state)
        assert center is not None, "the rule says that its state has one"
        return center

    def led_in(self, exchange: FleetExchange) -> Led | None:
        """Return the leader snapshot if it was taken during this exchange."""
        return self.led if self._led_in is exchange else None

    def note_led(self, led: Led | None, exchange: FleetExchange) -> None:
        """Keep the leader snapshot, if the leader is the output model and there are several workers."""
        is_kept = self.delivers == "leader" and exchange.workers > 1
        self.led, self._led_in = led if is_kept else None, exchange

    def state_dict(self) -> dict[str, Any]:
        """Return the state for checkpoints and joiners, without per-worker values such as losses."""
        state = None
        if self._state is not None:
            state = self.rule.state_dict(reseat(self._state, [0], joined=[0]))
        return {
            "rule": self.rule.name,
            "settings": self.rule.settings(),
            "wire": self._wire,
            "state": state,
            "server": self.seat.state_dict(),
            "slow": self.beside.state_dict(),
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
        self._state = None
        if values["state"] is not None:
            state = self.rule.load_state_dict(values["state"])
            self._state = reseat(state, [0], joined=[0])
        self.seat.load_state_dict(values["server"])
        self.beside.load_state_dict(values["slow"])
        self._place()
        self.score.reset()

    def own_score(self) -> float:
        """Return this worker's score for choosing the output model."""
        return self.score.for_output_model(shards=self.shards)

    def _place(self) -> None:
        """Move loaded tensors from the CPU to the weights' device where needed."""
        device, size = self.flat.flat.device, self.flat.flat.numel()
        if self.seat.value is not None:
            self.seat.value = self.seat.value.to(device)
        if self._state is not None and device.type != "cpu":
            moved = {
                entry.name: value.to(device)
                for entry in fields(self._state)
                if isinstance(value := getattr(self._state, entry.name), Tensor)
                and (BESIDE_WEIGHTS.items() <= entry.metadata.items() or value.shape[1:] == (size,))
            }
            self._state = replace(self._state, **moved)

    def _gives_x(self, exchange: FleetExchange) -> bool:
        """A round may work in place only if nothing can fail after the leader's weights arrive."""
        travels = self.beside.carried().statistics and self.rule.statistics_policy != "own"
        told = [note.get("score") for note in exchange.meeting.notes.values()]
        is_known = all(isinstance(score, int | float) and score != inf for score in told)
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
                return outcome, self._carried(outcome, exchange)
            except LeaderLost as error:
                if self.verifies:
                    # The others may be voting on that leader, so the whole sync point must be retried.
                    raise
                exchange.lost.add(error.rank)
                if len(exchange.lost) >= min(_LEADERS_TRIED, exchange.workers - 1):
                    state = replace(self._state, since=0)
                    event = Event(kind="lost_round", step=self.steps)
                    return Outcome(x=self.flat.x, state=state, events=(event,)), None

    def _carried(self, outcome: Outcome[Any], exchange: Exchange) -> AuxiliaryState | None:
        if not outcome.pulls:
            return None
        return apply_policies(self.rule, outcome, self.beside.carried(), exchange)

    def _take(self, outcome: Outcome[Any], carried: AuxiliaryState | None) -> None:
        self.flat.write(outcome.x)
        self.score.weights_changed()
        self._state = outcome.state
        if carried is not None:
            self.beside.take(carried)
