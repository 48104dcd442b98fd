"""An ``Accelerator`` whose ranks and collectives follow a fleet. Both Hugging Face adapters use it."""

from __future__ import annotations

import copy
import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from types import SimpleNamespace
from typing import Any

import accelerate
import torch
from accelerate.utils import concatenate, recursively_apply, send_to_device
from torch import Tensor
from torch.utils._pytree import tree_leaves

from shoal.integrations.workers import Workers

_log = logging.getLogger(__name__)


class FleetAccelerator(accelerate.Accelerator):
    """Accelerate's shared state keeps seeing one process, so it wraps and shards nothing.

    Attributes:
        workers: set while a fleet trains. Collectives return this worker's own value otherwise.
        rank: this worker's rank; 0 on the primary.
        processes: what ``num_processes`` reports.
    """

    # Class attributes, because a Trainer's accelerator gets this class after it was created.
    workers: Workers | None = None
    rank = 0
    processes = 1
    _warnings: frozenset[str] = frozenset()

    @property
    def num_processes(self) -> int:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self.processes

    @property
    def is_main_process(self) -> bool:
        return self.rank == 0

    is_local_main_process = is_main_process  # pyright: ignore[reportIncompatibleMethodOverride]

    def prepare_data_loader(self, *args: Any, **kwargs: Any) -> Any:
        # Accelerate would shard the loader for `num_processes`.
        processes, self.processes = self.processes, 1
        try:
            return super().prepare_data_loader(*args, **kwargs)
        finally:
            self.processes = processes

    def hand_over_scaler(self) -> str:
        """Turn off Accelerate's loss scaler, and return the ``precision`` that replaces it."""
        if self.scaler is not None:
            self.scaler = None
            self._had_scaler = True
        return "fp16" if getattr(self, "_had_scaler", False) else "fp32"

    def unscale_gradients(self, optimizer: Any = None) -> None:
        """Do nothing if the fleet scales the loss, since it unscales after the last backward pass."""
        if self.scaler is not None:
            super().unscale_gradients(optimizer)

    def print(self, *args: Any, **kwargs: Any) -> None:
        if self.is_main_process:
            print(*args, **kwargs)

    def on_main_process(self, function: Any = None) -> Callable[..., Any]:
        return self._run_if(lambda: self.is_main_process, function)

    @staticmethod
    def _run_if(condition: Callable[[], bool], function: Any) -> Callable[..., Any]:
        """Decide at each call, since ranks change."""

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **kwargs) if condition() else None

        return call

    on_local_main_process = on_main_process

    def _warn_once(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings |= {message}
            _log.warning(message)

    @contextmanager
    def split_between_processes(self, inputs: Any, apply_padding: bool = False) -> Iterator[Any]:
        """Divide ``inputs`` between the workers that a gather would cover here."""
        rank, size = (0, 1) if self.workers is None else self.workers.share_position
        if size == 1:
            yield inputs
            return
        self._note_split()
        state: Any = SimpleNamespace(num_processes=size, process_index=rank, device=self.device)
        split = accelerate.PartialState.split_between_processes
        own = (
            copy.copy(inputs) if isinstance(inputs, dict) else inputs
        )  # Accelerate changes a dict.
        with split(state, own, apply_padding) as share:
            yield _pad_tensors(share, inputs, size) if apply_padding else share

    def _note_split(self) -> None:
        self._warn_once(
            "split_between_processes() has divided its input between the workers. Combine the results "
            "with accelerator.gather_for_metrics(), because accelerate.utils.gather_object() and the "
            "other functions of that module see only one worker under a Trainer."
        )

    def _gather_values(self, value: Any) -> list[Any]:
        return [value] if self.workers is None else self.workers.gather_shares(value)

    def gather(self, tensor: Any) -> Any:
        """Concatenate the workers' tensors, which may differ in length."""
        return self._concatenate(tensor, self._gather_values)

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        if self.workers is None or not self.workers.shares:
            return super().gather_for_metrics(input_data, use_gather_object)
        return self._concatenate(input_data, self._gather_values, as_objects=use_gather_object)

    def _concatenate(
        self, value: Any, gather: Callable[[Any], list[Any]], *, as_objects: bool = False
    ) -> Any:
        if as_objects or not all(isinstance(leaf, Tensor) for leaf in tree_leaves(_plain(value))):
            parts = gather(value)
            return parts[0] if len(parts) == 1 else [item for part in parts for item in part]
        parts = gather(recursively_apply(Tensor.detach, _plain(value)))
        if not parts:  # Only repeated batches have arrived.
            return recursively_apply(lambda leaf: torch.atleast_1d(leaf)[:0], value)
        if len(parts) == 1 and (self.workers is None or not self.workers.can_gather):
            return send_to_device(parts[0], self.device)
        return send_to_device(concatenate(recursively_apply(torch.atleast_1d, parts)), self.device)

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        def reduce_one(value: Tensor) -> Tensor:
            parts = torch.stack(self._gather_values(value.detach())).to(value.device)
            if reduction == "max":
                return parts.amax(0)
            return parts.sum(0) / len(parts) if reduction == "mean" else parts.sum(0)

        return recursively_apply(reduce_one, tensor, error_on_other_type=True)

    def pad_across_processes(
        self, tensor: Any, dim: int = 0, pad_index: int = 0, pad_first: bool = False
    ) -> Any:
        def pad(value: Tensor) -> Tensor:
            if not -value.dim() <= dim < value.dim():
                return value
            shape = list(value.shape)
            shape[dim] = max(self._gather_values(value.shape[dim])) - value.shape[dim]
            padding = value.new_full(shape, pad_index)
            return torch.cat([padding, value] if pad_first else [value, padding], dim)

        if self.workers is None or not self.workers.shares:
            return tensor
        return recursively_apply(pad, tensor, error_on_other_type=True)


def _pad_tensors(share: Any, whole: Any, workers: int) -> Any:
    """Repeat the last row up to the longest share. Accelerate needs a process group for that."""
    if isinstance(share, dict):
        return {key: _pad_tensors(value, whole[key], workers) for key, value in share.items()}
    if not isinstance(share, Tensor):
        return share
    missing = math.ceil(len(whole) / workers) - len(share)
    return torch.cat([share, *[whole[-1:].to(share.device)] * missing])


def _plain(value: Any) -> Any:
    """Turn a mapping such as ``BatchEncoding`` into a dict."""
    return dict(value) if hasattr(value, "keys") else value
