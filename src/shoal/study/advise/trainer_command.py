"""Advice for a Hugging Face trainer, in its own arguments."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from shoal.study.studied_script import StudiedScript
from shoal.study.trainer_arguments import divide_batch, format_keywords, replace_flags


@dataclass(frozen=True)
class TrainerCommand:
    """A ``shoal run`` command that needs these ``TrainingArguments``, and has them if they ``are_flags``."""

    command: str
    arguments: dict[str, Any]
    are_flags: bool

    def describe(self) -> str:
        """Offer it in place of a command with shoal's options."""
        if self.are_flags:
            return f"In the trainer's own arguments, the command is `{self.command}`"
        return (
            f"To train so by the trainer's own arguments, set {format_keywords(self.arguments)}. "
            f"Then run `{self.command}`"
        )


def plan_trainer_command(
    script: StudiedScript, workers: int, global_batch: int, rates: Mapping[str, Any]
) -> TrainerCommand | None:
    """Add the batch to the arguments ``rates``. Return None if the workers cannot have equal shares of it."""
    assert script.rate_arguments is not None
    if global_batch % workers:
        return None
    arguments = {**rates, **divide_batch(global_batch // workers, script.micro_batch)}
    are_flags = script.rate_arguments.are_flags
    command = script.command
    if are_flags:
        command = replace(command, arguments=tuple(replace_flags(command.arguments, arguments)))
    words = ["shoal", "run", "--workers", str(workers), *command.words]
    return TrainerCommand(shlex.join(words), arguments, are_flags)
