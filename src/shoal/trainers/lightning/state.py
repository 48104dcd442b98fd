"""The state of a Lightning ``Trainer``: the objects whose attributes travel, and its optimizers.

Lightning's own checkpoint would run the script's hooks on one rank, and hold frozen weights. Its resume skips
hooks, and loses the position in an epoch. So the loops' counters travel as attributes too.
"""

from __future__ import annotations

import importlib
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch.nn.utils.prune import BasePruningMethod
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, Dataset

from shoal._support import file_events
from shoal.trainers import pickles
from shoal.trainers.objects import (
    ATOMS,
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
    # The readings of the data have the position of a loader that is its own iterator.
    loaders = trainer.fit_loop._combined_loader.flattened
    iterators = (type(each) for each in loaders if isinstance(each, Iterator))
    skipped = (Dataset, DataLoader, package.callbacks.ProgressBar, *iterators)
    return ScriptObjects(roots, packages, entered, skipped)


# The settings that are equal on all ranks, and may have moved on when a survivor writes the optimizers


def read_settings(trainer: Any, package: Any, objects: ScriptObjects) -> dict[str, Any]:
    groups = [
        [_select_storable(group, objects) for group in _list_groups(optimizer)]
        for optimizer in trainer.optimizers
    ]
    now = time.monotonic()
    starts = (getattr(owner, name, None) for owner, name in _list_clocks(trainer, package))
    return {
        "groups": list(map(len, groups)),
        "rates": pickles.dump(tuple(groups), "", objects, ()).data,
        "precision": trainer.precision_plugin.state_dict(),
        "timers": [timer.state_dict() for timer in _list_timers(trainer, package)],
        "clocks": [start and now - start for start in starts],
    }


def write_settings(
    trainer: Any, package: Any, objects: ScriptObjects, settings: dict[str, Any]
) -> None:
    if settings["precision"]:
        trainer.precision_plugin.load_state_dict(settings["precision"])
    for timer, state in zip(_list_timers(trainer, package), settings["timers"], strict=False):
        timer.load_state_dict(state)
    for clock, seconds in zip(_list_clocks(trainer, package), settings["clocks"], strict=False):
        if seconds is not None:
            setattr(*clock, time.monotonic() - seconds)
    groups = pickles.load(settings["rates"], objects, {})
    for optimizer, stored in zip(trainer.optimizers, groups, strict=True):
        for group, values in zip(_list_groups(optimizer), stored, strict=False):
            group.update(values)


def _select_storable(group: dict[str, Any], objects: ScriptObjects) -> dict[str, Any]:
    """The others, such as a list from Hydra's configuration, stay the set-up's."""
    values = {}
    for name in (name for name in group if name not in _WEIGHT_LISTS):
        with suppress(pickles.Unstorable):
            if not _is_plain(group[name]):
                pickles.dump((group[name],), "", objects, ())
            values[name] = group[name]
    return values


def _is_plain(value: Any) -> bool:
    """Whether ``torch.load`` reads it without running code. It refuses NumPy's numbers."""
    return type(value) in ATOMS or all(
        type(leaf) in ATOMS or type(leaf) is torch.Tensor for leaf in tree_leaves(value)
    )


def _list_clocks(trainer: Any, package: Any) -> list[tuple[Any, str]]:
    """Return the attributes that say when the last timed validation or save was."""
    saver = package.callbacks.ModelCheckpoint
    savers = (each for each in trainer.callbacks if isinstance(each, saver))
    return [(trainer, "_last_val_time"), *((each, "_last_time_checked") for each in savers)]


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


def _read_state(optimizer: Any) -> dict[str, Any]:
    """The point's settings have the groups' other values."""
    state = optimizer.state_dict()
    groups = state.get("param_groups", ())
    plain = [{name: value for name, value in group.items() if _is_plain(value)} for group in groups]
    return state | {"param_groups": plain}


def write_optimizers(trainer: Any, objects: ScriptObjects, directory: Path) -> None:
    stored = [
        {
            "state": _read_state(optimizer),
            "weights": [
                [objects.paths.get(id(weight)) for weight in group["params"]]
                for group in _list_groups(optimizer)
            ],
        }
        for optimizer in map(_find_local, trainer.optimizers)
    ]
    directory.mkdir(parents=True, exist_ok=True)
    # The script may have replaced `torch.save`, as to write only on rank 0.
    torch.serialization.save(stored, directory / _name_file(trainer))


def load_optimizers(
    trainer: Any, objects: ScriptObjects, directory: Path, group_counts: list[int]
) -> None:
    """Load the first ``group_counts`` groups of each. Training may have added some, as to unfreeze layers."""
    # Training may have replaced some, which need their wrappers.
    trainer.optimizers = trainer.optimizers
    with file_events.unobserved():
        # Mapped, a machine's ranks share one copy in its memory.
        stored = torch.load(directory / _name_file(trainer), "cpu", weights_only=True, mmap=True)
    optimizers = map(_find_local, trainer.optimizers)
    for optimizer, each, count in zip(optimizers, stored, group_counts, strict=True):
        for paths in each["weights"][len(_list_groups(optimizer)) : count]:
            optimizer.add_param_group({"params": [objects.by_path[path] for path in paths]})
        # A hook may have added further groups after the point.
        pairs = zip(_list_groups(optimizer), each["state"]["param_groups"][:count], strict=False)
        groups = [present | group for present, group in pairs]
        optimizer.load_state_dict(each["state"] | {"param_groups": groups})
