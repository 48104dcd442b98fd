"""The script's loops over prepared loaders other than the training loader."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from accelerate.data_loader import DataLoaderShard
from torch.utils.data import DataLoader

from shoal.fleet.adapter_interface import AdapterInterface
from shoal.fleet.fleet import Fleet
from shoal.frameworks.attributes import patching
from shoal.ports.accelerate.collectives import (
    FleetAccelerator,
)
from shoal.ports.accelerate.evaluation import EvaluationRounds
from shoal.ports.accelerate.sharding.model import (
    end_evaluation,
)
from shoal.ports.accelerate.workers import Workers

_log = logging.getLogger(__name__)


@dataclass(eq=False)
class _Pass:
    """An open loop over a prepared loader. It is an evaluation until ``stack`` is closed."""

    stack: ExitStack
    shows_output_model: bool


class LoaderPasses:
    """Each is an evaluation until it ends, or until training goes on.

    Attributes:
        rounds: Those of the innermost loader that is divided between the workers.
    """

    def __init__(self, accelerator: FleetAccelerator) -> None:
        self._accelerator = accelerator
        self._open: list[_Pass] = []
        self.rounds: EvaluationRounds | None = None

    @property
    def shows_output_model(self) -> bool:
        return any(one.shows_output_model for one in self._open)

    def read_whole(self, whole: DataLoaderShard) -> Iterator[Any]:
        """Yield every batch, as each worker does outside training."""
        try:
            for batch in whole:
                self._accelerator.has_read_whole = True
                self._accelerator.is_in_pass = True
                yield batch
        finally:
            self._accelerator.is_in_pass = False
            end_evaluation()

    def read_share(
        self, fleet: Fleet, workers: Workers, loader: DataLoader[Any], whole: DataLoaderShard
    ) -> Iterator[Any]:
        """Yield this worker's batches during training."""
        # The seed has no history, which a joiner would lack. Loaders that are open together differ.
        place = (
            AdapterInterface(fleet).progress.seed,
            fleet.step_count,
            len(self._open),
        )
        seed = zlib.crc32(repr(place).encode())
        rounds = EvaluationRounds(workers, fleet, loader, whole.device, seed)
        output = workers.exchange_output_model()
        with ExitStack() as stack:
            own = _Pass(stack, shows_output_model=workers.is_other_model(output))
            self._open.append(own)
            stack.callback(self._open.remove, own)
            stack.enter_context(workers.showing(output))
            stack.callback(end_evaluation)
            stack.enter_context(fleet.long_operation())
            if rounds.is_split:
                stack.enter_context(patching(self, rounds=rounds))
            else:
                stack.enter_context(workers.sharing(False))
            self._accelerator.has_read_whole = not rounds.is_split and workers.can_gather
            for batch in rounds if rounds.is_split else whole:
                yield batch
                if own in self._open:
                    continue
                rounds.follow_fleet()
                if not rounds.is_split and fleet.workers > 1:
                    _log.warning(
                        "Every worker trains on all batches of a second prepared loader, where DDP "
                        "would divide them. Under AllReduce, shoal divides a DataLoader with one of "
                        "torch's samplers, if its loop starts on several workers."
                    )

    def end_all(self) -> None:
        """Training goes on, so a loader that is still open supplies it, as in ``zip(train, other)``."""
        self._accelerator.has_read_whole = False
        while self._open:
            self._open[-1].stack.close()

    def warn_about_totals(self) -> None:
        workers = self._accelerator.workers
        if workers is not None and self.rounds is None:
            workers.note_if_epoch_is_partial("the accelerator's gather or sum")
        if self._accelerator.has_read_whole and workers is not None and workers.shares:
            _log.warning(
                "Every worker has read the whole of the last prepared loader, because it is a stream or "
                "has its own sampler. A sum or a gather after that loop counts each sample once per "
                "worker. Gather inside the loop instead."
            )
