"""Give a Lightning ``Trainer`` a converted state."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable, Sized
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from torch.utils.data import (
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from shoal.fleet.evaluation.metrics import MetricMerger
from shoal.fleet.state.packing import unpack
from shoal.frameworks.attributes import patching
from shoal.migrate import lightning as migrate
from shoal.migrate.trainers import ConvertedState, StoredOrder
from shoal.trainers import order
from shoal.trainers.converted import attributes, files
from shoal.trainers.converted.checkpoints import Ranks
from shoal.trainers.converted.model import load_model_and_optimizers

_log = logging.getLogger(__name__)

_NAME_SETTINGS = ("filename", "CHECKPOINT_NAME_LAST")


class StateLoader:
    """Create it before the trainer has its loaders.

    Call :meth:`load` after the hooks of the training's start, :meth:`begin_epoch` after those of the first
    epoch's, and :meth:`enter_epoch` before its first batch.
    """

    def __init__(
        self, converted: ConvertedState, trainer: Any, package: Any, ranks: Ranks, stack: ExitStack
    ) -> None:
        self.converted = converted
        self._trainer = trainer
        self._package = package
        self._ranks = ranks
        self._stored = migrate.describe_trainer(converted)
        loggers = package.loggers
        kinds = (loggers.CSVLogger, loggers.TensorBoardLogger)
        self._loggers = [each for each in trainer.loggers if isinstance(each, kinds)]
        saver = package.callbacks.ModelCheckpoint
        self._savers = [each for each in trainer.callbacks if isinstance(each, saver)]
        self._tables: list[list[Any]] = []
        self._own_sampler: Any = None
        self._until_first_pass = stack.enter_context(ExitStack())

        connector = trainer._data_connector
        prepare = connector._prepare_dataloader

        def note_and_prepare(loader: Any, *args: Any, **kwargs: Any) -> Any:
            if trainer.training and self._own_sampler is None:
                self._own_sampler = getattr(loader, "sampler", None)
            return prepare(loader, *args, **kwargs)

        stack.enter_context(patching(connector, _prepare_dataloader=note_and_prepare))

    @property
    def stored_ns(self) -> int | None:
        """When the state was stored, if that is known."""
        moment = self.converted.moment
        return moment[1] if moment else None

    def find_order(self) -> StoredOrder | None:
        loader, sampler = self._trainer.fit_loop._combined_loader.flattened[0], self._own_sampler
        is_plain = type(sampler) in (RandomSampler, SequentialSampler, DistributedSampler)
        if not (is_plain and isinstance(loader.dataset, Sized)):
            return None
        is_shuffled = getattr(sampler, "shuffle", type(sampler) is RandomSampler)
        return order.find_order(self.converted, len(loader.dataset), is_shuffled=is_shuffled)

    # The files

    def describe_files(self) -> list[dict[str, Any]]:
        """Return the files' part of a mark. Its tables are known only after :meth:`begin_files`."""
        root = os.path.abspath(self._trainer.default_root_dir)
        save_dirs = [os.path.abspath(logger.save_dir) for logger in self._loggers]
        names = [{name: getattr(saver, name) for name in _NAME_SETTINGS} for saver in self._savers]
        described = migrate.describe_files(self.converted, root, save_dirs, names)
        return [described | {"tables": self._tables}]

    def begin_files(self, begin: Callable[[], None]) -> None:
        """Call the files' ``begin``, and take them back to the converted state."""
        files.begin_files(begin, self._rewind_files)

    def _rewind_files(self) -> None:
        files.undo_later_saves(self.converted)
        loggers = self._package.loggers
        local = [each for each in self._loggers if "://" not in str(each.log_dir)]
        boards = (each for each in local if isinstance(each, loggers.TensorBoardLogger))
        for board, sizes in zip(boards, self.converted.event_sizes, strict=False):
            files.rewind_events(Path(board.log_dir), sizes)
        if self._ranks.rank == 0:
            tables = (each for each in local if isinstance(each, loggers.CSVLogger))
            rows = iter(self._stored.table_rows)
            for table in tables:
                path = Path(table.log_dir, "metrics.csv")
                self._tables.append(files.measure_table(path, next(rows, None)))

    # The loop

    def load(self) -> None:
        """Load the state, with the counters of the time before its epoch began."""
        trainer, converted = self._trainer, self.converted
        left = self._load_state()
        if self._ranks.rank == 0:
            attributes.warn_about_left(left)
        epochs = trainer.fit_loop.epoch_progress
        for tracker in (epochs.total, epochs.current):
            vars(tracker).update(dict.fromkeys(vars(tracker), converted.position.epoch))
        trainer.should_stop |= converted.is_stopped or self._stored.waits_to_stop

    def begin_epoch(self) -> None:
        converted, sampler = self.converted, self._own_sampler
        has_generators = order.load_epoch_generators(converted, self._ranks.rank)
        if (
            converted.position.epoch == 0
        ):  # The set-up has begun that one, in the framework's order.
            iter(self._trainer.fit_loop._data_fetcher)
        if has_generators:
            return
        position, loader = converted.position, self._trainer.fit_loop._combined_loader.flattened[0]
        is_stream = isinstance(getattr(loader, "dataset", None), IterableDataset)
        is_known = isinstance(
            getattr(loader, "sampler", None), DistributedSampler | SequentialSampler
        )
        is_lost = position.batches and not (position.is_whole or is_stream or is_known)
        if is_lost and self._ranks.rank == 0:
            _log.warning("%s", order.describe_lost_order(converted, sampler))

    def count_batches(self) -> int:
        """Return those that a present rank has had in the epoch. Less than a step's are trained again."""
        trainer, position = self._trainer, self.converted.position
        length, accumulation = trainer.fit_loop.max_batches, trainer.accumulate_grad_batches
        if position.is_whole and length < math.inf:
            return length
        return min(length, position.batches // (accumulation * self._ranks.size) * accumulation)

    def enter_epoch(self) -> bool:
        """Undo the repeated hooks of the epoch's start, and count its trained batches.

        Return whether the last of them still needs its validation.
        """
        trainer, count, position = self._trainer, self.count_batches(), self.converted.position
        if not position.batches:
            return False
        self._load_state()
        progress, length = trainer.fit_loop.epoch_loop.batch_progress, trainer.fit_loop.max_batches
        earlier = progress.total.completed - progress.current.completed
        if length < math.inf:
            earlier = trainer.current_epoch * length
        vars(progress.current).update(dict.fromkeys(vars(progress.current), count))
        vars(progress.total).update(dict.fromkeys(vars(progress.total), earlier + count))
        progress.is_last_batch = count >= length
        self._continue_totals()
        return position.is_validation_pending

    def _continue_totals(self) -> None:
        """Each worker has left its share of the epoch's means. Lightning makes a result at its first value."""
        shares = attributes.list_epoch_totals(self.converted)
        strategy, module = self._trainer.strategy, self._trainer.lightning_module
        if self._ranks.rank == 0:
            for name in sorted({name for share in shares for name in share["metrics"]}):
                states = [share["metrics"][name] for share in shares if name in share["metrics"]]
                MetricMerger(module.get_submodule(name)).load(states)
        run_pass = strategy.training_step

        def run_and_add(*args: Any, **kwargs: Any) -> Any:
            self._until_first_pass.close()
            output = run_pass(*args, **kwargs)
            for key, result in self._trainer.fit_loop.epoch_loop._results.items():
                parts = [share["logged"][key] for share in shares if key in share["logged"]]
                if parts and result.is_tensor:
                    _add_shares(result, parts, self._ranks.size)
            return output

        self._until_first_pass.enter_context(patching(strategy, training_step=run_and_add))

    # The state

    def _load_state(self) -> list[str]:
        """Return the stored attributes that have no place."""
        trainer, converted = self._trainer, self.converted
        stored = migrate.describe_trainer(converted)
        module, device = trainer.lightning_module, trainer.strategy.root_device
        load_model_and_optimizers(
            converted.weights,
            module,
            trainer.optimizers,
            [config.scheduler for config in trainer.lr_scheduler_configs],
            getattr(trainer.precision_plugin, "scaler", None),
        )
        self._load_loops(stored)
        for saver in self._savers:
            if state := stored.savers.get(saver.state_key):
                _load_saver(saver, state, self._package.callbacks.ModelCheckpoint)
        self._run_load_hooks(converted.hook_checkpoint)
        self._load_separate_states(stored)
        entries = attributes.read_rank_entries(converted, self._ranks.rank)
        self._run_load_hooks(entries.hook_result)
        stateful = {callback.state_key: callback for callback in trainer.callbacks}
        stateful[type(trainer.datamodule).__qualname__] = trainer.datamodule
        attributes.load_rank_entries(entries, stateful, device)
        attributes.load_layer_attributes(converted, module)
        owners = migrate.name_owners([module, trainer, *trainer.callbacks, *trainer.loggers])
        return attributes.load_script_attributes(converted, owners, device)

    def _load_loops(self, stored: migrate.LightningState) -> None:
        trainer, loop = self._trainer, self._trainer.fit_loop
        loop.load_state_dict(stored.loop)
        for part in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
            part.on_iteration_done()  # Otherwise Lightning would move the counters on by itself.
        trainer._logger_connector._callback_metrics.update(stored.callback_metrics)
        trainer._logger_connector._logged_metrics.update(stored.logged_metrics)
        for name, state in stored.summaries.items():
            if self._ranks.rank == 0:  # It covers all ranks' samples.
                MetricMerger(trainer.lightning_module.get_submodule(name)).load([state])

    def _run_load_hooks(self, saved: Any) -> None:
        """The stored checkpoint is Lightning's own, without what has been loaded by now."""
        if saved is None:
            return
        trainer, connector = self._trainer, self._trainer._checkpoint_connector
        checkpoint = unpack(saved, trainer.lightning_module.state_dict()) | {
            "optimizer_states": [optimizer.state_dict() for optimizer in trainer.optimizers],
            "lr_schedulers": [each.scheduler.state_dict() for each in trainer.lr_scheduler_configs],
            "loops": {"fit_loop": trainer.fit_loop.state_dict()},
        }
        for owner in (trainer.lightning_module, trainer.datamodule):
            if owner is not None and owner.hparams:  # Only the plain ones are stored.
                key = owner.CHECKPOINT_HYPER_PARAMS_KEY
                checkpoint[key] = dict(owner.hparams) | checkpoint.get(key, {})
        with ExitStack() as stack:
            stack.enter_context(patching(connector, _loaded_checkpoint=checkpoint))
            stack.enter_context(patching(trainer.strategy, load_model_state_dict=_do_nothing))
            # Lightning loads the best models only for the same directory, which may be another machine's.
            for saver in self._savers:
                if state := checkpoint.get("callbacks", {}).get(saver.state_key):
                    stack.enter_context(patching(saver, dirpath=state["dirpath"]))
            connector.restore_model()
            connector.restore_datamodule()
            connector.restore_callbacks()
            connector.restore_precision_plugin_state()

    def _load_separate_states(self, stored: migrate.LightningState) -> None:
        """Load those that no checkpoint of Lightning's holds."""
        trainer, module = self._trainer, self._trainer.lightning_module
        for callback in trainer.callbacks:
            if average := stored.averages.get(callback.state_key):
                entries = {"state_dict": {}, "averaging_state": average}
                entries["current_model_state"] = module.state_dict()
                averaging = self._package.callbacks.WeightAveraging
                averaging.on_load_checkpoint(callback, trainer, module, entries)
            if state := stored.callbacks.get(callback.state_key):
                callback.load_state_dict(state)
        if stored.datamodule:
            trainer.datamodule.load_state_dict(stored.datamodule)


def _do_nothing(*_args: object, **_kwargs: object) -> None:
    pass


def _load_saver(saver: Any, state: migrate.SaverState, kind: Any) -> None:
    own = state.own
    with patching(saver, dirpath=own["dirpath"]):
        kind.load_state_dict(saver, own)
    saver.current_score = own.get("current_score")
    saver._last_global_step_saved = state.saved_step
    saver._last_checkpoint_saved = state.saved_path


def _add_shares(result: Any, parts: list[dict[str, Any]], size: int) -> None:
    """Give a rank's result an equal part of the stored totals."""
    values = [part["value"].to(result.value) for part in parts]
    extreme: Callable[..., Any] | None = {"max": max, "min": min}.get(parts[0]["op"])
    if extreme is not None:
        result.value = extreme(result.value, *values)
        return
    result.value = result.value + sum(values) / size
    if result.meta.is_mean_reduction:
        count = sum(float(part["count"]) for part in parts)
        result.cumulated_batch_size = result.cumulated_batch_size + count / size
