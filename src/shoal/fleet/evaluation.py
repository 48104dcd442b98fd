"""Distributed evaluation, prediction and gathering, with each sample counted once.

The samples are split into chunks that do not depend on the number of workers. In each round every
worker computes one chunk and the results are all-gathered. The survivors repeat a round that fails.
Partial results are part of the replicated state, so a worker that missed a round is healed. Sums are
added in chunk order, which gives the same bits for any number of workers.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable, Mapping
from typing import Any

import torch
from safetensors.torch import load as tensors_from_bytes
from safetensors.torch import save as tensors_to_bytes
from torch import Tensor, nn

from shoal.data.draws import Draws
from shoal.errors import ExchangeFailed, UsageError
from shoal.fleet.consistency import gather_messages
from shoal.fleet.progress import GatherMessage, MessageKind
from shoal.fleet.rounds.output_model import Which
from shoal.fleet.step.device import to_device
from shoal.fleet.strategies.base import SyncStrategy
from shoal.fleet.weights import eval_mode

_log = logging.getLogger(__name__)

BatchFunction = Callable[[nn.Module, Any], Any]


class Evaluator:
    """Run one function over a data set, on all workers together."""

    def __init__(
        self,
        strategy: SyncStrategy,
        dataset: Any,
        *,
        local_batch: int,
        collate: Callable[[list[Any]], Any] | None,
        which: Which | None,
    ) -> None:
        self._strategy, self._session, self._chunk = strategy, strategy.session, local_batch
        try:
            self._draws = Draws(dataset, seed=0, shuffled=False, collate=collate)
        except TypeError as error:
            raise UsageError(str(error)) from error
        self._model = strategy.model_for_eval(which)
        self._is_local = self._session.is_detached or strategy.evaluates_locally(which)

    def evaluate(self, metric_fn: BatchFunction) -> dict[str, float]:
        def compute(start: int, stop: int) -> bytes:
            return _encode_metrics(self._call(metric_fn, start, stop))

        with eval_mode(self._model):
            parts = self._run(compute)
            if parts is not None:
                return _merge_metrics(parts)
            _log.warning("The other workers are past this evaluation, so its scores are NaN here.")
            return dict.fromkeys(json.loads(compute(0, 1)), math.nan)

    def predict(self, predict_fn: BatchFunction | None) -> Any:
        def compute(start: int, stop: int) -> bytes:
            return _encode_predictions(
                self._call(predict_fn or _forward, start, stop), stop - start
            )

        with eval_mode(self._model):
            parts = self._run(compute)
        if parts is None:
            raise UsageError(
                "fleet.predict() was called by a worker that joined while the others were training. Call "
                "it after an epoch, not before the first one."
            )
        return _merge_predictions(parts)

    def _call(self, function: BatchFunction, start: int, stop: int) -> Any:
        session = self._session
        session.report("evaluate")
        with session.executor.buffers.preserved():
            result = function(
                self._model, to_device(self._draws.fetch(start, stop), session.device)
            )
        session.recorder.phase("user")
        return result

    def _run(self, compute: Callable[[int, int], bytes]) -> list[bytes] | None:
        total, chunk = self._draws.n, self._chunk
        if self._is_local:
            return [compute(start, min(total, start + chunk)) for start in range(0, total, chunk)]

        def message(index: int) -> GatherMessage:
            start = min(total, self._session.replica.evaluation.cursor + index * chunk)
            stop = min(total, start + chunk)
            payload = compute(start, stop) if start < stop else b""
            return GatherMessage(MessageKind.CHUNK, start, stop, total, payload)

        return run_rounds(self._strategy, "evaluate", message)


def run_rounds(
    strategy: SyncStrategy, call: str, message: Callable[[int], GatherMessage]
) -> list[bytes] | None:
    """All-gather until one of the user's calls is complete, and return its payloads in order.

    Args:
        call: the name of the ``Fleet`` method, for error messages.
        message: computes the contribution of the n-th worker that takes part.

    Returns:
        None if the other workers are already past the call.
    """
    session = strategy.session
    replica, state = session.replica, session.replica.evaluation
    try:
        membership = strategy.begin("evaluate")
        if replica.expected_kind == "evaluate":
            session.epochs.follow_peers()
        calls, state.cursor, state.parts = state.calls, 0, []
        absent: set[str] = set()  # members that are not in this call
        while state.calls == calls and replica.expected_kind not in ("train", "end"):
            session.in_collective = True
            names = [name for name in membership.names if name not in absent]
            own = [message(names.index(membership.names[rank])) for rank in membership.ranks]
            try:
                messages, flags = gather_messages(session, own)
            except ExchangeFailed:
                flags = None
            else:
                state.add_round(messages)
                pairs = zip(membership.names, messages, strict=True)
                absent = {name for name, m in pairs if m.kind != own[0].kind}
            session.end_collective(flags)
            if state.calls == calls:
                membership = strategy.begin("evaluate")
    except Exception as error:
        if session.is_alone:
            session.in_collective = False
        else:
            strategy.fail(call, error)
        raise
    session.evaluations += not session.in_step
    session.recorder.phase("user")
    return state.finished if state.calls == calls + 1 and state.finished else None


def _forward(model: nn.Module, batch: Any) -> Any:
    return model(batch[0] if isinstance(batch, list | tuple) else batch)


def _encode_metrics(scores: Any) -> bytes:
    if not isinstance(scores, Mapping):
        raise UsageError(
            f"metric_fn must return a dict of name: (sum, count), got {type(scores).__name__}. For "
            'example: {"accuracy": ((logits.argmax(1) == y).sum(), len(y))}.'
        )
    for name, value in scores.items():
        if not isinstance(value, tuple | list) or len(value) != 2:
            raise UsageError(
                f"Metric {name!r} must be a pair (sum, count), got {value!r}. Return the sum over the "
                "batch and the batch's length, so that uneven batches are weighted correctly."
            )
    return json.dumps({str(name): list(map(float, pair)) for name, pair in scores.items()}).encode()


def _merge_metrics(parts: list[bytes]) -> dict[str, float]:
    sums: dict[str, list[float]] = {}
    for part in parts:
        for name, (total, count) in json.loads(part).items():
            pair = sums.setdefault(name, [0.0, 0.0])
            pair[0] += total
            pair[1] += count
    return {name: total / count if count else math.nan for name, (total, count) in sums.items()}


def _encode_predictions(predicted: Any, samples: int) -> bytes:
    if isinstance(predicted, Mapping):
        named = {str(key): value for key, value in predicted.items()}
    elif isinstance(predicted, tuple | list):
        named = {str(index): value for index, value in enumerate(predicted)}
    else:
        named = {"": predicted}
    for name, value in named.items():
        if not isinstance(value, Tensor) or value.dim() < 1 or len(value) != samples:
            got = tuple(value.shape) if isinstance(value, Tensor) else type(value).__name__
            raise UsageError(
                f"predict_fn must return tensors with one row for each sample, but "
                f"{name or 'its result'} is {got} for {samples} samples."
            )
    # safetensors refuses tensors that share memory.
    return tensors_to_bytes(
        {name: value.detach().to("cpu", copy=True).contiguous() for name, value in named.items()}
    )


def _merge_predictions(parts: list[bytes]) -> Any:
    chunks = [tensors_from_bytes(part) for part in parts]
    merged = {name: torch.cat([chunk[name] for chunk in chunks]) for name in chunks[0]}
    if list(merged) == [""]:
        return merged[""]
    if all(name.isdigit() for name in merged):
        return tuple(merged[name] for name in sorted(merged, key=int))
    return merged
