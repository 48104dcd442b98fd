"""The state of a ``Trainer``: what its own checkpoint holds, and what that lacks."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist
from accelerate.utils import DistributedType
from torch import nn
from torch.utils.data import DataLoader, Dataset
from transformers import PretrainedConfig, ProgressCallback, Trainer
from transformers.trainer import TRAINING_ARGS_NAME
from transformers.trainer_callback import ExportableState

from shoal._support.private_names import list_assigned_names
from shoal.fleet.script.stack import is_project_module
from shoal.frameworks.attributes import patching
from shoal.trainers import pickles
from shoal.trainers.generators import read_global_generators, write_global_generators
from shoal.trainers.objects import (
    MODEL,
    Root,
    ScriptObjects,
    list_packages,
    make_script_root,
    name_by_class,
)

_LOAD_METHODS = ("_load_from_checkpoint", "_load_optimizer_and_scheduler")
_TOTALS = ("current_flos", "_total_loss_scalar", "_globalstep_last_logged")
_WEIGHT_LISTS = ("params", "param_names")
_CHECKPOINTING_ATTRIBUTES = (
    "_gradient_checkpointing_func",
    "_require_grads_hook",
    "_require_grads_hooks",
)


def list_tool_packages(trainer: Any) -> set[str]:
    return list_packages([trainer, trainer.model], ("accelerate", "transformers"))


def find_objects(trainer: Any, *, is_sharded: bool) -> ScriptObjects:
    """Name the script's objects. The framework's checkpoint has all of a sharded model."""
    callbacks = name_by_class(filter(_keeps_state, trainer.callback_handler.callbacks))
    optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
    roots = {
        **({} if is_sharded else {MODEL: Root(trainer.model)}),
        "state": Root(trainer.state, has_independent_attributes=True, has_long_logs=True),
        "control": Root(trainer.control, has_independent_attributes=True),
        "args": Root(trainer.args, has_independent_attributes=True),
        **{name: Root(callback) for name, callback in callbacks.items()},
        # Named and not entered: the framework saves it, and in fp16 replaces its `step` in every update.
        "accelerator": Root(SimpleNamespace(optimizer=optimizer), ["optimizer"]),
        "compute_metrics": Root(trainer.compute_metrics),
        "compute_loss_func": Root(trainer.compute_loss_func),
        "data_collator": Root(trainer.data_collator),
        "trainer": Root(trainer, list_assigned_names(Trainer)),
        "script": make_script_root(),
    }
    skipped = (Dataset, DataLoader, ProgressCallback, *[nn.Module] * is_sharded)
    packages = list_tool_packages(trainer)
    return ScriptObjects(roots, packages, (PretrainedConfig,), skipped, _renews_checkpointing)


def _renews_checkpointing(name: Any, old: dict[Any, Any], new: dict[Any, Any]) -> bool:
    """TRL switches activation checkpointing off and on for each generation, which makes its functions anew."""
    if name in _CHECKPOINTING_ATTRIBUTES:
        return name in old and name in new
    if not _is_input_hook(new.get(name, old.get(name))):
        return False
    return all(any(map(_is_input_hook, hooks.values())) for hooks in (old, new))


def _is_input_hook(value: object) -> bool:
    return inspect.isfunction(value) and value.__name__ == "make_inputs_require_grads"


def _keeps_state(callback: object) -> bool:
    """The framework's bars and trackers belong to their process."""
    is_frameworks = type(callback).__module__.startswith("transformers.")
    is_output = isinstance(callback, ProgressCallback) or is_frameworks
    return isinstance(callback, ExportableState) or not is_output


# The loop's sums, which the framework's resume starts again


def read_totals(trainer: Any) -> dict[str, Any]:
    return {"loss": trainer._tr_loss.item(), **{name: getattr(trainer, name) for name in _TOTALS}}


def write_totals(trainer: Any, totals: list[dict[str, Any]], rank: int, size: int) -> None:
    """Take a rank's, or at another size share those of all."""
    own = dict(totals[min(rank, len(totals) - 1)])
    if size != len(totals):
        own["loss"] = sum(each["loss"] for each in totals) / len(totals)
        own["current_flos"] = sum(each["current_flos"] for each in totals) / size
    trainer._tr_loss.fill_(own.pop("loss"))
    vars(trainer).update(own)


# The rates, which may have moved on when a survivor writes the framework's checkpoint


def read_rates(trainer: Any, objects: ScriptObjects) -> bytes:
    groups = [
        {name: value for name, value in group.items() if name not in _WEIGHT_LISTS}
        for group in trainer.optimizer.param_groups
    ]
    with suppress(pickles.Unstorable):  # Then the framework's files decide.
        return pickles.dump((groups, trainer.lr_scheduler.state_dict()), "", objects, ()).data
    return b""


def write_rates(trainer: Any, objects: ScriptObjects, data: bytes) -> None:
    if data:
        groups, scheduler = pickles.load(data, objects, {})
        trainer.lr_scheduler.load_state_dict(scheduler)
        for group, values in zip(trainer.optimizer.param_groups, groups, strict=True):
            group.update(values)


# The framework's checkpoint


def has_own_files(trainer: Any) -> bool:
    """Return whether the script's own subclass reads files of its own from a checkpoint."""
    classes = (kind for kind in type(trainer).__mro__ if is_project_module(kind.__module__))
    return any(name in vars(kind) for kind in classes for name in _LOAD_METHODS)


def has_new_fsdp_optimizer(trainer: Any) -> bool:
    """To save an optimizer that has no state yet, torch takes a step at a rate of 0, which Adam counts."""
    return trainer.is_fsdp_enabled and not trainer.optimizer.state


def write_checkpoint(trainer: Any, directory: Path, *, is_sharded: bool) -> None:
    """Have the framework write its checkpoint to ``directory``, and leave the trainer as it is.

    Unless the state is sharded, it is written as by a single process and without the model. shoal stores the
    changed weights by name, because a tool's format can omit trained ones, and has all frozen ones.
    """
    scratch = directory.with_name(f"{directory.name}.output")
    state = dataclasses.replace(trainer.state, log_history=[], best_global_step=None)
    state.stateful_callbacks = copy.deepcopy(state.stateful_callbacks)
    arguments = {"output_dir": str(scratch), "save_only_model": False, "push_to_hub": False}
    with ExitStack() as stack:
        stack.callback(vars(trainer).update, dict(vars(trainer)))
        device = trainer.args.device
        stack.callback(write_global_generators, read_global_generators(device), device)
        stack.enter_context(patching(trainer.args, **arguments, save_on_each_node=is_sharded))
        stack.enter_context(patching(trainer, state=state, hp_search_backend=None))
        if not is_sharded:
            stack.enter_context(_as_single_process(trainer))
        if has_new_fsdp_optimizer(trainer):
            stack.callback(trainer.optimizer.state.clear)
        if is_sharded or has_own_files(trainer):
            type(trainer)._save_checkpoint(trainer, trainer.model_wrapped, None)
        else:
            stack.enter_context(patching(trainer, save_model=_make_directory))
            Trainer._save_checkpoint(trainer, trainer.model_wrapped, None)
    if is_sharded:
        dist.barrier()
    # The marks have the generators, and the arguments can hold a token. Another rank may be first.
    for written in scratch.glob("checkpoint-*"):
        for file in (*written.glob("rng_state*.pth"), written / TRAINING_ARGS_NAME):
            file.unlink(missing_ok=True)
        with suppress(FileNotFoundError):
            written.rename(directory)


def _make_directory(directory: str, **_options: object) -> None:
    os.makedirs(directory, exist_ok=True)


@contextmanager
def as_rank(trainer: Any, rank: int, *, size: int) -> Iterator[None]:
    """Show another rank and size. The process group is replaced by one whose collectives raise."""
    group: Any = dist.ProcessGroup
    with ExitStack() as stack:
        for state in _list_states(trainer):
            stack.enter_context(patching(state, num_processes=size, process_index=rank))
        variables = {"RANK": str(rank), "WORLD_SIZE": str(size)}
        stack.callback(os.environ.update, {name: os.environ[name] for name in variables})
        os.environ.update(variables)
        stack.callback(setattr, dist.group, "WORLD", dist.group.WORLD)
        dist.group.WORLD = group(rank, size)
        yield


@contextmanager
def _as_single_process(trainer: Any) -> Iterator[None]:
    """Hide the process group, which may be broken. The framework's save then makes no collective."""
    alone = {"local_process_index": 0, "distributed_type": DistributedType.NO}
    with as_rank(trainer, 0, size=1), ExitStack() as stack:
        for state in _list_states(trainer):
            stack.enter_context(patching(state, **alone))
        dist.group.WORLD = None
        yield


def _list_states(trainer: Any) -> list[Any]:
    return list(filter(None, (trainer.args.distributed_state, trainer.accelerator.state)))
