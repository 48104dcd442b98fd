"""The objects and hooks of a Lightning script, whose state travels under ``--adapt``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial, wraps
from typing import Any

from lightning_utilities.core.rank_zero import rank_zero_only

from shoal.fleet.session.saver import sum_parameters
from shoal.fleet.training_step import TrainingStep
from shoal.frameworks.attributes import patching
from shoal.integrations.lightning.metrics import copy_totals, find_metrics
from shoal.integrations.lightning.package import callbacks, loggers
from shoal.integrations.shared.run import TrainerRun
from shoal.integrations.shared.script_state.attributes import is_from_framework, name_objects

_STEP_HOOKS = ("on_train_batch_end",)
_HOSTED_HOOKS = ("on_train_batch_start", "on_before_backward")
_RARE_HOOKS = (
    *("on_train_epoch_start", "on_train_epoch_end", "on_validation_start"),
    *("on_validation_epoch_start", "on_validation_epoch_end", "on_validation_end"),
)
# The only results that one of Lightning's own callbacks keeps outside its checkpoint.
_RATE_HISTORIES = ("lrs", "last_momentum_values", "last_weight_decay_values")


def list_hooks(trainer: Any, *events: str) -> list[Callable[..., Any]]:
    """Return the module's and the callbacks' hooks for these events."""
    owners = trainer.lightning_module, *trainer.callbacks
    return [getattr(owner, event) for owner in owners for event in events]


class LightningScript:
    """Implements :class:`~shoal.integrations.shared.script_state.ranks.Script`."""

    def __init__(self, trainer: Any, run: TrainerRun) -> None:
        self._trainer = trainer
        self._run = run
        self._hosted_step: TrainingStep | None = None
        self._hosted_steps = 0

    @property
    def hosts_ranks(self) -> bool:
        return self._run.mode.shares_rank_batches

    def list_objects(self) -> dict[str, object]:
        trainer = self._trainer
        others = [trainer, *trainer.callbacks, *trainer.loggers]
        own = [each for each in others if not is_from_framework(type(each))]
        own = [each for each in own if not isinstance(each, callbacks.ProgressBar)]
        objects = name_objects([trainer.lightning_module, *own])
        monitors = [c for c in trainer.callbacks if isinstance(c, callbacks.LearningRateMonitor)]
        for name, monitor in name_objects(monitors).items():
            objects[f"{name}'s"] = {key: getattr(monitor, key) for key in _RATE_HISTORIES}
        return objects

    def report_totals(self) -> Any:
        return self._trainer.fit_loop.epoch_loop.totals.report()

    def note_place(self, *, is_rare: bool) -> Callable[[], AbstractContextManager[object]]:
        trainer = self._trainer
        epochs = dict(vars(trainer.fit_loop.epoch_progress.current))
        # Such a hook often computes a metric, and then resets it.
        restore_metrics = self._copy_metrics() if is_rare else None
        return partial(self._showing, epochs, trainer.state.stage, restore_metrics)

    def _copy_metrics(self) -> Callable[[], None]:
        return copy_totals({}, find_metrics(self._trainer.lightning_module).values())

    @contextmanager
    def _showing(
        self, epochs: dict[str, int], stage: Any, restore_earlier: Callable[[], None] | None
    ) -> Iterator[None]:
        """This worker's own call has logged the values already."""
        trainer = self._trainer
        with (
            patching(trainer.fit_loop.epoch_progress.current, **epochs),
            patching(trainer.state, stage=stage),
            self._repeating(log=lambda *_, **__: None),
        ):
            if restore_earlier is not None:
                restore_earlier()
            yield

    @contextmanager
    def _repeating(self, log: Callable[..., None]) -> Iterator[None]:
        """Enclose a further call of a hook. Its changes to metrics are undone, and it cannot stop the run."""
        trainer, module = self._trainer, self._trainer.lightning_module
        with ExitStack() as stack:
            stack.callback(self._copy_metrics())
            stack.enter_context(patching(trainer, should_stop=trainer.should_stop))
            for owner in (module, *trainer.callbacks):
                stack.enter_context(patching(owner, log=log))
            yield

    @contextmanager
    def watching_hooks(self) -> Iterator[None]:
        """Mark the calls of the script's hooks, and the rows of all loggers."""
        trainer = self._trainer
        with ExitStack() as stack:
            for name, owner in name_objects([trainer.lightning_module, *trainer.callbacks]).items():
                hooks = {
                    event: self._watch_hook(name, event, hook)
                    for event in (*_STEP_HOOKS, *_RARE_HOOKS)
                    if not is_from_framework(hook := getattr(owner, event))
                }
                stack.enter_context(patching(owner, **hooks))
            for name, logger in name_objects(trainer.loggers).items():
                stack.enter_context(patching(logger, log_metrics=self._watch_rows(name, logger)))
            yield

    def _watch_hook(self, owner: str, event: str, hook: Callable[..., Any]) -> Callable[..., Any]:
        attributes = self._run.attributes

        @wraps(hook)
        def watched(*args: Any, **kwargs: Any) -> Any:
            call = partial(hook, *args, **kwargs)
            run = partial(
                attributes.run_hook, f"{owner}.{event}", call, is_rare=event in _RARE_HOOKS
            )
            is_shrunk = (
                self.hosts_ranks and self._run.fleet.workers < self._run.counter.planned_workers
            )
            if event == "on_train_epoch_end" and is_shrunk and not self._run.workers.is_in_hook:
                return self._end_epoch_for_all_ranks(run, call)
            return run()

        return watched

    def _end_epoch_for_all_ranks(
        self, run_own: Callable[[], object], call: Callable[[], object]
    ) -> None:
        """If the hook logs with ``sync_dist``, add what it logs with each hosted rank's attributes."""
        trainer, attributes = self._trainer, self._run.attributes
        hosted, restore_metrics = attributes.list_hosted(), self._copy_metrics()
        results, all_gather = trainer.fit_loop.epoch_loop._results, trainer.strategy.all_gather
        updates = {key: item.update_count for key, item in results.valid_items()}

        def gather(*args: Any, **kwargs: Any) -> Any:
            if hosted:
                self._run.note_partial_gather()
            return all_gather(*args, **kwargs)

        with patching(trainer.strategy, all_gather=gather):
            run_own()
        logged = (
            item for key, item in results.valid_items() if item.update_count != updates.get(key)
        )
        synchronized = [item for item in logged if item.is_tensor and item.meta.sync.should]
        if hosted and synchronized:
            attributes.run_with(hosted, partial(self._call_as_other_rank, call, restore_metrics))
        for item in synchronized:  # All workers then compute it again together.
            item._computed = None

    @contextmanager
    def hosting(self, index: int, step: TrainingStep) -> Iterator[None]:
        """Enclose a batch of the ``index``-th rank that this worker trains for, up to its backward pass.

        The worker keeps its ``global_rank``, which is its place in a gather, but it is not global zero.
        """
        trainer, run = self._trainer, self._run
        rank = trainer.strategy.global_rank
        if step is not self._hosted_step:
            self._hosted_step = step
            self._hosted_steps += 1
        with ExitStack() as stack:
            stack.enter_context(run.attributes.hosting(index))
            stack.enter_context(run.workers.running_hook())
            stack.enter_context(patching(trainer.strategy, _rank=1, _read_rank=lambda: rank))
            stack.enter_context(patching(rank_zero_only, rank=1))
            if self._hosted_steps.bit_count() == 1:
                for owner in (trainer.lightning_module, *trainer.callbacks):
                    hooks = {name: getattr(owner, name) for name in _HOSTED_HOOKS}
                    own = {
                        k: partial(self._check_hook, v)
                        for k, v in hooks.items()
                        if not is_from_framework(v)
                    }
                    stack.enter_context(patching(owner, **own))
            yield

    def _check_hook(self, hook: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Warn if a hook changes what a worker has only once for all its ranks."""

        def summarize() -> object:
            groups = (group for each in self._trainer.optimizers for group in each.param_groups)
            rates = [float(group["lr"]) for group in groups]
            return rates, sum_parameters(self._trainer.lightning_module.parameters())

        before = summarize()
        result = hook(*args, **kwargs)
        if summarize() != before:
            self._run.interface.held_batch.warn_about_hook(hook)
        return result

    def _call_as_other_rank(
        self, call: Callable[[], object], restore_metrics: Callable[[], None]
    ) -> None:
        log = self._trainer.lightning_module.log

        def log_if_synchronized(*args: Any, **kwargs: Any) -> None:
            if kwargs.get("sync_dist"):
                log(*args, **kwargs)

        with (
            patching(self._trainer.strategy, _rank=1),
            patching(rank_zero_only, rank=1),
            self._repeating(log_if_synchronized),
        ):
            restore_metrics()
            call()

    def _watch_rows(self, name: str, logger: Any) -> Callable[..., None]:
        log_metrics = logger.log_metrics

        def write(*args: Any, **kwargs: Any) -> None:
            log_metrics(*args, **kwargs)
            if isinstance(
                logger, loggers.CSVLogger
            ):  # A row in its buffer would be lost with rank 0.
                logger.save()

        @wraps(log_metrics)
        def watched(metrics: Any, *args: Any, **kwargs: Any) -> None:
            if not self._run.is_replaying:
                row = partial(write, dict(metrics), *args, **kwargs)
                self._run.attributes.write_row(f"{name}.log_metrics", row)

        return watched
