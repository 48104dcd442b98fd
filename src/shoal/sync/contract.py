"""What every sync rule is: a pure function of a flat vector of parameters, its own small state, and what
the other workers send.

Tensors are ``[rows, d]``: one row per worker *that lives in this process*. A real process holds one row, its
own; exact problems and the virtual cluster hold one row per worker. A rule never asks which: whatever comes
from elsewhere comes through an :class:`Exchange`. A tensor that all workers share is ``[1, d]``.

Around every optimizer step a driver calls, in this order,

    x, state = rule.before_step(state, x)                        # where the gradient is taken
    g, state = rule.reduce_gradients(state, g, exchange, signals)
    x = optimizer(x, g)                                          # any torch optimizer, completely
    outcome = rule.after_step(state, x, exchange, signals)       # one call per optimizer step

``after_step`` counts the step (``observe``), and then either exchanges (``exchange_round``) or not (``rest``).
A driver that decides by itself when a round falls due, as the total-count trigger does, calls these three.

States are frozen dataclasses of tensors and numbers. A rule never writes into a tensor that it was given, but
into the weights of a round whose driver gives them up (``Signals.gives_x``).
``state_dict``/``load_state_dict`` carry states through checkpoints and to joining workers.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import ClassVar, Generic, Literal, Protocol, TypeVar, cast

from torch import Size, Tensor

from shoal.sync.states import Counters, StateValue, counted, from_values, to_values

StateT = TypeVar("StateT", bound=Counters)

ScoreName = Literal["auto", "own", "probe", "held_out"]
CenterPlace = Literal["state", "server"]
MomentumPolicy = Literal["keep", "reset", "interpolate"]
StatisticsPolicy = Literal["own", "leader", "mean", "recompute"]


class Exchange(Protocol):
    """The workers of one round, and what they send each other. Every worker makes the same calls."""

    @property
    def ranks(self) -> tuple[int, ...]:
        """The rank of the worker behind each local row."""
        ...

    @property
    def workers(self) -> int:
        """How many workers take part, p >= 1."""
        ...

    @property
    def members(self) -> tuple[int, ...]:
        """The number of each rank's worker in the run: its name, never given to another worker."""
        ...

    @property
    def group_of(self) -> tuple[int, ...]:
        """The group of each rank."""
        ...

    @property
    def is_together(self) -> bool:
        """Whether all take part at once; if not, one worker follows a snapshot, and there is no collective."""
        ...

    def mean(self, x: Tensor, *, weights: Tensor | None = None) -> Tensor:
        """The mean over all workers' rows.

        Args:
            x: ``[rows, d]``.
            weights: ``[rows]``, >= 0, on the same device. A row of weight 0 does not enter, even
                where it is not finite.

        Returns:
            ``[1, d]``, the same on every worker.
        """
        ...

    def largest(self, x: Tensor) -> Tensor:
        """The largest value of each number over all workers' rows: ``[rows, d]`` to ``[1, d]``."""
        ...

    def scores(self, own: Sequence[float]) -> list[float]:
        """Every worker's number, by rank, from each local row's own."""
        ...

    def from_workers(self, x: Tensor, sources: Sequence[int]) -> Tensor:
        """A broadcast of each named worker's row to those that name it.

        Args:
            x: ``[rows, d]``.
            sources: for every rank (not only the local ones) the rank whose row it receives.

        Returns:
            ``[rows, d]``. A row that names itself is returned as it is.
        """
        ...

    def send(self, x: Tensor, targets: Sequence[int]) -> Tensor:
        """Every worker sends its row to one other and receives one.

        Args:
            x: ``[rows, m]``.
            targets: for every rank the rank it sends to; a permutation.

        Returns:
            ``[rows, m]``, what each row received; zeros where a message was lost.
        """
        ...

    def place(self, value: Tensor) -> None:
        """Give the server variable its first value ``[1, d]``; it keeps the one it has."""
        ...

    def fetch(self, row: int) -> Tensor:
        """The server variable ``[1, d]``, as the worker of that local row receives it."""
        ...

    def push(self, row: int, change: Tensor) -> None:
        """The worker of that local row sends ``[1, d]``, which the server adds to its variable."""
        ...


@dataclass(frozen=True, kw_only=True, eq=False)
class Signals:
    """What a worker knows about the step that it has just made.

    Args:
        lr: learning rate of the step.
        losses: ``[rows]``, each row's training loss in this step.
        counts: ``[rows]``, samples behind each loss and gradient; None: all the same, and some.
        scores: ``[rows]``, loss on a common probe or held-out set; only for a rule that asks for it,
            and only needed in steps with an exchange.
        judge: the loss of each local row's worker, on data of its own choice, of the weights ``[rows, d]``
            that it is given; for ``verify``.
        sound: ``[rows]`` bool, whether each row's weights are finite, where the driver has looked already.
        gives_x: whether a round may write its result over the x that it is given, once it has received all
            that it needs: memory that is fresh costs several times what the arithmetic does.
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
    """Something worth a line in the log.

    Args:
        kind: e.g. ``"round"``, ``"replaced"``, ``"lock_in"``.
        step: optimizer steps made before it.
        values: numbers, names and lists of them.
    """

    kind: str
    step: int
    values: Mapping[str, object] = field(default_factory=dict[str, object])


@dataclass(frozen=True, kw_only=True)
class Pull:
    """A movement that a round made, for the policies on momentum and statistics.

    Args:
        toward: other ``"workers"``, the ``"mean"`` of all, the ``"server"``, which has weights alone, or the
            row's own ``"past"``.
        fraction: how far, in [0, 1].
        rows: the local rows that moved.
        sources: for every rank the rank it was moved toward, of a pull toward workers.
        replaced: of them, those that took the source whole, since they were not finite.
        is_repairing: whether some worker, here or elsewhere, was not finite; all workers agree on it.
    """

    toward: Literal["workers", "mean", "server", "past"]
    fraction: float
    rows: tuple[int, ...]
    sources: tuple[int, ...] = ()
    replaced: tuple[int, ...] = ()
    is_repairing: bool = False


@dataclass(frozen=True, kw_only=True, eq=False)
class Outcome(Generic[StateT]):
    """What ``after_step`` gives.

    Args:
        x: ``[rows, d]``; the very tensor that was given where nothing has changed.
        state: the rule's next state.
        events: in order.
        pulls: in order.
        is_round: whether the step ended in a round that could move weights.
    """

    x: Tensor
    state: StateT
    events: tuple[Event, ...] = ()
    pulls: tuple[Pull, ...] = ()
    is_round: bool = False


@dataclass(frozen=True, kw_only=True)
class RuleCapabilities:
    """What a sync rule can do, and what it needs from the training loop or simulator.

    Attributes:
        default_output: The model that a run evaluates and saves by default. With ``"leader"``,
            checkpoints and joining workers also get the best worker's weights.
        follows_leader: A round moves workers toward the one with the lowest ``own_scores``.
        recovers_nonfinite: Workers share no averaged state, so one worker's non-finite weights do not
            spread and the run continues. A rule that also follows a leader must score such weights
            as ``inf`` and replace them with the leader's.
        supports_async: The rule works with ``trigger="background"``, where a round can call only
            ``scores`` and ``from_workers``. Rules with ``center_at == "server"`` need not declare it.
        supports_groups: The rule works between the groups of ``shoal run --groups``.
        score: Which loss ranks the workers. Anything but ``"own"`` requests ``Signals.scores``.
        verify: The rule needs ``Signals.judge``.
        groups: Number of groups that ``Exchange.group_of`` should form.
        warmup_steps: A rule with rounds exchanges gradients only in this many initial steps.
            None means every step, if the rule overrides ``reduce_gradients``.
        fragments: Number of rounds it takes to exchange the whole model.
        delay: Steps between a round and the use of its result.
        anchored: Between rounds, workers keep moving toward the last leader they received.
        pulls: Pull fractions to log at the start of a run, by name.
    """

    default_output: Literal["leader", "mean"] = "mean"
    follows_leader: bool = False
    recovers_nonfinite: bool = False
    supports_async: bool = False
    supports_groups: bool = True
    score: ScoreName = "own"
    verify: bool = False
    groups: int = 1
    warmup_steps: int | None = None
    fragments: int = 1
    delay: int = 0
    anchored: bool = False
    pulls: Mapping[str, float] = field(default_factory=dict[str, float])

    @property
    def replaces_nonfinite(self) -> bool:
        """Whether a round overwrites non-finite weights with the leader's."""
        return self.follows_leader and self.recovers_nonfinite


class SyncRule(ABC, Generic[StateT]):
    """A sync rule; see the module text for the order of calls.

    A rule is a frozen dataclass of hyper-parameters. It must give ``init`` and, if it exchanges
    weights, ``period`` and ``exchange_round``; everything else has a default that does nothing.
    """

    name: ClassVar[str]
    """In events, tables, recipes and errors, e.g. ``"leader"``."""
    alone: ClassVar[str]
    """What the rule comes to with one worker."""
    is_plain_alone: ClassVar[bool] = True
    """Whether that is plain SGD, bit for bit."""
    state_type: ClassVar[type[Counters]]
    momentum_policy: MomentumPolicy = "keep"
    statistics_policy: StatisticsPolicy = "own"

    @property
    def period(self) -> int | None:
        """Optimizer steps from one round to the next; None: there are none."""
        return None

    @property
    def center_at(self) -> CenterPlace | None:
        """Where the rule keeps an average that is common to all workers; None: it keeps none.

        In the ``"state"`` it is what :meth:`center` gives. On the ``"server"`` it is the variable that ``init``
        places, and each worker may visit it by itself.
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
        # Rules written before capabilities existed opted in by reusing a built-in name.
        keeps_replicas_apart = self.name in ("leader", "independent")
        return RuleCapabilities(
            default_output="leader" if keeps_replicas_apart else "mean",
            follows_leader=self.name == "leader",
            recovers_nonfinite=keeps_replicas_apart,
            supports_async=keeps_replicas_apart,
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
        """Its hyper-parameters, in which the workers of a fleet agree, and a run with its checkpoints."""
        return {field.name: getattr(self, field.name) for field in fields(self)}  # type: ignore[arg-type]

    def degenerates(self, workers: int, step: int) -> Event | None:
        """What to log when the fleet begins, or comes to, this number of workers: with one, ``alone``."""
        if workers > 1:
            return None
        values: dict[str, object] = {"rule": self.name, "comes_to": self.alone}
        return Event(kind="alone", step=step, values=values)

    @abstractmethod
    def init(self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None) -> StateT:
        """State at the start of a run.

        Args:
            x: ``[rows, d]``, the starting weights.
            exchange: the workers at the start.
            layout: shapes of the parameters in order, ``d`` numbers together; None: one vector.

        Returns:
            The state; it shares no memory with ``x``.
        """

    def welcome(
        self, state: StateT, x: Tensor, rows: Sequence[int], exchange: Exchange
    ) -> tuple[Tensor, StateT]:
        """Where newcomers start, once :func:`~shoal.sync.states.reseat` has given them their donors' rows.

        Args:
            state: with the newcomers' rows.
            x: ``[rows, d]``, the newcomers' rows being their donors' weights.
            rows: which local rows are newcomers.
            exchange: the workers now.
        """
        return x, state

    def before_step(self, state: StateT, x: Tensor) -> tuple[Tensor, StateT]:
        """Where the gradient of the coming step is taken, and the state then."""
        return x, state

    def reduce_gradients(
        self, state: StateT, gradients: Tensor, exchange: Exchange, signals: Signals
    ) -> tuple[Tensor, StateT]:
        """The gradients ``[rows, d]`` that the optimizer is given, and the state then."""
        return gradients, state

    def observe(self, state: StateT, signals: Signals) -> StateT:
        """Count one optimizer step."""
        return counted(state)

    def is_due(self, state: StateT) -> bool:
        """Whether a round falls due after the steps counted so far."""
        return self.period is not None and state.since >= self.period

    def own_scores(self, state: StateT, x: Tensor, signals: Signals) -> Sequence[float] | None:
        """What each local row will give to ``exchange.scores`` in a round now; None: nothing.

        A driver whose workers meet before they exchange lets the scores travel with the meeting. State
        and signals are those that ``exchange_round`` is given next.
        """
        return None

    def rest(self, state: StateT, x: Tensor, exchange: Exchange) -> Outcome[StateT]:
        """What happens after a step without a round; no weights travel."""
        return Outcome(x=x, state=state)

    def exchange_round(
        self, state: StateT, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[StateT]:
        """One round, after the complete optimizer step."""
        return Outcome(x=x, state=state)

    def after_step(
        self, state: StateT, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[StateT]:
        """Count the optimizer step that gave ``x``, and exchange if a round falls due.

        Args:
            state: the state before.
            x: ``[rows, d]``, weights after the complete optimizer step.
            exchange: the workers now.
            signals: what they know about the step.
        """
        state = self.observe(state, signals)
        if self.is_due(state):
            return self.exchange_round(state, x, exchange, signals)
        return self.rest(state, x, exchange)

    def center(self, state: StateT) -> Tensor | None:
        """The rule's own average ``[1, d]`` or ``[rows, d]``, where it keeps one in its state."""
        return None

    def state_dict(self, state: StateT) -> dict[str, StateValue]:
        """The state as tensors and plain numbers, with the format's version and the rule's name."""
        return to_values(state, rule=self.name)

    def load_state_dict(self, values: Mapping[str, StateValue]) -> StateT:
        """The inverse of :meth:`state_dict`, bit for bit.

        Raises:
            UsageError: another rule, or another version of shoal, wrote the values.
        """
        return cast(StateT, from_values(self.state_type, values, rule=self.name))
