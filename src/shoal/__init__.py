"""Elastic data-parallel training for PyTorch.

Public names are imported on first use, so the CLI and the supervisor start without torch.
"""

from typing import TYPE_CHECKING

from shoal._support.lazy import export_lazily
from shoal._support.warning_log import install_handler

__version__ = "0.9.0"

install_handler()

if TYPE_CHECKING:
    from shoal import data as data, scaling as scaling, sync as sync
    from shoal.distributed.virtual import VirtualEvent as VirtualEvent, VirtualWorld as VirtualWorld
    from shoal.errors import (
        DivergedError as DivergedError,
        ExchangeFailed as ExchangeFailed,
        ResumableStop as ResumableStop,
        ShoalError as ShoalError,
        UsageError as UsageError,
    )
    from shoal.fleet.default_group import init_process_group as init_process_group
    from shoal.fleet.fleet import Fleet as Fleet
    from shoal.fleet.init import init as init
    from shoal.fleet.step.batch_policy import (
        Capped as Capped,
        Constant as Constant,
        Growing as Growing,
        Proportional as Proportional,
    )
    from shoal.scaling import schedules as schedules

_EXPORTS = {
    "shoal": ["data", "scaling", "sync"],
    "shoal.distributed.virtual": ["VirtualEvent", "VirtualWorld"],
    "shoal.errors": [
        "DivergedError",
        "ExchangeFailed",
        "ResumableStop",
        "ShoalError",
        "UsageError",
    ],
    "shoal.fleet.default_group": ["init_process_group"],
    "shoal.fleet.fleet": ["Fleet"],
    "shoal.fleet.init": ["init"],
    "shoal.fleet.step.batch_policy": ["Capped", "Constant", "Growing", "Proportional"],
    "shoal.scaling": ["schedules"],
}
__getattr__, __dir__, __all__ = export_lazily(__name__, _EXPORTS)  # pyright: ignore[reportUnsupportedDunderAll]
