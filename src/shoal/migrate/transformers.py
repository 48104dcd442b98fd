"""Give a Hugging Face ``Trainer`` a released state."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sized
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from accelerate.data_loader import SeedableRandomSampler, get_sampler
from torch.utils.data import IterableDataset, SequentialSampler
from transformers import DefaultFlowCallback, TrainerState
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState

from shoal._support import file_events
from shoal.fleet.state.packing import extracted, unpack
from shoal.frameworks.attributes import patching
from shoal.frameworks.hugging_face.directories import list_boards
from shoal.migrate import attributes, files, order
from shoal.migrate.checkpoints import Ranks, ReleasedTraining
from shoal.migrate.model import load_model_and_optimizers

_log = logging.getLogger(__name__)

_LOAD_METHODS = ("_load_from_checkpoint", "_load_optimizer_and_scheduler")
_TOTALS = ("_total_loss_scalar", "_globalstep_last_logged", "current_flos", "_total_train_tokens")
_DIRECTORIES = ("output_dir", "command", "start_dir", "cwd", "log_directories")


class _ExportedAttributes:
    def __init__(self, callback: ExportableState) -> None:
        self._callback = callback

    def state_dict(self) -> dict[str, Any]:
        return self._callback.state().get("attributes", {})

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for name, value in state_dict.items():
            setattr(self._callback, name, value)


class Migration:
    """Call :meth:`prepare` before ``train``, and :meth:`load` after the hooks of the training's start."""

    def __init__(
        self, released: ReleasedTraining, trainer: Any, ranks: Ranks, stack: ExitStack
    ) -> None:
        self._released = released
        self._trainer = trainer
        self._ranks = ranks
        self._stack = stack
        self._stored = self._read()
        self._loaders = [getattr(trainer, name) for name in _LOAD_METHODS]
        self._until_epoch = stack.enter_context(ExitStack())

    def _read(self) -> dict[str, Any]:
        return self._released.read_framework("transformers", "state")

    @property
    def step(self) -> int:
        return self._stored["state"]["global_step"]

    def find_order(self) -> order.StoredOrder | None:
        dataset = self._trainer.train_dataset
        if not isinstance(dataset, Sized):
            return None
        return order.find_order(self._released, len(dataset), is_shuffled=True)

    def describe_files(self) -> list[dict[str, Any]]:
        """Return the files' part of a mark."""
        stored, best = self._stored, None
        path = stored["state"]["best_model_checkpoint"]
        output_dir = stored.get("output_dir") or self._trainer.args.output_dir
        if path and Path(path).is_relative_to(output_dir):
            metric = stored["totals"].get("_best_checkpoint_metric")
            best = [str(Path(path).relative_to(output_dir)), metric]
        directories = {name: stored[name] for name in _DIRECTORIES if name in stored}
        return [{"logs": {}, "saves": 0, "directories": directories, "best": best}]

    def rewind_files(self) -> None:
        files.undo_later_saves(self._released)
        sizes = self._released.adapter.get("event_logs", [])
        for board, each in zip(list_boards(self._trainer), sizes, strict=False):
            files.rewind_events(Path(board.logging_dir), each)

    def prepare(self) -> str:
        """Return a checkpoint that only has ``Trainer`` skip an epoch's batches. :meth:`load` does the rest."""
        trainer, enter = self._trainer, self._stack.enter_context
        with file_events.unobserved():
            directory = enter(TemporaryDirectory(prefix="shoal-"))
            state = TrainerState(train_batch_size=trainer._train_batch_size)
            state.save_to_json(str(Path(directory, TRAINER_STATE_NAME)))
        names = (*_LOAD_METHODS, "_load_rng_state")
        loaders = {name: _except_from(directory, getattr(trainer, name)) for name in names}
        enter(patching(trainer, **loaders))
        enter(patching(trainer.args, ignore_data_skip=False))
        return directory

    def load(self) -> None:
        trainer = self._trainer
        self._load_own_files()
        self._load_state()
        left = self._load_objects()
        if self._ranks.rank == 0:
            attributes.warn_about_left(left)
        self._until_epoch.enter_context(patching(trainer.args, eval_on_start=False))

    def enter_epoch(self) -> None:
        """Call it after the hooks of the first epoch's start. If they have run before, undo them."""
        trainer, released = self._trainer, self._released
        self._until_epoch.close()
        # The loader with which `Trainer` skips batches does not reach the sampler of a resized run.
        if set_epoch := getattr(trainer.callback_handler.train_dataloader, "set_epoch", None):
            set_epoch(released.position.epoch)
        if released.position.batches:
            with patching(trainer.state, best_model_checkpoint=trainer.state.best_model_checkpoint):
                self._load_state()
            self._load_objects()
        if released.position.is_validation_pending:
            DefaultFlowCallback().on_step_end(trainer.args, trainer.state, trainer.control)
        if not order.load_epoch_generators(released, self._ranks.rank):
            self._warn_if_order_is_lost()

    def _warn_if_order_is_lost(self) -> None:
        loader, position = self._trainer.callback_handler.train_dataloader, self._released.position
        is_inside = position.batches and not position.is_whole
        if self._ranks.rank or not is_inside or isinstance(loader.dataset, IterableDataset):
            return
        sampler = get_sampler(loader)
        if not isinstance(sampler, SeedableRandomSampler | SequentialSampler):
            _log.warning("%s", order.describe_lost_order(self._released, sampler))

    def _load_own_files(self) -> None:
        """A subclass may have added files to ``Trainer``'s checkpoint."""
        saved = self._released.adapter.get("checkpoint") or {}
        if "files" in saved:
            with extracted(saved["files"]) as directory:
                for load in self._loaders:
                    load(str(Path(directory, saved["folder"])))

    def _load_state(self) -> None:
        trainer, stored = self._trainer, self._read()
        state, totals = trainer.state, stored["totals"]
        vars(state).update(stored["state"], max_steps=state.max_steps)
        vars(state).update(unpack(self._released.parts.get("trainer.state", {})).get("saved", {}))
        exported = stored.get("exported", {})
        own = state.stateful_callbacks
        own.update({name: exported[name] for name in own.keys() & exported.keys()})
        vars(trainer).update({n: totals[n] for n in _TOTALS if totals.get(n) is not None})
        trainer._tr_loss.copy_(stored["loss"])

    def _load_objects(self) -> list[str]:
        """Return the stored attributes that have no place."""
        trainer, released, device = self._trainer, self._released, self._trainer.args.device
        load_model_and_optimizers(
            released.state,
            trainer.model,
            [trainer.optimizer],
            [trainer.lr_scheduler],
            trainer.accelerator.scaler,
        )
        attributes.load_layer_attributes(released, trainer.model)
        callbacks = trainer.callback_handler.callbacks
        exportable = (each for each in callbacks if isinstance(each, ExportableState))
        named = {f"{index}.{type(each).__name__}": each for index, each in enumerate(exportable)}
        stored = self._read()
        for name, callback in named.items():
            if (arguments := stored.get("arguments", {}).get(name)) is not None:
                _load_arguments(callback, arguments)
            _ExportedAttributes(callback).load_state_dict(stored["callbacks"].get(name, {}))
        entries = attributes.read_rank_entries(released, self._ranks.rank)
        exported = {name: _ExportedAttributes(callback) for name, callback in named.items()}
        attributes.load_rank_entries(entries, exported, device)
        owners = attributes.name_owners([trainer, trainer.model, *callbacks])
        return attributes.load_script_attributes(released, owners, device)


def _except_from(directory: str, load: Callable[..., None]) -> Callable[..., None]:
    def load_others(checkpoint: str | None, *args: Any, **kwargs: Any) -> None:
        if checkpoint != directory:
            load(checkpoint, *args, **kwargs)

    return load_others


def _load_arguments(callback: Any, arguments: dict[str, Any]) -> None:
    """``Trainer`` would make a new callback, but the script may hold this one."""
    kind = type(callback)
    first, new = vars(kind(**callback.state()["args"])), vars(kind(**arguments))
    changed = (name for name in new if name in arguments or new[name] != first.get(name))
    vars(callback).update({name: new[name] for name in changed})
