"""A sync rule in one worker's process: its state, its rounds, and everything that follows the weights."""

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
    """One worker's part in the rounds of ``rule``.

    Args:
        rule: the sync rule.
        flat: this worker's weights.
        beside: its momentum and statistics.
        world: in which the workers meet.
        carrier: of weights.
        wire: ``"full"`` or ``"bf16"``.
    """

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
        """What this worker says of its weights."""
        self.shards = "shared"
        """``"fixed"`` where each worker has its own part of the data."""
        self._may_reduce = rule.reduces_gradients
        self._warmup_steps = rule.capabilities.warmup_steps
        self.traffic = TrafficLog(nodes={}, is_listed=False)
        self.led: Led | None = None
        """The model that led in the last round or delivery, for snapshots; None: they hold this worker's."""
        self._led_in: FleetExchange | None = None
        self.server_variable: Callable[[FleetExchange], Tensor] | None = None
        """Brings it to all in a meeting where it is visited in the background; None: the meeting has it."""
        self.beside, self._world = beside, world
        self._wire: Wire = wire
        self.seat = ServerSeat()
        """This worker's view of the server variable."""
        self._state: Any = None
        self._quiet: Exchange = Stacked(1)

    # -- a worker's own steps -------------------------------------------------------------------------

    @property
    def steps(self) -> int:
        """Optimizer steps counted by the rule."""
        return self._state.steps if self._state is not None else 0

    @property
    def since(self) -> int:
        """Of them, those since the last round."""
        return self._state.since if self._state is not None else 0

    @property
    def delivers(self) -> Literal["leader", "mean"]:
        """The model that a fleet under this rule delivers, unless asked for another."""
        return self.rule.capabilities.default_output

    @property
    def is_due(self) -> bool:
        """Whether a round falls due after the steps counted so far."""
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
        # A rule with rounds may do so in a warm-up only.
        return (
            self.rule.period is None
            or self._warmup_steps is None
            or self.steps < self._warmup_steps
        )

    @property
    def steps_to_round(self) -> int | None:
        """Steps until one does; None: the rule has no rounds."""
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
        """Bring the weights to where the coming gradient is taken."""
        if self._state is not None:
            x, self._state = self.rule.before_step(self._state, self.flat.x)
            self.flat.write(x)

    def observe(self, *, lr: float, loss: float, samples: int) -> None:
        """Count one optimizer step, of this many samples; it may be none."""
        signals = self.score.observe(lr=lr, loss=loss, samples=samples)
        self._state = self.rule.observe(self._state, signals)

    @torch.no_grad()
    def rest(self) -> None:
        """What follows a step without a round."""
        outcome = self.rule.rest(self._state, self.flat.x, self._quiet)
        self._take(outcome, self._carried(outcome, self._quiet))
        if self.rule.period is None:
            self.led = None  # no round would ever renew it

    # -- meetings -------------------------------------------------------------------------------------

    number = staticmethod(worker_number)
    """What the rule calls a worker, from its name."""

    def note(self) -> dict[str, object]:
        """What this worker tells the others when they meet."""
        exchanges_momentum = self.rule.momentum_policy == "interpolate"
        return {
            "score": self.score.tell(self._state, shards=self.shards),
            "buffers": self.beside.buffer_names() if exchanges_momentum else [],
            "since": self.since,
            "lr": self.score.signals.lr,
            "visits": self.seat.visits if self.seat.value is not None else -1,
            "weights": self.carrier.address,
            "numbers": self.flat.flat.numel(),
        }

    def exchange(self, meeting: Meeting, newcomers: frozenset[str], key: str) -> FleetExchange:
        """The exchange of one meeting."""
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
        """Begin with the rule, or welcome those that came late.

        Args:
            exchange: of the meeting.
            newcomers: who has just been given a state.
            is_new: whether this worker is one of them.
        """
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
        """Hold one round; nothing is changed unless it succeeds.

        Returns:
            What is worth a line.

        Raises:
            ExchangeFailed: it did not; weights and state are as before.
            DivergedError: no worker is fit to go on from, or the rule has spread what is not finite.
        """
        signals = self.score.judged()
        signals = replace(
            signals, lr=exchange.common_lr(signals.lr), gives_x=self._gives_x(exchange)
        )
        outcome, carried = self._attempt(exchange, signals)
        exchange.confirm()
        if not self.rule.capabilities.recovers_nonfinite and not bool(finite_rows(outcome.x).all()):
            raise DivergedError(
                f"weights = not finite after the round of {self.rule.name} at step {self.steps}; the rule has "
                "spread what one worker's were; resume from the last checkpoint with a smaller "
                "lr and keep_lr=False, or use Leader, which replaces such a worker"
            )
        exchange.commit()
        note_leader(self, outcome, exchange)
        self._take(outcome, carried)
        return outcome.events

    @torch.no_grad()
    def reduce(self, exchange: FleetExchange, gradients: Tensor, samples: int) -> Tensor:
        """The gradients ``[1, d]`` that the optimizer is given."""
        counts = torch.tensor([float(samples)], dtype=torch.float64)
        signals = replace(self.score.signals, counts=counts)
        reduced, state = self.rule.reduce_gradients(self._state, gradients, exchange, signals)
        exchange.confirm()
        self._state = state
        return reduced

    @property
    def wire_name(self) -> str:
        """How weights travel, as the weights' server calls it."""
        return "bf16" if self._wire == "bf16" else "fp32"

    @property
    def sends_momentum(self) -> bool:
        """Whether followers ask for a leader's momentum."""
        return self.rule.momentum_policy == "interpolate"

    def reset_period(self) -> None:
        """Count the steps to the next round anew."""
        self._state = replace(self._state, since=0)

    @torch.no_grad()
    def late_round(self, exchange: LateExchange) -> tuple[Event, ...]:
        """A round by oneself, with a snapshot that came in the background; the period goes on.

        Raises:
            DivergedError: no worker is fit to follow.
        """
        signals = replace(self.score.judged(), gives_x=self.flat.is_given)  # all of it is here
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
        """A round by oneself at the server; nothing is changed unless it succeeds."""
        outcome = sync_with_server(
            self.rule, self._state, self.flat.x, exchange, self.score.signals
        )
        self._take(outcome, self._carried(outcome, exchange))
        return outcome.events

    # -- which models ---------------------------------------------------------------------------------

    def center(self, exchange: FleetExchange) -> Tensor:
        """``[1, d]``, the average that the rule itself keeps, in a meeting: the same bits on all workers.

        Raises:
            ExchangeFailed: a peer was lost.
        """
        if self.rule.center_at == "server":
            return (self.server_variable or FleetExchange.server_variable)(exchange)
        center = self.rule.center(self._state)
        assert center is not None, "the rule says that its state has one"
        return center

    # -- who leads ------------------------------------------------------------------------------------

    def led_in(self, exchange: FleetExchange) -> Led | None:
        """The leader, if it was found in this very meeting."""
        return self.led if self._led_in is exchange else None

    def note_led(self, led: Led | None, exchange: FleetExchange) -> None:
        """Keep the leader's model, if this is a rule that keeps workers apart, and there are some."""
        is_kept = self.delivers == "leader" and exchange.workers > 1
        self.led, self._led_in = led if is_kept else None, exchange

    # -- the state ------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """For newcomers and checkpoints: nothing of what is a worker's own, such as its last losses."""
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
        """Begin where another worker stands; what is a worker's own begins anew.

        Raises:
            UsageError: its sync rule is another, or has other settings.
        """
        for name, own in (
            ("rule", self.rule.name),
            ("settings", self.rule.settings()),
            ("wire", self._wire),
        ):
            if values[name] != own:
                raise UsageError(
                    f"sync {name} = {own}, but the fleet's is {values[name]}; all workers exchange alike; "
                    "start this worker with the run's own script and arguments"
                )
        self._state = None
        if values["state"] is not None:
            state = self.rule.load_state_dict(values["state"])
            self._state = reseat(state, [0], joined=[0])
        self.seat.load_state_dict(values["server"])
        self.beside.load_state_dict(values["slow"])
        self._place()
        self.score.forget()

    def own_score(self) -> float:
        """This worker's score, for choosing which model is delivered."""
        return self.score.for_delivery(shards=self.shards)

    # -- parts ----------------------------------------------------------------------------------------

    def _place(self) -> None:
        """States that have travelled lie on the CPU; what is computed with the weights belongs beside them."""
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
        """Whether a round may write over the weights: nothing of it can fail once a leader's have come."""
        travels = self.beside.carried().statistics and self.rule.statistics_policy != "own"
        told = [note.get("score") for note in exchange.meeting.notes.values()]
        is_known = all(isinstance(score, int | float) and score != inf for score in told)
        return self.flat.is_given and is_known and not travels and not self.sends_momentum

    def _attempt(
        self, exchange: FleetExchange, signals: Signals
    ) -> tuple[Outcome[Any], AuxiliaryState | None]:
        """A round; when a leader is lost in it, one with the next best.

        When that one's weights do not come either, the others have most likely had those of the first and gone
        on. This worker does so as well, or it would wait for each of them in turn, and they for it.
        """
        while True:
            try:
                outcome = self.rule.exchange_round(self._state, self.flat.x, exchange, signals)
                return outcome, self._carried(outcome, exchange)
            except LeaderLost as error:
                if self.verifies:
                    raise  # the others may be voting on the leader, and this worker cannot: all meet again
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
