"""Elastic data-parallel training for PyTorch.

Public names are imported on first use, so the CLI and the supervisor start without torch.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from shoal._released import ReleasedPathFinder

__version__ = "0.4.0"

sys.meta_path.append(ReleasedPathFinder())

if TYPE_CHECKING:
    from shoal import data, scaling, sync
    from shoal.distributed.virtual import VirtualEvent, VirtualWorld
    from shoal.errors import (
        DivergedError,
        ExchangeFailed,
        ResumableStop,
        ShoalError,
        UsageError,
    )
    from shoal.fleet.default_group import init_process_group
    from shoal.fleet.fleet import Fleet
    from shoal.fleet.init import init
    from shoal.fleet.step.batch_policy import Capped, Constant, Proportional
    from shoal.scaling import schedules

_LAZY_IMPORTS = {
    "Capped": "shoal.fleet.step.batch_policy",
    "Constant": "shoal.fleet.step.batch_policy",
    "DivergedError": "shoal.errors",
    "ExchangeFailed": "shoal.errors",
    "Fleet": "shoal.fleet.fleet",
    "Proportional": "shoal.fleet.step.batch_policy",
    "ResumableStop": "shoal.errors",
    "ShoalError": "shoal.errors",
    "UsageError": "shoal.errors",
    "VirtualEvent": "shoal.distributed.virtual",
    "VirtualWorld": "shoal.distributed.virtual",
    "init": "shoal.fleet.init",
    "init_process_group": "shoal.fleet.default_group",
}
_MODULES = {
    "data": "shoal.data",
    "scaling": "shoal.scaling",
    "schedules": "shoal.scaling.schedules",
    "sync": "shoal.sync",
}

__all__ = [
    "Capped",
    "Constant",
    "DivergedError",
    "ExchangeFailed",
    "Fleet",
    "Proportional",
    "ResumableStop",
    "ShoalError",
    "UsageError",
    "VirtualEvent",
    "VirtualWorld",
    "data",
    "init",
    "init_process_group",
    "scaling",
    "schedules",
    "sync",
]


def __getattr__(name: str) -> object:
    if name in _MODULES:
        value: object = import_module(_MODULES[name])
    elif name in _LAZY_IMPORTS:
        value = getattr(import_module(_LAZY_IMPORTS[name]), name)
    else:
        raise AttributeError(f"module 'shoal' has no attribute {name!r}")
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
