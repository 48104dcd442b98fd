"""A set of samples on which a worker scores weights: its own before a round, a leader's before it follows."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from math import nan
from typing import Any

import torch
from torch import Tensor, nn

from shoal.data.draws import Draws
from shoal.errors import UsageError
from shoal.fleet.evaluate import evaluating
from shoal.fleet.rounds.flat import FlatWeights
from shoal.fleet.step.movement import to_device
from shoal.fleet.step.norm import layers_with_statistics
from shoal.fleet.weights import bare
from shoal.sync.choice import ScoreName, resolve_score
from shoal.sync.contract import SyncRule
from shoal.sync.policies import recomputed
from shoal.sync.twins import twin

LossSum = Callable[[nn.Module, Any], tuple[Any, Any]]


class Probe:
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
        found = recomputed(model, self._batches(), self._loss_fn)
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
            copied = twin(bare(self._model)).eval()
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
    asked: ScoreName = getattr(rule, "score", "own")
    if resolve_score(asked, shards=shards) != "own":
        why = "which scores workers on common samples"
        if asked == "auto":
            why = "with shards = 'fixed': by its own loss the worker with the easiest part would always lead"
        raise UsageError(f"sync = {rule!r}, {why}; {call}")
    if getattr(rule, "verify", False):
        raise UsageError(
            f"sync = {rule!r}: followers score the leader themselves; {call}, so that they have samples for it"
        )
    if has_norm and rule.statistics_policy == "recompute":
        raise UsageError(
            f"sync = {rule!r}: BatchNorm statistics are measured anew; {call}, so that there are samples for it"
        )
