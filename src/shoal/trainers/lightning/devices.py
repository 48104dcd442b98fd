"""Let the workers decide a ``Trainer``'s devices. One whose arguments fit them already is left as it is."""

from __future__ import annotations

import inspect
import itertools
import os
from collections.abc import Iterator, Sized
from contextlib import contextmanager
from typing import Any

from shoal._support.worker_env import worker_env

# A trainer that has chosen one device keeps its arguments until `fit`, and so does a copy of it.
_OPTIONS = "single_device_options"


def _count_workers() -> int:
    return int(os.environ["WORLD_SIZE"])


def choose_options(options: dict[str, Any]) -> dict[str, Any]:
    """Replace numbers of devices and machines that the run does not have."""
    devices, nodes = options.get("devices", "auto"), options.get("num_nodes", 1)
    strategy, local = options.get("strategy", "auto"), int(os.environ["LOCAL_WORLD_SIZE"])
    count = _count_listed(devices)
    number = int(devices) if str(devices).isdecimal() else 0
    is_short = 0 < (count or number) < local
    asks_for_several = number > 1 or nodes != 1 or (is_short and (count > 1 or strategy != "auto"))
    if not asks_for_several or (number == local and number * nodes == _count_workers()):
        return options
    chosen = {"strategy": "ddp" if strategy == "auto" else strategy, "num_nodes": 1}
    # A list that has a device for each worker stays as it is.
    return options | chosen | ({"devices": "auto"} if number or is_short else {})


def _count_listed(devices: Any) -> int:
    """Return the length of ``[0, 2]`` or ``"0,2"``, and 0 for a number or all."""
    if isinstance(devices, str):
        return len(devices.strip(",").split(",")) if "," in devices else 0
    return len(devices) if isinstance(devices, Sized) else 0


def note_creation(trainer: Any, options: dict[str, Any]) -> None:
    if hasattr(trainer.strategy, "num_processes"):
        _list_workers(trainer.strategy)
    elif options.get("strategy", "auto") == "auto":
        names = inspect.signature(type(trainer._accelerator_connector)).parameters
        setattr(trainer, _OPTIONS, {name: options[name] for name in names if name in options})


def _list_workers(strategy: Any) -> None:
    """Lightning takes all machines to have equally many devices, so show it one machine with all."""
    devices = strategy.parallel_devices
    if strategy.num_nodes * len(devices) != _count_workers():
        strategy.num_nodes = 1
        strategy.parallel_devices = list(
            itertools.islice(itertools.cycle(devices), _count_workers())
        )
        strategy._configure_launcher()  # It has copied both numbers.


@contextmanager
def training_on_workers(trainer: Any, module: Any, *, may_grow: bool) -> Iterator[None]:
    """Give DDP to a ``Trainer`` for one device, if the run has several. It still evaluates whole data sets.

    Args:
        may_grow: The run has a batch policy, so its first size of 1 is not the script's.
    """
    options = getattr(trainer, _OPTIONS, None)
    if options is None or ((worker_env.first_size or _count_workers()) == 1 and not may_grow):
        yield
        return
    if not hasattr(trainer.strategy, "num_processes"):
        kind = type(trainer._accelerator_connector)
        # With manual optimization, a pass usually reaches only one optimizer's weights.
        is_automatic = getattr(module, "automatic_optimization", True)
        name = "ddp" if is_automatic else "ddp_find_unused_parameters_true"
        trainer._accelerator_connector = kind(**options | {"strategy": name, "devices": "auto"})
        _list_workers(trainer.strategy)
    connector = trainer._accelerator_connector
    connector.use_distributed_sampler = options.get("use_distributed_sampler", True)
    try:
        yield
    finally:
        connector.use_distributed_sampler = False
