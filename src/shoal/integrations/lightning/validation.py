"""Validate the fleet's output model, with the batches divided between the workers."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from shoal.distributed.control.metric_names import name_metric
from shoal.fleet.evaluation.metrics import MetricMerger
from shoal.frameworks.attributes import patching
from shoal.integrations.lightning.extension import ExtendedLoop
from shoal.integrations.lightning.metrics import (
    copy_totals,
    find_metrics,
    merge_logged,
    report_logged,
    synchronizing,
)
from shoal.integrations.lightning.package import PACKAGE, _EvaluationLoop
from shoal.integrations.sharding.model import end_evaluation
from shoal.integrations.shared.loaders import count_batches
from shoal.integrations.shared.run import TrainerRun
from shoal.integrations.shared.shared_pass import SharedPass

# Hooks in which scripts read what they have kept from the validation batches.
_CALLBACK_HOOKS = ("on_validation_batch_end", "on_validation_epoch_end")
_MODULE_HOOKS = (*_CALLBACK_HOOKS, "on_validation_end", "on_train_epoch_end")


class ElasticValidationLoop(ExtendedLoop, _EvaluationLoop):
    """The validation loop of ``fit()``. Logged values and torchmetrics cover the whole set.

    Attributes:
        is_in_share: whether the running batch is evaluated by this worker only.
        metric_names: the module's torchmetrics that validation has updated.
        summary_names: those that the hooks at its end have updated, such as a best score.
        logs_batches: whether a validation has logged a row for each batch. Rank 0 then needs them all.
        load_epoch: the epoch in which the loaders were made.
    """

    def attach(self, run: TrainerRun, split_validation: bool | None) -> None:
        self._trainer_run = run
        self._split_validation = split_validation
        self.is_in_share = False
        self.metric_names: set[str] = set()
        self.summary_names: set[str] = set()
        self.logs_batches = False
        self.load_epoch: int | None = None

    def setup_data(self) -> None:
        before, strategy = self.trainer.val_dataloaders, self.trainer.strategy
        # Lightning adds up the loaders' lengths.
        with self._trainer_run.workers.sharing(False), patching(strategy, is_loading=True):
            super().setup_data()
        if self.trainer.val_dataloaders is not before:
            self.load_epoch = self.trainer.current_epoch

    def run(self) -> Any:
        workers, module = self._trainer_run.workers, self.trainer.lightning_module
        self._updates = {name: m.update_count for name, m in find_metrics(module).items()}
        if not self.trainer.fit_loop.epoch_loop.is_accumulating:  # pyright: ignore
            self._trainer_run.zeroed.clear()  # Lightning has set the gradients to None.
        metrics = synchronizing(module, None, is_whole=lambda: not self.is_in_share)
        with workers.sharing(False), metrics, self.trainer.strategy.validating():  # pyright: ignore
            if self.trainer.sanity_checking:
                with self._trainer_run.attributes.running_at_first_start():
                    return super().run()
            with workers.showing(workers.exchange_output_model()):
                results = super().run()
        self._trainer_run.note_first_evaluation(self._describe_ddp_difference())
        for scores in results:
            self._trainer_run.log_scores({name_metric(k, "val"): v for k, v in scores.items()})
        return results

    def _describe_ddp_difference(self) -> str | None:
        """Say what makes DDP's figures other than those of the whole set, if anything does."""
        ranks = self._trainer_run.counter.planned_workers
        logged = [item for item in self._results.values() if item.is_tensor and item.meta.on_epoch]
        if unsynced := [item.meta.name for item in logged if not item.meta.sync.should]:
            monitors = [getattr(callback, "monitor", None) for callback in self.trainer.callbacks]  # pyright: ignore
            name = next((name for name in unsynced if name in monitors), unsynced[-1])
            return f"whose {name!r} covers only rank 0's samples, since it lacks sync_dist=True"
        loaders = [] if self._combined_loader is None else self._combined_loader.flattened
        sizes = [count_batches(getattr(loader, "dataset", loader)) for loader in loaders]
        if any(size < math.inf and size % ranks for size in sizes):
            return "which repeats samples so that all ranks have equally many"
        if not self._should_split():
            return "where the script's hooks see only one rank's batches"
        return None

    def reset(self) -> None:
        super().reset()
        fetcher = self._data_fetcher
        assert fetcher is not None
        is_fetched = hasattr(
            fetcher, "prefetch_batches"
        )  # A step with `dataloader_iter` fetches itself.
        may_split = self._trainer_run.workers.can_gather or self._trainer_run.seeds_evaluations
        is_plain = self._is_sequential and is_fetched
        if is_plain and may_split and self._should_split():
            fetcher.teardown()
            self._data_fetcher = BatchFetcher(self._fetch(fetcher.combined_loader.flattened))  # pyright: ignore
        elif (
            is_fetched
            and self._trainer_run.attributes.is_attached
            and not self.trainer.sanity_checking
        ):
            self._data_fetcher = _ConfirmedFetcher(self, fetcher, self._trainer_run)  # pyright: ignore

    def _should_split(self) -> bool:
        trainer: Any = self.trainer
        if trainer.sanity_checking or self._split_validation is not None:
            return bool(self._split_validation) and not trainer.sanity_checking
        if self.logs_batches or not trainer._accelerator_connector.use_distributed_sampler:
            return False
        package = PACKAGE.partition(".")[0]
        hooks = [getattr(trainer.lightning_module, name) for name in _MODULE_HOOKS]
        hooks += [getattr(c, name) for c in trainer.callbacks for name in _CALLBACK_HOOKS]
        return all(getattr(hook, "__module__", "").partition(".")[0] == package for hook in hooks)

    def _fetch(self, loaders: list[Any]) -> Iterator[tuple[Any, int, int]]:
        workers, has_shares = self._trainer_run.workers, False
        for number, (loader, limit) in enumerate(zip(loaders, self.max_batches, strict=True)):
            shared = SharedPass(
                workers, loader, limit, is_seeded=self._trainer_run.seeds_evaluations
            )
            if shared.is_split:
                has_shares = True
                yield from self._fetch_share(shared, number)
                continue
            for index, batch in enumerate(shared.read_whole()):
                if index >= limit:
                    break
                yield batch, index, number
        workers.shares = has_shares  # For the hooks at the end. run() restores it.

    def _fetch_share(self, shared: SharedPass, number: int) -> Iterator[tuple[Any, int, int]]:
        trainer, module = self.trainer, self.trainer.lightning_module
        metrics = find_metrics(module)
        self._note_updates()
        if not shared.is_first:
            # All workers have the state from earlier passes. It counts once.
            for name in self.metric_names:
                metrics[name].reset()

        def report() -> Any:
            self._note_updates()
            states = {name: MetricMerger(metrics[name]).state() for name in self.metric_names}
            return report_logged(self._results, module), states

        self.is_in_share = True
        for start, loader in shared.blocks(report):
            for index, batch in enumerate(loader, start):
                yield batch, index, number
        self.is_in_share = False
        logged, states = zip(*shared.reports, strict=True)
        trainer._logger_connector._callback_metrics.update(
            merge_logged(self._results, module, logged)
        )
        self.metric_names.update(*states)
        for name in sorted(self.metric_names):
            parts = [own[name] for own in states if name in own]
            if any(state is not None for part in parts for state in part):
                MetricMerger(metrics[name]).merge(parts)

    def _note_updates(self) -> None:
        for name, metric in find_metrics(self.trainer.lightning_module).items():
            if metric.update_count > self._updates.get(name, 0):
                self.metric_names.add(name)

    def on_run_end(self) -> Any:
        end_evaluation()
        if self._trainer_run.attributes.is_attached and self.trainer.loggers:
            items = self._results.values()
            self.logs_batches |= any(item.meta.on_step and item.meta.logger for item in items)
        self._note_updates()
        metrics = find_metrics(self.trainer.lightning_module)
        before = {name: metric.update_count for name, metric in metrics.items()}
        results = super().on_run_end()
        self.summary_names |= {n for n, count in before.items() if metrics[n].update_count > count}
        return results


ElasticValidationLoop.__name__ = _EvaluationLoop.__name__  # Profilers' rows have this name.


class _ConfirmedFetcher:
    """Gives all batches once more if rank 0 was lost in them, since its hooks may keep results of its own."""

    def __init__(self, loop: Any, fetcher: Any, run: TrainerRun) -> None:
        self._loop = loop
        self._fetcher = fetcher
        self._run = run
        self._restore_totals: Callable[[], None] | None = None
        self._progress: dict[str, Any] = {}
        self._seen_batches: dict[int, int] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._fetcher, name)

    def __next__(self) -> Any:
        if self._restore_totals is None:
            metrics = find_metrics(self._loop.trainer.lightning_module).values()
            self._restore_totals = copy_totals(self._loop._results, metrics)
            self._progress = self._loop.batch_progress.state_dict()
            self._seen_batches = copy.copy(self._loop._seen_batches_per_dataloader)
            self._run.begin_evaluation()
        try:
            return next(self._fetcher)
        except StopIteration:
            if self._run.end_evaluation():
                raise
        self._restore_totals()
        self._restore_totals = None
        self._loop.batch_progress.load_state_dict(self._progress)
        self._loop._seen_batches_per_dataloader = self._seen_batches
        iter(self._fetcher)
        return next(self)


@dataclass(eq=False)
class BatchFetcher:
    """The part of Lightning's data fetcher that its training and evaluation loops use."""

    batches: Iterator[tuple[Any, int, int]]
    done: bool = False

    def __next__(self) -> tuple[Any, int, int]:
        return next(self.batches)

    def teardown(self) -> None:
        self.batches = iter(())
