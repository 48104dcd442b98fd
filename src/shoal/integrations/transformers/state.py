"""A Hugging Face ``Trainer``'s state in a fleet."""

from __future__ import annotations

import copy
import logging
import os
from collections import deque
from collections.abc import Callable
from dataclasses import fields
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor
from transformers.trainer import (
    OPTIMIZER_NAME,
    SCALER_NAME,
    SCHEDULER_NAME,
    TRAINER_STATE_NAME,
    TRAINING_ARGS_NAME,
)
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from shoal.fleet.script.advice import advise
from shoal.fleet.session import Lifecycle
from shoal.fleet.state.packing import capture_files, extracted, read_files
from shoal.fleet.state.parts import Stateful
from shoal.frameworks.attributes import patching
from shoal.frameworks.hugging_face.secrets import blank_secrets
from shoal.integrations.shared.models import keeping_weights
from shoal.integrations.shared.rank_entries import SaveHooks
from shoal.integrations.transformers.directories import share_directories

_log = logging.getLogger(__name__)

# The fields of TrainerState that follow from this worker's rank and arguments.
_OWN_FIELDS = (
    "is_local_process_zero",
    "is_world_process_zero",
    "max_steps",
    "num_train_epochs",
    "stateful_callbacks",
)
# Trainer's resume starts these again. They are kept, so that the logs continue as without a failure.
_TOTALS = (
    "_total_loss_scalar",
    "_globalstep_last_logged",
    "_initial_global_step",
    "current_flos",
    "_last_update",
    "_planned_steps",
    "_best_checkpoint_metric",
    "_total_train_tokens",  # TRL's
)
_TRAINER_FILES = (TRAINER_STATE_NAME, TRAINING_ARGS_NAME)
# These packages load only the model and the optimizer, which the fleet carries.
_KNOWN_PACKAGES = (
    "transformers.",
    "trl.",
    "sentence_transformers.",
    "swift.trainers.mixin",
    "axolotl.core.trainers.mixins.optimizer",
)


class AddedAttributes:
    """The attributes that callbacks add to ``trainer.state``, such as a count of tokens."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def save(self) -> dict[str, Any]:
        state = self._trainer.state
        declared = {field.name for field in fields(state)}
        added = {name: value for name, value in vars(state).items() if name not in declared}
        plain = {name: value for name, value in added.items() if _is_plain(value)}
        for name in sorted(added.keys() - plain.keys()):
            _log.warning(
                "trainer.state.%s is a %s, which a joining or resumed worker would not get.%s",
                name,
                type(added[name]).__name__,
                advise("If training changes it, keep its values in an ExportableState callback."),
            )
        return plain

    def load(self, added: dict[str, Any]) -> None:
        vars(self._trainer.state).update(added)


def _is_plain(value: Any) -> bool:
    """Whether a copy can take a value's place. That of a module or a logger cannot."""
    if isinstance(value, dict | list | tuple | deque | set):
        return all(map(_is_plain, value.values() if isinstance(value, dict) else value))
    return isinstance(value, int | float | str | Tensor | np.ndarray | np.generic | None)


class _CallbackAttributes:
    """The attributes that an ``ExportableState`` callback exports."""

    def __init__(self, callback: ExportableState) -> None:
        self._callback = callback

    def state_dict(self) -> dict[str, Any]:
        return self._callback.state().get("attributes", {})

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for name, value in state_dict.items():
            setattr(self._callback, name, value)


class TransformersState:
    """``TrainerState``, the ``ExportableState`` callbacks, and the files that a subclass resumes from."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.as_primary = trainer._as_primary
        self.directories = share_directories(trainer)
        self._first_arguments = {
            key: copy.deepcopy(callback.state().get("args", {}))
            for key, callback in self._callbacks().items()
        }

    def _callbacks(self) -> dict[str, ExportableState]:
        stateful = [
            c for c in self._trainer.callback_handler.callbacks if isinstance(c, ExportableState)
        ]
        return {f"{index}.{type(c).__name__}": c for index, c in enumerate(stateful)}

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        names = [field.name for field in fields(trainer.state) if field.name not in _OWN_FIELDS]
        states = {key: callback.state() for key, callback in self._callbacks().items()}
        return {
            "state": {name: getattr(trainer.state, name) for name in names},
            "exported": trainer.state.stateful_callbacks,
            "totals": {name: vars(trainer).get(name) for name in _TOTALS},
            "loss": trainer._tr_loss,
            "callbacks": {key: state.get("attributes", {}) for key, state in states.items()},
            # Arguments that training has not changed stay those of the script, which may be edited.
            "arguments": {
                key: state["args"]
                for key, state in states.items()
                if state.get("args", {}) != self._first_arguments.get(key, {})
            },
            **self.directories.state_dict(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        trainer = self._trainer
        vars(trainer.state).update(state_dict["state"])
        vars(trainer).update(state_dict["totals"])
        # Only a checkpoint updates these, and the script may have other callbacks by now.
        own, exported = trainer.state.stateful_callbacks, state_dict.get("exported", {})
        # As under DDP, only rank 0 ends with them. Until then, any worker may become that rank.
        has_ended = trainer._run.interface.session.member.lifecycle is Lifecycle.FINISHED
        if trainer.state.is_world_process_zero or not has_ended:
            own.update({name: exported[name] for name in own.keys() & exported.keys()})
        self.directories.load_state_dict(state_dict)
        trainer._tr_loss.copy_(state_dict["loss"])
        for key, callback in self._callbacks().items():
            if (arguments := state_dict.get("arguments", {}).get(key)) is not None:
                # Trainer makes a new callback. Here the script may hold the old one, and has set it up.
                kind: Any = type(callback)
                first, new = vars(kind(**self._first_arguments[key])), vars(kind(**arguments))
                changed = [
                    name for name in new if name in arguments or new[name] != first.get(name)
                ]
                vars(callback).update({name: new[name] for name in changed})
            _CallbackAttributes(callback).load_state_dict(state_dict["callbacks"].get(key, {}))

    def list_load_methods(self) -> list[Any]:
        """Return the methods through which a subclass reads files of its own from a checkpoint."""
        trainer = self._trainer
        methods = []
        for name in "_load_from_checkpoint", "_load_optimizer_and_scheduler":
            # ShoalTrainer's definition calls the next one, which may be the script's.
            owners = (trainer, *type(trainer).__mro__)
            modules = (vars(owner)[name].__module__ for owner in owners if name in vars(owner))
            first = next(module for module in modules if not module.startswith("shoal."))
            if not first.startswith(_KNOWN_PACKAGES):
                methods.append(getattr(trainer, name))
        return methods

    def save_checkpoint(self) -> Any:
        trainer = self._trainer
        if not self.list_load_methods():
            return None

        def write(directory: str) -> None:
            state = copy.deepcopy(trainer.state)
            secrets = blank_secrets(trainer.args)  # The Trainer pickles its arguments.
            with (
                patching(trainer.args, output_dir=directory, push_to_hub=False, **secrets),
                patching(trainer, state=state, current_flos=0, _is_fleet_open=False),
            ):
                trainer._save_checkpoint(trainer.model_wrapped, None)
            for name in (OPTIMIZER_NAME, SCHEDULER_NAME, SCALER_NAME):
                Path(directory, folder, name).unlink(missing_ok=True)

        folder = f"{PREFIX_CHECKPOINT_DIR}-{trainer.state.global_step}"
        return {"files": capture_files(write), "folder": folder}

    def load_checkpoint(self, saved: Any) -> None:
        if "files" in saved:
            with extracted(saved["files"]) as directory, keeping_weights(self._trainer.model):
                for load in self.list_load_methods():
                    load(os.path.join(directory, saved["folder"]))

    def list_stateful(self) -> dict[str, Stateful]:
        return {key: _CallbackAttributes(callback) for key, callback in self._callbacks().items()}

    def classify_hooks(self) -> SaveHooks:
        # A subclass adds its files to those of the Trainer, which hold the model and timings.
        return SaveHooks.NOT_COMPARABLE if self.list_load_methods() else SaveHooks.NONE

    def select_hook_results(self, saved: Any) -> Any:
        return saved

    def carried_objects(self) -> list[object]:
        callbacks = self._callbacks().values()
        return [
            each for each in callbacks if type(each).state.__module__.startswith(_KNOWN_PACKAGES)
        ]

    def read_hook_results(self, save: Callable[[], Any]) -> Any:
        results = {key: callback.state() for key, callback in self._callbacks().items()}
        if (saved := save()) is not None:
            files = saved["files"].items()
            # A counter of the script's may be equal to one of the Trainer's by chance.
            results |= read_files({k: v for k, v in files if Path(k).name not in _TRAINER_FILES})
        return results
