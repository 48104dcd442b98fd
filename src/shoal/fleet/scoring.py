"""Scores and predictions of the fleet's model, and which module that is where replicas differ."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch import nn

from shoal.errors import UsageError
from shoal.fleet.evaluate import (
    fold_metrics,
    fold_predictions,
    metric_payload,
    over_dataset,
    prediction_payload,
    unknown_metrics,
    unknown_predictions,
)
from shoal.fleet.loop import Loop
from shoal.fleet.recorder import RunRecorder
from shoal.fleet.replica import Replica
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.output_model import Which, check_which

Collate = Callable[[list[Any]], Any]


class Scoring:
    """Evaluates, predicts with, and hands out the fleet's models.

    Args:
        loop: of this worker.
        replica: has the model that trains.
        recorder: stores scores.
        rounds: the sync rule where replicas differ, else None.
    """

    def __init__(
        self, loop: Loop, replica: Replica, recorder: RunRecorder, rounds: Rounds | None
    ) -> None:
        self._loop, self._recorder, self._rounds = loop, recorder, rounds
        self._model, self._progress = replica.stepper.model, replica.progress

    def evaluate(
        self,
        dataset: Any,
        metric_fn: Callable[[nn.Module, Any], Mapping[str, Any]],
        *,
        local_batch: int,
        collate: Collate | None,
        name: str,
        which: Which | None,
    ) -> dict[str, float]:
        """See :meth:`shoal.fleet.fleet.Fleet.evaluate`."""
        model = self._served(which)
        scores = over_dataset(
            self._loop,
            model,
            dataset,
            local_batch=local_batch,
            collate=collate,
            compute=lambda batch, samples: metric_payload(metric_fn(model, batch)),
            fold=fold_metrics,
            missed=unknown_metrics,
            is_private=self._loop.is_private(which),
        )
        if self._loop.is_primary:
            self._recorder.event(
                {
                    "kind": "evaluate",
                    "name": name,
                    "step": self._progress.step,
                    "samples": self._progress.cursor,
                    "epoch": self._progress.epoch,
                    "scores": scores,
                }
            )
        return scores

    def predict(
        self,
        dataset: Any,
        predict_fn: Callable[[nn.Module, Any], Any] | None,
        *,
        local_batch: int,
        collate: Collate | None,
        which: Which | None,
    ) -> Any:
        """See :meth:`shoal.fleet.fleet.Fleet.predict`."""
        model, call = self._served(which), predict_fn or _predict
        return over_dataset(
            self._loop,
            model,
            dataset,
            local_batch=local_batch,
            collate=collate,
            compute=lambda batch, samples: prediction_payload(call(model, batch), samples),
            fold=fold_predictions,
            missed=unknown_predictions,
            is_private=self._loop.is_private(which),
        )

    def delivered(self, which: Which | None) -> nn.Module:
        """The module to write, which this worker has by itself.

        Raises:
            UsageError: that model has not been delivered yet.
        """
        check_which(which, None if self._rounds is None else self._rounds.rule)
        if self._rounds is None:
            return self._model
        wanted = which or self._rounds.delivers
        if wanted == "own" or self._progress.step == 0:
            return self._model
        served = self._loop.served.get(wanted)
        if self._loop.is_last and (served is None or served.step != self._progress.step):
            return self._model
        if served is None:
            raise UsageError(
                f"save(which={wanted!r}) before that model was delivered; save after fleet.epochs has ended, "
                f"or after fleet.evaluate(..., which={wanted!r})"
            )
        return served.model

    def _served(self, which: Which | None) -> nn.Module:
        """The module to evaluate, on all workers together."""
        check_which(which, None if self._rounds is None else self._rounds.rule)
        return self._loop.serving(which)


def _predict(model: nn.Module, batch: Any) -> Any:
    return model(batch[0] if isinstance(batch, list | tuple) else batch)
