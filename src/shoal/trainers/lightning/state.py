"""The state of a Lightning ``Trainer``: the objects whose attributes travel, and its optimizers.

Lightning's own checkpoint would run the script's hooks on one rank, and hold frozen weights. Its resume skips
hooks, and loses the position in an epoch. So the loops' counters travel as attributes too.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch.nn.utils.prune import BasePruningMethod
from torch.utils.data import DataLoader, Dataset

from shoal._support import file_events
from shoal.trainers import pickles
from shoal.trainers.objects import (
    MODEL,
    Root,
    ScriptObjects,
    is_own_module,
    list_packages,
    make_script_root,
    name_by_class,
)

_FRAMEWORKS = ("lightning", "lightning_fabric", "pytorch_lightning", "torchmetrics")
_WEIGHT_LISTS = ("params", "param_names")
# What belongs to a process: its clock, its loaders, and the results that `means` follows.
_MODULE_IGNORED = ("_trainer", "_current_fx_name", "_metric_attributes", "forward")
_CALLBACK_IGNORED = ("_last_time_checked", "_start_time", "_end_time", "_offset")
_TRAINER_IGNORED = ("_last_val_time", "_train_start_time")
_LOOP_IGNORED = (
    *("_combined_loader", "_combined_loader_states_to_load", "_data_fetcher", "_results"),
    *("_warning_cache", "_max_batches", "_last_val_dl_reload_epoch"),
)


def list_tool_packages(trainer: Any) -> set[str]:
    return list_packages([trainer, trainer.lightning_module], _FRAMEWORKS)


def name_callbacks(trainer: Any, package: Any) -> dict[str, Any]:
    """A progress bar belongs to its process."""
    bar = package.callbacks.ProgressBar
    return name_by_class(each for each in trainer.callbacks if not isinstance(each, bar))


def find_objects(trainer: Any, package: Any) -> ScriptObjects:
    packages, strategy = list_tool_packages(trainer), trainer.strategy
    epoch_loop = trainer.fit_loop.epoch_loop
    loops = {
        "fit_loop": trainer.fit_loop,
        "epoch_loop": epoch_loop,
        "val_loop": epoch_loop.val_loop,
        "automatic_optimization": epoch_loop.automatic_optimization,
        "manual_optimization": epoch_loop.manual_optimization,
    }
    loggers = (each for each in trainer.loggers if is_own_module(type(each).__module__, packages))
    optimizers = {str(number): each for number, each in enumerate(trainer.optimizers)}
    roots = {
        MODEL: Root(trainer.lightning_module, _MODULE_IGNORED),
        # Named and not entered, since `write_optimizers` stores them.
        "optimizers": Root(SimpleNamespace(**optimizers), optimizers),
        "strategy": Root(strategy, vars(strategy).keys() - {"_optimizers", "lr_scheduler_configs"}),
        **{
            n: Root(each, _CALLBACK_IGNORED) for n, each in name_callbacks(trainer, package).items()
        },
        **{name: Root(logger) for name, logger in name_by_class(loggers).items()},
        "datamodule": Root(trainer.datamodule, has_independent_attributes=True),
        "metrics": Root(trainer._logger_connector, has_independent_attributes=True),
        **{
            n: Root(loop, _LOOP_IGNORED, has_independent_attributes=True)
            for n, loop in loops.items()
        },
        "trainer": Root(trainer, _TRAINER_IGNORED, has_independent_attributes=True),
        "script": make_script_root(),
    }
    progress = importlib.import_module(f"{package.__name__}.loops.progress")
    entered = (progress._BaseProgress, package.utilities.types.LRSchedulerConfig, BasePruningMethod)
    skipped = (Dataset, DataLoader, package.callbacks.ProgressBar)
    return ScriptObjects(roots, packages, entered, skipped)


# The settings that are equal on all ranks, and may have moved on when a survivor writes the optimizers


def read_settings(trainer: Any, package: Any, objects: ScriptObjects) -> dict[str, Any]:
    groups = [
        [{n: v for n, v in group.items() if n not in _WEIGHT_LISTS} for group in groups]
        for groups in map(_list_groups, trainer.optimizers)
    ]
    settings: dict[str, Any] = {
        "groups": list(map(len, groups)),
        "precision": trainer.precision_plugin.state_dict(),
        "timers": [timer.state_dict() for timer in _list_timers(trainer, package)],
    }
    with suppress(pickles.Unstorable):  # Then the optimizers' file decides.
        settings["rates"] = pickles.dump(tuple(groups), "", objects, ()).data
    return settings


def write_settings(
    trainer: Any, package: Any, objects: ScriptObjects, settings: dict[str, Any]
) -> None:
    if settings["precision"]:
        trainer.precision_plugin.load_state_dict(settings["precision"])
    for timer, state in zip(_list_timers(trainer, package), settings["timers"], strict=False):
        timer.load_state_dict(state)
    if "rates" in settings:
        groups = pickles.load(settings["rates"], objects, {})
        for optimizer, stored in zip(trainer.optimizers, groups, strict=True):
            for group, values in zip(_list_groups(optimizer), stored, strict=False):
                group.update(values)


def _list_groups(optimizer: Any) -> list[dict[str, Any]]:
    return getattr(optimizer, "param_groups", [])


def _list_timers(trainer: Any, package: Any) -> list[Any]:
    return [each for each in trainer.callbacks if isinstance(each, package.callbacks.Timer)]


def list_optimized(trainer: Any) -> Iterable[torch.Tensor]:
    groups = (group for optimizer in trainer.optimizers for group in _list_groups(optimizer))
    return (weight for group in groups for weight in group["params"])


# Each rank's schedulers, which may follow a metric of that rank


def read_schedule(trainer: Any, objects: ScriptObjects) -> dict[str, Any]:
    groups = (group for optimizer in trainer.optimizers for group in _list_groups(optimizer))
    # Reading a tensor would wait for the GPU.
    rates = [group["lr"] for group in groups if isinstance(group.get("lr"), float)]
    schedulers = tuple(config.scheduler.state_dict() for config in trainer.lr_scheduler_configs)
    with suppress(pickles.Unstorable):
        return {"rates": str(rates), "states": pickles.dump(schedulers, "", objects, ()).data}
    return {"rates": str(rates)}  # The attributes decide.


def write_schedule(trainer: Any, objects: ScriptObjects, schedule: dict[str, Any]) -> None:
    if "states" in schedule:
        schedulers = pickles.load(schedule["states"], objects, {})
        for config, state in zip(trainer.lr_scheduler_configs, schedulers, strict=False):
            config.scheduler.load_state_dict(state)


# The optimizers' file


def has_sharded_optimizer(trainer: Any) -> bool:
    """As ``ZeroRedundancyOptimizer`` is."""
    return any(hasattr(each, "consolidate_state_dict") for each in trainer.optimizers)


def _find_local(optimizer: Any) -> Any:
    return optimizer.optim if hasattr(optimizer, "consolidate_state_dict") else optimizer


def _name_file(trainer: Any) -> str:
    return f"optimizers-{trainer.global_rank if has_sharded_optimizer(trainer) else 0}.pt"


def write_optimizers(trainer: Any, objects: ScriptObjects, directory: Path) -> None:
    stored = [
        {
            "state": optimizer.state_dict(),
            "weights": [
                [objects.paths.get(id(weight)) for weight in group["params"]]
                for group in _list_groups(optimizer)
            ],
        }
        for optimizer in map(_find_local, trainer.optimizers)
    ]
    directory.mkdir(parents=True, exist_ok=True)
    torch.save(stored, directory / _name_file(trainer))


def load_optimizers(
    trainer: Any, objects: ScriptObjects, directory: Path, group_counts: list[int]
) -> None:
    """Load the first ``group_counts`` groups of each. Training may have added some, as to unfreeze layers."""
    trainer.optimizers = (
        trainer.optimizers
    )  # Training may have replaced some, which need their wrappers.
    with file_events.unobserved():
        stored = torch.load(directory / _name_file(trainer), "cpu", weights_only=True)
    optimizers = map(_find_local, trainer.optimizers)
    for optimizer, each, count in zip(optimizers, stored, group_counts, strict=True):
        for paths in each["weights"][len(_list_groups(optimizer)) : count]:
            optimizer.add_param_group({"params": [objects.by_path[path] for path in paths]})
        state = each["state"]
        if len(each["weights"]) > count:  # A hook has added them after the point.
            del state["param_groups"][count:]
        optimizer.load_state_dict(state)
