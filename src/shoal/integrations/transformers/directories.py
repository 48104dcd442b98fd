"""The directories of an elastic ``Trainer``, any of whose workers may become rank 0."""

from __future__ import annotations

import os
from typing import Any

from transformers.integrations.integration_utils import default_logdir

from shoal.frameworks.hugging_face.directories import TrainerDirectories, list_boards
from shoal.integrations.shared.run import TrainerRun


def share_directories(trainer: Any) -> TrainerDirectories:
    for board in list_boards(trainer):  # The default has a time stamp, so the workers share one.
        default = os.path.join(trainer.args.output_dir or "", default_logdir())
        board.logging_dir = board.logging_dir or default
    return TrainerDirectories(trainer)


def repeat_start(directories: TrainerDirectories, run: TrainerRun) -> None:
    """Use the dated directories of an attempt that ended before the run's first checkpoint."""
    if (start := run.files.read_choice("directories")) is not None:
        directories.load_state_dict(start)
    elif run.fleet.is_primary:
        run.files.write_choice("directories", directories.state_dict())
