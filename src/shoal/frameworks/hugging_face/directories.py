"""The directories of a Hugging Face ``Trainer``'s files, which are equal on all workers."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from transformers.integrations.integration_utils import TensorBoardCallback

from shoal._support.worker_env import worker_env
from shoal.frameworks.output_directory import OutputDirectories


def list_boards(trainer: Any) -> list[Any]:
    callbacks = trainer.callback_handler.callbacks
    return [callback for callback in callbacks if isinstance(callback, TensorBoardCallback)]


class TrainerDirectories:
    """The part of the trainer's state that says where its checkpoints and logs are.

    Args:
        rank: See :class:`OutputDirectories`.
    """

    def __init__(self, trainer: Any, *, rank: int | None = None) -> None:
        self._trainer = trainer
        self._boards = list_boards(trainer)
        logs = [board.logging_dir for board in self._boards]
        self._outputs = OutputDirectories([trainer.args.output_dir, *logs], rank=rank)

    def list_all(self) -> list[Path]:
        return [Path(self._trainer.args.output_dir)]

    def state_dict(self) -> dict[str, Any]:
        output_dir = self._trainer.args.output_dir
        logs = [board.logging_dir for board in self._boards]
        return {
            "output_dir": output_dir and str(output_dir),
            **self._outputs.describe_worker(),
            "log_directories": [each and str(each) for each in logs],
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Call it once ``trainer.state`` has been loaded, which names the best checkpoint."""
        trainer = self._trainer
        origin = state_dict.get("output_dir")
        own, first = trainer.args.output_dir, self._outputs.localize(origin, state_dict)
        if first and self._outputs.follow(own, first, state_dict) and first != str(own):
            trainer.args.output_dir = first
        trainer.state.best_model_checkpoint = self._relocate(
            trainer.state.best_model_checkpoint, origin
        )
        for board, directory in zip(
            self._boards, state_dict.get("log_directories", ()), strict=False
        ):
            board.logging_dir = self._relocate(directory, origin)

    def _relocate(self, path: str | None, origin: str | None) -> str | None:
        """Move a path from another machine's ``output_dir`` to this one's."""
        if not path or not origin or not Path(path).is_relative_to(origin):
            return path
        if os.path.exists(path) and not worker_env.bucket_url:
            return path  # A resume may have a new output_dir.
        return os.path.join(self._trainer.args.output_dir, Path(path).relative_to(origin))
