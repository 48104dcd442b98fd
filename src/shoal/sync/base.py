"""The interface of a sync rule: a pure function of flat weights, a small state and peers' messages.

Tensors have shape ``[rows, d]``, with one row per worker *in this process*. A real worker holds one row,
and the simulator holds all of them. A rule reaches other workers only through an :class:`Exchange`, so
the same code runs in both. A tensor shared by all workers has shape ``[1, d]``.

For every optimizer step, the driver calls::

    x, state = rule.before_step(state, x)                    # where to take the gradient
    g, state = rule.reduce_gradients(state, g, exchange, signals)
    x = optimizer(x, g)                                      # any torch optimizer
    outcome = rule.after_step(state, x, exchange, signals)

``after_step`` calls ``observe``, then ``exchange_round`` or ``rest``. A driver that schedules rounds
itself, such as the total-count trigger, calls these three directly.

States are frozen dataclasses of tensors and numbers, which are saved in checkpoints and sent to joining
workers. A rule must not modify its inputs, except for the weights when ``Signals.gives_x`` is set.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import ClassVar, Literal, Protocol, cast

from torch import Size, Tensor

from shoal.sync.states import Counters, StateValue, counted, from_values, to_values

ScoreName = Literal["auto", "own", "probe", "held_out"]
CenterPlace = Literal["state", "server"]
MomentumPolicy = Literal["keep", "reset", "interpolate"]
StatisticsPolicy = Literal["own", "leader", "mean", "recompute"]


class Exchange(Protocol):
    """Communication between the workers of a round. Every worker must make the same calls."""

    @property
    def ranks(self) -> tuple[int, ...]:
        """The rank of each local row."""
        ...

    @property
    def workers(self) -> int:
        """Number of participating workers."""
        ...

    @property
    def members(self) -> tuple[int, ...]:
        """Each rank's worker number, which is never reused within a run."""
        ...

    @property
    def group_of(self) -> tuple[int, ...]:
        """The group of each rank."""
        ...

    @property
    def is_together(self) -> bool:
        """Whether the round is synchronous. Asynchronous rounds have no collectives."""
        ...

    def mean(self, x: Tensor, *, weights: Tensor | None = None) -> Tensor:
        """Average ``[rows, d]`` over all workers into ``[1, d]``, identical on each.

        ``weights`` has shape ``[rows]``, is non-negative and lies on the same device. A row of weight 0
        is ignored even if it is not finite.
        """
        ...

    def largest(self, x: Tensor) -> Tensor:
        """Reduce ``[rows, d]`` to its elementwise maximum ``[1, d]`` over all workers."""
        ...

    def gather(self, messages: Tensor) -> Tensor:
        """All-gather ``[rows, n]`` CPU bytes into ``[workers, n]``, in rank order."""
        ...

    def scores(self, own: Sequence[float]) -> list[float]:
        """All-gather one number per local row into a list indexed by rank."""
        ...

    def from_workers(self, x: Tensor, sources: Sequence[int]) -> Tensor:
        """Broadcast rows, so that rank r receives the row of rank ``sources[r]``.

        ``sources`` covers all ranks. The result has shape ``[rows, d]``. A rank that is its own source
        keeps its row.
        """
        ...

    def send(self, x: Tensor, targets: Sequence[int]) -> Tensor:
        """Send rank r's row to ``targets[r]``, a permutation. A lost message is received as zeros."""
        ...

    def place(self, value: Tensor) -> None:
        """Initialize the parameter server with ``[1, d]``, unless it already has a value."""
        ...

    def fetch(self, row: int) -> Tensor:
        """Pull the parameter server's value ``[1, d]`` for a local row."""
        ...

    def push(self, row: int, change: Tensor) -> None:
        """Add ``[1, d]`` to the parameter server's value for a local row."""
        ...


@dataclass(frozen=True, kw_only=True, eq=False)
class Signals:
    """Information about the step just made.

    Attributes:
        lr: The step's learning rate.
        losses: ``[rows]`` training losses.
        counts: ``[rows]`` sample counts. None means equal and positive.
        scores: ``[rows]`` losses on a shared probe or held-out set. Given only in rounds, to rules that
            request them.
        judge: Evaluates ``[rows, d]`` weights on each local worker's data, for ``verify``.
        sound: ``[rows]`` flags for finite weights, if the driver has already checked.
        gives_x: The round may overwrite ``x`` once all its communication has succeeded. Allocating a new
            tensor costs several times as much as the arithmetic.
    """

    lr: float = 0.0
    losses: Tensor | None = None
    counts: Tensor | None = None
    scores: Tensor | None = None
    judge: Callable[[Tensor], Sequence[float]] | None = None
    sound: Tensor | None = None
    gives_x: bool = False


@dataclass(frozen=True, kw_only=True)
class Event:
    """An entry for the run's event log.

    Attributes:
        kind: For example ``"round"``, ``"replaced"`` or ``"lock_in"``.
        step: Optimizer steps completed.
        values: Numbers, strings and lists of them. ``"worker"`` and ``"leader"`` hold entries of
            ``Exchange.members``.
    """

    kind: str
    step: int
    values: Mapping[str, object] = field(default_factory=dict[str, object])


@dataclass(frozen=True, kw_only=True)
class Pull:
    """Describes how a round moved the weights, so that momentum and statistics can follow.

    Attributes:
        toward: Other ``"workers"``, their ``"mean"``, the ``"server"`` (which holds only weights), or the
            row's own ``"past"``.
        fraction: Part of the distance moved, in [0, 1].
        rows: The local rows that moved.
        sources: For a pull toward workers, the source rank of every rank.
        replaced: The moved rows that were not finite and copied their source.
        is_repairing: Whether any worker was not finite. All workers must agree on it.
    """

    toward: Literal["workers", "mean", "server", "past"]
    fraction: float
    rows: tuple[int, ...]
    sources: tuple[int, ...] = ()
    replaced: tuple[int, ...] = ()
    is_repairing: bool = False


@dataclass(frozen=True, kw_only=True, eq=False)
class Outcome[StateT: Counters]:
    """The result of ``after_step``.

    Attributes:
        x: ``[rows, d]`` weights; the input tensor itself if nothing changed.
        state: The rule's next state.
        events: Log entries, in order.
        pulls: Movements of the weights, in order.
        is_round: Whether the step ended in a round that could move weights.
        leader: The entry of ``Exchange.members`` that led all workers in the round, if one did.
            Checkpoints and joiners then get its weights.
        is_leader_refused: Whether a local row rejected that leader.
    """

    x: Tensor
    state: StateT
    events: tuple[Event, ...] = ()
    pulls: tuple[Pull, ...] = ()
    is_round: bool = False
    leader: int | None = None
    is_leader_refused: bool = False


@dataclass(frozen=True, kw_only=True)
class RuleCapabilities:
    """What a sync rule can do, and what it needs from the training loop or simulator.

    Attributes:
        default_output: The model that a run evaluates and saves by default. With ``"leader"``,
            checkpoints and joining workers also get the best worker's weights.
        follows_leader: A round moves workers toward the one with the lowest ``own_scores``. If the
            state holds a center, the leader's weights equal it after the round.
        recovers_nonfinite: One worker's non-finite weights do not spread to the others,
            so the run continues. A rule that also follows a leader must score such weights
            as ``inf`` and replace them with the leader's.
        supports_async: The rule works with ``trigger="background"``, where a round can call only
            ``scores`` and ``from_workers``. Rules with ``center_at == "server"`` need not declare it.
        supports_groups: The rule works between the groups of ``shoal run --groups``.
        score: Which loss ranks the workers. Anything but ``"own"`` requests ``Signals.scores``.
        verify: The rule needs ``Signals.judge``.
        groups: Number of groups that ``Exchange.group_of`` should form, or ``"machine"`` for one
            on each.
        warmup_steps: A rule with rounds exchanges gradients only in this many initial steps.
            None means every step, if the rule overrides ``reduce_gradients``.
        fragments: Number of rounds it takes to exchange the whole model.
        delay: Steps between a round and the use of its result.
        anchored: Between rounds, workers keep moving toward the last leader they received.
        evaluates_center: While training goes on, the default output model is the center.
        overlaps: A round applies the messages that the round before it has prepared. The rule must
            implement ``next_messages``.
        pulls: Pull fractions to log at the start of a run, by name.
    """

    default_output: Literal["leader", "mean"] = "mean"
    follows_leader: bool = False
    recovers_nonfinite: bool = False
    supports_async: bool = False
    supports_groups: bool = True
    score: ScoreName = "own"
    verify: bool = False
    groups: int | Literal["machine"] = 1
    warmup_steps: int | None = None
    fragments: int = 1
    delay: int = 0
    anchored: bool = False
    evaluates_center: bool = False
    overlaps: bool = False
    pulls: Mapping[str, float] = field(default_factory=dict[str, float])

    @property
    def replaces_nonfinite(self) -> bool:
        """Whether a round overwrites non-finite weights with the leader's."""
        return self.follows_leader and self.recovers_nonfinite


class SyncRule[StateT: Counters](ABC):
    """Base class of sync rules. The module docstring gives the order of calls.

    A rule is a frozen dataclass of hyperparameters. It must implement ``init``, and also ``period`` and
    ``exchange_round`` if it exchanges weights. The other methods are optional.
    """

    name: ClassVar[str]
    """Identifies the rule in events, checkpoints, recipes and errors."""
    alone: ClassVar[str]
    """Describes what the rule reduces to with one worker."""
    is_plain_alone: ClassVar[bool] = True
    """Whether one worker trains exactly as it would without the rule."""
    state_type: ClassVar[type[Counters]]
    momentum_policy: MomentumPolicy = "keep"
    statistics_policy: StatisticsPolicy = "own"

    @property
    def period(self) -> int | None:
        """Optimizer steps between rounds, or None if the rule has no rounds."""
        return None

    @property
    def center_at(self) -> CenterPlace | None:
        """Where the rule keeps a center variable shared by all workers, if it has one.

        With ``"state"``, :meth:`center` returns it. With ``"server"``, ``init`` places it on the
        parameter server, which workers can access independently.
        """
        return None

    @property
    def capabilities(self) -> RuleCapabilities:
        """What the rule supports and needs.

        Override this with a property or an unannotated class attribute. A dataclass field would
        become part of :meth:`settings`, which must match the checkpoint's. By default, capabilities
        are read from the rule's settings of the same name.
        """
        names = ("score", "verify", "groups", "warmup_steps", "fragments", "delay")
        found = {name: getattr(self, name) for name in names if hasattr(self, name)}
        pulls = ("pull", "global_pull") if found.get("groups", 1) != 1 else ("pull",)
        return RuleCapabilities(
            pulls={name: getattr(self, name) for name in pulls if hasattr(self, name)},
            **found,
        )

    @property
    def reduces_gradients(self) -> bool:
        """Whether the rule overrides :meth:`reduce_gradients`."""
        return type(self).reduce_gradients is not SyncRule.reduce_gradients

    @property
    def exchanges_between_rounds(self) -> bool:
        """Whether gradients, model fragments or delayed results arrive between full rounds."""
        declared = self.capabilities
        reduces = self.reduces_gradients and declared.warmup_steps != 0
        return reduces or declared.fragments > 1 or declared.delay > 0

    @property
    def needs_lockstep(self) -> bool:
        """Whether all workers of a synchronous round must have made the same number of steps."""
        return self.exchanges_between_rounds or type(self).before_step is not SyncRule.before_step

    def settings(self) -> dict[str, object]:
        """Return the hyperparameters, which must match between workers and on resume."""
        return {field.name: getattr(self, field.name) for field in fields(self)}  # type: ignore[arg-type]

    def degenerates(self, workers: int, step: int) -> Event | None:
        """Return the event to log if the fleet has only one worker."""
        if workers > 1:
            return None
        values: dict[str, object] = {"rule": self.name, "comes_to": self.alone}
        return Event(kind="alone", step=step, values=values)

    @abstractmethod
    def init(self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None) -> StateT:
        """Create the initial state, which must share no memory with ``x``.

        ``layout`` lists the parameter shapes that make up a row. None means a single vector.
        """

    def welcome(
        self, state: StateT, x: Tensor, rows: Sequence[int], exchange: Exchange
    ) -> tuple[Tensor, StateT]:
        """Adjust the weights and state of joining workers.

        ``rows`` lists the local rows that joined. They already hold their donors' weights, and their
        state has been through :func:`~shoal.sync.states.remap_rows`.
        """
        return x, state

    def before_step(self, state: StateT, x: Tensor) -> tuple[Tensor, StateT]:
        """Return the point at which to take the next gradient, and the new state."""
        return x, state

    def reduce_gradients(
        self, state: StateT, gradients: Tensor, exchange: Exchange, signals: Signals
    ) -> tuple[Tensor, StateT]:
        """Return the ``[rows, d]`` gradients for the optimizer, and the new state."""
        return gradients, state

    def observe(self, state: StateT, signals: Signals) -> StateT:
        """Count one optimizer step."""
        return counted(state)

    def is_due(self, state: StateT) -> bool:
        """Return whether a round is due."""
        return self.period is not None and state.since >= self.period

    def own_scores(self, state: StateT, x: Tensor, signals: Signals) -> Sequence[float] | None:
        """Return the values that ``exchange_round`` will pass to ``exchange.scores``, if any.

        The driver sends them with the sync point's metadata, which saves a collective. ``exchange_round``
        then receives the same state and signals.
        """
        return None

    def next_messages(self, state: StateT) -> Tensor | None:
        """Return what the next round will pass to ``exchange.gather``, so that it can travel before."""
        return None

    def rest(self, state: StateT, x: Tensor, exchange: Exchange) -> Outcome[StateT]:
        """Finish a step that has no round, without communication."""
        return Outcome(x=x, state=state)

    def exchange_round(
        self, state: StateT, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[StateT]:
        """Run one round after a complete optimizer step."""
        return Outcome(x=x, state=state)

    def after_step(
        self, state: StateT, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[StateT]:
        """Count the optimizer step that produced ``x``, and run a round if one is due."""
        state = self.observe(state, signals)
        if self.is_due(state):
            return self.exchange_round(state, x, exchange, signals)
        return self.rest(state, x, exchange)

    def center(self, state: StateT) -> Tensor | None:
        """Return the center variable, ``[1, d]`` or ``[rows, d]``, if the state holds one."""
        return None

    def state_dict(self, state: StateT) -> dict[str, StateValue]:
        """Encode the state as tensors and numbers, with a format version and the rule's name."""
        return to_values(state, rule=self.name)

    def load_state_dict(self, values: Mapping[str, StateValue]) -> StateT:
        """Decode the result of :meth:`state_dict` exactly.

        Raises:
            UsageError: The values come from another rule or format version.
        """
        return cast(StateT, from_values(self.state_type, values, rule=self.name))
