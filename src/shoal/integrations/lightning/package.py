"""Choose between Lightning's two import names, whose classes are unrelated to each other."""

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING or "lightning.pytorch" in sys.modules or "pytorch_lightning" not in sys.modules:
    from lightning.fabric.utilities.warnings import PossibleUserWarning
    from lightning.pytorch import Trainer, callbacks, loggers
    from lightning.pytorch.loops.evaluation_loop import _EvaluationLoop
    from lightning.pytorch.loops.fit_loop import _FitLoop
    from lightning.pytorch.loops.training_epoch_loop import _TrainingEpochLoop
    from lightning.pytorch.strategies import SingleDeviceStrategy
    from lightning.pytorch.utilities.model_helpers import is_overridden
else:
    from lightning_fabric.utilities.warnings import PossibleUserWarning
    from pytorch_lightning import Trainer, callbacks, loggers
    from pytorch_lightning.loops.evaluation_loop import _EvaluationLoop
    from pytorch_lightning.loops.fit_loop import _FitLoop
    from pytorch_lightning.loops.training_epoch_loop import _TrainingEpochLoop
    from pytorch_lightning.strategies import SingleDeviceStrategy
    from pytorch_lightning.utilities.model_helpers import is_overridden

__all__ = [
    "PossibleUserWarning",
    "SingleDeviceStrategy",
    "Trainer",
    "_EvaluationLoop",
    "_FitLoop",
    "_TrainingEpochLoop",
    "callbacks",
    "is_overridden",
    "loggers",
]
