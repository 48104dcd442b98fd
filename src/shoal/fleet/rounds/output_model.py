"""The models that a fleet of differing replicas delivers: another module than the one that trains."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor, nn

from shoal.errors import DivergedError, UsageError
from shoal.fleet.progress import TrainingProgress
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.flat import copy_for_evaluation, put_statistics
from shoal.fleet.rounds.leading import begin_with, lead
from shoal.fleet.rounds.sync_point import Meetings, whole
from shoal.fleet.step.buffers import BYTES
from shoal.fleet.step.local import LocalStepExecutor
from shoal.fleet.weights import load_model_state
from shoal.sync.base import Pull, SyncRule
from shoal.sync.output_models import compute_output_weights
from shoal.sync.policies import merge_statistics

Which = Literal["leader", "mean", "near", "center", "own"]
WHICH: tuple[Which, ...] = ("leader", "mean", "near", "center", "own")


@dataclass(frozen=True, kw_only=True, eq=False)
class Served:
    """One delivered model.

    Args:
        which: of those that are common to all.
        step: optimizer steps behind it.
        model: a module of its own, in evaluation mode.
    """

    which: Which
    step: int
    model: nn.Module


def check_which(which: object, rule: SyncRule[Any] | None) -> None:
    """Refuse a model that a fleet does not deliver.

    Args:
        which: it; None: the default.
        rule: of the fleet; None: all workers have one model.

    Raises:
        UsageError: there is no such model, or not under this rule.
    """
    if which is not None and which not in WHICH:
        raise UsageError(
            f"which = {which!r}; a fleet delivers {', '.join(map(repr, WHICH))}; choose one"
        )
    if which == "center" and (rule is None or rule.center_at is None):
        name = "AllReduce" if rule is None else type(rule).__name__
        raise UsageError(
            f"which = 'center' with sync = {name}, which keeps no average of its own; use which='mean'"
        )


def select_for_save(
    served: Mapping[str, Served], which: Which, own: nn.Module, *, step: int, is_alone: bool
) -> nn.Module:
    """Return the output model ``which`` without communicating, or ``own`` if no peer can have a newer one."""
    output = served.get(which)
    if which == "own" or step == 0 or (is_alone and (output is None or output.step != step)):
        return own
    if output is None:
        raise UsageError(
            f"Cannot save the {which} model, because the workers have not exchanged it yet. Save after "
            f"fleet.epochs() has ended, or after fleet.evaluate(..., which={which!r})."
        )
    return output.model


def common(rule: SyncRule[Any]) -> tuple[Which, ...]:
    """All models that are delivered to every worker at the end."""
    return WHICH[:3] if rule.center_at is None else WHICH[:4]


@torch.no_grad()
def serve(
    which: Which, rounds: Rounds, exchange: FleetExchange, executor: LocalStepExecutor, step: int
) -> Served:
    """The fleet's model ``which``, on every worker; training state stays as it is.

    BatchNorm statistics are the leader's for the leader, those of all inputs together for a mean and for the
    center, which has none of its own, and under the policy ``"recompute"`` those of the probe set. Other
    buffers are the leader's, or those of the first in rank.

    Raises:
        DivergedError: no worker has a finite score and finite weights.
        ExchangeFailed: a peer was lost.
    """
    if which == "leader":
        led = lead(rounds, exchange, step=step)
        assert led.statistics is not None, "they travel with the weights"
        model = rounds.flat.copy_model(executor.model, led.row)
        put_statistics(model, led.statistics)
    else:
        if which == "center":
            row = rounds.center(exchange)
        else:
            found = compute_output_weights(rounds.flat.x, [rounds.own_score()], exchange, step=step)
            row = found.mean if which == "mean" else found.near
        # Only statistics that are finite enter: not everybody knows whether somebody's are not.
        pull = Pull(toward="mean", fraction=1.0, rows=(0,), is_repairing=True)
        statistics = merge_statistics("mean", rounds.beside.carried().statistics, pull, exchange)
        model = rounds.flat.copy_model(executor.model, row[0])
        put_statistics(model, {**statistics, **_first_buffers(statistics, exchange)})
    if rounds.rule.statistics_policy == "recompute" and rounds.beside.has_norm:
        assert rounds.score.probe is not None, "refused before the first round"
        rounds.score.probe.recompute_statistics(model)
    return Served(which=which, step=step, model=model)


def stored(which: Which, step: int, state: Mapping[str, Any], model: nn.Module) -> Served:
    """A delivered model whose state has travelled, as a module like ``model``."""
    copied = copy_for_evaluation(model)
    load_model_state(copied, state)
    return Served(which=which, step=step, model=copied)


def _first_buffers(
    statistics: Mapping[str, Tensor], exchange: FleetExchange
) -> Mapping[str, Tensor]:
    """Buffers of which there is no mean: those of the first in rank, for all."""
    buffers = {name: value for name, value in statistics.items() if name.endswith(BYTES)}
    sources = (0,) * exchange.workers
    pull = Pull(toward="workers", fraction=1.0, rows=(0,), sources=sources)
    return merge_statistics("leader", buffers, pull, exchange)


class Delivery:
    """The models that were delivered to one worker, each as of the last time.

    Args:
        rounds: the sync rule in this process.
        meetings: of this worker.
        executor: has its model.
        progress: the fleet's.
    """

    def __init__(
        self,
        rounds: Rounds,
        meetings: Meetings,
        executor: LocalStepExecutor,
        progress: TrainingProgress,
    ) -> None:
        self._rounds, self._meetings = rounds, meetings
        self._executor, self._progress = executor, progress
        self.served: dict[str, Served] = {}
        self._last: Served | None = None

    def deliver(self, which: Which) -> bool:
        """One of them, in a meeting of its own, which stays open; False: the others are elsewhere."""
        return bool(self._meetings.hold("deliver", functools.partial(self.serve, (which,))))

    def at_present(self, which: Which) -> nn.Module:
        """One of them as of the present step; this worker's own model if it has not been delivered since."""
        served = self.served.get(which)
        is_present = served is not None and served.step == self._progress.step
        return served.model if served is not None and is_present else self._executor.model

    def deliver_all(self) -> bool:
        """All of them, in the last meeting, which stays open; False: the others are elsewhere."""
        wanted = common(self._rounds.rule)
        return bool(self._meetings.hold("end", functools.partial(self.serve, wanted)))

    def serve(self, wanted: Sequence[Which], exchange: FleetExchange) -> bool:
        """Some of them, in a meeting; none if nothing was trained."""
        step = self._progress.step
        for which in wanted if step else ():
            self._last = serve(which, self._rounds, exchange, self._executor, step)
            self.served[which] = self._last
        exchange.confirm()
        return True

    def hand_on(self, exchange: FleetExchange) -> None:
        """In a meeting, bring the leader's model to those that begin, and into a checkpoint that is due.

        When all workers stop, whoever speaks for them is given all models, to save one of them.
        """
        meeting, known, newcomers = (
            self._meetings.present,
            self._meetings.known,
            self._meetings.newcomers,
        )
        names, notes = meeting.membership.names, [meeting.notes[name] for name in known]
        if not any(whole(note, "step") for note in notes):
            return
        if not newcomers and all(note.get("stops") for note in notes):
            self.serve(common(self._rounds.rule), exchange)
            return
        is_wanted = bool(newcomers or meeting.notes[names[0]].get("keeps"))
        is_wanted = is_wanted or len(meeting.leaving) == len(names)
        if self._rounds.delivers != "leader" or exchange.workers == 1 or not is_wanted:
            return
        try:
            led = lead(self._rounds, exchange, step=self._progress.step)
        except DivergedError:
            return  # no score is finite just now, which all know; it ends the run if a round is due
        exchange.confirm()
        if names[exchange.ranks[0]] in newcomers:
            begin_with(self._rounds, led)

    def state_dict(self) -> dict[str, Any] | None:
        """The last one, for a worker that has missed how it was delivered."""
        last = self._last
        return last and {"which": last.which, "step": last.step, "model": last.model.state_dict()}

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """The inverse of :meth:`state_dict`."""
        self._last = stored(values["which"], values["step"], values["model"], self._executor.model)
        self.served[self._last.which] = self._last
