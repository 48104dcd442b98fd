"""Describe what 0.8 and earlier releases have stored of a Hugging Face ``Trainer``."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal.migrate.trainers import ConvertedState, State

_TOTALS = ("_total_loss_scalar", "_globalstep_last_logged", "current_flos", "_total_train_tokens")
_DIRECTORIES = ("output_dir", "command", "start_dir", "cwd", "log_directories")


@dataclass(frozen=True, kw_only=True)
class TransformersState:
    """Callbacks are named by :func:`name_callbacks`.

    Attributes:
        state: The attributes of the ``TrainerState``.
        exported: Its ``stateful_callbacks``.
        totals: The trainer's own attributes that count over the training.
        loss: The sum since the last log.
        callback_arguments, callback_attributes: The two parts of each callback's exported state.
        own_files, own_folder: The archive of what a subclass has added to ``Trainer``'s checkpoint, or None,
            and the checkpoint's folder in it.
    """

    state: State
    exported: State
    totals: State
    loss: Any
    callback_arguments: dict[str, State]
    callback_attributes: dict[str, State]
    own_files: Any
    own_folder: str


def describe_trainer(state: ConvertedState) -> TransformersState:
    """Return a new copy, or raise ``UsageError`` if the state is another framework's."""
    stored = state.read_framework("transformers", "state")
    totals = stored["totals"]
    checkpoint: State = state.hook_checkpoint or {}
    return TransformersState(
        state=stored["state"],
        exported=stored.get("exported", {}),
        totals={name: totals[name] for name in _TOTALS if totals.get(name) is not None},
        loss=stored["loss"],
        callback_arguments=stored.get("arguments", {}),
        callback_attributes=stored["callbacks"],
        own_files=checkpoint.get("files"),
        own_folder=checkpoint.get("folder", ""),
    )


def describe_files(state: ConvertedState, output_dir: str) -> State:
    """Return the files' part of a mark. ``output_dir`` applies if none is stored."""
    stored, best = state.read_framework("transformers", "state"), None
    path = stored["state"]["best_model_checkpoint"]
    output_dir = stored.get("output_dir") or output_dir
    if path and Path(path).is_relative_to(output_dir):
        metric = stored["totals"].get("_best_checkpoint_metric")
        best = [str(Path(path).relative_to(output_dir)), metric]
    directories = {name: stored[name] for name in _DIRECTORIES if name in stored}
    return {"logs": {}, "saves": 0, "directories": directories, "best": best}


def name_callbacks(exportable: Iterable[Any]) -> dict[str, Any]:
    """Name the callbacks that export their state, as the stored state does."""
    return {f"{index}.{type(each).__name__}": each for index, each in enumerate(exportable)}
