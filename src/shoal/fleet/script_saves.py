"""The model files and checkpoints that a script asks for, with ``fleet.save`` and ``fleet.checkpoint``."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal.errors import ShoalError
from shoal.fleet.checkpoint import bucket_files
from shoal.fleet.checkpoint.model_file import write_weights
from shoal.fleet.loop import TrainingLoop
from shoal.fleet.plain_loop.loop import PlainLoop
from shoal.fleet.script.caller import find_caller
from shoal.fleet.script_results import ScriptResults

if TYPE_CHECKING:
    from shoal.fleet.sync.rounds.output_model import Which

_log = logging.getLogger(__name__)


class ScriptSaves:
    """Decides which worker writes, and keeps code that runs twice from writing the wrong weights."""

    def __init__(self, loop: TrainingLoop, plain: PlainLoop, results: ScriptResults) -> None:
        self._loop = loop
        self._plain = plain
        self._results = results
        self._strategy = loop.strategy
        self._session = loop.session

    @property
    def is_writer(self) -> bool:
        if self._session.membership is None:
            self._strategy.begin("open")
        return self._session.member.is_writer

    def save(self, path: str | os.PathLike[str], which: Which | None) -> None:
        if self._session.top.has_later_weights:
            if self._strategy.is_primary:
                _log.warning(
                    "fleet.save did not write %s: this worker repeats the code before the epoch's "
                    "batches, and the weights have changed since that code first ran.",
                    path,
                )
            return
        if self._session.executor.sharded is not None:
            self._save_sharded(Path(path), which)
        elif self._strategy.is_primary and not (
            self._plain.is_in_undone_pass and os.path.exists(path)
        ):
            self._results.check_which_model(which)
            with self._session.recorder.busy():
                write_weights(self._strategy.output_model(which, exchange=False), Path(path))
                bucket_files.keep(Path(path))

    def _save_sharded(self, path: Path, which: Which | None) -> None:
        from shoal.fleet.sharding.checkpointer import MissingShard

        def save(weights: dict[str, Any]) -> None:
            write_weights(weights, path)
            bucket_files.keep(path)

        self._results.check_which_model(which)
        is_primary = self._strategy.is_primary
        files = self._loop.results.sharded_files
        assert files is not None
        if files.is_repeated_code:
            return
        try:
            with self._session.recorder.busy():
                files.write(os.path.basename(find_caller()), save if is_primary else None)
        except MissingShard as error:
            raise ShoalError(
                f"Cannot save {path}: {error}. Either its holders have failed, or they did not make this "
                "call. With a sharded model, call fleet.save() on all workers."
            ) from None

    def checkpoint(self) -> None:
        if self._plain.is_in_batch:
            self._loop.request_checkpoint()
        elif self._session.checkpoints is not None and not self._session.top.is_repeated:
            is_writer = self.is_writer or self._session.member.writes_checkpoints
            self._session.executor.reshard()  # The writers would do so alone.
            self._session.saver.publish_rank_state()
            sharded_files = self._loop.results.sharded_files
            if is_writer:
                self._session.saver.write_checkpoint(wait=True)
            elif sharded_files is not None and not sharded_files.is_repeated_code:
                self._session.saver.back_up_checkpoint()
