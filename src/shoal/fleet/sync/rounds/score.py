"""Score weights for a leader rule, by recent training losses or on a shared probe set."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from math import inf, isfinite, isnan, nan
from typing import Any

import torch
from torch import Tensor, nn

from shoal.data.draws import Draws
from shoal.errors import UsageError
from shoal.fleet.state.weights import eval_mode
from shoal.fleet.step.buffers import layers_with_statistics
from shoal.fleet.step.device import to_device
from shoal.fleet.sync.rounds.flat import AuxiliaryStateView, FlatWeights, copy_for_evaluation
from shoal.sync.base import Event, Signals, SyncRule
from shoal.sync.output_models import estimate_margin
from shoal.sync.policies import recompute_statistics
from shoal.sync.scoring import UNKNOWN, finite_rows, resolve_score, window_score

_log = logging.getLogger(__name__)

WINDOW = 10


class WorkerScore:
    """Tracks one worker's score and the signals that its sync rule sees.

    Attributes:
        probe: The scorer for the user's probe set, if there is one.
        reported: The score reported at the last sync point, if any.
        signals: The signals of the last step.
        losses: The losses of the last steps that had samples.
    """

    def __init__(
        self, rule: SyncRule[Any], flat: FlatWeights, auxiliary: AuxiliaryStateView
    ) -> None:
        self._rule = rule
        self._flat = flat
        self._auxiliary = auxiliary
        self.probe: ProbeScorer | None = None
        self.reported: float | None = None
        self.signals = Signals()
        self.losses: deque[float] = deque(maxlen=WINDOW)
        # Caches whether the weights are finite.
        self._is_finite: Tensor | None = None

    def observe(self, *, lr: float, loss: float, samples: int) -> Signals:
        """Record an optimizer step, which may have had no samples."""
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
        """Invalidate the cached finiteness check."""
        self._is_finite = None

    def reset(self) -> None:
        """Drop the history after loading another worker's weights."""
        self.weights_changed()
        self.losses.clear()
        self.signals = Signals()

    def report(self, state: Any, *, shards: str) -> float | None:
        """Compute the score to report, or None if the rule uses none or has no ``state`` yet."""
        self.weights_changed()
        self.reported = None if state is None else self._by_rule(state, shards)
        return self.reported

    def round_signals(self) -> Signals:
        """Return the signals for a round, including the probe's score."""
        signals = replace(self.signals, sound=self._is_finite)
        if self.probe is None:
            return signals
        scores = None if self.reported is None else torch.tensor([self.reported])
        return replace(signals, scores=scores, judge=self.probe.judge)

    def for_output_model(self, *, shards: str) -> float:
        """Return the score by which the output model is chosen."""
        if not bool(self._finite().all()):
            return inf
        if self.reported is not None:
            return self.reported
        if self.probe is not None and shards == "fixed":
            return self.probe.score()
        return window_score(list(self.losses)) if self.losses else UNKNOWN

    @property
    def noise(self) -> float | None:
        """How far the noise of the training loss may move this worker's score, if its losses tell."""
        margin = estimate_margin(self.losses)
        return margin if isfinite(margin) else None

    def _by_rule(self, state: Any, shards: str) -> float | None:
        signals = replace(self.signals, sound=self._finite())
        if self.probe is None:
            check_unprobed(self._rule, has_norm=self._auxiliary.has_norm, shards=shards)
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
        if self._is_finite is None:
            self._is_finite = finite_rows(self._flat.x)
        return self._is_finite


def drop_explained_lock_in(
    events: tuple[Event, ...],
    steps: Mapping[int, int],
    noise: Mapping[int, float | None],
    *,
    shards: str,
    slack_steps: int = 0,
    slack_loss: float = 0.0,
) -> tuple[Event, ...]:
    """Drop a round's ``lock_in`` if a healthy worker would lead that often too.

    It would if it makes the most ``steps``, or if its lead is within the ``noise`` of its own loss. Another
    worker's noise proves nothing, because a faulty one's is large. With fixed shards, even a small lead may
    come from easier data. The slack allows for reports of different ages.
    """
    found: dict[str, Mapping[str, Any]] = {event.kind: event.values for event in events}
    if "lock_in" not in found or "round" not in found:
        return events
    dominant = found["lock_in"]["worker"]
    others = [count for worker, count in steps.items() if worker != dominant]
    is_fastest = steps.get(dominant, 0) > max(others, default=0) + slack_steps
    lead = found["round"].get("margin", inf) if found["round"].get("leader") == dominant else 0
    own_noise = noise.get(dominant)
    is_small = not isfinite(lead) or (own_noise is not None and lead <= own_noise + slack_loss)
    if is_fastest or (is_small and shards != "fixed"):
        return tuple(event for event in events if event.kind != "lock_in")
    return events


LossSum = Callable[[nn.Module, Any], tuple[Any, Any]]


class ProbeScorer:
    """Scores weights by their mean loss on a probe set, without changing the training state.

    Args:
        dataset: The same on all workers, and disjoint from the test set.
        loss_fn: ``loss_fn(model, batch) -> (sum, count)``.
        kept: A context that restores the model's buffers on exit.

    Raises:
        UsageError: The data set is empty or cannot be indexed.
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
        self.model = model
        self.flat = flat
        self.dataset = dataset
        self.loss_fn = loss_fn
        self.local_batch = local_batch
        self.device = device
        self.kept = kept

        try:
            self._draws = Draws(dataset, seed=0, shuffled=False)
        except TypeError as error:
            raise UsageError(str(error)) from error

    def warn_if_tested_on(self, dataset: Any) -> None:
        """Warn if ``dataset`` is the probe set."""
        if _parts(dataset) == _parts(self.dataset):
            _log.warning(
                "fleet.evaluate was called on the probe's own data set. The leader is chosen on these "
                "samples, so the score is optimistic. Evaluate on other data, or probe on a part of "
                "the training set.",
            )

    def score(self) -> float:
        """Return the mean loss of this worker's model."""
        with eval_mode(self.model), self.kept():
            return self._mean(self.model)

    def judge(self, rows: Tensor) -> list[float]:
        """Return the mean loss of each row of weights, ``[rows, d]``.

        BatchNorm statistics are recomputed per row, since this worker's would penalize the others.
        """
        return [self._loss_of(row) for row in rows]

    @torch.no_grad()
    def recompute_statistics(self, model: nn.Module) -> None:
        """Recompute a model's BatchNorm statistics on the probe set."""
        found = recompute_statistics(model, self._batches(), self.loss_fn)
        for name, value in found.items():
            model.get_buffer(name).copy_(value)

    def _loss_of(self, row: Tensor) -> float:
        flat = self.flat.flat
        is_own = row.data_ptr() == flat.data_ptr()
        saved = None if is_own else flat.clone()
        try:
            if saved is not None:
                self.flat.write(row.unsqueeze(0))
            if not layers_with_statistics(self.model):
                return self.score()
            copied = copy_for_evaluation(self.model)
            self.recompute_statistics(copied)
            return self._mean(copied)
        finally:
            if saved is not None:
                self.flat.write(saved.unsqueeze(0))

    @torch.no_grad()
    def _mean(self, model: nn.Module) -> float:
        total = 0.0
        count = 0.0
        for batch in self._batches():
            added, units = self.loss_fn(model, batch)
            total = total + float(added)
            count = count + float(units)
        return total / count if count else nan

    def _batches(self) -> Iterator[Any]:
        for start in range(0, self._draws.n, self.local_batch):
            stop = min(self._draws.n, start + self.local_batch)
            yield to_device(self._draws.fetch(start, stop), self.device)


def _parts(dataset: Any) -> list[int]:
    """Identify a data set by its tensors, because the tuple around them is often rebuilt."""
    return [id(part) for part in (dataset if isinstance(dataset, tuple | list) else [dataset])]


def check_unprobed(rule: SyncRule[Any], *, has_norm: bool, shards: str) -> None:
    """Raise UsageError if ``rule`` cannot run without a probe set."""
    score = rule.capabilities.score
    if resolve_score(score, shards=shards) != "own":
        reason = "it scores workers on common samples"
        if score == "auto":
            reason = "with shards='fixed' the worker with the easiest part would always lead"
    elif rule.capabilities.verify:
        reason = "followers score the leader themselves"
    elif has_norm and rule.statistics_policy == "recompute":
        reason = "it recomputes BatchNorm statistics"
    else:
        return
    raise UsageError(
        f"{rule!r} needs a probe set, because {reason}. Before fleet.epochs, call "
        "fleet.probe(dataset, loss_fn)."
    )
