"""``ShoalTrainer``: a Hugging Face ``Trainer`` whose loop takes its steps from the fleet."""

from __future__ import annotations

import copy
import logging
import math
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from fractions import Fraction
from functools import partial, wraps
from pathlib import Path
from typing import Any, cast

import torch
import transformers
from packaging.version import Version
from torch import Tensor
from torch.optim.lr_scheduler import ReduceLROnPlateau
from transformers import Trainer, TrainingArguments
from transformers.integrations.integration_utils import TensorBoardCallback
from transformers.optimization import GreedyLR
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import (
    PREFIX_CHECKPOINT_DIR,
    EvalLoopOutput,
    TrainOutput,
    get_last_checkpoint,
)

from shoal._support import private_names
from shoal._support.patches import Patch
from shoal._support.worker_env import worker_env
from shoal.errors import UsageError
from shoal.fleet.fleet import Fleet
from shoal.fleet.training_step import TrainingStep
from shoal.frameworks.attributes import patching, read_own_attributes, reduce_as
from shoal.frameworks.hugging_face.checkpoints import BestCheckpoint, limit_bucket
from shoal.frameworks.hugging_face.device import use_own_gpu
from shoal.frameworks.start import may_join_a_run
from shoal.integrations.hugging_face.collectives import FleetAccelerator, redirect_functions
from shoal.integrations.hugging_face.mapped_weights import align_mapped_weights
from shoal.integrations.hugging_face.training_arguments import (
    check_arguments,
    claim_arguments,
    hiding_parallel_mode,
    refuse_options,
    watch_arguments,
)
from shoal.integrations.sharding.model import (
    LayerClasses,
    end_evaluation,
    shard_model,
    shard_optimizer,
)
from shoal.integrations.sharding.unsharding import unshard
from shoal.integrations.sharding.whole_state import accept_whole_weights, write_unsharded
from shoal.integrations.shared.models import check_unwrapped, join_modules
from shoal.integrations.shared.refusals import check_trainer_loop, refuse
from shoal.integrations.shared.run import TrainerRun, close_unless_sharded
from shoal.integrations.shared.shared_pass import SharedPass
from shoal.integrations.transformers.checkpoints import share_best
from shoal.integrations.transformers.directories import repeat_start
from shoal.integrations.transformers.evaluation import (
    can_split,
    describe_ddp_difference,
    evaluate_shares,
)
from shoal.integrations.transformers.loss import LoggedLoss
from shoal.integrations.transformers.metric_gathers import (
    MetricGathers,
    cutting_gathers,
    has_other_size,
    is_last_ddp_step,
)
from shoal.integrations.transformers.order import TrainerOrder
from shoal.integrations.transformers.script import TrainerScript
from shoal.integrations.transformers.state import AddedAttributes, TransformersState

_log = logging.getLogger(__name__)
# A worker has done so, unless the script trains in a subprocess. Unlike `is_launched`, this test has the
# same result in a fork server.
if worker_env.start_seed is not None:
    use_own_gpu(transformers.training_args)


_OLDEST_VERSION = (5, 6)
_NEWEST_TESTED_VERSION = Version(private_names.TESTED_VERSIONS["transformers"]).release
# Their `on_substep_end` only checks for an abort, so the number of its calls changes no result.
_REPEATABLE_CALLBACKS = ("llamafactory.train.callbacks.LogCallback",)
# They belong to one call of train(), and are left out of pickles and copies.
_RUN_ATTRIBUTES = (
    "fleet",
    "_run",
    "_order",
    "_script",
    "_until_finished",
    "_trained_module",
    "_trained_together",
)

_CLASSES = Patch(
    "The classes of a Hugging Face trainer and of its accelerator",
    active="From `elastic()` or `ShoalTrainer()` on",
    purpose="An instance of any subclass gets the fleet's loop, ranks and collectives.",
)

private_names.ACCELERATE.check()
# A script may use its ranks and accelerate.utils before it creates its trainer.
redirect_functions()
watch_arguments()


def elastic[TrainerT: Trainer](
    trainer: TrainerT,
    *,
    split_validation: bool | None = None,
    shard_layers: LayerClasses = None,
    **options: Any,
) -> TrainerT:
    """Make a ``Trainer``, or an instance of any subclass, train on the workers of ``shoal run``.

    Args:
        split_validation: whether the workers divide the evaluation batches during training. By default
            they do, unless a subclass may keep results of its own from batch to batch.
        shard_layers: under ``--replica-size``, the classes of the layers whose weights are gathered one at a
            time, or their names. The default is the model's repeated blocks.
        options: passed to :func:`shoal.init`, such as ``batch_policy``, ``scaling`` or ``sync``.

    Returns:
        The same trainer, which is now also a :class:`ShoalTrainer`.

    Raises:
        UsageError: the trainer or one of its arguments is not supported. The trainer is unchanged.

    Note:
        - ``args.world_size`` and ``args.process_index`` follow the workers. The size is 1 during an
          evaluation and under a constant batch.
        - The evaluation loss is what a single process reports, also where DDP would report a multiple
          of it. Under a sync rule, ``total_flos`` is extrapolated from the worker's own batches.
        - If a stream ends during an accumulation, the batches so far make a step.
        - ``data_seed`` also seeds dropout.
        - Joiners and resumes get the ``TrainerState``, ``ExportableState`` callbacks, what
          ``_load_from_checkpoint`` reads, and TRL's synchronized reference model.
        - The samples have Trainer's own order, unless there is a ``seed`` or a sync rule, or the
          sampler draws from torch's global generator, as ``group_by_length`` does.
        - With a bucket, ``save_total_limit`` applies there too.
        - With ``load_best_model_at_end``, a machine that does not see the best checkpoint keeps a copy
          in ``output_dir/.best-model``.
    """
    if not isinstance(trainer, Trainer):
        raise UsageError(f"elastic() takes a transformers.Trainer, got {type(trainer).__name__}.")
    _check_trainer(trainer)
    kind = cast(Any, type(trainer))
    if not isinstance(trainer, ShoalTrainer):
        # The subclass comes first, so that its overrides reach shoal's loop through super().
        bases, namespace = (
            (kind, ShoalTrainer),
            {"__module__": kind.__module__, "_plain_class": kind},
        )
        kind = type(kind.__name__, (ShoalTrainer,) if kind is Trainer else bases, namespace)
        _CLASSES.set(trainer, "__class__", kind)
    assert isinstance(trainer, ShoalTrainer)
    trainer._attach({"split_validation": split_validation, "shard_layers": shard_layers, **options})
    return trainer


class ShoalTrainer(Trainer):
    """A ``Trainer`` for the workers of ``shoal run``, or for one process. Each uses one device.

    ``per_device_train_batch_size`` is per worker, as in DDP. Whichever worker is primary writes the
    logs, checkpoints and the model.

    Args:
        shoal: the keyword arguments of :func:`elastic`, such as ``{"batch_policy": "constant:64"}``.

    Attributes:
        fleet: this worker's fleet, from ``on_train_begin`` on.
    """

    accelerator: Any
    model: Any
    model_wrapped: Any
    optimizer: Any
    lr_scheduler: Any
    _plain_class: type  # what elastic() has replaced

    def __init__(
        self,
        model: Any = None,
        args: TrainingArguments | None = None,
        *positional: Any,
        shoal: dict[str, Any] | None = None,
        **keywords: Any,
    ) -> None:
        for value in (args, *positional):
            if isinstance(value, TrainingArguments):
                check_arguments(value)
                claim_arguments(value)
        if positional or not isinstance(args, TrainingArguments | None):
            super().__init__(model, args, *positional, **keywords)
        else:  # The next base class may have another second parameter, as DPOTrainer has.
            super().__init__(model, args=args, **keywords)
        _check_trainer(self)
        self._attach(shoal or {})

    def _attach(self, options: dict[str, Any]) -> None:
        self.fleet: Fleet | None = None
        self._options = dict(options)
        self._split_validation: bool | None = self._options.pop("split_validation", None)
        self._shard_layers: LayerClasses = self._options.pop("shard_layers", None)
        self._is_fleet_open = False
        self._evaluates_together = False
        self._reports_present_size = False
        self._missing_checkpoint: str | None = None
        self._is_scheduler_planned = False
        _CLASSES.set(self.accelerator, "__class__", FleetAccelerator)
        redirect_functions(self.accelerator)
        claim_arguments(self.args)
        self._set_rank(self.args.process_index)

    def __copy__(self) -> ShoalTrainer:
        twin = object.__new__(type(self))
        vars(twin).update(vars(self))
        return twin

    def __deepcopy__(self, memo: dict[int, Any]) -> ShoalTrainer:
        """The copy has no fleet, until it trains."""
        memo[id(self)] = twin = object.__new__(type(self))
        vars(twin).update(copy.deepcopy(read_own_attributes(self, _RUN_ATTRIBUTES), memo))
        twin.fleet = None
        twin._is_fleet_open = False
        return twin

    def __reduce_ex__(self, protocol: Any) -> Any:
        """It is pickled as the trainer that the script has created, which loads without shoal."""
        kind = vars(type(self)).get("_plain_class")
        if kind is None:
            attributes = read_own_attributes(self, _RUN_ATTRIBUTES)
            return reduce_as(type(self), attributes | {"fleet": None, "_is_fleet_open": False})
        return reduce_as(kind, read_own_attributes(self, (*_RUN_ATTRIBUTES, "_options")))

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> TrainOutput:
        """Train as ``Trainer`` does. A joining worker does not need ``resume_from_checkpoint``."""
        _check_loop(self)  # Under --adapt, a subclass was half built at the first check.
        self._missing_checkpoint = None
        if (path := resume_from_checkpoint) and may_join_a_run():
            # The primary may have deleted it, or still be writing the latest. This file comes last.
            if path is True:
                directory = self.args.output_dir or "."
                path = (os.path.isdir(directory) and get_last_checkpoint(directory)) or directory
            is_complete = os.path.isfile(os.path.join(path, TRAINER_STATE_NAME))
            resume_from_checkpoint = path if is_complete else None
            self._missing_checkpoint = None if is_complete else path
        trial = args[0] if args else kwargs.get("trial")
        refuse({"hyperparameter_search()": (trial is not None, "Start one run for each trial.")})
        self._ignored_keys = args[1] if args[1:] else kwargs.get("ignore_keys_for_eval")
        self._has_checkpoint = bool(resume_from_checkpoint)
        if worker_env.is_sharded_run:  # The script may have sharded the model itself.
            accept_whole_weights(self.model)
        # Trainer prepares, loads its checkpoint and finishes as usual, around a loop of no epochs.
        # The fleet's loop takes the place of the event that precedes that loop.
        with (
            hiding_parallel_mode(),
            ExitStack() as self._until_finished,
            patching(
                self,
                get_train_dataloader=partial(self._load_data, self.get_train_dataloader),
                set_initial_training_values=partial(self._plan, self.set_initial_training_values),
            ),
            patching(self.callback_handler, on_train_begin=self._train_with_fleet),
        ):
            return super().train(resume_from_checkpoint, *args, **kwargs)

    def _load_data(self, load: Callable[[], Any]) -> Any:
        if self._is_fleet_open:  # A callback is asking.
            return load()
        self._order = TrainerOrder(self, load)
        return self._order.loader

    def _plan(self, plan: Callable[..., Any], args: Any, loader: Any) -> tuple[Any, ...]:
        """Give Trainer the lengths of DDP on the planned workers, and no epochs to run itself."""
        order = self._order if self._order.has_indexed_batches else None
        run = self._run = TrainerRun(
            loader, args.gradient_accumulation_steps, self._options, framework_order=order
        )
        run.framework_trainer = self
        if worker_env.is_sharded_run:
            uses_bf16 = self.accelerator.mixed_precision == "bf16"
            shard_model(
                self.model,
                args.device,
                self._shard_layers,
                uses_bf16=uses_bf16,
                save_call="trainer.save_model(directory)",
            )
            if self.optimizer is not None:
                shard_optimizer(self.optimizer)
        args.gradient_accumulation_steps = run.mode.accumulation
        args.max_steps = run.overrides.max_steps or args.max_steps
        if run.overrides.advised_end is not None:  # An advised run follows trials, which have none.
            self.pop_callback(transformers.EarlyStoppingCallback)
        self._set_size(run.counter.reference_batches // run.mode.accumulation)
        self._epochs, _, examples, samples, batch, batches, _ = plan(args, loader)
        steps = self._reference_steps
        epoch_steps = steps if run.counter.epoch_batches == math.inf else run.counter.epoch_steps
        if args.max_steps > 0 and run.counter.epoch_batches < math.inf:
            # Trainer has taken the batches of all ranks for those of one.
            self._epochs = math.ceil(steps / epoch_steps)
        return 0, epoch_steps, examples, samples, batch, batches, steps

    def create_scheduler(self, *args: Any, **kwargs: Any) -> Any:
        self._is_scheduler_planned = self.lr_scheduler is None
        return super().create_scheduler(*args, **kwargs)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        if not worker_env.is_sharded_run:
            return super()._load_optimizer_and_scheduler(checkpoint)
        shard_optimizer(self.optimizer)
        # With several processes, Trainer would load the whole state onto the GPU.
        with patching(self.args.distributed_state, num_processes=1):
            super()._load_optimizer_and_scheduler(checkpoint)

    def _train_with_fleet(self, *_: Any, **__: Any) -> Any:
        stack = self._until_finished
        self.state.num_train_epochs = self._epochs
        self._open_fleet()
        run = self._run
        self.fleet = run.fleet
        stack.callback(close_unless_sharded, run.fleet)
        redirect_functions(self.accelerator)
        self.accelerator.has_read_whole = False
        stack.enter_context(patching(self.accelerator, workers=run.workers))
        stack.enter_context(run.workers.sharing(True))
        with patching(self, _is_fleet_open=True):
            self._run_epochs(self._epochs)
        unshard(run, [self.optimizer])
        if worker_env.is_adapted:  # The script's gathers now cover the workers that are present.
            self._set_size(run.workers.share_position[1])
        stack.enter_context(run.fleet.long_operation())
        best = self.state.best_model_checkpoint
        checkpoint = self._find_best_checkpoint()
        run.files.collect_results(best)
        if checkpoint:
            share_best(checkpoint, run.workers)
            directory = checkpoint.collect(is_primary=run.workers.rank == 0)
            if directory != checkpoint.path:
                self.state.best_model_checkpoint = str(directory)
        if self.args.should_save and best:  # With a limit of 1, Trainer now deletes the last one.
            limit_bucket(
                self._output_dir, self.args.save_total_limit, [best], self.state.global_step
            )
        stack.enter_context(patching(self.args, eval_on_start=False))
        return self.control

    @property
    def _reference_steps(self) -> int:
        if self.args.max_steps > 0:
            return self.args.max_steps
        return math.ceil(self.args.num_train_epochs * self._run.counter.epoch_steps)

    def _open_fleet(self) -> None:
        run, args, steps = self._run, self.args, self._reference_steps
        self._set_rank(args.process_index)
        self._start_time = time.time()
        self._planned_steps = 0
        self._trained_together: Any = None  # the last step's membership, if each member had a batch
        self._best_checkpoint_metric: float | None = None
        self._last_update: tuple[Any, Any] = (None, None)
        self._trained_module = join_modules([self.model_wrapped], [self.optimizer])
        align_mapped_weights(self._trained_module)
        state = TransformersState(self)
        self._script = TrainerScript(self)
        if worker_env.is_sharded_run:
            advice = "Keep its state in an ExportableState callback."
            refuse(
                {
                    f"{method.__qualname__}() with --replica-size": (True, advice)
                    for method in state.list_load_methods()
                }
            )
        run.open(
            state,
            self._trained_module,
            [self.optimizer],
            [self.lr_scheduler],
            device=args.device,
            resume=self._has_checkpoint or None,
            scaler=self.accelerator.hand_over_scaler(),
            script=self._script,
        )
        if getattr(args, "sync_ref_model", False) and vars(self).get("ref_model") is not None:
            run.fleet.register("trainer.ref_model", vars(self)["ref_model"])
        run.files.list_event_logs = state.directories.list_event_logs
        added = AddedAttributes(self)
        run.fleet.register("trainer.state", save=added.save, load=added.load)
        if self.state.global_step and not run.is_passing_through:
            self._start_from_state()
        devices = [] if args.device.type == "cpu" else [args.device]
        with torch.random.fork_rng(devices, device_type=args.device.type):
            # A new run takes the seed that rank 0 has set. `shoal check` varies it in this function.
            torch.manual_seed(args.seed if args.data_seed is None else args.data_seed)
            run.join(
                resume_option="resume_from_checkpoint" if self._has_checkpoint else None,
                missing_checkpoint=self._missing_checkpoint,
            )
        if run.is_at_start:
            repeat_start(state.directories, run)
        if steps != self._reference_steps and self._is_scheduler_planned:
            with patching(self, lr_scheduler=None):
                run.replan(lambda: [self.create_scheduler(self._reference_steps)])
        run.workers.on_rank_change = self._update_rank

    def _start_from_state(self) -> None:
        """Find the position in the data of a checkpoint, which any number of processes has written."""
        run, state = self._run, self.state
        if run.counter.epoch_batches == math.inf:
            epoch, batches = 0, state.global_step * run.counter.reference_batches
        else:
            epochs = state.epoch or state.global_step / run.counter.epoch_steps
            is_stepped = not isinstance(self.lr_scheduler, ReduceLROnPlateau | GreedyLR)
            if is_stepped and self.args.max_steps <= 0 and self.lr_scheduler.last_epoch > 0:
                run.counter.infer_planned_workers(self.lr_scheduler.last_epoch / epochs)
            epoch, batches = divmod(
                round(epochs * run.counter.epoch_batches), int(run.counter.epoch_batches)
            )
        run.start_at(state.global_step, epoch, 0 if self.args.ignore_data_skip else batches)

    def _run_epochs(self, total: int) -> None:
        run, fleet, args = self._run, self._run.fleet, self.args
        self._update_max_steps()
        self._planned_steps = self._planned_steps or self.state.max_steps
        # As under torchrun, a checkpoint's intervals for logs and saves replace the arguments'.
        if not (run.mode.is_held and (self._has_checkpoint or self._missing_checkpoint)):
            self.state.compute_steps(args, self._planned_steps)
        self._set_rank(run.workers.rank)
        if run.files.is_resuming and (best := self._find_best_checkpoint()):
            best.warn_if_missing()
        self._begin_training()
        if run.attributes.is_attached:
            self._until_finished.enter_context(self._script.watching_hooks(run))
        run.attributes.begin()
        if args.eval_on_start and run.is_at_start:
            with (
                fleet.long_operation(),
                self._sharing_log(),
                patching(self, _split_validation=False),
            ):
                self._evaluate(None, self._ignored_keys, skip_scheduler=True)
        if args.max_steps > 0:
            limits = None, args.max_steps
        else:
            limits = total, self.state.max_steps if self._ends_inside_epoch else None
        with closing(run.epochs(*limits)) as epochs:
            for is_under_way in epochs:
                if not is_under_way and run.counter.epoch_batches != math.inf:
                    # `shoal check` ends epochs early, and a data set may read this number.
                    self.state.epoch = max(self.state.epoch or 0, run.position.epoch)
                if not run.position.has_ended:
                    with run.starting_epoch(is_under_way=is_under_way):
                        self._call_event("on_epoch_begin")
                run.start()
                if args.num_train_epochs % 1 and fleet.step_count >= self.state.max_steps:
                    fleet.stop()
                while step := fleet.begin_step(run.source):
                    run.workers.follow()
                    run.attributes.begin_step()
                    self._run_step(step)
                    if step.is_committed and run.ends_epoch_in_step:
                        self._end_epoch()
                    run.end_step(step)
                run.workers.follow()
                if run.is_epoch_end_due:
                    self._end_epoch()

    def _end_epoch(self) -> None:
        with self._run.ending_epoch():
            with self._run.fleet.long_operation(), self._reporting_present_size():
                self._call_event("on_epoch_end")
            self._apply_trainer_control()

    def _run_step(self, step: TrainingStep) -> None:
        run, args, state = self._run, self.args, self.state
        step_batches, loss_scale = run.counter.step_batches, run.fleet.loss_scale
        input_tokens = state.num_input_tokens_seen
        trl_tokens = {
            name: vars(self)[name] for name in vars(self).keys() & {"_total_train_tokens"}
        }
        batches, items, flos = self._fetch_batches(step)
        if run.has_extra_passes(step):
            hooks = (
                callback.on_substep_end
                for callback in self.callback_handler.callbacks
                if f"{type(callback).__module__}.{type(callback).__name__}"
                not in _REPEATABLE_CALLBACKS
            )
            run.warn_about_hooks(hooks, "transformers")
        log_offset = self._accumulate_gradients(step, batches, items)
        max_norm = args.max_grad_norm if args.max_grad_norm > 0 else math.inf
        if self._trained_module is self.model_wrapped:
            norm = step.clip_grad_norm_(max_norm)
        else:  # Trainer does not clip the parameters of a loss.
            norm = torch.nn.utils.clip_grad_norm_(self.model_wrapped.parameters(), max_norm)
        self._call_event("on_pre_optimizer_step")
        if not step.commit():
            state.num_input_tokens_seen = input_tokens
            # An assignment would mark it as the framework's attribute, which does not travel.
            vars(self).update(trl_tokens)
            return
        run.attributes.commit_step()
        are_all_busy = run.mode.is_held and all(step.plan.all_shares)
        self._trained_together = step.plan.membership if are_all_busy else None
        self._call_event("on_optimizer_step")
        is_stepped = not isinstance(self.lr_scheduler, ReduceLROnPlateau | GreedyLR)
        rate = (
            self.lr_scheduler.get_last_lr()[0]
            if is_stepped
            else self.optimizer.param_groups[0]["lr"]
        )
        self._last_update = (norm, float(rate))
        if not run.workers.step_together:
            flos *= min(step_batches, run.counter.batches_left) / len(step)
        self.current_flos += flos
        skipped_steps = 0
        if not run.workers.has_equal_step_counts:
            # A round has given it the fastest worker's count.
            skipped_steps = max(0, run.fleet.step_count - state.global_step - 1)
        # Trainer divides this sum by the difference of the step counts.
        self._tr_loss += (
            0.0 if math.isnan(step.loss) else (step.loss + log_offset) * (1 + skipped_steps)
        )
        reference_steps = run.advance(step_batches)
        has_overflowed = run.fleet.loss_scale < loss_scale
        if is_stepped and not has_overflowed:
            if args.max_steps > 0:
                reference_steps = run.count_limited_steps(reference_steps) + skipped_steps
            for _ in range(reference_steps):
                self.lr_scheduler.step()
        state.global_step = run.fleet.step_count
        epoch_batches = run.counter.epoch_batches
        if epoch_batches == math.inf:  # Trainer takes the run's length for that of a stream.
            epoch_batches = args.max_steps * run.counter.reference_batches
        state.epoch = run.position.epoch + run.position.batches / epoch_batches
        self._update_max_steps()
        self._call_event("on_step_end")
        self._make_up_for(skipped_steps)
        if run.is_at_advised_end and self.eval_dataset is not None:
            self.control.should_evaluate = True
        if self._is_at_predicted_end and not run.mode.is_held:
            self.control.should_training_stop = (
                False  # Only a held batch makes the prediction exact.
            )
        self._apply_trainer_control()

    def _make_up_for(self, skipped_steps: int) -> None:
        """Log, evaluate and save if a step that this worker has skipped would have."""
        args, state, control = self.args, self.state, self.control
        skipped = range(state.global_step - skipped_steps, state.global_step)

        def was_due(strategy: str, interval: int) -> bool:
            return strategy == "steps" and interval > 0 and any(n % interval == 0 for n in skipped)

        control.should_log |= was_due(args.logging_strategy, state.logging_steps)
        control.should_save |= was_due(args.save_strategy, state.save_steps)
        if args.eval_delay <= state.global_step:
            control.should_evaluate |= was_due(args.eval_strategy, state.eval_steps)

    def _fetch_batches(self, step: TrainingStep) -> tuple[list[Any], list[Any], float]:
        """Return this worker's batches, each one's ``num_items_in_batch`` as in DDP, and the step's FLOPs."""
        run, args = self._run, self.args
        counted = len(step) - step.plan.fillers
        with patching(args.distributed_state, num_processes=1):  # The items are summed below.
            batches, items = self.get_batch_samples(
                step.micro_batches, counted or len(step), args.device
            )
        batches = [*batches, *step.micro_batches]
        flos = float(sum(map(self.floating_point_ops, batches[:counted])))
        _, processes = run.count_shares(step)
        sums_items = items is not None and (args.average_tokens_across_devices or processes == 1)
        if sum(step.plan.all_shares) > len(step) and (sums_items or self._counts_flos):
            own = torch.as_tensor(items if sums_items else 0)
            counts = run.workers.gather((own.item() if counted else 0, flos))
            total_items, flos = map(sum, zip(*counts, strict=True))
            if sums_items:
                items = own.new_tensor(total_items)
        if run.mode.shares_rank_batches and items is not None and not sums_items:
            return batches, self._count_rank_items(step, batches, items), flos
        return batches, [items] * len(batches), flos

    def _count_rank_items(self, step: TrainingStep, batches: list[Any], total: Any) -> list[Any]:
        """Return, for each batch, the items of the DDP rank that would have had it."""
        run = self._run
        count, ranks = run.count_shares(step)
        per_rank = math.ceil(count / ranks)
        shares = step.plan.counted_shares or step.plan.all_shares
        if all(share == per_rank for share in shares):
            return [total] * len(batches)
        first = sum(shares[: step.plan.membership.ranks[0]])
        own = {}
        with patching(self.args.distributed_state, num_processes=1):
            for index, batch in enumerate(batches[: len(step) - step.plan.fillers], first):
                own[index] = float(
                    self.get_batch_samples(iter([batch]), 1, self.args.device)[1] or 0
                )
        items = {index: n for part in run.workers.gather(own) for index, n in part.items()}
        by_rank = [0.0] * ranks
        for index, n in items.items():
            by_rank[index // per_rank] += n
        found = [torch.as_tensor(total).new_tensor(by_rank[index // per_rank]) for index in own]
        return found + [total] * step.plan.fillers

    @property
    def _counts_flos(self) -> bool:
        """Whether ``floating_point_ops`` can differ from 0. Otherwise its sum needs no gather."""
        is_overridden = type(self).floating_point_ops is not Trainer.floating_point_ops
        return is_overridden or hasattr(self.model, "num_parameters")

    def _accumulate_gradients(
        self, step: TrainingStep, batches: list[Any], items: list[Any]
    ) -> float:
        """Run Trainer's own loss formula with the numbers that it would have under DDP.

        Returns:
            What the log adds to the step's loss; see :class:`LoggedLoss`.
        """
        run = self._run
        counted = len(step) - step.plan.fillers
        count, processes = run.count_shares(step)
        passes = run.mode.count_passes(step, count, processes)
        self.current_gradient_accumulation_steps = passes
        # A sum over the step's tokens needs equal weights, and a mean over the batch those of its samples.
        is_sum = items[0] is not None and (
            self.args.average_tokens_across_devices or processes == 1
        )
        if run.mode.is_held:  # DDP keeps the running statistics of rank 0.
            run.interface.follow_rank_zero(math.ceil(count / processes))

        logged_loss = LoggedLoss(self)

        def backward(loss: Tensor, **_: Any) -> None:
            # DDP adds up each process's losses and averages the processes. shoal averages the batches.
            if is_sum:
                factor, weight = count / processes, run.mode.batch_size
            else:
                factor, weight = passes, run.weigh_next_batch(step)
            logged_loss.note_backward(loss, factor, weight)
            if step.backward_calls == len(step) - 1:
                run.attributes.announce_step()
            step.backward(loss.squeeze() * factor, weight=weight)

        remainder = 0
        if is_last_ddp_step(run, step):
            remainder = self._order.count_remainder(run.counter.planned_workers)
        gathers = None
        if has_other_size(run, step):
            gathers = MetricGathers(run, self.accelerator, step, remainder)
        self._call_event("on_step_begin")
        with patching(self.accelerator, backward=backward, processes=processes):
            for number, inputs in enumerate(batches, 1):
                self.accelerator.sync_gradients = number == len(step)
                self._track_num_input_tokens(inputs if number <= counted else _drop_rows(inputs))
                if gathers is None:
                    gathering = cutting_gathers(self.accelerator, remainder)
                else:
                    gathering = gathers.running_pass(number - 1)
                with gathering:
                    returned = self.training_step(self.model_wrapped, inputs, items[number - 1])
                if number <= counted:
                    logged_loss.note_returned(returned)
                if number < len(step):
                    self._call_event("on_substep_end")
        return logged_loss.gather_offset(step, run.workers)

    def _update_max_steps(self) -> None:
        """Predict the step count of a run whose length is in epochs, for the current workers."""
        run = self._run
        if self.args.max_steps > 0:
            return
        if (growth := run.mode.growth) is not None:
            growth.epochs = Fraction(str(self.args.num_train_epochs))
            self.state.max_steps = growth.predict_steps(run.source)
            return
        epochs, rest = divmod(self._reference_steps, run.counter.epoch_steps)
        epochs -= max(0, run.position.epoch)
        rest *= run.counter.reference_batches
        if epochs > 0:
            spans = [
                (1, run.counter.batches_left),
                (epochs - 1, run.counter.trim(run.counter.epoch_batches)),
                (1, rest),
            ]
        else:
            spans = [(1, max(0, rest - run.position.batches))]
        steps = sum(
            count * math.ceil(batches / run.counter.step_batches) for count, batches in spans
        )
        is_unfinished = run.fleet.epoch < self.args.num_train_epochs and not self._ends_inside_epoch
        if is_unfinished and not run.workers.step_together:
            # The position is an estimate, and Trainer would evaluate and save after each further step.
            steps = max(1, steps)
        self.state.max_steps = run.fleet.step_count + steps
        if self._ends_inside_epoch:
            run.limit_steps(self.state.max_steps)

    @property
    def _ends_inside_epoch(self) -> bool:
        """Whether the fleet needs the predicted step count as its limit. A growing batch has its own."""
        return bool(self.args.num_train_epochs % 1) and self._run.mode.growth is None

    def _set_rank(self, rank: int) -> None:
        vars(self.args.distributed_state).update(process_index=rank, local_process_index=rank)
        self.accelerator.set_rank(rank)
        self.state.is_world_process_zero = self.state.is_local_process_zero = rank == 0

    def _set_size(self, processes: int) -> None:
        """Report the processes of an equal DDP run. That is 1 for a constant global batch."""
        vars(self.args.distributed_state).update(num_processes=max(1, processes))

    @contextmanager
    def _reporting_present_size(self) -> Iterator[None]:
        """Under ``--adapt``, let ``args.world_size`` count the workers that a gather covers."""
        if not (worker_env.is_adapted and self._is_fleet_open):
            yield
            return
        self._reports_present_size = True
        self._update_size()
        try:
            yield
        finally:
            self._reports_present_size = False
            self._update_size()

    def _update_size(self) -> None:
        run = self._run
        is_present = self._reports_present_size
        self._set_size(run.workers.share_position[1] if is_present else run.counter.processes)

    @contextmanager
    def _as_primary(self) -> Iterator[None]:
        rank = self.args.process_index
        self._set_rank(0)
        try:
            yield
        finally:
            self._set_rank(rank)

    def _update_rank(self) -> None:
        was_primary = self.state.is_world_process_zero
        self._update_size()
        self._set_rank(self._run.workers.rank)
        if self.state.is_world_process_zero and not was_primary and self.is_in_train:
            if checkpoint := self._find_best_checkpoint():
                with self._run.fleet.long_operation():
                    checkpoint.adopt()
            # Progress bars and trackers open in on_train_begin, and only on the primary.
            for callback in self.callback_handler.callbacks:
                if type(callback).__module__.startswith("transformers.integrations"):
                    vars(callback)["_initialized"] = False
            # The callbacks may have asked for an evaluation or a checkpoint that is still to come.
            with patching(self, control=copy.copy(self.control)):
                self._begin_training()

    def _begin_training(self) -> None:
        run = self._run
        # At the run's start all workers make this call. A new primary makes it alone.
        is_together = worker_env.is_adapted and not run.has_started
        with ExitStack() as stack:
            stack.enter_context(run.workers.sharing(is_together))
            hooks = (callback.on_train_begin for callback in self.callback_handler.callbacks)
            stack.enter_context(run.keeping_model(hooks))
            stack.enter_context(run.running_hooks(replay=not run.is_at_start))
            for callback in self.callback_handler.callbacks:
                # It would log the arguments again. Its first row opens the writer too.
                if type(callback) is TensorBoardCallback and not run.is_at_start:
                    stack.enter_context(patching(callback, on_train_begin=lambda *_, **__: None))
            self._call_event("on_train_begin")

    def _call_event(self, event: str) -> None:
        handler = self.callback_handler  # Its own on_train_begin is the fleet's loop.
        self.control = getattr(type(handler), event)(handler, self.args, self.state, self.control)

    def _apply_trainer_control(self) -> None:
        """Log, evaluate, save and stop, as the callbacks have asked."""
        run, control, (norm, lr) = self._run, self.control, self._last_update
        if control.should_log or control.should_evaluate or control.should_save:
            with run.fleet.long_operation(), self._sharing_log(), ExitStack() as stack:
                if self._trained_together == run.interface.session.membership:
                    stack.enter_context(hiding_parallel_mode(False))  # as for a subclass's losses
                if control.should_evaluate or control.should_save:
                    stack.enter_context(run.workers.showing(run.workers.exchange_output_model()))
                self._maybe_log_save_evaluate(
                    self._tr_loss,
                    norm,
                    self.model_wrapped,
                    None,
                    run.position.epoch,
                    self._ignored_keys,
                    self._start_time,
                    learning_rate=lr,
                )
        if not self.control.should_training_stop:
            refuse({"should_epoch_stop": (control.should_epoch_stop, "Set should_training_stop.")})
        elif not (
            run.mode.is_held and self._is_at_predicted_end
        ):  # There the fleet ends by itself.
            run.stop()

    @property
    def _is_at_predicted_end(self) -> bool:
        return self.state.global_step >= self.state.max_steps and not self.args.num_train_epochs % 1

    @contextmanager
    def _sharing_log(self) -> Iterator[None]:
        """Under ``--adapt``, give all workers the rows that the primary logs in the block.

        Tools add columns on rank 0 only, and fail on a log whose earlier rows are another rank's.
        """
        run, first = self._run, len(self.state.log_history)
        yield
        if run.overrides.adapt and run.workers.step_together and run.workers.can_gather:
            rows = run.workers.receive_from_primary(lambda: self.state.log_history[first:])
            if rows is not None:
                self.state.log_history[first:] = rows

    @wraps(Trainer.evaluate)
    def evaluate(self, *args: Any, **kwargs: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        with hiding_parallel_mode():
            return super().evaluate(*args, **kwargs)

    @wraps(Trainer.predict)
    def predict(self, *args: Any, **kwargs: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        with hiding_parallel_mode():
            return super().predict(*args, **kwargs)

    def evaluation_loop(
        self,
        dataloader: Any,
        description: str,
        prediction_loss_only: bool | None = None,
        ignore_keys: list[str] | None = None,
        metric_key_prefix: str = "eval",
    ) -> EvalLoopOutput:
        """Evaluate as ``Trainer`` does. During training the workers divide the batches."""
        loop = partial(
            super().evaluation_loop,
            description=description,
            prediction_loss_only=prediction_loss_only,
            ignore_keys=ignore_keys,
            metric_key_prefix=metric_key_prefix,
        )
        evaluate = partial(loop, dataloader)
        workers, self.accelerator.has_read_whole = self.accelerator.workers, False
        with (
            nullcontext() if workers is None else workers.sharing(False),
            patching(self.accelerator, is_local=True),
            patching(self.args.distributed_state, num_processes=1),
        ):
            is_together = self._is_fleet_open and self._evaluates_together
            if is_together:
                ranks = self._run.counter.planned_workers
                self._run.note_first_evaluation(describe_ddp_difference(self, dataloader, ranks))
            if is_together and can_split(self, self._split_validation):
                shared = SharedPass(
                    self._run.workers, dataloader, is_seeded=self._run.seeds_evaluations
                )
                if shared.is_split:
                    return evaluate_shares(self, shared, loop, metric_key_prefix)
                if shared.is_seeded:
                    # Trainer's own loop weights a short last batch rightly only for a prepared loader.
                    evaluate = partial(evaluate_shares, self, shared, loop, metric_key_prefix)
            output = self._evaluate_whole(evaluate) if is_together else evaluate()
        end_evaluation()
        return output

    def _evaluate_whole(self, evaluate: Callable[[], EvalLoopOutput]) -> EvalLoopOutput:
        while True:
            self._run.begin_evaluation()
            output = evaluate()
            if self._run.end_evaluation():
                return output

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        # A callback may call evaluate() on one worker only, so only the loop's own call is divided.
        with patching(self, _evaluates_together=True), self._reporting_present_size():
            scores = super()._evaluate(*args, **kwargs)
        if self._is_fleet_open:
            if self.args.save_strategy == "best" and self._run.workers.step_together:
                scores = self._run.workers.gather(scores)[0]  # so that all save, or none
            self._run.log_scores(scores)
        return scores

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        if not self._is_fleet_open:
            return super()._save_checkpoint(model, trial)
        workers, state = self._run.workers, self.state
        self.store_flos()
        path = self._locate_checkpoint()
        previous = state.best_model_checkpoint
        if state.best_global_step == state.global_step:
            # Trainer sets this only if it sees the directory, which the primary may not have made yet.
            state.best_model_checkpoint = os.path.join(self.args.output_dir or "", path.name)
        save = partial(super()._save_checkpoint, model, trial)
        output, step = workers.latest_output_model(), state.global_step
        control = copy.copy(self.control)  # A new primary may repeat the write later.

        def write() -> None:
            recording = self._run.files.recording(self._output_dir, self._output_dir)
            with (
                recording,
                workers.showing(output),
                patching(self.state, global_step=step),
                patching(self, control=control),
            ):
                save()
            protected = [str(path), self.state.best_model_checkpoint]
            limit_bucket(self._output_dir, self.args.save_total_limit, protected, step)

        if workers.is_sharded:
            optimizers = [] if self.args.save_only_model else [self.optimizer]
            write_unsharded(workers, [self.model], optimizers, write)
        else:
            workers.write(write)
        if self.args.load_best_model_at_end and workers.step_together:
            self._replicate_if_best(previous)
        self._run.files.name_best(self.state.best_model_checkpoint)

    def _save_scaler(self, output_dir: str) -> None:
        with self.accelerator.showing_scaler():
            super()._save_scaler(output_dir)

    def _load_scaler(self, checkpoint: str | None) -> None:
        with self.accelerator.showing_scaler():
            super()._load_scaler(checkpoint)

    def _replicate_if_best(self, previous: str | None) -> None:
        """Follow the primary's verdict, since a worker that evaluates alone can get another metric."""
        workers, state = self._run.workers, self.state
        # This also waits for the primary's write.
        own = (state.best_global_step, state.best_metric, state.best_model_checkpoint)
        verdict, callback_states = workers.gather((own, state.stateful_callbacks))[0]
        state.best_global_step, state.best_metric, best = verdict
        path = self._locate_checkpoint()
        if best is None or Path(best).name != path.name:
            state.best_model_checkpoint = previous
            return
        state.best_model_checkpoint = os.path.join(self.args.output_dir or "", path.name)
        self._best_checkpoint_metric = state.best_metric

        def save(directory: Path) -> None:
            with workers.isolating(), self._as_primary():
                self.save_model(str(directory), _internal_call=True)
                if not self.args.save_only_model:
                    self._save_optimizer_and_scheduler(str(directory))
                    self._save_scaler(str(directory))
                    self._save_rng_state(str(directory))
                # Only the primary's save has updated these.
                with patching(state, stateful_callbacks=callback_states):
                    state.save_to_json(str(directory / TRAINER_STATE_NAME))

        checkpoint = BestCheckpoint(path, state.best_metric)
        if workers.is_sharded:  # No worker can write a copy by itself.
            share_best(checkpoint, workers)
            checkpoint.remove_older_copies()
        else:
            checkpoint.replicate(save)

    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        """Save as ``Trainer`` does. If the run is in a bucket, the files are uploaded too.

        Under ``--replica-size``, all workers must call it.
        """
        save = partial(self._save_whole_model, output_dir, _internal_call)
        if not worker_env.is_sharded_run:
            return save()
        write_unsharded(None if self.fleet is None else self._run.workers, [self.model], [], save)

    def _save_whole_model(self, output_dir: str | None, _internal_call: bool) -> None:
        with ExitStack() as stack:
            if self.fleet is not None and self._run.mode.is_held:  # for training_args.bin
                ranks = self._run.counter.planned_workers
                stack.enter_context(patching(self.args.distributed_state, num_processes=ranks))
            super().save_model(output_dir, _internal_call)

    @property
    def _output_dir(self) -> Path:
        return Path(self.args.output_dir or "")

    def _locate_checkpoint(self) -> Path:
        return self._output_dir / f"{PREFIX_CHECKPOINT_DIR}-{self.state.global_step}"

    def _find_best_checkpoint(self) -> BestCheckpoint | None:
        path = self.state.best_model_checkpoint
        if not self.args.load_best_model_at_end or path is None:
            return None
        return BestCheckpoint(Path(path), self._best_checkpoint_metric)


def _drop_rows(inputs: Any) -> dict[str, Tensor]:
    return {
        key: value[:0] for key, value in inputs.items() if isinstance(value, Tensor) and value.dim()
    }


def _check_trainer(trainer: Any) -> None:
    _check_trl()
    version = Version(transformers.__version__).release[:2]
    if version > _NEWEST_TESTED_VERSION:
        _log.warning(
            "shoal replaces Trainer's loop, and was tested with transformers up to %d.%d, not with %s. "
            "Compare a short run with the plain Trainer, or install a tested version.",
            *_NEWEST_TESTED_VERSION,
            transformers.__version__,
        )
    advice = "Run: pip install 'transformers>={}.{}'".format(*_OLDEST_VERSION)
    refuse({f"transformers {transformers.__version__}": (version < _OLDEST_VERSION, advice)})
    check_arguments(trainer.args)
    check_unwrapped(trainer.model)
    _check_loop(trainer)


def _check_trl() -> None:
    """An earlier release of TRL may lack a name because it does not keep that state yet."""
    installed = getattr(sys.modules.get("trl"), "__version__", None)
    if installed and Version(installed) >= Version(private_names.TESTED_VERSIONS["trl"]):
        for names in private_names.TRL_TRAINERS:
            names.check_if_imported()


def _check_loop(trainer: Any) -> None:
    refuse_options(trainer.args, check_trainer_loop(trainer))
