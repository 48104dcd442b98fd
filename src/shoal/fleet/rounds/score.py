"""What a worker says of its own weights when workers meet: by its last losses, or on common samples."""

from __future__ import annotations

import sys
import warnings
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import replace
from math import inf, isnan, nan
from typing import Any

import torch
from torch import Tensor, nn

from shoal.data.draws import Draws
from shoal.errors import UsageError
from shoal.fleet.evaluate import evaluating
from shoal.fleet.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.step.device import to_device
from shoal.fleet.step.norm import layers_with_statistics
from shoal.fleet.weights import unwrap_compiled
from shoal.sync.base import ScoreName, Signals, SyncRule
from shoal.sync.policies import clone_module, recompute_statistics
from shoal.sync.scoring import finite_rows, resolve_score, window_score

WINDOW = 10
# The score of sound weights before any loss is known, those of a checkpoint say: behind all that have one.
UNKNOWN = sys.float_info.max


class WorkerScore:
    """One worker's score, and the signals that its sync rule sees.

    Args:
        rule: the sync rule.
        flat: this worker's weights.
        beside: its momentum and statistics.

    Attributes:
        probe: common samples to score on, if the user has given some.
        told: what was said in the last meeting; None: nothing.
        signals: of the last step.
        losses: of the last steps with samples.
    """

    def __init__(self, rule: SyncRule[Any], flat: FlatWeights, beside: AuxiliaryStateView) -> None:
        self._rule, self._flat, self._beside = rule, flat, beside
        self.probe: ProbeScorer | None = None
        self.told: float | None = None
        self.signals = Signals()
        self.losses: deque[float] = deque(maxlen=WINDOW)
        # Whether the weights are finite; None: nobody has looked since they changed.
        self._sound: Tensor | None = None

    def observe(self, *, lr: float, loss: float, samples: int) -> Signals:
        """One optimizer step, of this many samples; it may be none."""
        if samples:
            self.losses.append(loss)
        self.weights_changed()
        self.signals = Signals(
            lr=lr,
            losses=torch.tensor([loss], dtype=torch.float64),
            counts=torch.tensor([float(samples)], dtype=torch.float64),
        )
        return self.signals

    def weights_changed(self) -> None:
        """Look at them anew when somebody asks whether they are finite."""
        self._sound = None

    def forget(self) -> None:
        """This worker was given another one's weights."""
        self.weights_changed()
        self.losses.clear()
        self.signals = Signals()

    def tell(self, state: Any, *, shards: str) -> float | None:
        """What the rule will say in a round now; None if it says nothing.

        Args:
            state: the rule's; None before the first meeting.
            shards: ``"fixed"`` where each worker has its own part of the data.
        """
        self.weights_changed()
        self.told = None if state is None else self._by_rule(state, shards)
        return self.told

    def judged(self) -> Signals:
        """What the rule sees in a round: a probe's word too, if there is one."""
        signals = replace(self.signals, sound=self._sound)
        if self.probe is None:
            return signals
        scores = None if self.told is None else torch.tensor([self.told])
        return replace(signals, scores=scores, judge=self.probe.judge)

    def for_delivery(self, *, shards: str) -> float:
        """For choosing which model is delivered: as it was told in the meeting."""
        if not bool(self._finite().all()):
            return inf
        if self.told is not None:
            return self.told
        if self.probe is not None and shards == "fixed":
            return self.probe.score()
        return window_score(list(self.losses)) if self.losses else UNKNOWN

    def _by_rule(self, state: Any, shards: str) -> float | None:
        signals = replace(self.signals, sound=self._finite())
        if self.probe is None:
            check_unprobed(self._rule, has_norm=self._beside.has_norm, shards=shards)
        else:
            signals = replace(signals, judge=self.probe.judge)
            if self._rule.capabilities.score != "own":
                scores = torch.tensor([self.probe.score()], dtype=torch.float64)
                signals = replace(signals, scores=scores)
        found = self._rule.own_scores(state, self._flat.x, signals)
        if found is None:
            return None
        is_unknown = isnan(found[0]) and not self.losses and bool(self._finite().all())
        return UNKNOWN if is_unknown else float(found[0])

    def _finite(self) -> Tensor:
        """``[1]`` bool, whether the weights are, with one look at them for all who ask in a round."""
        if self._sound is None:
            self._sound = finite_rows(self._flat.x)
        return self._sound


"""A set of samples on which a worker scores weights: its own before a round, a leader's before it follows."""


LossSum = Callable[[nn.Module, Any], tuple[Any, Any]]


class ProbeScorer:
    """Scores weights by their mean loss on common samples; training state stays as it is.

    Args:
        model: this worker's.
        flat: its weights.
        dataset: the samples, the same on all workers; not those that are tested on.
        loss_fn: ``loss_fn(model, batch) -> (sum, count)``.
        local_batch: samples per forward pass.
        device: where the model is.
        kept: gives the model's buffers back after what it is around has changed them.

    Raises:
        UsageError: no samples, or a data set that cannot be read by index.
    """

    def __init__(
        self,
        model: nn.Module,
        flat: FlatWeights,
        dataset: Any,
        loss_fn: LossSum,
        *,
        local_batch: int,
        device: torch.device,
        kept: Callable[[], AbstractContextManager[None]],
    ) -> None:
        try:
            self._draws = Draws(dataset, seed=0, shuffled=False)
        except TypeError as error:
            raise UsageError(str(error)) from error
        self._dataset = dataset
        self._model, self._flat, self._loss_fn = model, flat, loss_fn
        self._chunk, self._device, self._kept = local_batch, device, kept

    def warn_if_tested_on(self, dataset: Any) -> None:
        """Warn where a model is evaluated on the very samples that choose it."""
        if _parts(dataset) == _parts(self._dataset):
            warnings.warn(
                "fleet.evaluate on the probe's own data set; the leader is chosen on these samples, so it "
                "looks better on them than it is; evaluate on others, or probe on a part of the training set",
                stacklevel=3,
            )

    def score(self) -> float:
        """The mean loss of this worker's model."""
        with evaluating(self._model), self._kept():
            return self._mean(self._model)

    def judge(self, rows: Tensor) -> list[float]:
        """The mean loss of each row of weights ``[rows, d]``, to compare one with another.

        A row may be another worker's, which does badly beside this one's BatchNorm statistics: each is given
        those of the samples.
        """
        return [self._loss_of(row) for row in rows]

    @torch.no_grad()
    def measure_norm(self, model: nn.Module) -> None:
        """Give a model the BatchNorm statistics of these samples."""
        found = recompute_statistics(model, self._batches(), self._loss_fn)
        for name, value in found.items():
            model.get_buffer(name).copy_(value)

    def _loss_of(self, row: Tensor) -> float:
        flat = self._flat.flat
        is_own = row.data_ptr() == flat.data_ptr()
        held = None if is_own else flat.clone()
        try:
            if held is not None:
                flat.copy_(row)
            if not layers_with_statistics(self._model):
                return self.score()
            copied = clone_module(unwrap_compiled(self._model)).eval()
            self.measure_norm(copied)
            return self._mean(copied)
        finally:
            if held is not None:
                flat.copy_(held)

    @torch.no_grad()
    def _mean(self, model: nn.Module) -> float:
        total = count = 0.0
        for batch in self._batches():
            added, units = self._loss_fn(model, batch)
            total, count = total + float(added), count + float(units)
        return total / count if count else nan

    def _batches(self) -> Iterator[Any]:
        for start in range(0, self._draws.n, self._chunk):
            stop = min(self._draws.n, start + self._chunk)
            yield to_device(self._draws.fetch(start, stop), self._device)


def _parts(dataset: Any) -> list[int]:
    """Which objects a data set consists of: a tuple of tensors is often written anew."""
    return [id(part) for part in (dataset if isinstance(dataset, tuple | list) else [dataset])]


def check_unprobed(rule: SyncRule[Any], *, has_norm: bool, shards: str) -> None:
    """Refuse a rule that needs common samples where none were given.

    Args:
        rule: the run's.
        has_norm: whether the model has BatchNorm statistics.
        shards: ``"fixed"`` where each worker has its own part of the data.

    Raises:
        UsageError: it scores on them, lets followers judge, or measures statistics.
    """
    call = "call fleet.probe(dataset, loss_fn) before fleet.epochs"
    asked: ScoreName = rule.capabilities.score
    if resolve_score(asked, shards=shards) != "own":
        why = "which scores workers on common samples"
        if asked == "auto":
            why = "with shards = 'fixed': by its own loss the worker with the easiest part would always lead"
        raise UsageError(f"sync = {rule!r}, {why}; {call}")
    if rule.capabilities.verify:
        raise UsageError(
            f"sync = {rule!r}: followers score the leader themselves; {call}, so that they have samples for it"
        )
    if has_norm and rule.statistics_policy == "recompute":
        raise UsageError(
            f"sync = {rule!r}: BatchNorm statistics are measured anew; {call}, so that there are samples for it"
        )
