"""Lightning's two training loops, with the fleet deciding the batches and the end of an epoch.

Lightning still runs every batch, hook and validation.
"""

from __future__ import annotations

import copy
import logging
import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import repeat
from typing import Any, cast

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from shoal._support.tensors import states_equal
from shoal._support.worker_env import worker_env
from shoal.errors import UsageError
from shoal.fleet.state.packing import pack, unpack
from shoal.fleet.training_step import StepState, TrainingStep
from shoal.frameworks.attributes import patching
from shoal.integrations.lightning.extension import ExtendedLoop
from shoal.integrations.lightning.metrics import (
    copy_totals,
    find_metrics,
    merge_logged,
    report_logged,
    synchronizing,
)
from shoal.integrations.lightning.package import (
    PACKAGE,
    Precision,
    _FitLoop,
    _TrainingEpochLoop,
    is_overridden,
)
from shoal.integrations.lightning.refusals import format_fixed_size, refuse
from shoal.integrations.lightning.script import LightningScript, list_hooks
from shoal.integrations.lightning.totals import EpochTotals, StepValues
from shoal.integrations.lightning.validation import BatchFetcher
from shoal.integrations.sharding.unsharding import unshard
from shoal.integrations.shared.run import TrainerRun
from shoal.integrations.shared.sample_order import can_split

_log = logging.getLogger(__name__)

_MANUAL_ADVICE = (
    "shoal takes one backward pass and then one optimizer step for each batch. Any other order needs "
    "automatic_optimization=False, without a sync rule, a scaling rule or deterministic=True."
)


def read_loader(trainer: Any) -> tuple[DataLoader[Any], float]:
    """Return the training data as one loader, and the limit on its batches that is left to apply."""
    if isinstance(trainer.train_dataloader, DataLoader):
        return trainer.train_dataloader, trainer.limit_train_batches
    batches = _CombinedBatches(trainer.fit_loop.last_fetcher.combined_loader)
    return DataLoader(batches, batch_size=None, collate_fn=_unchanged), 1.0


def _unchanged(batch: Any) -> Any:
    return batch


class _CombinedBatches(IterableDataset[Any]):
    """Several loaders, or another iterable, as a stream of whole batches."""

    def __init__(self, combined: Any) -> None:
        self._combined = combined

    def __len__(self) -> int:
        return len(self._combined)

    def __iter__(self) -> Iterator[Any]:
        return (batch for batch, _, _ in self._combined)


class _StepAborted(Exception):
    """Unwinds Lightning's batch before it counts a step that was not committed."""


class _StoppedInStep(Exception):
    """A validation between two batches of a step has ended the run."""


def _set_count(tracker: Any, count: int) -> None:
    vars(tracker).update(dict.fromkeys(vars(tracker), count))


class ElasticFitLoop(ExtendedLoop, _FitLoop):
    """Takes its epochs from the fleet. ``trainer_run`` is None if there is nothing to train on.

    Attributes:
        loading: the epoch in which the training loader was made, and the data module's state then.
        loaded_batches: the length that Lightning has found for that loader, within its limit.
        start_hooks: the contexts that enclose ``on_fit_start`` and ``on_train_start``.
    """

    trainer: Any
    trainer_run: TrainerRun | None = None
    loading: dict[str, Any] | None = None
    script: LightningScript
    start_hooks: ExitStack
    last_fetcher: Any
    loaded_batches: float

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "_data_fetcher" and value is not None:
            self.last_fetcher = value
            value.prefetch_batches = 0  # The fetcher is not used, and must not consume a stream.
        super().__setattr__(name, value)

    def run(self) -> None:
        run = self.trainer_run
        if run is None or 0 in (self.max_epochs, self.max_steps):
            return
        with self.script.watching_hooks() if run.attributes.is_attached else nullcontext():
            self._train(run)

    def _train(self, run: TrainerRun) -> None:
        loop = self.epoch_loop
        assert isinstance(loop, ElasticEpochLoop)
        self._end_fetcher()
        if worker_env.is_launched:
            self.trainer.strategy.restore_signal_handlers()
        elif run.is_at_start and self.skip:
            return
        self.reset()
        if (epoch := loop.val_loop.load_epoch) is not None and self.trainer.val_dataloaders is None:
            self.trainer.validating = True  # A joiner makes the loaders as the run has made them.
            seen_batches = loop.val_loop._seen_batches_per_dataloader
            with patching(self.epoch_progress.current, completed=epoch):
                loop.val_loop.setup_data()
            loop.val_loop._seen_batches_per_dataloader = (
                seen_batches  # the steps of its logged rows
            )
            self.trainer.training = True
        with run.running_hooks(replay=not run.is_at_start):
            self.on_run_start()
        self.start_hooks.close()
        if run.is_at_start:  # The script's objects hold all state, also that of ckpt_path.
            run.start()
        self.trainer.strategy.rewind_files()
        run.attributes.begin()
        if run.position.is_validation_pending and run.counter.batches_left:
            with run.fleet.long_operation():  # The checkpoint is from the middle of a validation.
                loop.validate()
            run.position.is_validation_pending = False
        limits = [None if limit == -1 else limit for limit in (self.max_epochs, self.max_steps)]
        with closing(run.epochs(*limits)) as epochs, run.workers.sharing(True):
            for is_under_way in epochs:
                self._run_epoch(run, loop, is_under_way=is_under_way)
        loop.follow_fleet()
        unshard(run, self.trainer.optimizers)
        _ = self.done  # It logs why training has ended.
        with run.fleet.long_operation(), self.trainer.strategy.running_end_hooks():
            self.trainer.strategy.collect_files()
            self.on_run_end()
            self.trainer.strategy.collect_files()  # A hook may have saved again.

    def setup_data(self) -> None:
        trainer, fetcher = self.trainer, self._data_fetcher
        every = trainer.reload_dataloaders_every_n_epochs
        is_reload = (
            self.loading and every and trainer.current_epoch - self.loading["epoch"] >= every
        )
        loading = self._describe_loading() if is_reload else None
        with trainer.strategy.loading_training_data():
            super().setup_data()
        if self._data_fetcher is not fetcher:  # The first call may create the data module's state.
            self.loaded_batches = self.max_batches
            self.loading = loading or self._describe_loading()

    def _describe_loading(self) -> dict[str, Any]:
        data = self.trainer.datamodule
        state = {} if data is None else copy.deepcopy(pack(data.state_dict()))
        return {"epoch": self.trainer.current_epoch, "datamodule": state}

    def repeat_loading(self, loading: dict[str, Any] | None, validation_epoch: int | None) -> None:
        """Make the loaders that the run has now, from the epoch and the state in which it made them."""
        trainer, run, loop = self.trainer, self.trainer_run, self.epoch_loop
        assert run is not None and isinstance(loop, ElasticEpochLoop) and self.loading is not None
        reloads, progress = trainer.reload_dataloaders_every_n_epochs, self.epoch_progress.current
        if loading and (
            reloads or not states_equal(loading["datamodule"], self.loading["datamodule"])
        ):
            with (
                run.running_hooks(replay=True),
                patching(progress, completed=loading["epoch"]),
                patching(trainer, reload_dataloaders_every_n_epochs=-math.inf),
            ):
                if loading["datamodule"]:
                    trainer.datamodule.load_state_dict(unpack(loading["datamodule"]))
                self._reload_data(run, loop)
            self.loading = loading
        loop.val_loop.load_epoch = validation_epoch

    def _reload_data(self, run: TrainerRun, loop: ElasticEpochLoop) -> None:
        self._end_fetcher()
        with run.workers.sharing(False):
            self.setup_data()
        if self._data_fetcher is not None:
            loader, _, order = self.trainer.strategy.read_training_data()
            run.use_loader(loader, order)
            self._end_fetcher()
            loop.attach(run)

    def _end_fetcher(self) -> None:
        """End the loader processes that Lightning has started."""
        if self._data_fetcher is not None:
            self._data_fetcher.teardown()
            self._data_fetcher = None

    def _run_epoch(self, run: TrainerRun, loop: ElasticEpochLoop, *, is_under_way: bool) -> None:
        if not run.position.has_ended:  # A checkpoint can be from after the epoch's last hook.
            self._start_epoch(run, loop, is_under_way=is_under_way)
        run.start()
        with self.trainer.profiler.profile("run_training_epoch"):  # pyright: ignore
            loop.run(None)
        if run.is_epoch_end_due:
            self.end_epoch()

    def _start_epoch(self, run: TrainerRun, loop: ElasticEpochLoop, *, is_under_way: bool) -> None:
        _set_count(self.epoch_progress.total, run.position.epoch)
        _set_count(self.epoch_progress.current, run.position.epoch)
        if not is_under_way:
            loop.reset()
        self._reload_data(run, loop)
        loop.follow_fleet()
        with run.starting_epoch(is_under_way=is_under_way):
            self.on_advance_start()
        if is_under_way:
            for tracker in (self.epoch_progress.total, self.epoch_progress.current):
                vars(tracker).update(ready=run.position.epoch + 1, started=run.position.epoch + 1)

    def end_epoch(self) -> None:
        """Run the validation that the last step has left, and the hooks of the epoch's end."""
        trainer, run, loop = self.trainer, self.trainer_run, self.epoch_loop
        assert run is not None and isinstance(loop, ElasticEpochLoop)
        with run.ending_epoch(), run.fleet.long_operation():
            loop.end_batches()
            run.confirm_hooks()
            complete = loop.val_loop.metric_names
            metrics = synchronizing(trainer.lightning_module, run.workers, complete)
            with trainer.strategy.running_end_hooks(), metrics:
                self.on_advance_end()
            loop.totals.end_epoch()
        loop.stop_if_asked()


@dataclass
class _StepPlace:
    """Where a step lies in its epoch.

    Attributes:
        first, first_total: the batches that Lightning has counted before it, in the epoch and in all.
        batches: those of all workers in a full step.
    """

    first: int
    first_total: int
    batches: int
    ends_epoch: bool


@dataclass
class _BatchStart:
    """What held when a batch was handed to Lightning, from which its end shows what the hooks did."""

    backward_calls: int
    started: int = 0
    has_batch: bool = False
    is_open: bool = False


class ElasticEpochLoop(ExtendedLoop, _TrainingEpochLoop):
    """Feeds the fleet's micro-batches to Lightning's ``advance``.

    Every full step advances ``batch_idx`` by ``accumulate_grad_batches``, on all workers alike, even
    if this worker ran fewer batches.
    """

    trainer: Any
    batch_progress: Any
    val_loop: Any
    step: TrainingStep

    def attach(self, run: TrainerRun) -> None:
        """Show the Trainer the lengths that it would have under DDP on the planned workers."""
        trainer = self.trainer
        self.trainer_run = run
        self.totals = EpochTotals(self, run)
        self._hosting = ExitStack()
        self._step_values: StepValues | None = None
        self.is_accumulating = False
        self._start = _BatchStart(0)
        self._takes_iterator = hasattr(trainer.fit_loop.last_fetcher, "iterator_wrapper")
        self._is_validation_due = False
        self._ends_with_validation = False
        self._scheduler_steps = 0
        self._kept_gradient: tuple[Tensor, Tensor] | None = None
        self._keeps_zeros = False
        self._has_own_backward = is_overridden("backward", trainer.lightning_module)
        self._has_own_zero_grad = is_overridden("optimizer_zero_grad", trainer.lightning_module)
        trainer.accumulate_grad_batches = run.mode.accumulation
        trainer.fit_loop.max_batches = min(run.counter.worker_batches, run.counter.limit_batches)
        batches = trainer.fit_loop.max_batches
        if isinstance(trainer.val_check_interval, float) and batches < math.inf:
            trainer.val_check_batch = max(1, int(batches * trainer.val_check_interval))

    def run(self, data_fetcher: Any) -> None:
        run, fleet = self.trainer_run, self.trainer_run.fleet
        self._metrics = list(find_metrics(self.trainer.lightning_module).values())
        if self._takes_iterator:
            self.trainer.fit_loop.last_fetcher.setup(())
            self.trainer.fit_loop.last_fetcher.reset()
        while step := fleet.begin_step(run.source):
            self.step = step
            self.follow_fleet()
            run.attributes.begin_step()
            self._run_step()
            self._follow_step_count()
            if step.is_committed and run.ends_epoch_in_step and self._has_all_ranks:
                self.trainer.fit_loop.end_epoch()
            run.end_step(step)
            self.stop_if_asked()
        self.follow_fleet()

    @property
    def _has_all_ranks(self) -> bool:
        """Whether no worker that has trained in this epoch is idle, as it can be in a stream's last step."""
        shares = self.step.plan.all_shares
        return all(shares[: self.trainer_run.counter.planned_workers])

    def end_batches(self) -> None:
        run, fleet = self.trainer_run, self.trainer_run.fleet
        is_due = run.position.is_validation_pending
        if fleet.epoch > run.position.epoch and not self.batch_progress.is_last_batch:
            # The last step of a stream is known only afterwards.
            self.batch_progress.is_last_batch = True
            self.update_lr_schedulers("epoch", update_plateau_schedulers=False)
            is_fraction = isinstance(self.trainer.val_check_interval, float)
            is_due |= is_fraction and self._validates_in_epoch
        self._validate_epoch(is_validation_due=self._combine_metrics(is_validation_due=is_due))

    def _combine_metrics(self, *, is_validation_due: bool) -> bool:
        """Give all workers the same training metrics, since schedulers and callbacks act on them.

        Returns:
            Whether a validation is due on any worker.
        """
        run, trainer = self.trainer_run, self.trainer
        module, metrics = trainer.lightning_module, trainer._logger_connector._callback_metrics
        logged, meters = report_logged(self._results, module), self.totals.list_metrics()
        if not run.attributes.is_attached:
            calls = ["self.log(on_epoch=True)"] if logged else []
            for call in (*calls, *(f"the metric {name!r}" for name in meters)):
                run.workers.note_if_epoch_is_partial(call)
        own = metrics, logged, is_validation_due, run.position.validated_batches, self.totals.steps
        latest, reports, is_due, validated, steps = zip(*run.workers.gather(own), strict=True)
        run.position.validated_batches = max(validated)  # An idle worker has missed them.
        reports = [*reports, *self.totals.take_left(sum(steps), has_means=bool(logged or meters))]
        if len(reports) > 1:
            metrics.update(latest[0] | merge_logged(self._results, module, reports))
        return any(is_due)

    def _validate_epoch(self, *, is_validation_due: bool) -> None:
        run, trainer = self.trainer_run, self.trainer
        if run.position.is_validation_pending:
            self._is_validation_due = True
            self.on_advance_end(BatchFetcher(iter(()), done=True))  # pyright: ignore
            run.position.is_validation_pending = False
        elif is_validation_due:  # Lightning counts a stream's last step after its validation.
            with patching(self, _batches_that_stepped=max(0, self._batches_that_stepped - 1)):
                self.validate()
        elif trainer.checkpoint_callbacks:
            run.workers.exchange_output_model()

    def validate(self) -> None:
        self.trainer.validating = True
        self.val_loop.run()
        self.trainer.training = True

    def follow_fleet(self) -> None:
        """Update the rank, the step count and the epoch's length."""
        run, trainer = self.trainer_run, self.trainer
        run.workers.follow()
        self._follow_step_count()
        self._window = run.mode.step_accumulation
        if 0 < run.counter.batches_left < math.inf:
            done = run.counter.earlier_batches
            left = math.ceil(
                run.counter.batches_left * run.mode.step_accumulation / run.counter.step_batches
            )
            trainer.fit_loop.max_batches = min(done + left, run.counter.limit_batches)
            self._window = min(left, run.mode.step_accumulation)

    def _follow_step_count(self) -> None:
        run, steps = self.trainer_run, self.manual_optimization.optim_step_progress
        if self.trainer.lightning_module.automatic_optimization:
            steps = self.automatic_optimization.optim_progress.optimizer.step
        count = run.fleet.step_count + run.extra_steps
        if steps.total.completed != count:
            _set_count(steps.total, count)
        if self.max_steps != -1:
            run.limit_steps(self.max_steps)

    @property
    def is_in_batch(self) -> bool:
        """Whether a training batch has begun, and not yet made its update."""
        return self._start.is_open

    @property
    def is_stopping(self) -> bool:
        trainer = self.trainer
        has_trained = trainer.fit_loop.epoch_progress.current.processed >= (trainer.min_epochs or 0)
        return trainer.should_stop and has_trained and self.global_step >= (self.min_steps or 0)

    @property
    def _validates_in_epoch(self) -> bool:
        every = self.trainer.check_val_every_n_epoch or 1
        return self.trainer.enable_validation and (self.trainer.current_epoch + 1) % every == 0

    def stop_if_asked(self) -> None:
        if self.is_stopping:
            self.trainer_run.stop()

    def _run_step(self) -> None:
        run, progress = self.trainer_run, self.batch_progress
        self._place = _StepPlace(
            first=run.counter.earlier_batches,
            first_total=progress.total.completed,
            batches=run.counter.step_batches,
            ends_epoch=0 < run.counter.batches_left <= run.counter.step_batches,
        )
        if run.counter.epoch_batches == math.inf and run.workers.step_together:
            batches, processes = run.count_shares(self.step)  # A stream's last step may be shorter.
            self._window = min(self._window, math.ceil(batches / processes))
        had_ended = progress.is_last_batch
        self._set_batch_progress(0)
        restore_totals = self._copy_totals(run.fleet.workers > 1 and run.workers.step_together)
        counters = [dict(vars(tracker)) for tracker in self._list_update_counters()]
        try:
            fetcher = self._run_batches()
        except StopIteration:
            run.attributes.keep_batches("commit")
            run.skip_rest_of_epoch(self.step)
            progress.is_last_batch = True
            return
        except _StoppedInStep:
            run.attributes.keep_batches("commit")
            self.step.abort()  # Lightning makes no update from an incomplete accumulation either.
            return
        except _StepAborted:
            restore_totals()
            self._set_batch_progress(0)
            for tracker, counts in zip(self._list_update_counters(), counters, strict=True):
                vars(tracker).update(counts)
            progress.is_last_batch = had_ended
            return
        self._set_batch_progress(self._window)
        progress.is_last_batch |= had_ended
        if not self._should_check_val_fx(fetcher):
            self.on_advance_end(fetcher)
        elif self._place.ends_epoch and (run.fleet.workers > 1 or run.mode.is_held):
            run.position.is_validation_pending = True
        else:
            with run.fleet.long_operation():
                self.on_advance_end(fetcher)
            run.confirm_hooks()  # Its result may stop the run.

    def _list_update_counters(self) -> list[Any]:
        """Return those of the optimizer's steps, and then those of ``zero_grad``."""
        progress = self.automatic_optimization.optim_progress.optimizer
        both = progress.step, progress.zero_grad
        return [tracker for each in both for tracker in (each.total, each.current)]

    def _run_batches(self) -> Any:
        run, step, fetcher = self.trainer_run, self.step, None
        batches, allowed = step.micro_batches, run.counter.limit_batches - self._place.first
        if 0 < allowed < len(step) == run.mode.step_accumulation:
            # limit_train_batches ends the epoch inside this step.
            self._window = int(allowed)
            batches = iter(list(batches)[: self._window])
            for _ in range(len(step) - self._window):
                run.skip_on_all_workers(step)
        if run.updates is not None:
            run.updates.begin(step)
        elif self._has_own_zero_grad:
            parameter = self.trainer.optimizers[0].param_groups[0]["params"][0]
            parameter.grad = torch.ones_like(parameter)
            self._kept_gradient = parameter, parameter.grad
        if run.has_extra_passes(step) and not run.mode.is_held:
            self._warn_about_hooks()
        inside = self._plan_validations()
        count = len(step) - step.backward_calls
        hosts_ranks = run.mode.shares_rank_batches and len(step) > self._window
        self._step_values = StepValues(self._results) if hosts_ranks else None
        self._own_batch: tuple[Any, ...] = ()
        for done in range(count):
            # The last backward pass sends the gradients, so a worker with fewer batches validates early.
            while inside and (inside[0] <= done or done == count - 1):
                self._validate_in_step(inside.pop(0))
            self.is_accumulating = step.backward_calls < len(step) - 1
            with self.trainer.profiler.profile("[_TrainingEpochLoop].train_dataloader_next"):  # pyright: ignore
                batch = next(batches)
            fetcher = self._make_fetcher(
                batch, is_last=self._place.ends_epoch and not self.is_accumulating
            )
            started = self.batch_progress.total.started
            self._start = _BatchStart(step.backward_calls, started, batch is not None, is_open=True)
            is_filler = step.backward_calls >= len(step) - step.plan.fillers
            restore_totals = self._copy_totals(is_filler)
            try:
                with ExitStack() as stack:
                    if run.mode.is_held:
                        self._act_as_ddp_rank(done, stack)  # It sets the counters back.
                        self._start.started = self.batch_progress.total.started
                    self.advance(fetcher)
                restore_totals()
            finally:
                self._start.is_open = False
        return fetcher

    def _warn_about_hooks(self) -> None:
        run, trainer = self.trainer_run, self.trainer
        names = [
            "on_train_batch_start",
            "on_before_backward",
            "on_after_backward",
            "on_train_batch_end",
        ]
        run.warn_about_hooks(list_hooks(trainer, *names), PACKAGE.partition(".")[0])

    def _act_as_ddp_rank(self, done: int, stack: ExitStack) -> None:
        """Run this worker's next batch as the rank that has it under DDP would."""
        run, trainer, plan = self.trainer_run, self.trainer, self.step.plan
        run.interface.follow_rank_zero(self._window)
        if run.mode.is_split:  # Each worker has as many batches as a rank.
            return
        earlier = sum(plan.all_shares[: plan.membership.ranks[0]])
        self._set_batch_progress((earlier + done) % self._window)
        if run.interface.session.executor.synchronizes_norm:
            self.warn_if_ranks_are_missing("Synchronized BatchNorm")
        if self._step_values is None or done < self._window - 1:
            return
        # The script's hooks see the batches of this worker's own rank, of which the last has the update.
        # They may change something after each, such as a moving average of the weights.
        for owner in (trainer.lightning_module, *trainer.callbacks):
            hooks: dict[str, Callable[..., None]] = {
                "on_train_batch_end": partial(self._end_own_batch, owner.on_train_batch_end, done)
            }
            if self.is_accumulating:
                hooks["on_after_backward"] = _skip_hook
            stack.enter_context(patching(owner, **hooks))
        if done >= self._window:
            stack.push(self._hosting)
            self._hosting.enter_context(
                trainer.fit_loop.script.hosting(done // self._window, self.step)
            )
            for tracker in self._list_update_counters()[2:]:
                stack.enter_context(patching(tracker, **vars(tracker)))

    def _end_own_batch(self, hook: Callable[..., None], done: int, *args: Any) -> None:
        """A callback's hook has two more arguments before the outputs, the batch and its index."""
        if done == self._window - 1:
            self._own_batch = args[-3:]
        elif not self.is_accumulating:
            hook(*args[:-3], *(self._own_batch or args[-3:]))

    def _end_rank_batch(self) -> None:
        """Call it once a batch has its gradients."""
        done = self.step.backward_calls
        if self._step_values is not None and (done % self._window == 0 or not self.is_accumulating):
            self._step_values.note_rank(sum(share >= done for share in self.step.plan.all_shares))
            if not self.is_accumulating:
                self._step_values.combine()

    def warn_if_ranks_are_missing(self, call: str) -> None:
        """Call it for what combines the batches that DDP's ranks would run at the same time."""
        run = self.trainer_run
        busy_workers = sum(map(bool, self.step.plan.all_shares))
        lacks_ranks = run.mode.shares_rank_batches and busy_workers != run.counter.planned_workers
        if lacks_ranks and self.trainer.is_global_zero:
            remedy = format_fixed_size(run.counter.planned_workers)
            if can_split(run.loader):
                remedy = f"--batch-policy split:{self.step.plan.global_batch} or {remedy}"
            _log.warning(
                f"{call} now covers {busy_workers} instead of {run.counter.planned_workers} batches, so "
                f"the result differs from torchrun's. {remedy} prevents that."
            )

    def _copy_totals(self, is_needed: bool) -> Callable[[], None]:
        if not is_needed:
            return lambda: None
        return copy_totals(self._results, self._metrics)

    def _plan_validations(self) -> list[int]:
        """Return the batches of this step that a validation follows, except the last one.

        Batches are counted as by one DDP process. The last one's validation follows the update.
        """
        run, trainer, window = self.trainer_run, self.trainer, self._window
        interval = trainer.val_check_batch or math.inf
        if isinstance(trainer.val_check_interval, int):
            processes = 1
            before = (
                self._place.first if trainer.check_val_every_n_epoch else self._place.first_total
            )
            after = before + window
            if self._place.ends_epoch and trainer.check_val_every_n_epoch:
                interval = min(interval, after)  # More workers can make an epoch shorter than this.
            batches = [batch for batch in range(before + 1, after + 1) if batch % interval == 0]
        else:  # A fraction of the epoch counts the batches of all workers.
            processes = self._place.batches / run.mode.step_accumulation
            before = run.position.batches
            after = (
                run.counter.epoch_batches
                if self._place.ends_epoch
                else before + self._place.batches
            )
            after = int(min(after, run.counter.limit_batches))
            batches = [batch for batch in range(before + 1, after + 1) if self._ends_part(batch)]
        due = {
            min(window, math.ceil((batch - before) / processes))
            for batch in batches
            if self._validates_in_epoch
        }
        if run.workers.is_sharded and due - {window}:
            # A worker that is lost inside a step would leave wrong metrics in the callbacks.
            _log.warning(
                f"val_check_interval falls inside a step of {window} batches. A sharded model is "
                f"validated after that step's update instead. Use a multiple of {window}, with "
                "check_val_every_n_epoch=1.",
            )
            due = {window}
        self._ends_with_validation = window in due
        return sorted(n for n in due if run.position.validated_batches < n < window)

    def _ends_part(self, batch: int) -> bool:
        """Whether DDP on the planned workers validates after ``batch`` of all workers' batches."""
        run = self.trainer_run
        # The Trainer's own length follows the current workers.
        if (length := min(run.counter.worker_batches, run.counter.limit_batches)) == math.inf:
            return False
        interval = max(1, int(length * cast("float", self.trainer.val_check_interval)))
        # DDP pads or drops up to `length`.
        if batch == min(run.counter.epoch_batches, run.counter.limit_batches):
            return length % interval == 0
        processes = run.counter.reference_batches / run.mode.accumulation
        own = math.floor(batch / processes)
        return math.ceil(own * processes) == batch and own < length and own % interval == 0

    def _validate_in_step(self, batches: int) -> None:
        """Validate before the step's update, as Lightning does, and keep the accumulated gradients.

        Every worker evaluates the whole set, since the others are at different places in their shares.
        """
        run = self.trainer_run
        run.attributes.keep_batches("commit")  # A retry skips the validation, so it is not undone.
        with (
            run.fleet.long_operation(),
            patching(run.workers, is_isolated=True),
            patching(self, is_accumulating=True, _is_validation_due=True),
        ):
            self.on_advance_end(BatchFetcher(iter(()), done=False))  # pyright: ignore
        run.attributes.begin_batches()
        run.position.validated_batches = batches
        if self.is_stopping:
            raise _StoppedInStep

    def _make_fetcher(self, batch: Any, *, is_last: bool) -> Any:
        if not self._takes_iterator:
            return BatchFetcher(repeat((batch, 0, 0)), done=is_last)
        fetcher = self.trainer.fit_loop.last_fetcher
        fetcher.iterator = _yield_once((batch, self.batch_idx + 1, 0))
        fetcher.done = False
        fetcher.length = fetcher.fetched + 1 if is_last else None
        return fetcher

    def _finish_batch(self) -> None:
        """Count the batch, and commit the step after its last one, before Lightning's hooks see it."""
        run, trainer, step = self.trainer_run, self.trainer, self.step
        name = "a change of accumulate_grad_batches during training"
        refuse(
            {name: (trainer.accumulate_grad_batches != run.mode.accumulation, "Keep one value.")}
        )
        if self._start.has_batch and self._start.started == self.batch_progress.total.started:
            self.is_accumulating = False  # on_train_batch_start() has ended the epoch.
            self._scheduler_steps = 1
            return
        if self._takes_iterator and not self.is_accumulating:
            self.batch_progress.is_last_batch = self._place.ends_epoch
        if run.updates is not None:
            run.updates.end_batch(step)
        elif step.state is not StepState.ENDED:
            self._end_backward()
        if step.state is not StepState.ENDED:
            self._end_rank_batch()
        if self.is_accumulating:
            return
        if run.updates is not None:
            self._count_step(is_committed=run.updates.commit(step))
        elif step.state is not StepState.ENDED:
            optimizer, module = trainer.optimizers[0], trainer.lightning_module
            if self._start.has_batch and not module.automatic_optimization:
                raise UsageError(f"A batch ended without an optimizer step. {_MANUAL_ADVICE}")
            has_peers = run.count_shares(step)[0] > len(step)
            if (
                not self._start.has_batch
                and has_peers
                and any(p.grad is not None for p in module.parameters())
            ):
                self.update(optimizer)
                return
            optimizer.zero_grad()  # Lightning takes no step, and then discards the gradients.
            self._count_step(is_committed=step.commit())
        run.extra_steps = self.global_step - run.fleet.step_count

    def _set_batch_progress(self, batches: int) -> None:
        _set_count(self.batch_progress.current, self._place.first + batches)
        _set_count(self.batch_progress.total, self._place.first_total + batches)

    def backward(self, loss: Tensor, *args: Any, **kwargs: Any) -> None:
        refuse(
            {
                "gradient=, inputs= or create_graph= in manual_backward()": (
                    args or any(value for key, value in kwargs.items() if key != "retain_graph"),
                    "Pass only the loss.",
                )
            }
        )
        if not self._has_own_backward:
            return self._backward(loss)

        def continue_backward(gradient: Tensor) -> None:
            with torch.enable_grad():
                self._backward(loss * gradient)

        # The module's own `loss.backward()` reaches the fleet through this hook.
        stand_in = loss.detach().requires_grad_()
        stand_in.register_hook(continue_backward)
        self.trainer.lightning_module.backward(stand_in)

    def _backward(self, loss: Tensor) -> None:
        if self.step.backward_calls != self._start.backward_calls:
            raise UsageError(f"A batch had a second backward pass. {_MANUAL_ADVICE}")
        if self._kept_gradient is not None:
            (parameter, gradient), self._kept_gradient = self._kept_gradient, None
            self._keeps_zeros = parameter.grad is gradient
            is_kept = self._keeps_zeros and bool(gradient.any())
            parameter.grad = None
            name = "an optimizer_zero_grad() that keeps gradients between steps"
            refuse({name: (is_kept, "Set accumulate_grad_batches.")})
        # Lightning has divided by accumulate_grad_batches, and weights a short batch like a full one.
        run = self.trainer_run
        factor = self._window * run.mode.accumulation // run.mode.step_accumulation
        loss = loss if factor == 1 else loss * factor
        if self.step.backward_calls == self._window - 1:  # Any further batches are a hosted rank's.
            run.attributes.announce_step()
        self.step.backward(
            loss.squeeze() if loss.dim() else loss, weight=run.weigh_next_batch(self.step)
        )
        self._hosting.close()  # The hooks of the update belong to this worker's own rank.

    def _end_backward(self) -> None:
        """Give a batch without a loss a zero gradient. Lightning still counts it in the mean."""
        if self.step.backward_calls == self._start.backward_calls:
            name = "a batch or a loss of None with --replica-size"
            refuse({name: (self.trainer_run.workers.is_sharded, "Multiply the loss by 0 instead.")})
            self._backward(
                torch.zeros((), device=self.trainer.strategy.root_device).requires_grad_()
            )

    def update(self, optimizer: Any) -> None:
        """Clip the global gradient, and let the fleet step the optimizer."""
        if self.step.state is StepState.ENDED:
            raise UsageError(f"A batch had a second optimizer step. {_MANUAL_ADVICE}")
        self._end_backward()
        self._end_rank_batch()
        if self._keeps_zeros:
            self.trainer_run.fill_gradients()
        # The base class runs the hooks and clips once the optimizer has called its closure.
        with patching(optimizer, step=lambda closure: closure()):
            plugin, module = self.trainer.precision_plugin, self.trainer.lightning_module
            Precision.optimizer_step(plugin, optimizer, module, lambda: None)
        self._count_step(is_committed=self.step.commit())

    def _count_step(self, *, is_committed: bool) -> None:
        run = self.trainer_run
        if not is_committed:
            raise _StepAborted
        run.attributes.commit_step()
        self.totals.count(self.step)
        reference_steps = run.advance(self._place.batches)
        self._scheduler_steps = (
            reference_steps if self.max_steps == -1 else run.count_limited_steps(reference_steps)
        )
        self.batch_progress.current.ready = self._place.first + self._window
        self._is_validation_due = self._ends_with_validation or run.is_at_advised_end

    def update_lr_schedulers(self, interval: str, update_plateau_schedulers: bool) -> None:
        if self._start.is_open:  # Lightning's first call after every kind of batch
            self._start.is_open = False
            self._finish_batch()
        follows_data = interval == "step" and not (
            update_plateau_schedulers or self.is_accumulating
        )
        for _ in range(self._scheduler_steps if follows_data else 1):
            super().update_lr_schedulers(interval, update_plateau_schedulers)

    def _broadcast_sigterm_tensor(self) -> None:
        """Do nothing: under the launcher a signal asks one worker to leave."""

    def _should_accumulate(self) -> bool:
        return self.is_accumulating

    def _num_ready_batches_reached(self) -> bool:
        return self.batch_progress.is_last_batch

    def _should_check_val_fx(self, data_fetcher: Any) -> bool:
        return (self._is_validation_due or self.is_stopping) and self._validates_in_epoch


def _skip_hook(*_: Any) -> None:
    pass


def _yield_once(item: Any) -> Iterator[Any]:
    yield item
    raise UsageError(
        "shoal does not support a training_step() that takes several batches from dataloader_iter. "
        "Make the loader's batches that much larger, and split them in training_step()."
    )
