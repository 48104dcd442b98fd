"""``--adapt lightning``: give every ``Trainer`` that a script creates a ``ShoalStrategy``.

The adapter is imported for the first one, whose class shows which of Lightning's two packages is in use.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from functools import wraps
from typing import Any

from shoal._support.patches import Patch
from shoal.errors import UsageError
from shoal.frameworks import packages
from shoal.integrations.shared.refusals import name_unsupported_strategy

_TRAINER = Patch(
    "`__init__` and `num_devices` of Lightning's `Trainer`",
    active="Under `--adapt lightning`",
    purpose="Replaces DDP with a `ShoalStrategy`, and counts the workers as its devices.",
)


def watch_trainers(package: Any) -> None:
    """Patch ``lightning.pytorch`` or ``pytorch_lightning``."""
    create = package.Trainer.__init__

    @wraps(create)  # LightningCLI reads the signature and the docstring.
    def create_with_strategy(trainer: Any, *args: Any, **options: Any) -> None:
        _choose_package(package.__name__)
        from shoal.integrations.lightning.refusals import add_restart_advice

        given = options.get("strategy", os.environ.get("PL_TRAINER_STRATEGY", "auto"))
        if not (unsupported := _name_unsupported(given)):
            create(trainer, *args, **_replace_options(package, given, options))
            if isinstance(trainer.strategy, package.strategies.DDPStrategy):
                trainer.strategy.list_devices()
            return
        # The advice needs the Trainer's directories. The strategy's library may not be usable here.
        kept = {k: options[k] for k in ("callbacks", "logger", "default_root_dir") if k in options}
        create(trainer, **kept, accelerator="cpu", strategy="auto", devices=1)
        error = UsageError(f"shoal does not support {unsupported} under --adapt.")
        add_restart_advice(error, trainer)
        raise error

    _TRAINER.set(package.Trainer, "__init__", create_with_strategy)
    _TRAINER.set(package.Trainer, "num_devices", property(_count_devices))


def _choose_package(name: str) -> None:
    packages.lightning_package = packages.lightning_package or name
    from shoal.integrations.lightning.package import PACKAGE

    if name != PACKAGE:
        raise UsageError(
            f"shoal adapts one of Lightning's packages in a run, but the script uses both {PACKAGE} "
            f"and {name}. Run it without --adapt."
        )


def _count_devices(trainer: Any) -> int:
    """Scripts divide their batch by this, or multiply their learning rate."""
    return max(1, trainer.world_size // trainer.num_nodes)


def _name_unsupported(strategy: Any) -> str:
    from shoal.integrations.lightning import ShoalStrategy

    return "" if isinstance(strategy, ShoalStrategy) else name_unsupported_strategy(strategy)


def _has_several_devices(options: dict[str, Any]) -> bool:
    """Whether a Trainer's arguments ask for them. All workers must agree, so no GPUs are counted."""
    import torch

    devices = options.get("devices", "auto")
    if (options.get("num_nodes") or 1) > 1:
        return True
    if devices in ("auto", "-1", -1):
        return options.get("accelerator") != "cpu" and torch.cuda.is_available()
    if isinstance(devices, str) and "," in devices:
        devices = [index for index in devices.split(",") if index.strip()]
    return (int(devices) if isinstance(devices, int | str) else len(devices)) > 1


def _replace_options(package: Any, given: Any, options: dict[str, Any]) -> dict[str, Any]:
    """Return the Trainer's arguments with shoal's strategy, on one device."""
    from shoal.integrations.lightning.adapted import adapt_strategy

    plugins = options.get("plugins") or []
    plugins = list(plugins) if isinstance(plugins, Iterable) else [plugins]
    if isinstance(given, package.strategies.DDPStrategy):
        plugins += filter(None, (given._checkpoint_io, given._precision_plugin))
        if given.accelerator is not None:
            options = options | {"accelerator": given.accelerator}
    sync_norm = package.plugins.TorchSyncBatchNorm
    syncs_norm = options.get("sync_batchnorm") or any(type(one) is sync_norm for one in plugins)
    strategy = adapt_strategy(
        given,
        has_several_devices=_has_several_devices(options),
        syncs_norm=bool(syncs_norm),
        nodes=options.get("num_nodes", 1),
    )
    replaced = (sync_norm, package.plugins.ClusterEnvironment)
    return options | {
        "strategy": strategy,
        "devices": 1,
        "num_nodes": strategy.num_nodes,
        "sync_batchnorm": False,
        "plugins": [plugin for plugin in plugins if not isinstance(plugin, replaced)],
    }
