"""``TrainingArguments`` on a worker: their ranks, and the options that are refused.

This module does not import ``Trainer``, so it can run as soon as the arguments' class exists.
"""

from __future__ import annotations

import copy
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

from accelerate import PartialState
from accelerate.utils import DistributedType
from transformers.training_args import ParallelMode, TrainingArguments

from shoal._support.patches import Patch, list_active
from shoal._support.worker_env import worker_env
from shoal.errors import UsageError
from shoal.frameworks.command import format_restart_advice
from shoal.frameworks.hugging_face.secrets import save_without_secrets
from shoal.frameworks.start import count_start_workers, read_start_rank
from shoal.integrations.hugging_face.partial_state import report_ranks
from shoal.integrations.shared import refusals

_CLASS = Patch(
    "`__post_init__`, `parallel_mode` and `main_process_first` of `TrainingArguments`, and their "
    "warning about a process group",
    active="From the import of the Trainer adapter on",
    purpose="Tools see a distributed run, while Trainer makes no collectives of its own.",
)
_STATE = Patch(
    "The `distributed_state` of a trainer's `TrainingArguments`",
    active="From their creation under `shoal run` on, or from `elastic()` or `ShoalTrainer()`",
    purpose="It has the type that it has under torchrun, and the rank and size follow the fleet.",
)

_hides_mode = [False]  # The last entry holds.


@contextmanager
def hiding_parallel_mode(is_hidden: bool = True) -> Iterator[None]:
    """Enclose code that not all workers run alike. A subclass may gather there by ``parallel_mode``."""
    _hides_mode.append(is_hidden)
    try:
        yield
    finally:
        _hides_mode.pop()


def watch_arguments() -> None:
    """Give all ``TrainingArguments`` this worker's ranks, from their creation on. Idempotent."""
    report_ranks()
    if _CLASS in list_active():
        return
    finish = TrainingArguments.__post_init__
    read_mode = vars(TrainingArguments)["parallel_mode"].fget
    go_first = TrainingArguments.main_process_first

    @wraps(finish)
    def finish_as_distributed(args: TrainingArguments) -> None:
        finish(args)
        if worker_env.is_launched and args.distributed_state is not None:
            _report_distributed_type(args)

    def parallel_mode(args: TrainingArguments) -> ParallelMode:
        mode = read_mode(args)
        if mode is not ParallelMode.DISTRIBUTED or not worker_env.is_launched:
            return mode
        # Trainer would make collectives of its own by it. A ported script has no process group.
        is_asked_by_trainer = sys._getframe(1).f_globals.get("__name__") == "transformers.trainer"
        if is_asked_by_trainer or _hides_mode[-1] or not worker_env.is_adapted:
            return ParallelMode.NOT_PARALLEL
        return mode

    @wraps(go_first)
    def main_process_first(args: TrainingArguments, local: bool = True, desc: str = "work") -> Any:
        if not worker_env.is_launched:
            return go_first(args, local, desc)
        state = PartialState()
        return state.local_main_process_first() if local else state.main_process_first()

    _CLASS.set(TrainingArguments, "__post_init__", finish_as_distributed)
    _CLASS.set(TrainingArguments, "parallel_mode", property(parallel_mode))
    _CLASS.set(TrainingArguments, "main_process_first", main_process_first)
    logger = logging.getLogger(TrainingArguments.__module__)
    logger.addFilter(_is_true_message)
    _CLASS.track(lambda: logger.removeFilter(_is_true_message))


def _is_true_message(record: logging.LogRecord) -> bool:
    is_about_group = str(record.msg).startswith("torch.distributed process group is initialized")
    return not (is_about_group and worker_env.is_launched)


def _report_distributed_type(args: TrainingArguments) -> None:
    """TRL would otherwise spread each worker's model over all GPUs of the machine."""
    shared: Any = args.distributed_state
    state = copy.copy(shared)
    names = ("process_index", "local_process_index", "num_processes")
    vars(state).update({name: getattr(shared, name) for name in names})
    is_cuda = args.device.type == "cuda"
    state.distributed_type = DistributedType.MULTI_GPU if is_cuda else DistributedType.MULTI_CPU
    _STATE.set(args, "distributed_state", state)


def claim_arguments(args: TrainingArguments) -> None:
    """Give the arguments a state of their own, in which the trainer keeps its rank and size."""
    state = copy.copy(args.distributed_state)
    rank = read_start_rank()
    vars(state).update(
        process_index=rank, local_process_index=rank, num_processes=count_start_workers()
    )
    _STATE.set(args, "distributed_state", state)
    save_without_secrets()


def refuse_options(args: TrainingArguments, options: refusals.Refusals) -> None:
    """Like ``refuse``. Under ``--adapt`` the error ends with the run's command in restart mode."""
    try:
        refusals.refuse(options)
    except UsageError as error:
        if not worker_env.is_adapted:
            raise
        pattern = os.path.join(args.output_dir or "trainer_output", "checkpoint-*")
        advice = format_restart_advice(_choose_resume_arguments(), f"{pattern}/trainer_state.json")
        raise UsageError(f"{error}\n{advice}") from None


def _choose_resume_arguments() -> str:
    """After a configuration file, LLaMA-Factory takes only ``key=value``."""
    has_file = any(word.endswith((".yaml", ".yml", ".json")) for word in sys.argv[1:2])
    if "llamafactory" in sys.modules and has_file:
        return "resume_from_checkpoint={directory}"
    return "--resume_from_checkpoint {directory}"


def check_backends(args: TrainingArguments) -> None:
    """Refuse the libraries that would distribute the model. It works before ``__post_init__``."""
    refuse_options(args, refusals.check_backends(args))


def check_arguments(args: TrainingArguments) -> None:
    """Raise one error that names the unsupported options."""
    check_backends(args)
    refuse_options(
        args,
        {
            **refusals.check_training_arguments(args, is_adapted=worker_env.is_adapted),
            "DataParallel, torchrun or accelerate launch": (
                args.n_gpu > 1
                or (args.parallel_mode is ParallelMode.DISTRIBUTED and not worker_env.is_launched),
                "Start the script with `shoal run`.",
            ),
        },
    )
