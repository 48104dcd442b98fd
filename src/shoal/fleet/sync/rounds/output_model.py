"""Build the models to evaluate or save when replicas differ. They are copies of the training model."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import isfinite, nan
from typing import Any, Literal

import torch
from torch import Tensor, nn

from shoal.errors import DivergedError, UsageError
from shoal.fleet.state.progress import TrainingProgress
from shoal.fleet.state.weights import WeightOverlay, load_model_state, unwrap_compiled
from shoal.fleet.step.buffers import BYTES
from shoal.fleet.step.local import LocalStepExecutor
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.exchange import FleetExchange
from shoal.fleet.sync.rounds.flat import copy_for_evaluation, put_statistics
from shoal.fleet.sync.rounds.leader import broadcast_leader, broadcast_statistics, load_leader
from shoal.fleet.sync.rounds.messages import Quorum
from shoal.sync.base import Pull, SyncRule
from shoal.sync.output_models import estimate_margin, select_near, weigh_finite, weigh_ranks
from shoal.sync.policies import merge_statistics
from shoal.sync.scoring import choose_leader, finite_rows, mark_nonfinite
from shoal.sync.wire import sending_changes

_log = logging.getLogger(__name__)

Which = Literal["leader", "mean", "near", "center", "own"]
WHICH: tuple[Which, ...] = ("leader", "mean", "near", "center", "own")
_BLOCK_VALUES = 1 << 24  # A mean makes several copies of what it is given.


@dataclass(frozen=True, kw_only=True, eq=False)
class OutputModel:
    """An output model in evaluation mode, as of ``step``."""

    which: Which
    step: int
    model: nn.Module


def check_which(which: object, rule: SyncRule[Any] | None) -> None:
    """Raise UsageError if the rule (None for all-reduce) has no output model ``which``."""
    if which is not None and which not in WHICH:
        raise UsageError(f"which must be one of {', '.join(map(repr, WHICH))}, got {which!r}.")
    if which == "center" and (rule is None or rule.center_at is None):
        name = "AllReduce" if rule is None else type(rule).__name__
        raise UsageError(
            f"which='center' is unavailable because {name} has no center variable. Use "
            "which='mean'."
        )


class LocalModelSelector:
    """Chooses an output model without communicating, and warns if that is a substitute."""

    def __init__(self, rounds: SyncDriver, own: nn.Module) -> None:
        self.served: dict[str, OutputModel] = {}
        """The latest output model of each kind that this worker has received."""
        self._rounds = rounds
        self._own = own

    def for_save(self, which: Which | None, *, step: int, is_alone: bool) -> nn.Module:
        """Return the model to save. ``is_alone``: no peer can have a newer one."""
        wanted: Which = which or self._rounds.default_output
        output = self.served.get(wanted)
        if output is not None and output.step == step:
            return output.model
        if wanted == "own" or step == 0 or is_alone:
            return self._own
        if which is None or self._rounds.reduces or self._tracks(wanted):
            return self.latest(wanted)
        advice = f"Save after fleet.evaluate(..., which={which!r})."
        if which in list_outputs(self._rounds.rule):
            advice = f"Save after fleet.epochs() has ended, or after fleet.evaluate(..., which={which!r})."
        if output is None:
            raise UsageError(
                f"Cannot save the {which} model, because the workers have not exchanged it yet. {advice}"
            )
        _log.warning(
            "Saving the %s model of step %d at step %d. %s", which, output.step, step, advice
        )
        return output.model

    def latest(self, which: Which) -> nn.Module:
        """Return the latest round's leader or center if it is wanted and known, or else this worker's model."""
        rounds = self._rounds
        leader = self._rounds.leader.snapshot
        if rounds.keeps_leader and which == rounds.default_output and which in ("mean", "near"):
            # A user who has named no output model gets the best one that is available.
            if leader is not None and not rounds.choice.has_chosen("output"):
                _log.warning(
                    "Using the last leader, because the %s model needs all workers. Evaluate between "
                    "epochs, and save after an evaluation or after fleet.epochs() has ended.",
                    which,
                )
            which = "leader"  # A mean needs an exchange, and this worker may be the faulty one.
        # The replicas of a rule that reduces are equal.
        if rounds.reduces or (leader is None and self._tracks(which)):
            return self._own
        if which == "center" and rounds.rule.center_at == "state":
            return rounds.flat.copy_model(self._own, rounds.local_center[0])
        if which != "leader" or leader is None:
            _log.warning(
                "Using this worker's own model, because it has no current copy of the %s model. "
                "Evaluate or save after fleet.epochs() has ended to get that model.",
                which,
            )
            return self._own
        model = rounds.flat.copy_model(self._own, leader.row)
        policy = rounds.rule.statistics_policy
        if leader.statistics is not None:
            put_statistics(model, leader.statistics)
        elif rounds.auxiliary.has_norm and policy == "own" and not leader.is_own:
            _log.warning(
                "Using the leader's weights with this worker's BatchNorm statistics. Pass "
                "statistics_policy='leader' to the sync rule to send the leader's in every round."
            )
        if rounds.auxiliary.has_norm and policy == "recompute" and rounds.score.probe is not None:
            rounds.score.probe.recompute_statistics(model)
        return model

    def _tracks(self, which: Which) -> bool:
        rounds = self._rounds
        return which == "leader" and (
            rounds.leader.snapshot is not None or rounds.leader.has_led_own_round
        )


def list_outputs(rule: SyncRule[Any]) -> tuple[Which, ...]:
    """List the output models that all workers receive at the end of a run."""
    if rule.capabilities.evaluates_center:  # Each dense model takes as long as hundreds of rounds.
        return "mean", "center"
    return WHICH[:3] if rule.center_at is None else WHICH[:4]


@torch.no_grad()
def exchange_output(
    which: Which, rounds: SyncDriver, exchange: FleetExchange, step: int
) -> tuple[Tensor, Mapping[str, Tensor]]:
    """Give every worker an output model's ``[1, d]`` weights and its buffers, without changing its own.

    The leader keeps its own buffers. Other models pool the BatchNorm statistics and take their first
    worker's remaining buffers.

    Raises:
        DivergedError: No worker has a finite score and finite weights.
        ExchangeFailed: A peer failed.
    """
    if which == "leader":
        leader_snapshot = broadcast_leader(rounds, exchange, step=step)
        assert leader_snapshot.statistics is not None, (
            "the leader's statistics are broadcast with its weights"
        )
        return leader_snapshot.row.unsqueeze(0), leader_snapshot.statistics
    with sending_changes(exchange, None):
        own = rounds.auxiliary.read().statistics
        pooled, first = own, 0
        if which == "center":
            row = _exchange_center(rounds, exchange)
        else:
            row, near = _average_workers(which, rounds, exchange, step)
            if near is not None:
                first = near[0]
                pooled = own if exchange.ranks[0] in near else _withhold(own)
        # Always filter out non-finite statistics, since workers do not know whether a peer has any.
        pull = Pull(toward="mean", fraction=1.0, rows=(0,), is_repairing=True)
        statistics = merge_statistics("mean", pooled, pull, exchange)
        buffers = {name: value for name, value in statistics.items() if name.endswith(BYTES)}
        return row, {**statistics, **broadcast_statistics(buffers, first, exchange)}


@torch.no_grad()
def build_output_model(
    which: Which,
    rounds: SyncDriver,
    exchange: FleetExchange,
    executor: LocalStepExecutor,
    step: int,
) -> OutputModel:
    """Put :func:`exchange_output` into a copy. The ``"recompute"`` policy measures its statistics."""
    row, statistics = exchange_output(which, rounds, exchange, step)
    model = rounds.flat.copy_model(executor.model, row[0])
    put_statistics(model, statistics)
    if rounds.rule.statistics_policy == "recompute" and rounds.auxiliary.has_norm:
        assert rounds.score.probe is not None, "refused before the first round"
        rounds.score.probe.recompute_statistics(model)
    return OutputModel(which=which, step=step, model=model)


def _exchange_center(rounds: SyncDriver, exchange: FleetExchange) -> Tensor:
    """Return the rule's ``[1, d]`` center variable. This is a collective call."""
    if rounds.rule.center_at == "server":
        return (rounds.server_variable or FleetExchange.server_variable)(exchange)
    return rounds.local_center


def _average_workers(
    which: Which, rounds: SyncDriver, exchange: FleetExchange, step: int
) -> tuple[Tensor, tuple[int, ...] | None]:
    """Return the ``"mean"`` weights, or the ``"near"`` ones with their ranks."""
    x = rounds.flat.x
    own_score = rounds.score.for_output_model(shards=rounds.shards)
    scores = exchange.scores(mark_nonfinite([own_score], finite_rows(x)))
    leader = choose_leader(scores, step=step)
    if which == "mean":
        return _average_in_blocks(x, weigh_finite(x, scores, exchange), exchange), None
    # A later save that cannot exchange a mean uses this leader.
    if rounds.verifies or (rounds.keeps_leader and rounds.default_output == "near"):
        elected = exchange.members.index(broadcast_leader(rounds, exchange, step=step).worker)
        leader = elected if rounds.verifies and isfinite(scores[elected]) else leader
    near = select_near(x, scores, leader, [estimate_margin(rounds.score.losses)], exchange)
    return _average_in_blocks(x, weigh_ranks(x, near, exchange), exchange), near


def _average_in_blocks(x: Tensor, weights: Tensor, exchange: FleetExchange) -> Tensor:
    """Return the workers' weighted mean. A sum in 16 bits could round away a whole fine-tuning."""
    mean = torch.empty_like(x)
    dtype = torch.promote_types(x.dtype, torch.float32)
    for own, part in zip(x.split(_BLOCK_VALUES, 1), mean.split(_BLOCK_VALUES, 1), strict=True):
        part.copy_(exchange.mean(own.to(dtype), weights=weights))
    return mean


def _withhold(statistics: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Keep a worker's statistics out of the pool, which skips those that are not finite."""
    return {
        name: torch.full_like(value, nan) if value.is_floating_point() else value
        for name, value in statistics.items()
    }


def load_output_model(
    which: Which, step: int, state: Mapping[str, Any], model: nn.Module
) -> OutputModel:
    """Load a received output model into a copy of ``model``."""
    frozen = [
        parameter
        for name, parameter in unwrap_compiled(model).named_parameters()
        if not parameter.requires_grad and name in state
        if torch.equal(parameter, state[name].to(parameter.device))
    ]
    copied = copy_for_evaluation(model, frozen)
    load_model_state(copied, state)
    return OutputModel(which=which, step=step, model=copied)


class OutputModelCache:
    """Exchanges output models and caches the latest of each kind."""

    def __init__(
        self,
        rounds: SyncDriver,
        executor: LocalStepExecutor,
        progress: TrainingProgress,
        overlay: WeightOverlay,
    ) -> None:
        self.rounds = rounds
        self.executor = executor
        self.progress = progress
        self.overlay = overlay

        self.selector = LocalModelSelector(rounds, executor.model)
        self.served = self.selector.served
        self._last: OutputModel | None = None
        self._final: dict[str, Any] | None = None
        self._is_final_loaded = False
        self._is_final_served = False

    def current_model(self, which: Which) -> nn.Module:
        """Return the output model if it is current, otherwise this worker's own model."""
        served = self.served.get(which)
        is_present = served is not None and served.step == self.progress.step
        return served.model if served is not None and is_present else self.executor.model

    def own_model(self) -> nn.Module:
        """Return this worker's replica, also while the user's module shows the output model."""
        model = self.executor.model
        if not self.overlay.is_applied:
            return model
        with self.overlay.suspended():
            return self.rounds.flat.copy_model(model, self.rounds.flat.x[0])

    def for_save(self, which: Which | None, *, is_alone: bool) -> nn.Module:
        """Return the model to save, without communicating. ``is_alone``: no peer has a newer one."""
        if which == "own":
            return self.own_model()
        if self.overlay.is_applied and which in (None, self.rounds.default_output):
            # The script may have merged an adapter into the shared base.
            return self.executor.model
        return self.selector.for_save(which, step=self.progress.step, is_alone=is_alone)

    def show(self, *, is_final: bool) -> None:
        """Load the output model into the user's module, for code such as ``save_pretrained``."""
        output = self.current_model(self.rounds.default_output)
        if output is not self.executor.model:
            self.overlay.apply(output, keeps_equal_writes=is_final)

    def forget(self) -> None:
        """Free the models, once training has gone on."""
        self.served.clear()
        self._last = None

    def advance(self, step: int) -> None:
        """Keep the models of ``step`` current after its sync point has raised the step count."""
        for which, output in self.served.items():
            if output.step == step:
                self.served[which] = replace(output, step=self.progress.step)

    def exchange_models(self, wanted: Sequence[Which], exchange: FleetExchange) -> bool:
        """Exchange models inside an open sync point, unless nothing has been trained."""
        step = self.progress.step
        if step:
            for which in wanted:
                self._last = build_output_model(which, self.rounds, exchange, self.executor, step)
                final = self.final_state() if self._is_final_served else None
                if final and which == final["which"]:
                    self._last = self.served[which]
                self.served[which] = self._last
        exchange.confirm()
        return True

    def share_leader(self, quorum: Quorum, exchange: FleetExchange) -> None:
        """Broadcast the leader for joiners or a checkpoint, or all models if every worker is leaving."""
        reports = quorum.known.values()
        if not any(one.step for one in reports):
            return
        if not quorum.joiners and all(one.is_leaving for one in reports):
            self.exchange_models(list_outputs(self.rounds.rule), exchange)
            return
        is_wanted = quorum.joiners or quorum.is_checkpoint_due or not quorum.staying
        if not self.rounds.keeps_leader or exchange.workers == 1 or not is_wanted:
            return
        try:
            leader_snapshot = broadcast_leader(self.rounds, exchange, step=self.progress.step)
        except DivergedError:
            # All workers see that no score is finite. Only a due round ends the run for that.
            return
        exchange.confirm()
        if quorum.me in quorum.joiners:
            load_leader(self.rounds, leader_snapshot)

    def end_run(self) -> bool:
        """Keep the final mean for the checkpoint, whose one replica cannot give it again.

        Return whether the run had already ended at this step. It then has the mean of that time.
        """
        step = self.progress.step
        if self._is_final_loaded and (final := self.final_state()):
            self._serve(final)
            self._is_final_served = True
            return True
        self.load_final_state(None)
        which = "mean" if self.rounds.averages else self.rounds.default_output
        if step and self.rounds.rule.period is not None and which in ("mean", "near"):
            self._final = {**self._save(self.served[which]), "step": step}
        return False

    def final_state(self) -> dict[str, Any] | None:
        """Return what :meth:`end_run` has kept, unless training has continued."""
        if self._final is not None and self._final["step"] != self.progress.step:
            self.load_final_state(None)
        return self._final

    def load_final_state(self, values: dict[str, Any] | None) -> None:
        self._final = values
        self._is_final_loaded = values is not None
        self._is_final_served = False

    def state_dict(self) -> dict[str, Any] | None:
        """Return the latest model, for a worker that missed its exchange."""
        return self._last and self._save(self._last)

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Cache the model received from a peer."""
        self._last = self._serve(values)

    def _save(self, output: OutputModel) -> dict[str, Any]:
        """Leave out the frozen parameters, whose memory it shares with this worker's model."""
        own = dict(unwrap_compiled(self.executor.model).named_parameters(remove_duplicate=False))
        shared = {
            name
            for name, copied in output.model.named_parameters(remove_duplicate=False)
            if name in own and type(copied) is nn.Parameter and copied.is_set_to(own[name])
        }
        state = {k: value for k, value in output.model.state_dict().items() if k not in shared}
        return {"which": output.which, "step": output.step, "model": state}

    def _serve(self, saved: Mapping[str, Any]) -> OutputModel:
        own, which = self.executor.model, saved["which"]
        state = {**unwrap_compiled(own).state_dict(), **saved["model"]}
        self.served[which] = load_output_model(which, saved["step"], state, own)
        return self.served[which]
