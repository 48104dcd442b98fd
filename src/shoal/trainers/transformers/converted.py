"""Give a Hugging Face ``Trainer`` a converted state."""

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
from shoal.migrate import transformers as migrate
from shoal.migrate.trainers import ConvertedState, StoredOrder, name_owners
from shoal.trainers import order
from shoal.trainers.converted import attributes, files
from shoal.trainers.converted.checkpoints import Ranks
from shoal.trainers.converted.model import load_model_and_optimizers

_log = logging.getLogger(__name__)

_LOAD_METHODS = ("_load_from_checkpoint", "_load_optimizer_and_scheduler")


class _ExportedAttributes:
    def __init__(self, callback: ExportableState) -> None:
        self._callback = callback

    def state_dict(self) -> dict[str, Any]:
        return self._callback.state().get("attributes", {})

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for name, value in state_dict.items():
            setattr(self._callback, name, value)


class StateLoader:
    """Call :meth:`prepare` before ``train``, and :meth:`load` after the hooks of the training's start."""

    def __init__(
        self, converted: ConvertedState, trainer: Any, ranks: Ranks, stack: ExitStack
    ) -> None:
        self.converted = converted
        self._trainer = trainer
        self._ranks = ranks
        self._stack = stack
        self._stored = migrate.describe_trainer(converted)
        self._loaders = [getattr(trainer, name) for name in _LOAD_METHODS]
        self._until_epoch = stack.enter_context(ExitStack())

    @property
    def step(self) -> int:
        return self._stored.state["global_step"]

    def find_order(self) -> StoredOrder | None:
        dataset = self._trainer.train_dataset
        if not isinstance(dataset, Sized):
            return None
        return order.find_order(self.converted, len(dataset), is_shuffled=True)

    def describe_files(self) -> list[dict[str, Any]]:
        """Return the files' part of a mark."""
        return [migrate.describe_files(self.converted, self._trainer.args.output_dir)]

    def begin_files(self, begin: Callable[[], None]) -> None:
        """Call the files' ``begin``, and take them back to the converted state."""
        files.begin_files(begin, self._rewind_files)

    def _rewind_files(self) -> None:
        files.undo_later_saves(self.converted)
        sizes = self.converted.event_sizes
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
        trainer, converted = self._trainer, self.converted
        self._until_epoch.close()
        # The loader with which `Trainer` skips batches does not reach the sampler of a resized run.
        if set_epoch := getattr(trainer.callback_handler.train_dataloader, "set_epoch", None):
            set_epoch(converted.position.epoch)
        if converted.position.batches:
            with patching(trainer.state, best_model_checkpoint=trainer.state.best_model_checkpoint):
                self._load_state()
            self._load_objects()
        if converted.position.is_validation_pending:
            DefaultFlowCallback().on_step_end(trainer.args, trainer.state, trainer.control)
        if not order.load_epoch_generators(converted, self._ranks.rank):
            self._warn_if_order_is_lost()

    def _warn_if_order_is_lost(self) -> None:
        loader, position = self._trainer.callback_handler.train_dataloader, self.converted.position
        is_inside = position.batches and not position.is_whole
        if self._ranks.rank or not is_inside or isinstance(loader.dataset, IterableDataset):
            return
        sampler = get_sampler(loader)
        if not isinstance(sampler, SeedableRandomSampler | SequentialSampler):
            _log.warning("%s", order.describe_lost_order(self.converted, sampler))

    def _load_own_files(self) -> None:
        """A subclass may have added files to ``Trainer``'s checkpoint."""
        if self._stored.own_files is not None:
            with extracted(self._stored.own_files) as directory:
                for load in self._loaders:
                    load(str(Path(directory, self._stored.own_folder)))

    def _load_state(self) -> None:
        trainer, stored = self._trainer, migrate.describe_trainer(self.converted)
        state = trainer.state
        vars(state).update(stored.state, max_steps=state.max_steps)
        vars(state).update(unpack(self.converted.own_state).get("saved", {}))
        own, exported = state.stateful_callbacks, stored.exported
        own.update({name: exported[name] for name in own.keys() & exported.keys()})
        vars(trainer).update(stored.totals)
        trainer._tr_loss.copy_(stored.loss)

    def _load_objects(self) -> list[str]:
        """Return the stored attributes that have no place."""
        trainer, converted, device = self._trainer, self.converted, self._trainer.args.device
        load_model_and_optimizers(
            converted.weights,
            trainer.model,
            [trainer.optimizer],
            [trainer.lr_scheduler],
            trainer.accelerator.scaler,
        )
        attributes.load_layer_attributes(converted, trainer.model)
        callbacks = trainer.callback_handler.callbacks
        exportable = (each for each in callbacks if isinstance(each, ExportableState))
        named = migrate.name_callbacks(exportable)
        stored = migrate.describe_trainer(converted)
        for name, callback in named.items():
            if (arguments := stored.callback_arguments.get(name)) is not None:
                _load_arguments(callback, arguments)
            _ExportedAttributes(callback).load_state_dict(stored.callback_attributes.get(name, {}))
        entries = attributes.read_rank_entries(converted, self._ranks.rank)
        exported = {name: _ExportedAttributes(callback) for name, callback in named.items()}
        attributes.load_rank_entries(entries, exported, device)
        owners = name_owners([trainer, trainer.model, *callbacks])
        return attributes.load_script_attributes(converted, owners, device)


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
