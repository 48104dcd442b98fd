"""Choose between Lightning's two import names, whose classes are unrelated to each other."""

import sys
from typing import TYPE_CHECKING

from shoal._support import private_names
from shoal.frameworks import packages

_is_standalone = "pytorch_lightning" in sys.modules and "lightning.pytorch" not in sys.modules
if packages.lightning_package is not None:
    _is_standalone = packages.lightning_package == "pytorch_lightning"
PACKAGE = "pytorch_lightning" if _is_standalone else "lightning.pytorch"
_names = private_names.STANDALONE_LIGHTNING if _is_standalone else private_names.LIGHTNING
_names.check()
private_names.METRICS.check()

if TYPE_CHECKING or not _is_standalone:
    from lightning.fabric.plugins.environments.lightning import LightningEnvironment
    from lightning.fabric.utilities.data import _set_sampler_epoch
    from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
    from lightning.fabric.utilities.seed import reset_seed
    from lightning.fabric.utilities.warnings import PossibleUserWarning
    from lightning.pytorch import Trainer, callbacks, loggers
    from lightning.pytorch.loops.evaluation_loop import _EvaluationLoop
    from lightning.pytorch.loops.fit_loop import _FitLoop
    from lightning.pytorch.loops.training_epoch_loop import _TrainingEpochLoop
    from lightning.pytorch.plugins import AsyncCheckpointIO, LayerSync, Precision
    from lightning.pytorch.strategies import DDPStrategy, SingleDeviceStrategy, Strategy
    from lightning.pytorch.trainer.connectors.data_connector import _resolve_overfit_batches
    from lightning.pytorch.trainer.states import RunningStage
    from lightning.pytorch.utilities import CombinedLoader
    from lightning.pytorch.utilities.data import _update_dataloader
    from lightning.pytorch.utilities.model_helpers import is_overridden
else:
    from lightning_fabric.plugins.environments.lightning import LightningEnvironment
    from lightning_fabric.utilities.data import _set_sampler_epoch
    from lightning_fabric.utilities.distributed import DistributedSamplerWrapper
    from lightning_fabric.utilities.seed import reset_seed
    from lightning_fabric.utilities.warnings import PossibleUserWarning
    from pytorch_lightning import Trainer, callbacks, loggers
    from pytorch_lightning.loops.evaluation_loop import _EvaluationLoop
    from pytorch_lightning.loops.fit_loop import _FitLoop
    from pytorch_lightning.loops.training_epoch_loop import _TrainingEpochLoop
    from pytorch_lightning.plugins import AsyncCheckpointIO, LayerSync, Precision
    from pytorch_lightning.strategies import DDPStrategy, SingleDeviceStrategy, Strategy
    from pytorch_lightning.trainer.connectors.data_connector import _resolve_overfit_batches
    from pytorch_lightning.trainer.states import RunningStage
    from pytorch_lightning.utilities import CombinedLoader
    from pytorch_lightning.utilities.data import _update_dataloader
    from pytorch_lightning.utilities.model_helpers import is_overridden

__all__ = [
    "PACKAGE",
    "AsyncCheckpointIO",
    "CombinedLoader",
    "DDPStrategy",
    "DistributedSamplerWrapper",
    "LayerSync",
    "LightningEnvironment",
    "PossibleUserWarning",
    "Precision",
    "RunningStage",
    "SingleDeviceStrategy",
    "Strategy",
    "Trainer",
    "_EvaluationLoop",
    "_FitLoop",
    "_TrainingEpochLoop",
    "_resolve_overfit_batches",
    "_set_sampler_epoch",
    "_update_dataloader",
    "callbacks",
    "is_overridden",
    "loggers",
    "reset_seed",
]
